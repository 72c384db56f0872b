//! A leader that is cut off takes a message with an id, and loses it. When it leads again, the retry is no duplicate.

use std::sync::Arc;

use super::cluster::{self, STREAM, SUBJECT};
use crate::checks::Checks;
use crate::faults::hand_leadership;
use crate::healing::{await_check, require};
use crate::world::World;

const HEADERS: &str = "NATS/1.0\r\nNats-Msg-Id: retried\r\n\r\n";

pub(super) async fn run(checks: &Arc<Checks>) {
    let world = cluster::new(checks, false);
    run_in(&world).await;
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    cluster::start(world).await?;
    let (home, old) = (world.leader_of(STREAM)?, cluster::leader(world)?);
    world.network().isolate(home, world.ids().into_iter());
    old.stream.receive(SUBJECT, None, HEADERS, "1");
    await_check(world, || {
        let is_replaced = world.leader_of(STREAM).is_some_and(|leader| leader != home);
        require(is_replaced && !old.stream.is_leader(), "no other server leads")
    })
    .await?;
    world.network().heal();
    await_check(world, || {
        hand_leadership(world, STREAM, home);
        require(old.stream.is_leader(), "the leadership does not return")
    })
    .await?;
    cluster::store(world, HEADERS, "1").await.map(drop)
}
