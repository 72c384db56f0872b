//! Which changes of consumers are logged, and which of those are synced.

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::stream::Retention;
use natterjack_store::LogIndex;

use crate::Command;
use crate::group::rollback::RETRY_BYTES_MAX;
use crate::group::tests::{Outcome, SECOND, World};
use crate::limits::IN_FLIGHT_ENTRIES_MAX;
use crate::stream::Incoming;

/// Delivers one message to consumer `id`, and acknowledges it without committing anything.
fn consume(world: &mut World, id: u32, confirm_to: Option<&[u8]>) {
    world.publish("s.a", "x");
    world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
    world.settle();
    let reply = world.fx.deliveries.remove(0).2;
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    world
        .group
        .on_ack(id, world.now, &ack, b"+ACK", confirm_to, &mut world.fx);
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

/// A work queue that has delivered `count` messages. Returns its consumer and their reply subjects.
fn delivered_jobs(count: usize) -> (World, u32, Vec<String>) {
    let mut world = World::new(|config| config.retention = Retention::WorkQueue);
    let id = world.consumer("c", |_| {});
    for _ in 0..count {
        world.publish("s.a", "x");
        world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
        world.settle();
    }
    let replies = world.fx.deliveries.drain(..).map(|delivery| delivery.2).collect();
    (world, id, replies)
}

/// Acknowledges a message. If that makes an entry due, appends it without reporting its commit.
fn propose_ack(world: &mut World, id: u32, reply: &str, confirm_to: Option<&str>) -> Option<LogIndex> {
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    let (body, reply) = (b"+ACK".as_slice(), confirm_to.map(str::as_bytes));
    world
        .group
        .on_ack(id, world.now, &ack, body, reply, &mut world.fx);
    let proposal = world.group.take_proposal(world.now)?;
    Some(world.append(proposal))
}

#[test]
fn confirmed_acks_follow_those_in_flight_and_wait_for_their_own_commit() {
    let (mut world, id, replies) = delivered_jobs(3);
    let first = propose_ack(&mut world, id, &replies[0], Some("first")).unwrap();
    assert_eq!(propose_ack(&mut world, id, &replies[1], None), None);
    let second = propose_ack(&mut world, id, &replies[2], Some("second")).unwrap();
    for (index, confirm_to) in [(first, "first"), (second, "second")] {
        assert_eq!(world.status(confirm_to), None);
        world.group.committed(index, world.now, &mut world.fx);
        assert_eq!(world.status(confirm_to), Some(String::new()));
    }
    let world = world.crash(|config| config.retention = Retention::WorkQueue);
    let info = world.group.consumer_info(id, world.now).unwrap();
    assert_eq!((info.ack_floor.stream_seq, world.group.state().messages), (3, 0));
}

/// A stream of three messages. The log has rejected the delivery of the first two, and the ack of the second. Returns
/// the consumer and the reply subject of that ack.
fn after_rejected_changes() -> (World, u32, String) {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |_| {});
    for _ in 0..3 {
        world.publish("s.a", "x");
    }
    world.group.on_pull(id, world.now, b"in", b"2", &mut world.fx);
    world.group.run(world.now, &mut world.fx, 10);
    let proposal = world.group.take_proposal(world.now).unwrap();
    world.group.proposed(LogIndex(99), proposal);
    assert!(world.fx.deliveries.is_empty());
    // A single server delivers all the same, so that workers can empty a queue whose disk is full.
    world.group.failed(LogIndex(99), "no space", &mut world.fx);
    let reply = world.fx.deliveries.pop().unwrap().2;
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    let indexes = [LogIndex(100), LogIndex(101)];
    for index in indexes {
        world
            .group
            .on_ack(id, world.now, &ack, b"+ACK", Some(b"acked"), &mut world.fx);
        let proposal = world.group.take_proposal(world.now).unwrap();
        world.group.proposed(index, proposal);
    }
    for index in indexes {
        world.group.failed(index, "no space", &mut world.fx);
    }
    assert_eq!(world.status("acked"), None);
    (world, id, reply)
}

/// The last delivered sequence and the number of pending acks after a crash.
fn recovered_progress(world: World, id: u32) -> (u64, u64) {
    let world = world.crash(|_| {});
    let info = world.group.consumer_info(id, world.now).unwrap();
    (
        info.delivered.stream_seq,
        u64::try_from(info.num_ack_pending).unwrap(),
    )
}

#[test]
fn a_repeat_of_a_rejected_ack_is_durable_when_confirmed() {
    let (mut world, id, reply) = after_rejected_changes();
    world.ack(id, &reply, "+ACK");
    assert_eq!(world.status("acked"), Some(String::new()));
    assert_eq!(recovered_progress(world, id), (2, 1));
}

#[test]
fn a_later_ack_does_not_skip_a_message_whose_delivery_was_rejected() {
    let (mut world, id, _) = after_rejected_changes();
    world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
    world.settle();
    let reply = world.fx.deliveries.pop().unwrap().2;
    world.ack(id, &reply, "+ACK");
    assert_eq!(recovered_progress(world, id), (3, 1));
}

