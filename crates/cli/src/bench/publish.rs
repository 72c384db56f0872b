//! JetStream publish benchmarks (sync, async, atomic batch, fast batch) and KV benchmarks.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use natterjack_changes::Effect;
use natterjack_client::jetstream::PublishMessage;
use natterjack_client::{Bytes, HeaderBlock, JetStream};
use natterjack_jsapi::headers::{BATCH_COMMIT, BATCH_ID, BATCH_SEQ, MSG_ID};
use natterjack_jsapi::stream::StreamInfo;
use rand::RngExt;
use serde_json::{Value, json};

use super::{DESCRIPTION, Worker, is_created_by_bench, stream};
use crate::kv::bucket::Kind;
use crate::session::{Session, parse_response};
use crate::typed::lenient;
use crate::{ids, preview};

/// Maximum outstanding acks of a fast batch.
const OUTSTANDING_ACKS_MAX: u64 = 2;
/// Maximum wait for each ack of a batch.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates or updates the stream if `--create` is set.
pub(super) async fn prepare_stream(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    if !args.is_on("create") {
        return Ok(());
    }
    let subject = args.require("subject")?;
    let subjects = if args.is_on("multisubject") {
        format!("{subject}.>")
    } else {
        subject.to_owned()
    };
    let mut config = json!({
        "name": stream(session)?, "subjects": [subjects], "retention": "limits", "discard": "old",
        "max_consumers": -1, "max_msgs": -1, "max_msgs_per_subject": -1, "max_age": 0, "allow_direct": true,
        "storage": args.text("storage").unwrap_or("file"), "num_replicas": args.count("replicas")?.unwrap_or(1),
        "max_bytes": args.size("maxbytes")?.unwrap_or(1 << 30), "allow_atomic": session.args.path.ends_with("atomic"),
        "allow_batched": session.args.path.ends_with("fast"), "description": DESCRIPTION,
    });
    if let Some(window) = args.duration("dedupwindow")? {
        config["duplicate_window"] = window.0.into();
    }
    if args.is_on("persistasync") {
        config["persist_mode"] = "async".into();
    }
    let name = stream(session)?;
    let Ok(current) = crate::stream::info(session, name).await else {
        return session
            .api(&format!("STREAM.CREATE.{name}"), &config)
            .await
            .map(drop);
    };
    // A user's stream does not become the benchmarks' own by being used once.
    let old = lenient::<StreamInfo>(&current).config;
    config["description"] = old.description.into();
    let mut impact = natterjack_changes::stream::edit(session, &current, &config).await?;
    if !is_created_by_bench(&current) || old.subjects != [subjects] {
        let text = "replaces the stream's subjects and limits".to_owned();
        impact.effects.push(Effect {
            setting: "subjects",
            text,
        });
    }
    super::confirm(session, &format!("edit stream {name}"), &current, &impact)?;
    session
        .api(&format!("STREAM.UPDATE.{name}"), &config)
        .await
        .map(drop)
}

/// Creates the bucket if it does not exist, and otherwise purges it if `--purge` is set.
pub(super) async fn prepare_bucket(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let bucket = args.require("bucket")?;
    let stream = Kind::KeyValue.stream(bucket)?;
    let Ok(info) = session.api(&format!("STREAM.INFO.{stream}"), &Value::Null).await else {
        let config = json!({
            "name": stream, "subjects": [format!("$KV.{bucket}.>")], "discard": "new", "allow_rollup_hdrs": true,
            "deny_delete": true, "allow_direct": true, "max_msgs_per_subject": args.count("history")?.unwrap_or(1),
            "storage": args.text("storage").unwrap_or("file"), "num_replicas": args.count("replicas")?.unwrap_or(1),
            "max_bytes": args.size("maxbytes")?.unwrap_or(1 << 30), "max_msgs": -1, "max_consumers": -1,
            "description": DESCRIPTION,
        });
        return session
            .api(&format!("STREAM.CREATE.{stream}"), &config)
            .await
            .map(drop);
    };
    if args.is_on("purge") {
        super::purge(session, &stream).await?;
    } else if !is_created_by_bench(&info) && lenient::<StreamInfo>(&info).state.messages != 0 {
        let effect = "overwrites the keys that are numbers, in a bucket that no benchmark created";
        preview::confirm(session, &format!("write to bucket {bucket}"), effect)?;
    }
    Ok(())
}

