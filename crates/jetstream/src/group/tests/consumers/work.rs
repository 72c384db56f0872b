//! The cost of a message, measured in consumer visits rather than time.

use natterjack_jsapi::consumer::ConsumerConfig;

use crate::group::tests::{SECOND, World};

/// Adds consumers that match no test message. Bypasses the log, which would sync for each.
fn add_unrelated_consumers(world: &mut World, count: u32) {
    for n in 0..count {
        let config = ConsumerConfig {
            durable_name: format!("other{n}"),
            filter_subject: format!("s.other.{n}.>"),
            ..ConsumerConfig::default()
        };
        let (consumers, stream) = (&mut world.group.consumers, &mut world.group.stream);
        let (name, store) = (config.durable_name.clone(), stream.store.as_mut());
        let created = consumers.prepare(name, config, &stream.config, store, world.now);
        consumers.apply_create(&created, store, world.now);
    }
}

/// Counts consumer visits for a publish with delivery, an ack, a removal and an idle second, next to `count` unrelated
/// consumers.
fn visits(count: u32) -> [u64; 4] {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |c| c.filter_subject = "s.mine".into());
    add_unrelated_consumers(&mut world, count);
    world.settle();
    world.pull(id, "2");
    let mut seen = world.group.consumers.visits;
    let mut since = |world: &World| {
        let new = world.group.consumers.visits - seen;
        seen += new;
        new
    };
    world.publish("s.mine", "1");
    assert_eq!(world.take_deliveries(), ["1"]);
    let published = since(&world);
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+ACK");
    let acknowledged = since(&world);
    world.command(crate::Command::Delete { seq: 1, erase: false });
    let removed = since(&world);
    for _ in 0..10 {
        world.advance(SECOND / 10);
    }
    [published, acknowledged, removed, since(&world)]
}

#[test]
fn a_message_costs_the_same_beside_ten_and_ten_thousand_other_consumers() {
    let few = visits(10);
    assert!(few[0] >= 2, "one visit to wake it and one to deliver: {few:?}");
    assert_eq!(few, visits(10_000));
}

#[test]
fn a_run_delivers_few_large_messages_and_consumers_take_turns() {
    let mut world = World::new(|_| {});
    for _ in 0..6 {
        world.publish("s.a", &"x".repeat(128 * 1024));
    }
    let ids = ["a", "b"].map(|name| (world.consumer(name, |_| {}), name));
    for (id, inbox) in ids {
        world
            .group
            .on_pull(id, world.now, inbox.as_bytes(), b"6", &mut world.fx);
    }
    let (mut runs, mut has_more) = (Vec::<String>::new(), true);
    while has_more {
        has_more = world.group.run(world.now, &mut world.fx, 1000);
        world.commit_due();
        runs.push(world.fx.deliveries.drain(..).map(|(to, ..)| to).collect());
    }
    assert_eq!(runs, ["aaaa", "bbbb", "aabb", ""]);
}
