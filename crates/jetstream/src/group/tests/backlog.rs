//! Backpressure: memory that accumulates while the log or a receiver is blocked is counted, and consumers pause.

use natterjack_jsapi::ack::AckSubject;

use super::{SECOND, World};
use crate::limits::UNLOGGED_BYTES_MAX;
use crate::stream::Incoming;

/// Creates a push consumer with a subscriber on `to`.
fn push_consumer(world: &mut World, to: &str) -> u32 {
    let id = world.consumer(to, |config| config.deliver_subject = to.into());
    world.group.consumers().on_interest(id, world.now, true);
    id
}

/// Acknowledges the delivery with ack subject `reply`, without committing anything.
fn send_ack(world: &mut World, id: u32, reply: &str, body: &[u8], confirm: Option<&[u8]>) {
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    let now = world.now;
    world.group.on_ack(id, now, &ack, body, confirm, &mut world.fx);
}

#[test]
fn acks_of_duplicates_count_as_unapplied() {
    let mut world = World::new(|_| {});
    let message = Incoming {
        subject: b"s.a",
        reply: Some(b"r"),
        headers: b"NATS/1.0\r\nNats-Msg-Id: 1\r\n\r\n",
        payload: b"",
    };
    for _ in 0..1_000 {
        world.group.publish(world.now, &message, &mut world.fx);
    }
    assert!(world.group.unapplied_bytes() > 1_000 * size_of::<(usize, u64)>());
    world.settle();
    assert_eq!(world.group.unapplied_bytes(), 0);
}

#[test]
fn confirmations_count_as_unlogged() {
    let mut world = World::new(|_| {});
    let id = push_consumer(&mut world, "to");
    world.publish("s.a", "1");
    let reply = world.fx.deliveries.remove(0).2;
    for _ in 0..20_000 {
        send_ack(&mut world, id, &reply, b"+ACK", Some(b"confirm"));
    }
    assert!(world.group.unlogged_bytes() > UNLOGGED_BYTES_MAX);
    world.settle();
    assert_eq!(world.group.unlogged_bytes(), 0);
    assert_eq!(world.fx.sent.len(), 20_000);
}

#[test]
#[ignore = "slow"]
fn deliveries_pause_until_their_changes_are_logged() {
    // Large sequences make large changes.
    let mut world = World::new(|config| config.first_seq = 1 << 56);
    let id = world.consumer("c", |_| {});
    world.publish("s.a", "1");
    world.publish("s.a", "2");
    world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
    world.settle();
    let reply = world.fx.deliveries.remove(0).2;
    while world.group.unlogged_bytes() <= UNLOGGED_BYTES_MAX {
        let before = world.group.unlogged_bytes();
        world.now = world.now.plus(1);
        send_ack(&mut world, id, &reply, br#"-NAK {"delay":9000000000}"#, None);
        assert!(world.group.unlogged_bytes() > before);
    }
    world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
    world.group.run(world.now, &mut world.fx, 1);
    assert_eq!(world.unsent(id), 0);
    world.settle();
    world.advance(SECOND);
    assert_eq!(world.take_deliveries(), ["2"]);
}

#[test]
fn deliveries_pause_while_many_wait_for_their_commit() {
    let mut world = World::new(|_| {});
    let id = push_consumer(&mut world, "to");
    let payload = "x".repeat(64 * 1024);
    world.publish("s.a", &payload);
    world.take_deliveries();
    for _ in 0..500 {
        world.now = world.now.plus(60 * SECOND);
        world.group.on_tick(world.now, &mut world.fx);
        world.group.run(world.now, &mut world.fx, 1);
    }
    assert_eq!((world.unsent(id), world.fx.deliveries.len()), (128, 0), "8 MiB");
    world.commit_due();
    assert_eq!(world.take_deliveries().len(), 128);
    world.settle();
    assert_eq!(world.take_deliveries(), [payload]);
}

#[test]
fn a_full_receiver_holds_only_its_consumer() {
    let mut world = World::new(|_| {});
    let held = push_consumer(&mut world, "full");
    push_consumer(&mut world, "free");
    world.publish("s.a", "1");
    let first = world.fx.deliveries.iter().find(|d| d.0 == "full");
    let reply = first.unwrap().2.clone();
    world.take_deliveries();
    world.fx.full.insert("full".into());
    world.publish("s.a", "2");
    assert_eq!(world.take_deliveries(), ["2"]);
    world.fx.full.clear();
    // An event between the end of the hold and its timer must not cancel that timer.
    world.now = world.now.plus(SECOND);
    send_ack(&mut world, held, &reply, b"+WPI", None);
    world.advance(0);
    assert_eq!(world.take_deliveries(), ["2"]);
}
