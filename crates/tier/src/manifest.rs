//! The manifest: the replicated record of a stream's objects in the bucket. Applying an [`Entry`] is deterministic, and
//! never needs the bucket.

use std::ops::Range;
use std::time::Duration;

use natterjack_jsapi::extensions::tier::TierSettings;
use natterjack_store::{Seq, seeded};

use crate::piece::Piece;

/// Number of earlier writers that are remembered once a later one has saved.
const WRITERS_KEPT: usize = 16;
/// Maximum number of writers that are remembered while none of them saves.
const WRITERS_MAX: usize = 1024;

/// One leader's right to write the stream's objects.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Writer {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// A random number that distinguishes writers with the same `number` in clusters whose histories have diverged.
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    /// In a manifest: the revision at which the next writer began. In a head: the revision that was saved.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// An object that waits for its deletion.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Garbage {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The first revision of the manifest that does not list the object.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// When the first head that does not list the object was written; 0 before that.
    #[prost(int64, tag = "3")]
    pub unlisted_ns: i64,
    /// Whether the object is deleted without `delete_delay`, because it may contain an erased message or was never in use.
    #[prost(bool, tag = "4")]
    pub is_urgent: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    Saving = 0,
    /// The stream is being filled from its head, and saves nothing yet.
    Restoring = 1,
    /// The tier was removed from the stream. The replicas download their cold messages, and saving goes on.
    Leaving = 2,
    /// Every replica has all messages, and the objects are being deleted.
    Retired = 3,
}

/// The part of a stream's replicated state that describes its objects.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Manifest {
    #[prost(string, tag = "1")]
    pub tier: String,
    /// The stream's folder in the bucket.
    #[prost(string, tag = "2")]
    pub folder: String,
    #[prost(message, required, tag = "3")]
    pub limits: Limits,
    #[prost(enumeration = "Phase", tag = "4")]
    pub phase: i32,
    /// The stream's key, wrapped by the tier's; empty without encryption.
    #[prost(bytes = "vec", tag = "5")]
    pub key: Vec<u8>,
    /// The writers that the head may name, the current one last.
    #[prost(message, repeated, tag = "6")]
    pub writers: Vec<Writer>,
    /// Why the stream must never write to its folder again; empty if it may.
    #[prost(string, tag = "7")]
    pub fenced: String,
    /// Counts the changes of pieces and garbage, and the erasures.
    #[prost(uint64, tag = "8")]
    pub revision: u64,
    /// The pieces in order of sequence. Together they contain every live message up to `uploaded_seq`.
    #[prost(message, repeated, tag = "9")]
    pub pieces: Vec<Piece>,
    #[prost(uint64, tag = "10")]
    pub uploaded_seq: u64,
    /// The revision at which a message after `uploaded_seq` was last erased. An upload in progress may still contain that
    /// message.
    #[prost(uint64, tag = "11")]
    pub tail_erased_at: u64,
    #[prost(message, repeated, tag = "12")]
    pub garbage: Vec<Garbage>,
    #[prost(message, required, tag = "13")]
    pub saved: Saved,
    /// The last sequence of the stream's latest restore.
    #[prost(uint64, optional, tag = "14")]
    pub restored_seq: Option<u64>,
    /// The pieces of the writers up to this number are never deleted, since the cluster that this one has restored the
    /// stream from may still read them. 0 once the operator has confirmed that it is gone.
    #[prost(uint64, tag = "15")]
    pub inherited_writer: u64,
}

/// The local limits in force; 0 stands for none.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Limits {
    #[prost(uint64, tag = "1")]
    pub age_ns: u64,
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

impl From<&TierSettings> for Limits {
    fn from(settings: &TierSettings) -> Self {
        let nanos = |age: Duration| u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
        Self {
            age_ns: settings.local_age.map_or(0, nanos),
            bytes: settings.local_bytes.unwrap_or(0),
        }
    }
}

/// The recovery point.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Saved {
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// When the saved snapshot was taken; 0 before the first head.
    #[prost(int64, tag = "2")]
    pub time_ns: i64,
    /// The `Nats-Msg-Id` of message `seq`, so that `Nats-Expected-Last-Msg-Id` can be checked after the message is
    /// offloaded.
    #[prost(bytes = "vec", tag = "3")]
    pub last_id: Vec<u8>,
    /// The manifest's revision in that head.
    #[prost(uint64, tag = "4")]
    pub revision: u64,
}

