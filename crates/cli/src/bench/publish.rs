//! JetStream publish benchmarks (sync, async, atomic batch, fast batch) and KV benchmarks.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use natterjack_client::jetstream::PublishMessage;
use natterjack_client::{Bytes, HeaderBlock, JetStream};
use natterjack_jsapi::headers::{BATCH_COMMIT, BATCH_ID, BATCH_SEQ, MSG_ID};
use rand::RngExt;
use serde_json::{Value, json};

use super::{Worker, stream};
use crate::ids;
use crate::kv::bucket::Kind;
use crate::session::{Session, answer};

/// Maximum outstanding acks of a fast batch.
const ACKS_OPEN: u64 = 2;
/// Maximum wait for each ack of a batch.
const ACKS: Duration = Duration::from_secs(30);

/// Creates or updates the stream if `--create` is set.
pub(super) async fn prepare_stream(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    if !args.on("create") {
        return Ok(());
    }
    let subject = args.need("subject")?;
    let subjects = if args.on("multisubject") {
        format!("{subject}.>")
    } else {
        subject.to_owned()
    };
    let mut config = json!({
        "name": stream(session)?, "subjects": [subjects], "retention": "limits", "discard": "old",
        "max_consumers": -1, "max_msgs": -1, "max_msgs_per_subject": -1, "max_age": 0, "allow_direct": true,
        "storage": args.text("storage").unwrap_or("file"), "num_replicas": args.count("replicas")?.unwrap_or(1),
        "max_bytes": args.size("maxbytes")?.unwrap_or(1 << 30), "allow_atomic": session.args.path.ends_with("atomic"),
        "allow_batched": session.args.path.ends_with("fast"),
    });
    if let Some(window) = args.duration("dedupwindow")? {
        config["duplicate_window"] = window.0.into();
    }
    if args.on("persistasync") {
        config["persist_mode"] = "async".into();
    }
    let name = stream(session)?;
    if session
        .api(&format!("STREAM.UPDATE.{name}"), &config)
        .await
        .is_err()
    {
        session.api(&format!("STREAM.CREATE.{name}"), &config).await?;
    }
    Ok(())
}

/// Creates the bucket if it does not exist, and otherwise purges it if `--purge` is set.
pub(super) async fn prepare_bucket(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let bucket = args.need("bucket")?;
    let stream = Kind::Values.stream(bucket)?;
    if session
        .api(&format!("STREAM.INFO.{stream}"), &Value::Null)
        .await
        .is_err()
    {
        let config = json!({
            "name": stream, "subjects": [format!("$KV.{bucket}.>")], "discard": "new", "allow_rollup_hdrs": true,
            "deny_delete": true, "allow_direct": true, "max_msgs_per_subject": args.count("history")?.unwrap_or(1),
            "storage": args.text("storage").unwrap_or("file"), "num_replicas": args.count("replicas")?.unwrap_or(1),
            "max_bytes": args.size("maxbytes")?.unwrap_or(1 << 30), "max_msgs": -1, "max_consumers": -1,
        });
        session.api(&format!("STREAM.CREATE.{stream}"), &config).await?;
    } else if args.on("purge") {
        session
            .api(&format!("STREAM.PURGE.{stream}"), &Value::Null)
            .await?;
    }
    Ok(())
}

