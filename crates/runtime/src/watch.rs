//! A watch channel for openraft, which updates about ten of them for each entry. tokio's is built for many receivers,
//! and locks eight lists of waiters on every send.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use openraft_rt::watch::{self, RecvError, SendError};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

#[derive(Debug)]
pub struct Watch;

#[derive(Debug)]
struct Shared<T> {
    value: RwLock<T>,
    /// Number of changes. Incremented under the write lock.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// Woken after a change, and when the last sender is dropped. Each receiver has at most one entry, which outlives a
    /// cancelled wait: openraft selects over the same channels again and again.
    waiters: Mutex<Waiters>,
}

#[derive(Debug, Default)]
struct Waiters {
    last_id: u64,
    wakers: Vec<(u64, Waker)>,
}

impl<T> Shared<T> {
    fn wake_all(&self) {
        for (_, waker) in self.waiters.lock().wakers.drain(..) {
            waker.wake();
        }
    }
}

#[derive(Debug)]
pub struct Sender<T>(Arc<Shared<T>>);

#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
    /// Identifies this receiver's waker in [`Waiters`]. Assigned on the first wait.
    id: Option<u64>,
}

impl watch::Watch for Watch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            waiters: Mutex::default(),
        });
        let receiver = Receiver::new(&shared, 0);
        (Sender(shared), receiver)
    }
}

impl<T: Send + Sync> watch::WatchSender<Watch, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        // The old value is dropped outside the lock.
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, Ordering::SeqCst);
        drop(value);
        self.0.wake_all();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(Ordering::SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.wake_all();
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>, seen: u64) -> Self {
        shared.receivers.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(shared);
        Self {
            shared,
            seen,
            id: None,
        }
    }

    fn poll_changed(&mut self, waker: &Waker) -> Poll<Result<(), RecvError>> {
        // Lock first, so that no wake-up is lost. Read `senders` before `version`, so that a value sent just before
        // the channel closed is still reported.
        let mut waiters = self.shared.waiters.lock();
        let is_closed = self.shared.senders.load(Ordering::SeqCst) == 0;
        let version = self.shared.version.load(Ordering::SeqCst);
        if std::mem::replace(&mut self.seen, version) != version {
            return Poll::Ready(Ok(()));
        }
        if is_closed {
            return Poll::Ready(Err(RecvError(())));
        }
        let id = *self.id.get_or_insert_with(|| {
            waiters.last_id += 1;
            waiters.last_id
        });
        match waiters.wakers.iter_mut().find(|(other, _)| *other == id) {
            Some((_, registered)) => registered.clone_from(waker),
            None => waiters.wakers.push((id, waker.clone())),
        }
        Poll::Pending
    }
}

impl<T: Send + Sync> watch::WatchReceiver<Watch, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        poll_fn(|context| self.poll_changed(context.waker()))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version.load(Ordering::SeqCst);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::AcqRel);
        if let Some(id) = self.id {
            self.shared
                .waiters
                .lock()
                .wakers
                .retain(|(other, _)| *other != id);
        }
    }
}
