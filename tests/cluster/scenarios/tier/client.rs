//! The scenario's application: async-nats at its defaults, which checks everything that it reads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::consumer::{PullConsumer, pull, push};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{self, DirectGetErrorKind, RawMessageErrorKind};
use async_nats::jetstream::{self, Context, kv};
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _};
use natterjack_tests::patient::{self, retry};
use natterjack_tests::{Outcome, within};
use serde_json::{Value, json};

use crate::check::RECOVERY_TIMEOUT;
use crate::load::{CONSUMER, STREAM};
use crate::servers::Cluster;

pub(super) const MESSAGE_BYTES: usize = 64 << 10;
pub(super) const KV_STREAM: &str = "KV_settings";
const KV_BUCKET: &str = "settings";
const KEYS: usize = 50;
const IN_FLIGHT: usize = 32;
/// Delay before a rejected message is published again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The consumer acknowledges this many messages, except for one.
const CONSUMED: u64 = 100;
const UNACKNOWLEDGED: u64 = 90;

/// What the servers have acknowledged, and how far the current work has come.
#[derive(Default)]
pub(super) struct Ledger {
    /// The number in each message, by its sequence.
    numbers: RefCell<BTreeMap<u64, u64>>,
    /// Messages written or replayed since it was last reset.
    pub(super) progress: Cell<u64>,
    /// Publishes that the storage limit has refused.
    pub(super) refusals: Cell<u64>,
}

fn payload(number: u64) -> Bytes {
    number.to_le_bytes().repeat(MESSAGE_BYTES / 8).into()
}

fn subject(number: u64) -> String {
    format!("s.{}", number % 100)
}

/// The value that a key ends with.
fn value(key: usize) -> Option<Bytes> {
    (!key.is_multiple_of(10)).then(|| format!("second {key}").repeat(20).into())
}

impl Ledger {
    pub(super) fn last_seq(&self) -> u64 {
        self.numbers.borrow().last_key_value().map_or(0, |(seq, _)| *seq)
    }

    fn check(&self, seq: u64, found_subject: &str, found: &Bytes) -> Outcome {
        match self.numbers.borrow().get(&seq) {
            Some(number) if subject(*number) == found_subject && payload(*number) == *found => Ok(()),
            Some(_) => Err(format!("message {seq} differs from the acknowledged one").into()),
            None => Err(format!("message {seq} was never acknowledged").into()),
        }
    }
}

pub(super) struct Application<'a> {
    client: Client,
    pub(super) js: Context,
    stream: stream::Stream,
    kv: kv::Store,
    pub(super) ledger: &'a Ledger,
}

/// Creates the stream with its consumer, and the bucket with its keys. A policy gives the bucket its tier.
pub(super) async fn create(cluster: &Cluster, local_bytes: u64) -> Outcome {
    let js = cluster.jetstream().await?;
    let settings = [
        ("tier", "cold".to_owned()),
        ("local_bytes", local_bytes.to_string()),
    ];
    let config = stream::Config {
        name: STREAM.into(),
        subjects: vec!["s.>".into()],
        num_replicas: 3,
        allow_direct: true,
        metadata: settings
            .map(|(key, value)| (format!("natterjack.{key}"), value))
            .into(),
        ..Default::default()
    };
    retry("the stream", || js.create_stream(config.clone())).await?;
    let config = pull::Config {
        durable_name: Some(CONSUMER.into()),
        ack_wait: Duration::from_secs(3600),
        ..Default::default()
    };
    retry("the consumer", || {
        js.create_consumer_on_stream(config.clone(), STREAM)
    })
    .await?;
    let config = kv::Config {
        bucket: KV_BUCKET.into(),
        num_replicas: 3,
        ..Default::default()
    };
    let kv = retry("the bucket", || js.create_key_value(config.clone())).await?;
    for key in 0..KEYS {
        retry("a put", || kv.put(key.to_string(), "first".into())).await?;
        match value(key) {
            Some(value) => drop(retry("a put", || kv.put(key.to_string(), value.clone())).await?),
            None => retry("a deletion", || kv.delete(key.to_string())).await?,
        }
    }
    Ok(())
}

