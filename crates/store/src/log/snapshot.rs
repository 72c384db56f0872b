//! Point-in-time snapshots of a stream, for backups and new replicas that read all of it while it keeps changing.
//!
//! A snapshot copies no message: it shares the mapped segments, their indexes and the tail's records with the stream.
//! None of these is changed in place (see [`Segment::snapshot`]), so deletes, rewrites and truncation affect only the
//! stream's own view. Removed files keep their disk space while they are mapped, until the last snapshot that reads
//! them is dropped.
//!
//! Secure erase is the exception, since it overwrites bytes. The stream first adds the sequence to each snapshot's
//! erased set, whose lock readers hold while they use a message, so erased messages disappear from snapshots too.
//! A replica needs the exact state at one entry, and applies the erasure afterwards. So a snapshot that is being sent to one
//! [keeps copies](Snapshot::keep_erased) in memory.
//!
//! A snapshot exists only in memory and writes nothing, so a crash leaves no trace of it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, RecursiveRwLock};

use super::read::spans::slot_of;
use super::{Storage, StreamLog};
use crate::cold::{Cold, ColdSource, fetch, local};
use crate::damage::Damage;
use crate::ids::{GroupId, LogIndex, Seq};
use crate::memory::Reservation;
use crate::record::Message;
use crate::segment::Segment;
use crate::segment::cursor::{Cursor, MessageRef};
use crate::traits::{LoadError, MsgStore as _, State};

/// Receives the messages of a snapshot.
type Each<'a> = dyn FnMut(Seq, Result<MessageRef<'_>, LoadError>) -> ControlFlow<()> + 'a;

/// Size at which a snapshot stops copying erased messages, bytes.
const COPIED_BYTES_MAX: usize = 8 << 20;
/// Erasures that a stream remembers for replicas which have missed them.
const REMEMBERED_MAX: usize = 16_384;

/// Messages of a snapshot that were erased since.
#[derive(Debug, Default)]
struct Erased {
    seqs: BTreeSet<Seq>,
    /// The first sequence whose record is copied, if any are.
    copies_from: Option<Seq>,
    copies: BTreeMap<Seq, Bytes>,
    copied_bytes: usize,
}

impl Erased {
    fn wants_copy(&self, seq: Seq) -> bool {
        self.copies_from.is_some_and(|from| from <= seq) && self.copied_bytes < COPIED_BYTES_MAX
    }
}

/// A point-in-time view of a stream, made by [`MsgStore::snapshot`](crate::MsgStore::snapshot).
///
/// Later appends, deletes, purges, truncation and rewrites of the stream do not change it, nor does deleting the
/// stream. Only securely erased messages disappear from it. Dropping it frees the records and files it pins: a few MiB
/// of memory, and the disk space of segments that the stream has removed since.
#[derive(Debug)]
pub struct Snapshot {
    group: GroupId,
    applied: LogIndex,
    owner_state: Bytes,
    label: Bytes,
    state: State,
    segments: Vec<Segment>,
    /// First sequence of the tail.
    tail_base: Seq,
    tail: Vec<Option<Bytes>>,
    erased: Arc<RecursiveRwLock<Erased>>,
    erased_before: Vec<Seq>,
    cold: Option<Arc<dyn ColdSource>>,
    damage: Arc<Damage>,
    corrupt: Mutex<Option<Seq>>,
    _memory: Option<Reservation>,
}

/// Live snapshots of a stream.
#[derive(Debug, Default)]
pub(super) struct Pins {
    pins: Vec<Pin>,
    /// The latest erasures since the stream was opened.
    erased: VecDeque<Seq>,
}

#[derive(Debug)]
struct Pin {
    erased: Weak<RecursiveRwLock<Erased>>,
    /// Last sequence that the snapshot and the stream still share.
    shared: Seq,
}

impl Pins {
    fn add(&mut self, erased: &Arc<RecursiveRwLock<Erased>>, last: Seq) {
        self.pins.retain(|pin| pin.erased.strong_count() > 0);
        self.pins.push(Pin {
            erased: Arc::downgrade(erased),
            shared: last,
        });
    }

    fn sharing(&self, seq: Seq) -> impl Iterator<Item = Arc<RecursiveRwLock<Erased>>> {
        let pins = self.pins.iter().filter(move |pin| seq <= pin.shared);
        pins.filter_map(|pin| pin.erased.upgrade())
    }

    /// Whether [`Self::erase`] has a use for the record of message `seq`.
    pub(super) fn wants_copy(&self, seq: Seq) -> bool {
        self.sharing(seq).any(|erased| erased.read().wants_copy(seq))
    }

    /// Hides message `seq` in all snapshots, and leaves its `copy` to those that want it. Must be called before its bytes are
    /// overwritten.
    pub(super) fn erase(&mut self, seq: Seq, copy: Option<&Bytes>) {
        for erased in self.sharing(seq) {
            let mut erased = erased.write();
            erased.seqs.insert(seq);
            if let Some(copy) = copy.filter(|_| erased.wants_copy(seq)) {
                erased.copied_bytes += copy.len();
                erased.copies.insert(seq, copy.clone());
            }
        }
        if self.erased.len() == REMEMBERED_MAX {
            self.erased.pop_front();
        }
        self.erased.push_back(seq);
    }

