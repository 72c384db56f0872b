//! A multi-producer queue with backpressure, whose consumer takes all items at once. A push always succeeds while the
//! mailbox is open; above the byte limit, the producer then waits in its own task. So nothing that was read from a
//! socket is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clock;

/// A waiting producer checks again after this long, in case it missed a notification.
const LOOK_AGAIN: Duration = Duration::from_millis(20);
/// Time without progress after which a full queue counts as stalled, nanoseconds.
const STALL_NS: u64 = 1_000_000_000;

/// Counts queued bytes, and makes producers wait above a limit.
#[derive(Debug)]
pub(crate) struct Gate {
    bytes: AtomicUsize,
    limit: usize,
    opened: Notify,
    closed: AtomicBool,
    /// When a producer first found the queue full since its last progress, nanoseconds; 0 if none has.
    full_since: AtomicU64,
    /// The byte count at that time. Only a lower count is progress, since messages that bypass the limit raise and
    /// lower the count too.
    full_at: AtomicUsize,
    /// Whether the consumer rejects input above a second limit, so that producers may bypass this one.
    sheds: bool,
}

/// Bytes that count against a [`Backpressure`] limit until this is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    gate: Arc<Gate>,
    bytes: usize,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.gate.free(self.bytes);
    }
}

impl Gate {
    /// Creates a counter whose producers wait above `limit` bytes.
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Self::with(limit, false)
    }

    /// Like [`Self::new`], for a consumer that sheds load above a second limit.
    pub(crate) fn shedding(limit: usize) -> Arc<Self> {
        Self::with(limit, true)
    }

    fn with(limit: usize, sheds: bool) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicUsize::new(0),
            limit,
            opened: Notify::new(),
            closed: AtomicBool::new(false),
            full_since: AtomicU64::new(0),
            full_at: AtomicUsize::new(0),
            sheds,
        })
    }

    /// Sets the byte count directly, for use without a mailbox.
    pub(crate) fn set(&self, bytes: usize) {
        self.changed(self.bytes.swap(bytes, Ordering::Relaxed), bytes);
    }

    /// Counts `bytes` that are queued outside a mailbox.
    pub(crate) fn claim(self: &Arc<Self>, bytes: usize) -> Claim {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Claim {
            gate: Arc::clone(self),
            bytes,
        }
    }

    fn free(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.changed(before, before - bytes);
    }

    fn changed(&self, before: usize, after: usize) {
        if before > self.limit && after < before {
            if after <= self.limit || after < self.full_at.load(Ordering::Relaxed) {
                self.full_since.store(0, Ordering::Relaxed);
            }
            if after <= self.limit {
                self.opened.notify_waiters();
            }
        }
    }

    /// Queued bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the queue is full, and has made no progress for `STALL_NS` since a call first found it full.
    pub(crate) fn is_stalled(&self) -> bool {
        if !self.is_full() {
            return false;
        }
        let now = clock::mono();
        let first = self
            .full_since
            .compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        if first.is_ok() {
            self.full_at.store(self.bytes(), Ordering::Relaxed);
        }
        first.is_err_and(|since| now.saturating_sub(since) > STALL_NS)
    }

    /// Whether a producer that carries the messages of many clients should stop waiting, and let the consumer shed
    /// load.
    pub(crate) fn may_be_passed(&self) -> bool {
        self.sheds && self.is_stalled()
    }

    /// Whether producers should wait.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.limit && !self.closed.load(Ordering::Relaxed)
    }

    /// Waits until the byte count is within the limit, or the mailbox is closed.
    pub(crate) async fn wait(&self) {
        while self.is_full() {
            let _either = tokio::time::timeout(LOOK_AGAIN, self.opened.notified()).await;
        }
    }
}

/// The container that holds a mailbox's items.
pub(crate) trait Pile: Default {
    fn is_empty(&self) -> bool;
}

/// A queue with many producers and one consumer.
#[derive(Debug)]
pub(crate) struct Mailbox<P> {
    pile: Mutex<P>,
    arrived: Notify,
    pub(crate) gate: Arc<Gate>,
}

