//! Sixteen workers read a filled stream with 10,000 keys: without order, with order per key, with the two ways in which
//! nats-server's users get order, and beside a blocked key.

use std::iter::repeat_n;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::client::Client;
use super::{FILL_DEPTH, create_stream, join, noise, scramble, settled, spread, when_ready};
use crate::cases::{Case, Clock, Load, jetstream, ours_only, replicated};
use crate::meter::Sample;
use crate::server::Server;

const KEYS: u64 = 10_000;
const WORKERS: usize = 16;
const SIZE: usize = 128;
/// Messages that a worker asks for at a time. It keeps two such requests open.
const BATCH: usize = 32;
/// Messages in the stream for each millisecond of the run; fewer for consumers with one message in flight.
const MESSAGES_PER_MS: usize = 250;
const SERIAL_MESSAGES_PER_MS: usize = 50;
/// The subject of the key that is blocked.
const BLOCKED: &str = "S.0.blocked";
/// Tells a worker that the run is over.
const STOP: &str = "stop";

pub(in crate::cases) const CASES: &[Case] = &[
    jetstream("ordering/r1/unordered", |s, l| shared(s, l, None)),
    ours_only(jetstream("ordering/r1/by_subject", |s, l| {
        shared(s, l, Some("subject"))
    })),
    ours_only(jetstream("ordering/r1/by_tokens", |s, l| {
        shared(s, l, Some("tokens:3"))
    })),
    jetstream("ordering/r1/serial/1", |s, l| serial(s, l, 1)),
    jetstream("ordering/r1/serial/16", |s, l| serial(s, l, WORKERS)),
    replicated("ordering/r3/unordered", |s, l| shared(s, l, None)),
    ours_only(replicated("ordering/r3/by_subject", |s, l| {
        shared(s, l, Some("subject"))
    })),
    ours_only(replicated("ordering/r3/by_tokens", |s, l| {
        shared(s, l, Some("tokens:3"))
    })),
    replicated("ordering/r3/serial/1", |s, l| serial(s, l, 1)),
    replicated("ordering/r3/serial/16", |s, l| serial(s, l, WORKERS)),
    ours_only(jetstream("ordering/blocked/none", |s, l| {
        blocked(s, l, Backlog::Unread)
    })),
    ours_only(jetstream("ordering/blocked/waiting", |s, l| {
        blocked(s, l, Backlog::Waiting)
    })),
    ours_only(jetstream("ordering/blocked/mixed", |s, l| {
        blocked(s, l, Backlog::Mixed)
    })),
];

/// Where the messages of the blocked key are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Backlog {
    /// Before the consumer's start, so that nothing is blocked in a stream of the same size.
    Unread,
    /// Before those of the other keys. They are skipped before the measurement.
    Waiting,
    /// Among those of the other keys. They are skipped during the measurement.
    Mixed,
}

/// The subject of the n-th message: `S.<partition>.<key>`, with a random key.
fn subject(n: usize) -> String {
    let key = scramble(n as u64) % KEYS;
    format!("S.{}.{key}", key % WORKERS as u64)
}

fn message_count(load: &Load, per_ms: usize) -> Result<usize> {
    Ok(usize::try_from(load.span.as_millis())? * per_ms)
}

/// Creates the stream with a message on each of `subjects`. Returns the client that did so.
fn fill(server: &Server, mut subjects: impl Iterator<Item = String>) -> Result<Client> {
    let (mut client, body) = (Client::connect(server, 0, WORKERS)?, noise(SIZE));
    create_stream(server, &mut client, "S", &Value::Null)?;
    let first = subjects.next().context("no messages")?;
    when_ready(server, || client.request(&first, "Nats-Msg-Id: first", &body))?;
    client.publish_all(subjects, &body, FILL_DEPTH)?;
    Ok(client)
}

fn create_consumer(server: &Server, client: &mut Client, name: &str, mut config: Value) -> Result<()> {
    config["durable_name"] = name.into();
    config["ack_policy"] = "explicit".into();
    // An hour, so that a blocked key's message is not delivered again.
    config["ack_wait"] = 3_600_000_000_000_u64.into();
    let request = json!({"stream_name": "S", "config": config}).to_string();
    when_ready(server, || {
        client.api(&format!("CONSUMER.CREATE.S.{name}"), &request)
    })
}

