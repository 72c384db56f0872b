//! A stream that continues from its saved state behaves like the one that was saved.

use natterjack_formats::archive::{CONSUMERS, Entry, Packer, SAVED_STATE, Unpacker};
use natterjack_jsapi::consumer::DeliverPolicy;
use natterjack_jsapi::extensions::incoming::FillMessage;
use natterjack_jsapi::json;
use natterjack_jsapi::stream::{Retention, StreamConfig, StreamSource, StreamState};
use natterjack_store::{LogIndex, Seq};
use natterjack_tier::{MessageId, SourcePosition, StreamState as SavedState};
use prost::Message as _;

use super::sourced::{copy_all, payloads};
use super::{SECOND, World};
use crate::stream::Incoming;
use crate::{Command, pack_messages, read_saved_state};

/// Restores a backup of `world` into a new stream, after `delay_ns`. Also returns the state that the archive announces.
fn through_backup(world: &mut World, delay_ns: u64, change: fn(&mut StreamConfig)) -> (World, StreamState) {
    let mut packer = Packer::default();
    let (_, snapshot) = world.group.pack_head(&mut packer, true, world.now);
    assert_eq!(pack_messages(&snapshot, &mut packer, Seq(1)).ok(), Some(None));
    let archive = packer.finish();
    let mut unpacker = Unpacker::new(archive.as_slice());
    let head = String::from_utf8(unpacker.next_entry().unwrap().unwrap().payload).unwrap();
    let state: StreamState = json::from_slice(head.as_bytes()).unwrap();
    // Any type with a field in base64 decodes it.
    let field: FillMessage = json::from_slice(head.replace(SAVED_STATE, "data").as_bytes()).unwrap();
    let saved = field.data.0;
    let (mut new, mut consumers) = (World::new(change), Vec::new());
    new.now = world.now.plus(delay_ns);
    while let Some(entry) = unpacker.next_entry().unwrap() {
        match String::from_utf8_lossy(&entry.name).strip_prefix(CONSUMERS) {
            Some(name) => consumers.push((name.to_owned(), entry.payload.clone())),
            None => new.group.unpack_message(&entry).unwrap(),
        }
        // Timers run during a restore in a cluster.
        new.settle();
        new.advance(0);
    }
    assert_eq!(consumers.len() as u64, state.consumer_count);
    new.group
        .unpack_state(read_saved_state(&saved, state.last_seq).unwrap(), false);
    new.settle();
    new.group.unpack_end(state.last_seq, &consumers, new.now).unwrap();
    new.settle();
    new.group.check_unpacked().unwrap();
    (new, state)
}

fn queue(config: &mut StreamConfig) {
    config.retention = Retention::WorkQueue;
}

fn is_duplicate(world: &mut World, id: &str) -> bool {
    world
        .publish_with("s.a", "again", &[("Nats-Msg-Id", id)])
        .contains("duplicate")
}

#[test]
fn ids_of_removed_messages_stay_for_their_window_and_no_longer() {
    let mut world = World::new(|_| {});
    for id in ["removed", "erased", "stored", "last"] {
        world.publish_with("s.a", "x", &[("Nats-Msg-Id", id)]);
        world.advance(20 * SECOND);
    }
    for (seq, erase) in [(1, false), (2, true), (4, false)] {
        world.command(Command::Delete { seq, erase });
    }
    let saved = world.group.saved_state(true, false, world.now);
    let ids = Vec::from_iter(saved.ids.iter().map(|saved| &saved.id[..]));
    assert_eq!(ids, [&b"removed"[..], b"last"]);
    let mut new = through_backup(&mut world, SECOND, |_| {}).0.restart(|_| {});
    assert!(
        ["removed", "stored", "last"]
            .iter()
            .all(|id| is_duplicate(&mut new, id))
    );
    new.advance(50 * SECOND);
    assert!(!is_duplicate(&mut new, "removed") && is_duplicate(&mut new, "stored"));
}

#[test]
fn only_active_schedules_fire_after_a_restore() {
    let scheduling = |config: &mut StreamConfig| config.allow_msg_schedules = true;
    let mut world = World::new(scheduling);
    for (subject, target) in [("s.ended", "s.wrong"), ("s.active", "s.right")] {
        let fields = [("Nats-Schedule", "@every 10s"), ("Nats-Schedule-Target", target)];
        world.publish_with(subject, "x", &fields);
    }
    world.publish("s.ended", "called off");
    world.publish("s.other", "x");
    world.command(Command::Delete { seq: 3, erase: false });
    let (mut new, _) = through_backup(&mut world, 60 * SECOND, scheduling);
    new.advance(11 * SECOND);
    let store = new.group.store();
    assert!(store.last_for(b"s.wrong").is_none() && store.last_for(b"s.right").is_some());
    assert_eq!(store.last_for(b"s.other"), Some(Seq(4)));
}

