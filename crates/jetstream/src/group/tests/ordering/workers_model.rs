//! Runs workers with prefetch buffers against an ordered consumer, and judges what they ran. Workers are slow, crash,
//! freeze and answer late; one message crashes each worker that begins it; messages are replaced, and servers fail.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use natterjack_jsapi::Nanos;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::{DEAD_LETTER, ON_DISCONNECT, ORDER_BY, worker};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::Seq;

use super::servers::Servers;
use super::{STORED, set};
use crate::Incoming;
use crate::group::tests::replication::replicas::SeededRng;
use crate::group::tests::{SECOND, stream};

const ID: u32 = 1;
const TICK_NS: u64 = SECOND / 10;
const ACK_WAIT_TICKS: u64 = 20;
const POISON: u64 = 7;

#[derive(Debug)]
struct Job {
    key: String,
    seq: u64,
    reply: String,
}

#[derive(Debug, Default)]
struct Worker {
    inbox: String,
    buffer: VecDeque<Job>,
    /// The job that it runs, and the tick at which that ends.
    running: Option<(Job, u64)>,
}

struct Model {
    servers: Servers,
    stream: StreamConfig,
    rng: SeededRng,
    tick: u64,
    workers: Vec<Worker>,
    /// Jobs of frozen workers, which answer at the given tick and run nothing more.
    frozen: Vec<(Job, u64)>,
    published: u64,
    /// The last message that was begun, by key.
    latest: BTreeMap<String, u64>,
    processed: BTreeSet<u64>,
    /// Messages that may have failed through no fault of another message.
    failed: BTreeSet<u64>,
    dead: BTreeSet<u64>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let stream =
            stream(|config| config.max_msgs_per_subject = if seed.is_multiple_of(3) { 1 } else { -1 });
        let mut config = ConsumerConfig {
            name: "c".into(),
            durable_name: "c".into(),
            ack_policy: AckPolicy::Explicit,
            ack_wait: Nanos((ACK_WAIT_TICKS * TICK_NS).cast_signed()),
            max_deliver: 3,
            max_ack_pending: 1000,
            max_waiting: 512,
            ..ConsumerConfig::default()
        };
        set(&mut config, ORDER_BY, "subject");
        set(&mut config, DEAD_LETTER, "dead");
        set(
            &mut config,
            ON_DISCONNECT,
            if seed % 4 < 2 { "wait" } else { "redeliver" },
        );
        let worker = |n| Worker {
            inbox: format!("w{n}"),
            ..Worker::default()
        };
        Self {
            servers: Servers::new(seed % 2 == 1, &stream, &config),
            stream,
            rng: SeededRng(seed),
            tick: 0,
            workers: (0..3).map(worker).collect(),
            frozen: Vec::new(),
            published: 0,
            latest: BTreeMap::new(),
            processed: BTreeSet::new(),
            failed: BTreeSet::new(),
            dead: BTreeSet::new(),
        }
    }

    fn publish(&mut self) {
        for _ in 0..self.rng.below(40) {
            let subject = format!("s.{}", self.rng.below(24));
            let message = Incoming {
                subject: subject.as_bytes(),
                reply: None,
                headers: b"",
                payload: b"",
            };
            let (group, fx, now) = self.servers.leader();
            group.publish(now, &message, fx);
            self.published += 1;
        }
        self.settle();
    }

    /// Commits everything, and passes on what the servers have sent.
    fn settle(&mut self) {
        self.servers.settle();
        let (mut deliveries, mut letters) = (Vec::new(), Vec::new());
        for fx in self.servers.recorders() {
            deliveries.append(&mut fx.deliveries);
            letters.append(&mut fx.dead_letters);
        }
        for (to, key, reply, _) in deliveries {
            let seq = AckSubject::parse(reply.as_bytes()).unwrap().stream_seq;
            let worker = self.workers.iter_mut().find(|worker| worker.inbox == to).unwrap();
            worker.buffer.push_back(Job { key, seq, reply });
        }
        for (_, seq, _) in letters {
            assert!(self.failed.contains(&seq), "{seq} is dead, and has never failed");
            self.dead.insert(seq);
            if let Some((group, _, now)) = self.servers.serving() {
                group.on_dead_letter_reply(ID, seq, STORED, now);
            }
        }
    }

    fn answer(&mut self, job: &Job, body: &str) {
        match body {
            "+ACK" => self.processed.insert(job.seq),
            _ => self.failed.insert(job.seq),
        };
        let ack = AckSubject::parse(job.reply.as_bytes()).unwrap();
        match self.servers.serving() {
            Some((group, fx, now)) => group.on_ack(ID, now, &ack, body.as_bytes(), None, fx),
            None => drop(self.failed.insert(job.seq)),
        }
    }

    /// Replaces worker `at`, which has failed at message `seq`.
    fn replace(&mut self, at: usize, seq: u64, is_closed: bool) {
        let inbox = std::mem::take(&mut self.workers[at]).inbox;
        self.workers[at].inbox = format!("w{at}t{}", self.tick);
        self.failed.insert(seq);
        for fx in self.servers.recorders() {
            fx.without_interest.insert(inbox.clone());
        }
        if is_closed && let Some((group, _, now)) = self.servers.serving() {
            let notice = worker::id(inbox.as_bytes()).to_le_bytes();
            group.consumers().on_workers_left(ID, now, &notice);
        }
    }

    fn begin(&mut self, at: usize, job: Job, has_faults: bool) {
        let Job { key, seq, .. } = &job;
        let running = self.workers.iter().filter_map(|worker| worker.running.as_ref());
        for (other, _) in running {
            assert!(
                other.key != *key,
                "{seq} runs beside {} at tick {}",
                other.seq,
                self.tick
            );
        }
        let latest = self.latest.insert(key.clone(), *seq);
        assert!(
            latest <= Some(*seq),
            "{seq} runs after {latest:?} at tick {}",
            self.tick
        );
        let ticks = match self.rng.below(if has_faults { 60 } else { 1 }) {
            _ if *seq == POISON => return self.replace(at, POISON, true),
            1 => return self.replace(at, *seq, true),
            2 => {
                self.replace(at, *seq, false);
                let wakes_at = self.tick + ACK_WAIT_TICKS + self.rng.below(15);
                return self.frozen.push((job, wakes_at));
            }
            3..20 => self.rng.below(ACK_WAIT_TICKS - 2),
            _ => 0,
        };
        self.workers[at].running = Some((job, self.tick + ticks));
    }

    fn step(&mut self, has_faults: bool) {
        self.tick += 1;
        let (tick, mut answered) = (self.tick, Vec::new());
        if has_faults && self.rng.below(20) == 0 {
            self.publish();
        }
        for (job, _) in self
            .frozen
            .extract_if(.., |(_, at)| *at <= tick)
            .collect::<Vec<_>>()
        {
            let body = ["+ACK", "-NAK", "+WPI", "+TERM"][usize::try_from(self.rng.below(4)).unwrap()];
            self.answer(&job, body);
        }
        for at in 0..self.workers.len() {
            if let Some((job, _)) = self.workers[at].running.take_if(|(_, end)| *end <= tick) {
                let is_failed = has_faults && self.rng.below(20) == 0;
                self.answer(&job, if is_failed { "-NAK" } else { "+ACK" });
                answered.push(job.seq);
            }
            let worker = &mut self.workers[at];
            if let Some(job) = worker.buffer.pop_front_if(|_| worker.running.is_none()) {
                self.begin(at, job, has_faults);
            }
            if tick.is_multiple_of(5)
                && let Some((group, fx, now)) = self.servers.serving()
            {
                let (inbox, request) = (&self.workers[at].inbox, br#"{"batch":500,"expires":1000000000}"#);
                group.on_pull(ID, now, inbox.as_bytes(), request, fx);
            }
        }
        if has_faults && self.rng.below(60) == 0 {
            let closed = self.servers.leader().1.without_interest.clone();
            self.failed.extend(answered);
            self.servers.fail(&self.stream, &mut self.rng);
            self.servers.leader().1.without_interest = closed;
        }
        self.settle();
        self.servers.advance(TICK_NS);
        self.settle();
    }

    fn is_drained(&mut self) -> bool {
        let info = self
            .servers
            .serving()
            .and_then(|(group, _, now)| group.consumer_info(ID, now));
        info.is_some_and(|info| (info.num_pending, info.num_ack_pending) == (0, 0))
    }
}

fn run(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let outcome = std::panic::catch_unwind(|| {
            let mut model = Model::new(seed);
            (0..400).for_each(|_| model.step(true));
            let is_drained = (0..3000).any(|_| {
                model.step(false);
                model.is_drained()
            });
            assert!(is_drained, "the consumer stalls");
            for seq in 1..=model.published {
                let is_replaced = model.servers.leader().0.store().load(Seq(seq)).is_err();
                assert!(
                    model.processed.contains(&seq) || model.dead.contains(&seq) || is_replaced,
                    "{seq} is lost"
                );
            }
            if let Servers::Two(pair) = model.servers {
                pair.end();
            }
        });
        assert!(outcome.is_ok(), "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn workers_with_buffers_run_each_key_in_order() {
    run(0..24);
}

#[test]
fn workers_keep_the_order_with_cold_reads() {
    crate::group::tests::cold::at_random(|| run(0..8));
}

#[test]
#[ignore = "the long mode: 600 schedules take minutes"]
fn many_schedules_of_workers_keep_the_order() {
    run(24..600);
}