fn ordered_by(key: &str) -> Value {
    json!({"metadata": {"natterjack.order_by": key}})
}

/// All workers share one consumer.
fn shared(server: &Server, load: &Load, order_by: Option<&str>) -> Result<Sample> {
    let count = message_count(load, MESSAGES_PER_MS)?;
    let mut client = fill(server, (0..count).map(subject))?;
    create_consumer(
        server,
        &mut client,
        "C",
        order_by.map_or_else(|| json!({}), ordered_by),
    )?;
    work(server, load, count, |_| "C".to_owned())
}

/// The keys are divided among `partitions` consumers with `max_ack_pending: 1`.
fn serial(server: &Server, load: &Load, partitions: usize) -> Result<Sample> {
    let count = message_count(load, SERIAL_MESSAGES_PER_MS)?;
    let mut client = fill(server, (0..count).map(subject))?;
    for n in 0..partitions {
        let mut config = json!({"max_ack_pending": 1});
        if partitions > 1 {
            config["filter_subject"] = format!("S.{n}.*").into();
        }
        create_consumer(server, &mut client, &format!("P{n}"), config)?;
    }
    work(server, load, count, |worker| format!("P{}", worker % partitions))
}

/// The stream also has `load.subjects` messages of one key, behind one that is never acknowledged.
fn blocked(server: &Server, load: &Load, backlog: Backlog) -> Result<Sample> {
    let (count, waiting) = (message_count(load, MESSAGES_PER_MS)?, load.subjects);
    let blocked_before = |n: usize| match (backlog, n) {
        (Backlog::Mixed, 0) => 1,
        (Backlog::Mixed, _) => waiting * n / count - waiting * (n - 1) / count,
        (_, 0) => 1 + waiting,
        _ => 0,
    };
    let subjects =
        (0..=count).flat_map(|n| repeat_n(BLOCKED.to_owned(), blocked_before(n)).chain([subject(n)]));
    let (mut client, mut config) = (fill(server, subjects)?, ordered_by("subject"));
    if backlog == Backlog::Unread {
        config["deliver_policy"] = "by_start_sequence".into();
        config["opt_start_seq"] = (waiting + 2).into();
    }
    create_consumer(server, &mut client, "C", config)?;
    if backlog != Backlog::Unread {
        client.pull(1)?;
        client.reply()?;
    }
    // The first message of another key.
    client.pull(1)?;
    client.next_confirmed()?;
    work(server, load, count, |_| "C".to_owned())
}

/// Each worker pulls from the consumer that `consumer_of` names and acknowledges, until `count` messages are done or the
/// time is up.
fn work(
    server: &Server,
    load: &Load,
    count: usize,
    consumer_of: impl Fn(usize) -> String + Sync,
) -> Result<Sample> {
    let mut workers = spread(server, WORKERS)?;
    for worker in &mut workers {
        let info = format!("CONSUMER.INFO.S.{}", consumer_of(worker.id));
        when_ready(server, || worker.api(&info, ""))?;
    }
    let (done, sample) = (AtomicUsize::new(0), OnceLock::new());
    let (meter, clock) = (settled(server, load), Clock::new(load));
    let run = |worker: &mut Client| {
        let consumer = consumer_of(worker.id);
        worker.pull_from(&consumer, BATCH)?;
        for n in 0_usize.. {
            if n.is_multiple_of(BATCH) {
                worker.pull_from(&consumer, BATCH)?;
            }
            if worker.next_acked(|body| Ok(body == STOP.as_bytes()))? {
                break;
            }
            let done = done.fetch_add(1, Ordering::Relaxed) + 1;
            if done >= count || clock.is_over() {
                sample.get_or_init(|| meter.stop(done as u64));
                (0..WORKERS).try_for_each(|other| worker.tell(other, STOP))?;
                return worker.flush();
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = workers
            .iter_mut()
            .map(|worker| scope.spawn(|| run(worker)))
            .collect();
        threads.into_iter().try_for_each(join)
    })?;
    sample.into_inner().context("no worker has finished")
}
