//! Checks an ordered consumer with dead letters against its rules under random publishes, acks, naks, terms, removals,
//! updates, crashes, handovers and leader changes. The model sees only what workers and the dead-letter stream see.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jsapi::Nanos;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::{DEAD_LETTER, MAX_DELAYED, OFF, ORDER_BY};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_store::Seq;

use super::servers::Servers;
use super::{FETCH, STORED, set};
use crate::group::tests::replication::replicas::SeededRng;
use crate::group::tests::{SECOND, stream};
use crate::{Command, Incoming};

const ID: u32 = 1;
/// Each of these makes the second token of a subject part of the key, and the first two nothing else.
const ORDERS: [&str; 3] = ["tokens:2", "header:K", "subject"];

/// The state of the dead-letter stream.
#[derive(PartialEq)]
enum Target {
    Unreliable,
    Silent,
}

struct Model {
    servers: Servers,
    rng: SeededRng,
    stream: StreamConfig,
    config: ConsumerConfig,
    /// Subjects by sequence.
    subjects: BTreeMap<u64, String>,
    /// Ack subjects that the workers hold, by sequence.
    held: BTreeMap<u64, String>,
    delivered: BTreeSet<u64>,
    /// Messages that a worker has acknowledged, or whose dead letter is stored. A crash may still undo that.
    settled: BTreeSet<u64>,
    /// Header blocks of the dead letters, by sequence.
    dead: BTreeMap<u64, String>,
    /// Messages that a purge or a delete has removed.
    removed: BTreeSet<u64>,
    /// Whether every `order_by` so far has had the second token as the whole key. Otherwise only subjects are ordered.
    is_by_token: bool,
    /// Whether the consumer has always been ordered.
    is_ordered: bool,
    /// Whether it has always had a dead-letter subject. Otherwise its keys and its floor may have passed messages that were
    /// given up. Those must still stay in the stream, and become dead letters in the end.
    never_gave_up: bool,
    target: Target,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut rng = SeededRng(seed);
        let retention = [Retention::Limits, Retention::WorkQueue, Retention::Interest]
            [usize::try_from(seed % 3).unwrap()];
        let stream = stream(|config| config.retention = retention);

