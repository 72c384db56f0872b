//! Keeps the state outside the stream's state machine in sync with its consumers: the routing table of consumer names,
//! the interest in deliver subjects, and the advisories.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::consumer::{Changed, How};
use natterjack_jetstream::{Effects as _, Now};
use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX};
use natterjack_jsapi::consumer::AckPolicy;

use super::stream::{Listeners, Named};
use super::stream_task::StreamTask;
use crate::clock;

impl StreamTask {
    /// Processes the consumers that were created, updated, deleted or moved since the last call.
    pub(super) fn settle_consumers(&mut self) {
        let mut is_changed = false;
        for changed in self.group.consumers().take_changed() {
            match changed.how {
                How::Created => self.name(changed.id),
                How::Updated => {}
                How::Deleted => drop(self.stream.consumers.write().remove(changed.name.as_bytes())),
            }
            if changed.how != How::Updated {
                self.stream.has_new_names.store(true, Ordering::Relaxed);
            }
            if self.stream.is_replica && !self.follows {
                self.stream.changed_consumers.lock().add(&changed.name);
            }
            self.watch(changed.id);
            if !self.follows {
                self.advise(&changed);
                if changed.how == How::Created {
                    self.tell_of_leader(&[changed.id]);
                }
            }
            is_changed = true;
        }
        is_changed |= self.settle_moved();
        if self.follows && is_changed {
            self.listen();
        }
    }

    /// Rebuilds the routing and interest state of all consumers, at the start and when this server becomes the leader.
    pub(super) fn know_consumers(&mut self) {
        let _known = self.group.consumers().take_changed();
        let _moved = self.group.consumers().take_moved();
        let ids: Vec<u32> = self.group.consumers().ids().collect();
        for id in &ids {
            self.name(*id);
            self.watch(*id);
        }
        self.stream.has_new_names.store(true, Ordering::Relaxed);
        let has_away = self.group.consumers().away().next().is_some();
        self.stream.has_away.store(has_away, Ordering::Relaxed);
        if !self.follows {
            self.tell_of_leader(&ids);
        }
    }

    /// Stops watching deliver subjects.
    pub(super) fn unwatch_all(&mut self) {
        let account = Arc::clone(&self.wire.lane.account);
        for (id, subject) in std::mem::take(&mut self.watched) {
            account.unwatch(&subject, self.key(id));
        }
    }

    /// Adds or updates a consumer in the routing table that the stream's subscriptions read.
    pub(super) fn name(&mut self, id: u32) {
        let consumers = self.group.consumers();
        if let (Some(consumer), Some(config)) = (consumers.get(id), consumers.config(id)) {
            let named = Named {
                acks: config.ack_policy != AckPolicy::None,
                is_here: consumers.served_by(id).is_none(),
            };
            let name = consumer.name().as_bytes().into();
            self.stream.consumers.write().insert(name, named);
            if named.is_here {
                self.end_orphaned_pulls(id);
            }
        }
    }

    fn advise(&mut self, changed: &Changed) {
        let (what, action) = match changed.how {
            How::Created => ("CREATED", "create"),
            How::Deleted => ("DELETED", "delete"),
            How::Updated => return,
        };
        let stream = self.stream.name.clone();
        let subject = format!("{ADVISORY_PREFIX}CONSUMER.{what}.{stream}.{}", changed.name);
        if !self.wire.wants_advisory(subject.as_bytes()) {
            return;
        }
        let id = natterjack_subject::names::nuid(&mut rand::random);
        let domain = &self.wire.host.options().jetstream.domain;
        let json = advisory::event("consumer_action", &id, clock::wall(), |o| {
            o.text("stream", &stream);
            o.text("consumer", &changed.name);
            o.text("action", action);
            o.omit("domain", domain);
        });
        self.wire.advisory(subject.as_bytes(), &json);
    }

    /// Watches the interest in the deliver subject of a locally served push consumer, and drops any earlier watch.
    pub(super) fn watch(&mut self, id: u32) {
        let key = self.key(id);
        let account = Arc::clone(&self.wire.lane.account);
        if let Some(subject) = self.watched.remove(&id) {
            account.unwatch(&subject, key);
        }
        let consumers = self.group.consumers();
        let is_away = consumers.served_by(id).is_some();
        let Some(config) = consumers.config(id).filter(|_| !is_away) else {
            return;
        };
        if config.deliver_subject.is_empty() {
            return;
        }
        let subject = config.deliver_subject.clone().into_bytes();
        let listeners = Arc::new(Listeners {
            stream: Arc::clone(&self.stream),
            consumer: id,
        });
        account.watch(&subject, key, listeners);
        self.watched.insert(id, subject);
        self.look(id, clock::now());
    }

    /// Passes the current interest in a consumer's deliver subject to the consumer.
    pub(super) fn look(&mut self, id: u32, now: Now) {
        let Some(config) = self.group.consumers().config(id) else {
            return;
        };
        let group = Some(config.deliver_group.as_bytes()).filter(|g| !g.is_empty());
        let account = &self.wire.lane.account;
        let has = account.is_subscribed(config.deliver_subject.as_bytes(), group);
        self.group.consumers().on_interest(id, now, has);
    }
}
