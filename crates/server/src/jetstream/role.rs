//! Suspends the streams of an account while JetStream is disabled for it. They keep their data, but have no
//! subscriptions, timers or sourcing until it is enabled again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::Now;
use natterjack_jetstream::source::Next;
use natterjack_jsapi::stream::Storage;

use super::account::JsAccount;
use super::services;
use super::stream::Stream;
use super::stream_task::StreamTask;
use super::upstream;
use crate::clock;

/// Interval at which the mirror and source tasks of a suspended stream check whether it has resumed.
const LOOK_NS: u64 = 1_000_000_000;

impl JsAccount {
    /// Adds a stream to the account and starts it, or suspends it if JetStream is disabled.
    pub(super) fn add(&self, stream: Arc<Stream>) {
        let mut streams = self.streams.write();
        streams.insert(stream.name.clone(), Arc::clone(&stream));
        if !stream.is_replica {
            // The configs of replicas are recorded from the meta group's assignments.
            self.enlist(&stream);
        }
        self.set_running(&stream, self.is_enabled());
    }

    /// Enables or disables JetStream for the account. As in nats-server, disabling it deletes the memory streams.
    pub(super) fn switch(self: &Arc<Self>, on: bool) {
        let streams = self.streams.write();
        if self.enabled.swap(on, Ordering::AcqRel) == on {
            return;
        }
        for stream in streams.values() {
            self.set_running(stream, on);
        }
        let forgotten = streams
            .values()
            .filter(|s| !on && s.config().storage == Storage::Memory);
        for stream in forgotten.cloned() {
            let account = Arc::clone(self);
            tokio::spawn(async move {
                let name = &stream.name;
                if let Err(error) = account.delete(&stream).await {
                    tracing::error!("Stream {name:?} could not be removed: {error}");
                }
            });
        }
    }

    /// Starts a stream's subscriptions and sourcing, or suspends the stream.
    fn set_running(&self, stream: &Arc<Stream>, going: bool) {
        stream.call(move |task| task.set_running(going));
        if going {
            services::listen(stream, &self.account);
            upstream::follow(stream, self);
        } else {
            services::silence(stream, &self.account);
        }
    }
}

impl StreamTask {
    pub(super) fn set_running(&mut self, going: bool) {
        self.is_off = !going;
        // The stream's raft role may have changed meanwhile.
        self.listen();
    }

    /// When the stream's next timer is due; `None` while it is suspended.
    pub(super) fn deadline_ns(&mut self, now: Now) -> Option<u64> {
        self.group.next_deadline_ns(now).filter(|_| !self.is_off)
    }

    /// The next step for the task that copies from the origin `key`.
    pub(super) fn ask_upstream(&self, key: &str) -> Next {
        if self.follows {
            return Next::Gone;
        }
        if self.is_off {
            return Next::Wait(LOOK_NS);
        }
        self.group.ask_upstream(key, clock::now())
    }
}