async fn next_message(reader: &mut push::Ordered) -> Outcome<jetstream::Message> {
    loop {
        match reader.next().await.ok_or("the ordered consumer has ended")? {
            // The client creates its consumer again by itself.
            Err(error) if error.kind() == push::OrderedErrorKind::MissingHeartbeat => {}
            message => return Ok(message?),
        }
    }
}

impl<'a> Application<'a> {
    pub(super) async fn connect(cluster: &Cluster, ledger: &'a Ledger) -> Outcome<Self> {
        let client = async_nats::connect(cluster.urls()).await?;
        let js = jetstream::new(client.clone());
        Ok(Self {
            stream: retry("the stream", || js.get_stream(STREAM)).await?,
            kv: retry("the bucket", || js.get_key_value(KV_BUCKET)).await?,
            client,
            js,
            ledger,
        })
    }

    /// Publishes a message until it is acknowledged.
    async fn publish(&self, number: u64) -> Outcome {
        let message = PublishMessage::build()
            .message_id(number.to_string())
            .payload(payload(number));
        let (ledger, deadline) = (self.ledger, std::time::Instant::now() + RECOVERY_TIMEOUT);
        let seq = loop {
            let attempt = async {
                self.js
                    .send_publish(subject(number), message.clone())
                    .await?
                    .await
            };
            let error = match attempt.await {
                Ok(ack) => break ack.sequence,
                Err(error) => error.to_string(),
            };
            ledger
                .refusals
                .update(|count| count + u64::from(error.contains("resource")));
            if std::time::Instant::now() > deadline {
                return Err(format!("publish {number} is never acknowledged: {error}").into());
            }
            // Offloading or an election takes time.
            tokio::time::sleep(RETRY_DELAY).await;
        };
        ledger.progress.update(|count| count + 1);
        match ledger.numbers.borrow_mut().insert(seq, number) {
            Some(other) => Err(format!("publishes {other} and {number} both got the sequence {seq}").into()),
            None => Ok(()),
        }
    }

    /// Stores a message for each of `numbers`, which must end up with the same range of sequences. With `is_after_gap`, that
    /// range must be far ahead instead.
    pub(super) async fn write(&self, numbers: RangeInclusive<u64>, is_after_gap: bool) -> Outcome {
        let publishes = futures_util::stream::iter(numbers.clone()).map(Ok);
        publishes
            .try_for_each_concurrent(IN_FLIGHT, |number| self.publish(number))
            .await?;
        let first = self
            .ledger
            .numbers
            .borrow()
            .range(numbers.start()..)
            .next()
            .map(|(seq, _)| *seq);
        let gap = first.map_or(0, |first| first - numbers.start());
        match self.ledger.last_seq() {
            last if last == numbers.end() + gap && (gap > 0) == is_after_gap => Ok(()),
            last => Err(format!("the publishes {numbers:?} end at sequence {last}").into()),
        }
    }

    /// An ordered consumer from the first message on.
    pub(super) async fn reader(&self) -> Outcome<push::Ordered> {
        let create = || {
            self.stream.create_consumer(push::OrderedConfig {
                deliver_subject: self.client.new_inbox(),
                ..Default::default()
            })
        };
        Ok(retry("an ordered consumer", create).await?.messages().await?)
    }

    /// Checks that `reader` delivers exactly `seqs` next.
    pub(super) async fn replay(&self, reader: &mut push::Ordered, seqs: RangeInclusive<u64>) -> Outcome {
        for seq in seqs {
            let next = next_message(reader);
            let message = within(&format!("the replay of {seq}"), RECOVERY_TIMEOUT, next).await?;
            let found = message.info()?.stream_sequence;
            if found != seq {
                return Err(format!("the replay delivers {found} in place of {seq}").into());
            }
            self.ledger.check(seq, &message.subject, &message.payload)?;
            self.ledger.progress.update(|count| count + 1);
        }
        Ok(())
    }

