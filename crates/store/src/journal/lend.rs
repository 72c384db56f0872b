//! Lends small rounds to a thread of the caller. Waking the journal's thread and being woken by it takes longer than the
//! sync of a quick disk. The journal's thread watches meanwhile, and takes over when a round is left undone.

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::writer::Writer;
use super::{Queue, Shared};

/// Most bytes of a lent round. Larger ones go to the journal's thread, so that the borrower reads on during the sync.
pub(super) const BYTES_MAX: usize = 64 * 1024;
/// The same for entries of replicas, whose worker has earlier entries to send or apply meanwhile.
pub(super) const REPLICA_BYTES_MAX: usize = 12 * 1024;
/// Longest average sync at which rounds are lent.
const SYNC_MAX: Duration = Duration::from_micros(500);
/// Interval at which the journal's thread looks whether lent rounds go on.
const WATCH: Duration = Duration::from_millis(2);
/// Weight of the last sync in the average, as a divisor.
const AVERAGE_SHARE: u32 = 8;

thread_local! {
    static IS_WRITING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread writes a lent round, for which the journal's thread would wait.
pub(super) fn is_writing() -> bool {
    IS_WRITING.get()
}

/// A caller that has time to write rounds of the journal itself. See [`Store::lend_rounds`](crate::Store::lend_rounds).
pub trait Borrower: Send + Sync {
    /// Offers a round. `true` promises to call [`Rounds::write`] soon. Called inside an append, so
    /// it must neither wait nor use the store.
    fn offer(&self) -> bool;

    /// Warns that [`Rounds::write`] may block for long, so that other threads take over the caller's work.
    fn stalls(&self);
}

/// State of lending, under the queue's lock.
#[derive(Debug, Default)]
pub(super) struct Lending {
    /// Whether the journal's thread only watches.
    is_open: bool,
    /// Whether the borrower has accepted a round and not begun it.
    is_promised: bool,
    /// Number of lent rounds.
    begun: u64,
}

/// Average time of recent syncs.
#[derive(Debug, Default)]
pub(super) struct Pace(Duration);

impl Pace {
    pub(super) fn note(&mut self, sync: Duration) {
        self.0 = self.0 - self.0 / AVERAGE_SHARE + sync / AVERAGE_SHARE;
    }
}

/// The borrower's access to the journal. It does nothing once the store is closed.
pub struct Rounds(pub(super) Weak<Mutex<Writer>>);

impl fmt::Debug for Rounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rounds").finish_non_exhaustive()
    }
}

impl Rounds {
    /// Writes, syncs and completes the waiting entries on this thread, unless the journal's thread has taken over.
    pub fn write(&self) {
        let Some(writer) = self.0.upgrade() else { return };
        let Some(mut writer) = writer.try_lock() else {
            return;
        };
        let shared = Arc::clone(&writer.shared);
        let mut queue = shared.queue.lock();
        if !queue.lending.is_open {
            return;
        }
        if !writer.has_space_for(queue.pending.len(), queue.bytes) {
            drop(writer);
            return shared.hand_over(queue);
        }
        queue.lending.is_promised = false;
        queue.lending.begun += 1;
        let pending = queue.take_pending();
        drop(queue);
        IS_WRITING.set(true);
        writer.write_entries(pending);
        IS_WRITING.set(false);
        writer.mark_if_cached();
        writer.update_witness(false);
        if !writer.may_lend() {
            drop(writer);
            shared.hand_over(shared.queue.lock());
        }
    }
}

impl Shared {
    /// Finds a thread for the entry that was just queued; the borrower's only for a round of up to `bytes_max`.
    pub(super) fn announce(&self, mut queue: MutexGuard<'_, Queue>, bytes_max: usize) {
        queue.since.get_or_insert_with(Instant::now);
        let is_lent = queue.lending.is_open
            && queue.bytes <= bytes_max
            && (queue.lending.is_promised || self.borrower.get().is_some_and(|b| b.offer()));
        if is_lent {
            queue.lending.is_promised = true;
        } else {
            self.hand_over(queue);
        }
    }

    /// Ends lending and wakes the journal's thread.
    fn hand_over(&self, mut queue: MutexGuard<'_, Queue>) {
        queue.lending.is_open = false;
        drop(queue);
        self.wake.notify_one();
    }

    /// Lends rounds until none begins for a while, or there is work for the journal's thread.
    fn watch(&self) {
        let mut queue = self.queue.lock();
        queue.lending.is_open = queue.is_idle();
        while queue.lending.is_open && !queue.has_chores() {
            let begun = queue.lending.begun;
            if self.wake.wait_for(&mut queue, WATCH).timed_out() && queue.lending.begun == begun {
                break;
            }
        }
        (queue.lending.is_open, queue.lending.is_promised) = (false, false);
    }
}

impl Writer {
    /// Whether the next round is likely to be one quick write and sync.
    fn may_lend(&self) -> bool {
        self.pace.0 <= SYNC_MAX && self.unsynced.is_empty() && self.held.is_empty() && !self.heads.lets_go
    }

    /// Lends rounds for as long as that goes well; returns whether the journal's thread has waited.
    pub(super) fn lend(writer: &mut MutexGuard<'_, Self>) -> bool {
        let shared = Arc::clone(&writer.shared);
        let Some(borrower) = shared.borrower.get() else {
            return false;
        };
        if !writer.may_lend() || !shared.queue.lock().is_idle() {
            return false;
        }
        writer.mark_if_cached();
        let lock = MutexGuard::mutex(writer);
        MutexGuard::unlocked(writer, || {
            shared.watch();
            if lock.is_locked() {
                borrower.stalls();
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

    /// Accepts every offer.
    struct Eager(SyncSender<()>);

    impl Borrower for Eager {
        fn offer(&self) -> bool {
            self.0.try_send(()).is_ok()
        }

        fn stalls(&self) {}
    }

    fn open(disk: &SimDisk) -> Store {
        Store::open(Arc::new(disk.clone()), "/s".as_ref(), &StoreOptions::default()).unwrap()
    }

    /// Appends `bytes` of `n`. The receiver gets the thread that completes the entry.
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
        let rounds = store.lend_rounds(Box::new(Eager(offers)));
        let log = store.group(GroupId(1)).unwrap();
        let (since, mut count, mut lent, mut broken) = (Instant::now(), 0, 0, 0);
        while lent < 50 || broken < 3 {
            assert!(since.elapsed() < DEADLINE, "{lent} lent, {broken} taken over");
            let is_large = count % 7 == 0;
            let done = append(&log, count, if is_large { 2 * BYTES_MAX } else { 8 });
            let is_offered = offered.try_recv().is_ok();
            assert!(!(is_offered && is_large));
            // Now and then the borrower breaks its promise.
            if is_offered && count % 10 == 0 {
                broken += 1;
            } else if is_offered {
                rounds.write();
            }
            lent += usize::from(done.recv_timeout(DEADLINE).unwrap() == current().id());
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
    fn a_long_sync_counts_for_many_quick_ones() {
        let mut pace = Pace::default();
        pace.note(Duration::from_secs(1));
        let is_slow = |_: &u32| {
            pace.note(SYNC_MAX / 5);
            pace.0 > SYNC_MAX
        };
        assert!((30..60).contains(&(0..1000).take_while(is_slow).count()));
    }
}
