//! Fetches messages from a pull consumer in batches, never requesting more than the caller wants.

use std::time::Duration;

use anyhow::{anyhow, bail};
use natterjack_client::{Client, Message, Subscription};
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::{GoTime, Nanos};
use serde_json::{Value, json};

use crate::session::{Session, is_api_error, validate_name};
use crate::typed::lenient;

/// Added to the pull's expiry, so that the server's status normally ends the wait before the local timeout.
const EXPIRY_GRACE: Duration = Duration::from_secs(2);
/// How long a server keeps a request without an expiry open for an offloaded message.
const TIER_WAIT: Duration = Duration::from_secs(4);
/// The errors with which a work queue refuses a consumer without acks.
const NEEDS_ACKS: [u16; 2] = [10084, 10098];

/// Sends pull requests to one consumer and receives the messages.
#[derive(Debug)]
pub(crate) struct Pull {
    client: Client,
    subject: String,
    inbox: String,
    replies: Subscription,
    /// Remaining messages and local deadline of the outstanding pull request.
    outstanding: Option<(u64, tokio::time::Instant)>,
    /// The outstanding request asks for what is available, and has received nothing. Only 404 then means that there is no
    /// more: callers would take any other end for the end of the data.
    expects_answer: bool,
}

/// JetStream metadata of a delivered message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Metadata {
    pub(crate) stream: String,
    pub(crate) delivered: u64,
    pub(crate) stream_seq: u64,
    pub(crate) consumer_seq: u64,
    pub(crate) time: GoTime,
    pub(crate) pending: u64,
}

/// Parses the metadata in a message's ack subject.
pub(crate) fn parse_metadata(message: &Message) -> Option<Metadata> {
    let reply = message.reply()?;
    let ack = AckSubject::parse(reply.as_bytes())?;
    Some(Metadata {
        stream: String::from_utf8_lossy(ack.stream).into_owned(),
        delivered: ack.delivered,
        stream_seq: ack.stream_seq,
        consumer_seq: ack.consumer_seq,
        time: GoTime(ack.timestamp_ns),
        pending: ack.pending,
    })
}

impl Pull {
    pub(crate) async fn new(session: &Session, stream: &str, consumer: &str) -> anyhow::Result<Self> {
        Self::with_client(
            session.client().await?,
            &session.context.api_prefix(),
            stream,
            consumer,
        )
        .await
    }

    /// Like `new`, but uses the given connection and API prefix.
    pub(crate) async fn with_client(
        client: &Client,
        prefix: &str,
        stream: &str,
        consumer: &str,
    ) -> anyhow::Result<Self> {
        let inbox = client.new_inbox();
        Ok(Self {
            subject: format!(
                "{prefix}CONSUMER.MSG.NEXT.{}.{}",
                validate_name(stream)?,
                validate_name(consumer)?
            ),
            replies: client.subscribe(&inbox).await?,
            client: client.clone(),
            inbox,
            outstanding: None,
            expects_answer: false,
        })
    }

    /// Requests up to `batch` messages within `wait`. Without `wait`, requests only messages that are available now.
    pub(crate) async fn request(&mut self, batch: u64, wait: Option<Duration>) -> anyhow::Result<()> {
        let mut request = json!({"batch": batch});
        match wait {
            Some(wait) => request["expires"] = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX).into(),
            None => request["no_wait"] = true.into(),
        }
        let deadline = tokio::time::Instant::now() + wait.unwrap_or(TIER_WAIT) + EXPIRY_GRACE;
        (self.outstanding, self.expects_answer) = (Some((batch, deadline)), wait.is_none());
        self.client
            .publish_request(&self.subject, &self.inbox, serde_json::to_vec(&request)?)
            .await?;
        Ok(())
    }

    /// The next message of the outstanding request; `None` once the request has ended.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Message>> {
        let Some((left, deadline)) = self.outstanding.filter(|(left, _)| *left > 0) else {
            return Ok(None);
        };
        loop {
            let message = match tokio::time::timeout_at(deadline, self.replies.next()).await {
                Ok(Some(message)) => message,
                Ok(None) => bail!("the connection was lost"),
                Err(_) if self.expects_answer => bail!("the consumer did not respond"),
                Err(_) => {
                    self.outstanding = None;
                    return Ok(None);
                }
            };
            match message.status() {
                None => {
                    (self.outstanding, self.expects_answer) = (Some((left - 1, deadline)), false);
                    return Ok(Some(message));
                }
                Some((100, _)) => {}
                Some((408, text)) if self.expects_answer && text == "Request Timeout" => {
                    bail!("the next message cannot be read now: its tier is unavailable");
                }
                Some((404 | 408, _)) => {
                    self.outstanding = None;
                    return Ok(None);
                }
                Some((409, text)) if text.contains("Batch Completed") || text.contains("Exceeded Max") => {
                    self.outstanding = None;
                    return Ok(None);
                }
                Some((503, _)) => bail!("the consumer has no responders; it may have been deleted"),
                Some((code, text)) => bail!("the pull ended: {text} ({code})"),
            }
        }
    }
}

/// Fills in the defaults for an ephemeral, ack-less consumer that the server deletes when idle.
pub(crate) fn ephemeral_config(mut config: Value, name: &str) -> Value {
    for (key, value) in [
        ("ack_policy", json!("none")),
        ("replay_policy", json!("instant")),
        ("inactive_threshold", json!(Nanos::from_secs(60).0)),
        ("num_replicas", json!(1)),
        ("mem_storage", json!(true)),
        ("max_deliver", json!(-1)),
    ] {
        if config[key].is_null() {
            config[key] = value;
        }
    }
    config["name"] = name.into();
    config
}

/// Creates an ephemeral consumer with the start position and filters in `config`. Returns its name and pending count.
pub(crate) async fn create_ephemeral(
    session: &Session,
    stream: &str,
    config: Value,
) -> anyhow::Result<(String, u64)> {
    let name = crate::ids::unique();
    let body = json!({"stream_name": stream, "config": ephemeral_config(config, &name), "action": "create"});
    let info = session
        .api(
            &format!("CONSUMER.CREATE.{}.{name}", validate_name(stream)?),
            &body,
        )
        .await
        .map_err(|error| {
            if NEEDS_ACKS.iter().any(|code| is_api_error(&error, *code)) {
                anyhow!("stream {stream} is a work queue, from which a consumer would take the messages; `stream view` only reads them")
            } else {
                error
            }
        })?;
    Ok((name, lenient::<ConsumerInfo>(&info).num_pending))
}

/// Deletes an ephemeral consumer. Errors are ignored, because it expires anyway.
pub(crate) async fn delete_ephemeral(session: &Session, stream: &str, consumer: &str) {
    drop(
        session
            .api(&format!("CONSUMER.DELETE.{stream}.{consumer}"), &Value::Null)
            .await,
    );
}

/// Sets `filter_subject` or `filter_subjects`, depending on the number of subjects.
pub(crate) fn set_filters(config: &mut Value, subjects: &[String]) {
    match subjects {
        [] => {}
        [subject] => config["filter_subject"] = subject.as_str().into(),
        several => config["filter_subjects"] = several.to_vec().into(),
    }
}
