//! Which changes of consumers are logged, and which of those are synced.

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::stream::Retention;

use crate::group::tests::{SECOND, World};

/// Delivers one message to consumer `id`, and acknowledges it without committing anything.
fn consume(world: &mut World, id: u32, confirm_to: Option<&[u8]>) {
    world.publish("s.a", "x");
    world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
    world.settle();
    let reply = world.fx.deliveries.remove(0).2;
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    world
        .group
        .on_ack(id, world.now, &ack, (b"+ACK", confirm_to), &mut world.fx);
}

/// Whether the entry that is due now is relaxed; `None` if none is due.
fn next_is_relaxed(world: &mut World) -> Option<bool> {
    let proposal = world.group.take_proposal(world.now)?;
    let is_relaxed = proposal.relaxed;
    world.write(proposal);
    Some(is_relaxed)
}

#[test]
fn an_unconfirmed_ack_is_logged_by_a_timer_without_a_sync() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |_| {});
    consume(&mut world, id, None);
    assert_eq!(next_is_relaxed(&mut world), None);
    let due = world.group.next_deadline_ns(world.now).unwrap();
    assert!(due <= world.now.mono_ns + SECOND / 100);
    world.now = world.now.plus(SECOND / 100);
    assert_eq!(next_is_relaxed(&mut world), Some(true));
    let world = world.restart(|_| {});
    assert_eq!(
        world
            .group
            .consumer_info(id, world.now)
            .unwrap()
            .ack_floor
            .stream_seq,
        1
    );
}

#[test]
fn only_a_confirmed_ack_syncs_the_removal_from_a_work_queue() {
    let mut world = World::new(|config| config.retention = Retention::WorkQueue);
    let id = world.consumer("c", |_| {});
    for confirm_to in [None, Some(b"confirm".as_slice())] {
        consume(&mut world, id, confirm_to);
        assert_eq!(next_is_relaxed(&mut world), Some(confirm_to.is_none()));
        assert_eq!(world.group.state().messages, 0);
    }
}

#[test]
fn expedited_changes_are_due_at_once() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |_| {});
    consume(&mut world, id, None);
    assert!(world.group.expedite_changes());
    assert_eq!(next_is_relaxed(&mut world), Some(true));
    assert!(!world.group.expedite_changes());
}
