//! One of two replicas is rolled back to before a promotion. Neither accepts the other's calls, so only a recovery can give the
//! stream a leader.

use std::sync::Arc;

use natterjack_cluster::LocalReplica as _;

use super::cluster::{self, STREAM};
use crate::checks::Checks;
use crate::healing::{await_check, is_settled, require};
use crate::streams::Spec;
use crate::variant::Variant;
use crate::world::World;

const EPOCH: u64 = 1;

pub(super) async fn run(checks: &Arc<Checks>) {
    let spec = Spec {
        replicas: 2,
        ..Spec::plain(STREAM)
    };
    let world = World::new(vec![spec], Variant::Plain, None, checks);
    run_in(&world).await;
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    cluster::start(world).await?;
    let (home, leader) = (world.leader_of(STREAM)?, cluster::leader(world)?);
    let (other, _) = cluster::pick_follower(world)?;
    world.allow_repeats();
    world.stop(other, false);
    let image = world.disk(other).image();

    let member = leader.suspend(None).await?;
    member.stop().await;
    let promoted = member.promote(member.last()?, EPOCH).await;
    world.checks().record(promoted.map_err(|error| error.to_string()));
    leader.resume();
    world.start(other).await;
    await_check(world, || {
        let replicas = world.replicas(STREAM);
        let members = replicas.iter().filter_map(|(_, replica)| replica.member());
        let joined = members.filter(|member| member.epoch() == EPOCH).count();
        require(joined == 2, "a replica does not join a new epoch")?;
        is_settled(world)
    })
    .await?;

    world.stop(home, false);
    world.stop(other, false);
    world.disk(other).replace(image);
    world.checks().votes.lock().rolled_back(other);
    world.start(home).await;
    world.start(other).await;
    await_check(world, || is_settled(world)).await
}
