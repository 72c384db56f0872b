//! Clients that publish and consume during faults, and record every answer.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_nats::Client;
use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::message::PublishMessage;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use natterjack_tests::Outcome;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::environment::production::{answer_timeout, slowdown};
use crate::servers::{Cluster, context};

/// Clients that publish one message after the other, each until it is acknowledged.
const PUBLISHERS: usize = 12;
/// Name of the stream.
pub(crate) const STREAM: &str = "S";
/// Name of the consumer.
pub(crate) const CONSUMER: &str = "worker";

/// The replies that the clients received.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    /// Payloads of acknowledged messages, by sequence.
    pub(crate) acknowledged: BTreeMap<u64, String>,
    /// Acknowledgements of messages that were published again.
    pub(crate) duplicates: u64,
    /// Publishes that got no reply and were repeated.
    pub(crate) retries: u64,
    begin: Option<Instant>,
    /// Times of acknowledgements since the beginning.
    last: Option<Instant>,
    /// The longest time without an ack, and when it ended.
    gaps: Vec<(Instant, Duration)>,
    /// How often each message was delivered.
    pub(crate) delivered: HashMap<u64, u32>,
    /// Messages whose own acknowledgement was confirmed.
    pub(crate) confirmed: BTreeSet<u64>,
    /// Messages delivered again after that.
    pub(crate) redelivered: Vec<u64>,
    /// The delivery history of each message.
    history: HashMap<u64, Vec<String>>,
    /// Pairs of messages that were acknowledged with the same sequence.
    pub(crate) clashes: Vec<String>,
    /// Report on acknowledged messages that never reached the consumer.
    pub(crate) undelivered: Option<String>,
}

/// Delay before a rejected message is published again.
const PAUSE: Duration = Duration::from_millis(20);
/// Shorter gaps are attributed to the disk.
const GAP: Duration = Duration::from_millis(100);

impl Replies {
    fn note(&mut self, seq: u64, what: &str) {
        let since = self.begin.get_or_insert_with(Instant::now).elapsed();
        let line = format!("{:.3} s {what}", since.as_secs_f64());
        self.history.entry(seq).or_default().push(line);
    }

    /// The history of message `seq`, for a failure report.
    pub(crate) fn history(&self, seq: u64) -> String {
        self.history
            .get(&seq)
            .map_or_else(String::new, |lines| lines.join("; "))
    }

    fn acknowledge(&mut self, seq: u64, payload: &str, duplicate: bool) {
        let now = Instant::now();
        let since = self.last.replace(now).map_or(Duration::ZERO, |last| now - last);
        if since > GAP {
            self.gaps.push((now, since));
        }
        self.duplicates += u64::from(duplicate);
        let before = self.acknowledged.insert(seq, payload.to_owned());
        if let Some(before) = before.filter(|before| before != payload) {
            self.clashes
                .push(format!("{before} and {payload} were both said to be {seq}"));
        }
    }
}

static LOADS: AtomicU32 = AtomicU32::new(0);

/// Running clients.
#[derive(Debug)]
pub(crate) struct Load {
    told: Arc<Mutex<Replies>>,
    ends: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    /// Number of this load, which its message ids begin with.
    number: u32,
    consumer: JoinHandle<()>,
    consumed: watch::Sender<bool>,
}

/// Stops the clients of a failed scenario, which would otherwise connect to the next cluster and consume its messages.
impl Drop for Load {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.consumer.abort();
    }
}

fn lock(told: &Mutex<Replies>) -> std::sync::MutexGuard<'_, Replies> {
    told.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Publishes messages one after the other, each again until it is acknowledged.
