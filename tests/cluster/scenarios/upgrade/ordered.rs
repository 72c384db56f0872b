//! Workers of a consumer with order per key. They refuse some messages at first, which the later ones of that key must wait for.

use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::PullConsumer;
use futures_util::StreamExt as _;
use natterjack_tests::Outcome;
use natterjack_tests::patient::retry;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::numbered::{Arrivals, Publisher, Repeats, pause};
use crate::probes::call;
use crate::servers::Cluster;

pub(super) const STREAM: &str = "KEYED";
const CONSUMER: &str = "workers";
const KEYS: u64 = 5;
const WORKERS: usize = 3;
/// One message in this many gets a nak on its first delivery.
const NAK_EVERY: u64 = 13;
/// Longer than the time between two messages of a key, so that the next would overtake without order per key.
const NAK_DELAY: Duration = Duration::from_millis(300);
const PULL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Ordered {
    publisher: Publisher,
    _workers: JoinSet<()>,
    /// The processed messages of each key. Message `n` is number `n / KEYS` of key `n % KEYS`.
    keys: Vec<Arrivals>,
}

async fn pull(consumer: &PullConsumer, keys: &[Arrivals]) -> Outcome {
    let mut batch = consumer
        .batch()
        .max_messages(10)
        .expires(PULL_TIMEOUT)
        .messages()
        .await?;
    while let Some(message) = batch.next().await {
        let message = message?;
        let number: u64 = str::from_utf8(&message.payload)?.parse()?;
        if number.is_multiple_of(NAK_EVERY) && message.info()?.delivered == 1 {
            message.ack_with(AckKind::Nak(Some(NAK_DELAY))).await?;
        } else {
            keys[usize::try_from(number % KEYS)?].record(number / KEYS);
            message.ack().await?;
        }
    }
    Ok(())
}

async fn work(consumer: PullConsumer, keys: Vec<Arrivals>) {
    loop {
        let _pulled_again = timeout(PULL_TIMEOUT * 2, pull(&consumer, &keys)).await;
        pause().await;
    }
}

impl Ordered {
    pub(super) async fn begin(cluster: &Cluster) -> Outcome<Self> {
        let js = cluster.jetstream().await?;
        let stream = json!({"name": STREAM, "subjects": ["keyed.*"], "num_replicas": 3});
        call(&js, &format!("STREAM.CREATE.{STREAM}"), &stream).await?;
        let config = json!({
            "durable_name": CONSUMER,
            "ack_policy": "explicit",
            "ack_wait": 3_000_000_000_u64,
            "metadata": {"natterjack.order_by": "subject"},
        });
        let request = json!({"stream_name": STREAM, "config": config});
        call(&js, &format!("CONSUMER.CREATE.{STREAM}.{CONSUMER}"), &request).await?;
        let keys = Vec::from_iter((0..KEYS).map(|key| Arrivals::new(format!("key {key}"), Repeats::Latest)));
        let mut workers = JoinSet::new();
        for _ in 0..WORKERS {
            let js = cluster.jetstream().await?;
            let consumer = retry(CONSUMER, || js.get_consumer_from_stream(CONSUMER, STREAM)).await?;
            workers.spawn(work(consumer, keys.clone()));
        }
        Ok(Self {
            publisher: Publisher::to_stream(js, |n| (format!("keyed.{}", n % KEYS), n.to_string().into())),
            _workers: workers,
            keys,
        })
    }

    /// Waits until every key has got past a further nak.
    pub(super) async fn makes_progress(&self) -> Outcome {
        let counts: Vec<u64> = self.keys.iter().map(Arrivals::count).collect::<Outcome<_>>()?;
        for (key, count) in self.keys.iter().zip(counts) {
            key.reach(count + NAK_EVERY).await?;
        }
        Ok(())
    }

    pub(super) async fn end(self) -> Outcome<String> {
        let count = self.publisher.end().await?;
        for (key, arrivals) in (0..).zip(&self.keys) {
            arrivals.reach(count.saturating_sub(key).div_ceil(KEYS)).await?;
        }
        Ok(format!("{count} messages in order per key"))
    }
}
