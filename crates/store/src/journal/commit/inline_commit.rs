//! Inline commit: a caller's thread writes and syncs small rounds itself. On a fast disk, waking the journal thread and
//! being woken by it takes longer than the sync.
//!
//! The journal thread enables inline commit after a round, if syncs are fast. It then unlocks the writer and acts as a
//! watchdog. Its backlog, and each later round, is offered to the [`InlineCommitter`], which calls
//! [`InlineWriter::write`]. The journal thread takes over again when an offer is declined, a round is too large or
//! needs more file space, syncs become slow, other work arrives, or no round starts for [`WATCH_TIMEOUT`].
//! Both threads take entries from the same queue while holding the writer's lock, so the order is preserved.

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::journal::writer::Writer;
use crate::journal::{Queue, Shared, SyncMode};

/// Maximum size of an inline round, bytes. Larger rounds go to the journal thread, so that the caller can keep reading
/// during the sync.
pub(crate) const BYTES_MAX: usize = 64 * 1024;
/// The limit for entries of replicas, whose caller has earlier entries to send or apply in the meantime.
pub(crate) const REPLICA_BYTES_MAX: usize = 32 * 1024;
/// Maximum average sync latency for inline commit.
const SYNC_LATENCY_MAX: Duration = Duration::from_micros(500);
/// On a fast disk, latencies below this are capped in the average. A single one is probably a wait for a CPU.
const OUTLIER_MAX: Duration = Duration::from_millis(10);
/// Time since the start of the last inline round after which the journal thread takes over.
const WATCH_TIMEOUT: Duration = Duration::from_millis(4);
/// The latest sync has a weight of one in this many in the moving average.
const AVERAGE_DIVISOR: u32 = 8;

thread_local! {
    static IS_WRITING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is writing an inline round. The journal thread waits for that round, so it cannot be joined from
/// here.
pub(crate) fn is_writing() -> bool {
    IS_WRITING.get()
}

/// A caller that can write journal rounds on its own thread. See
/// [`Store::enable_inline_commit`](crate::Store::enable_inline_commit).
pub trait InlineCommitter: Send + Sync {
    /// Offers a round. Returning `true` commits the caller to calling [`InlineWriter::write`] soon. Runs inside an
    /// append or on the journal thread, so it must neither block nor use the store.
    fn offer(&self) -> bool;

    /// Warns that [`InlineWriter::write`] may block for a long time, so that other threads can take over the caller's
    /// work.
    fn stalls(&self);
}

/// State of inline commit, guarded by the queue's lock.
#[derive(Debug, Default)]
pub(crate) struct InlineState {
    /// Whether rounds are offered to the committer while the journal thread only watches.
    is_enabled: bool,
    /// Whether the committer has accepted a round and not started it yet.
    is_accepted: bool,
    /// Whether the committer holds the writer's lock for a round.
    is_writing: bool,
    /// When the last inline round started, unless the watchdog has seen it.
    started: Option<Instant>,
}

/// Moving average of the sync latency, or of the direct write before the sync where that takes longer.
#[derive(Debug, Default)]
pub(crate) struct SyncLatency(Duration);

impl SyncLatency {
    pub(crate) fn record(&mut self, sync: Duration) {
        let is_capped = self.if_slow().is_none() && sync < OUTLIER_MAX;
        let sync = if is_capped {
            sync.min(2 * SYNC_LATENCY_MAX)
        } else {
            sync
        };
        self.0 = self.0 - self.0 / AVERAGE_DIVISOR + sync / AVERAGE_DIVISOR;
    }

    /// The average, if it is too long for inline commit.
    pub(crate) fn if_slow(&self) -> Option<Duration> {
        Some(self.0).filter(|average| *average > SYNC_LATENCY_MAX)
    }
}

/// Handle with which an [`InlineCommitter`] writes rounds. Does nothing once the store is closed.
pub struct InlineWriter {
    pub(in crate::journal) writer: Weak<Mutex<Writer>>,
    pub(in crate::journal) shared: Weak<Shared>,
}

impl fmt::Debug for InlineWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InlineWriter").finish_non_exhaustive()
    }
}

impl InlineWriter {
    /// Number of queued messages and commands that wait for a sync; 0 while the journal thread is in charge.
    #[must_use]
    pub fn waiters(&self) -> u64 {
        let Some(shared) = self.shared.upgrade() else {
            return 0;
        };
        let queue = shared.queue.lock();
        if queue.inline.is_enabled { queue.waiters } else { 0 }
    }