async fn publish(
    js: Context,
    load: u32,
    writer: usize,
    told: Arc<Mutex<Replies>>,
    mut ends: watch::Receiver<bool>,
) {
    for n in 0u64.. {
        let payload = format!("{load}-{writer}-{n}");
        loop {
            let answer = match js.send_publish(format!("s.{writer}"), message(&payload)).await {
                Ok(answer) => answer.await,
                Err(error) => Err(error),
            };
            if let Ok(ack) = answer {
                lock(&told).acknowledge(ack.sequence, &payload, ack.duplicate);
                break;
            }
            lock(&told).retries += 1;
            // Rejections are immediate, so retrying without a delay would add load.
            if timeout(PAUSE, ends.wait_for(|ends| *ends)).await.is_ok() {
                // Whether this message is stored is not known.
                return;
            }
        }
        if *ends.borrow() {
            return;
        }
    }
}

fn message(payload: &str) -> PublishMessage {
    PublishMessage::build()
        .message_id(payload)
        .payload(payload.to_owned().into())
}

async fn consume(client: Client, told: Arc<Mutex<Replies>>, ends: watch::Receiver<bool>) {
    while !*ends.borrow() {
        let _again = consume_some(&client, &told, &ends).await;
    }
}

async fn consume_some(client: &Client, told: &Mutex<Replies>, ends: &watch::Receiver<bool>) -> Outcome {
    let consumer: async_nats::jetstream::consumer::Consumer<pull::Config> = context(client.clone())
        .get_consumer_from_stream(CONSUMER, STREAM)
        .await?;
    while !*ends.borrow() {
        let batch = consumer
            .fetch()
            .max_messages(100)
            .expires(Duration::from_millis(500));
        let mut messages = batch.messages().await?;
        let mut replies = Vec::new();
        while let Some(message) = messages.next().await {
            let message = message?;
            let info = message.info().map_err(|e| e.to_string())?;
            let seq = info.stream_sequence;
            let delivery = format!("delivery {} as {}", info.delivered, info.consumer_sequence);
            let mut told = lock(told);
            told.note(seq, &delivery);
            *told.delivered.entry(seq).or_default() += 1;
            if told.confirmed.contains(&seq) {
                told.redelivered.push(seq);
            }
            replies.push((seq, message.reply.clone().ok_or("no reply subject")?));
        }
        // Acknowledge concurrently, to keep up with the publishers.
        let acks = replies.into_iter().map(|(seq, reply)| async move {
            // `double_ack` mistakes "no responders" for a confirmation.
            let confirmed = timeout(answer_timeout(), client.request(reply, "+ACK".into())).await;
            let is_confirmed = matches!(confirmed, Ok(Ok(_)));
            let mut told = lock(told);
            told.note(
                seq,
                if is_confirmed {
                    "confirmed"
                } else {
                    "not confirmed"
                },
            );
            if is_confirmed {
                told.confirmed.insert(seq);
            }
        });
        join_all(acks).await;
    }
    Ok(())
}

impl Load {
    /// Makes a stream and a consumer with `replicas`, and starts the clients.
    pub(crate) async fn begin(cluster: &Cluster, replicas: usize) -> Outcome<Self> {
        let js = cluster.jetstream().await?;
        create(&js, replicas).await?;
        let told = Arc::default();
        // Message ids are unique per load, since a cluster may see several loads in turn.
        let load = LOADS.fetch_add(1, Ordering::Relaxed);
        let (ends, consumed) = (watch::Sender::new(false), watch::Sender::new(false));
        let mut tasks = Vec::new();
        for writer in 0..PUBLISHERS {
            let js = context(cluster.client().await?);
            tasks.push(tokio::spawn(publish(
                js,
                load,
                writer,
                Arc::clone(&told),
                ends.subscribe(),
            )));
        }
        let client = cluster.client().await?;
        let consumer = tokio::spawn(consume(client, Arc::clone(&told), consumed.subscribe()));
        let load = Self {
            told,
            ends,
            tasks,
            number: load,
            consumer,
            consumed,
        };
        load.makes_progress(Duration::from_secs(20)).await?;
        Ok(load)
    }

    fn count(&self) -> usize {
        lock(&self.told).acknowledged.len()
    }

