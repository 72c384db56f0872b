//! Effects of a changed configuration on messages that were already delivered.

use natterjack_jsapi::stream::{Retention, StreamConfig, StreamSource};

use super::{SECOND, World, stream};
use crate::Command;

#[test]
fn a_change_to_interest_retention_removes_acknowledged_messages() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |config| {
        config.filter_subject = "s.a".into();
    });
    for subject in ["s.a", "s.a", "s.a", "s.unread"] {
        world.publish(subject, "x");
    }
    assert_eq!(world.pull(id, "2").len(), 2);
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+ACK");
    let config = stream(|config| config.retention = Retention::Interest);
    world.command(Command::Config(Box::new(config)));
    world.settle();
    assert_eq!(
        (world.group.state().first_seq, world.group.state().messages),
        (2, 3)
    );
    let mut world = world.crash(|_| {});
    world.settle();
    assert_eq!(
        world.group.state().messages,
        3,
        "the replay keeps the same messages"
    );
}

#[test]
fn copies_expire_once_ttls_are_allowed_also_after_a_restart() {
    let mirror = |config: &mut StreamConfig| {
        config.subjects.clear();
        config.mirror = Some(StreamSource {
            name: "ORIGIN".into(),
            ..StreamSource::default()
        });
    };
    let mut origin = World::new(|config| config.allow_msg_ttl = true);
    for ttl in ["1s", "1h", "never"] {
        origin.publish_with("s.a", "x", &[("Nats-TTL", ttl)]);
    }
    let mut world = World::new(mirror);
    super::sourced::copy_all(&mut world, &mut origin);
    world.advance(5 * SECOND);
    assert_eq!(world.group.state().messages, 3);
    let mut config = world.group.stream().config().clone();
    config.allow_msg_ttl = true;
    world.command(Command::Config(Box::new(config)));
    world.advance(SECOND);
    assert_eq!(world.group.state().messages, 2);
    world.checkpoint();
    let mut world = world.restart(mirror);
    world.advance(3600 * SECOND);
    assert_eq!(
        (world.group.state().first_seq, world.group.state().messages),
        (3, 1)
    );
}

#[test]
fn a_new_deliver_subject_gets_unacknowledged_messages_at_once() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |config| {
        config.deliver_subject = "one".into();
    });
    world.group.consumers().on_interest(id, world.now, true);
    world.publish("s.a", "x");
    world.publish("s.a", "y");
    world.settle();
    assert_eq!(world.take_deliveries().len(), 2);
    let mut config = Box::new(world.group.consumers().config(id).unwrap().clone());
    config.deliver_subject = "two".into();
    world.command(Command::ConsumerUpdate { id, config });
    world.group.consumers().on_interest(id, world.now, true);
    world.settle();
    assert_eq!(world.take_deliveries().len(), 2);
}
