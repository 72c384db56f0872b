//! Suspends streams of an account whose JetStream a reload disables: they keep their data and do nothing until it is
//! enabled again.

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

/// Interval at which tasks that copy for a suspended stream check it, nanoseconds.
const LOOK_NS: u64 = 1_000_000_000;

impl JsAccount {
    /// Adds a stream and starts it, or suspends it if JetStream is disabled.
    pub(super) fn add(&self, stream: Arc<Stream>) {
        let mut streams = self.streams.write();
        streams.insert(stream.name.clone(), Arc::clone(&stream));
        if !stream.is_replica {
            // In a cluster the meta group has the configurations.
            self.enlist(&stream);
        }
        self.set_running(&stream, self.is_enabled());
    }

    /// Enables or disables JetStream for the account. As on nats-server, streams in memory are lost.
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

    /// Has a stream subscribe and copy from its origins, or suspends it.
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
        // Its role may have changed meanwhile.
        self.listen();
    }

    /// When the stream's next timer is due.
    pub(super) fn deadline_ns(&mut self, now: Now) -> Option<u64> {
        self.group.next_deadline_ns(now).filter(|_| !self.is_off)
    }

    /// Next request to the origin `key`.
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