#[test]
fn a_consumer_keeps_its_last_messages_and_hidden_ones_are_left_out() {
    let mut world = World::new(|_| {});
    for (n, key) in "abbbc".chars().enumerate() {
        world.publish(&format!("s.{key}"), &format!("{key}{n}"));
    }
    let id = world.consumer("c", |config| {
        (config.deliver_policy, config.filter_subject) = (DeliverPolicy::LastPerSubject, "s.*".into());
    });
    let hidden = world.consumer("mirror", |_| {});
    world.group.consumers.get_mut(hidden).unwrap().config.direct = true;
    assert_eq!(world.pull(id, "1"), ["a0"]);
    let (mut new, state) = through_backup(&mut world, SECOND, |_| {});
    let id = new.group.consumers().lookup("c").unwrap();
    let info = new.group.consumer_info(id, new.now).unwrap();
    assert_eq!((state.consumer_count, info.num_pending), (1, 2));
    assert_eq!(info.created.0, world.now.wall_ns);
    assert_eq!(new.pull(id, "10"), ["b3", "c4"]);
}

#[test]
fn no_archived_ack_floor_lies_before_the_first_message() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |_| {});
    for text in ["removed", "held", "held"] {
        world.publish("s.a", text);
    }
    world.command(Command::Delete { seq: 1, erase: false });
    assert_eq!(world.pull(id, "2").len(), 2);
    let mut packer = Packer::default();
    world.group.pack_head(&mut packer, true, world.now);
    let archive = packer.finish();
    let mut unpacker = Unpacker::new(archive.as_slice());
    unpacker.next_entry().unwrap();
    let consumer = String::from_utf8(unpacker.next_entry().unwrap().unwrap().payload).unwrap();
    assert!(
        consumer.contains(r#""ack_floor":{"consumer_seq":0,"stream_seq":1}"#),
        "{consumer}"
    );
}

#[test]
fn a_job_whose_removal_is_not_committed_is_not_in_the_backup() {
    for is_in_flight in [false, true] {
        let mut world = World::new(queue);
        let id = world.consumer("c", |_| {});
        for job in ["s.1", "s.2", "s.3"] {
            world.publish(job, "job");
        }
        world.group.on_pull(id, world.now, b"in", b"1", &mut world.fx);
        world.settle();
        let reply = world.fx.deliveries.remove(0).2;
        let ack = natterjack_jsapi::ack::AckSubject::parse(reply.as_bytes()).unwrap();
        world.group.on_ack(id, world.now, &ack, b"", None, &mut world.fx);
        if is_in_flight {
            let proposal = world.group.take_proposal(world.now).unwrap();
            world.append(proposal);
        }
        assert_eq!(world.group.saved_state(true, false, world.now).released, [1, 1]);
        let (new, announced) = through_backup(&mut world, SECOND, queue);
        assert_eq!((announced.messages, new.group.state()), (2, announced));
    }
}

fn sourcing(config: &mut StreamConfig) {
    config.sources = vec![StreamSource {
        name: "ORIGIN".into(),
        ..StreamSource::default()
    }];
}

#[test]
fn a_source_does_not_copy_again_what_it_has_removed() {
    // The origin has another identity if it was restored too.
    for created_later_ns in [0, SECOND] {
        let (mut origin, mut world) = (World::new(|_| {}), World::new(sourcing));
        origin.publish("s.a", "old");
        copy_all(&mut world, &mut origin);
        world.command(Command::Delete { seq: 1, erase: false });
        let (mut new, _) = through_backup(&mut world, SECOND, sourcing);
        origin.group.stream.created.0 += created_later_ns.cast_signed();
        origin.advance(2 * SECOND);
        origin.publish("s.b", "new");
        copy_all(&mut new, &mut origin);
        assert_eq!(new.group.state().messages, 1);
        assert_eq!(new.group.store().last_for(b"s.b"), Some(Seq(2)));
    }
}

#[test]
fn a_running_source_copies_only_what_is_new_in_a_restored_origin() {
    for (copied_before, is_same_stream) in [(false, true), (true, true), (true, false)] {
        let (mut origin, mut world) = (World::new(|_| {}), World::new(sourcing));
        origin.publish("s.a", "copied");
        copy_all(&mut world, &mut origin);
        origin.publish("s.a", "saved");
        origin.group.stream.created.0 += i64::from(!is_same_stream);
        let (mut restored, _) = through_backup(&mut origin, SECOND, |_| {});
        origin.group.stream.created.0 -= i64::from(!is_same_stream);
        restored.group.stream.created.0 += SECOND.cast_signed();
        origin.publish("s.a", "lost");
        if copied_before {
            copy_all(&mut world, &mut origin);
        }
        restored.publish("s.a", "new");
        copy_all(&mut world, &mut restored);
        let mut expected = vec!["copied", "saved"];
        expected.extend(copied_before.then_some("lost"));
        // The backup of another stream has other messages.
        expected.extend(["copied", "saved"].iter().filter(|_| !is_same_stream));
        expected.push("new");
        let copies = payloads(&mut world);
        assert_eq!(Vec::from_iter(copies.iter().map(|(_, text)| text)), expected);
    }
}

