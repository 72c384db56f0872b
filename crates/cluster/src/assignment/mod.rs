//! The meta leader's decisions on the servers of streams.
//!
//! An assignment only says where a stream is to be. Its data stays where it is until the stream's own group has moved, so no
//! sequence of assignments loses any.

pub(crate) mod import;
pub mod moves;
pub mod placement;
pub(crate) mod repair;

use std::collections::BTreeSet;

use natterjack_jetstream::meta::Assigned;
use natterjack_raft::member::ServerId;

use crate::Node;

/// Servers that may lead a stream: during a move, the previous ones too.
pub fn servers_of(node: &impl Node, assigned: &Assigned) -> BTreeSet<ServerId> {
    node.meta()
        .read(|registry| match registry.origin(assigned.group) {
            Some(origin) => &origin.members | &assigned.members,
            None => assigned.members.clone(),
        })
}

/// Whether all assigned servers of a stream are offline.
pub fn is_offline(node: &impl Node, assigned: &Assigned) -> bool {
    !assigned.members.iter().any(|id| node.is_online(*id))
}

/// The server that answers for a moving stream while none of its previous servers is `online`.
pub fn responder_for_move(node: &impl Node, group: u64, online: &BTreeSet<ServerId>) -> Option<ServerId> {
    let meta = node.meta();
    let is_waiting = meta.read(|registry| {
        registry
            .origin(group)
            .is_some_and(|origin| origin.members.is_disjoint(online))
    });
    let assigned = meta.assigned(group).filter(|_| is_waiting)?;
    assigned.members.intersection(online).next().copied()
}

/// The assigned servers of a stream: its `leader`, then the other online ones.
pub fn by_importance(node: &impl Node, assigned: &Assigned, leader: ServerId) -> Vec<ServerId> {
    let mut members = Vec::from_iter(assigned.members.iter().copied());
    members.sort_by_key(|id| (!node.is_online(*id), *id != leader, *id));
    members
}

/// Whether a stream has ever been assigned to other servers than its first ones.
pub(crate) const fn has_moved(assigned: &Assigned) -> bool {
    assigned.placed != assigned.group
}
