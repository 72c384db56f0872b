//! Tests that leaders and followers know when their state may be stale.

use super::*;

#[test]
fn a_restarted_follower_receives_no_stale_commit_index() {
    // openraft backs off between attempts to reach a member, so the timing of the restart matters.
    for downtime_ms in (0..1000).step_by(50) {
        SimRuntime::with_seed(1).block_on(async move {
            let world = World::<Recorder>::bootstrap(&ALL).await;
            world.await_agreement().await;
            let follower = 1 + world.leader().await % 3;
            world.power_cut(follower).await;
            world.publish_until_committed(b"one").await;
            sleep(ms(20)).await;
            let last = world.publish_until_committed(b"two").await;
            sleep(ms(downtime_ms)).await;
            world.start(follower).await;
            let member = world.member(follower).unwrap();
            while member.leader_commit().is_none() {
                sleep(Duration::from_micros(100)).await;
            }
            assert_eq!(member.leader_commit(), Some(last), "after {downtime_ms} ms");
        });
    }
}

#[test]
fn a_lease_ends_before_another_member_leads() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.await_agreement().await;
        let leader = world.leader().await;
        let member = world.member(leader).unwrap();
        let term = member.status().term;
        assert!(member.has_lease(term));
        assert!(!member.has_lease(term - 1));
        sleep(ms(5000)).await;
        assert!(!member.has_lease(term), "an idle group has no heartbeats");
        member.renew_lease().await;
        assert!(member.has_lease(term));

        world.isolate(leader);
        while world.leader().await == leader {
            sleep(ms(5)).await;
        }
        assert!(member.status().leads, "it knows of no other leader");
        assert!(!member.has_lease(term));
        member.renew_lease().await;
        assert!(!member.has_lease(term));
    });
}
