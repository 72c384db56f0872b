//! Journal support for raft logs: entries with their terms, and each replica's hard state (its vote and the start of
//! its log), which is always synced. A replica's latest hard state is copied forward before its file is freed. Knows
//! nothing of elections.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;

use super::commit::layout::Layout;
use super::frame::{Frame, Kind};
use super::writer::{Entry, Writer};
use crate::batch::EntryBody;
use crate::ids::{GroupId, LogIndex, Seq};
use crate::member::{EntryLocation, Log};

/// Kind of a frame in a replica's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaKind {
    /// An entry for the group's owner.
    Entry,
    /// An entry of raft itself.
    Raft,
    /// The vote and the start of the log.
    HardState {
        /// The group's frames up to this LSN are void.
        void_through: u64,
        /// Whether all earlier frames are void.
        restarts: bool,
        /// Whether this is a purge of written entries only, which may be written ahead of frames that wait for space.
        may_overtake: bool,
    },
}

/// Fields that only entries of a replica's log have.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaFields {
    pub(crate) term: u64,
    pub(crate) kind: ReplicaKind,
    /// The log to notify of where the entry was written.
    pub(crate) log: Option<Arc<Log>>,
}

impl ReplicaFields {
    pub(super) const fn is_hard_state(&self) -> bool {
        matches!(self.kind, ReplicaKind::HardState { .. })
    }

    /// Returns the frame's kind and `base_seq`. The group's frames up to LSN `released` are no longer needed.
    pub(super) fn fields(&self, kind: Kind, base_seq: Seq, released: u64) -> (Kind, Seq) {
        match self.kind {
            ReplicaKind::Entry => (kind, base_seq),
            ReplicaKind::Raft => (Kind::Raft, Seq::ZERO),
            // Files up to `released` may already be freed.
            ReplicaKind::HardState {
                void_through,
                restarts,
                ..
            } => (
                Kind::HardState,
                Frame::hard_state_field(void_through.max(released), restarts),
            ),
        }
    }
}

impl Entry {
    /// Whether this is an entry of a replica's log, and not its hard state.
    pub(super) fn is_replica_entry(&self) -> bool {
        self.replica
            .as_ref()
            .is_some_and(|replica| !replica.is_hard_state())
    }

    /// Whether the entry stays in its round when a full disk makes the journal refuse messages.
    pub(super) const fn survives_full_disk(&self) -> bool {
        self.replica.is_some() || matches!(self.body, EntryBody::Command(_))
    }
}

/// Latest hard state of a replica: its vote and the last purged entry.
#[derive(Debug, Clone)]
pub(crate) struct HardState {
    /// Id of the file that contains the frame.
    pub(crate) file: u64,
    pub(crate) lsn: u64,
    pub(crate) void_through: u64,
    pub(crate) term: u64,
    pub(crate) index: LogIndex,
    pub(crate) vote: Bytes,
}

impl HardState {
    /// A hard state from before a loss is not copied: the new LSN would hide the loss from its replica.
    pub(super) const fn may_be_copied(&self, lost_lsn: u64) -> bool {
        self.lsn > lost_lsn
    }

    pub(super) fn to_entry(&self, group: GroupId) -> Entry {
        Entry {
            group,
            index: self.index,
            body: EntryBody::Command(self.vote.clone()),
            checksum: None,
            replica: Some(Arc::new(ReplicaFields {
                term: self.term,
                kind: ReplicaKind::HardState {
                    void_through: self.void_through,
                    restarts: false,
                    may_overtake: false,
                },
                log: None,
            })),
        }
    }
}

/// Latest hard states of all replicas.
#[derive(Debug, Default)]
pub(crate) struct HardStates {
    by_group: HashMap<GroupId, HardState>,
    /// Groups whose latest hard state may not be durable yet. The previous one applies until it is.
    unsynced: Vec<GroupId>,
    /// Whether files may have become freeable.
    pub(super) needs_release: bool,
}

