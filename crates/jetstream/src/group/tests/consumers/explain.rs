//! Reasons that `CONSUMER.EXPLAIN` gives for a silent consumer.

use natterjack_jsapi::consumer::PriorityPolicy;

use crate::group::tests::{SECOND, World};

fn with_message() -> World {
    let mut world = World::new(|_| {});
    world.publish("s.a", "one");
    world
}

fn reasons(world: &mut World, id: u32) -> Vec<&'static str> {
    let now = world.now;
    let reasons = world.group.consumers().explain(id, now);
    reasons.iter().map(|reason| reason.name).collect()
}

/// Answers the delivery of the message with `answer`, while a request for more waits.
fn answer(world: &mut World, id: u32, answer: &str) {
    world.group.on_pull(id, world.now, b"in", b"5", &mut world.fx);
    world.settle();
    let reply = world.fx.deliveries.remove(0).2;
    world.ack(id, &reply, answer);
}

#[test]
fn overflow_thresholds_are_named() {
    let mut world = with_message();
    let id = world.consumer("c", |config| {
        config.priority_policy = PriorityPolicy::Overflow;
        config.priority_groups = vec!["g".into()];
    });
    assert!(
        world
            .pull(id, r#"{"batch":1,"group":"g","min_pending":9}"#)
            .is_empty()
    );
    assert_eq!(reasons(&mut world, id), ["overflow"]);
}

#[test]
fn refused_requests_are_named_for_a_minute() {
    let mut world = with_message();
    let id = world.consumer("c", |config| config.max_batch = 2);
    for request in [r#"{"batch":3}"#, r#"{"batch":1,"max_bytes":1}"#] {
        assert!(world.pull(id, request).is_empty());
        assert_eq!(reasons(&mut world, id), ["request_refused"], "{request}");
        world.advance(61 * SECOND);
        assert_eq!(reasons(&mut world, id), ["no_request"], "{request}");
    }
}

#[test]
fn nak_delays_are_named() {
    let mut world = with_message();
    let id = world.consumer("c", |_| {});
    answer(&mut world, id, "-NAK 1h");
    assert_eq!(reasons(&mut world, id), ["delayed", "nothing_pending"]);
}

#[test]
fn messages_at_max_deliver_are_named() {
    let mut world = with_message();
    let id = world.consumer("c", |config| config.max_deliver = 1);
    answer(&mut world, id, "-NAK");
    assert_eq!(reasons(&mut world, id), ["max_deliver", "nothing_pending"]);
}

#[test]
fn a_due_redelivery_counts_as_the_next_message() {
    let mut world = with_message();
    let stored_ns = world.now.wall_ns;
    let id = world.consumer("c", |_| {});
    assert_eq!(world.pull(id, "1"), ["one"]);
    assert_eq!(world.group.next_ts_ns(id), None);
    world.advance(31 * SECOND);
    assert_eq!(world.group.next_ts_ns(id), Some(stored_ns));
    assert_eq!(reasons(&mut world, id), ["no_request"]);
}
