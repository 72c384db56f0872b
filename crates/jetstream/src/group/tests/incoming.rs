//! Incoming streams: they hold exactly what their fills say, until an update opens them.

use natterjack_jsapi::consumer::DeliverPolicy;
use natterjack_jsapi::extensions::incoming::{
    CLOSED, CLOSED_PREFIX, ConsumerPosition, Digest, Fill, FillMessage, INCOMING, SOURCE_POSITIONS, Span,
};
use natterjack_jsapi::stream::{Republish, Retention, StreamConfig, StreamSource};
use natterjack_jsapi::{ApiError, GoTime, Nanos};
use proptest::prelude::*;

use super::{SECOND, World, stream};
use crate::source::{Next, Start};
use crate::{Command, FillWait};

const MAX_PAYLOAD: usize = 1000;

fn incoming(config: &mut StreamConfig) {
    config
        .metadata
        .insert(INCOMING.into(), "2020-01-01T00:00:00Z".into());
}

/// Every setting by which a stream would remove or send messages on its own.
fn strict(config: &mut StreamConfig) {
    incoming(config);
    (config.max_msgs, config.max_msgs_per_subject) = (2, 1);
    (config.max_age, config.retention) = (Nanos::from_secs(1), Retention::Interest);
    (config.allow_msg_ttl, config.allow_rollup_hdrs) = (true, true);
    config.republish = Some(Republish {
        src: ">".into(),
        dest: "out.>".into(),
        ..Republish::default()
    });
}

fn message(seq: u64, headers: &str) -> FillMessage {
    let mut message = FillMessage::default();
    (message.seq, message.time) = (seq, GoTime(999_000_000_000));
    message.subject = format!("s.{}", seq % 2);
    message.data.0 = seq.to_string().into_bytes();
    if !headers.is_empty() {
        message.headers.0 = format!("NATS/1.0\r\n{headers}\r\n\r\n").into_bytes();
    }
    message
}

impl World {
    fn fill(&mut self, change: impl FnOnce(&mut Fill)) -> Result<(), ApiError> {
        let mut fill = Fill::default();
        fill.after = self.group.state().last_seq;
        change(&mut fill);
        if let FillWait::Command { command, .. } = self.group.fill(fill, MAX_PAYLOAD, self.now)? {
            self.group.propose(command, None);
        }
        self.settle();
        Ok(())
    }

    fn append_all(&mut self, seqs: impl IntoIterator<Item = u64>) {
        let messages = seqs.into_iter().map(|seq| message(seq, "")).collect();
        self.fill(|fill| fill.messages = messages).unwrap();
    }

