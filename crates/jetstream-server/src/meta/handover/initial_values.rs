//! Gives the watchers' overwritten values to every voter, since a transfer can end in the election of any of them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_raft::member::ServerId;
use natterjack_stream_task::HandoverStep;
use tokio::time::timeout;

use super::{Base64Bytes, DeliveryPause, HandoverRequest, Handovers, OFFER_TIMEOUT, PAUSE_TIMEOUT_NS};
use crate::meta::requests;
use crate::stream::Stream;

/// Small, so that a part arrives within [`PART_TIMEOUT`] over a slow link.
const PART_BYTES: usize = 256 << 10;
/// Ends before the pause of the deliveries, since a delivery outdates the values.
const PART_TIMEOUT: Duration = Duration::from_nanos(PAUSE_TIMEOUT_NS / 4 * 3);

pub(super) struct InitialValues<'a> {
    handovers: Handovers<'a>,
    stream: &'a Stream,
    /// The servers that may have parts.
    recipients: Vec<ServerId>,
}

impl<'a> InitialValues<'a> {
    pub(super) const fn new(handovers: Handovers<'a>, stream: &'a Stream) -> Self {
        Self {
            handovers,
            stream,
            recipients: Vec::new(),
        }
    }

    /// Sends the values to the online `voters`, and returns those that have all of them.
    pub(super) async fn share(
        &mut self,
        voters: &BTreeSet<ServerId>,
        pause: &mut DeliveryPause,
    ) -> Vec<ServerId> {
        let values = self
            .stream
            .ask(HandoverStep::InitialValues)
            .await
            .unwrap_or_default();
        let mut holders = Vec::from_iter(voters.iter().copied());
        if values.is_empty() {
            return holders;
        }
        let peers = &self.handovers.node.peers;
        let online = peers.online_servers();
        holders.retain(|id| *id == peers.me() || online.contains(id));
        self.recipients.clone_from(&holders);
        for (n, part) in values.chunks(PART_BYTES).enumerate() {
            pause.extend();
            let sent = holders.iter().map(|id| self.send(*id, n * PART_BYTES, part));
            holders = join_all(sent).await.into_iter().flatten().collect();
        }
        pause.extend();
        holders
    }

    /// Makes the recipients free their parts, once a leader has adopted the values.
    pub(super) async fn free(self) {
        if !self.recipients.is_empty() {
            self.handovers
                .await_stream_leader(self.stream, OFFER_TIMEOUT)
                .await;
            join_all(self.recipients.iter().map(|id| self.send(*id, 0, &[]))).await;
        }
    }

    /// Returns `server` if it has stored the part.
    async fn send(&self, server: ServerId, offset: usize, part: &[u8]) -> Option<ServerId> {
        let (node, part) = (self.handovers.node, Base64Bytes::new(part));
        let (group, request) = (
            node.local_replicas.group_of(self.stream)?,
            HandoverRequest::InitialValues { offset, part },
        );
        let is_stored = if server == node.peers.me() {
            self.handovers.on_handover(server, group, request).await
        } else {
            let message = requests::Handover { group, request };
            timeout(PART_TIMEOUT, node.send_request(server, &message))
                .await
                .ok()??
        };
        is_stored?.then_some(server)
    }
}
