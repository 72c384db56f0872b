//! Order per key and dead letters with unchanged official clients, while leaders are killed.
//!
//! A worker of `tests/clients` gets a server's URL, and pulls from the consumer `workers` of `EVENTS` until its standard
//! input closes. The first word of a payload is its fate: `term` is terminated, `fail` always gets a nak, `retry` gets
//! one on its first delivery, and the rest an ack. Before it answers, the worker prints `LANGUAGE SEQUENCE done|failed`.
//! All workers append to one file, which puts their deliveries into one order.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use async_nats::jetstream::Context;
use async_nats::jetstream::message::PublishMessage;
use futures_util::future::try_join_all;
use natterjack_tests::patient::retry;
use natterjack_tests::{Outcome, eventually};
use rustix::process::Signal;
use serde_json::json;

use crate::check::RECOVERY_TIMEOUT;
use crate::probes::{self, call};
use crate::servers::Cluster;

const LANGUAGES: [&str; 2] = ["go", "python"];
const KEYS: usize = 7;
/// Messages that are published before each kill. A key gets more than the server remembers by sequence.
const ROUND_MESSAGES: usize = 200;
const CONSUMER_INFO: &str = "CONSUMER.INFO.EVENTS.workers";
/// The API calls that name the leaders to kill, in turn.
const VICTIMS: [&str; 3] = [CONSUMER_INFO, "STREAM.INFO.DEAD", "STREAM.INFO.EVENTS"];

/// A published message.
struct Event {
    key: usize,
    payload: String,
}

impl Event {
    fn new(n: usize) -> Self {
        let fate = match n % 20 {
            3 => "term",
            11 => "fail",
            6 | 17 => "retry",
            _ => "ack",
        };
        Self {
            key: n % KEYS,
            payload: format!("{fate} {n}"),
        }
    }
}

/// Published messages by stream sequence.
type Events = BTreeMap<u64, Event>;

/// A line of a worker.
struct Delivery {
    language: String,
    seq: u64,
    is_done: bool,
}

/// The worker processes, and the file with their output.
struct Workers {
    processes: Vec<Child>,
    output: PathBuf,
}

impl Workers {
    fn start(cluster: &Cluster) -> Outcome<Self> {
        let mut workers = Self {
            processes: Vec::new(),
            output: cluster.folder().join("deliveries"),
        };
        for (n, language) in LANGUAGES.iter().enumerate() {
            let output = File::options().append(true).create(true).open(&workers.output)?;
            let mut command = worker(language).ok_or("the worker is not installed")?;
            command.arg(cluster.url(n)).stdin(Stdio::piped()).stdout(output);
            workers.processes.push(command.spawn()?);
        }
        Ok(workers)
    }

    /// Waits until a worker has had a message after `seq`.
    async fn pass(&self, seq: u64) -> Outcome {
        eventually("the workers go on", RECOVERY_TIMEOUT, || async {
            let deliveries = read_deliveries(&self.output)?;
            Ok(deliveries.iter().any(|delivery| delivery.seq > seq).then_some(()))
        })
        .await
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _gone = process.kill();
            let _gone = process.wait();
        }
    }
}

fn worker(language: &str) -> Option<std::process::Command> {
    probes::command(&format!("{language}_worker"))
}

fn read_deliveries(path: &Path) -> Outcome<Vec<Delivery>> {
    let parse = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [language, seq, outcome] => Ok(Delivery {
            language: language.to_owned(),
            seq: seq.parse()?,
            is_done: outcome == "done",
        }),
        _ => Err(format!("a worker printed {line:?}").into()),
    };
    let text = std::fs::read_to_string(path)?;
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(parse).collect()
}

async fn create_assets(js: &Context) -> Outcome {
    for (name, subjects) in [("EVENTS", "events.>"), ("DEAD", "dead")] {
        let stream = json!({ "name": name, "subjects": [subjects], "num_replicas": 3 });
        call(js, &format!("STREAM.CREATE.{name}"), &stream).await?;
    }
    let config = json!({
        "durable_name": "workers",
        "ack_policy": "explicit",
        "ack_wait": 2_000_000_000,
        "max_deliver": 4,
        "metadata": { "natterjack.order_by": "tokens:2", "natterjack.dead_letter": "dead" },
    });
    let request = json!({ "stream_name": "EVENTS", "config": config });
    call(js, "CONSUMER.CREATE.EVENTS.workers", &request).await?;
    Ok(())
}

/// Publishes the n-th message, and returns it with its sequence.
async fn publish(js: &Context, n: usize) -> Outcome<(u64, Event)> {
    let event = Event::new(n);
    let seq = eventually("an event is stored", RECOVERY_TIMEOUT, || async {
        let message = PublishMessage::build()
            .message_id(n.to_string())
            .payload(event.payload.clone().into());
        let Ok(ack) = js
            .send_publish(format!("events.{}.{}", event.key, n % 3), message)
            .await
        else {
            return Ok(None);
        };
        Ok(ack.await.ok().map(|ack| ack.sequence))
    })
    .await?;
    Ok((seq, event))
}

