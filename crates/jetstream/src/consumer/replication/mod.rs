//! Consumers of a replicated stream: committed state, ownership, own raft groups and handover.

pub(super) mod applied;
pub(super) mod handover;
pub(super) mod own_group;
pub(super) mod owner;
