//! Scripted faults that would lose data or stall a group if a rule of the design were missing, and seeded random
//! faults.

use super::world::Disk;
use super::*;

/// Runs the scenario in which a vote must not overtake appends. Returns whether a publish was acknowledged while only
/// the leader had it on disk.
pub(super) fn acknowledged_early<D: Disk>(votes_overtake: bool) -> bool {
    SimRuntime::with_seed(1).block_on(async move {
        let world = World::<Recorder<D>>::new(ALL, votes_overtake);
        world.bootstrap_with(&ALL).await;
        world.publish_until_committed(b"one").await;
        sleep(ms(300)).await;
        let leader = world.leader().await;
        let (two, three) = (1 + leader % 3, 1 + (leader + 1) % 3);
        for id in [two, three] {
            world.disk(id).set_latency(Some(ms(4000)));
        }
        let answer = world.publish(leader, b"two").unwrap();
        sleep(ms(700)).await;
        // A follower that has lost contact with the leader asks the other follower for its vote.
        world.cut(leader, three);
        sleep(ms(800)).await;
        world
            .member(three)
            .unwrap()
            .act(ElectionAction::Elect { pre: false });
        sleep(ms(400)).await;
        let mut answer = answer;
        let is_acknowledged = matches!(answer.try_recv(), Ok(Ok(_)));
        let two = message(b"two");
        let on_disk = ALL.into_iter().filter(|id| {
            let durable = world.disk(*id).durable();
            durable.contains(&Body::Entry(two.clone()))
        });
        is_acknowledged && on_disk.count() < 2
    })
}

#[test]
fn votes_wait_for_the_appends_before_them() {
    assert!(!acknowledged_early::<disk::SimLog>(false));
    assert!(
        acknowledged_early::<disk::SimLog>(true),
        "the scenario does not expose the bug"
    );
}

/// A follower loses its disk after acknowledging a message that the third server never received. Returns whether the
/// message survives when these two servers are left without the leader for a while.
fn survives_a_lost_disk(is_noticed: bool) -> bool {
    SimRuntime::with_seed(1).block_on(async move {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.await_agreement().await;
        let leader = world.leader().await;
        let (wiped, isolated) = (1 + leader % 3, 1 + (leader + 1) % 3);
        world.isolate(isolated);
        world.publish_until_committed(b"two").await;
        world.power_cut(wiped).await;
        world.power_cut(leader).await;
        world.disk(wiped).erase(is_noticed);
        world.heal();
        world.start(wiped).await;
        sleep(ms(6000)).await;
        world.start(leader).await;
        let agreed = world.await_agreement().await;
        agreed.iter().any(|(_, body)| *body == message(b"two"))
    })
}

#[test]
fn a_member_without_its_disk_elects_no_leader_that_lacks_acknowledged_entries() {
    assert!(survives_a_lost_disk(true));
    assert!(
        !survives_a_lost_disk(false),
        "the scenario does not expose the bug"
    );
}

#[test]
fn a_member_that_lost_its_disk_votes_again_after_recovery() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.publish_until_committed(b"one").await;
        let wiped = 1 + world.leader().await % 3;
        world.power_cut(wiped).await;
        world.disk(wiped).erase(true);
        world.start(wiped).await;
        assert!(world.member(wiped).unwrap().status().is_recovering);
        let is_recovering = || world.member(wiped).unwrap().status().is_recovering;
        world.until("recovery finishes", || !is_recovering()).await;
        let other = ALL.into_iter().find(|id| *id != wiped).unwrap();
        world.power_cut(other).await;
        world.publish_until_committed(b"two").await;
    });
}

#[test]
fn a_member_whose_stop_was_cancelled_answers_with_errors() {
    use futures_util::FutureExt as _;
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        let member = world.member(world.leader().await).unwrap();
        assert!(member.stop().now_or_never().is_none());
        sleep(ms(100)).await;
        assert!(member.bootstrap(&Members::voting(ALL)).await.is_err());
    });
}

#[test]
fn a_group_that_lost_all_disks_bootstraps_again() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.publish_until_committed(b"one").await;
        for id in ALL {
            world.power_cut(id).await;
            world.disk(id).erase(true);
        }
        for id in ALL {
            world.start(id).await;
        }
        world.await_agreement().await;
    });
}

