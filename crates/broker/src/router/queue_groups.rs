//! Chooses the member of a queue group that gets a message.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_subject::sublist::QueueMatch;

use super::Encoded;
use super::dispatcher::Dispatcher;
use super::message::Routed;
use super::sub::{Sub, SubRef, Target};
use crate::link::api_interest::DIRECT_GET_PREFIX;

impl Dispatcher {
    pub(super) fn deliver_to_queue(
        &mut self,
        queue: &QueueMatch<SubRef>,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        let count = queue.members.len();
        let start = self.pick_queue_member(queue, message);
        let mut members = (0..count).map(|n| &queue.members[(start + n) % count].0);
        let mut deliver = |this: &mut Self, member: &Arc<Sub>| {
            !this.is_silent_replica(member, to) && this.deliver_to_sub(member, message, to, encoded)
        };
        if self.account.gateways.get().is_none() {
            return members.any(|member| deliver(self, member));
        }
        let mut gateway_members = Vec::new();
        for member in members {
            if let Target::Gateway(remote) = &member.target {
                gateway_members.push((remote.gateway.conn.round_trip_ns.load(Ordering::Relaxed), member));
            } else if deliver(self, member) {
                return true;
            }
        }
        // Without a member in this cluster, the nearest cluster with one gets it.
        gateway_members.sort_unstable_by_key(|(round_trip_ns, _)| *round_trip_ns);
        gateway_members.iter().any(|(_, member)| deliver(self, member))
    }

    /// Whether `to` is a direct get, and `member` on a server that does not answer. Its route stays open for much longer.
    fn is_silent_replica(&self, member: &Sub, to: &[u8]) -> bool {
        let Target::Route(remote) = &member.target else {
            return false;
        };
        let peers = self.broker.peers.get();
        to.starts_with(DIRECT_GET_PREFIX)
            && peers.is_some_and(|peers| peers.is_silent(&remote.route.remote_name))
    }

    /// Chooses the first queue member to try, uniformly across the cluster unless a local service is preferred. Members
    /// behind a leaf node are chosen only if there are no others.
    fn pick_queue_member(&mut self, queue: &QueueMatch<SubRef>, message: &Routed<'_>) -> usize {
        let random = self.random();
        let below = |n: usize| usize::try_from(random % (n.max(1) as u64)).unwrap_or(0);
        if self.broker.cluster.get().is_none()
            && !self.account.leafs.has_links()
            && self.account.gateways.get().is_none()
        {
            return below(queue.members.len());
        }
        let is_preferred =
            |member: &SubRef| matches!(&member.0.target, Target::Service(service) if service.is_preferred());
        if let Some(preferred) = queue.members.iter().position(is_preferred) {
            return preferred;
        }
        let is_for_routes = message.is_for_routes();
        let cluster_weight = |member: &SubRef| match &member.0.target {
            Target::Route(_) if !is_for_routes => 0,
            _ => member.0.weight(),
        };
        let has_cluster_member = queue.members.iter().any(|member| cluster_weight(member) > 0);
        let weight = |member: &SubRef| match &member.0.target {
            _ if has_cluster_member => cluster_weight(member),
            Target::Route(remote) if is_for_routes => remote.weight.load(Ordering::Relaxed),
            Target::Leaf(remote)
                if !message.is_from_leaf_cluster(Some(remote.leaf.remote_cluster.as_bytes())) =>
            {
                remote.weight.load(Ordering::Relaxed)
            }
            _ => 0,
        };
        let total: usize = queue.members.iter().map(weight).sum();
        if total == 0 {
            return below(queue.members.len());
        }
        let mut at = below(total);
        let position = queue.members.iter().position(|member| {
            let weight = weight(member);
            let is_selected = at < weight;
            at = at.saturating_sub(weight);
            is_selected
        });
        position.unwrap_or(0)
    }
}
