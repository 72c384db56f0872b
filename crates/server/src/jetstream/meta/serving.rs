//! RPCs between a stream's leader and the followers that serve its consumers: progress reports to the leader, and
//! forwarded API requests from it.

use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_raft::member::ServerId;
use natterjack_store::LogIndex;

use super::super::api;
use super::super::stream_task::StreamTask;
use super::group::MetaGroup;
use super::held::Replica;
use super::requests::ConsumerRequest;
use crate::peers::{Ask, Peers, Topic};

/// Sends `report` about stream `group` to its `leader`, without waiting for the reply. The stream resends reports that
/// get lost.
pub(in crate::jetstream) fn report(
    peers: &Arc<Peers>,
    topic: Topic,
    group: u64,
    leader: ServerId,
    report: &[u8],
) {
    let mut body = group.to_le_bytes().to_vec();
    body.extend_from_slice(report);
    let ask = Ask {
        topic,
        body: body.into(),
    };
    let peers = Arc::clone(peers);
    tokio::spawn(async move {
        let _answer = peers.ask(leader, ask).await;
    });
}

impl MetaGroup {
    /// Registers a handler that passes the reports of `topic` to `on_report`, in the task of a stream that this server
    /// leads.
    pub(super) fn take_reports(self: &Arc<Self>, topic: Topic, take: fn(&mut StreamTask, ServerId, &[u8])) {
        let group = Arc::downgrade(self);
        let handler = move |from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            let group = Weak::clone(&group);
            Box::pin(async move {
                let (number, _) = body
                    .split_first_chunk::<8>()
                    .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a report without a group id"))?;
                let number = u64::from_le_bytes(*number);
                let group = group.upgrade();
                let led = group.and_then(|group| group.held.get(number).filter(Replica::leads));
                let led = led.ok_or_else(|| io::Error::other("this server is not the stream leader"))?;
                led.stream
                    .call(move |task| take(task, from, body.get(8..).unwrap_or_default()));
                Ok(Bytes::new())
            })
        };
        self.peers.answering(topic, Box::new(handler));
    }

    /// Handles a forwarded API request about a consumer that this server serves.
    pub(super) async fn answer_on_consumer(&self, asked: ConsumerRequest) -> Option<String> {
        let ConsumerRequest {
            group,
            consumer,
            request: (rest, body),
            applied,
        } = asked;
        let Replica { stream, account, .. } = self.held.get(group)?;
        let body = body.into_bytes();
        let told = stream.ask_after(LogIndex(applied), move |task| {
            api::answer_served(task, &account, &consumer, rest, body)
        });
        told.await.flatten()
    }

    /// Starts to transfer the leadership of a consumer's own raft group to `to`.
    pub(super) fn yield_consumer(&self, group: u64, consumer: u32, to: ServerId) {
        if let Some(replica) = self.held.get(group) {
            replica
                .stream
                .call(move |task| _ = task.group.yield_group(consumer, to));
        }
    }

    /// Returns the names and infos of the consumers `names`, once this replica has applied log index `applied`.
    pub(super) async fn consumers_here(
        &self,
        group: u64,
        names: Vec<String>,
        applied: u64,
    ) -> Vec<(String, String)> {
        let Some(replica) = self.held.get(group) else {
            return Vec::new();
        };
        let account = Arc::clone(&replica.account);
        let infos = replica.stream.ask_after(LogIndex(applied), move |task| {
            let meta = account.jetstream.group().cloned();
            meta.map(|meta| api::infos_served(task, &meta, &names))
        });
        infos.await.flatten().unwrap_or_default()
    }

    /// For the streams that this server leads, takes back the consumers whose server is offline, is no longer a peer,
    /// or has lost the account's hub.
    pub(super) fn recall_consumers(&self) {
        let mut peers = None;
        for (_, replica) in self.held.all() {
            if !replica.stream.has_away() || !replica.leads() {
                continue;
            }
            let peers = peers.get_or_insert_with(|| self.peers.all());
            let members = replica.stream.replicas().members.all();
            let account = &*replica.account.account.name;
            // If this server has lost the account's hub too, taking the consumer back does not help.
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
