//! Benchmarks that read streams, through consumers or direct gets.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_changes::{Count, Effect};
use natterjack_client::Message;
use natterjack_jsapi::stream::{Retention, StreamInfo};
use serde_json::{Value, json};

use super::{Worker, batch_request, stream};
use crate::jetstream::pull::{self, Pull, set_filters};
use crate::preview;
use crate::session::Session;
use crate::typed::lenient;

/// Maximum wait for messages that should already be stored.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Recreates the durable consumer that the clients share.
pub(super) async fn prepare(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let (stream, consumer) = (stream(session)?, args.require("consumer")?);
    let info = crate::stream::info(session, stream).await?;
    let StreamInfo { config, state, .. } = lenient(&info);
    if config.retention == Retention::WorkQueue && !super::is_own(&info) {
        let count = Count::AtMost(state.messages.min(args.count("msgs")?.unwrap_or(u64::MAX)));
        preview::confirm(
            session,
            &format!("consume from {stream}"),
            format_args!("deletes {count} from the work queue"),
        )?;
    }
    // The consumer may not exist yet.
    if let Ok(info) = session
        .api(&format!("CONSUMER.INFO.{stream}.{consumer}"), &Value::Null)
        .await
    {
        let mut impact = natterjack_changes::consumer::delete(session, &info).await?;
        if impact.is_harmless() && !super::is_created_by_bench(&info) {
            impact.effects.push(Effect {
                setting: "consumer",
                text: "replaces a consumer that no benchmark created".to_owned(),
            });
        }
        super::confirm(session, &format!("replace consumer {consumer}"), &info, &impact)?;
        session
            .api(&format!("CONSUMER.DELETE.{stream}.{consumer}"), &Value::Null)
            .await?;
    }
    let mut config = json!({
        "name": consumer, "durable_name": consumer, "deliver_policy": "all", "replay_policy": "instant",
        "ack_policy": args.text("acks").unwrap_or("explicit"), "max_deliver": -1, "description": super::DESCRIPTION,
        "max_ack_pending": args.count("batch")?.unwrap_or(500) * args.count("clients")?.unwrap_or(1) * 2,
    });
    set_filters(&mut config, &args.list("filter"));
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
        while self.stats.messages < wanted {
            let started = Instant::now();
            let size = batch.min(wanted - self.stats.messages);
            pull.request(size, Some(RECEIVE_TIMEOUT)).await?;
            let before = self.stats.messages;
            while let Some(message) = pull.next().await? {
                self.start_clock();
                self.stats.messages += 1;
                self.add_progress(1);
                let is_last = self.stats.messages - before == size;
                let Some(reply) = message
                    .reply()
                    .filter(|_| acks == "explicit" || (acks == "all" && is_last))
                else {
                    continue;
                };
                if args.is_on("doubleack") {
                    self.client.request(&reply, "+ACK").await?;
                } else {
                    self.client.publish(&reply, "+ACK").await?;
                }
            }
            if self.stats.messages == before {
                bail!(
                    "the stream has too few messages: {} of {wanted}",
                    self.stats.messages
                );
            }
            if self.bench.path.ends_with("fetch") {
                self.stats.record(started.elapsed());
            }
        }
        self.client.flush().await?;
        self.stats.end();
        Ok(())
    }

    /// Clients share the messages of one consumer.
    pub(super) async fn durable(&mut self) -> anyhow::Result<()> {
        let session = self.bench.session;
        let (stream, consumer) = (stream(session)?, session.args.require("consumer")?);
        let pull = Pull::with_client(&self.client, &session.context.api_prefix(), stream, consumer).await?;
        let acks = session.args.text("acks").unwrap_or("explicit").to_owned();
        self.read(pull, self.count, &acks).await
    }

    /// Each client reads all messages through its own consumer.
    pub(super) async fn ordered(&mut self) -> anyhow::Result<()> {
        let session = self.bench.session;
        let stream = stream(session)?;
        let mut config = json!({"deliver_policy": "all"});
        set_filters(&mut config, &session.args.list("filter"));
        let consumer = crate::ids::unique();
        let body = json!({"stream_name": stream, "config": pull::ephemeral_config(config, &consumer), "action": "create"});
        let subject = format!(
            "{}CONSUMER.CREATE.{stream}.{consumer}",
            session.context.api_prefix()
        );
        let reply = self.client.request(&subject, serde_json::to_vec(&body)?).await?;
        crate::session::parse_response(reply.payload())?;
        let pull = Pull::with_client(&self.client, &session.context.api_prefix(), stream, &consumer).await?;
        self.read(pull, self.bench.messages, "none").await
    }

    fn direct_get_subject(&self) -> anyhow::Result<String> {
        let session = self.bench.session;
        Ok(format!(
            "{}DIRECT.GET.{}",
            session.context.api_prefix(),
            stream(session)?
        ))
    }

    /// Reads messages one at a time with direct gets.
    pub(super) async fn get(&mut self) -> anyhow::Result<()> {
        let subject = self.direct_get_subject()?;
        let session = self.bench.session;
        let state = crate::stream::state(session, stream(session)?).await?;
        // Start at the first stored sequence; `next_by_subj` skips interior deletes.
        let mut next = state.first_seq.max(1) + self.offset;
        self.start_clock();
        while self.should_continue(self.stats.messages).await {
            let request = serde_json::to_vec(&json!({"seq": next, "next_by_subj": ">"}))?;
            let started = Instant::now();
            let reply = self.client.request(&subject, request).await?;
            if let Some((404, _)) = reply.status() {
                bail!(
                    "the stream has too few messages: {} of {}",
                    self.stats.messages,
                    self.count
                );
            }
            self.stats.record(started.elapsed());
            next = sequence(&reply).unwrap_or(next) + 1;
            self.stats.messages += 1;
            self.add_progress(1);
        }
        self.stats.end();
        Ok(())
    }

    /// Reads messages with batched direct gets.
    pub(super) async fn get_batch(&mut self) -> anyhow::Result<()> {
        let args = &self.bench.session.args;
        let (subject, inbox) = (self.direct_get_subject()?, self.client.new_inbox());
        let (filter, batch) = (
            args.text("filter").unwrap_or(">").to_owned(),
            args.count("batch")?.unwrap_or(500).max(1),
        );
        let mut replies = self.client.subscribe(&inbox).await?;
        let mut next = 1;
        self.start_clock();
        while self.stats.messages < self.count {
            let size = batch.min(self.count - self.stats.messages);
            let request = serde_json::to_vec(&batch_request(next, size, &filter))?;
            let started = Instant::now();
            self.client.publish_request(&subject, &inbox, request).await?;
            let before = self.stats.messages;
            loop {
                let reply = tokio::time::timeout(RECEIVE_TIMEOUT, replies.next())
                    .await
                    .context("the server stopped responding")?;
                let reply = reply.context("the connection was lost")?;
                if reply.status().is_some() {
                    break;
                }
                next = sequence(&reply).unwrap_or(next) + 1;
                self.stats.messages += 1;
                self.add_progress(1);
            }
            if self.stats.messages == before {
                bail!("the stream has too few messages: {before} of {}", self.count);
            }
            self.stats.record(started.elapsed());
        }
        self.stats.end();
        Ok(())
    }
}