    /// Keeps `segment` readable for all snapshots after its file is removed. Only packed ones are not mapped already.
    pub(super) fn keep(&self, segment: &Segment) {
        if let Some(packed) = segment.data.packed()
            && self.pins.iter().any(|pin| pin.erased.strong_count() > 0)
        {
            packed.pin();
        }
    }

    /// Records a truncation to `last`: later sequences no longer refer to the same messages as in the snapshots.
    pub(super) fn truncate(&mut self, last: Seq) {
        self.erased.retain(|seq| *seq <= last);
        self.pins
            .iter_mut()
            .for_each(|pin| pin.shared = pin.shared.min(last));
    }
}

impl StreamLog {
    pub(super) fn take_snapshot(&mut self, applied: LogIndex, owner_state: Bytes) -> Snapshot {
        let state = self.state();
        let erased = Arc::default();
        self.pins.add(&erased, state.last_seq);
        let of_file = self.storage == Storage::File;
        let bytes = usize::try_from(self.undrained.bytes()).unwrap_or(usize::MAX);
        // Records that are assigned to a segment but not written are read from the tail.
        let segments = self.segments.iter().filter(|s| s.base < self.tail_base);
        Snapshot {
            group: self.group,
            applied,
            owner_state,
            label: self.label.clone(),
            state,
            segments: segments.map(Segment::snapshot).collect(),
            tail_base: self.tail_base,
            tail: self.tail.iter().cloned().collect(),
            erased,
            erased_before: self.pins.erased.iter().copied().collect(),
            cold: self.stubs.source.clone(),
            damage: Arc::clone(&self.context.damage),
            corrupt: Mutex::default(),
            _memory: of_file.then(|| self.context.memory.reserve(bytes)),
        }
    }
}

impl Snapshot {
    /// Reads offloaded messages from `source` instead of the stream's.
    pub fn set_cold_source(&mut self, source: Arc<dyn ColdSource>) {
        self.cold = Some(source);
    }

    /// Leaves out the messages `seqs`, like erased ones.
    pub fn hide(&self, seqs: impl IntoIterator<Item = Seq>) {
        self.erased.write().seqs.extend(seqs);
    }

    /// Index of the last entry included, as given by the owner.
    #[must_use]
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The owner's state when the snapshot was taken.
    #[must_use]
    pub const fn owner_state(&self) -> &Bytes {
        &self.owner_state
    }

    /// The stream's label when the snapshot was taken.
    #[must_use]
    pub const fn label(&self) -> &Bytes {
        &self.label
    }

    /// State of the stream when the snapshot was taken, including messages erased since.
    #[must_use]
    pub const fn state(&self) -> State {
        self.state
    }

    /// Lets scans from `from` on return the messages that are erased after this call, from up to 8 MiB of copies in memory.
    /// Drops the copies before `from`.
    pub fn keep_erased(&self, from: Seq) {
        let mut erased = self.erased.write();
        erased.copies = erased.copies.split_off(&from);
        erased.copied_bytes = erased.copies.values().map(Bytes::len).sum();
        erased.copies_from = Some(from);
    }

    /// The first message from `from` on that scans omit, because it was erased since the snapshot was taken.
    #[must_use]
    pub fn next_erased(&self, from: Seq) -> Option<Seq> {
        let erased = self.erased.read();
        let mut seqs = erased.seqs.range(from..).copied();
        seqs.find(|seq| !erased.copies.contains_key(seq))
    }

    /// The latest messages that were erased before the snapshot was taken, and since the stream was opened.
    #[must_use]
    pub fn erased_before(&self) -> &[Seq] {
        &self.erased_before
    }

    /// Sequence of the last corrupt message that was read from this snapshot. Such a read does not mark the stream as
    /// damaged, because the message may have been repaired since. Load it from the stream to do that.
    #[must_use]
    pub fn corrupt(&self) -> Option<Seq> {
        *self.corrupt.lock()
    }

