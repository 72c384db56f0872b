//! A stream is created on a server while that server is removed. The server was chosen before the removal began, and the
//! meta entry is proposed just before the removal, during it, or after it.

use std::sync::Arc;

use futures_util::future::join;
use natterjack_cluster::Node as _;
use natterjack_cluster::assignment::deletion;
use natterjack_cluster::membership::remove_server;
use natterjack_cluster::registry::{Assigned, Entry};
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::StreamConfig;

use crate::checks::Checks;
use crate::healing::{await_check, is_settled, require};
use crate::operator::Operator;
use crate::run::set_up;
use crate::server::Server;
use crate::streams::{ACCOUNT, Spec};
use crate::time::{chance, ms, pick, random, sleep};
use crate::variant::Variant;
use crate::world::World;

const SPEC: Spec = Spec::plain(200);

pub(in crate::probes) async fn run(checks: &Arc<Checks>) {
    let world = World::new(Vec::new(), Variant::Plain, None, checks);
    checks.copies.lock().transient.insert(SPEC.id);
    run_in(&world).await;
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    set_up(world, &mut Operator::small(world)).await?;
    await_check(world, || is_settled(world)).await?;
    let leader = world.meta_leader()?;
    let id = pick(world.ids().into_iter().filter(|id| *id != leader.me()))?;
    let config = StreamConfig {
        num_replicas: 1,
        ..SPEC.config()
    };
    let assigned = Assigned::new(ACCOUNT, leader.wall_clock(), config, &[id]);
    if chance(70) {
        // Otherwise the creation waits for the entry with the cluster's id, which precedes the first proposal.
        leader
            .meta
            .propose(&Entry::EndDeletions { groups: Vec::new() })
            .await?;
    }
    // With slow disks a commit takes longer than the removal's requests.
    world
        .ids()
        .into_iter()
        .for_each(|id| world.disk(id).stall(ms(100)));
    let delay = ms(if chance(50) { 0 } else { random(600) });
    let create = async {
        sleep(delay).await;
        deletion::create(&*leader, assigned, errors::STREAM_NAME_EXIST).await
    };
    let remove = async {
        sleep(ms(1)).await;
        remove_server(&*leader, id).await
    };
    let (_may_be_refused, removed) = join(create, remove).await;
    // Check the disk too: the meta leader may already have reassigned the stream, while its data is still on this server.
    let is_home = world.assigned(&SPEC).is_some_and(|assigned| {
        let stores = |server: Arc<Server>| server.stored().contains(&assigned.group);
        assigned.members.contains(&id) || world.server(id).is_some_and(stores)
    });
    let checks = world.checks();
    checks.record(require(removed.is_ok(), "a server cannot be removed"));
    checks.record(require(!is_home, "a stream is created on a removed server"));
    Some(())
}
