//! A server returns with an empty disk, and opens its replica of an idle stream only after the leader's heartbeats have ended.

use std::sync::Arc;

use crate::checks::Checks;
use crate::disk::Image;
use crate::healing::{await_check, is_settled};
use crate::probes::cluster;
use crate::time::{ms, random, sleep};
use crate::world::World;

pub(in crate::probes) async fn run(checks: &Arc<Checks>) {
    let world = cluster::new(checks, false);
    run_in(&world).await;
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    cluster::start(world).await?;
    sleep(ms(2_000)).await;
    let (id, _) = cluster::pick_follower(world)?;
    world.stop(id, true);
    world.disk(id).replace(Image::default());
    world.start(id).await;
    // The server learns of the stream only when its disk has the meta log.
    world.disk(id).stall(ms(random(3_000)));
    sleep(ms(6_000)).await;
    world.disk(id).repair();
    await_check(world, || is_settled(world)).await
}
