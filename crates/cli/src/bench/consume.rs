//! Benchmarks that read streams, through consumers or direct gets.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_client::Message;
use serde_json::{Value, json};

use super::{Worker, from_sequence, stream};
use crate::pull::{self, Pull, filters};
use crate::session::Session;

/// Maximum wait for messages that should already be stored.
const WAIT: Duration = Duration::from_secs(10);

/// Recreates the durable consumer that the clients share.
pub(super) async fn prepare(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let (stream, consumer) = (stream(session)?, args.need("consumer")?);
    // The consumer may not exist yet.
    drop(
        session
            .api(&format!("CONSUMER.DELETE.{stream}.{consumer}"), &Value::Null)
            .await,
    );
    let mut config = json!({
        "name": consumer, "durable_name": consumer, "deliver_policy": "all", "replay_policy": "instant",
        "ack_policy": args.text("acks").unwrap_or("explicit"), "max_deliver": -1,
        "max_ack_pending": args.count("batch")?.unwrap_or(500) * args.count("clients")?.unwrap_or(1) * 2,
    });
    filters(&mut config, &args.list("filter"));
    let body = json!({"stream_name": stream, "config": config, "action": "create"});
    session
        .api(&format!("CONSUMER.CREATE.{stream}.{consumer}"), &body)
        .await?;
    Ok(())
}

/// The stream sequence of a direct get reply.
fn sequence(reply: &Message) -> Option<u64> {
    reply.header("Nats-Sequence")?.parse().ok()
}

impl Worker<'_> {
    /// Reads a consumer's messages. `consume` requests the next batch while it reads the current one.
    async fn read(&mut self, mut pull: Pull, wanted: u64, acks: &str) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let batch = args.count("batch")?.unwrap_or(500).max(1);
        while self.figures.messages < wanted {
            let begun = Instant::now();
            let size = batch.min(wanted - self.figures.messages);
            pull.ask(size, Some(WAIT)).await?;
            let before = self.figures.messages;
            while let Some(message) = pull.next().await? {
                self.begin();
                self.figures.messages += 1;
                self.count(1);
                let is_last = self.figures.messages - before == size;
                let Some(reply) = message
                    .reply()
                    .filter(|_| acks == "explicit" || (acks == "all" && is_last))
                else {
                    continue;
                };
                if args.on("doubleack") {
                    self.client.request(&reply, "+ACK").await?;
                } else {
                    self.client.publish(&reply, "+ACK").await?;
                }
            }
            if self.figures.messages == before {
                bail!(
                    "the stream has too few messages: {} of {wanted}",
                    self.figures.messages
                );
            }
            if self.bench.path.ends_with("fetch") {
                self.figures.record(begun.elapsed());
            }
        }
        self.client.flush().await?;
        self.figures.end();
        Ok(())
    }

    /// Clients share the messages of one consumer.
    pub(super) async fn durable(&mut self) -> anyhow::Result<()> {
        let session = self.bench.session;
        let (stream, consumer) = (stream(session)?, session.args.need("consumer")?);
        let pull = Pull::on(&self.client, &session.context.api_prefix(), stream, consumer).await?;
        let acks = session.args.text("acks").unwrap_or("explicit").to_owned();
        self.read(pull, self.count, &acks).await
    }

    /// Each client reads all messages through its own consumer.
    pub(super) async fn ordered(&mut self) -> anyhow::Result<()> {
        let session = self.bench.session;
        let stream = stream(session)?;
        let mut config = json!({"deliver_policy": "all"});
        filters(&mut config, &session.args.list("filter"));
        let consumer = crate::ids::unique();
        let body =
            json!({"stream_name": stream, "config": pull::once(config, &consumer), "action": "create"});
        let subject = format!(
            "{}CONSUMER.CREATE.{stream}.{consumer}",
            session.context.api_prefix()
        );
        let reply = self.client.request(&subject, serde_json::to_vec(&body)?).await?;
        crate::session::answer(reply.payload())?;
        let pull = Pull::on(&self.client, &session.context.api_prefix(), stream, &consumer).await?;
        self.read(pull, self.bench.messages, "none").await
    }

    fn direct(&self) -> anyhow::Result<String> {
        let session = self.bench.session;
        Ok(format!(
            "{}DIRECT.GET.{}",
            session.context.api_prefix(),
            stream(session)?
        ))
    }

    /// Reads messages one at a time with direct gets.
    pub(super) async fn get(&mut self) -> anyhow::Result<()> {
        let subject = self.direct()?;
        let session = self.bench.session;
        let info = crate::stream::info(session, stream(session)?).await?;
        // Start at the first stored sequence; `next_by_subj` skips interior deletes.
        let mut next = info["state"]["first_seq"].as_u64().unwrap_or(1).max(1) + self.offset;
        self.begin();
        while self.goes_on(self.figures.messages).await {
            let which = serde_json::to_vec(&json!({"seq": next, "next_by_subj": ">"}))?;
            let begun = Instant::now();
            let reply = self.client.request(&subject, which).await?;
            if let Some((404, _)) = reply.status() {
                bail!(
                    "the stream has too few messages: {} of {}",
                    self.figures.messages,
                    self.count
                );
            }
            self.figures.record(begun.elapsed());
            next = sequence(&reply).unwrap_or(next) + 1;
            self.figures.messages += 1;
            self.count(1);
        }
        self.figures.end();
        Ok(())
    }

    /// Reads messages with batched direct gets.
    pub(super) async fn get_batch(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let (subject, inbox) = (self.direct()?, self.client.new_inbox());
        let (filter, batch) = (
            args.text("filter").unwrap_or(">").to_owned(),
            args.count("batch")?.unwrap_or(500).max(1),
        );
        let mut replies = self.client.subscribe(&inbox).await?;
        let mut next = 1;
        self.begin();
        while self.figures.messages < self.count {
            let size = batch.min(self.count - self.figures.messages);
            let which = serde_json::to_vec(&from_sequence(next, size, &filter))?;
            let begun = Instant::now();
            self.client.publish_request(&subject, &inbox, which).await?;
            let before = self.figures.messages;
            loop {
                let reply = tokio::time::timeout(WAIT, replies.next())
                    .await
                    .context("the server stopped responding")?;
                let reply = reply.context("the connection was lost")?;
                if reply.status().is_some() {
                    break;
                }
                next = sequence(&reply).unwrap_or(next) + 1;
                self.figures.messages += 1;
                self.count(1);
            }
            if self.figures.messages == before {
                bail!("the stream has too few messages: {before} of {}", self.count);
            }
            self.figures.record(begun.elapsed());
        }
        self.figures.end();
        Ok(())
    }
}
