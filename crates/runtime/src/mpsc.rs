//! A bounded channel for openraft. Its queues rarely hold more than one message, and this one then reuses the same slot.
//! tokio's cycles through blocks of 32, so with many groups every message misses the CPU's cache.
//!
//! Senders that wait for room are not served in order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use openraft_rt::{MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::coop::cooperative;

/// Slots that an empty queue keeps.
const SPARE_SLOTS: usize = 16;

#[derive(Debug)]
pub struct Mpsc;

#[derive(Debug)]
struct State<T> {
    queue: VecDeque<T>,
    /// Maximum length of the queue.
    limit: usize,
    senders: usize,
    has_receiver: bool,
    receiver: Option<Waker>,
    /// Senders that wait for room.
    blocked: Vec<Waker>,
}

#[derive(Debug)]
pub struct Sender<T>(Arc<Mutex<State<T>>>);

/// A sender that does not keep the channel open.
#[derive(Debug)]
pub struct WeakSender<T>(Arc<Mutex<State<T>>>);

#[derive(Debug)]
pub struct Receiver<T>(Arc<Mutex<State<T>>>);

fn wake_receiver<T>(mut state: MutexGuard<'_, State<T>>) {
    let receiver = state.receiver.take();
    drop(state);
    if let Some(receiver) = receiver {
        receiver.wake();
    }
}

fn wake_senders<T>(mut state: MutexGuard<'_, State<T>>) {
    let blocked = std::mem::take(&mut state.blocked);
    drop(state);
    blocked.into_iter().for_each(Waker::wake);
}

impl openraft_rt::Mpsc for Mpsc {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(limit: usize) -> (Sender<T>, Receiver<T>) {
        let state = Arc::new(Mutex::new(State {
            queue: VecDeque::new(),
            limit,
            senders: 1,
            has_receiver: true,
            receiver: None,
            blocked: Vec::new(),
        }));
        (Sender(Arc::clone(&state)), Receiver(state))
    }
}

impl<T: Send> MpscSender<Mpsc, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let mut message = Some(message);
        poll_fn(move |context| {
            let mut state = self.0.lock();
            if !state.has_receiver {
                return Poll::Ready(message.take().map(SendError).map_or(Ok(()), Err));
            }
            if state.queue.len() >= state.limit {
                if !state.blocked.iter().any(|waker| waker.will_wake(context.waker())) {
                    state.blocked.push(context.waker().clone());
                }
                return Poll::Pending;
            }
            if let Some(message) = message.take() {
                state.queue.push_back(message);
            }
            wake_receiver(state);
            Poll::Ready(Ok(()))
        })
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 {
            wake_receiver(state);
        }
    }
}

impl<T: Send> MpscWeakSender<Mpsc, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(Arc::clone(&self.0))
        })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Receiver<T> {
    /// Takes the oldest message. If there is none, `waker` is woken for the next.
    fn pop(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = self.0.lock();
        if let Some(message) = state.queue.pop_front() {
            if state.queue.is_empty() {
                // Moves the head back to the first slot.
                state.queue.clear();
                state.queue.shrink_to(SPARE_SLOTS);
            }
            wake_senders(state);
            return Ok(message);
        }
        if state.senders == 0 {
            return Err(TryRecvError::Disconnected);
        }
        if let Some(waker) = waker {
            state
                .receiver
                .get_or_insert_with(|| waker.clone())
                .clone_from(waker);
        }
        Err(TryRecvError::Empty)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        // A receiver that always has a message must still yield.
        cooperative(poll_fn(|context| match self.pop(Some(context.waker())) {
            Err(TryRecvError::Empty) => Poll::Pending,
            popped => Poll::Ready(popped.ok()),
        }))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.pop(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.has_receiver = false;
        let unread = std::mem::take(&mut state.queue);
        wake_senders(state);
        // Outside the lock: dropping a proposal runs its callback.
        drop(unread);
    }
}