        let mut config = ConsumerConfig {
            name: "c".into(),
            durable_name: "c".into(),
            ack_policy: AckPolicy::Explicit,
            ack_wait: Nanos::from_secs(2),
            max_deliver: 4,
            max_ack_pending: [2, 1000][usize::from(rng.below(3) > 0)],
            max_waiting: 512,
            ..ConsumerConfig::default()
        };
        let order = ORDERS[usize::try_from(rng.below(3)).unwrap()];
        set(&mut config, ORDER_BY, order);
        set(&mut config, DEAD_LETTER, "dead");
        if rng.below(2) == 0 {
            set(&mut config, MAX_DELAYED, "2");
        }
        Self {
            servers: Servers::new(seed % 2 == 1, &stream, &config),
            rng,
            stream,
            config,
            subjects: BTreeMap::new(),
            held: BTreeMap::new(),
            delivered: BTreeSet::new(),
            settled: BTreeSet::new(),
            dead: BTreeMap::new(),
            removed: BTreeSet::new(),
            is_by_token: order != "subject",
            is_ordered: true,
            never_gave_up: true,
            target: Target::Unreliable,
        }
    }

    /// The messages of the key of `seq` that are still due, except `seq`.
    fn same_key(&self, seq: u64) -> impl Iterator<Item = u64> {
        let key = |seq: &u64| &self.subjects[seq][..if self.is_by_token { 3 } else { 5 }];
        let all = self
            .subjects
            .keys()
            .filter(move |other| **other != seq && key(other) == key(&seq));
        all.copied().filter(|other| !self.removed.contains(other))
    }

    fn may_be_given_up(&self, seq: u64) -> bool {
        !self.never_gave_up && self.delivered.contains(&seq)
    }

    /// Checks and records what the servers have sent.
    fn observe(&mut self) {
        let (mut deliveries, mut letters) = (Vec::new(), Vec::new());
        for fx in self.servers.recorders() {
            deliveries.append(&mut fx.deliveries);
            letters.append(&mut fx.dead_letters);
        }
        for (_, _, reply, _) in deliveries {
            let seq = AckSubject::parse(reply.as_bytes()).unwrap().stream_seq;
            assert!(
                !self.dead.contains_key(&seq),
                "{seq} is delivered after its dead letter"
            );
            for other in self.same_key(seq).filter(|_| self.is_ordered) {
                assert!(
                    other > seq || self.settled.contains(&other) || self.may_be_given_up(other),
                    "{seq} overtakes {other}"
                );
                assert!(
                    other < seq || !self.delivered.contains(&other),
                    "{seq} comes after {other}"
                );
            }
            self.delivered.insert(seq);
            self.held.insert(seq, reply);
        }
        for (_, seq, headers) in letters {
            // A message that is given up loses the reason of its term.
            let is_compared = |line: &&str| self.never_gave_up || line.starts_with("Nats-Msg-Id");
            let first = self.dead.entry(seq).or_insert_with(|| headers.clone());
            assert_eq!(
                Vec::from_iter(first.lines().filter(is_compared)),
                Vec::from_iter(headers.lines().filter(is_compared)),
                "a retry is a duplicate"
            );
            let reply = match self.rng.below(6) {
                0 => &br#"{"error":{"description":"full"},"stream":"D"}"#[..],
                n if n == 1 || self.target == Target::Silent => b"",
                _ => STORED,
            };
            self.settled.extend((reply == STORED).then_some(seq));
            if let Some((group, _, now)) = self.servers.serving() {
                group.on_dead_letter_reply(ID, seq, reply, now);
            }
        }
    }

    /// Commits everything, and checks the stream and the consumer's info.
    fn settle(&mut self) {
        self.servers.settle();
        self.observe();
        let (group, ..) = self.servers.leader();
        let is_open = |seq: &&u64| !self.settled.contains(seq) && !self.removed.contains(seq);
        let open: Vec<u64> = self.subjects.keys().filter(is_open).copied().collect();
        for seq in &open {
            assert!(
                group.store().load(Seq(*seq)).is_ok(),
                "retention has removed {seq}"
            );
        }
        let first_open = open.iter().find(|seq| !self.may_be_given_up(**seq));
        let Some((group, _, now)) = self.servers.serving() else {
            return;
        };
        let info = group.consumer_info(ID, now).unwrap();
        assert!(
            first_open.is_none_or(|seq| *seq > info.ack_floor.stream_seq),
            "the floor passes one of {open:?}: {info:?}"
        );
        let pending = info.num_pending;
        let consumer = group.consumers.get(ID).unwrap();
        let is_undelivered = |(seq, subject): &(&u64, &String)| {
            !self.removed.contains(seq)
                && consumer.needs(**seq, subject.as_bytes())
                && !consumer.state.pending.contains(**seq)
                && !consumer.state.is_given_up(**seq)
        };
        let stored = self
            .subjects
            .iter()
            .filter(|(seq, _)| group.stream.store.load(Seq(**seq)).is_ok());
        assert_eq!(
            pending,
            stored.filter(is_undelivered).count() as u64,
            "num_pending"
        );
        // A crash between the commit and the send leaves a message pending that no worker has received.
        let is_unsent = |seq: &&u64| !self.delivered.contains(seq) && !consumer.state.pending.contains(**seq);
        assert!(pending >= open.iter().filter(is_unsent).count() as u64);
    }

    fn publish(&mut self) {
        // The key `a` is hot, so that it gets a tail.
        let key = ["a", "a", "a", "b", "c", "d"][usize::try_from(self.rng.below(6)).unwrap()];
        for _ in 0..=self.rng.below(if key == "a" { 12 } else { 2 }) {
            let subject = format!("s.{key}.{}", self.rng.below(2));
            let headers = format!("NATS/1.0\r\nK: {key}\r\n\r\n");
            let message = Incoming {
                subject: subject.as_bytes(),
                reply: None,
                headers: headers.as_bytes(),
                payload: b"",
            };
            let (group, fx, now) = self.servers.leader();
            group.publish(now, &message, fx);
            self.subjects.insert(self.subjects.len() as u64 + 1, subject);
        }
        self.settle();
    }

    fn pull(&mut self) {
        if let Some((group, fx, now)) = self.servers.serving() {
            group.on_pull(ID, now, b"in", FETCH.as_bytes(), fx);
            while group.run(now, fx, 1000) {}
        }
    }

    /// Answers each delivery that the workers hold with a chance of one in `odds`.
    fn answer(&mut self, odds: u64, bodies: &[&str]) {
        let Some((group, fx, now)) = self.servers.serving() else {
            return;
        };
        let rng = &mut self.rng;
        let has_letters = group.consumers.config(ID).unwrap().metadata[DEAD_LETTER] != OFF;
        let chosen: Vec<_> = self.held.extract_if(.., |_, _| rng.below(odds) == 0).collect();
        for (seq, reply) in chosen {
            let body = bodies[usize::try_from(rng.below(bodies.len() as u64)).unwrap()];
            let is_final = body == "+ACK" || (body.starts_with("+TERM") && !has_letters);
            self.settled.extend(is_final.then_some(seq));
            group.on_ack(
                ID,
                now,
                &AckSubject::parse(reply.as_bytes()).unwrap(),
                body.as_bytes(),
                None,
                fx,
            );
        }
    }

    fn command(&mut self, command: Command) {
        self.servers.leader().0.propose(command, None);
        self.settle();
    }

    fn remove(&mut self) {
        self.settle();
        let seq = 1 + self.rng.below(self.subjects.len().max(1) as u64);
        let filter = ["", "s.a.0", "s.b.*", "delete"][usize::try_from(self.rng.below(4)).unwrap()];
        let is_removed = |(other, subject): &(&u64, &String)| match filter {
            "delete" => **other == seq,
            _ => **other < seq && subject.starts_with(filter.trim_end_matches('*')),
        };
        self.removed
            .extend(self.subjects.iter().filter(is_removed).map(|(seq, _)| *seq));
        self.command(match filter {
            "delete" => Command::Delete { seq, erase: false },
            _ => Command::Purge {
                filter: filter.into(),
                up_to: seq,
                keep: 0,
            },
        });
    }

    fn change_order(&mut self) {
        self.settle();
        let order = ORDERS.get(usize::try_from(self.rng.below(4)).unwrap());
        self.is_by_token &= order != Some(&"subject");
        self.is_ordered &= order.is_some();
        self.update(ORDER_BY, order.unwrap_or(&OFF));
    }

    /// Sends an update that names one setting, and must keep the others.
    fn update(&mut self, key: &str, value: &str) {
        self.settle();
        let mut config = Box::new(self.config.clone());
        config.metadata = [(key.to_owned(), value.to_owned())].into();
        set(&mut self.config, key, value);
        self.servers.leader().0.keep_consumer_settings("c", &mut config);
        assert_eq!(*config, self.config);
        self.command(Command::ConsumerUpdate { id: ID, config });
    }

    /// Leaves the consumer unused beyond its inactive threshold, while dead letters wait.
    fn idle(&mut self) {
        self.target = Target::Silent;
        self.pull();
        self.settle();
        self.answer(1, &["+TERM why"]);
        self.settle();
        let status = self
            .servers
            .serving()
            .and_then(|(group, _, now)| group.consumers().status(ID, now));
        if status
            .and_then(|status| status.dead_letters)
            .is_some_and(|letters| letters.waiting > 0)
        {
            for threshold in [1, 0] {
                self.config.inactive_threshold = Nanos::from_secs(threshold);
                self.update(DEAD_LETTER, "dead");
                for _ in 0..3 {
                    self.servers.advance(4 * SECOND);
                    self.settle();
                }
                assert!(
                    self.servers.leader().0.consumers.get(ID).is_some(),
                    "deleted as idle"
                );
            }
        }
        self.target = Target::Unreliable;
    }

    fn toggle_dead_letters(&mut self) {
        self.never_gave_up = false;
        let is_off = self.config.metadata[DEAD_LETTER] == OFF;
        self.update(DEAD_LETTER, if is_off { "dead" } else { OFF });
    }

    fn step(&mut self) {
        match self.rng.below(100) {
            0..10 => self.publish(),
            10..35 => self.pull(),
            35..60 => self.answer(
                2,
                &[
                    "+ACK",
                    "+ACK",
                    "+ACK",
                    "+ACK",
                    "-NAK",
                    "-NAK 3s",
                    "+WPI",
                    "+TERM why",
                ],
            ),
            60..80 => self.settle(),
            80..89 => self.servers.advance(self.rng.below(3 * SECOND)),
            89..92 => self.remove(),
            92..97 => self.servers.fail(&self.stream, &mut self.rng),
            97 => self.change_order(),
            _ => match &mut self.servers {
                Servers::Two(pair) => pair.pump(),
                Servers::One(world) => {
                    let world = world.as_mut().unwrap();
                    while world.group.expedite_changes() {
                        world.settle();
                    }
                    world.settle();
                    world.checkpoint();
                }
            },
        }
        self.observe();
    }

    /// Acknowledges everything, and checks that nothing is lost or left.
    fn drain(mut self) {
        self.update(DEAD_LETTER, "dead");
        let last = self.subjects.len() as u64;
        let is_drained = (0..3 * last + 100).any(|_| {
            self.pull();
            self.settle();
            self.answer(1, &["+ACK"]);
            self.servers.advance(SECOND);
            self.settle();
            let info = self
                .servers
                .serving()
                .and_then(|(group, _, now)| group.consumer_info(ID, now));
            // Messages that were given up count as redelivered.
            info.is_some_and(|info| {
                (info.num_pending, info.num_ack_pending, info.num_redelivered) == (0, 0, 0)
            })
        });
        assert!(is_drained, "the consumer stalls");
        let lost: Vec<u64> = (1..=last)
            .filter(|seq| !self.settled.contains(seq) && !self.removed.contains(seq))
            .collect();
        assert_eq!(lost, [0; 0]);
        if let Servers::Two(mut pair) = self.servers {
            pair.settle();
            pair.assert_agree("at the end");
            pair.end();
        }
    }
}

fn run(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let outcome = std::panic::catch_unwind(|| {
            let mut model = Model::new(seed);
            (0..250).for_each(|_| model.step());
            model.idle();
            for _ in 0..4 {
                model.toggle_dead_letters();
                (0..20).for_each(|_| model.step());
            }
            model.drain();
        });
        assert!(outcome.is_ok(), "seed {seed}");
    }
}

#[test]
fn random_schedules_keep_order_and_lose_nothing() {
    run(0..18);
}

#[test]
#[ignore = "slow"]
fn cold_reads_keep_order_and_lose_nothing() {
    crate::group::tests::cold::at_random(|| run(0..18));
}

#[test]
#[ignore = "the long mode: 600 schedules take minutes"]
fn many_ordered_schedules_agree_with_the_model() {
    run(18..600);
}
