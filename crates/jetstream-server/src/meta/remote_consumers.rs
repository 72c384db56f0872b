//! RPCs between a stream's leader and the followers that serve its consumers: progress reports to the leader, and
//! forwarded API requests from it.

use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_peers::{PeerRequest, Peers, Topic};
use natterjack_raft::member::ServerId;
use natterjack_store::LogIndex;

use super::super::api;
use super::group::MetaGroup;
use super::requests::ConsumerRequest;
use crate::reconcile::local_replicas::OpenReplica;
use crate::stream::task::StreamTask;

/// Sends `report` about stream `group` to its `leader`, without waiting for the reply. The stream resends reports that
/// get lost.
pub(crate) fn send_report(peers: &Arc<Peers>, topic: Topic, group: u64, leader: ServerId, report: &[u8]) {
    let mut body = group.to_le_bytes().to_vec();
    body.extend_from_slice(report);
    let request = PeerRequest {
        topic,
        body: body.into(),
    };
    let peers = Arc::clone(peers);
    tokio::spawn(async move {
        let _reply = peers.request(leader, request).await;
    });
}

impl MetaGroup {
    /// Registers a handler that passes the reports of `topic` to `on_report`, in the task of a stream that this server
    /// leads.
    pub(crate) fn register_report_handler(
        self: &Arc<Self>,
        topic: Topic,
        on_report: fn(&mut StreamTask, ServerId, &[u8]),
    ) {
        let meta = Arc::downgrade(self);
        let handler = move |from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            let meta = Weak::clone(&meta);
            Box::pin(async move {
                let (group_id, _) = body.split_first_chunk::<8>().ok_or_else(|| {
                    io::Error::new(io::ErrorKind::InvalidData, "a report without a group id")
                })?;
                let group_id = u64::from_le_bytes(*group_id);
                let meta = meta.upgrade();
                let replica =
                    meta.and_then(|meta| meta.local_replicas.get(group_id).filter(OpenReplica::leads));
                let replica =
                    replica.ok_or_else(|| io::Error::other("this server is not the stream leader"))?;
                replica
                    .stream
                    .submit(move |task| on_report(task, from, body.get(8..).unwrap_or_default()));
                Ok(Bytes::new())
            })
        };
        self.peers.register_handler(topic, Box::new(handler));
    }

    /// Handles a forwarded API request about a consumer that this server serves.
    pub(crate) async fn handle_consumer_request(&self, request: ConsumerRequest) -> Option<String> {
        let ConsumerRequest {
            group,
            consumer,
            request: (suffix, body),
            applied,
        } = request;
        let OpenReplica { stream, account, .. } = self.local_replicas.get(group)?;
        let body = body.into_bytes();
        let reply = stream.execute_after(LogIndex(applied), move |task| {
            api::handle_forwarded(task, &account, &consumer, suffix, body)
        });
        reply.await.flatten()
    }

    /// Starts to transfer the leadership of a consumer's own raft group to `to`.
    pub(crate) fn yield_consumer(&self, group: u64, consumer: u32, to: ServerId) {
        if let Some(replica) = self.local_replicas.get(group) {
            replica
                .stream
                .submit(move |task| _ = task.group.transfer_group_leadership(consumer, to));
        }
    }

    /// Returns the names and infos of the consumers `names`, once this replica has applied log index `applied`.
    pub(crate) async fn local_consumer_infos(
        &self,
        group: u64,
        names: Vec<String>,
        applied: u64,
    ) -> Vec<(String, String)> {
        let Some(replica) = self.local_replicas.get(group) else {
            return Vec::new();
        };
        let account = Arc::clone(&replica.account);
        let infos = replica.stream.execute_after(LogIndex(applied), move |task| {
            let meta = account.jetstream.meta_group().cloned();
            meta.map(|meta| api::local_consumer_infos(task, &meta, &names))
        });
        infos.await.flatten().unwrap_or_default()
    }

    /// For the streams that this server leads, takes back the consumers whose server is offline, is no longer a peer,
    /// or has lost the account's hub.
    pub(crate) fn recall_consumers(&self) {
        let mut peers = None;
        for (_, replica) in self.local_replicas.all() {
            if !replica.stream.has_remote_consumers() || !replica.leads() {
                continue;
            }
            let peers = peers.get_or_insert_with(|| self.peers.all());
            let members = replica.stream.raft_status().members.all();
            let account = &*replica.account.account.name;
            // If this server has lost the account's hub too, taking the consumer back does not help.
            let has_hub = !self.peers.lost_hubs().contains(account);
            let available = peers.iter().filter(|peer| {
                let is_cut_off = has_hub && peer.lost_hubs.contains(account);
                peer.is_online && !is_cut_off && members.contains(&peer.id)
            });
            let available: Vec<ServerId> = available.map(|peer| peer.id).collect();
            replica
                .stream
                .submit(move |task| task.recall_consumers(|id| available.contains(&id)));
        }
    }
}