/// An entry of the stream's log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Entry {
    /// The token of the proposing writer; the entry is void if a later writer was committed first. 0 for a change that
    /// needs no writer.
    #[prost(fixed64, tag = "1")]
    pub token: u64,
    #[prost(oneof = "Change", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14")]
    pub change: Option<Change>,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Change {
    /// Gives a stream its first manifest, or one from a head while it is being restored.
    #[prost(message, tag = "2")]
    Begin(Box<Manifest>),
    #[prost(message, tag = "3")]
    Limits(Limits),
    #[prost(enumeration = "Phase", tag = "4")]
    Phase(i32),
    #[prost(message, tag = "5")]
    Writer(Writer),
    #[prost(bytes = "vec", tag = "6")]
    Key(Vec<u8>),
    #[prost(message, tag = "7")]
    Pieces(Replacement),
    #[prost(message, tag = "8")]
    Saved(Written),
    /// Marks orphaned objects, which no manifest has ever listed, as garbage.
    #[prost(message, tag = "9")]
    Discard(Names),
    #[prost(message, tag = "10")]
    Deleted(Names),
    #[prost(string, tag = "11")]
    Fenced(String),
    /// Drops a retired manifest.
    #[prost(bool, tag = "12")]
    End(bool),
    /// Ends a restore, with [`StreamState::into_entry`](crate::StreamState::into_entry).
    #[prost(message, tag = "13")]
    Restored(Box<crate::StreamState>),
    /// The operator has confirmed that no other cluster reads the inherited pieces.
    #[prost(bool, tag = "14")]
    TakeOver(bool),
}

/// Replaces the pieces within a range of sequences, or adds those of the range after `uploaded_seq`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Replacement {
    #[prost(uint64, tag = "1")]
    pub first: u64,
    #[prost(uint64, tag = "2")]
    pub last: u64,
    #[prost(message, repeated, tag = "3")]
    pub pieces: Vec<Piece>,
    /// The manifest's revision when the snapshot for these pieces was taken.
    #[prost(uint64, tag = "4")]
    pub as_of: u64,
}

