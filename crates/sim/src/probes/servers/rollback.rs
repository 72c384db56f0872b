//! A disk is rolled back to before a promotion. Replicas of different epochs refuse each other's calls, so only the control plane
//! can settle that: if one of two replicas is behind, and if the only replica's earlier server returns.

use std::sync::Arc;

use natterjack_cluster::LocalReplica as _;
use natterjack_cluster::assignment::moves;
use natterjack_raft::member::ServerId;

use crate::checks::Checks;
use crate::disk::Image;
use crate::healing::{await_check, is_settled, require};
use crate::probes::cluster::{self, STREAM};
use crate::streams::Spec;
use crate::time::{chance, ms, sleep};
use crate::variant::Variant;
use crate::world::World;

const EPOCH: u64 = 1;

pub(in crate::probes) async fn run(checks: &Arc<Checks>) {
    let spec = Spec {
        replicas: if chance(50) { 1 } else { 2 },
        ..Spec::plain(STREAM)
    };
    let world = World::new(vec![spec], Variant::Plain, None, checks);
    world.allow_repeats();
    if cluster::start(&world).await.is_some() {
        match spec.replicas {
            1 => return_as_leader(&world, &spec).await,
            _ => fall_behind(&world).await,
        };
    }
    world.end();
}

async fn promote_leader(world: &World) -> Option<()> {
    let leader = cluster::leader(world)?;
    let member = leader.suspend(None).await?;
    member.stop().await;
    let promoted = member.promote(member.last()?, EPOCH).await;
    world.checks().record(promoted.map_err(|error| error.to_string()));
    leader.resume();
    Some(())
}

async fn roll_back(world: &World, id: ServerId, image: Image) {
    world.stop(id, false);
    world.disk(id).replace(image);
    world.checks().votes.lock().rolled_back(id);
    world.start(id).await;
}

async fn fall_behind(world: &World) -> Option<()> {
    let (home, (other, _)) = (world.leader_of(STREAM)?, cluster::pick_follower(world)?);
    world.stop(other, false);
    let image = world.disk(other).image();
    promote_leader(world).await?;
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
    roll_back(world, other, image).await;
    world.start(home).await;
    await_check(world, || is_settled(world)).await
}

async fn return_as_leader(world: &World, spec: &Spec) -> Option<()> {
    let (home, assigned) = (world.leader_of(STREAM)?, world.assigned(spec)?);
    let image = world.disk(home).image();
    let moved = moves::move_off(&*world.meta_leader()?, &assigned, home, &[]).await;
    world.checks().record(moved.map_err(|error| error.to_string()));
    await_check(world, || {
        require(world.leader_of(STREAM) != Some(home), "a stream does not move")?;
        is_settled(world)
    })
    .await?;
    promote_leader(world).await?;
    // What the returning replica applies belongs to no history.
    world.forfeit(STREAM);
    // At its second start it knows the new assignment already, and cannot ask for the longer log.
    roll_back(world, home, image).await;
    world.disk(home).refuse_opening();
    sleep(ms(4_000)).await;
    world.stop(home, false);
    world.disk(home).repair();
    world
        .network()
        .isolate(home, world.assigned(spec)?.members.iter().copied());
    world.start(home).await;
    sleep(ms(8_000)).await;
    world.network().heal();
    await_check(world, || is_settled(world)).await
}