#[test]
fn a_leader_without_a_quorum_refuses_proposals_and_recovers() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.await_agreement().await;
        let leader = world.leader().await;
        sleep(ms(settings::ANSWER_TIMEOUT_MS)).await;
        // The followers receive the leader's messages, but their responses are lost.
        for other in ALL.into_iter().filter(|id| *id != leader) {
            world.cut(other, leader);
        }
        let refused = world.publish(leader, b"refused").unwrap().await.unwrap();
        assert!(
            matches!(refused, Err(Refusal::NoQuorum | Refusal::NotLeading)),
            "{refused:?}"
        );
        world.heal();
        let agreed = world.await_agreement().await;
        assert!(agreed.iter().all(|(_, body)| *body != message(b"refused")));
    });
}

#[test]
fn a_deposed_leader_is_notified_and_its_proposals_are_dropped() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.publish_until_committed(b"one").await;
        let leader = world.leader().await;
        world.isolate(leader);
        let lost = world.publish(leader, b"lost").unwrap();
        let elected = || {
            ALL.into_iter()
                .any(|id| id != leader && world.member(id).unwrap().status().leads)
        };
        world.until("another leads", elected).await;
        world.publish_until_committed(b"two").await;
        world.heal();
        let agreed = world.await_agreement().await;
        assert!(agreed.iter().all(|(_, body)| *body != message(b"lost")));
        assert_eq!(lost.await.unwrap(), Err(Refusal::Unknown));
        assert_eq!(world.with(leader, |recorder, _| recorder.leads), Some(None));
    });
}

#[test]
fn a_checkpoint_that_is_ahead_of_the_log_replaces_it() {
    let log = disk::SimLog::default();
    SimRuntime::with_seed(1).block_on(async {
        let at = |term, index| Position {
            term,
            index: LogIndex(index),
        };
        let blank = |at| Record {
            at,
            body: Body::Blank,
        };
        log.append(
            vec![blank(at(1, 1)), blank(at(1, 2)), blank(at(2, 3))],
            Box::new(|_| ()),
        );
        align(&log, Some(at(1, 2))).unwrap();
        assert_eq!(log.extent().last, Some(at(2, 3)), "the log has that entry");
        align(&log, Some(at(3, 3))).unwrap();
        let extent = log.extent();
        assert_eq!((extent.purged, extent.last), (Some(at(3, 3)), Some(at(3, 3))));
        align(&log, Some(at(3, 9))).unwrap();
        assert_eq!(log.extent().last, Some(at(3, 9)));
    });
}

#[test]
fn a_stuck_driver_causes_backpressure() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.publish_until_committed(b"one").await;
        let leader = world.leader().await;
        let slow = 1 + leader % 3;
        world.with(slow, |recorder, _| recorder.is_stuck = true);
        for _ in 0..12 {
            world.publish_until_committed(&[0; 1 << 20]).await;
        }
        sleep(ms(500)).await;
        let large = |id| {
            world
                .applied(id)
                .iter()
                .filter(|(_, body)| body_size(body) > 1 << 20)
                .count()
        };
        assert_eq!(large(slow), 8);
        assert_eq!(large(leader), 12);
        let catch_up = |recorder: &mut Recorder, member: &Member<SimRuntime>| {
            recorder.is_stuck = false;
            member.applied(recorder.applied.last().unwrap().0);
        };
        world.with(slow, catch_up);
        world.await_agreement().await;
    });
}

fn body_size(body: &EntryBody) -> usize {
    Body::Entry(body.clone()).size()
}