/// The server that the answer to `info` names as the leader.
async fn leader(cluster: &Cluster, js: &Context, info: &str) -> Outcome<usize> {
    eventually(&format!("a leader in {info}"), RECOVERY_TIMEOUT, || async {
        let answer = call(js, info, &json!({})).await?;
        let named = answer["cluster"]["leader"]
            .as_str()
            .and_then(|name| cluster.find(name).ok());
        Ok(named.filter(|n| cluster.nodes[*n].process.is_some()))
    })
    .await
}

/// The original's sequence and the payload of each dead letter.
async fn dead_letters(js: &Context) -> Outcome<Vec<(u64, String)>> {
    let stream = retry("the dead letters", || js.get_stream("DEAD")).await?;
    let mut letters = Vec::new();
    for seq in 1..=stream.cached_info().state.last_sequence {
        let letter = retry("a dead letter", || stream.get_raw_message(seq)).await?;
        let original = letter.headers.get("Natterjack-Dead-Letter-Sequence");
        let original = original
            .ok_or("a dead letter has no sequence")?
            .as_str()
            .parse()?;
        letters.push((original, String::from_utf8(letter.payload.to_vec())?));
    }
    Ok(letters)
}

/// Checks that no key went back to an earlier message. It may repeat its latest one.
fn check_order(events: &Events, deliveries: &[Delivery]) -> Outcome {
    let mut latest = [0; KEYS];
    for Delivery { seq, .. } in deliveries {
        let key = events
            .get(seq)
            .ok_or_else(|| format!("{seq} was never published"))?
            .key;
        let before = std::mem::replace(&mut latest[key], *seq);
        if before > *seq {
            return Err(format!("key {key} is out of order: {seq} was delivered after {before}").into());
        }
    }
    Ok(())
}

/// Checks that each message is processed or a dead letter, and that none has two dead letters.
fn check_outcomes(events: &Events, deliveries: &[Delivery], letters: &[(u64, String)]) -> Outcome {
    let mut dead = BTreeSet::new();
    for (seq, payload) in letters {
        if events.get(seq).is_none_or(|event| event.payload != *payload) {
            return Err(format!("the dead letter of {seq} has the payload {payload:?}").into());
        }
        if !dead.insert(*seq) {
            return Err(format!("{seq} has two dead letters").into());
        }
    }
    let done: BTreeSet<u64> = deliveries.iter().filter(|d| d.is_done).map(|d| d.seq).collect();
    match events
        .keys()
        .find(|seq| !done.contains(seq) && !dead.contains(seq))
    {
        Some(seq) => Err(format!("{seq} is neither processed nor a dead letter").into()),
        None => Ok(()),
    }
}

pub(crate) async fn run(cluster: &mut Cluster) -> Outcome<String> {
    if LANGUAGES.iter().any(|language| worker(language).is_none()) {
        return Ok("left out: it takes Go and Python".into());
    }
    cluster.start_all().await?;
    let js = cluster.jetstream().await?;
    create_assets(&js).await?;
    let (workers, mut events) = (Workers::start(cluster)?, Events::new());
    for victim in VICTIMS {
        let (n, first) = (leader(cluster, &js, victim).await?, events.len());
        let round = (first..first + ROUND_MESSAGES).map(|n| publish(&js, n));
        events.extend(try_join_all(round).await?);
        workers.pass((first + ROUND_MESSAGES / 5) as u64).await?;
        cluster.signal(n, Signal::KILL)?;
        // The work must go on after an election, not by the server's return.
        workers.pass((first + ROUND_MESSAGES * 4 / 5) as u64).await?;
        leader(cluster, &js, victim).await?;
        cluster.start(n)?;
        cluster.await_health(n).await?;
        check_order(&events, &read_deliveries(&workers.output)?)?;
    }
    eventually("all messages are settled", RECOVERY_TIMEOUT, || async {
        let info = call(&js, CONSUMER_INFO, &json!({})).await?;
        let is_settled = info["ack_floor"]["stream_seq"] == events.len();
        Ok((is_settled && info["num_pending"] == 0 && info["num_ack_pending"] == 0).then_some(()))
    })
    .await?;
    let (deliveries, letters) = (read_deliveries(&workers.output)?, dead_letters(&js).await?);
    check_order(&events, &deliveries)?;
    check_outcomes(&events, &deliveries, &letters)?;
    let shares = LANGUAGES.map(|language| deliveries.iter().filter(|d| d.language == language).count());
    if shares.contains(&0) {
        return Err(format!("{LANGUAGES:?} got {shares:?} deliveries").into());
    }
    let (messages, dead, [go, python]) = (events.len(), letters.len(), shares);
    Ok(format!(
        "{messages} messages in order per key, {dead} dead letters once each; {go} deliveries to Go, {python} to Python"
    ))
}
