//! Consumers that a follower serves instead of the stream's leader: tracks which server serves each consumer, reports
//! progress to the leader, and moves consumers between servers.

use std::sync::atomic::Ordering;

use natterjack_jetstream::Now;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_raft::member::ServerId;

use super::{Log, StreamTask};
use crate::clock;
use crate::jetstream::meta::{consumer_elected, copies};

/// The server that serves a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::jetstream) enum ServedBy {
    /// This server, since the given time.
    Here(GoTime),
    /// Another server.
    Server(ServerId),
    /// No server, until a handover is committed.
    Nobody,
}

/// A consumer's config and servers, as the stream's leader knows them.
#[derive(Debug)]
pub(in crate::jetstream) struct Placed {
    pub(in crate::jetstream) id: u32,
    pub(in crate::jetstream) config: ConsumerConfig,
    pub(in crate::jetstream) served_by: ServedBy,
    /// Members of the consumer's own raft group, if it has one.
    pub(in crate::jetstream) own_servers: Option<Vec<ServerId>>,
}

impl StreamTask {
    /// Returns the server that serves consumer `id`.
    pub(in crate::jetstream) fn served_by(&mut self, id: u32) -> ServedBy {
        let of_group = self.group.consumer_group(id).map(|group| group.leader);
        let consumers = self.group.consumers();
        let Some(server) = consumers.served_by(id) else {
            return ServedBy::Here(consumers.served_since(id));
        };
        let is_me = |server| matches!(&self.log, Log::Member(part) if part.network.me() == server);
        match of_group.unwrap_or(server) {
            server if server == 0 || is_me(server) => ServedBy::Nobody,
            server => ServedBy::Server(server),
        }
    }

    /// Reports the progress of the locally served consumers to the stream's leader.
    pub(super) fn report(&mut self, now: Now) {
        let Log::Member(part) = &mut self.log else { return };
        if !part.driver.raft.is_attached() {
            return;
        }
        if let Some(report) = self.group.take_report(now, &mut self.wire) {
            part.network.report(part.driver.member(), report);
        }
    }

    /// Handles a follower's report. Runs on the stream's leader.
    pub(in crate::jetstream) fn take_report(&mut self, from: ServerId, report: &[u8]) {
        self.group.on_report(from, report, clock::now());
    }

    /// Updates routing and interest for the consumers that have moved to or from this server. Returns whether there
    /// were any.
    pub(in crate::jetstream) fn settle_moved(&mut self) -> bool {
        let moved = self.group.consumers().take_moved();
        if moved.is_empty() {
            return false;
        }
        for id in &moved {
            self.name(*id);
            self.watch(*id);
        }
        let has_away = self.group.consumers().away().next().is_some();
        self.stream.has_away.store(has_away, Ordering::Relaxed);
        let here = moved
            .into_iter()
            .filter(|id| matches!(self.served_by(*id), ServedBy::Here(_)));
        let here: Vec<u32> = here.collect();
        self.tell_of_leader(&here);
        true
    }

    /// Announces this server as the new leader of those consumers in `ids` that are replicated.
    pub(in crate::jetstream) fn tell_of_leader(&mut self, ids: &[u32]) {
        let Log::Member(part) = &self.log else { return };
        let members = part.driver.member().status().members.all();
        let group = part
            .account
            .upgrade()
            .and_then(|account| account.jetstream.group().cloned());
        let Some(group) = group.filter(|_| members.len() > 1) else {
            return;
        };
        let retention = self.group.stream().config().retention;
        for id in ids {
            let consumers = self.group.consumers();
            let (Some(consumer), Some(config)) = (consumers.get(*id), consumers.config(*id)) else {
                continue;
            };
            if !config.direct && copies(config, retention, members.len()) > 1 {
                consumer_elected(&group, &mut self.wire, &self.stream, consumer.name());
            }
        }
    }

    /// On the stream's leader, takes back the consumers whose server fails `is_available`.
    pub(in crate::jetstream) fn recall(&mut self, is_there: impl Fn(ServerId) -> bool) {
        if self.follows {
            return;
        }
        let away = self.group.consumers().away();
        let lost: Vec<u32> = away
            .filter(|(_, server)| *server != 0 && !is_there(*server))
            .map(|(id, _)| id)
            .collect();
        for id in lost {
            self.group.hand_over(id, 0, clock::now(), &mut self.wire);
        }
    }

    /// Starts to move consumer `id` to `server`. Returns `false` if the consumer has its own group and another server
    /// leads that.
    pub(in crate::jetstream) fn hand_over(&mut self, id: u32, server: ServerId) -> bool {
        if self.group.consumer_group(id).is_some() {
            return self.group.yield_group(id, server);
        }
        self.group.hand_over(id, server, clock::now(), &mut self.wire);
        true
    }

    pub(in crate::jetstream) fn placement_of(&mut self, name: &str) -> Option<Placed> {
        let id = self.group.consumers().lookup(name)?;
        Some(Placed {
            id,
            config: self.group.consumers().config(id)?.clone(),
            served_by: self.served_by(id),
            own_servers: self.group.consumer_group(id).map(|group| group.servers.clone()),
        })
    }

    /// Stops serving consumers on this follower, and ends their pull requests.
    pub(super) fn forsake(&mut self) {
        self.group.forsake(&mut self.wire);
        self.settle_consumers();
    }

    /// The stream's raft group id.
    pub(in crate::jetstream) fn group_number(&self) -> Option<u64> {
        let Log::Member(part) = &self.log else { return None };
        let account = part.account.upgrade()?;
        let group = account.jetstream.group()?;
        group.held.group_of(&self.stream)
    }
}