/// A head was written.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Written {
    #[prost(message, required, tag = "1")]
    pub saved: Saved,
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    #[prost(int64, tag = "3")]
    pub at_ns: i64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Names {
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

impl Entry {
    /// Applies the entry. Returns `false` if it is void.
    pub fn apply(self, state: &mut Option<std::sync::Arc<Manifest>>) -> bool {
        let current = state.as_ref().and_then(|manifest| manifest.writers.last());
        if self.token != 0
            && current.is_none_or(|writer| writer.token != self.token)
            && !seeded::has("tier-stale-writer")
        {
            return false;
        }
        let phase = state.as_ref().map(|manifest| manifest.phase());
        match (self.change, state.as_mut()) {
            (Some(Change::Begin(manifest)), _) if phase.is_none_or(|phase| phase == Phase::Restoring) => {
                *state = Some(manifest.into());
            }
            (Some(Change::End(_)), _) if phase == Some(Phase::Retired) => *state = None,
            (Some(change), Some(manifest)) => return std::sync::Arc::make_mut(manifest).apply(change),
            _ => return false,
        }
        true
    }
}

impl Manifest {
    fn apply(&mut self, change: Change) -> bool {
        match change {
            Change::Limits(limits) => self.limits = limits,
            // The settings may have changed again while the leader asked its peers.
            Change::Phase(phase) if phase == i32::from(Phase::Retired) && self.phase() != Phase::Leaving => {
                return false;
            }
            Change::Phase(phase) if self.phase() != Phase::Retired => self.phase = phase,
            Change::Restored(state) if self.phase() == Phase::Restoring => {
                self.set_phase(Phase::Saving);
                self.restored_seq = Some(state.last_seq);
            }
            Change::Writer(writer) => return self.add_writer(writer),
            Change::Key(key) => self.key = key,
            Change::Pieces(replacement) => return self.replace(replacement),
            Change::Saved(written) => {
                for garbage in &mut self.garbage {
                    if garbage.unlisted_ns == 0 && garbage.revision <= written.revision {
                        garbage.unlisted_ns = written.at_ns.max(1);
                    }
                }
                self.writers
                    .drain(..self.writers.len().saturating_sub(WRITERS_KEPT));
                self.saved = written.saved;
            }
            Change::Discard(Names { names }) => {
                self.revision = self.revision.saturating_add(1);
                names.into_iter().for_each(|name| self.discard(name, true));
            }
            Change::Deleted(Names { mut names }) => {
                names.sort_unstable();
                self.garbage
                    .retain(|garbage| names.binary_search(&garbage.name).is_err());
            }
            Change::Fenced(reason) => self.fenced = reason,
            Change::TakeOver(_) => self.inherited_writer = 0,
            Change::Begin(_) | Change::End(_) | Change::Phase(_) | Change::Restored(_) => return false,
        }
        true
    }

    fn add_writer(&mut self, writer: Writer) -> bool {
        if let Some(last) = self.writers.last_mut() {
            if writer.number <= last.number {
                return false;
            }
            last.revision = self.revision;
        }
        if self.writers.len() >= WRITERS_MAX {
            // Keep both ends: the head names either a writer from the last save or before, or most likely a recent one.
            self.writers.remove(WRITERS_KEPT);
        }
        self.writers.push(writer);
        true
    }

    fn discard(&mut self, name: String, is_urgent: bool) {
        self.garbage.push(Garbage {
            name,
            revision: self.revision,
            unlisted_ns: 0,
            is_urgent,
        });
    }

    fn replace(&mut self, mut new: Replacement) -> bool {
        let is_addition = new.last > self.uploaded_seq;
        let old = self.within(Seq(new.first)..Seq(new.last.saturating_add(1)));
        let is_whole = |piece: &Piece| new.first <= piece.first && piece.last <= new.last;
        if is_addition && new.first != self.uploaded_seq.saturating_add(1)
            || !self.pieces[old.clone()].iter().all(is_whole)
        {
            return false;
        }
        self.revision = self.revision.saturating_add(1);
        self.uploaded_seq = self.uploaded_seq.max(new.last);
        let erasures = self.pieces[old.clone()].iter().map(|piece| piece.erased_at);
        let erased_at = erasures.max().unwrap_or(self.tail_erased_at);
        if erased_at > new.as_of && !seeded::has("tier-erase-missed") {
            new.pieces
                .iter_mut()
                .for_each(|piece| piece.erased_at = erased_at);
        }
        for piece in self.pieces.splice(old, new.pieces).collect::<Vec<_>>() {
            self.discard(piece.name(), piece.erased_at > 0);
        }
        true
    }

    /// Records that message `seq` was erased, so that no object may keep it.
    pub fn erase(&mut self, seq: Seq) {
        self.revision = self.revision.saturating_add(1);
        if seq.0 == self.saved.seq {
            self.saved.last_id.clear();
        }
        if seq.0 > self.uploaded_seq {
            self.tail_erased_at = self.revision;
        }
        let within = self.within(seq..seq.next());
        self.pieces[within]
            .iter_mut()
            .for_each(|piece| piece.erased_at = self.revision);
        for garbage in &mut self.garbage {
            let range = crate::names::parse_piece(&garbage.name);
            garbage.is_urgent |= range.is_some_and(|(first, last, _)| (first..=last).contains(&seq.0));
        }
    }

    /// The positions of the pieces that overlap `seqs`.
    pub(crate) fn within(&self, seqs: Range<Seq>) -> Range<usize> {
        let start = self.pieces.partition_point(|piece| piece.last < seqs.start.0);
        start
            ..self
                .pieces
                .partition_point(|piece| piece.first < seqs.end.0)
                .max(start)
    }

    /// The piece whose range has `seq`.
    #[must_use]
    pub fn piece_of(&self, seq: Seq) -> Option<&Piece> {
        self.pieces[self.within(seq..seq.next())].first()
    }

    /// The key of `piece` in the bucket.
    #[must_use]
    pub fn object(&self, piece: &Piece) -> String {
        format!("{}/{}", self.folder, piece.name())
    }

    /// Whether another cluster may still read the object `name`.
    #[must_use]
    pub fn is_inherited(&self, name: &str) -> bool {
        crate::names::parse_piece(name).is_some_and(|(.., writer)| writer <= self.inherited_writer)
    }

    /// Whether anything was saved or uploaded, so that an empty folder means a loss or a wrong URL.
    pub(crate) fn has_objects(&self) -> bool {
        self.saved.time_ns != 0 || !self.pieces.is_empty()
    }

    /// The stream's id in the bucket.
    #[must_use]
    pub fn id(&self) -> &str {
        self.folder.rsplit('/').next().unwrap_or_default()
    }

    #[must_use]
    pub fn remote_bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| u64::from(piece.bytes)).sum()
    }

    /// The settings in force. A stream that is leaving its tier has none.
    #[must_use]
    pub fn settings(&self) -> TierSettings {
        let mut settings = TierSettings::default();
        if matches!(self.phase(), Phase::Saving | Phase::Restoring) {
            settings.tier = Some(self.tier.clone());
            settings.local_age = (self.limits.age_ns > 0).then(|| Duration::from_nanos(self.limits.age_ns));
            settings.local_bytes = (self.limits.bytes > 0).then_some(self.limits.bytes);
        }
        settings
    }

    /// Whether messages may be stubs.
    #[must_use]
    pub fn offloads(&self) -> bool {
        self.limits != Limits::default() && matches!(self.phase(), Phase::Saving | Phase::Restoring)
    }
}
