//! The cluster of a probe: one stream with three replicas, direct gets and atomic batches, and no faults.

use std::sync::Arc;

use natterjack_raft::member::ServerId;

use crate::checks::Checks;
use crate::healing::{await_check, is_settled, require};
use crate::operator::Operator;
use crate::run::set_up;
use crate::server::{Replica as _, ReplicaHandle};
use crate::streams::{Keys, Spec};
use crate::time::pick;
use crate::variant::Variant;
use crate::world::World;

/// The [`Spec::id`] of the stream.
pub(super) const STREAM: u64 = 1;
pub(super) const SUBJECT: &str = "s1.a";

pub(super) fn new(checks: &Arc<Checks>, has_local_reads: bool) -> World {
    let spec = Spec {
        keys: Some(Keys {
            blocks: false,
            has_local_reads,
        }),
        ..Spec::plain(STREAM)
    };
    World::new(vec![spec], Variant::Plain, None, checks)
}

/// Starts the servers, and waits for all replicas of the stream.
pub(super) async fn start(world: &World) -> Option<()> {
    set_up(world, &mut Operator::small(world)).await?;
    await_check(world, || is_settled(world)).await
}

pub(super) fn leader(world: &World) -> Option<ReplicaHandle> {
    world.server(world.leader_of(STREAM)?)?.replica_of_stream(STREAM)
}

pub(super) fn pick_follower(world: &World) -> Option<(ServerId, ReplicaHandle)> {
    let replicas = world.replicas(STREAM).into_iter();
    pick(replicas.filter(|(_, replica)| !replica.stream.is_leader()))
}

/// Sends a message to the leader, once there is one. Waits until it is stored, and returns its sequence.
pub(super) async fn store(world: &World, headers: &str, payload: &str) -> Option<u64> {
    await_check(world, || require(leader(world).is_some(), "there is no leader")).await?;
    let leader = leader(world)?;
    leader.stream.receive(SUBJECT, None, headers, payload);
    let seq = || {
        let mut messages = leader.with(|replica, _| replica.content()).messages.into_iter();
        messages.find_map(|(seq, stored)| (stored == payload).then_some(seq))
    };
    await_check(world, || require(seq().is_some(), "a message is not stored")).await?;
    seq()
}
