//! A group must survive the loss of its leader at the first moment that the leader reports the other voters as ready.

use super::world::{Disk as _, now};
use super::*;

const SEEDS: u64 = 10;

/// Cuts the power of `leader` as soon as it reports both followers as ready and caught up, and publishes without it.
async fn fail_over_when_ready(world: &World<Recorder>, leader: ServerId) {
    let (member, deadline) = (world.member(leader).unwrap(), now() + ms(20_000));
    let is_ready = |id: &ServerId| {
        let status = member.status();
        member.ready_voters().contains(id) && status.matched.get(id) >= Some(&status.committed)
    };
    while !ALL.iter().filter(|id| **id != leader).all(is_ready) {
        assert!(now() < deadline, "the followers never become ready");
        // Shorter than any network delay.
        sleep(Duration::from_micros(50)).await;
    }
    world.isolate(leader);
    world.power_cut(leader).await;
    world.publish_until_committed(b"without the leader").await;
}

#[test]
fn new_voters_are_ready_once_they_have_the_final_membership() {
    for seed in 0..SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let world = World::<Recorder>::bootstrap(&[1]).await;
            world.publish_until_committed(b"alone").await;
            let member = world.member(1).unwrap();
            drop(SimRuntime::spawn(async move {
                let _interrupted = member.change_members(&Members::voting(ALL)).await;
            }));
            fail_over_when_ready(&world, 1).await;
        });
    }
}

#[test]
fn a_recovering_voter_is_not_ready_although_it_has_all_entries() {
    for seed in 0..SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let world = World::<Recorder>::bootstrap(&[1]).await;
            world.power_cut(2).await;
            world.disk(2).erase(true);
            world.start(2).await;
            world.publish_until_committed(b"alone").await;
            // With fast disks, member 2 becomes a voter before its next poll ends its recovery.
            ALL.into_iter()
                .for_each(|id| world.disk(id).set_latency(Some(ms(1))));
            let member = world.member(1).unwrap();
            member.change_members(&Members::voting(ALL)).await.unwrap();
            fail_over_when_ready(&world, 1).await;
        });
    }
}