impl Worker<'_> {
    fn headers(&self) -> anyhow::Result<HeaderBlock> {
        let mut headers = self.bench.headers.clone();
        if self.bench.session.args.on("dedup") {
            headers.push(MSG_ID, &ids::unique())?;
        }
        Ok(headers)
    }

    /// Publishes one message at a time, waiting for each ack.
    pub(super) async fn publish_sync(&mut self) -> anyhow::Result<()> {
        let base = self.bench.session.args.need("subject")?;
        let client = self.client.clone();
        self.begin();
        while self.goes_on(self.figures.messages).await {
            let (subject, headers) = (self.subject(base, self.figures.messages), self.headers()?);
            let begun = Instant::now();
            let reply = client
                .request_with_headers(&subject, &headers, &self.bench.payload)
                .await?;
            answer(reply.payload())?;
            self.figures.record(begun.elapsed());
            self.figures.messages += 1;
            self.count(1);
        }
        self.figures.end();
        Ok(())
    }

    /// Sends a batch, then waits for all its acknowledgements.
    pub(super) async fn publish_async(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let (base, batch) = (args.need("subject")?, args.count("batch")?.unwrap_or(500).max(1));
        let client = self.client.clone();
        let inbox = client.new_inbox();
        let mut acks = client.subscribe(&inbox).await?;
        self.begin();
        while self.goes_on(self.figures.messages).await {
            let left = self.count.saturating_sub(self.figures.messages);
            let batch = if self.bench.duration.is_zero() {
                batch.min(left)
            } else {
                batch
            };
            let begun = Instant::now();
            for number in 0..batch {
                let (subject, headers) = (
                    self.subject(base, self.figures.messages + number),
                    self.headers()?,
                );
                client
                    .publish_request_with_headers(&subject, &inbox, &headers, &self.bench.payload)
                    .await?;
            }
            for _ in 0..batch {
                let ack = tokio::time::timeout(ACKS, acks.next())
                    .await
                    .context("timed out waiting for acks")?;
                let ack = ack.context("the connection was lost")?;
                if ack.payload().is_empty() {
                    anyhow::bail!("no stream listens on subject {base:?}; use --create to create one");
                }
                answer(ack.payload())?;
            }
            self.figures.record(begun.elapsed());
            self.figures.messages += batch;
            self.count(batch);
        }
        self.figures.end();
        Ok(())
    }

    /// Publishes atomic batches.
    pub(super) async fn publish_atomic(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let (base, batch) = (
            args.need("subject")?,
            args.count("batch")?.unwrap_or(500).clamp(1, 1000),
        );
        let client = self.client.clone();
        self.begin();
        while self.goes_on(self.figures.messages).await {
            let left = self.count.saturating_sub(self.figures.messages);
            let batch = if self.bench.duration.is_zero() {
                batch.min(left)
            } else {
                batch
            };
            let id = ids::unique();
            let begun = Instant::now();
            for number in 1..=batch {
                let mut headers = self
                    .headers()?
                    .with(BATCH_ID, &id)?
                    .with(BATCH_SEQ, &number.to_string())?;
                let subject = self.subject(base, self.figures.messages + number);
                if number < batch {
                    client
                        .publish_with_headers(&subject, &headers, &self.bench.payload)
                        .await?;
                    continue;
                }
                headers.push(BATCH_COMMIT, "1")?;
                let reply = client
                    .request_with_headers(&subject, &headers, &self.bench.payload)
                    .await?;
                answer(reply.payload())?;
            }
            self.figures.record(begun.elapsed());
            self.figures.messages += batch;
            self.count(batch);
        }
        self.figures.end();
        Ok(())
    }

    /// Publishes all messages in one fast batch, which the server acknowledges only periodically.
    pub(super) async fn publish_fast(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let base = args.need("subject")?;
        if args.count("max-outstanding-acks")?.unwrap_or(1) > ACKS_OPEN {
            anyhow::bail!("--max-outstanding-acks: must be at most {ACKS_OPEN}");
        }
        let payload = Bytes::copy_from_slice(&self.bench.payload);
        let mut batch = JetStream::new(self.client.clone()).fast_batch().await?;
        self.begin();
        // Reserve the last message for the commit.
        while self.goes_on(self.figures.messages + 1).await {
            let message = PublishMessage::build()
                .payload(payload.clone())
                .headers(self.headers()?);
            let begun = Instant::now();
            batch
                .add(&self.subject(base, self.figures.messages), message)
                .await?;
            self.figures.record(begun.elapsed());
            self.figures.messages += 1;
            self.count(1);
        }
        let last = PublishMessage::build().payload(payload).headers(self.headers()?);
        batch
            .commit(&self.subject(base, self.figures.messages), last)
            .await?;
        self.figures.messages += 1;
        self.count(1);
        self.figures.end();
        Ok(())
    }

    /// The key of message `number`.
    fn key(&self, number: u64) -> anyhow::Result<u64> {
        let most = self.bench.session.args.count("randomize")?.unwrap_or(0);
        Ok(if most > 0 {
            rand::rng().random_range(0..most)
        } else {
            self.offset + number
        })
    }

    pub(super) async fn kv_put(&mut self) -> anyhow::Result<()> {
        let bucket = self.bench.session.args.need("bucket")?;
        let client = self.client.clone();
        self.begin();
        while self.goes_on(self.figures.messages).await {
            let subject = format!("$KV.{bucket}.{}", self.key(self.figures.messages)?);
            let begun = Instant::now();
            answer(client.request(&subject, &self.bench.payload).await?.payload())?;
            self.figures.record(begun.elapsed());
            self.figures.messages += 1;
            self.count(1);
        }
        self.figures.end();
        Ok(())
    }

    pub(super) async fn kv_get(&mut self) -> anyhow::Result<()> {
        let session = self.bench.session;
        let bucket = session.args.need("bucket")?;
        let prefix = format!(
            "{}DIRECT.GET.{}.$KV.{bucket}.",
            session.context.api_prefix(),
            Kind::Values.stream(bucket)?
        );
        self.begin();
        while self.goes_on(self.figures.messages).await {
            let key = self.key(self.figures.messages)?;
            let begun = Instant::now();
            let reply = self.client.request(&format!("{prefix}{key}"), b"").await?;
            if matches!(reply.status(), Some((404, _))) {
                anyhow::bail!("bucket {bucket} has no key {key}; run `bench kv put` first");
            }
            self.figures.record(begun.elapsed());
            self.figures.messages += 1;
            self.count(1);
        }
        self.figures.end();
        Ok(())
    }
}
