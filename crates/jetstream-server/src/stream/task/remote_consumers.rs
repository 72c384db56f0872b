//! Consumers that a follower serves instead of the stream's leader: tracks which server serves each consumer, reports
//! progress to the leader, and moves consumers between servers.

use std::sync::atomic::Ordering;

use natterjack_jetstream::Now;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_raft::member::ServerId;

use super::{Log, StreamTask};
use crate::meta::{consumer_elected, consumer_replica_count};
use crate::time;

/// The server that serves a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServedBy {
    /// This server, since the given time.
    Local(GoTime),
    /// Another server.
    Remote(ServerId),
    /// No server, until a handover is committed.
    Nobody,
}

/// A consumer's config and servers, as the stream's leader knows them.
#[derive(Debug)]
pub(crate) struct ConsumerPlacement {
    pub(crate) id: u32,
    pub(crate) config: ConsumerConfig,
    pub(crate) served_by: ServedBy,
    /// Members of the consumer's own raft group, if it has one.
    pub(crate) group_members: Option<Vec<ServerId>>,
}

impl StreamTask {
    /// Returns the server that serves consumer `id`.
    pub(crate) fn served_by(&mut self, id: u32) -> ServedBy {
        let group_leader = self.group.consumer_group(id).map(|group| group.leader);
        let consumers = self.group.consumers();
        let Some(server) = consumers.served_by(id) else {
            return ServedBy::Local(consumers.served_since(id));
        };
        let is_me =
            |server| matches!(&self.log, Log::Member(replication) if replication.network.me() == server);
        match group_leader.unwrap_or(server) {
            server if server == 0 || is_me(server) => ServedBy::Nobody,
            server => ServedBy::Remote(server),
        }
    }

    /// Reports the progress of the locally served consumers to the stream's leader.
    pub(super) fn send_report(&mut self, now: Now) {
        let Log::Member(replication) = &mut self.log else {
            return;
        };
        if !replication.driver.raft.is_attached() {
            return;
        }
        if let Some(report) = self.group.take_report(now, &mut self.outbox) {
            replication.network.report(replication.driver.member(), report);
        }
    }

    /// Handles a follower's report. Runs on the stream's leader.
    pub(crate) fn on_report(&mut self, from: ServerId, report: &[u8]) {
        self.group.on_report(from, report, time::now());
    }

    /// Updates routing and interest for the consumers that have moved to or from this server. Returns whether there
    /// were any.
    pub(crate) fn sync_moved_consumers(&mut self) -> bool {
        let moved = self.group.consumers().take_moved();
        if moved.is_empty() {
            return false;
        }
        for id in &moved {
            self.publish_consumer_route(*id);
            self.watch_deliver_subject(*id);
        }
        let has_remote = self.group.consumers().served_remotely().next().is_some();
        self.stream
            .has_remote_consumers
            .store(has_remote, Ordering::Relaxed);
        let local = moved
            .into_iter()
            .filter(|id| matches!(self.served_by(*id), ServedBy::Local(_)));
        let local: Vec<u32> = local.collect();
        self.announce_consumer_leaders(&local);
        true
    }

    /// Announces this server as the new leader of those consumers in `ids` that are replicated.
    pub(crate) fn announce_consumer_leaders(&mut self, ids: &[u32]) {
        let Log::Member(replication) = &self.log else {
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
        let retention = self.group.stream().config().retention;
        for id in ids {
            let consumers = self.group.consumers();
            let (Some(consumer), Some(config)) = (consumers.get(*id), consumers.config(*id)) else {
                continue;
            };
            if !config.direct && consumer_replica_count(config, retention, members.len()) > 1 {
                consumer_elected(&node, &mut self.outbox, &self.stream, consumer.name());
            }
        }
    }

    /// On the stream's leader, takes back the consumers whose server fails `is_available`.
    pub(crate) fn recall_consumers(&mut self, is_available: impl Fn(ServerId) -> bool) {
        if self.is_follower {
            return;
        }
        let remote = self.group.consumers().served_remotely();
        let lost: Vec<u32> = remote
            .filter(|(_, server)| *server != 0 && !is_available(*server))
            .map(|(id, _)| id)
            .collect();
        for id in lost {
            self.group.hand_over(id, 0, time::now(), &mut self.outbox);
        }
    }

    /// Starts to move consumer `id` to `server`. Returns `false` if the consumer has its own group and another server
    /// leads that.
    pub(crate) fn hand_over_consumer(&mut self, id: u32, server: ServerId) -> bool {
        if self.group.consumer_group(id).is_some() {
            return self.group.transfer_group_leadership(id, server);
        }
        self.group.hand_over(id, server, time::now(), &mut self.outbox);
        true
    }

    pub(crate) fn consumer_placement(&mut self, name: &str) -> Option<ConsumerPlacement> {
        let id = self.group.consumers().lookup(name)?;
        Some(ConsumerPlacement {
            id,
            config: self.group.consumers().config(id)?.clone(),
            served_by: self.served_by(id),
            group_members: self.group.consumer_group(id).map(|group| group.servers.clone()),
        })
    }

    /// Stops serving consumers on this follower, and ends their pull requests.
    pub(super) fn stop_serving_consumers(&mut self) {
        self.group.stop_serving(&mut self.outbox);
        self.sync_consumers();
    }

    /// The stream's raft group id.
    pub(crate) fn group_id(&self) -> Option<u64> {
        let Log::Member(replication) = &self.log else {
            return None;
        };
        let account = replication.account.upgrade()?;
        let node = account.jetstream.cluster_node()?;
        node.local_replicas.group_of(&self.stream)
    }
}
