//! What workers hold: buffers, late answers, superseded deliveries and crashes.

use natterjack_jsapi::extensions::{DEAD_LETTER, ON_DISCONNECT, ORDER_BY, worker};

use super::{SECOND, World, set};
use crate::Command;

impl World {
    /// Pulls without an expiry, and returns the payload and the ack subject of each delivery.
    pub(super) fn pull_as(&mut self, id: u32, inbox: &str, batch: u64) -> Vec<(String, String)> {
        let body = format!(r#"{{"batch":{batch}}}"#);
        self.group
            .on_pull(id, self.now, inbox.as_bytes(), body.as_bytes(), &mut self.fx);
        self.settle();
        self.take_with_replies()
    }

    pub(super) fn take_with_replies(&mut self) -> Vec<(String, String)> {
        self.fx
            .deliveries
            .drain(..)
            .map(|(_, _, reply, payload)| (payload, reply))
            .collect()
    }

    /// Publishes the payloads 1 to `count`, each with a subject of its own.
    fn publish_keys(&mut self, count: u64) {
        (1..=count).for_each(|n| drop(self.publish(&format!("s.{n}"), &n.to_string())));
    }
}

fn ordered(world: &mut World) -> u32 {
    world.consumer("c", |config| set(config, ORDER_BY, "subject"))
}

#[test]
fn time_in_the_buffer_of_a_healthy_worker_is_no_failure() {
    let mut world = World::new(|_| {});
    world.publish_keys(8);
    let id = ordered(&mut world);
    let held = world.pull_as(id, "a", 8);
    assert_eq!((held.len(), world.pull_as(id, "b", 8).len()), (8, 0));
    for (_, reply) in &held {
        world.advance(20 * SECOND);
        world.ack(id, reply, "+ACK");
    }
    assert_eq!(
        (world.take_deliveries().len(), world.position(id)),
        (0, (0, 0, 8))
    );
}

#[test]
fn a_worker_that_collects_a_batch_gets_all_of_it() {
    let mut world = World::new(|_| {});
    world.publish_keys(200);
    let id = ordered(&mut world);
    assert_eq!(world.pull_as(id, "a", 200).len(), 16);
    assert!(world.has_reason(id, "workers_busy"));
    (0..4).for_each(|_| world.advance(SECOND / 2));
    assert_eq!(world.take_deliveries().len(), 184);
}

#[test]
fn a_late_answer_leaves_the_key_to_the_worker_that_has_it() {
    for late in ["+ACK", "-NAK", "+TERM"] {
        let mut world = World::new(|_| {});
        world.publish("s.a", "1");
        world.publish("s.a", "2");
        let id = world.consumer("c", |config| {
            set(config, ORDER_BY, "subject");
            set(config, DEAD_LETTER, "dead");
        });
        let first = world.pull_as(id, "a", 1).remove(0);
        world.advance(31 * SECOND);
        let second = world.pull_as(id, "b", 1).remove(0);
        world.ack(id, &first.1, late);
        assert_eq!(world.pull_as(id, "c", 1), [], "{late}");
        world.ack(id, &second.1, "+ACK");
        assert_eq!(world.take_deliveries(), ["2"], "{late}");
        assert!(world.fx.dead_letters.is_empty(), "{late}");
    }
}

#[test]
fn a_removed_message_keeps_its_key_through_a_crash() {
    for (is_purged, is_answered) in [(false, false), (false, true), (true, false), (true, true)] {
        let latest = |config: &mut natterjack_jsapi::stream::StreamConfig| config.max_msgs_per_subject = 1;
        let mut world = World::new(latest);
        world.publish("s.a", "old");
        let id = ordered(&mut world);
        let (_, reply) = world.pull_as(id, "a", 1).remove(0);
        if is_purged {
            world.command(Command::Purge {
                filter: String::new(),
                up_to: 0,
                keep: 0,
            });
        }
        world.publish("s.a", "new");
        assert_eq!(world.pull_as(id, "b", 1), []);
        let mut world = world.crash(latest);
        assert_eq!(world.pull_as(id, "b", 1), []);
        if is_answered {
            world.ack(id, &reply, "+ACK");
        } else {
            world.advance(31 * SECOND);
        }
        assert_eq!(world.take_deliveries(), ["new"]);
    }
}

#[test]
fn a_shorter_ack_wait_frees_the_key_of_a_removed_message_sooner() {
    let mut world = World::new(|config| config.max_msgs_per_subject = 1);
    world.publish("s.a", "old");
    let id = ordered(&mut world);
    world.pull_as(id, "a", 1);
    world.publish("s.a", "new");
    assert_eq!(world.pull_as(id, "b", 1), []);
    let mut config = Box::new(world.group.consumers().config(id).unwrap().clone());
    config.ack_wait.0 = SECOND.cast_signed();
    world.command(Command::ConsumerUpdate { id, config });
    world.advance(2 * SECOND);
    assert_eq!(world.take_deliveries(), ["new"]);
}

#[test]
fn only_the_message_that_crashes_its_workers_is_dead() {
    for max_deliver in 1..=3 {
        let mut world = World::new(|_| {});
        world.publish_keys(10);
        let id = world.consumer("c", |config| {
            set(config, DEAD_LETTER, "dead");
            config.max_deliver = max_deliver;
        });
        let mut processed = 0;
        for n in 0..8 {
            let inbox = format!("w{n}");
            let mut buffer = world.pull_as(id, &inbox, 500);
            while buffer.first().is_some_and(|(payload, _)| payload != "4") {
                world.ack(id, &buffer.remove(0).1, "+ACK");
                buffer.extend(world.take_with_replies());
                processed += 1;
            }
            world.fx.without_interest.insert(inbox);
            world.advance(31 * SECOND);
        }
        let dead: Vec<u64> = world.fx.dead_letters.iter().map(|(_, seq, _)| *seq).collect();
        assert!(!dead.is_empty() && dead.iter().all(|seq| *seq == 4), "{dead:?}");
        assert_eq!(processed, 9);
    }
}

#[test]
fn the_deliveries_of_a_closed_connection_go_to_others_if_the_consumer_asks() {
    for (setting, expected) in [("wait", 0), ("redeliver", 3)] {
        let mut world = World::new(|_| {});
        world.publish_keys(3);
        let id = world.consumer("c", |config| set(config, ON_DISCONNECT, setting));
        assert_eq!(world.pull_as(id, "a", 10).len(), 3);
        let notice = worker::id(b"a").to_le_bytes();
        world.group.consumers().on_workers_left(id, world.now, &notice);
        world.advance(SECOND / 10);
        assert_eq!(world.pull_as(id, "b", 10).len(), expected);
    }
}

#[test]
fn wider_filters_leave_no_hole_with_cold_reads() {
    crate::group::tests::cold::at_random(|| (0..10).for_each(|_| wider_filters_leave_no_hole_in_a_key()));
}

#[test]
fn wider_filters_leave_no_hole_in_a_key() {
    let mut world = World::new(|_| {});
    for (subject, payload) in [("s.a.x", "1"), ("s.a.y", "2"), ("s.a.x", "3"), ("s.b.x", "4")] {
        world.publish(subject, payload);
    }
    let id = world.consumer("c", |config| {
        set(config, ORDER_BY, "tokens:2");
        config.filter_subject = "s.*.x".into();
    });
    let mut held = world.pull_as(id, "a", 10);
    assert_eq!(held.len(), 2);
    let mut config = Box::new(world.group.consumer_info(id, world.now).unwrap().config);
    config.filter_subject = "s.>".into();
    world.command(Command::ConsumerUpdate { id, config });
    for expected in ["2", "3"] {
        world.ack(id, &held[0].1, "+ACK");
        held = world.take_with_replies();
        assert_eq!(held[0].0, expected);
    }
}

#[test]
fn a_request_that_collects_a_batch_ends_within_the_ack_wait() {
    let mut world = World::new(|_| {});
    world.publish_keys(3);
    let id = ordered(&mut world);
    assert_eq!(world.pull(id, r#"{"batch":100,"expires":30000000000}"#).len(), 3);
    world.advance(16 * SECOND);
    assert!(world.status("in").unwrap().contains("408"));
}

#[test]
fn a_push_worker_that_restarts_costs_no_other_message() {
    let mut world = World::new(|_| {});
    world.publish_keys(200);
    let id = world.consumer("c", |config| {
        set(config, DEAD_LETTER, "dead");
        (config.deliver_subject, config.max_deliver) = ("out".into(), 3);
    });
    let (mut processed, mut buffer, mut down_until) = (0, std::collections::VecDeque::new(), 0);
    for second in 0..2000 {
        world
            .group
            .consumers()
            .on_interest(id, world.now, second >= down_until);
        world.advance(SECOND);
        buffer.extend(world.take_with_replies());
        match buffer.pop_front() {
            Some((payload, _)) if payload == "4" => {
                (down_until, buffer) = (second + 15, std::collections::VecDeque::new());
            }
            Some((_, reply)) => {
                world.ack(id, &reply, "+ACK");
                processed += 1;
            }
            None => {}
        }
    }
    assert!(
        world.fx.dead_letters.iter().all(|(_, seq, _)| *seq == 4) && processed >= 199,
        "{processed}"
    );
}
