//! Regression tests for known ways in which consumers of other servers stalled, miscounted, or retained messages
//! forever.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, DeliverPolicy};
use natterjack_jsapi::stream::Retention;

use super::{SECOND, World};
use crate::Command;

fn filled(count: usize) -> World {
    let mut world = World::new(|c| c.allow_rollup_hdrs = true);
    for n in 1..=count {
        world.publish(&format!("s.{}", n % 3), &n.to_string());
    }
    world
}

/// `num_pending`, `num_ack_pending`, `num_redelivered`, ack floor in the stream.
fn counts(world: &World, id: u32) -> (u64, i64, i64, u64) {
    let info = world.group.consumer_info(id, world.now).unwrap();
    (
        info.num_pending,
        info.num_ack_pending,
        info.num_redelivered,
        info.ack_floor.stream_seq,
    )
}

fn update(world: &mut World, id: u32, change: impl FnOnce(&mut ConsumerConfig)) {
    let mut config = world.group.consumers().config(id).unwrap().clone();
    change(&mut config);
    let config = Box::new(config);
    world.command(Command::ConsumerUpdate { id, config });
}

#[test]
fn a_filter_edit_recounts_and_delivers_the_rest() {
    let mut world = filled(6);
    let id = world.consumer("c", |c| c.filter_subject = "s.0".into());
    assert_eq!(world.pull(id, "1"), ["3"]);
    assert_eq!(counts(&world, id).0, 1);
    update(&mut world, id, |c| c.filter_subject = "s.1".into());
    assert_eq!(counts(&world, id).0, 1, "4 is undelivered, 1 was skipped");
    assert_eq!(world.pull(id, "5"), ["4"]);
    assert_eq!(counts(&world, id).0, 0);
    world.publish("s.1", "7");
    assert_eq!(world.take_deliveries(), ["7"]);
}

#[test]
fn a_message_removed_after_a_filter_edit_is_not_pending() {
    let mut world = filled(3);
    let id = world.consumer("c", |c| {
        c.filter_subject = "s.1".into();
        c.max_ack_pending = 1;
    });
    assert_eq!(world.pull(id, "1"), ["1"]);
    update(&mut world, id, |c| c.filter_subject = "s.2".into());
    world.command(Command::Delete { seq: 1, erase: false });
    assert_eq!(counts(&world, id).1, 0);
    assert_eq!(world.pull(id, "1"), ["2"], "max_ack_pending has room again");
}

#[test]
fn a_purge_of_some_subjects_skips_purged_messages_only() {
    let mut world = filled(6);
    let own = world.consumer("own", |c| c.filter_subject = "s.1".into());
    let both = world.consumer("both", |c| c.filter_subjects = vec!["s.1".into(), "s.2".into()]);
    let other = world.consumer("other", |c| c.filter_subject = "s.0".into());
    let purge = Command::Purge {
        filter: "s.1".into(),
        up_to: 0,
        keep: 0,
    };
    world.command(purge);
    assert_eq!(counts(&world, own), (0, 0, 0, 6));
    assert_eq!(
        counts(&world, both),
        (2, 0, 0, 1),
        "it moves to the start of the stream"
    );
    assert_eq!(
        counts(&world, other),
        (2, 0, 0, 0),
        "the purge does not affect it"
    );
    assert_eq!(world.pull(both, "2"), ["2", "5"]);
    assert_eq!(world.pull(other, "2"), ["3", "6"]);
    world.publish("s.1", "7");
    assert_eq!(world.pull(own, "9"), ["7"]);
}

#[test]
fn a_suspended_process_redelivers_and_loses_nothing() {
    let mut world = filled(4);
    let id = world.consumer("c", |c| c.ack_wait = Nanos::from_secs(2));
    assert_eq!(world.pull(id, "2"), ["1", "2"]);
    world.advance(13 * SECOND);
    assert_eq!(counts(&world, id), (2, 2, 0, 0));
    assert_eq!(world.pull(id, "9"), ["1", "2", "3", "4"]);
    assert_eq!(counts(&world, id), (0, 4, 2, 0));
}

