//! Compares a stream with a simple model under random commands and restarts.

use std::collections::BTreeMap;

use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::Seq;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::{SECOND, World};
use crate::Command;

#[derive(Debug, Clone)]
enum Step {
    Publish {
        subject: u8,
        id: Option<u8>,
    },
    Expect {
        subject: u8,
        last: u8,
    },
    Rollup {
        subject: u8,
        all: bool,
    },
    PublishWithTtl {
        subject: u8,
    },
    Purge {
        subject: Option<u8>,
        up_to: u8,
        keep: u64,
    },
    Delete {
        seq: u8,
    },
    Limits {
        msgs: u8,
        per_subject: u8,
    },
    Advance {
        seconds: u8,
    },
    Restart {
        checkpoint: bool,
        crash: bool,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let subject = 0u8..4;
    let step = prop_oneof![
        6 => (subject.clone(), proptest::option::of(0u8..8)).prop_map(|(subject, id)| Step::Publish { subject, id }),
        2 => (subject.clone(), 0u8..20).prop_map(|(subject, last)| Step::Expect { subject, last }),
        1 => (subject.clone(), any::<bool>()).prop_map(|(subject, all)| Step::Rollup { subject, all }),
        2 => subject.clone().prop_map(|subject| Step::PublishWithTtl { subject }),
        1 => (proptest::option::of(subject), 0u8..30, prop_oneof![5 => 0u64..3, 1 => Just(u64::MAX)])
            .prop_map(|(subject, up_to, keep)| Step::Purge { subject, up_to, keep }),
        2 => (0u8..30).prop_map(|seq| Step::Delete { seq }),
        1 => (0u8..12, 0u8..4).prop_map(|(msgs, per_subject)| Step::Limits { msgs, per_subject }),
        2 => (1u8..40).prop_map(|seconds| Step::Advance { seconds }),
        1 => any::<(bool, bool)>().prop_map(|(checkpoint, crash)| Step::Restart { checkpoint, crash }),
    ];
    proptest::collection::vec(step, 1..60)
}

/// A message in the model: its subject, and when its TTL expires.
type ModelMessage = (u8, Option<u64>);

#[derive(Debug, Default)]
struct Model {
    messages: BTreeMap<u64, ModelMessage>,
    /// The sequence before the first, which the numbers in steps are relative to.
    base: u64,
    last: u64,
    ids: BTreeMap<u8, (u64, u64)>,
    msgs: u64,
    per_subject: u64,
}

impl Model {
    fn seq(&self, number: u8) -> u64 {
        match number {
            0 => 0,
            _ => self.base.saturating_add(u64::from(number)),
        }
    }

    fn of(&self, subject: u8) -> Vec<u64> {
        let same = self.messages.iter().filter(|(_, kept)| kept.0 == subject);
        same.map(|(seq, _)| *seq).collect()
    }

    fn store(&mut self, subject: u8, ends: Option<u64>) {
        self.last += 1;
        self.messages.insert(self.last, (subject, ends));
        self.enforce();
    }

    fn enforce(&mut self) {
        for subject in 0..4 {
            let own = self.of(subject);
            let max = usize::try_from(self.per_subject).unwrap();
            if max > 0 && own.len() > max {
                for seq in &own[..own.len() - max] {
                    self.messages.remove(seq);
                }
            }
        }
        while self.msgs > 0 && self.messages.len() as u64 > self.msgs {
            self.messages.pop_first();
        }
    }