impl<P: Pile> Mailbox<P> {
    /// An empty mailbox whose producers wait beyond `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        Self::behind(Gate::new(limit))
    }

    /// An empty mailbox that counts its bytes in `backpressure`.
    pub(crate) fn behind(gate: Arc<Gate>) -> Self {
        Self {
            pile: Mutex::new(P::default()),
            arrived: Notify::new(),
            gate,
        }
    }

    /// Calls `add` to queue an item of `bytes`. Returns whether the producer should wait before its next push.
    pub(crate) fn push(&self, bytes: usize, add: impl FnOnce(&mut P)) -> bool {
        let (first, held) = {
            let mut pile = self.pile.lock();
            if self.gate.closed.load(Ordering::Relaxed) {
                drop(pile);
                // Add the item to a dummy queue and drop it, so that tasks that wait for its result are released.
                add(&mut P::default());
                return false;
            }
            let first = pile.is_empty();
            add(&mut pile);
            // Counted under the lock, before the consumer can take the item, so that the count never underflows.
            let before = self.gate.bytes.fetch_add(bytes, Ordering::Relaxed);
            (first, before.saturating_add(bytes))
        };
        if first {
            self.arrived.notify_one();
        }
        held > self.gate.limit
    }

    /// Calls `visit` with the queued items.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&P) -> T) -> T {
        look(&self.pile.lock())
    }

    /// Takes all items by swapping the queue with `empty`.
    pub(crate) fn take(&self, empty: &mut P) {
        std::mem::swap(&mut *self.pile.lock(), empty);
    }

    /// Releases the `bytes` of taken items once they are processed.
    pub(crate) fn settle(&self, bytes: usize) {
        self.gate.free(bytes);
    }

    /// Closes the mailbox: drops queued and later items, and releases waiting producers.
    pub(crate) fn close(&self) {
        let left = {
            let mut pile = self.pile.lock();
            self.gate.closed.store(true, Ordering::Relaxed);
            std::mem::take(&mut *pile)
        };
        drop(left);
        self.gate.opened.notify_waiters();
    }

    /// Waits until the mailbox is not empty.
    pub(crate) async fn arrived(&self) {
        while self.pile.lock().is_empty() {
            self.arrived.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct Weights(Vec<usize>);

    impl Pile for Weights {
        fn is_empty(&self) -> bool {
            self.0.is_empty()
        }
    }

    #[derive(Debug, Default)]
    struct Senders(Vec<std::sync::mpsc::Sender<()>>);

    impl Pile for Senders {
        fn is_empty(&self) -> bool {
            self.0.is_empty()
        }
    }

    #[test]
    fn closing_a_mailbox_releases_its_senders() {
        let mailbox = Mailbox::<Senders>::new(1);
        let put = || {
            let (sender, receiver) = std::sync::mpsc::channel();
            (mailbox.push(2, |p| p.0.push(sender)), receiver)
        };
        let (waits, before) = put();
        mailbox.close();
        let (waits_still, after) = put();
        assert!(waits && !waits_still && !mailbox.gate.is_full());
        assert!(before.recv().is_err() && after.recv().is_err());
    }

    #[test]
    fn a_claim_counts_until_it_is_dropped() {
        let gate = Gate::new(10);
        let (first, _second) = (gate.claim(6), gate.claim(6));
        assert!(gate.is_full());
        drop(first);
        assert_eq!((gate.is_full(), gate.bytes()), (false, 6));
    }

    #[test]
    fn only_progress_restarts_the_time_of_a_stall() {
        let gate = Gate::shedding(10);
        let since = || gate.full_since.load(Ordering::Relaxed);
        gate.set(20);
        assert!(!gate.is_stalled());
        gate.full_since.store(1, Ordering::Relaxed);
        gate.set(30);
        gate.set(29);
        assert_eq!(since(), 1);
        gate.set(19);
        assert_eq!(since(), 0);
        assert!(!gate.may_be_passed());
    }

    #[test]
    fn taken_items_free_their_bytes() {
        const EACH: usize = 200_000;
        let mailbox = Arc::new(Mailbox::<Weights>::new(usize::MAX));
        let producers: Vec<_> = (0..2)
            .map(|_| {
                let mailbox = Arc::clone(&mailbox);
                std::thread::spawn(move || {
                    (0..EACH).for_each(|_| {
                        mailbox.push(7, |p| p.0.push(7));
                    })
                })
            })
            .collect();
        let mut taken = 0;
        let mut pile = Weights::default();
        while taken < 2 * EACH
            && !(producers.iter().all(|p| p.is_finished()) && mailbox.pile.lock().is_empty())
        {
            mailbox.take(&mut pile);
            taken += pile.0.len();
            let bytes = pile.0.drain(..).sum();
            mailbox.settle(bytes);
        }
        assert!(
            producers.into_iter().all(|p| p.join().is_ok()),
            "no producer may fail"
        );
        assert_eq!((taken, mailbox.gate.bytes.load(Ordering::Relaxed)), (2 * EACH, 0));
    }
}
