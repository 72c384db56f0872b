//! Consumer output other than messages: advisories, flow control requests and v2 subjects.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, PriorityPolicy};

use crate::Command;
use crate::consumer::Names;
use crate::group::tests::{SECOND, World};

fn take_advisories(world: &mut World) -> Vec<String> {
    let all = world.fx.advisories.drain(..);
    all.map(|s| s.trim_start_matches("$JS.EVENT.").to_owned())
        .collect()
}

fn one_delivered() -> (World, u32) {
    let mut world = World::new(|_| {});
    world.publish("s.a", "1");
    world.publish("s.a", "2");
    let id = world.consumer("c", |c| {
        c.sample_freq = "100".into();
        c.ack_wait = Nanos::from_secs(1);
        c.max_deliver = 2;
    });
    assert_eq!(world.pull(id, "1"), ["1"]);
    (world, id)
}

#[test]
fn naks_and_sampled_acks_have_advisories() {
    let (mut world, id) = one_delivered();
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "-NAK");
    assert_eq!(take_advisories(&mut world), ["ADVISORY.CONSUMER.MSG_NAKED.S.c"]);
    assert_eq!(world.pull(id, "1"), ["1"]);
    world.ack(id, "$JS.ACK.S.c.2.1.2.0.0", "+ACK");
    assert_eq!(take_advisories(&mut world), ["METRIC.CONSUMER.ACK.S.c"]);
}

#[test]
fn a_message_deleted_while_pending_has_a_terminated_advisory() {
    let (mut world, id) = one_delivered();
    world.command(Command::Delete { seq: 1, erase: false });
    assert_eq!(
        take_advisories(&mut world),
        ["ADVISORY.CONSUMER.MSG_TERMINATED.S.c"]
    );
    assert_eq!(world.pull(id, "1"), ["2"]);
    world.ack(id, "$JS.ACK.S.c.1.2.2.0.0", "+TERM");
    assert_eq!(
        take_advisories(&mut world),
        ["ADVISORY.CONSUMER.MSG_TERMINATED.S.c"]
    );
}

#[test]
fn the_advisory_of_a_deleted_message_has_its_delivery_count() {
    for (naks, deliveries) in [(0, 1), (1, 1), (2, 2)] {
        let mut world = World::new(|_| {});
        world.publish("s.a", "1");
        let id = world.consumer("c", |_| {});
        assert_eq!(world.pull(id, "1"), ["1"]);
        for n in 1..=naks {
            world.ack(id, &format!("$JS.ACK.S.c.{n}.1.{n}.0.0"), "-NAK");
            assert_eq!(world.pull(id, "1"), ["1"]);
        }
        world.command(Command::Delete { seq: 1, erase: false });
        let last = world.fx.advisory_bodies.last().unwrap();
        assert!(
            last.contains(&format!("\"deliveries\":{deliveries},\"reason\"")),
            "{last}"
        );
    }
}

#[test]
fn every_termination_has_an_advisory_and_invalid_ones_no_answer() {
    let (mut world, id) = one_delivered();
    for (delivery, answers) in [("1.1.1", 1), ("1.1.1", 1), ("1.2.2", 0)] {
        world.fx.sent.clear();
        world.ack(id, &format!("$JS.ACK.S.c.{delivery}.0.0"), "+TERM");
        assert_eq!(
            take_advisories(&mut world),
            ["ADVISORY.CONSUMER.MSG_TERMINATED.S.c"]
        );
        let answered = world.fx.sent.iter().filter(|(to, _)| to == "acked").count();
        assert_eq!(answered, answers, "{delivery}");
    }
}

#[test]
fn rollups_cause_no_termination_advisories() {
    let mut world = World::new(|c| c.allow_rollup_hdrs = true);
    for subject in ["s.a", "s.b", "s.a"] {
        world.publish(subject, "x");
    }
    let all = world.consumer("all", |_| {});
    let one = world.consumer("one", |c| c.filter_subject = "s.a".into());
    world.pull(all, "2");
    world.pull(one, "1");
    world.publish_with("s.a", "r", &[("Nats-Rollup", "sub")]);
    let floor = |world: &World, id| {
        let info = world.group.consumer_info(id, world.now).unwrap();
        (
            info.ack_floor.stream_seq,
            info.delivered.stream_seq,
            info.num_ack_pending,
        )
    };
    assert_eq!(floor(&world, all), (1, 2, 1), "2 is still pending");
    assert_eq!(
        floor(&world, one),
        (3, 3, 0),
        "no matching message is left before 4"
    );
    world.publish_with("s.b", "r", &[("Nats-Rollup", "all")]);
    assert_eq!((floor(&world, all), floor(&world, one)), ((4, 4, 0), (4, 4, 0)));
    assert!(take_advisories(&mut world).is_empty());
    world.publish("s.a", "6");
    assert_eq!(world.pull(one, "5"), ["6"]);
    assert_eq!(world.pull(all, "5"), ["r", "6"]);
}