    /// Adds one publisher per server that never reconnects to another. After restarts the other publishers end up on the server
    /// with the longest uptime, and partitioning that one would stop them all.
    pub(crate) async fn add_residents(&mut self, cluster: &Cluster) -> Outcome {
        for n in 0..cluster.nodes.len() {
            let js = context(cluster.client_of(n).await?);
            let (told, ends) = (Arc::clone(&self.told), self.ends.subscribe());
            let publisher = publish(js, self.number, PUBLISHERS + n, told, ends);
            self.tasks.push(tokio::spawn(publisher));
        }
        Ok(())
    }

    /// Waits for a hundred more acknowledged messages.
    pub(crate) async fn makes_progress(&self, limit: Duration) -> Outcome {
        let begin = self.count();
        natterjack_tests::eventually("publishing goes on", limit * slowdown(), || async {
            Ok((self.count() >= begin + 100).then_some(()))
        })
        .await
    }

    /// Waits for five hundred more confirmed acks of the consumer.
    pub(crate) async fn consumes(&self, limit: Duration) -> Outcome {
        let count = || lock(&self.told).confirmed.len();
        let begin = count();
        natterjack_tests::eventually("consuming goes on", limit * slowdown(), || async {
            Ok((count() >= begin + 500).then_some(()))
        })
        .await
    }

    /// The longest time since `from` in which no message was acknowledged, in seconds.
    pub(crate) fn longest_gap(&self, from: Instant) -> f64 {
        let told = lock(&self.told);
        let gaps = told.gaps.iter().filter(|(end, _)| *end > from);
        let still = told.last.map_or(Duration::ZERO, |last| last.elapsed());
        let longest = gaps.map(|(_, gap)| *gap).max().unwrap_or_default();
        longest.max(still).as_secs_f64()
    }

    /// Stops the publishers, lets the consumer finish, and returns the recorded replies.
    pub(crate) async fn end(mut self, limit: Duration) -> Outcome<Replies> {
        self.ends.send_replace(true);
        for task in &mut self.tasks {
            task.await?;
        }
        let missing = || {
            let told = lock(&self.told);
            let all = told.acknowledged.keys();
            let missing = all.filter(|seq| !told.delivered.contains_key(seq));
            missing.copied().collect::<Vec<u64>>()
        };
        // Scanning all messages on every poll would starve the consumer of the lock.
        let awaited = RefCell::new(VecDeque::from(missing()));
        let finished = natterjack_tests::eventually("the consumer has all messages", limit, || async {
            let (told, mut awaited) = (lock(&self.told), awaited.borrow_mut());
            while awaited
                .pop_front_if(|seq| told.delivered.contains_key(seq))
                .is_some()
            {}
            Ok(awaited.is_empty().then_some(()))
        })
        .await;
        self.consumed.send_replace(true);
        (&mut self.consumer).await?;
        let undelivered = finished.err().map(|error| {
            let missing = missing();
            format!("{error}: it lacks {}, first {:?}", missing.len(), missing.first())
        });
        let told = std::mem::take(&mut *lock(&self.told));
        Ok(Replies { undelivered, ..told })
    }
}

/// Creates the stream and its consumer, retrying while the cluster forms.
pub(crate) async fn create(js: &Context, replicas: usize) -> Outcome {
    let config = async_nats::jetstream::stream::Config {
        name: STREAM.into(),
        subjects: vec!["s.>".into()],
        num_replicas: replicas,
        ..Default::default()
    };
    let limit = Duration::from_secs(30) * slowdown();
    natterjack_tests::eventually("the stream is made", limit, || async {
        Ok(js.get_or_create_stream(config.clone()).await.ok())
    })
    .await?;
    let config = pull::Config {
        durable_name: Some(CONSUMER.into()),
        ack_policy: AckPolicy::Explicit,
        ack_wait: Duration::from_secs(5) * slowdown(),
        max_ack_pending: 1000,
        ..Default::default()
    };
    natterjack_tests::eventually("the consumer is made", limit, || async {
        Ok(js.create_consumer_on_stream(config.clone(), STREAM).await.ok())
    })
    .await?;
    Ok(())
}