    fn open(&mut self) {
        let mut config = self.group.stream().config().clone();
        config.metadata.retain(|key, _| !key.starts_with("natterjack."));
        self.command(Command::Config(Box::new(config)));
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// The gap before each message, and its header.
    Append(Vec<(u64, &'static str)>),
    Skip(u64),
    Trim(prop::sample::Index),
    Remove(prop::sample::Index, u64, &'static str),
    Wait,
    Checkpoint,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let gap = prop::sample::select(vec![0, 0, 0, 1, 5, 1024, 1025, 1 << 40]);
    let header = prop::sample::select(vec!["", "Nats-Rollup: all", "Nats-TTL: 1s", "Nats-Msg-Id: 1"]);
    let subject = prop::sample::select(vec!["", "s.0", "s.1"]);
    prop_oneof![
        4 => prop::collection::vec((gap.clone(), header), 1..8).prop_map(Step::Append),
        1 => gap.clone().prop_map(Step::Skip),
        1 => any::<prop::sample::Index>().prop_map(Step::Trim),
        2 => (any::<prop::sample::Index>(), gap, subject).prop_map(|(at, len, only)| Step::Remove(at, len, only)),
        1 => Just(Step::Wait),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn it_holds_what_the_model_holds(steps in prop::collection::vec(step(), 1..16)) {
        let (mut world, mut model, mut last) = (World::new(strict), Vec::<FillMessage>::new(), 0);
        for step in steps {
            match step {
                Step::Append(gaps) => {
                    let messages: Vec<_> = gaps.iter().map(|(gap, header)| {
                        last += gap + 1;
                        message(last, header)
                    }).collect();
                    model.extend(messages.clone());
                    world.fill(|fill| fill.messages = messages).unwrap();
                }
                Step::Skip(gap) => {
                    last += gap;
                    world.fill(|fill| fill.last_seq = last).unwrap();
                }
                Step::Trim(_) | Step::Remove(..) if model.is_empty() => {}
                Step::Trim(at) => {
                    let first = at.get(&model).seq + 1;
                    model.retain(|message| message.seq >= first);
                    world.fill(|fill| fill.first_seq = first).unwrap();
                }
                Step::Remove(at, len, only) => {
                    let mut span = Span::new(at.get(&model).seq, at.get(&model).seq + len);
                    span.subject = only.into();
                    model.retain(|m| !((span.first..=span.last).contains(&m.seq) && m.subject.starts_with(only)));
                    world.fill(|fill| fill.remove = vec![span]).unwrap();
                }
                Step::Wait => world.advance(10 * SECOND),
                Step::Checkpoint => world.checkpoint(),
                Step::Crash => world = world.crash(strict),
            }
            prop_assert_eq!(world.group.digest_of(&Span::new(0, u64::MAX)).unwrap(), Digest::of(&model));
            prop_assert_eq!(world.group.state().last_seq, last);
            prop_assert!(world.fx.sent.is_empty());
        }
    }
}

#[test]
fn limits_and_message_ids_hold_once_it_is_open() {
    let mut world = World::new(|config| {
        incoming(config);
        config.max_msgs = 2;
    });
    world.append_all(1..=3);
    world
        .fill(|fill| fill.messages = vec![message(4, "Nats-Msg-Id: a")])
        .unwrap();
    world.open();
    assert_eq!(world.group.state().messages, 2);
    let ack = world.publish_with("s.0", "again", &[("Nats-Msg-Id", "a")]);
    assert!(ack.contains("duplicate"), "{ack}");
    let refusal = world.fill(|fill| fill.last_seq = 9).unwrap_err();
    assert_eq!(refusal.description, "the stream is not incoming");
}

#[test]
fn no_update_makes_a_stream_incoming() {
    let environment = crate::Environment::new("$G");
    let context = crate::stream::Context {
        environment: &environment,
        streams: &crate::stream::NoStreams,
        pedantic: false,
    };
    let request = natterjack_jsapi::stream::StreamRequest {
        config: stream(incoming),
        pedantic: false,
    };
    let update = |old| crate::stream::check_update("S", Some(&old), &request, &context);
    assert!(update(stream(incoming)).is_ok());
    assert!(update(stream(|_| {})).is_err());
}

#[test]
fn consumers_wait_and_then_continue_at_their_positions() {
    let mut world = World::new(incoming);
    world.append_all(1..=8);
    for (name, after, rewind, first) in [("floor", 5, 0, "6"), ("rewound", 6, 2, "4"), ("far", 6, 7, "2")] {
        let id = world.consumer(name, |config| {
            (config.deliver_policy, config.filter_subject) = (DeliverPolicy::New, "s.0".into());
            config.inactive_threshold = Nanos::from_secs(5);
        });
        let mut position = ConsumerPosition::default();
        (position.consumer, position.after, position.rewind) = (name.into(), after, rewind);
        world.fill(|fill| fill.positions = vec![position]).unwrap();
        let next = world
            .group
            .consumer_info(id, world.now)
            .unwrap()
            .delivered
            .stream_seq
            + 1;
        assert_eq!((next + next % 2).to_string(), first, "{name}");
    }
    world.advance(60 * SECOND);
    world.open();
    world.advance(SECOND);
    let id = world.group.consumers().lookup("floor").unwrap();
    assert_eq!(world.pull(id, "5"), ["6", "8"]);
}

#[test]
fn a_source_continues_after_its_position_even_after_a_restart() {
    let sourcing = |config: &mut StreamConfig| {
        incoming(config);
        config.sources = vec![StreamSource {
            name: "ORIGIN".into(),
            ..StreamSource::default()
        }];
    };
    let mut world = World::new(sourcing);
    assert_eq!(world.group.upstream_keys().count(), 0);
    let mut config = stream(sourcing);
    config.metadata.insert(SOURCE_POSITIONS.into(), "41".into());
    world.command(Command::Config(Box::new(config)));
    world.open();
    let world = world.crash(sourcing);
    let key = world.group.upstream_keys().next().unwrap();
    let Next::Read(request) = world.group.next_upstream_step(key, world.now) else {
        panic!("the source does not read");
    };
    assert_eq!(request.start, Start::Seq(42));
}

#[test]
fn a_saved_state_comes_in_parts_and_must_fit_the_messages() {
    let mut world = World::new(incoming);
    world.fill(|fill| fill.last_seq = 3).unwrap();
    let id = vec![b'x'; 3 * MAX_PAYLOAD];
    for last_seq in [4, 3] {
        let (id, ts_ns) = (id.clone(), world.now.wall_ns);
        let state = natterjack_tier::StreamState {
            last_seq,
            ids: vec![natterjack_tier::MessageId { id, seq: 2, ts_ns }],
            ..Default::default()
        };
        let mut offset = 0;
        for part in prost::Message::encode_to_vec(&state).chunks(MAX_PAYLOAD) {
            world
                .fill(|fill| (fill.is_state, fill.offset, fill.part.0) = (true, offset, part.to_vec()))
                .unwrap();
            offset += part.len() as u64;
        }
        let adopted = world.fill(|fill| (fill.is_state, fill.offset) = (true, offset));
        assert_eq!(adopted.is_ok(), last_seq == 3);
    }
    world.open();
    let id = String::from_utf8(id).unwrap();
    assert!(
        world
            .publish_with("s.a", "again", &[("Nats-Msg-Id", &id)])
            .contains("duplicate")
    );
}

#[test]
fn a_consumer_takes_the_entry_of_its_original() {
    let mut old = World::new(|_| {});
    let id = old.consumer("c", |_| {});
    for seq in 1..=3 {
        old.publish("s.0", &seq.to_string());
    }
    assert_eq!(old.pull(id, "2"), ["1", "2"]);
    let (_, entry) = old.group.consumers.stored(old.now).remove(0);
    let mut world = World::new(incoming);
    // The first message was removed after the entry was read.
    world.append_all([2, 3]);
    world.consumer("c", |_| {});
    let mut replace = |name: &str, entry: &[u8]| {
        world.fill(|fill| (fill.consumer, fill.part.0) = (name.into(), entry.to_vec()))?;
        world.fill(|fill| (fill.consumer, fill.offset) = (name.into(), entry.len() as u64))
    };
    assert!(replace("c", b"{}").is_err() && replace("other", &entry).is_err());
    replace("c", &entry).unwrap();
    world.open();
    world.advance(SECOND);
    let id = world.group.consumers().lookup("c").unwrap();
    assert_eq!(world.pull(id, "10"), ["2", "3"]);
    assert_eq!(
        world.group.consumer_info(id, world.now).unwrap().num_ack_pending,
        2
    );
}

#[test]
fn a_closed_original_writes_nothing_until_it_is_opened_again() {
    let mut world = World::new(|config| {
        (config.allow_msg_schedules, config.allow_msg_ttl) = (true, true);
        config.subject_delete_marker_ttl = Nanos::from_secs(5);
    });
    let schedule = [
        ("Nats-Schedule", "@every 100s"),
        ("Nats-Schedule-Target", "s.due"),
    ];
    world.publish_with("s.later", "x", &schedule);
    world.publish_with("s.key", "x", &[("Nats-TTL", "5s")]);
    let open = world.group.stream().config().clone();
    let mut closed = open.clone();
    closed.subjects = vec![format!("{CLOSED_PREFIX}S")];
    closed.metadata.insert(CLOSED.into(), "{}".into());
    world.command(Command::Config(Box::new(closed)));
    world.advance(101 * SECOND);
    assert_eq!(world.group.state().last_seq, 2);
    assert_eq!(world.group.next_deadline_ns(world.now), None);
    world.command(Command::Config(Box::new(open)));
    world.advance(SECOND);
    assert_eq!(world.group.state().last_seq, 4);
}

#[test]
fn a_payload_may_come_in_parts() {
    let mut world = World::new(incoming);
    let mut send =
        |offset, part: &[u8]| world.fill(|fill| (fill.offset, fill.part.0) = (offset, part.to_vec()));
    assert!(send(0, &[0; 10_000]).is_err());
    assert!(send(0, b"stale").is_ok() && send(4, b"x").is_err());
    assert!(send(0, b"ab").is_ok() && send(2, b"c").is_ok());
    world
        .fill(|fill| (fill.offset, fill.messages) = (3, vec![message(1, "")]))
        .unwrap();
    assert_eq!(
        world
            .group
            .store()
            .load(natterjack_store::Seq(1))
            .unwrap()
            .payload(),
        b"abc1"
    );
}

#[test]
fn an_invalid_fill_changes_nothing() {
    let mut world = World::new(incoming);
    world.append_all([5]);
    let changes: [fn(&mut Fill); 6] = [
        |fill| (fill.after, fill.last_seq) = (4, 9),
        |fill| fill.messages = vec![message(7, ""), message(6, "")],
        |fill| fill.messages = vec![message(u64::MAX, "")],
        |fill| fill.last_seq = u64::MAX,
        |fill| fill.first_seq = 7,
        |fill| {
            fill.messages = vec![message(6, ""), message(7, "")];
            fill.messages[1].subject = "a b\r\n".into();
        },
    ];
    for change in changes {
        assert!(world.fill(change).is_err());
        world.settle();
        assert_eq!(
            (world.group.state().messages, world.group.state().last_seq),
            (1, 5)
        );
    }
}
