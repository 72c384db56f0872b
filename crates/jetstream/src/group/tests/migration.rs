//! Consumers that move to another server, in an archive or in nats-server's files.

use std::sync::Arc;

use natterjack_formats::archive::Entry;
use natterjack_jsapi::{Nanos, errors};

use super::{SECOND, World};
use crate::usage::{Charge, Usage};

fn filled() -> World {
    let mut world = World::new(|_| {});
    for payload in ["long", "short", "plain"] {
        world.publish("s.a", payload);
    }
    world
}

/// A consumer with an ack wait of 30 s and three pending messages: two are delayed, by 100 s and by 5 s.
fn delayed() -> World {
    let mut world = filled();
    let id = world.consumer("c", |config| config.ack_wait = Nanos(30_000_000_000));
    world.group.on_pull(id, world.now, b"in", b"3", &mut world.fx);
    world.settle();
    let replies: Vec<String> = world.fx.deliveries.drain(..).map(|d| d.2).collect();
    world.ack(id, &replies[0], "-NAK 100s");
    world.ack(id, &replies[1], "-NAK 5s");
    world
}

fn assert_delays_hold(mut world: World) {
    world.settle();
    let id = world.group.consumers().lookup("c").unwrap();
    assert!(world.pull(id, "100").is_empty());
    world.advance(6 * SECOND);
    assert_eq!(world.take_deliveries(), ["short"]);
    world.advance(25 * SECOND);
    assert_eq!(world.take_deliveries(), ["plain"]);
    world.advance(70 * SECOND);
    assert!(world.take_deliveries().contains(&"long".to_owned()));
}

#[test]
fn archives_keep_nak_delays() {
    let (mut before, mut after) = (delayed(), filled());
    let now = before.now;
    let consumers = before.group.consumers().stored(now);
    after.group.unpack_end(3, &consumers, now).unwrap();
    assert_delays_hold(after);
}

#[test]
fn files_keep_nak_delays() {
    let (mut before, mut after) = (delayed(), filled());
    let now = before.now;
    let consumers = before.group.consumers().to_files(now);
    after.group.take_files(3, now.wall_ns, consumers);
    assert_delays_hold(after);
}

#[test]
fn restored_consumers_have_no_more_replicas_than_their_stream() {
    let mut world = filled();
    let text = br#"{"config":{"durable_name":"c","name":"c","num_replicas":3},"state":{
        "delivered":{"consumer_seq":0,"stream_seq":0},"ack_floor":{"consumer_seq":0,"stream_seq":0}}}"#;
    let now = world.now;
    world
        .group
        .unpack_end(3, &[("c".to_owned(), text.to_vec())], now)
        .unwrap();
    world.settle();
    let id = world.group.consumers().lookup("c").unwrap();
    assert_eq!(world.group.consumer_info(id, now).unwrap().config.num_replicas, 1);
}

fn message(subject: &str, seq: u64, ts_ns: i64) -> Entry {
    Entry {
        name: subject.into(),
        seq,
        ts_ns,
        ..Entry::default()
    }
}

#[test]
fn restored_subjects_sequences_and_times_are_bounded() {
    let mut world = World::new(|_| {});
    for (subject, seq) in [("s.a\r\nPUB", 1), (&"s".repeat(60_000), 1), ("s.a", u64::MAX)] {
        assert!(world.group.unpack_message(&message(subject, seq, 1)).is_err());
    }
    assert!(world.group.unpack_end(u64::MAX, &[], world.now).is_err());
    world.group.unpack_message(&message("s.a", 1, i64::MIN)).unwrap();
    world
        .group
        .unpack_message(&message("s.a", 1 << 62, i64::MAX))
        .unwrap();
    assert!(world.group.unpack_message(&message("s.a", 2, 1)).is_err());
    world.settle();
    let state = world.group.state();
    assert_eq!((state.messages, state.last_ts.0), (2, 1 << 62));
}

#[test]
fn a_restore_never_takes_the_server_beyond_its_limit() {
    let mut world = World::new(|_| {});
    let server = Arc::new(Usage::new(Some(100), errors::INSUFFICIENT_RESOURCES).allow_one_overrun());
    world.group.stream.charge = Charge::new(vec![Arc::clone(&server)]);
    let stored = (1..100).take_while(|seq| world.group.unpack_message(&message("s.a", *seq, 1)).is_ok());
    assert!(stored.count() > 0);
    assert!(server.used() <= 100, "{}", server.used());
}
