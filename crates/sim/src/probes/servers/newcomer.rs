//! A stream is created as soon as a new server is a member of the meta group, before the meta log has reached that server.

use std::sync::Arc;

use futures_util::future::join;
use natterjack_cluster::Node as _;
use natterjack_cluster::assignment::{deletion, placement};
use natterjack_cluster::registry::Assigned;
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::StreamConfig;

use crate::checks::Checks;
use crate::healing::{await_check, require};
use crate::probes::cluster;
use crate::streams::{ACCOUNT, Spec};
use crate::time::{ms, now, random, sleep, us};
use crate::world::World;

const SPEC: Spec = Spec::plain(200);

pub(in crate::probes) async fn run(checks: &Arc<Checks>) {
    let world = cluster::new(checks, false);
    checks.copies.lock().transient.insert(SPEC.id);
    if run_in(&world).await.is_none() {
        checks.record(Err("no stream can be created beside a new server".into()));
    }
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    cluster::start(world).await?;
    let leader = world.meta_leader()?;
    let id = world.add(world.machine(leader.me()).cluster);
    world.start(id).await;
    // The link must be cut before the first entry arrives, which takes at least 100 µs.
    let deadline = now() + ms(20_000);
    while !leader.meta.status().members.all().contains(&id) {
        (now() < deadline).then_some(())?;
        sleep(us(90)).await;
    }
    world.network().cut(leader.me(), id);
    let heal = async {
        sleep(ms(random(400))).await;
        world.network().heal();
    };
    let create = async {
        let config = StreamConfig {
            num_replicas: 1,
            ..SPEC.config()
        };
        let servers = placement::choose_for_creation(&*leader, None, None, &config).await?;
        let assigned = Assigned::new(ACCOUNT, leader.wall_clock(), config, &servers);
        deletion::create(&*leader, assigned, errors::STREAM_NAME_EXIST).await
    };
    join(create, heal).await.0.ok()?;
    let has_gap = || world.with_leader(SPEC.id, |replica, _| !replica.group.gaps().is_empty());
    await_check(world, || {
        require(has_gap().is_some(), "a new stream has no leader")
    })
    .await?;
    let is_whole = !has_gap()?;
    world
        .checks()
        .record(require(is_whole, "a new stream is taken for lost"));
    Some(())
}
