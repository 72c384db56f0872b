//! Limits how many connections store subscriptions at a time, and lets a QoS 1 or 2 message wait a moment for them.
//!
//! MQTT promises messages only from SUBACK on. But brokers that keep subscriptions in memory apply them at once, and
//! programs rely on it: they subscribe on one connection, and publish on another without waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use natterjack_mqtt::{Packet, QoS};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::jetstream::now_ms;

/// Longest wait, and the least time between two of one publisher. Subscribers can so take 5 % of its time at most.
const WAIT: Duration = Duration::from_millis(50);
const INTERVAL_MS: u64 = 1_000;
/// Delay of a connection's first message, which could overtake a SUBSCRIBE that another task has yet to read.
const FIRST_DELAY: Duration = Duration::from_millis(1);
/// Most connections that store subscriptions at a time, which bounds the memory and the requests of a fleet that
/// connects at once. One that has waited this long for its turn goes ahead.
const STORING_MAX: usize = 256;
const TURN_WAIT: Duration = Duration::from_secs(10);

/// The connections of an account to this server that have an unanswered SUBSCRIBE.
#[derive(Debug)]
pub(crate) struct Subscribing {
    count: AtomicUsize,
    finished: Notify,
    storing: Arc<Semaphore>,
}

impl Default for Subscribing {
    fn default() -> Self {
        Self {
            count: AtomicUsize::new(0),
            finished: Notify::new(),
            storing: Arc::new(Semaphore::new(STORING_MAX)),
        }
    }
}

/// One connection's entry in [`Subscribing`], and when its publishes may next be delayed.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    counted_in: Option<Arc<Subscribing>>,
    permit: Option<OwnedSemaphorePermit>,
    has_published: bool,
    next_wait_ms: u64,
}

impl Turn {
    /// Registers a SUBSCRIBE as pending. Returns whether the caller must call [`Self::wait`] before handling `packet`.
    #[inline]
    pub(crate) fn on_packet(&mut self, all: &Arc<Subscribing>, packet: &Packet<'_>) -> bool {
        match packet {
            Packet::Subscribe { .. } if self.counted_in.is_none() => {
                all.count.fetch_add(1, Ordering::AcqRel);
                self.counted_in = Some(Arc::clone(all));
                self.permit = Arc::clone(&all.storing).try_acquire_owned().ok();
                return self.permit.is_none();
            }
            Packet::Publish(publish)
                if publish.qos > QoS::AtMostOnce
                    && self.counted_in.is_none()
                    && (!self.has_published || all.count.load(Ordering::Acquire) > 0)
                    && now_ms() >= self.next_wait_ms =>
            {
                self.next_wait_ms = now_ms() + INTERVAL_MS;
                return true;
            }
            _ => {}
        }
        false
    }

    /// A subscriber waits for a permit to store its subscriptions; a publisher waits for pending subscriptions.
    pub(crate) async fn wait(&mut self, all: &Subscribing) {
        if self.counted_in.is_none() && !std::mem::replace(&mut self.has_published, true) {
            tokio::time::sleep(FIRST_DELAY).await;
        }
        let finished = all.finished.notified();
        if self.counted_in.is_some() {
            let permit = tokio::time::timeout(TURN_WAIT, Arc::clone(&all.storing).acquire_owned()).await;
            self.permit = permit.ok().and_then(Result::ok);
        } else if all.count.load(Ordering::Acquire) > 0 {
            let _timed_out = tokio::time::timeout(WAIT, finished).await;
        }
    }

    /// Records that this connection's subscriptions are answered.
    pub(crate) fn finish(&mut self) {
        self.permit = None;
        if let Some(all) = self.counted_in.take()
            && all.count.fetch_sub(1, Ordering::AcqRel) == 1
        {
            all.finished.notify_waiters();
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.finish();
    }
}
