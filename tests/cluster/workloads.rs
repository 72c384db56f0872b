//! A work queue, an interest stream and a stream with a source, kept busy during faults. Each acknowledged message must reach each
//! of its consumers, and the first two streams must end empty.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::message::PublishMessage;
use futures_util::StreamExt as _;
use natterjack_tests::patient::retry;
use natterjack_tests::{Outcome, eventually};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::check::RECOVERY_TIMEOUT;
use crate::operator::succeed;
use crate::servers::Cluster;

/// All streams, with their retention. The last one sources the one before.
pub(crate) const STREAMS: [(&str, &str); 4] = [
    ("QUEUE", "workqueue"),
    ("EVENTS", "interest"),
    ("ORIGIN", "limits"),
    ("COPY", "limits"),
];
/// Streams and names of the consumers.
const CONSUMERS: [(&str, &str); 4] = [("QUEUE", "c"), ("EVENTS", "c"), ("EVENTS", "d"), ("COPY", "c")];
const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
const PULL_TIMEOUT: Duration = Duration::from_secs(1);

/// Numbers of the messages that a consumer has got.
type Received = Arc<Mutex<BTreeSet<u64>>>;

pub(crate) struct Workloads {
    is_over: Arc<AtomicBool>,
    /// Returns the number of messages in each stream.
    publisher: JoinSet<u64>,
    consumers: JoinSet<()>,
    received: Vec<Received>,
}

async fn publish(js: Context, is_over: Arc<AtomicBool>) -> u64 {
    let (mut count, mut ticks) = (0, interval(PUBLISH_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !is_over.load(Ordering::Relaxed) {
        let message = PublishMessage::build()
            .message_id(format!("{count}"))
            .payload(format!("{count}").into());
        for (stream, _) in &STREAMS[..3] {
            let send = || async { js.send_publish(*stream, message.clone()).await?.await };
            ticks.tick().await;
            while send().await.is_err() {
                ticks.tick().await;
            }
        }
        count += 1;
    }
    count
}

async fn pull(consumer: &PullConsumer, received: &Received) -> Option<()> {
    let mut batch = consumer
        .batch()
        .max_messages(100)
        .expires(PULL_TIMEOUT)
        .messages()
        .await
        .ok()?;
    loop {
        let message = batch.next().await?.ok()?;
        let number = String::from_utf8_lossy(&message.payload)
            .parse()
            .unwrap_or(u64::MAX);
        received
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(number);
        message.ack().await.ok()?;
    }
}

async fn consume(consumer: PullConsumer, received: Received) {
    let mut ticks = interval(PUBLISH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let _pulled_again = timeout(PULL_TIMEOUT * 2, pull(&consumer, &received)).await;
    }
}

impl Workloads {
    pub(crate) async fn begin(cluster: &Cluster) -> Outcome<Self> {
        let js = cluster.jetstream().await?;
        for (name, retention) in STREAMS {
            let sources = Vec::from_iter((name == "COPY").then(|| json!({"name": "ORIGIN"})));
            let config = json!({"name": name, "retention": retention, "num_replicas": 3, "sources": sources});
            succeed(&js, &format!("STREAM.CREATE.{name}"), &config).await?;
        }
        let mut all = Self {
            is_over: Arc::default(),
            publisher: JoinSet::new(),
            consumers: JoinSet::new(),
            received: Vec::new(),
        };
        for (stream, name) in CONSUMERS {
            let config =
                json!({"durable_name": name, "ack_policy": "explicit", "ack_wait": 3_000_000_000_u64});
            succeed(
                &js,
                &format!("CONSUMER.CREATE.{stream}.{name}"),
                &json!({"stream_name": stream, "config": config}),
            )
            .await?;
            let received = Received::default();
            all.consumers.spawn(consume(
                retry(name, || js.get_consumer_from_stream(name, stream)).await?,
                Arc::clone(&received),
            ));
            all.received.push(received);
        }
        all.publisher.spawn(publish(js, Arc::clone(&all.is_over)));
        Ok(all)
    }

    pub(crate) async fn end(mut self, cluster: &Cluster) -> Outcome<String> {
        self.is_over.store(true, Ordering::Relaxed);
        let count = timeout(RECOVERY_TIMEOUT, self.publisher.join_next())
            .await?
            .ok_or("no publisher")??;
        for ((stream, name), received) in CONSUMERS.iter().zip(&self.received) {
            let has_all = || {
                received
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .iter()
                    .copied()
                    .eq(0..count)
            };
            eventually(
                &format!("{stream} > {name} has got all {count} messages"),
                RECOVERY_TIMEOUT,
                || async { Ok(has_all().then_some(())) },
            )
            .await?;
        }
        let js = cluster.jetstream().await?;
        for (name, retention) in STREAMS {
            let left = if retention == "limits" { count } else { 0 };
            eventually(
                &format!("{name} has taken {count} messages, and keeps {left}"),
                RECOVERY_TIMEOUT,
                || async {
                    let state =
                        succeed(&js, &format!("STREAM.INFO.{name}"), &json!({})).await?["state"].take();
                    Ok((state["messages"] == left && state["last_seq"] == count).then_some(()))
                },
            )
            .await?;
        }
        Ok(format!(
            "{count} messages each through a work queue, an interest stream and a source"
        ))
    }
}
