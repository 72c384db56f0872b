//! Mirrors and sources: their requests, the messages they store, and where they resume after a restart.

use natterjack_formats::archive::Entry;
use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::stream::{Retention, StreamConfig, StreamSource};
use natterjack_store::Seq;
use natterjack_subject::names::name_hash;

use super::{SECOND, World};
use crate::Command;
use crate::source::Next;

fn origin(change: impl FnOnce(&mut StreamConfig)) -> World {
    let mut world = World::new(change);
    for n in 1..=4 {
        world.publish_with("s.a", &n.to_string(), &[("Nats-Msg-Id", &n.to_string())]);
    }
    world
}

fn from_origin() -> StreamSource {
    StreamSource {
        name: "ORIGIN".into(),
        ..StreamSource::default()
    }
}

fn mirror(config: &mut StreamConfig) {
    config.subjects.clear();
    config.mirror = Some(from_origin());
}

fn sourcing(config: &mut StreamConfig) {
    config.subjects = vec!["own".into()];
    config.sources = vec![from_origin()];
}

/// Copies pages from `origin` until it has no more.
pub(super) fn copy_all(world: &mut World, origin: &mut World) {
    let key = world.group.upstream_keys().next().unwrap().to_owned();
    for _ in 0..100 {
        let Next::Read(request) = world.group.next_upstream_step(&key, world.now) else {
            panic!("expected a read request");
        };
        let page = origin.group.read_page(&request).unwrap();
        let is_same = request.identity == page.identity || request.is_mirror;
        let done = page.messages.is_empty() && is_same;
        world.group.take_page(&key, world.now, &page);
        world.settle();
        origin.settle();
        if done {
            return;
        }
    }
    panic!("copying does not finish");
}

pub(super) fn payloads(world: &mut World) -> Vec<(u64, String)> {
    let last = world.group.store().state().last_seq.0;
    let load = |seq| {
        let message = world.group.store().load(Seq(seq)).ok()?;
        Some((seq, String::from_utf8_lossy(message.payload()).into_owned()))
    };
    (1..=last).filter_map(load).collect()
}

fn expected(list: &[(u64, &str)]) -> Vec<(u64, String)> {
    list.iter().map(|(n, t)| (*n, (*t).to_owned())).collect()
}

#[test]
fn a_mirror_keeps_sequences_and_gaps() {
    let mut origin = origin(|_| {});
    origin.command(Command::Delete { seq: 2, erase: false });
    origin.command(Command::Skip {
        last: 1_000,
        ts_ns: 0,
    });
    origin.publish("s.b", "far");
    let mut world = World::new(mirror);
    copy_all(&mut world, &mut origin);
    let all = expected(&[(1, "1"), (3, "3"), (4, "4"), (1_001, "far")]);
    assert_eq!(payloads(&mut world), all);
    let mut world = world.restart(mirror);
    assert_eq!(payloads(&mut world), all);
    origin.publish("s.b", "more");
    copy_all(&mut world, &mut origin);
    assert_eq!(payloads(&mut world).last(), Some(&(1_002, "more".to_owned())));
    let (own, theirs) = (world.group.info(world.now), origin.group.info(origin.now));
    assert_eq!(own.state.messages, theirs.state.messages);
    assert_eq!(own.state.first_ts, theirs.state.first_ts);
    assert_eq!(own.mirror.map(|m| m.lag), Some(0));
}

#[test]
fn sources_resume_after_a_restart() {
    let mut origin = origin(|_| {});
    let mut world = World::new(sourcing);
    world.publish("own", "mine");
    copy_all(&mut world, &mut origin);
    let first = expected(&[(1, "mine"), (2, "1"), (3, "2"), (4, "3"), (5, "4")]);
    assert_eq!(payloads(&mut world), first);
    for checkpoint in [false, true] {
        if checkpoint {
            world.checkpoint();
        }
        // The source position must survive without any copied message.
        world.command(Command::Purge {
            filter: "s.a".into(),
            up_to: 0,
            keep: 0,
        });
        world = world.restart(sourcing);
        copy_all(&mut world, &mut origin);
        assert_eq!(payloads(&mut world), expected(&[(1, "mine")]));
    }
    origin.publish("s.c", "5");
    copy_all(&mut world, &mut origin);
    assert_eq!(payloads(&mut world), expected(&[(1, "mine"), (6, "5")]));
    assert_eq!(world.group.info(world.now).sources[0].seq, 5);
}