impl HardStates {
    pub(crate) const fn new(by_group: HashMap<GroupId, HardState>) -> Self {
        Self {
            by_group,
            unsynced: Vec::new(),
            needs_release: false,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_group.is_empty()
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.by_group.contains_key(&group)
    }

    pub(super) fn get(&self, group: GroupId) -> Option<&HardState> {
        self.by_group.get(&group)
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.by_group.remove(&group);
    }

    /// Whether `file` contains the latest hard state of any replica.
    pub(super) fn any_in_file(&self, file: u64) -> bool {
        self.by_group.values().any(|state| state.file == file)
    }
}

impl Writer {
    /// Records written frames of replicas, and notifies their logs of the locations.
    pub(super) fn record_replica_frames(&mut self, entries: &[Entry], layout: &Layout) {
        let Some(current) = &mut self.current else { return };
        for (n, at, len) in &layout.replica_frames {
            let (entry, frame) = (&entries[*n], &layout.entries[*n]);
            let Some(replica) = &entry.replica else { continue };
            if replica.is_hard_state() {
                if !self.hard_states.contains(entry.group) {
                    // The group becomes a replica: its earlier entries were tracked by index, and are by LSN from now
                    // on.
                    self.files.convert_to_replica(entry.group, frame.lsn);
                    current.contents.convert_to_replica(entry.group, frame.lsn);
                    self.released.remove(&entry.group);
                }
                let EntryBody::Command(vote) = &entry.body else {
                    continue;
                };
                let state = hard_state_of(frame, current.id, vote.clone());
                self.hard_states.by_group.insert(entry.group, state);
                self.hard_states.unsynced.push(entry.group);
            }
            current.contents.record_replica(frame);
            if let (Some(log), Some(source)) = (&replica.log, &current.reader) {
                let location = EntryLocation {
                    reader: Arc::clone(source),
                    lsn: frame.lsn,
                    at: *at,
                    len: *len,
                };
                log.written(frame, location);
            }
        }
    }

    /// Releases the frames voided by hard states that have become durable.
    pub(super) fn commit_hard_states(&mut self) {
        if self.hard_states.unsynced.is_empty() {
            return;
        }
        for group in std::mem::take(&mut self.hard_states.unsynced) {
            let Some(state) = self.hard_states.by_group.get(&group) else {
                continue;
            };
            if state.lsn > self.synced {
                self.hard_states.unsynced.push(group);
                continue;
            }
            let released = self.released.entry(group).or_default();
            if released.0 < state.void_through {
                *released = LogIndex(state.void_through);
                self.hard_states.needs_release = true;
            }
        }
        self.requeue_erasures();
    }

    /// Copies a hard state to the current file when it is the only needed frame of an old file, so that the file can be
    /// freed.
    pub(super) fn relocate_hard_states(&mut self) {
        if self.hard_states.is_empty() {
            return;
        }
        let free = self.files.freeable(&self.released);
        if free.is_empty() {
            return;
        }
        let lost = self.files.lost_lsn();
        let needs_copy =
            |(_, state): &(&GroupId, &HardState)| state.may_be_copied(lost) && free.contains(&state.file);
        let to_copy = self.hard_states.by_group.iter().filter(needs_copy);
        let copy: Vec<Entry> = to_copy.map(|(group, state)| state.to_entry(*group)).collect();
        if !copy.is_empty() {
            // After a failure the files stay, and the next release retries.
            let _ignored = self.write_round(&copy, true);
        }
    }
}

/// Builds the hard state that `frame` in `file` records.
pub(super) fn hard_state_of(frame: &Frame, file: u64, vote: Bytes) -> HardState {
    HardState {
        file,
        lsn: frame.lsn,
        void_through: if frame.restarts() {
            frame.lsn
        } else {
            frame.void_through()
        },
        term: frame.term,
        index: frame.index,
        vote,
    }
}
