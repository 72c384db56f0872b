//! Keeps the state outside the stream's state machine in sync with its consumers: the routing table of consumer names,
//! the interest in deliver subjects, and the advisories.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::consumer::{ChangeKind, Changed};
use natterjack_jetstream::{Effects as _, Now};
use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX};
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_net::clock;

use super::context::{ServedBy, StreamContext};
use super::log::Log;
use super::pulls::Pulls;
use crate::meta::advisories::consumer_elected;
use crate::meta::cluster_info::consumer_replica_count;
use crate::stream::{ConsumerRoute, InterestWatcher, Stream};
use crate::time;

/// Routes requests to the consumers that this server serves, and watches their deliver subjects.
#[derive(Default)]
pub(super) struct ConsumerRouting {
    /// The watched deliver subjects, by consumer.
    watched: HashMap<u32, Vec<u8>>,
}

impl ConsumerRouting {
    /// Processes the consumers that were created, updated, deleted or moved since the last call.
    pub(super) fn sync(&mut self, cx: &mut StreamContext, pulls: &Pulls) {
        let mut is_changed = false;
        for changed in cx.group.consumers().take_changed() {
            match changed.how {
                ChangeKind::Created => publish_route(cx, pulls, changed.id),
                ChangeKind::Updated => {}
                ChangeKind::Deleted => drop(cx.stream.consumers.write().remove(changed.name.as_bytes())),
            }
            if changed.how != ChangeKind::Updated {
                cx.stream.consumer_names_changed.store(true, Ordering::Relaxed);
            }
            if cx.stream.is_replica && !cx.is_follower {
                cx.stream.changed_consumers.lock().add(&changed.name);
            }
            self.watch_deliver_subject(cx, changed.id);
            if !cx.is_follower {
                publish_change(cx, &changed);
                if changed.how == ChangeKind::Created {
                    announce_leaders(cx, &[changed.id]);
                }
            }
            is_changed = true;
        }
        is_changed |= self.sync_moved(cx, pulls);
        if cx.is_follower && is_changed {
            cx.update_subscriptions();
        }
    }

    /// Rebuilds the routing and interest state of all consumers, at the start and when this server becomes the leader.
    pub(super) fn rebuild(&mut self, cx: &mut StreamContext, pulls: &Pulls) {
        let _changed = cx.group.consumers().take_changed();
        let _moved = cx.group.consumers().take_moved();
        let ids: Vec<u32> = cx.group.consumers().ids().collect();
        for id in &ids {
            publish_route(cx, pulls, *id);
            self.watch_deliver_subject(cx, *id);
        }
        cx.stream.consumer_names_changed.store(true, Ordering::Relaxed);
        let has_remote = cx.group.consumers().served_remotely().next().is_some();
        cx.stream
            .has_remote_consumers
            .store(has_remote, Ordering::Relaxed);
        if !cx.is_follower {
            announce_leaders(cx, &ids);
        }
    }

    /// Updates routing and interest for the consumers that have moved to or from this server. Returns whether there
    /// were any.
    fn sync_moved(&mut self, cx: &mut StreamContext, pulls: &Pulls) -> bool {
        let moved = cx.group.consumers().take_moved();
        if moved.is_empty() {
            return false;
        }
        for id in &moved {
            publish_route(cx, pulls, *id);
            self.watch_deliver_subject(cx, *id);
        }
        let has_remote = cx.group.consumers().served_remotely().next().is_some();
        cx.stream
            .has_remote_consumers
            .store(has_remote, Ordering::Relaxed);
        let local = moved
            .into_iter()
            .filter(|id| matches!(cx.served_by(*id), ServedBy::Local(_)));
        let local: Vec<u32> = local.collect();
        announce_leaders(cx, &local);
        true
    }

    /// Stops watching deliver subjects.
    pub(super) fn unwatch_all(&mut self, cx: &StreamContext) {
        let account = Arc::clone(&cx.outbox.dispatcher.account);
        for (id, subject) in std::mem::take(&mut self.watched) {
            account.unwatch(&subject, watch_key(&cx.stream, id));
        }
    }