#[test]
fn a_replayed_update_does_not_set_a_source_back() {
    let mut origin = origin(|_| {});
    let mut world = World::new(sourcing);
    copy_all(&mut world, &mut origin);
    let config = world.group.stream().config().clone();
    world.command(Command::Config(Box::new(config)));
    origin.publish("s.c", "5");
    copy_all(&mut world, &mut origin);
    let copied = payloads(&mut world);
    world = world.crash(sourcing);
    copy_all(&mut world, &mut origin);
    assert_eq!(payloads(&mut world), copied);
}

#[test]
fn sources_continue_after_messages_that_older_servers_copied() {
    for header in ["ORIGIN 3", "ORIGIN 3 > >", "ORIGIN 3 > > s.a"] {
        let (mut origin, mut world) = (origin(|_| {}), World::new(sourcing));
        let copied = Entry {
            name: b"s.a".to_vec(),
            ts_ns: world.now.wall_ns,
            seq: 1,
            headers: format!("NATS/1.0\r\nNats-Stream-Source: {header}\r\n\r\n").into_bytes(),
            payload: b"3".to_vec(),
        };
        world.group.unpack_message(&copied).unwrap();
        world.settle();
        world.group.unpack_end(1, &[], world.now).unwrap();
        copy_all(&mut world, &mut origin);
        assert_eq!(payloads(&mut world), expected(&[(1, "3"), (2, "4")]), "{header}");
    }
}

#[test]
fn a_recreated_origin_is_read_from_its_beginning() {
    let mut first = origin(|_| {});
    let mut world = World::new(sourcing);
    copy_all(&mut world, &mut first);
    let mut second = World::later(SECOND);
    second.publish("s.a", "again");
    copy_all(&mut world, &mut second);
    assert_eq!(payloads(&mut world).last(), Some(&(5, "again".to_owned())));
}

/// Restores the first `count` messages of `saved` into a stream that is created `SECOND` later.
fn restored(saved: &mut World, count: u64, change: fn(&mut StreamConfig)) -> World {
    let mut world = World::later_with(SECOND, change);
    world.advance(2 * SECOND);
    for seq in 1..=count {
        let message = saved.group.store().load(Seq(seq)).unwrap();
        let entry = Entry {
            name: message.subject().to_vec(),
            ts_ns: message.ts_ns(),
            seq,
            headers: message.headers().to_vec(),
            payload: message.payload().to_vec(),
        };
        world.group.unpack_message(&entry).unwrap();
    }
    world.settle();
    world.group.unpack_end(count, &[], world.now).unwrap();
    world
}

/// Copies from `origin` after any delay of retries. Returns whether the mirror refuses that origin.
fn refuses(mirror: &mut World, origin: &mut World) -> bool {
    mirror.advance(10 * SECOND);
    let before = payloads(mirror);
    copy_all(mirror, origin);
    let info = mirror.group.info(mirror.now).mirror.unwrap();
    let is_refused = info.error.is_some();
    assert_eq!(
        (info.lag > 0, mirror.group.has_replaced_origin()),
        (is_refused, is_refused)
    );
    assert_eq!(mirror.group.is_caught_up(), !is_refused);
    assert!(!is_refused || payloads(mirror) == before);
    is_refused
}

#[test]
fn a_mirror_refuses_a_recreated_origin_until_the_old_one_is_back() {
    for has_checkpoint in [false, true] {
        let (mut first, mut world) = (origin(|_| {}), World::new(mirror));
        copy_all(&mut world, &mut first);
        if has_checkpoint {
            world.checkpoint();
        }
        let mut second = World::later_with(SECOND, |config| config.max_msgs = 2);
        second.advance(2 * SECOND);
        // The new origin is empty, reaches the mirror's end, and then no longer has that sequence.
        for _ in 0..8 {
            world = world.restart(mirror);
            assert!(refuses(&mut world, &mut second));
            second.publish("s.a", "new");
        }
        first.publish("s.a", "5");
        assert!(!refuses(&mut world, &mut first));
        assert_eq!(payloads(&mut world).len(), 5);
    }
}

#[test]
fn an_empty_mirror_takes_a_recreated_origin() {
    let (mut world, mut second) = (World::new(mirror), World::later(SECOND));
    copy_all(&mut world, &mut World::new(|_| {}));
    second.publish("s.a", "new");
    assert!(!refuses(&mut world, &mut second));
    assert_eq!(payloads(&mut world), expected(&[(1, "new")]));
}

