//! Suspends the streams of an account while JetStream is disabled for it. They keep their data, but have no
//! subscriptions, timers or sourcing until it is enabled again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::Now;
use natterjack_jetstream::source::Next;
use natterjack_jsapi::stream::Storage;

use super::JsAccount;
use crate::source::upstream;
use crate::stream::task::StreamTask;
use crate::stream::{Stream, subscriptions};
use crate::time;

/// Interval at which the mirror and source tasks of a suspended stream check whether it has resumed.
const POLL_INTERVAL_NS: u64 = 1_000_000_000;

impl JsAccount {
    /// Adds a stream to the account and starts it, or suspends it if JetStream is disabled.
    pub(crate) fn add_stream(&self, stream: Arc<Stream>) {
        let mut streams = self.streams.write();
        streams.insert(stream.name.clone(), Arc::clone(&stream));
        if !stream.is_replica {
            // The configs of replicas are recorded from the meta group's assignments.
            self.record_config(&stream);
        }
        self.set_running(&stream, self.is_enabled());
    }

    /// Enables or disables JetStream for the account. As in nats-server, disabling it deletes the memory streams.
    pub(super) fn set_enabled(self: &Arc<Self>, enabled: bool) {
        let streams = self.streams.write();
        if self.enabled.swap(enabled, Ordering::AcqRel) == enabled {
            return;
        }
        for stream in streams.values() {
            self.set_running(stream, enabled);
        }
        let in_memory = streams
            .values()
            .filter(|s| !enabled && s.config().storage == Storage::Memory);
        for stream in in_memory.cloned() {
            let account = Arc::clone(self);
            tokio::spawn(async move {
                let name = &stream.name;
                if let Err(error) = account.delete_stream(&stream).await {
                    tracing::error!("Stream {name:?} could not be removed: {error}");
                }
            });
        }
    }

    /// Starts a stream's subscriptions and sourcing, or suspends the stream.
    fn set_running(&self, stream: &Arc<Stream>, is_running: bool) {
        stream.submit(move |task| task.set_running(is_running));
        if is_running {
            subscriptions::update(stream, &self.account);
            upstream::start_copying(stream, self);
        } else {
            subscriptions::unsubscribe_all(stream, &self.account);
        }
    }
}

impl StreamTask {
    pub(super) fn set_running(&mut self, is_running: bool) {
        self.is_disabled = !is_running;
        // The stream's raft role may have changed meanwhile.
        self.update_subscriptions();
    }

    /// When the stream's next timer is due; `None` while it is suspended.
    pub(crate) fn deadline_ns(&mut self, now: Now) -> Option<u64> {
        self.group.next_deadline_ns(now).filter(|_| !self.is_disabled)
    }

    /// The next step for the task that copies from the origin `key`.
    pub(crate) fn next_upstream_request(&self, key: &str) -> Next {
        if self.is_follower {
            return Next::Gone;
        }
        if self.is_disabled {
            return Next::Wait(POLL_INTERVAL_NS);
        }
        self.group.next_upstream_step(key, time::now())
    }
}