impl Worker<'_> {
    fn headers(&self) -> anyhow::Result<HeaderBlock> {
        let mut headers = self.bench.headers.clone();
        if self.bench.session.args.is_on("dedup") {
            headers.push(MSG_ID, &ids::unique())?;
        }
        Ok(headers)
    }

    /// Publishes one message at a time, waiting for each ack.
    pub(super) async fn publish_sync(&mut self) -> anyhow::Result<()> {
        let base = self.bench.session.args.require("subject")?;
        let client = self.client.clone();
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let (subject, headers) = (self.subject(base, self.stats.messages), self.headers()?);
            let started = Instant::now();
            let reply = client
                .request_with_headers(&subject, &headers, &self.bench.payload)
                .await?;
            parse_response(reply.payload())?;
            self.stats.record(started.elapsed());
            self.stats.messages += 1;
            self.add_progress(1);
        }
        self.stats.end();
        Ok(())
    }

    /// Sends a batch, then waits for all its acknowledgements.
    pub(super) async fn publish_async(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let (base, batch) = (
            args.require("subject")?,
            args.count("batch")?.unwrap_or(500).max(1),
        );
        let client = self.client.clone();
        let inbox = client.new_inbox();
        let mut acks = client.subscribe(&inbox).await?;
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let left = self.count.saturating_sub(self.stats.messages);
            let batch = if self.bench.duration.is_zero() {
                batch.min(left)
            } else {
                batch
            };
            let started = Instant::now();
            for number in 0..batch {
                let (subject, headers) = (self.subject(base, self.stats.messages + number), self.headers()?);
                client
                    .publish_request_with_headers(&subject, &inbox, &headers, &self.bench.payload)
                    .await?;
            }
            for _ in 0..batch {
                let ack = tokio::time::timeout(ACK_TIMEOUT, acks.next())
                    .await
                    .context("timed out waiting for acks")?;
                let ack = ack.context("the connection was lost")?;
                if ack.payload().is_empty() {
                    anyhow::bail!("no stream listens on subject {base:?}; use --create to create one");
                }
                parse_response(ack.payload())?;
            }
            self.stats.record(started.elapsed());
            self.stats.messages += batch;
            self.add_progress(batch);
        }
        self.stats.end();
        Ok(())
    }

    /// Publishes atomic batches.
    pub(super) async fn publish_atomic(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let (base, batch) = (
            args.require("subject")?,
            args.count("batch")?.unwrap_or(500).clamp(1, 1000),
        );
        let client = self.client.clone();
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let left = self.count.saturating_sub(self.stats.messages);
            let batch = if self.bench.duration.is_zero() {
                batch.min(left)
            } else {
                batch
            };
            let id = ids::unique();
            let started = Instant::now();
            for number in 1..=batch {
                let mut headers = self
                    .headers()?
                    .with(BATCH_ID, &id)?
                    .with(BATCH_SEQ, &number.to_string())?;
                let subject = self.subject(base, self.stats.messages + number);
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
                parse_response(reply.payload())?;
            }
            self.stats.record(started.elapsed());
            self.stats.messages += batch;
            self.add_progress(batch);
        }
        self.stats.end();
        Ok(())
    }

    /// Publishes all messages in one fast batch, which the server acknowledges only periodically.
    pub(super) async fn publish_fast(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let base = args.require("subject")?;
        if args.count("max-outstanding-acks")?.unwrap_or(1) > OUTSTANDING_ACKS_MAX {
            anyhow::bail!("--max-outstanding-acks: must be at most {OUTSTANDING_ACKS_MAX}");
        }
        let payload = Bytes::copy_from_slice(&self.bench.payload);
        let mut batch = JetStream::new(self.client.clone()).fast_batch().await?;
        self.start_clock();
        // Reserve the last message for the commit.
        while self.should_continue(self.stats.messages + 1).await {
            let message = PublishMessage::build()
                .payload(payload.clone())
                .headers(self.headers()?);
            let started = Instant::now();
            batch
                .add(&self.subject(base, self.stats.messages), message)
                .await?;
            self.stats.record(started.elapsed());
            self.stats.messages += 1;
            self.add_progress(1);
        }
        let last = PublishMessage::build().payload(payload).headers(self.headers()?);
        batch
            .commit(&self.subject(base, self.stats.messages), last)
            .await?;
        self.stats.messages += 1;
        self.add_progress(1);
        self.stats.end();
        Ok(())
    }

    /// The key of message `number`.
    fn key(&self, number: u64) -> anyhow::Result<u64> {
        let max = self.bench.session.args.count("randomize")?.unwrap_or(0);
        Ok(if max > 0 {
            rand::rng().random_range(0..max)
        } else {
            self.offset + number
        })
    }

    pub(super) async fn kv_put(&mut self) -> anyhow::Result<()> {
        let bucket = self.bench.session.args.require("bucket")?;
        let client = self.client.clone();
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let subject = format!("$KV.{bucket}.{}", self.key(self.stats.messages)?);
            let started = Instant::now();
            parse_response(client.request(&subject, &self.bench.payload).await?.payload())?;
            self.stats.record(started.elapsed());
            self.stats.messages += 1;
            self.add_progress(1);
        }
        self.stats.end();
        Ok(())
    }

    pub(super) async fn kv_get(&mut self) -> anyhow::Result<()> {
        let session = self.bench.session;
        let bucket = session.args.require("bucket")?;
        let prefix = format!(
            "{}DIRECT.GET.{}.$KV.{bucket}.",
            session.context.api_prefix(),
            Kind::KeyValue.stream(bucket)?
        );
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let key = self.key(self.stats.messages)?;
            let started = Instant::now();
            let reply = self.client.request(&format!("{prefix}{key}"), b"").await?;
            if matches!(reply.status(), Some((404, _))) {
                anyhow::bail!("bucket {bucket} has no key {key}; run `bench kv put` first");
            }
            self.stats.record(started.elapsed());
            self.stats.messages += 1;
            self.add_progress(1);
        }
        self.stats.end();
        Ok(())
    }
}