#[test]
fn a_rollup_under_several_filters_is_counted_once() {
    let mut world = filled(6);
    let id = world.consumer("c", |c| c.filter_subjects = vec!["s.0".into(), "s.1".into()]);
    assert_eq!(counts(&world, id).0, 4);
    world.publish_with("s.1", "r", &[("Nats-Rollup", "sub")]);
    assert_eq!(counts(&world, id).0, 3);
    assert_eq!(world.pull(id, "9"), ["3", "6", "r"]);
    world.publish_with("s.2", "all", &[("Nats-Rollup", "all")]);
    assert_eq!(counts(&world, id), (0, 0, 0, 7));
    world.publish("s.0", "8");
    assert_eq!(world.take_deliveries(), ["8"]);
}

#[test]
fn a_removed_listed_message_is_not_pending() {
    let mut world = filled(3);
    let id = world.consumer("c", |c| {
        c.deliver_policy = DeliverPolicy::LastPerSubject;
        c.filter_subject = "s.*".into();
    });
    assert_eq!(counts(&world, id).0, 3);
    world.command(Command::Delete { seq: 2, erase: false });
    assert_eq!(counts(&world, id).0, 2);
    assert_eq!(world.pull(id, "9"), ["1", "3"]);
}

#[test]
fn a_consumer_that_starts_in_the_future_counts_later_messages_only() {
    let mut world = filled(1);
    let id = world.consumer("c", |c| {
        c.deliver_policy = DeliverPolicy::ByStartSequence;
        c.opt_start_seq = 4;
    });
    for n in 2..=3 {
        world.publish("s.0", &n.to_string());
        assert_eq!(counts(&world, id).0, 0);
    }
    world.publish("s.0", "4");
    assert_eq!(counts(&world, id).0, 1);
    assert_eq!(world.pull(id, "9"), ["4"]);
}

#[test]
fn a_rollup_keeps_pending_messages_from_before_a_filter_edit() {
    let mut world = filled(2);
    let id = world.consumer("c", |c| {
        c.filter_subject = "s.1".into();
        c.ack_wait = Nanos::from_secs(1);
    });
    assert_eq!(world.pull(id, "1"), ["1"]);
    update(&mut world, id, |c| c.filter_subject = "s.2".into());
    world.publish_with("s.2", "r", &[("Nats-Rollup", "sub")]);
    assert_eq!(counts(&world, id), (1, 1, 0, 0));
    world.advance(SECOND + SECOND / 10);
    assert_eq!(world.pull(id, "2"), ["1", "r"]);
}

#[test]
fn a_purge_makes_room_under_max_ack_pending() {
    let mut world = filled(4);
    let id = world.consumer("c", |c| c.max_ack_pending = 2);
    assert_eq!(world.pull(id, "9"), ["1", "2"]);
    let purge = Command::Purge {
        filter: String::new(),
        up_to: 3,
        keep: 0,
    };
    world.command(purge);
    assert_eq!(world.take_deliveries(), ["3", "4"]);
    assert_eq!(counts(&world, id), (0, 2, 0, 2));
}

#[test]
fn the_ack_floor_never_passes_pending_messages_with_ack_all() {
    let mut world = filled(2);
    let id = world.consumer("c", |c| c.ack_policy = AckPolicy::All);
    assert_eq!(world.pull(id, "2"), ["1", "2"]);
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "-NAK");
    assert_eq!(world.pull(id, "1"), ["1"]);
    world.ack(id, "$JS.ACK.S.c.2.1.3.0.0", "+ACK");
    world.publish("s.9", "3");
    assert_eq!(world.pull(id, "1"), ["3"]);
    world.command(Command::Delete { seq: 3, erase: false });
    assert_eq!(counts(&world, id), (0, 1, 0, 1), "2 is pending above the floor");
    world.advance(31 * SECOND);
    assert_eq!(world.pull(id, "1"), ["2"]);
    world.ack(id, "$JS.ACK.S.c.2.2.5.0.0", "+ACK");
    assert_eq!(counts(&world, id).1, 0);
}

#[test]
fn a_message_at_max_deliver_can_still_be_acknowledged() {
    let mut world = World::new(|c| c.retention = Retention::WorkQueue);
    world.publish("s.a", "1");
    let id = world.consumer("c", |c| {
        c.ack_wait = Nanos::from_secs(1);
        c.max_deliver = 1;
    });
    assert_eq!(world.pull(id, "1"), ["1"]);
    world.advance(SECOND + SECOND / 10);
    assert!(world.pull(id, "1").is_empty());
    assert_eq!(counts(&world, id).1, 0);
    assert_eq!(
        world.group.info(world.now).state.messages,
        1,
        "reaching max_deliver removes nothing"
    );
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+ACK");
    assert_eq!(world.group.info(world.now).state.messages, 0);
}

