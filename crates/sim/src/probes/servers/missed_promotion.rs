//! All replicas but one are given up, and that one is promoted and stores messages. Then its disk is lost, and the others
//! return. One of two needs a survey to go on; two of three elect a leader by themselves.

use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_cluster::{LocalReplica as _, Node as _};
use natterjack_jsapi::stream::StreamConfig;

use crate::checks::Checks;
use crate::disk::Image;
use crate::healing::{await_check, is_settled, require};
use crate::probes::cluster::{self, STREAM};
use crate::server::Server;
use crate::streams::Spec;
use crate::time::chance;
use crate::variant::Variant;
use crate::world::World;

pub(in crate::probes) async fn run(checks: &Arc<Checks>) {
    let spec = Spec {
        replicas: if chance(50) { 2 } else { 3 },
        ..Spec::plain(STREAM)
    };
    let world = World::new(vec![spec], Variant::Plain, None, checks);
    world.allow_repeats();
    // The meta group must keep its quorum without two servers.
    (0..2).for_each(|_| _ = world.add("A"));
    run_in(&world, &spec).await;
    world.end();
}

async fn run_in(world: &World, spec: &Spec) -> Option<()> {
    cluster::start(world).await?;
    cluster::store(world, "", "1").await?;
    let (home, assigned) = (world.leader_of(STREAM)?, world.assigned(spec)?);
    let others = &assigned.members - &[home].into();
    // A replica that is opened where it is no longer assigned waits for a survey, but one that kept running does not.
    let keep_running = chance(50);
    for id in &others {
        if keep_running {
            world.network().isolate(*id, world.ids().into_iter());
        } else {
            world.stop(*id, false);
        }
    }
    await_check(world, || {
        let has_noticed = |leader: Arc<Server>| others.iter().all(|id| !leader.is_online(*id));
        require(world.meta_leader().is_some_and(has_noticed), "no meta leader")?;
        require(world.leader_of(STREAM).is_none(), "a minority leads")
    })
    .await?;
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
    if keep_running {
        world.network().heal();
    } else {
        for id in others {
            world.start(id).await;
        }
    }
    world.start(home).await;
    await_check(world, || {
        is_settled(world)?;
        let epoch = cluster::leader(world).and_then(|leader| Some(leader.member()?.epoch()));
        require(epoch > Some(0), "an outdated replica leads")
    })
    .await?;
    let next = cluster::store(world, "", "3").await?;
    let why = format!("sequence {next} follows the lost sequence {lost}");
    world.checks().record(require(next > lost, &why));
    Some(())
}
