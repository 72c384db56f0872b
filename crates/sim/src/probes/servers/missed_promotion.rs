//! One of two replicas is given up, and the other is promoted and stores messages. Then its disk is lost, and the first returns.

use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_jsapi::stream::StreamConfig;

use crate::checks::Checks;
use crate::disk::Image;
use crate::healing::{await_check, is_settled, require};
use crate::probes::cluster::{self, STREAM};
use crate::streams::Spec;
use crate::variant::Variant;
use crate::world::World;

const SPEC: Spec = Spec {
    replicas: 2,
    ..Spec::plain(STREAM)
};

pub(in crate::probes) async fn run(checks: &Arc<Checks>) {
    let world = World::new(vec![SPEC], Variant::Plain, None, checks);
    world.allow_repeats();
    run_in(&world).await;
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    cluster::start(world).await?;
    cluster::store(world, "", "1").await?;
    let (home, (other, _)) = (world.leader_of(STREAM)?, cluster::pick_follower(world)?);
    world.stop(other, false);
    await_check(world, || {
        let has_noticed = |leader: Arc<_>| !natterjack_cluster::Node::is_online(&*leader, other);
        require(world.meta_leader().is_some_and(has_noticed), "no meta leader")?;
        require(world.leader_of(STREAM).is_none(), "one of two replicas leads")
    })
    .await?;
    let assigned = world.assigned(&SPEC)?;
    let config = StreamConfig {
        num_replicas: 1,
        ..assigned.config.clone()
    };
    let scaled = moves::update(&*world.meta_leader()?, &assigned, config, None).await;
    world
        .checks()
        .record(scaled.map(drop).map_err(|error| error.to_string()));
    let lost = cluster::store(world, "", "2").await?;

    world.forfeit(STREAM);
    world.stop(home, true);
    world.disk(home).replace(Image::default());
    world.forget_destroyed_entries();
    world.start(other).await;
    world.start(home).await;
    await_check(world, || is_settled(world)).await?;
    let next = cluster::store(world, "", "3").await?;
    let why = format!("sequence {next} follows the lost sequence {lost}");
    world.checks().record(require(next > lost, &why));
    Some(())
}