#[test]
fn messages_held_only_by_an_old_filter_are_removed() {
    let mut world = World::new(|c| c.retention = Retention::Interest);
    let held = world.consumer("a", |_| {});
    let done = world.consumer("b", |_| {});
    world.publish("s.x", "1");
    assert_eq!(world.pull(done, "1"), ["1"]);
    world.ack(done, "$JS.ACK.S.b.1.1.1.0.0", "+ACK");
    assert_eq!(world.group.info(world.now).state.messages, 1);
    update(&mut world, held, |c| c.filter_subject = "s.y".into());
    assert_eq!(world.group.info(world.now).state.messages, 0);
}

#[test]
fn messages_removed_before_a_restart_are_not_pending() {
    let mut world = filled(3);
    let id = world.consumer("c", |_| {});
    assert_eq!(world.pull(id, "3"), ["1", "2", "3"]);
    world.advance(SECOND);
    // The removal is logged, but the resulting consumer change is not.
    world
        .group
        .propose(Command::Delete { seq: 2, erase: false }, None);
    world.settle_one();
    let mut world = world.restart(|c| c.allow_rollup_hdrs = true);
    let id = world.group.consumers().lookup("c").unwrap();
    assert_eq!(counts(&world, id).1, 2);
}

#[test]
fn the_cursor_is_not_past_the_stream_after_lost_deliveries() {
    let mut world = filled(3);
    let id = world.consumer("c", |_| {});
    world.group.on_pull(id, world.now, b"in", b"2", &mut world.fx);
    // Restart after the deliveries are chosen, but before they are logged.
    while world.group.run(world.now, &mut world.fx, 10) {}
    assert_eq!((world.unsent(id), world.fx.deliveries.len()), (2, 0));
    let mut world = world.restart(|c| c.allow_rollup_hdrs = true);
    let id = world.group.consumers().lookup("c").unwrap();
    assert_eq!(counts(&world, id), (3, 0, 0, 0));
    assert_eq!(world.pull(id, "9"), ["1", "2", "3"]);
}

#[test]
fn a_reset_forgets_the_list_of_last_messages_after_a_restart_too() {
    let mut world = filled(4);
    let id = world.consumer("c", |c| {
        c.deliver_policy = DeliverPolicy::LastPerSubject;
        c.filter_subject = "s.*".into();
    });
    let next = world.group.check_reset(id, 0).unwrap();
    world.group.reset_consumer(id, next, world.now);
    world.settle();
    let before = counts(&world, id);
    let mut world = world.restart(|c| c.allow_rollup_hdrs = true);
    let id = world.group.consumers().lookup("c").unwrap();
    assert_eq!(counts(&world, id), before);
}

#[test]
fn ack_all_removes_messages_at_max_deliver() {
    let mut world = World::new(|c| c.retention = Retention::Interest);
    let id = world.consumer("c", |c| {
        c.ack_policy = AckPolicy::All;
        c.ack_wait = Nanos::from_secs(1);
        c.max_deliver = 1;
    });
    for n in 1..=3 {
        world.publish("s.a", &n.to_string());
    }
    assert_eq!(world.pull(id, "2"), ["1", "2"]);
    world.advance(SECOND + SECOND / 10);
    assert_eq!(world.pull(id, "1"), ["3"]);
    world.command(Command::Delete { seq: 1, erase: false });
    world.ack(id, "$JS.ACK.S.c.1.3.3.0.0", "+ACK");
    assert_eq!(world.group.info(world.now).state.messages, 0);
}

#[test]
fn messages_of_a_deleted_consumer_are_removed_after_a_crash() {
    let mut world = World::new(|c| c.retention = Retention::Interest);
    let gone = world.consumer("a", |_| {});
    let done = world.consumer("b", |_| {});
    world.publish("s.x", "1");
    assert_eq!(world.pull(done, "1"), ["1"]);
    world.ack(done, "$JS.ACK.S.b.1.1.1.0.0", "+ACK");
    // The deletion is logged, but the resulting removals are not.
    world.group.propose(Command::ConsumerDelete { id: gone }, None);
    world.settle_one();
    let mut world = world.restart(|c| c.retention = Retention::Interest);
    world.settle();
    assert_eq!(world.group.info(world.now).state.messages, 0);
}