#[test]
fn a_mirror_continues_with_a_restored_origin_that_has_reached_its_end() {
    for (in_origin, is_purged, is_mirror_restored) in (0..8).map(|n| (3 + n % 2, n & 2 != 0, n & 4 != 0)) {
        let (mut origin, mut world) = (origin(|_| {}), World::new(mirror));
        copy_all(&mut world, &mut origin);
        let mut origin = restored(&mut origin, in_origin, |_| {});
        if is_mirror_restored {
            world = restored(&mut world, 4, mirror);
        }
        if is_purged {
            origin.command(Command::Purge {
                filter: String::new(),
                up_to: 0,
                keep: 0,
            });
        }
        for count in [5, 6] {
            let place = format!("{in_origin} {is_purged} {is_mirror_restored} {count}");
            origin.settle();
            assert_eq!(refuses(&mut world, &mut origin), in_origin < 4, "{place}");
            origin.publish("s.a", "new");
            assert_eq!(refuses(&mut world, &mut origin), in_origin < 4, "{place}");
            assert_eq!(
                payloads(&mut world).len(),
                if in_origin < 4 { 4 } else { count },
                "{place}"
            );
        }
    }
}

#[test]
fn a_mirror_refuses_the_backup_of_an_earlier_origin() {
    let (mut first, mut second, mut world) = (origin(|_| {}), World::later(SECOND / 2), World::new(mirror));
    second.advance(SECOND);
    second.publish("s.a", "new");
    copy_all(&mut world, &mut second);
    assert!(refuses(&mut world, &mut restored(&mut first, 4, |_| {})));
}

#[test]
fn a_restored_source_copies_each_message_of_a_restored_origin_once() {
    // The two backups are from different moments, and an origin without messages was recreated instead.
    for (in_origin, in_copy) in [(4, 4), (4, 2), (2, 4), (0, 4)] {
        let (mut origin, mut copy) = (origin(|_| {}), World::new(sourcing));
        copy_all(&mut copy, &mut origin);
        let mut origin = restored(&mut origin, in_origin, |_| {});
        let mut copy = restored(&mut copy, in_copy, sourcing);
        // Past the duplicate window, message ids hide nothing.
        copy.advance(3_600 * SECOND);
        origin.publish("s.a", "new");
        copy_all(&mut copy, &mut origin);
        let all = (1..=in_origin.max(in_copy))
            .map(|n| n.to_string())
            .chain(["new".to_owned()]);
        assert_eq!(
            payloads(&mut copy),
            (1..).zip(all).collect::<Vec<_>>(),
            "{in_origin} {in_copy}"
        );
    }
}

#[test]
fn sources_drop_duplicates() {
    let mut origin = origin(|_| {});
    let mut world = World::new(|c| {
        sourcing(c);
        c.duplicate_window.0 = 120_000_000_000;
    });
    world.publish_with("own", "3 was here", &[("Nats-Msg-Id", "3")]);
    copy_all(&mut world, &mut origin);
    assert_eq!(
        payloads(&mut world),
        expected(&[(1, "3 was here"), (2, "1"), (3, "2"), (4, "4")])
    );
    // Skipped duplicates count as copied, so the origin may remove them.
    let key = world.group.upstream_keys().next().unwrap().to_owned();
    assert_eq!(world.group.upstream_progress(&key), Some((4, 4)));
    origin.publish_with("s.a", "4 again", &[("Nats-Msg-Id", "5")]);
    world.publish_with("own", "5 was here", &[("Nats-Msg-Id", "5")]);
    copy_all(&mut world, &mut origin);
    assert_eq!(world.group.upstream_progress(&key), Some((5, 5)));
}

