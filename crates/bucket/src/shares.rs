//! Divides a tier's cold reads and retries among its accounts. Tiers share none of this, so a slow bucket delays only its
//! own readers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Limit on the total decoded size of a tier's loads in progress. A load that exceeds it runs alone.
const LOAD_BYTES: u32 = 64 << 20;
/// Minimum size that a load counts against [`LOAD_BYTES`], which limits the number of concurrent loads.
const LOAD_BYTES_MIN: u32 = 1 << 20;
/// One queue's share of [`LOAD_BYTES`].
const QUEUE_BYTES: u32 = LOAD_BYTES / 2;
/// Time between two retries of a tier's failing streams.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Queue {
    bytes: Semaphore,
    /// Held while waiting for the tier's limit, so that each queue has one waiter there and the queues are served fairly.
    turn: tokio::sync::Mutex<()>,
}

/// The queues of one account in one tier.
#[derive(Debug)]
pub(crate) struct Share {
    /// Small loads have their own queue, so that a get does not wait behind read-ahead.
    small: Queue,
    large: Queue,
    /// Room for one small load beyond the tier's limit, which other accounts may have used up.
    reserve: Arc<Semaphore>,
    /// Held while waiting for the tier's next retry, so that the accounts take turns.
    retry: tokio::sync::Mutex<()>,
}

/// A permit to run a load.
pub(crate) struct Admission<'a> {
    _queue: Option<SemaphorePermit<'a>>,
    memory: Option<OwnedSemaphorePermit>,
}

impl Admission<'_> {
    /// Splits off a permit for `bytes`, which a pinned block keeps after its load has ended.
    pub(crate) fn pin(&mut self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permit = self.memory.as_mut()?;
        permit.split(
            usize::try_from(bytes)
                .unwrap_or(usize::MAX)
                .min(permit.num_permits()),
        )
    }
}

#[derive(Debug)]
pub(crate) struct Shares {
    accounts: Mutex<BTreeMap<String, Weak<Share>>>,
    loads: Arc<Semaphore>,
    retry: tokio::sync::Mutex<()>,
    written: Notify,
}

impl Default for Shares {
    fn default() -> Self {
        Self {
            accounts: Mutex::default(),
            loads: Arc::new(Semaphore::new(LOAD_BYTES as usize)),
            retry: tokio::sync::Mutex::default(),
            written: Notify::new(),
        }
    }
}

impl Shares {
    pub(crate) fn of(&self, account: &str) -> Arc<Share> {
        let mut all = self.accounts.lock();
        if let Some(share) = all.get(account).and_then(Weak::upgrade) {
            return share;
        }
        let queue = || Queue {
            bytes: Semaphore::new(QUEUE_BYTES as usize),
            turn: tokio::sync::Mutex::default(),
        };
        let share = Arc::new(Share {
            small: queue(),
            large: queue(),
            reserve: Arc::new(Semaphore::new(LOAD_BYTES_MIN as usize)),
            retry: tokio::sync::Mutex::default(),
        });
        all.retain(|_, share| share.strong_count() > 0);
        all.insert(account.to_owned(), Arc::downgrade(&share));
        share
    }

    /// Waits until a load of `bytes` may run. One that no reader waits for yet, `is_early`, queues with the large ones.
    pub(crate) async fn admit<'a>(&self, share: &'a Share, bytes: u64, is_early: bool) -> Admission<'a> {
        let bytes = u32::try_from(bytes)
            .unwrap_or(u32::MAX)
            .clamp(LOAD_BYTES_MIN, LOAD_BYTES);
        let is_small = bytes == LOAD_BYTES_MIN && !is_early;
        let queue = if is_small { &share.small } else { &share.large };
        let own = queue.bytes.acquire_many(bytes.min(QUEUE_BYTES)).await;
        let _turn = queue.turn.lock().await;
        let memory = tokio::select! {
            biased;
            permit = Arc::clone(&self.loads).acquire_many_owned(bytes) => permit,
            permit = Arc::clone(&share.reserve).acquire_many_owned(LOAD_BYTES_MIN), if is_small => permit,
        };
        Admission {
            _queue: own.ok(),
            memory: memory.ok(),
        }
    }

    pub(crate) async fn retry_turn(&self, account: &str) {
        let share = self.of(account);
        let turn = async {
            let _own = share.retry.lock().await;
            let _all = self.retry.lock().await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        tokio::select! {
            () = turn => {}
            () = self.written.notified() => {}
        }
    }

    pub(crate) fn on_written(&self) {
        self.written.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use tokio::task::{JoinSet, unconstrained};

    use super::*;

    fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
        match pin!(unconstrained(future)).poll(&mut Context::from_waker(Waker::noop())) {
            std::task::Poll::Ready(output) => Some(output),
            std::task::Poll::Pending => None,
        }
    }

    #[test]
    fn accounts_whose_loads_hang_leave_room_for_a_get_of_another() {
        let shares = Shares::default();
        let [first, second, other] = ["A", "B", "C"].map(|account| shares.of(account));
        let mut hanging = Vec::new();
        for (share, bytes) in [(&first, 1), (&first, 2 << 20), (&second, 1), (&second, 2 << 20)] {
            hanging.extend((0..100).map_while(|_| at_once(shares.admit(share, bytes, false))));
        }
        assert_eq!(hanging.len(), 32 + 16 + 1);
        assert!(at_once(shares.admit(&other, 1, true)).is_none());
        assert!(at_once(shares.admit(&other, 1, false)).is_some());
    }

    #[tokio::test]
    async fn retries_take_turns_until_a_write_succeeds() {
        let (shares, mut waiting) = (Arc::new(Shares::default()), JoinSet::new());
        let started = tokio::time::Instant::now();
        for account in std::iter::repeat_n("many", 1000).chain(["one"]) {
            let shares = Arc::clone(&shares);
            waiting.spawn(async move {
                shares.retry_turn(account).await;
                account
            });
        }
        let mut first = Vec::new();
        while first.len() < 4 {
            first.push(waiting.join_next().await.unwrap().unwrap());
        }
        assert!(first.contains(&"one") && started.elapsed() >= RETRY_INTERVAL * 4);
        shares.on_written();
        let rest = tokio::time::timeout(Duration::from_secs(30), waiting.join_all());
        rest.await.unwrap();
    }
}
