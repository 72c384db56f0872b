//! Order per key and dead letters with unchanged official clients, while leaders are killed.
//!
//! A worker of `tests/clients` gets the servers' URLs, and reads the consumer `workers` of `EVENTS` with its client's
//! defaults until its standard input closes. The first word of a payload is its fate: `slow` takes 200 ms, `retry` gets a
//! nak on its first delivery, `crash` ends the worker, and the rest get an ack at once. A worker prints
//! `LANGUAGE SEQUENCE begun` when it begins, and `done` or `failed` likewise before it answers. All workers append to one
//! file, which puts their work into one order.

use std::cell::RefCell;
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

const LANGUAGES: [&str; 3] = ["go", "python", "node"];
const KEYS: usize = 47;
/// The message that crashes its workers.
const CRASHING: usize = 105;
/// Messages that are published before each kill.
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
            _ if n == CRASHING => "crash",
            3 | 7 | 11 | 15 | 19 => "slow",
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
    step: String,
}

/// The worker processes, and the file with their output.
struct Workers {
    processes: RefCell<Vec<Child>>,
    urls: String,
    output: PathBuf,
}

impl Workers {
    fn start(cluster: &Cluster) -> Outcome<Self> {
        let urls: Vec<String> = (0..cluster.nodes.len()).map(|n| cluster.url(n)).collect();
        let workers = Self {
            processes: RefCell::default(),
            urls: urls.join(","),
            output: cluster.folder().join("deliveries"),
        };
        for language in LANGUAGES {
            let process = workers.spawn(language)?;
            workers.processes.borrow_mut().push(process);
        }
        Ok(workers)
    }

    fn spawn(&self, language: &str) -> Outcome<Child> {
        let output = File::options().append(true).create(true).open(&self.output)?;
        let mut command = worker(language).ok_or("the worker is not installed")?;
        Ok(command
            .arg(&self.urls)
            .stdin(Stdio::piped())
            .stdout(output)
            .spawn()?)
    }

    /// Starts the workers that have crashed again.
    fn supervise(&self) -> Outcome {
        for (process, language) in self.processes.borrow_mut().iter_mut().zip(LANGUAGES) {
            if process.try_wait()?.is_some() {
                *process = self.spawn(language)?;
            }
        }
        Ok(())
    }

    /// Waits until a worker has had a message after `seq`.
    async fn pass(&self, seq: u64) -> Outcome {
        eventually("the workers go on", RECOVERY_TIMEOUT, || async {
            self.supervise()?;
            let deliveries = read_deliveries(&self.output)?;
            Ok(deliveries.iter().any(|delivery| delivery.seq > seq).then_some(()))
        })
        .await
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for process in self.processes.get_mut() {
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
        [language, seq, step] => Ok(Delivery {
            language: language.to_owned(),
            seq: seq.parse()?,
            step: step.to_owned(),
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

/// Checks that one worker at a time ran a key, and that no key went back. It may repeat its latest message.
fn check_order(events: &Events, deliveries: &[Delivery]) -> Outcome {
    let mut latest = [(0, false); KEYS];
    for Delivery { seq, step, .. } in deliveries {
        let key = events
            .get(seq)
            .ok_or_else(|| format!("{seq} was never published"))?
            .key;
        let is_begun = step == "begun";
        let (before, was_running) = std::mem::replace(&mut latest[key], (*seq, is_begun));
        if before > *seq {
            return Err(format!("key {key} is out of order: {seq} ran after {before}").into());
        } else if is_begun && was_running {
            return Err(format!("key {key} ran {seq} beside {before}").into());
        }
    }
    Ok(())
}

/// Checks that the crashing message has one dead letter, and that all others are processed.
fn check_outcomes(events: &Events, deliveries: &[Delivery], letters: &[(u64, String)]) -> Outcome {
    let done: BTreeSet<u64> = deliveries
        .iter()
        .filter(|d| d.step == "done")
        .map(|d| d.seq)
        .collect();
    let undone = events.iter().filter(|(seq, _)| !done.contains(seq));
    let undone: Vec<_> = undone.map(|(seq, event)| (*seq, event.payload.clone())).collect();
    if undone.len() != 1 || undone != letters {
        return Err(format!("unprocessed are {undone:?}, and dead {letters:?}").into());
    }
    Ok(())
}

pub(crate) async fn run(cluster: &mut Cluster) -> Outcome<String> {
    if LANGUAGES.iter().any(|language| worker(language).is_none()) {
        return Ok("left out: it takes Go, Python and Node.js".into());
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
        workers.supervise()?;
        let info = call(&js, CONSUMER_INFO, &json!({})).await?;
        let is_settled = info["ack_floor"]["stream_seq"] == events.len();
        Ok((is_settled && info["num_pending"] == 0 && info["num_ack_pending"] == 0).then_some(()))
    })
    .await?;
    let (deliveries, letters) = (read_deliveries(&workers.output)?, dead_letters(&js).await?);
    check_order(&events, &deliveries)?;
    check_outcomes(&events, &deliveries, &letters)?;
    let shares = LANGUAGES.map(|language| {
        deliveries
            .iter()
            .filter(|d| d.language == language && d.step == "begun")
            .count()
    });
    if shares.contains(&0) {
        return Err(format!("{LANGUAGES:?} got {shares:?} deliveries").into());
    }
    let (messages, [go, python, node]) = (events.len(), shares);
    Ok(format!(
        "{messages} messages in order per key, and only the crashing one dead; Go ran {go}, Python {python}, JavaScript {node}"
    ))
}