#[test]
fn a_source_copies_no_message_twice_from_an_origin_that_is_restored_again_and_again() {
    let (mut origin, mut world) = (World::new(|_| {}), World::new(sourcing));
    origin.publish("s.a", "saved");
    let mut expected = vec!["saved".to_owned()];
    for attempt in 1..=3 {
        // An application declares the stream before the operator restores it.
        let mut declared = World::new(|_| {});
        declared.group.stream.created.0 += attempt;
        if attempt == 3 {
            declared.publish("s.a", expected.push_mut("early".to_owned()));
        }
        copy_all(&mut world, &mut declared);
        let (mut restored, _) = through_backup(&mut origin, SECOND, |_| {});
        restored.group.stream.created.0 += attempt * SECOND.cast_signed();
        restored.publish("s.a", expected.push_mut(format!("new {attempt}")));
        copy_all(&mut world, &mut restored);
        assert_eq!(
            Vec::from_iter(payloads(&mut world).into_iter().map(|(_, text)| text)),
            expected
        );
    }
}

#[test]
fn the_gaps_of_a_restore_do_not_wait_for_each_other() {
    let mut world = World::new(|_| {});
    for seq in (1..=20).map(|n| n * 1000) {
        let entry = Entry {
            name: b"s.a".to_vec(),
            ts_ns: 1,
            seq,
            headers: Vec::new(),
            payload: Vec::new(),
        };
        world.group.unpack_message(&entry).unwrap();
    }
    let mut proposed = 0;
    while let Some(proposal) = world.group.take_proposal(world.now) {
        proposed += 1;
        world.group.proposed(LogIndex(1000 + proposed), proposal);
    }
    assert_eq!(proposed, 40);
}

#[test]
fn the_gap_after_a_restore_from_a_tier_precedes_the_first_message() {
    let mut world = World::new(|_| {});
    world.publish("s.a", "saved");
    let saved = SavedState {
        restored_ns: world.now.wall_ns,
        ..SavedState::default()
    };
    world.command(Command::Restored(Box::new(saved)));
    world.checkpoint();
    let mut world = world.restart(|_| {});
    let reserved = world.group.history().reserved_seq;
    assert!(reserved > 1 << 32 && world.group.state().last_seq == 1);
    let message = Incoming {
        subject: b"s.a",
        reply: None,
        headers: b"",
        payload: b"refused",
    };
    world.group.publish(world.now, &message, &mut world.fx);
    let gap = world.group.take_proposal(world.now).unwrap();
    world.group.refused(gap, "the disk is full", &mut world.fx);
    let ack = world.publish_with("s.a", "new", &[("Nats-Expected-Last-Sequence", "1")]);
    assert!(ack.contains(&format!("\"seq\":{}", reserved + 1)), "{ack}");
    let mut world = world.restart(|_| {});
    world.publish("s.a", "next");
    let (state, gaps) = (world.group.state(), world.group.gaps());
    assert_eq!((state.messages, state.last_seq), (3, reserved + 2));
    assert_eq!(
        (gaps.len(), gaps[0].first_seq, gaps[0].last_seq),
        (1, 2, reserved)
    );
}

#[test]
fn a_restore_fails_if_the_log_has_rejected_a_part() {
    let mut world = World::new(|_| {});
    world.group.unpack_end(5, &[], world.now).unwrap();
    let skip = world.group.take_proposal(world.now).unwrap();
    world.group.refused(skip, "the disk is full", &mut world.fx);
    world.settle();
    assert!(world.group.check_unpacked().is_err());
}

#[test]
fn an_archived_state_is_checked() {
    let read = |change: fn(&mut SavedState)| {
        let mut state = SavedState {
            last_seq: 5,
            ..SavedState::default()
        };
        change(&mut state);
        read_saved_state(&state.encode_to_vec(), 5).ok()
    };
    assert!(read_saved_state(b"\xff", 5).is_err());
    assert!(read(|state| state.last_seq = 6).is_none());
    assert!(read(|state| state.ids = vec![MessageId::default()]).is_none());
    assert!(read(|state| state.history = "0 0\na\r\nb".into()).is_none());
    let state = read(|state| {
        state.restored_ns = 1;
        state.sources = vec![SourcePosition {
            key: "O > >".into(),
            seq: 1,
            identity: "a\r\nb".into(),
        }];
    });
    assert_eq!(
        state.map(|state| (state.sources.len(), state.restored_ns)),
        Some((0, 0))
    );
}

#[test]
fn a_source_learns_no_identity_before_its_origin_is_restored() {
    let key = natterjack_jsapi::extensions::tier::RESTORING;
    let mut world = World::new(|_| {});
    world
        .group
        .stream
        .config
        .metadata
        .insert(key.into(), "backup".into());
    let refused = world.group.check_identity("other").unwrap_err();
    assert_eq!(refused.err_code, 10008);
}