/// Publishes under power cuts, slow disks and partitions. After healing, every acknowledged message must be on all
/// servers. Odd seeds use lazy replication.
pub(super) async fn chaos<D: Disk>(seed: u64) {
    let world = World::<Recorder<D>>::bootstrap(&ALL).await;
    if seed % 2 == 1 {
        world.enable_lazy_replication();
    }
    let mut acknowledged = BTreeSet::new();
    let mut answers: Vec<(u64, OutcomeReceiver)> = Vec::new();
    let end = world::now() + ms(8000);
    let mut fault = world::now();
    let mut down = BTreeSet::new();
    for n in 0.. {
        // Some schedules leave no quorum for the whole time, so their faults continue.
        if world::now() > end && acknowledged.len() > 50 || world::now() > end + ms(8000) {
            break;
        }
        if world::now() >= fault {
            fault = world::now() + ms(200 + world::random(900));
            let id = 1 + world::random(3);
            match world::random(8) {
                0 | 1 => {
                    world.power_cut(id).await;
                    down.insert(id);
                }
                5 => {
                    world.power_cut_all().await;
                    down.clear();
                }
                2 => world.isolate(id),
                3 => world.cut(id, 1 + id % 3),
                4 => world.disk(id).set_latency(Some(ms(world::random(3000)))),
                _ => {
                    world.heal();
                    for id in std::mem::take(&mut down) {
                        world.start(id).await;
                    }
                }
            }
        }
        let payload = format!("{n}");
        for id in ALL {
            answers.extend(world.publish(id, payload.as_bytes()).map(|answer| (n, answer)));
        }
        sleep(ms(5)).await;
        answers.retain_mut(|(n, answer)| match answer.try_recv() {
            Ok(Ok(_)) => !acknowledged.insert(*n),
            Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed) => false,
            Err(oneshot::error::TryRecvError::Empty) => true,
        });
    }
    world.heal();
    for id in down {
        world.start(id).await;
    }
    let agreed = world.await_agreement().await;
    for n in &acknowledged {
        let wanted = message(n.to_string().as_bytes());
        let found = agreed.iter().filter(|(_, body)| *body == wanted).count();
        assert!(found > 0, "seed {seed}: message {n} was acknowledged and is gone");
    }
    assert!(
        acknowledged.len() > 50,
        "seed {seed}: {} publishes",
        acknowledged.len()
    );
}

#[test]
#[ignore = "slow"]
fn nothing_acknowledged_is_lost_under_random_faults() {
    let seeds = std::env::var("NATTERJACK_SEEDS")
        .ok()
        .and_then(|n| n.parse().ok());
    for seed in 0..seeds.unwrap_or(6) {
        SimRuntime::with_seed(seed).block_on(chaos::<disk::SimLog>(seed));
    }
}

#[test]
fn members_that_lost_their_votes_elect_in_a_later_term_than_their_logs() {
    SimRuntime::with_seed(1).block_on(async move {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        let mut term = 0;
        for loses_votes in [false, false, false, true] {
            world.await_agreement().await;
            for id in ALL {
                world.power_cut(id).await;
            }
            for id in ALL {
                if loses_votes {
                    world.disk(id).lose_vote();
                }
                world.start(id).await;
            }
            let elected = world.member(world.leader().await).unwrap().status().term;
            assert!(elected > term, "term {elected} after {term}");
            term = elected;
        }
    });
}

#[test]
fn a_longer_log_of_an_earlier_epoch_does_not_follow_a_promoted_member() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&ALL).await;
        world.await_agreement().await;
        let leader = world.leader().await;
        let survivor = 1 + leader % 3;
        world.isolate(survivor);
        world.publish_until_committed(b"only on the others").await;
        let stopped = world.member(survivor).unwrap();
        stopped.stop().await;
        stopped.promote(stopped.last().unwrap(), 1).await.unwrap();
        world.start(survivor).await;
        let (old, promoted) = (world.member(leader).unwrap(), world.member(survivor).unwrap());
        world
            .until("the promoted member leads", || promoted.status().leads)
            .await;
        let last = old.last();
        world.heal();
        let wanted = Members::voting([survivor, leader]);
        let _unfinished = SimRuntime::timeout(ms(2000), promoted.change_members(&wanted)).await;
        assert!(old.is_superseded());
        assert_eq!((old.epoch(), old.last()), (0, last));
        assert!(promoted.status().leads);
    });
}

#[test]
fn a_member_has_its_log_and_members_in_its_status_from_the_start() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder<disk::SimLog>>::new(ALL, false);
        world.bootstrap_with(&ALL).await;
        world.publish_until_committed(b"one").await;
        let id = world.leader().await;
        world.power_cut(id).await;
        world.start(id).await;
        let status = world.member(id).unwrap().status();
        assert_eq!(status.members.all(), ALL.into());
        assert!(status.last.is_some());
    });
}

#[test]
fn the_longest_log_is_elected_although_its_member_has_no_vote() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Recorder>::bootstrap(&[1, 2]).await;
        world.publish_until_committed(b"one").await;
        let leader = world.leader().await;
        let follower = 3 - leader;
        world
            .member(leader)
            .unwrap()
            .transfer_leadership(follower)
            .await
            .unwrap();
        world.publish_until_committed(b"two").await;
        let (leader, follower) = (follower, leader);
        world.isolate(follower);
        let _never_committed = world.publish(leader, b"three");
        sleep(ms(300)).await;
        world.power_cut(leader).await;
        world.disk(leader).lose_vote();
        world.heal();
        world.start(leader).await;
        world.publish_until_committed(b"four").await;
    });
}
