//! A schedule or a cancellation does nothing that its publisher could not do with an ordinary message.

use std::sync::Arc;

use natterjack_jsapi::errors;
use natterjack_jsapi::stream::{StreamConfig, SubjectTransform};

use super::{SECOND, World, stream};
use crate::Command;
use crate::stream::{Incoming, Verdict};
use crate::usage::{Charge, Usage};

const EVERY_SECOND: &str = "Nats-Schedule: @every 1s\r\nNats-Schedule-Target: s.run\r\n";
const CANCEL: &str = "Nats-Schedule-Next: purge\r\nNats-Scheduler: s.timer\r\n";

fn scheduling(config: &mut StreamConfig) {
    config.allow_msg_schedules = true;
    config.allow_atomic = true;
}

/// Publishes without waiting for the disk, so the message stays in flight.
fn send(world: &mut World, subject: &str, fields: &str) -> Option<Verdict> {
    let headers = format!("NATS/1.0\r\n{fields}\r\n");
    let message = Incoming {
        subject: subject.as_bytes(),
        reply: None,
        headers: headers.as_bytes(),
        payload: b"x",
    };
    world.group.publish(world.now, &message, &mut world.fx)
}

fn count(world: &World, subject: &str) -> u64 {
    let state = world.group.stream.store.subject_state(subject.as_bytes());
    state.map_or(0, |state| state.count)
}

#[test]
fn a_cancellation_depends_on_the_last_message_stored_or_in_flight() {
    let refused = Some(Verdict::Refused(errors::MESSAGE_SCHEDULES_SCHEDULER_INVALID));
    for (before, left) in [
        (&[][..], 0),
        (&[""], 1),
        (&[EVERY_SECOND], 0),
        (&[EVERY_SECOND, ""], 2),
        (&["", EVERY_SECOND], 0),
    ] {
        for stored in 0..=before.len() {
            let mut world = World::new(scheduling);
            for (at, fields) in before.iter().enumerate() {
                send(&mut world, "s.timer", fields);
                if at < stored {
                    world.settle();
                }
            }
            let verdict = send(&mut world, "s.other", CANCEL);
            assert_eq!(verdict == refused, left > 0, "{before:?}, {stored} stored");
            world.settle();
            assert_eq!(count(&world, "s.timer"), left, "{before:?}, {stored} stored");
        }
    }
}

#[test]
fn a_schedule_in_a_refused_batch_allows_no_cancellation() {
    let mut world = World::new(scheduling);
    send(&mut world, "s.timer", "");
    send(
        &mut world,
        "s.timer",
        &format!("{EVERY_SECOND}Nats-Batch-Id: b\r\nNats-Batch-Sequence: 1\r\n"),
    );
    let last = "Nats-Expected-Stream: other\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: 2\r\nNats-Batch-Commit: 1\r\n";
    send(&mut world, "s.other", last);
    assert!(matches!(
        send(&mut world, "s.other", CANCEL),
        Some(Verdict::Refused(_))
    ));
    world.settle();
    assert_eq!(count(&world, "s.timer"), 1);
}

#[test]
fn a_schedule_respects_the_storage_limit_and_resumes_after_a_purge() {
    let mut world = World::new(scheduling);
    let usage = Arc::new(Usage::new(Some(1000), errors::ACCOUNT_RESOURCES_EXCEEDED));
    world.group.set_charge(Charge::new(vec![usage]));
    send(&mut world, "s.timer", EVERY_SECOND);
    world.settle();
    for _ in 0..2 {
        (0..30).for_each(|_| world.advance(SECOND));
        assert!(count(&world, "s.run") > 1);
        assert!(world.group.state().bytes <= 1000);
        world.command(Command::Purge {
            filter: "s.run".into(),
            up_to: 0,
            keep: 0,
        });
    }
}

#[test]
fn a_schedule_writes_nothing_into_a_sealed_stream() {
    let mut world = World::new(scheduling);
    send(&mut world, "s.timer", EVERY_SECOND);
    world.settle();
    world.advance(SECOND);
    assert_eq!(count(&world, "s.run"), 1);
    world.group.stream.config = StreamConfig {
        sealed: true,
        ..stream(scheduling)
    };
    world.advance(SECOND);
    assert_eq!(count(&world, "s.run"), 1);
}

#[test]
fn the_target_of_a_schedule_is_transformed() {
    let mut world = World::new(|config| {
        scheduling(config);
        config.subject_transform = Some(SubjectTransform {
            src: "s.>".into(),
            dest: "s.in.>".into(),
        });
    });
    send(&mut world, "s.timer", EVERY_SECOND);
    world.settle();
    world.advance(SECOND);
    assert_eq!((count(&world, "s.run"), count(&world, "s.in.run")), (0, 1));
}

#[test]
fn only_a_clients_message_ends_the_schedule_of_its_subject() {
    let mut world = World::new(scheduling);
    send(&mut world, "s.timer", EVERY_SECOND);
    send(&mut world, "s.first", &EVERY_SECOND.replace("s.run", "s.timer"));
    world.settle();
    (0..50).for_each(|_| world.advance(SECOND / 10));
    assert!(count(&world, "s.timer") > 3);
    let runs = count(&world, "s.run");
    assert!(runs >= 3, "{runs} runs");
    send(&mut world, "s.timer", "");
    world.settle();
    (0..50).for_each(|_| world.advance(SECOND / 10));
    assert_eq!(count(&world, "s.run"), runs);
}