    /// Ascending runs of the live messages among `seqs`, including damaged ones. Reads no record.
    #[must_use]
    pub fn live_runs(&self, seqs: Range<Seq>) -> Vec<Range<Seq>> {
        let seqs = seqs.start.max(self.state.first_seq)..seqs.end.min(self.state.last_seq.next());
        let erased = self.erased.read();
        let mut runs: Vec<Range<Seq>> = Vec::new();
        let mut add = |run: Range<Seq>| {
            let mut start = run.start;
            for end in erased.seqs.range(run.clone()).copied().chain([run.end]) {
                match runs.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ if start < end => runs.push(start..end),
                    _ => {}
                }
                start = end.next();
            }
        };
        let first = self.segments.partition_point(|s| s.end() <= seqs.start);
        for segment in self.segments[first..].iter().take_while(|s| s.base < seqs.end) {
            let end = slot_of(seqs.end.min(segment.end()).min(self.tail_base).0, segment.base);
            let mut slot = slot_of(seqs.start.0, segment.base);
            while let Some(start) = segment.deleted.next_absent(slot, end) {
                slot = segment.deleted.next_present(start).map_or(end, |n| n.min(end));
                add(Seq(segment.base.0 + start as u64)..Seq(segment.base.0 + slot as u64));
            }
        }
        let slots = self
            .tail
            .iter()
            .enumerate()
            .take(slot_of(seqs.end.0, self.tail_base));
        for (n, record) in slots.skip(slot_of(seqs.start.0, self.tail_base)) {
            if record.is_some() {
                let seq = Seq(self.tail_base.0 + n as u64);
                add(seq..seq.next());
            }
        }
        runs
    }

    /// Reads a message that is not offloaded.
    ///
    /// # Errors
    /// [`LoadError`]. A message that was erased since the snapshot was taken counts as deleted.
    pub fn load(&self, seq: Seq) -> Result<Message, LoadError> {
        if seq < self.state.first_seq || seq > self.state.last_seq {
            return Err(LoadError::NotFound);
        }
        // Held while reading, since a half overwritten message would look damaged.
        let erased = self.erased.read();
        if erased.seqs.contains(&seq) {
            return Err(LoadError::Deleted);
        }
        if seq >= self.tail_base {
            let record = self.tail.get(slot_of(seq.0, self.tail_base));
            let record = record.and_then(Clone::clone);
            return local(record.map(Message::trusted).ok_or(LoadError::Deleted)?);
        }
        let n = self.segments.partition_point(|s| s.end() <= seq);
        let segment = self.segments.get(n).filter(|s| s.base <= seq);
        let found = segment.and_then(|s| Some(s.read(s.slot(seq)?)));
        match found {
            None | Some(Ok(None)) => Err(LoadError::Deleted),
            Some(Ok(Some(message))) => local(message),
            Some(Err(())) => Err(self.lost(seq)),
        }
    }

    /// Like [`Self::try_scan`], but passes the stub of an offloaded message instead of fetching it. This is for copying
    /// the records as they are stored, to another replica or to a bucket.
    pub fn scan_stored(&self, from: Seq, each: &mut Each<'_>) {
        let from = from.max(self.state.first_seq);
        let first = self.segments.partition_point(|s| s.end() <= from);
        for segment in &self.segments[first..] {
            if self.scan_segment(segment, from, each).is_break() {
                return;
            }
        }
        let slot = slot_of(from.0, self.tail_base);
        for (n, record) in self.tail.iter().enumerate().skip(slot) {
            let seq = Seq(self.tail_base.0 + n as u64);
            let found = record.as_ref().map(|record| Ok(MessageRef::trusted(record)));
            if found.is_some_and(|found| self.visit(seq, found, each).is_break()) {
                return;
            }
        }
    }

    /// Calls `each` with the messages from `from` on, in order, until it breaks. A damaged message is passed as
    /// [`LoadError::Lost`], and the scan continues. A secure erase blocks while `each` runs, so `each` must not wait
    /// for the stream's owner.
    ///
    /// # Errors
    /// The scan has stopped at a message that is being fetched. `each` has had all earlier ones.
    pub fn try_scan(&self, from: Seq, each: &mut Each<'_>) -> Result<(), Cold> {
        let mut outcome = Ok(());
        self.scan_stored(from, &mut |seq, found| {
            let Some(stub) = found
                .ok()
                .map(|found| found.record())
                .filter(|record| record.is_stub())
            else {
                return each(seq, found);
            };
            match fetch(self.cold.as_deref(), stub, &self.damage) {
                Ok(message) => each(seq, Ok(MessageRef::trusted(message.record()))),
                Err(cold) => {
                    outcome = Err(cold);
                    ControlFlow::Break(())
                }
            }
        });
        outcome
    }

    fn scan_segment(&self, segment: &Segment, from: Seq, each: &mut Each<'_>) -> ControlFlow<()> {
        let end = segment.end().min(self.tail_base);
        let mut cursor = Cursor::new(
            segment,
            slot_of(from.0, segment.base)..slot_of(end.0, segment.base),
        );
        while let Some((slot, found)) = cursor.step() {
            let seq = Seq(segment.base.0 + slot as u64);
            self.visit(seq, found.ok_or(LoadError::Lost), each)?;
        }
        ControlFlow::Continue(())
    }

    /// Passes a message to `each` unless it was erased without a copy. Blocks secure erases meanwhile.
    fn visit(
        &self,
        seq: Seq,
        found: Result<MessageRef<'_>, LoadError>,
        each: &mut Each<'_>,
    ) -> ControlFlow<()> {
        let erased = self.erased.read();
        if erased.seqs.contains(&seq) {
            let copy = erased.copies.get(&seq);
            return copy.map_or(ControlFlow::Continue(()), |copy| {
                each(seq, Ok(MessageRef::trusted(copy)))
            });
        }
        each(seq, found.map_err(|_| self.lost(seq)))
    }

    fn lost(&self, seq: Seq) -> LoadError {
        *self.corrupt.lock() = Some(seq);
        self.damage.report_lost(self.group, seq);
        LoadError::Lost
    }
}