#[test]
fn the_max_deliveries_advisory_is_sent_once() {
    let (mut world, id) = one_delivered();
    world.advance(SECOND + SECOND / 10);
    assert_eq!(world.pull(id, "1"), ["1"]);
    world.advance(SECOND + SECOND / 10);
    assert_eq!(world.pull(id, "1"), ["2"]);
    world.advance(5 * SECOND);
    let once = take_advisories(&mut world);
    let count = once.iter().filter(|s| s.contains("MAX_DELIVERIES")).count();
    assert_eq!(count, 1, "{once:?}");
}

#[test]
fn pins_and_unpins_have_advisories() {
    let mut world = World::new(|_| {});
    world.publish("s.a", "1");
    let id = world.consumer("c", |c| {
        c.priority_policy = PriorityPolicy::PinnedClient;
        c.priority_groups = vec!["g".into()];
        c.priority_timeout = Nanos::from_secs(1);
    });
    assert_eq!(world.pull(id, r#"{"group":"g"}"#), ["1"]);
    assert_eq!(take_advisories(&mut world), ["ADVISORY.CONSUMER.PINNED.S.c"]);
    // Requests from other clients do not extend the pin.
    world.advance(SECOND / 2);
    world.pull(id, r#"{"group":"g","expires":9000000000}"#);
    assert!(take_advisories(&mut world).is_empty());
    world.advance(SECOND / 2 + SECOND / 100);
    assert_eq!(take_advisories(&mut world), ["ADVISORY.CONSUMER.UNPINNED.S.c"]);
}

/// Fills the window of a push consumer with flow control; returns the subject that must be answered.
fn fill_flow_window(world: &mut World) -> String {
    let payload = "x".repeat(600_000);
    for _ in 0..2 {
        world.publish("s.a", &payload);
    }
    let line = "NATS/1.0 100 FlowControl Request";
    assert!(
        world
            .fx
            .sent
            .iter()
            .any(|(to, text)| to == "push" && text.starts_with(line))
    );
    world.advance(2 * SECOND);
    let heartbeat = world
        .fx
        .sent
        .iter()
        .rev()
        .find(|(_, text)| text.contains("Idle Heartbeat"))
        .unwrap();
    let stalled = heartbeat
        .1
        .lines()
        .find_map(|l| l.strip_prefix("Nats-Consumer-Stalled: "))
        .unwrap();
    stalled.to_owned()
}

fn push_consumer(world: &mut World) -> u32 {
    let id = world.consumer("c", |c| {
        c.deliver_subject = "push".into();
        c.ack_policy = AckPolicy::None;
        c.flow_control = true;
        c.idle_heartbeat = Nanos::from_secs(1);
    });
    world.group.consumers().on_interest(id, world.now, true);
    world.settle();
    id
}

#[test]
fn flow_control_stalls_until_the_client_replies() {
    let mut world = World::new(|_| {});
    let id = push_consumer(&mut world);
    let subject = fill_flow_window(&mut world);
    assert!(subject.starts_with("$JS.FC.S.c."), "{subject}");
    let payload = "x".repeat(600_000);
    for _ in 0..6 {
        world.publish("s.a", &payload);
    }
    let before = world.take_deliveries().len();
    assert!(before < 8, "the window is full: {before}");
    world
        .group
        .consumers()
        .on_flow_reply(id, b"$JS.FC.S.c.none", world.now);
    world.settle();
    assert!(
        world.take_deliveries().is_empty(),
        "a reply on another subject is ignored"
    );
    world
        .group
        .consumers()
        .on_flow_reply(id, subject.as_bytes(), world.now);
    world.settle();
    assert_eq!(world.take_deliveries().len(), 8 - before);
}

#[test]
fn v2_subjects_include_domain_and_account() {
    let names = Names {
        stream: "S".into(),
        long_form: Some("_.szMpdrwD".into()),
        ..Names::default()
    };
    let mut world = World::with_names(|_| {}, names);
    push_consumer(&mut world);
    let subject = fill_flow_window(&mut world);
    assert!(subject.starts_with("$JS.FC._.szMpdrwD.S.c."), "{subject}");
    let reply = world.fx.deliveries[0].2.clone();
    assert!(reply.starts_with("$JS.ACK._.szMpdrwD.S.c.1.1.1."), "{reply}");
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    assert_eq!(
        (ack.stream, ack.consumer, ack.stream_seq),
        (&b"S"[..], &b"c"[..], 1)
    );
}