#[test]
fn no_message_is_skipped_after_more_rejected_changes_than_are_kept() {
    let (mut world, id, _) = after_rejected_changes();
    world.group.retry_changes.push((id, vec![0; RETRY_BYTES_MAX]));
    world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
    world.group.run(world.now, &mut world.fx, 10);
    let proposal = world.group.take_proposal(world.now).unwrap();
    world.group.proposed(LogIndex(102), proposal);
    world.group.failed(LogIndex(102), "no space", &mut world.fx);
    assert!(world.group.retry_changes.is_empty());
    let reply = world.fx.deliveries.pop().unwrap().2;
    world.ack(id, &reply, "+ACK");
    assert_eq!(recovered_progress(world, id), (3, 1));
}

#[test]
fn a_reset_discards_rejected_changes() {
    let (mut world, id, reply) = after_rejected_changes();
    world.group.propose_reset(id, 1, None);
    world.settle();
    world.ack(id, &reply, "+ACK");
    assert_eq!(recovered_progress(world, id), (0, 0));
}

#[test]
fn confirmed_acks_on_a_stalled_disk_leave_room_for_messages() {
    let (mut world, id, replies) = delivered_jobs(1);
    let proposed = (0..100).filter_map(|_| propose_ack(&mut world, id, &replies[0], Some("confirm")));
    assert_eq!(proposed.count(), IN_FLIGHT_ENTRIES_MAX / 2);
    assert!(
        world.group.unlogged_bytes() > 0,
        "the rest count towards backpressure"
    );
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

/// Tries to create the memory consumer `m` without the log.
fn create_unlogged(world: &mut World) -> Result<u32, Command> {
    let config = ConsumerConfig {
        name: "m".into(),
        ack_policy: AckPolicy::Explicit,
        max_deliver: -1,
        max_waiting: 10,
        mem_storage: true,
        ..ConsumerConfig::default()
    };
    let command = world.group.prepare_consumer("m".into(), config, world.now);
    match world.group.apply_unlogged(command, world.now, &mut world.fx)? {
        Outcome::Consumer(id) => Ok(id),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_memory_consumer_leaves_nothing_in_the_log_or_in_a_checkpoint() {
    let mut world = World::new(|_| {});
    let id = create_unlogged(&mut world).unwrap();
    consume(&mut world, id, Some(b"confirm"));
    assert_eq!(world.status("confirm"), Some(String::new()));
    world.advance(SECOND);
    world.advance(SECOND);
    assert_eq!(world.group.applied().0, 1, "only the message");
    assert!(!String::from_utf8_lossy(&world.group.checkpoint()).contains("mem_storage"));
    let deleted = world
        .group
        .apply_unlogged(Command::ConsumerDelete { id }, world.now, &mut world.fx);
    assert_eq!(deleted, Ok(Outcome::ConsumerGone("m".into())));
    assert_eq!(next_is_relaxed(&mut world), None);
}

#[test]
fn a_memory_consumer_confirms_an_ack_in_a_work_queue_once_the_removal_is_durable() {
    let work_queue =
        |config: &mut natterjack_jsapi::stream::StreamConfig| config.retention = Retention::WorkQueue;
    let mut world = World::new(work_queue);
    let id = create_unlogged(&mut world).unwrap();
    consume(&mut world, id, Some(b"confirm"));
    assert_eq!(world.status("confirm"), None);
    world.settle();
    assert_eq!(world.status("confirm"), Some(String::new()));
    assert_eq!(world.crash(work_queue).group.state().messages, 0);
}

#[test]
fn a_memory_consumer_of_an_interest_stream_is_logged_without_a_sync() {
    let mut world = World::new(|config| config.retention = Retention::Interest);
    let command = create_unlogged(&mut world).unwrap_err();
    world.group.propose(command, None);
    assert_eq!(next_is_relaxed(&mut world), Some(true));
}

#[test]
fn a_memory_consumer_follows_a_message_whose_publisher_gets_no_ack() {
    let mut world = World::new(|_| {});
    let message = Incoming {
        subject: b"s.a",
        reply: None,
        headers: b"",
        payload: b"x",
    };
    world.group.publish(world.now, &message, &mut world.fx);
    let command = create_unlogged(&mut world).unwrap_err();
    assert_eq!(world.command(command), Outcome::Consumer(1));
    assert_eq!(world.group.consumer_info(1, world.now).unwrap().num_pending, 1);
}

#[test]
fn a_replayed_change_to_interest_retention_keeps_the_messages_of_a_memory_consumer() {
    let mut world = World::new(|_| {});
    let id = create_unlogged(&mut world).unwrap();
    world.publish("s.a", "x");
    let mut config = world.group.stream().config().clone();
    config.retention = Retention::Interest;
    world.command(Command::Config(Box::new(config)));
    assert_eq!(world.group.consumer_info(id, world.now).unwrap().num_pending, 1);
    let mut world = world.crash(|_| {});
    world.settle();
    assert_eq!(world.group.state().messages, 1);
}
