//! A linearizability check: clients put, update and get keys of a bucket during faults, and each key must behave like a single
//! register. The bucket's revisions give the order of writes, so the check is a single pass.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::kv;
use async_nats::jetstream::message::PublishMessage;
use data_encoding::BASE64;
use natterjack_tests::{Outcome, eventually};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::check::api;
use crate::servers::{Cluster, context};

const BUCKET: &str = "R";
const KEYS: usize = 4;
const CLIENTS: usize = 8;
/// Delay before a rejected request is repeated.
const PAUSE: Duration = Duration::from_millis(20);

/// An answered operation on one key.
#[derive(Debug, Clone)]
struct Done {
    begin: Instant,
    end: Instant,
    /// Revision that was written or read.
    revision: u64,
    value: String,
    /// Request of the client.
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Get,
    Put,
    /// A conditional write that expects this revision.
    Update(u64),
}

type History = BTreeMap<usize, Vec<Done>>;

/// Running clients.
pub(crate) struct Registers {
    history: Arc<Mutex<History>>,
    ends: watch::Sender<bool>,
    clients: Vec<JoinHandle<()>>,
}

/// Ends the clients of a failed scenario, which would connect to the next cluster.
impl Drop for Registers {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
    }
}

fn lock(history: &Mutex<History>) -> std::sync::MutexGuard<'_, History> {
    history.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

async fn get(js: &Context, key: usize) -> Outcome<(u64, String)> {
    let body = json!({ "last_by_subj": format!("$KV.{BUCKET}.{key}") });
    // Avoid a direct get, which any replica may answer. Only the leader answers this request.
    let answer = api(js, &format!("STREAM.MSG.GET.KV_{BUCKET}"), &body).await?;
    let message = &answer["message"];
    let revision = message["seq"].as_u64().ok_or("no message")?;
    let value = BASE64.decode(message["data"].as_str().unwrap_or_default().as_bytes())?;
    Ok((revision, String::from_utf8(value)?))
}

async fn write(js: &Context, key: usize, value: &str, expected: Option<u64>) -> Outcome<u64> {
    let mut message = PublishMessage::build().payload(value.to_owned().into());
    if let Some(expected) = expected {
        message = message.expected_last_subject_sequence(expected);
    }
    let ack = js.send_publish(format!("$KV.{BUCKET}.{key}"), message).await?;
    Ok(ack.await?.sequence)
}

async fn client(js: Context, me: usize, history: Arc<Mutex<History>>, mut ends: watch::Receiver<bool>) {
    let mut seen = [0; KEYS];
    for n in 0_usize.. {
        if *ends.borrow() {
            return;
        }
        let (key, begin) = ((n / 3 + me) % KEYS, Instant::now());
        let value = format!("{me}-{n}");
        let (kind, done) = match n % 3 {
            0 => (Kind::Get, get(&js, key).await),
            1 => (
                Kind::Update(seen[key]),
                write(&js, key, &value, Some(seen[key])).await.map(|r| (r, value)),
            ),
            _ => (Kind::Put, write(&js, key, &value, None).await.map(|r| (r, value))),
        };
        let Ok((revision, value)) = done else {
            // The outcome is unknown.
            let _ends = tokio::time::timeout(PAUSE, ends.wait_for(|ends| *ends)).await;
            continue;
        };
        seen[key] = revision;
        let end = Instant::now();
        lock(&history).entry(key).or_default().push(Done {
            begin,
            end,
            revision,
            value,
            kind,
        });
    }
}

impl Registers {
    pub(crate) async fn begin(cluster: &Cluster) -> Outcome<Self> {
        let js = cluster.jetstream().await?;
        let config = kv::Config {
            bucket: BUCKET.into(),
            num_replicas: 3,
            ..kv::Config::default()
        };
        eventually("the bucket is made", Duration::from_secs(30), || async {
            Ok(js.create_key_value(config.clone()).await.ok())
        })
        .await?;
        let (history, ends) = (Arc::default(), watch::Sender::new(false));
        let mut clients = Vec::new();
        for me in 0..CLIENTS {
            let js = context(cluster.client().await?);
            clients.push(tokio::spawn(client(
                js,
                me,
                Arc::clone(&history),
                ends.subscribe(),
            )));
        }
        Ok(Self {
            history,
            ends,
            clients,
        })
    }

    /// Stops the clients and checks their histories.
    ///
    /// # Errors
    /// The first key whose history is not linearizable.
    pub(crate) async fn end(mut self) -> Outcome<String> {
        self.ends.send_replace(true);
        for client in &mut self.clients {
            client.await?;
        }
        let history = std::mem::take(&mut *lock(&self.history));
        let mut counts = [0; 3];
        for (key, done) in &history {
            check(done).map_err(|why| format!("key {key} is not linearizable: {why}"))?;
            for one in done {
                counts[match one.kind {
                    Kind::Get => 0,
                    Kind::Put => 1,
                    Kind::Update(_) => 2,
                }] += 1;
            }
        }
        let [gets, puts, updates] = counts;
        if gets.min(puts).min(updates) == 0 {
            return Err("the clients did nothing".into());
        }
        Ok(format!(
            "{gets} gets, {puts} puts and {updates} updates are linearizable"
        ))
    }
}

/// Checks all completed operations on one key.
fn check(done: &[Done]) -> Result<(), String> {
    let mut values: BTreeMap<u64, &str> = BTreeMap::new();
    for one in done {
        let known = values.entry(one.revision).or_insert(&one.value);
        if *known != one.value {
            return Err(format!("revision {} is {known} and {}", one.revision, one.value));
        }
    }
    for one in done {
        let Kind::Update(expected) = one.kind else {
            continue;
        };
        if let Some((between, _)) = values.range(expected + 1..one.revision).next() {
            return Err(format!(
                "{} was written as {} behind {expected}, though {between} was there",
                one.value, one.revision
            ));
        }
    }
    // An operation that starts after another has ended sees that revision or a later one; a write creates a later one.
    let mut ended: Vec<&Done> = done.iter().collect();
    ended.sort_by_key(|one| one.end);
    let mut begun: Vec<&Done> = done.iter().collect();
    begun.sort_by_key(|one| one.begin);
    let (mut next, mut last) = (0, None::<&Done>);
    for one in begun {
        while ended.get(next).is_some_and(|before| before.end < one.begin) {
            if last.is_none_or(|last| last.revision < ended[next].revision) {
                last = Some(ended[next]);
            }
            next += 1;
        }
        let Some(last) = last else { continue };
        let is_late = one.revision < last.revision || one.revision == last.revision && one.kind != Kind::Get;
        if is_late {
            return Err(format!(
                "{:?} gave revision {}, {:.3} s after {:?} had given {}",
                one.kind,
                one.revision,
                (one.begin - last.end).as_secs_f64(),
                last.kind,
                last.revision
            ));
        }
    }
    Ok(())
}