#[test]
fn a_work_queue_is_copied_by_a_durable_consumer() {
    let mut origin = origin(|c| c.retention = Retention::WorkQueue);
    let requested = ConsumerConfig {
        name: "JS_SRC_x".into(),
        deliver_subject: "here".into(),
        max_deliver: 1,
        direct: true,
        sourcing: true,
        flow_control: true,
        idle_heartbeat: Nanos::from_secs(1),
        ack_policy: AckPolicy::None,
        ..ConsumerConfig::default()
    };
    let mut config = requested.clone();
    assert_eq!(origin.group.adapt_source_consumer(&mut config, "rest"), Some(0));
    assert_eq!(
        (config.durable_name.as_str(), config.ack_policy, config.direct),
        ("JS_SRC_x", AckPolicy::FlowControl, false)
    );
    let id = origin.consumer("JS_SRC_x", |c| *c = config);
    origin.group.reset_for_source(id, 0, origin.now);
    origin.group.consumers().on_interest(id, origin.now, true);
    origin.settle();
    assert_eq!(origin.take_deliveries().len(), 4);
    // Nothing is redelivered. When idle, the consumer sends a flow control request, whose reply releases messages.
    origin.advance(SECOND);
    assert!(origin.take_deliveries().is_empty());
    let (_, sent) = origin.fx.sent.last().cloned().unwrap();
    assert!(sent.contains("FlowControl Request"), "{sent}");
    let block = b"NATS/1.0\r\nNats-Last-Consumer: 3\r\nNats-Last-Stream: 3\r\n\r\n";
    let (now, subject) = (origin.now, b"$JS.FC.S.JS_SRC_x.none");
    origin
        .group
        .on_flow_reply(id, now, subject, block, &mut origin.fx);
    origin.settle();
    assert_eq!(payloads(&mut origin), expected(&[(4, "4")]));
    // On a reconnect, the consumer gets the new deliver subject and filter.
    let mut config = ConsumerConfig {
        deliver_subject: "there".into(),
        filter_subject: "s.a".into(),
        ..requested.clone()
    };
    assert_eq!(origin.group.adapt_source_consumer(&mut config, "rest"), Some(0));
    assert_eq!(
        (
            config.deliver_subject.as_str(),
            config.filter_subject.as_str(),
            config.ack_policy
        ),
        ("there", "s.a", AckPolicy::FlowControl)
    );
    // An origin with limits retention creates an ephemeral consumer per request.
    let mut keeps = World::new(|_| {});
    let mut config = requested;
    assert_eq!(keeps.group.adapt_source_consumer(&mut config, "rest"), None);
    assert_eq!((config.name.as_str(), config.direct), ("JS_SRC_x-rest", true));
    keeps.consumer("JS_SRC_x-rest", |c| *c = config);
    let consumers = keeps.group.consumers();
    assert_eq!(
        (
            consumers.len(),
            consumers.listed_count(),
            consumers.list().count()
        ),
        (1, 0, 0)
    );
}

#[test]
fn a_stream_with_another_identity_refuses() {
    let origin = World::new(|_| {});
    let own = origin.group.identity();
    assert_eq!(origin.group.check_identity(&own), Ok(()));
    assert_eq!(origin.group.check_identity(""), Ok(()));
    let refused = origin.group.check_identity("other").unwrap_err();
    assert_eq!(
        (refused.err_code, &*refused.description),
        (
            10225,
            format!("consumer's stream identity does not match: {own}").as_str()
        )
    );
}

#[test]
fn identity_is_the_hash_of_nats_server() {
    let origin = World::new(|_| {});
    assert_eq!(origin.group.identity(), name_hash("1970-01-01T00:16:40Z", 8));
}

#[test]
fn identity_of_earlier_versions_still_matches() {
    let mut origin = origin(|_| {});
    let former = name_hash("S 1000000000000", 8);
    assert_eq!(origin.group.check_identity(&former), Ok(()));
    let world = World::new(sourcing);
    let key = world.group.upstream_keys().next().unwrap();
    let Next::Read(mut request) = world.group.next_upstream_step(key, world.now) else {
        panic!("expected a read request");
    };
    request.identity.clone_from(&former);
    let page = origin.group.read_page(&request).unwrap();
    assert_eq!((page.identity, page.messages.len()), (former, 4));
}

#[test]
fn a_former_mirror_copies_nothing() {
    let mut origin = origin(|_| {});
    let mut world = World::new(mirror);
    copy_all(&mut world, &mut origin);
    let mut config = world.group.stream().config().clone();
    config.mirror = None;
    config.subjects = vec!["s.>".into()];
    world.command(Command::Config(Box::new(config)));
    let next = world.group.next_upstream_step("ORIGIN > >", world.now);
    assert!(matches!(next, Next::Gone));
    assert_eq!(world.publish("s.a", "x"), r#"{"stream":"S","seq":5}"#);
}

#[test]
fn oversized_messages_block_a_source_until_they_fit() {
    for follower in [mirror, sourcing] {
        let mut origin = World::new(|_| {});
        origin.publish("s.a", "1");
        origin.publish("s.a", &"x".repeat(200));
        origin.publish("s.a", "3");
        let small = |config: &mut StreamConfig| {
            follower(config);
            config.max_msg_size = 150;
        };
        let mut world = World::new(small);
        let key = world.group.upstream_keys().next().unwrap().to_owned();
        let Next::Read(request) = world.group.next_upstream_step(&key, world.now) else {
            panic!("expected a read request");
        };
        let page = origin.group.read_page(&request).unwrap();
        world.group.take_page(&key, world.now, &page);
        world.settle();
        assert_eq!(payloads(&mut world), expected(&[(1, "1")]));
        assert!(matches!(
            world.group.next_upstream_step(&key, world.now),
            Next::Wait(_)
        ));
        let mut config = world.group.stream().config().clone();
        config.max_msg_size = -1;
        world.command(Command::Config(Box::new(config)));
        world.advance(SECOND);
        copy_all(&mut world, &mut origin);
        assert_eq!(payloads(&mut world).len(), 3);
    }
}