    fn purge(&mut self, subject: Option<u8>, up_to: u64, keep: u64) {
        let matching: Vec<u64> = match subject {
            Some(subject) => self.of(subject),
            None => self.messages.keys().copied().collect(),
        };
        let max = matching.len() - matching.len().min(usize::try_from(keep).unwrap());
        for seq in &matching[..max] {
            if up_to == 0 || *seq < up_to {
                self.messages.remove(seq);
            }
        }
        if subject.is_none() && up_to > self.last + 1 {
            self.last = up_to - 1;
        }
    }
}

fn name(subject: u8) -> String {
    format!("s.{subject}")
}

fn sequence(answer: &str) -> Option<u64> {
    let (_, rest) = answer.split_once(r#""seq":"#)?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok().filter(|_| !answer.contains("error"))
}

/// Applies a step that publishes.
fn publish(world: &mut World, model: &mut Model, step: &Step) {
    let now = world.now.mono_ns;
    match *step {
        _ if model.last == Seq::LIMIT.0 => {
            assert!(world.publish("s.0", "x").contains("no sequence numbers left"));
        }
        Step::Publish { subject, id } => {
            let text = id.map(|id| id.to_string());
            let fields: Vec<(&str, &str)> = text.iter().map(|t| ("Nats-Msg-Id", t.as_str())).collect();
            let got = sequence(&world.publish_with(&name(subject), "x", &fields));
            let seen = id.and_then(|id| model.ids.get(&id).copied());
            if let Some((seq, _)) = seen.filter(|(_, at)| now - at <= 120 * SECOND) {
                assert_eq!(got, Some(seq), "a duplicate");
                return;
            }
            model.store(subject, None);
            if let Some(id) = id {
                model.ids.insert(id, (model.last, now));
            }
            assert_eq!(got, Some(model.last));
        }
        Step::Expect { subject, last } => {
            let fits = model.of(subject).last().copied().unwrap_or(0) == model.seq(last);
            let last = model.seq(last).to_string();
            let fields = [("Nats-Expected-Last-Subject-Sequence", last.as_str())];
            let got = sequence(&world.publish_with(&name(subject), "x", &fields));
            if fits {
                model.store(subject, None);
            }
            assert_eq!(got, fits.then_some(model.last));
        }
        Step::Rollup { subject, all } => {
            let kind = if all { "all" } else { "sub" };
            world.publish_with(&name(subject), "x", &[("Nats-Rollup", kind)]);
            model.messages.retain(|_, kept| !all && kept.0 != subject);
            model.store(subject, None);
        }
        Step::PublishWithTtl { subject } => {
            world.publish_with(&name(subject), "x", &[("Nats-TTL", "30s")]);
            model.store(subject, Some(now + 30 * SECOND));
        }
        _ => unreachable!("{step:?} publishes nothing"),
    }
}

/// Applies `step` to the stream and the model.
fn run(world: &mut World, model: &mut Model, step: &Step) {
    match *step {
        Step::Publish { .. } | Step::Expect { .. } | Step::Rollup { .. } | Step::PublishWithTtl { .. } => {
            publish(world, model, step);
        }
        Step::Purge { subject, up_to, keep } => {
            // The API allows only one of `up_to` and `keep`.
            let (up_to, keep) = if up_to > 0 {
                (model.seq(up_to), 0)
            } else {
                (0, keep)
            };
            let filter = subject.map(name).unwrap_or_default();
            world.command(Command::Purge { filter, up_to, keep });
            model.purge(subject, up_to, keep);
        }
        Step::Delete { seq } => {
            world.command(Command::Delete {
                seq: model.seq(seq),
                erase: seq % 2 == 0,
            });
            model.messages.remove(&model.seq(seq));
        }
        Step::Limits { msgs, per_subject } => {
            let mut config = world.group.stream().config().clone();
            let limit = |n: u8| if n == 0 { -1 } else { i64::from(n) };
            config.max_msgs = limit(msgs);
            config.max_msgs_per_subject = limit(per_subject);
            world.command(Command::Config(Box::new(config)));
            (model.msgs, model.per_subject) = (u64::from(msgs), u64::from(per_subject));
            model.enforce();
        }
        Step::Advance { seconds } => {
            world.advance(u64::from(seconds) * SECOND);
            let now = world.now.mono_ns;
            model
                .messages
                .retain(|_, kept| kept.1.is_none_or(|ends| ends > now));
        }
        Step::Restart { checkpoint: true, .. } => world.checkpoint(),
        Step::Restart { .. } => {}
    }
}

fn compare(world: &mut World, model: &Model) {
    let state = world.group.info(world.now).state;
    assert_eq!(state.messages, model.messages.len() as u64);
    assert_eq!(state.last_seq, model.last);
    for seq in model.base + 1..=model.last {
        let message = world.group.store().load(Seq(seq)).ok();
        let subject = message.map(|m| String::from_utf8_lossy(m.subject()).into_owned());
        assert_eq!(
            subject,
            model.messages.get(&seq).map(|kept| name(kept.0)),
            "{seq}"
        );
    }
    for subject in 0..4 {
        let own = model.of(subject);
        let text = name(subject);
        let last = world.group.store().last_for(text.as_bytes()).map(|s| s.0);
        assert_eq!(last, own.last().copied(), "last of {text}");
        let count = world.group.store().subject_state(text.as_bytes());
        assert_eq!(count.map_or(0, |s| s.count), own.len() as u64, "count of {text}");
    }
    if let Some((first, _)) = model.messages.first_key_value() {
        assert_eq!(state.first_seq, *first);
    }
}

/// Plays `cases` sequences of steps, comparing after each step.
fn play(cases: u32) {
    let config = Config {
        cases,
        failure_persistence: None,
        ..Config::default()
    };
    let bases = prop_oneof![2 => Just(0), 1 => Just(u64::MAX - 20)];
    let done = TestRunner::new(config).run(&(bases, steps()), |(base, steps)| {
        let allow = |config: &mut StreamConfig| {
            (config.allow_rollup_hdrs, config.allow_msg_ttl) = (true, true);
            config.first_seq = if base == 0 { 0 } else { base + 1 };
        };
        let mut world = World::new(allow);
        let mut model = Model {
            base,
            last: base,
            ..Model::default()
        };
        for step in &steps {
            run(&mut world, &mut model, step);
            match step {
                Step::Restart { crash: true, .. } => world = world.crash(allow),
                Step::Restart { .. } => world = world.restart(allow),
                _ => {}
            }
            compare(&mut world, &model);
        }
        Ok(())
    });
    if let Err(failure) = done {
        panic!("{failure}");
    }
}

#[test]
#[ignore = "slow"]
fn a_stream_agrees_with_the_model() {
    play(1_000);
}

#[test]
#[ignore = "the long mode: ten times the sequences"]
fn ten_thousand_streams_agree_with_the_model() {
    play(10_000);
}