    /// Writes, syncs and completes the queued entries on this thread, unless the journal thread has taken over.
    pub fn write(&self) {
        let Some(writer) = self.writer.upgrade() else {
            return;
        };
        let Some(mut writer) = writer.try_lock() else {
            return;
        };
        let shared = Arc::clone(&writer.shared);
        let mut queue = shared.queue.lock();
        if !queue.inline.is_enabled {
            return;
        }
        if !writer.has_space_for(queue.pending.len(), queue.bytes) {
            drop(writer);
            return shared.hand_over(queue);
        }
        queue.inline.is_accepted = false;
        queue.inline.is_writing = true;
        queue.inline.started = Some(Instant::now());
        let pending = queue.take_pending();
        drop(queue);
        IS_WRITING.set(true);
        writer.write_entries(pending);
        IS_WRITING.set(false);
        writer.write_marker_if_cached();
        writer.update_witness(false);
        let can_continue = writer.can_commit_inline();
        let mut queue = shared.queue.lock();
        drop(writer);
        queue.inline.is_writing = false;
        if !can_continue || !queue.inline.is_enabled {
            shared.hand_over(queue);
        }
    }
}

impl Shared {
    /// Offers the queued entries to the inline committer if the round has at most `bytes_max`. Otherwise
    /// wakes the journal thread, unless it waits for more entries.
    pub(in crate::journal) fn dispatch(&self, mut queue: MutexGuard<'_, Queue>, bytes_max: usize) {
        let is_inline = queue.inline.is_enabled && self.offer(&mut queue, bytes_max);
        if !is_inline && queue.waiters >= queue.awaited {
            self.hand_over(queue);
        }
    }

    /// Returns whether the queued round has at most `bytes_max`, and the committer accepts it.
    fn offer(&self, queue: &mut Queue, bytes_max: usize) -> bool {
        queue.inline.is_accepted = queue.bytes <= bytes_max
            && (queue.inline.is_accepted || self.committer.get().is_some_and(|c| c.offer()));
        queue.inline.is_accepted
    }

    /// Disables inline commit and wakes the journal thread. During an inline round, that thread would only spin on the
    /// writer's lock, so the round wakes it when it ends.
    fn hand_over(&self, mut queue: MutexGuard<'_, Queue>) {
        queue.inline.is_enabled = false;
        if !queue.inline.is_writing {
            drop(queue);
            self.wake.notify_one();
        }
    }

    /// Keeps inline commit enabled until no round starts for [`WATCH_TIMEOUT`], or there is work for the journal
    /// thread.
    fn watch(&self) {
        let mut queue = self.queue.lock();
        // Concurrent publishers rarely leave the queue empty, so waiting for that would keep them on this thread.
        // The backlog may have entries of replicas, so their lower limit applies.
        queue.inline.is_enabled = !queue.has_maintenance()
            && (queue.pending.is_empty() || self.offer(&mut queue, REPLICA_BYTES_MAX));
        let mut since = Instant::now();
        while queue.inline.is_enabled && !queue.has_maintenance() && since.elapsed() < WATCH_TIMEOUT {
            let _timed_out = self.wake.wait_until(&mut queue, since + WATCH_TIMEOUT);
            since = queue.inline.started.take().unwrap_or(since);
        }
        (queue.inline.is_enabled, queue.inline.is_accepted) = (false, false);
    }
}

impl Writer {
    /// Whether the next round is likely to be a single fast write and sync.
    fn can_commit_inline(&self) -> bool {
        // A few relaxed entries, such as a consumer's deliveries, ride on the next sync.
        let can_carry_unsynced = self.settings.sync == SyncMode::Always
            && self.unsynced_bytes <= BYTES_MAX
            && !self.needs_rewrite
            && !self.is_sync_due();
        self.sync_latency.if_slow().is_none()
            && (self.unsynced.is_empty() || can_carry_unsynced)
            && self.deferred.is_empty()
            && !self.hard_states.needs_release
    }