    /// Gets a message through the API and directly. Returns how many of the two were refused for the outage.
    async fn get(&self, seq: u64) -> Outcome<usize> {
        let not_found = || Err(format!("a get of message {seq} says that it does not exist").into());
        let through_api = async {
            match self.stream.get_raw_message(seq).await {
                Ok(message) => self
                    .ledger
                    .check(seq, &message.subject, &message.payload)
                    .map(|()| 0),
                Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => not_found(),
                Err(error) => Ok(usize::from(error.to_string().contains("10008"))),
            }
        };
        let directly = async {
            match self.stream.direct_get(seq).await {
                Ok(message) => self
                    .ledger
                    .check(seq, &message.subject, &message.payload)
                    .map(|()| 0),
                Err(error) if error.kind() == DirectGetErrorKind::NotFound => not_found(),
                Err(error) => Ok(usize::from(error.to_string().contains("Tier Unavailable"))),
            }
        };
        let (first, second) = try_join(through_api, directly).await?;
        Ok(first + second)
    }

    /// Gets messages from all over the stream, and a key. None may be missing, and some must need the bucket.
    pub(super) async fn get_during_outage(&self) -> Outcome<usize> {
        let step = usize::try_from(self.ledger.last_seq() / 16)?;
        let seqs: Vec<u64> = self
            .ledger
            .numbers
            .borrow()
            .keys()
            .step_by(step)
            .copied()
            .collect();
        let key = async {
            match self.kv.get("1").await {
                Ok(found) if found != value(1) => Err(format!("in an outage, a key is {found:?}").into()),
                _ => Ok(()),
            }
        };
        let (refused, ()) = try_join(try_join_all(seqs.into_iter().map(|seq| self.get(seq))), key).await?;
        match refused.iter().sum() {
            0 => Err("no get was refused for the outage".into()),
            refused => Ok(refused),
        }
    }

    pub(super) async fn check_keys(&self) -> Outcome {
        for key in 0..KEYS {
            let found = retry("a key", || self.kv.get(key.to_string())).await?;
            if found != value(key) {
                return Err(format!("key {key} is {found:?}").into());
            }
        }
        Ok(())
    }

    /// Takes `seqs` from the durable consumer, and acknowledges all but [`UNACKNOWLEDGED`].
    async fn consume(&self, seqs: RangeInclusive<u64>) -> Outcome {
        let consumer: PullConsumer = retry("the consumer", || self.stream.get_consumer(CONSUMER)).await?;
        let messages = patient::take(&consumer, seqs.clone().count()).await?;
        for (seq, message) in seqs.zip(&messages) {
            self.ledger.check(seq, &message.subject, &message.payload)?;
            if seq != UNACKNOWLEDGED {
                patient::acknowledge(&self.client, message, "+ACK").await?;
            }
        }
        Ok(())
    }

    pub(super) async fn consume_first(&self) -> Outcome {
        self.consume(1..=CONSUMED).await
    }

    pub(super) async fn consume_next(&self) -> Outcome {
        self.consume(CONSUMED + 1..=CONSUMED + 10).await
    }

    /// What a restore must bring back besides the messages.
    pub(super) async fn state(&self) -> Outcome<Value> {
        let mut state = Vec::new();
        for stream in [STREAM, KV_STREAM] {
            let info = patient::api(&self.client, &format!("STREAM.INFO.{stream}"), "").await?;
            let fields = [
                "messages",
                "bytes",
                "first_seq",
                "first_ts",
                "last_seq",
                "last_ts",
                "num_subjects",
            ];
            state.extend(fields.map(|field| json!({field: info["state"][field]})));
            state.push(json!({"replicas": info["config"]["num_replicas"]}));
        }
        let info = patient::api(&self.client, &format!("CONSUMER.INFO.{STREAM}.{CONSUMER}"), "").await?;
        if info["ack_floor"]["stream_seq"] != UNACKNOWLEDGED - 1 {
            return Err(format!("the consumer is not where it was left: {info}").into());
        }
        let position = [
            &info["delivered"]["stream_seq"],
            &info["num_ack_pending"],
            &info["num_pending"],
        ];
        Ok(json!({"streams": state, "consumer": position}))
    }
}
