//! Keeps the state outside the stream's state machine in sync with its consumers: the routing table of consumer names,
//! the interest in deliver subjects, and the advisories.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::consumer::{ChangeKind, Changed};
use natterjack_jetstream::{Effects as _, Now};
use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX};
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_net::clock;

use crate::stream::task::StreamTask;
use crate::stream::{ConsumerRoute, InterestWatcher};
use crate::time;

impl StreamTask {
    /// Processes the consumers that were created, updated, deleted or moved since the last call.
    pub(crate) fn sync_consumers(&mut self) {
        let mut is_changed = false;
        for changed in self.group.consumers().take_changed() {
            match changed.how {
                ChangeKind::Created => self.publish_consumer_route(changed.id),
                ChangeKind::Updated => {}
                ChangeKind::Deleted => drop(self.stream.consumers.write().remove(changed.name.as_bytes())),
            }
            if changed.how != ChangeKind::Updated {
                self.stream.consumer_names_changed.store(true, Ordering::Relaxed);
            }
            if self.stream.is_replica && !self.is_follower {
                self.stream.changed_consumers.lock().add(&changed.name);
            }
            self.watch_deliver_subject(changed.id);
            if !self.is_follower {
                self.publish_consumer_advisory(&changed);
                if changed.how == ChangeKind::Created {
                    self.announce_consumer_leaders(&[changed.id]);
                }
            }
            is_changed = true;
        }
        is_changed |= self.sync_moved_consumers();
        if self.is_follower && is_changed {
            self.update_subscriptions();
        }
    }

    /// Rebuilds the routing and interest state of all consumers, at the start and when this server becomes the leader.
    pub(crate) fn init_consumers(&mut self) {
        let _changed = self.group.consumers().take_changed();
        let _moved = self.group.consumers().take_moved();
        let ids: Vec<u32> = self.group.consumers().ids().collect();
        for id in &ids {
            self.publish_consumer_route(*id);
            self.watch_deliver_subject(*id);
        }
        self.stream.consumer_names_changed.store(true, Ordering::Relaxed);
        let has_remote = self.group.consumers().served_remotely().next().is_some();
        self.stream
            .has_remote_consumers
            .store(has_remote, Ordering::Relaxed);
        if !self.is_follower {
            self.announce_consumer_leaders(&ids);
        }
    }

    /// Stops watching deliver subjects.
    pub(crate) fn unwatch_all(&mut self) {
        let account = Arc::clone(&self.outbox.dispatcher.account);
        for (id, subject) in std::mem::take(&mut self.watched) {
            account.unwatch(&subject, self.watch_key(id));
        }
    }

    /// Adds or updates a consumer in the routing table that the stream's subscriptions read.
    pub(crate) fn publish_consumer_route(&mut self, id: u32) {
        let consumers = self.group.consumers();
        if let (Some(consumer), Some(config)) = (consumers.get(id), consumers.config(id)) {
            let route = ConsumerRoute {
                expects_acks: config.ack_policy != AckPolicy::None,
                is_local: consumers.served_by(id).is_none(),
            };
            let name = consumer.name().as_bytes().into();
            self.stream.consumers.write().insert(name, route);
            if route.is_local {
                self.end_orphaned_pulls(id);
            }
        }
    }

    fn publish_consumer_advisory(&mut self, changed: &Changed) {
        let (verb, action) = match changed.how {
            ChangeKind::Created => ("CREATED", "create"),
            ChangeKind::Deleted => ("DELETED", "delete"),
            ChangeKind::Updated => return,
        };
        let stream = self.stream.name.clone();
        let subject = format!("{ADVISORY_PREFIX}CONSUMER.{verb}.{stream}.{}", changed.name);
        if !self.outbox.wants_advisory(subject.as_bytes()) {
            return;
        }
        let id = natterjack_subject::names::nuid(&mut rand::random);
        let domain = &self.outbox.host.options().jetstream.domain;
        let json = advisory::event("consumer_action", &id, clock::wall(), |o| {
            o.text("stream", &stream);
            o.text("consumer", &changed.name);
            o.text("action", action);
            o.omit("domain", domain);
        });
        self.outbox.advisory(subject.as_bytes(), &json);
    }

    /// Watches the interest in the deliver subject of a locally served push consumer, and drops any earlier watch.
    pub(crate) fn watch_deliver_subject(&mut self, id: u32) {
        let key = self.watch_key(id);
        let account = Arc::clone(&self.outbox.dispatcher.account);
        if let Some(subject) = self.watched.remove(&id) {
            account.unwatch(&subject, key);
        }
        let consumers = self.group.consumers();
        let is_remote = consumers.served_by(id).is_some();
        let Some(config) = consumers.config(id).filter(|_| !is_remote) else {
            return;
        };
        if config.deliver_subject.is_empty() {
            return;
        }
        let subject = config.deliver_subject.clone().into_bytes();
        let watcher = Arc::new(InterestWatcher {
            stream: Arc::clone(&self.stream),
            consumer: id,
        });
        account.watch(&subject, key, watcher);
        self.watched.insert(id, subject);
        self.check_interest(id, time::now());
    }

    /// Passes the current interest in a consumer's deliver subject to the consumer.
    pub(crate) fn check_interest(&mut self, id: u32, now: Now) {
        let Some(config) = self.group.consumers().config(id) else {
            return;
        };
        let group = Some(config.deliver_group.as_bytes()).filter(|g| !g.is_empty());
        let account = &self.outbox.dispatcher.account;
        let has_interest = account.is_subscribed(config.deliver_subject.as_bytes(), group);
        self.group.consumers().on_interest(id, now, has_interest);
    }
}
