//! Consumers that another server serves than the one that leads their stream: reports and questions between the two.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_raft::member::ServerId;

use super::super::api;
use super::group::MetaGroup;
use super::held::Replica;
use crate::peers::{Ask, Peers, Topic};

/// Sends `report` to the leader of the stream of `group`, if that is known. An unanswered report is sent again.
pub(in crate::jetstream) fn report(peers: &Arc<Peers>, group: u64, leader: ServerId, report: &[u8]) {
    let mut body = group.to_le_bytes().to_vec();
    body.extend_from_slice(report);
    let ask = Ask {
        topic: Topic::Served,
        body: body.into(),
    };
    let peers = Arc::clone(peers);
    tokio::spawn(async move {
        let _answer = peers.ask(leader, ask).await;
    });
}

impl MetaGroup {
    /// Takes reports on consumers of streams that this server leads, for as long as JetStream runs.
    pub(super) fn take_reports(self: &Arc<Self>) {
        let group = Arc::downgrade(self);
        let handler = move |from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            let group = Weak::clone(&group);
            Box::pin(async move {
                let (number, _) = body
                    .split_first_chunk::<8>()
                    .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a report on nothing"))?;
                let number = u64::from_le_bytes(*number);
                let group = group.upgrade();
                let led = group.and_then(|group| group.held.get(number).filter(Replica::leads));
                let led = led.ok_or_else(|| io::Error::other("the stream is not led from here"))?;
                led.stream
                    .call(move |task| task.take_report(from, body.get(8..).unwrap_or_default()));
                Ok(Bytes::new())
            })
        };
        self.peers.answering(Topic::Served, Box::new(handler));
    }

    /// Answers a request, given as the rest of its subject and its body, on a consumer that is served here.
    pub(super) async fn answer_on_consumer(
        &self,
        group: u64,
        consumer: String,
        rest: String,
        body: String,
    ) -> Option<String> {
        let Replica { stream, account, .. } = self.held.get(group)?;
        let body = body.into_bytes();
        let told = stream.ask(move |task| api::answer_served(task, &account, &consumer, rest, body));
        told.await.flatten()
    }

    /// The voters in the group of a stream that is led from here.
    pub(super) fn members_of(&self, group: u64) -> Option<BTreeSet<ServerId>> {
        let led = self.held.get(group).filter(Replica::leads)?;
        let voters = led.stream.replicas().members.voters;
        Some(voters.into_iter().flatten().collect())
    }

    /// Names of consumers that are served here, of those in `names`, with all about them.
    pub(super) async fn consumers_here(&self, group: u64, names: Vec<String>) -> Vec<(String, String)> {
        let Some(replica) = self.held.get(group) else {
            return Vec::new();
        };
        let account = Arc::clone(&replica.account);
        let infos = replica.stream.ask(move |task| {
            let meta = account.jetstream.group().cloned();
            meta.map(|meta| api::infos_served(task, &meta, &names))
        });
        infos.await.flatten().unwrap_or_default()
    }

    /// Has streams that are led from here serve consumers themselves whose servers are away, or have no replica any more.
    pub(super) fn recall_consumers(&self) {
        let mut peers = None;
        for (_, replica) in self.held.all() {
            if !replica.stream.has_away() || !replica.leads() {
                continue;
            }
            let peers = peers.get_or_insert_with(|| self.peers.all());
            let members = replica.stream.replicas().members.all();
            let account = &*replica.account.account.name;
            // If this server has lost the account's hub too, it serves no better.
            let has_hub = !self.peers.lost_hubs().contains(account);
            let there = peers.iter().filter(|peer| {
                let is_cut_off = has_hub && peer.lost_hubs.contains(account);
                peer.is_online && !is_cut_off && members.contains(&peer.id)
            });
            let there: Vec<ServerId> = there.map(|peer| peer.id).collect();
            replica
                .stream
                .call(move |task| task.recall(|id| there.contains(&id)));
        }
    }
}