    /// Unlocks the writer for inline commits, for as long as they keep coming. Returns whether the journal thread
    /// waited.
    pub(super) fn allow_inline_commits(writer: &mut MutexGuard<'_, Self>) -> bool {
        let shared = Arc::clone(&writer.shared);
        let Some(committer) = shared.committer.get() else {
            return false;
        };
        if !writer.can_commit_inline() {
            return false;
        }
        if shared.queue.lock().is_idle() {
            writer.write_marker_if_cached();
        }
        let lock = MutexGuard::mutex(writer);
        MutexGuard::unlocked(writer, || {
            shared.watch();
            if lock.is_locked() {
                committer.stalls();
            }
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
    use std::thread::{ThreadId, current};

    use bytes::Bytes;

    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::{EntryBody, GroupId, Log, Store, StoreOptions};

    const DEADLINE: Duration = Duration::from_secs(60);

    /// Accepts every offer, and reports which thread made it.
    struct Eager(SyncSender<ThreadId>);

    impl InlineCommitter for Eager {
        fn offer(&self) -> bool {
            self.0.try_send(current().id()).is_ok()
        }

        fn stalls(&self) {}
    }

    fn open(disk: &SimDisk) -> Store {
        Store::open(Arc::new(disk.clone()), "/s".as_ref(), &StoreOptions::default()).unwrap()
    }

    /// Appends a command of `bytes` filled with `n`. The receiver gets the id of the thread that completes the entry.
    fn append(log: &Log, n: u64, bytes: usize) -> Receiver<ThreadId> {
        let (sender, receiver) = sync_channel(1);
        let body = EntryBody::Command(Bytes::from(n.to_le_bytes().repeat(bytes / 8)));
        let done =
            move |result: Result<(), _>| sender.send(result.map(|()| current().id()).unwrap()).unwrap();
        log.append(body, false, Box::new(done)).unwrap();
        receiver
    }

    #[test]
    fn entries_stay_in_order_whichever_thread_writes_them() {
        let disk = SimDisk::default();
        let store = open(&disk);
        let (offers, offered) = sync_channel(1);
        let rounds = store.enable_inline_commit(Box::new(Eager(offers)));
        let log = store.group(GroupId(1)).unwrap();
        let (since, mut count, mut inline, mut broken) = (Instant::now(), 0, 0, 0);
        while inline < 50 || broken < 3 {
            assert!(since.elapsed() < DEADLINE, "{inline} inline, {broken} taken over");
            let is_large = count % 7 == 0;
            let done = append(&log, count, if is_large { 2 * BYTES_MAX } else { 8 });
            let offered_by = offered.try_recv().ok();
            // An offer of the journal thread may be left over from the previous entry.
            assert!(!(is_large && offered_by == Some(current().id())));
            let is_offered = offered_by.is_some();
            // Sometimes the committer accepts a round and never writes it.
            if is_offered && count % 10 == 0 {
                broken += 1;
            } else if is_offered {
                rounds.write();
            }
            let is_inline = done.recv_timeout(DEADLINE).unwrap() == current().id();
            assert!(!(is_inline && is_large));
            inline += usize::from(is_inline);
            count += 1;
        }
        store.shutdown();
        rounds.write();
        let mut log = open(&disk).group(GroupId(1)).unwrap();
        let number = |body| match body {
            EntryBody::Command(bytes) => u64::from_le_bytes(*bytes.first_chunk().unwrap()),
            EntryBody::Messages(_) => u64::MAX,
        };
        assert!(log.replay().map(|entry| number(entry.body)).eq(0..count));
    }

    #[test]
    fn the_journal_thread_offers_its_backlog() {
        let store = open(&SimDisk::default());
        let (offers, offered) = sync_channel(1);
        let _writer = store.enable_inline_commit(Box::new(Eager(offers)));
        let log = store.group(GroupId(1)).unwrap();
        // Each completion blocks the journal thread until the next entry is queued.
        let append = || {
            let (resume, resumed) = sync_channel::<()>(0);
            let done = Box::new(move |_| resumed.iter().for_each(drop));
            log.append(EntryBody::Command(Bytes::from_static(b"x")), false, done)
                .unwrap();
            resume
        };
        let (since, mut blocked) = (Instant::now(), append());
        while offered.try_recv().is_err() {
            assert!(since.elapsed() < DEADLINE);
            blocked.send(()).unwrap();
            blocked = append();
        }
    }

    #[test]
    fn short_outliers_make_a_disk_slow_only_if_they_repeat() {
        let mut latency = SyncLatency::default();
        let is_fast = |_: &u32| {
            latency.record(OUTLIER_MAX / 2);
            latency.if_slow().is_none()
        };
        assert!((3..8).contains(&(0..1000).take_while(is_fast).count()));
    }

    #[test]
    fn a_long_sync_counts_for_many_quick_ones() {
        let mut latency = SyncLatency::default();
        latency.record(Duration::from_secs(1));
        let is_slow = |_: &u32| {
            latency.record(SYNC_LATENCY_MAX / 5);
            latency.0 > SYNC_LATENCY_MAX
        };
        assert!((30..60).contains(&(0..1000).take_while(is_slow).count()));
    }
}