#[test]
fn acked_messages_stay_out_of_a_work_queue_after_a_crash() {
    let mut world = World::new(|c| c.retention = Retention::WorkQueue);
    world.publish("s.x", "1");
    world.publish("s.x", "2");
    let id = world.consumer("a", |_| {});
    assert_eq!(world.pull(id, "2"), ["1", "2"]);
    world.ack(id, "$JS.ACK.S.a.1.2.2.0.0", "+ACK");
    let mut world = world.restart(|c| c.retention = Retention::WorkQueue);
    let id = world.group.consumers().lookup("a").unwrap();
    assert_eq!(counts(&world, id).1, 1, "1 is pending, 2 is removed");
    assert_eq!(world.group.info(world.now).state.messages, 1);
    world.advance(31 * SECOND);
    assert_eq!(world.pull(id, "5"), ["1"]);
}

#[test]
fn a_rollup_beside_a_held_message_skips_nothing() {
    let mut world = World::new(|c| c.allow_rollup_hdrs = true);
    let id = world.consumer("c", |c| {
        c.filter_subjects = vec!["s.host".into(), "s.periodic".into()];
        c.max_ack_pending = 1;
    });
    world.publish("s.host", "1");
    assert_eq!(world.pull(id, "9"), ["1"]);
    world.publish("s.host", "2");
    world.publish_with("s.periodic", "3", &[("Nats-Rollup", "sub")]);
    world.publish_with("s.periodic", "4", &[("Nats-Rollup", "sub")]);
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+ACK");
    assert_eq!(world.take_deliveries(), ["2"]);
    world.ack(id, "$JS.ACK.S.c.1.2.2.0.0", "+ACK");
    assert_eq!(world.take_deliveries(), ["4"]);
}

#[test]
fn a_raised_limit_lets_the_rest_of_a_work_queue_through() {
    let mut world = World::new(|c| c.retention = Retention::WorkQueue);
    for n in 1..=4 {
        world.publish("s.a", &n.to_string());
    }
    let id = world.consumer("c", |c| c.max_ack_pending = 2);
    assert_eq!(world.pull(id, "9"), ["1", "2"]);
    update(&mut world, id, |c| c.max_ack_pending = 3);
    assert_eq!(world.take_deliveries(), ["3"]);
    let mut world = world.restart(|c| c.retention = Retention::WorkQueue);
    let id = world.group.consumers().lookup("c").unwrap();
    assert!(world.pull(id, "9").is_empty(), "three are still pending");
    update(&mut world, id, |c| c.max_ack_pending = 4);
    assert_eq!(world.take_deliveries(), ["4"]);
}

#[test]
fn a_long_backoff_does_not_delay_a_short_one() {
    let mut world = filled(1);
    let id = world.consumer("c", |c| {
        c.backoff = vec![Nanos::from_secs(1), Nanos::from_secs(60)]
    });
    assert_eq!(world.pull(id, "9"), ["1"]);
    world.advance(SECOND + SECOND / 10);
    assert_eq!(world.take_deliveries(), ["1"]);
    world.publish("s.a", "2");
    assert_eq!(world.take_deliveries(), ["2"]);
    world.advance(SECOND + SECOND / 10);
    assert_eq!(world.take_deliveries(), ["2"], "1 waits for a minute");
}

/// The table in the README names these tests and no others.
#[test]
fn readme_lists_all_tests() {
    let readme = include_str!("../../../README.md");
    let listed: Vec<&str> = readme
        .lines()
        .filter(|line| line.starts_with("| "))
        .filter_map(|line| line.rsplit('`').nth(1))
        .collect();
    let source = include_str!("stalls.rs");
    let tests: Vec<&str> = source
        .split("#[test]\nfn ")
        .skip(1)
        .filter_map(|rest| rest.split('(').next())
        .filter(|name| *name != "readme_lists_all_tests")
        .collect();
    assert!(tests.len() > 10);
    for name in &tests {
        assert!(listed.contains(name), "{name} is not in the table");
    }
    for name in listed {
        assert!(tests.contains(&name), "there is no test {name}");
    }
}
