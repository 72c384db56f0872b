//! Streams that are saved to a `file://` tier and offloaded, with real servers.

mod leaving;
mod losses;
mod reads;
mod watchers;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::consumer::pull;
use natterjack_tests::{Outcome, Server, eventually, patient};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(30);
const PAYLOAD_BYTES: usize = 1000;

struct Bucket(tempfile::TempDir);

impl Bucket {
    fn new() -> Outcome<Self> {
        Ok(Self(tempfile::tempdir()?))
    }

    fn root(&self) -> PathBuf {
        self.0.path().join("bucket")
    }

    /// The configuration of the tier `cold`, with `more` keys.
    fn config(&self, more: &str) -> String {
        let url = format!("file://{}", self.root().display());
        format!(
            "jetstream {{ tiers {{ cold {{ url: {url:?}, upload_interval: \"100ms\", delete_delay: \"100ms\"\n{more} }} }} }}\n"
        )
    }

    fn set_reachable(&self, is_reachable: bool) -> Outcome {
        let (root, away) = (self.root(), self.0.path().join("away"));
        let (from, to) = if is_reachable { (away, root) } else { (root, away) };
        Ok(std::fs::rename(from, to)?)
    }

    /// The pieces of the stream `S`, in order.
    fn pieces(&self) -> Outcome<Vec<PathBuf>> {
        let mut pieces = Vec::new();
        for folder in std::fs::read_dir(self.root().join("$G/S"))? {
            for object in std::fs::read_dir(folder?.path())? {
                pieces.push(object?.path());
            }
        }
        pieces.retain(|path| path.extension().is_some_and(|extension| extension == "piece"));
        pieces.sort();
        Ok(pieces)
    }

    /// Whether a piece has the payload of message `seq` in the clear.
    fn shows(&self, seq: u64) -> Outcome<bool> {
        let text = format!("message {seq}.");
        // A piece may be deleted meanwhile.
        let has = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).contains(&text);
        Ok(self.pieces()?.into_iter().any(has))
    }
}

fn segments(folder: &Path) -> Outcome<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(segments(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "dat") {
            found.push(path);
        }
    }
    Ok(found)
}

/// Waits until the server has only packed segments, so that a restart cannot bring the messages back.
async fn until_freed(server: &Server) -> Outcome {
    let is_packed =
        |path: &PathBuf| std::fs::read(path).is_ok_and(|content| content.starts_with(b"NJSEGM03"));
    eventually("packed segments", LIMIT, || async {
        Ok(segments(server.dir())?.iter().all(is_packed).then_some(()))
    })
    .await
}

fn payload(seq: u64) -> String {
    format!("{:.<PAYLOAD_BYTES$}", format!("message {seq}."))
}

/// The stream `S`, through a client.
struct Stream {
    client: Client,
    replicas: usize,
}

impl Stream {
    async fn of(server: &Server) -> Outcome<Self> {
        let client = server.client().await?;
        Ok(Self { client, replicas: 1 })
    }

    async fn api(&self, call: &str, body: Value) -> Outcome<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        patient::api(&self.client, call, &body).await
    }

    /// Creates or updates it.
    async fn configure(&self, verb: &str, metadata: Value) -> Outcome {
        let config = json!({ "name": "S", "subjects": ["s.>"], "allow_direct": true, "num_replicas": self.replicas, "metadata": metadata });
        let answer = self.api(&format!("STREAM.{verb}.S"), config).await?;
        assert!(answer["error"].is_null(), "{answer}");
        Ok(())
    }

    /// Creates it so that everything is offloaded once it is saved.
    async fn create_cold(&self) -> Outcome {
        self.configure(
            "CREATE",
            json!({ "natterjack.tier": "cold", "natterjack.local_age": "1ms" }),
        )
        .await
    }

    async fn publish(&self, seqs: RangeInclusive<u64>) -> Outcome {
        for seq in seqs {
            let (subject, id) = (format!("s.{}", seq % 10), seq.to_string());
            let ack = patient::publish(
                &self.client,
                &subject,
                &[("Nats-Msg-Id", &id)],
                payload(seq).into(),
            )
            .await?;
            assert_eq!(serde_json::from_slice::<Value>(&ack)?["seq"], seq);
        }
        Ok(())
    }

    /// Waits for a status of the tier that passes `is_wanted`.
    async fn until(&self, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Outcome<Value> {
        let last = std::cell::RefCell::new(Value::Null);
        let found = eventually(what, LIMIT, || async {
            let status = self.api("STREAM.TIER.S", Value::Null).await?;
            last.replace(status.clone());
            Ok(is_wanted(&status).then_some(status))
        });
        found
            .await
            .map_err(|error| format!("{error}: {}", last.borrow()).into())
    }

    async fn until_offloaded(&self, last: u64) -> Outcome<Value> {
        let is_cold = |status: &Value| {
            status["first_local_seq"] == last + 1 && status["local_bytes"].as_u64() <= Some(last * 12)
        };
        self.until("offloading", is_cold).await
    }

    async fn get(&self, seq: u64) -> Outcome<Value> {
        natterjack_tests::api(
            &self.client,
            "STREAM.MSG.GET.S",
            &json!({ "seq": seq }).to_string(),
        )
        .await
    }

    /// Reads the stream `name` with a new consumer, and checks that it has exactly `seqs`.
    async fn expect_in(&self, name: &str, seqs: impl IntoIterator<Item = u64>) -> Outcome {
        let (seqs, jetstream) = (
            Vec::from_iter(seqs),
            async_nats::jetstream::new(self.client.clone()),
        );
        let create = || jetstream.create_consumer_on_stream(pull::Config::default(), name);
        let consumer = patient::retry("a consumer", create).await?;
        assert_eq!(consumer.cached_info().num_pending, seqs.len() as u64);
        for (message, seq) in patient::take(&consumer, seqs.len()).await?.iter().zip(seqs) {
            assert_eq!(
                (message.info()?.stream_sequence, &message.payload[..]),
                (seq, payload(seq).as_bytes())
            );
        }
        Ok(())
    }

    async fn expect(&self, seqs: impl IntoIterator<Item = u64>) -> Outcome {
        self.expect_in("S", seqs).await
    }
}