    /// Watches the interest in the deliver subject of a locally served push consumer, and drops any earlier watch.
    fn watch_deliver_subject(&mut self, cx: &mut StreamContext, id: u32) {
        let key = watch_key(&cx.stream, id);
        let account = Arc::clone(&cx.outbox.dispatcher.account);
        if let Some(subject) = self.watched.remove(&id) {
            account.unwatch(&subject, key);
        }
        let consumers = cx.group.consumers();
        let is_remote = consumers.served_by(id).is_some();
        let Some(config) = consumers.config(id).filter(|_| !is_remote) else {
            return;
        };
        if config.deliver_subject.is_empty() {
            return;
        }
        let subject = config.deliver_subject.clone().into_bytes();
        let watcher = Arc::new(InterestWatcher {
            stream: Arc::clone(&cx.stream),
            consumer: id,
        });
        account.watch(&subject, key, watcher);
        self.watched.insert(id, subject);
        check_interest(cx, id, time::now());
    }
}

fn watch_key(stream: &Stream, consumer: u32) -> u64 {
    u64::from(stream.group.0) << 32 | u64::from(consumer)
}

/// Adds or updates a consumer in the routing table that the stream's subscriptions read.
fn publish_route(cx: &mut StreamContext, pulls: &Pulls, id: u32) {
    let consumers = cx.group.consumers();
    if let (Some(consumer), Some(config)) = (consumers.get(id), consumers.config(id)) {
        let route = ConsumerRoute {
            expects_acks: config.ack_policy != AckPolicy::None,
            is_local: consumers.served_by(id).is_none(),
        };
        let name = consumer.name().as_bytes().into();
        cx.stream.consumers.write().insert(name, route);
        if route.is_local {
            pulls.await_offer(cx, id);
        }
    }
}

fn publish_change(cx: &mut StreamContext, changed: &Changed) {
    let (verb, action) = match changed.how {
        ChangeKind::Created => ("CREATED", "create"),
        ChangeKind::Deleted => ("DELETED", "delete"),
        ChangeKind::Updated => return,
    };
    let stream = cx.stream.name.clone();
    let subject = format!("{ADVISORY_PREFIX}CONSUMER.{verb}.{stream}.{}", changed.name);
    if !cx.outbox.wants_advisory(subject.as_bytes()) {
        return;
    }
    let id = natterjack_subject::names::nuid(&mut rand::random);
    let domain = &cx.outbox.host.options().jetstream.domain;
    let json = advisory::event("consumer_action", &id, clock::wall(), |o| {
        o.text("stream", &stream);
        o.text("consumer", &changed.name);
        o.text("action", action);
        o.omit("domain", domain);
    });
    cx.outbox.advisory(subject.as_bytes(), &json);
}

/// Passes the current interest in a consumer's deliver subject to the consumer.
pub(super) fn check_interest(cx: &mut StreamContext, id: u32, now: Now) {
    let Some(config) = cx.group.consumers().config(id) else {
        return;
    };
    let group = Some(config.deliver_group.as_bytes()).filter(|g| !g.is_empty());
    let account = &cx.outbox.dispatcher.account;
    let has_interest = account.is_subscribed(config.deliver_subject.as_bytes(), group);
    cx.group.consumers().on_interest(id, now, has_interest);
}

/// Announces this server as the new leader of those consumers in `ids` that are replicated.
fn announce_leaders(cx: &mut StreamContext, ids: &[u32]) {
    let Log::Member(replication) = &cx.log else {
        return;
    };
    let members = replication.driver.member().status().members.all();
    let node = replication
        .account
        .upgrade()
        .and_then(|account| account.jetstream.cluster_node().cloned());
    let Some(node) = node.filter(|_| members.len() > 1) else {
        return;
    };
    let retention = cx.group.stream().config().retention;
    for id in ids {
        let consumers = cx.group.consumers();
        let (Some(consumer), Some(config)) = (consumers.get(*id), consumers.config(*id)) else {
            continue;
        };
        if !config.direct && consumer_replica_count(config, retention, members.len()) > 1 {
            consumer_elected(&node, &mut cx.outbox, &cx.stream, consumer.name());
        }
    }
}
