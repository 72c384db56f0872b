//! Scatter-gather requests to all servers, through the system account.

use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::{Value, json};

use crate::audit::archive::Archive;
use crate::session::Session;

/// Minimum and maximum wait for the next response, once the first has arrived.
const GAP: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// Maximum number of responses to collect.
const ANSWERS_MAX: usize = 4096;

/// Sends a request to `subject` and returns the responses in arrival order.
pub(crate) async fn gather(session: &Session, subject: &str, body: &Value) -> anyhow::Result<Vec<Value>> {
    Ok(timed(session, subject, body)
        .await?
        .into_iter()
        .map(|(answer, _)| answer)
        .collect())
}

/// Like `gather`, but also returns each response's round-trip time. Reads from `--archive` if it is set.
pub(crate) async fn timed(
    session: &Session,
    subject: &str,
    body: &Value,
) -> anyhow::Result<Vec<(Value, Duration)>> {
    if let Some(file) = session.args.filled("archive") {
        let answers = Archive::open(file)?.answers(subject)?;
        return Ok(answers
            .into_iter()
            .map(|answer| (answer, Duration::ZERO))
            .collect());
    }
    let answers = gather_raw(session, subject, &serde_json::to_vec(body)?).await?;
    match answers[0].0["error"]["description"].as_str() {
        Some(error) => bail!("{error}"),
        None => Ok(answers),
    }
}

/// Like `gather_timed`, but sends raw bytes, ignores `--archive`, and does not check the responses for errors.
pub(crate) async fn gather_raw(
    session: &Session,
    subject: &str,
    body: &[u8],
) -> anyhow::Result<Vec<(Value, Duration)>> {
    let client = session.client().await?;
    let inbox = client.new_inbox();
    let mut replies = client.subscribe(&inbox).await?;
    let sent = Instant::now();
    client.publish_request(subject, &inbox, body).await?;
    let mut answers = Vec::new();
    let mut wait = session.timeout;
    while let Ok(Some(reply)) = tokio::time::timeout(wait, replies.next()).await {
        if matches!(reply.status(), Some((503, _))) {
            break;
        }
        if answers.is_empty() {
            wait = (sent.elapsed() * 4).clamp(GAP.0, GAP.1);
        }
        answers.push((serde_json::from_slice(reply.payload())?, sent.elapsed()));
        if answers.len() == ANSWERS_MAX {
            break;
        }
    }
    if answers.is_empty() {
        bail!("no server responded; this command requires a system account user");
    }
    Ok(answers)
}

/// Adds the server filters from the flags to a request body.
pub(crate) fn only(session: &Session, mut body: Value) -> Value {
    let args = &session.args;
    for (flag, key) in [
        ("name", "server_name"),
        ("host", "server_host"),
        ("cluster", "cluster"),
    ] {
        if let Some(value) = args.filled(flag) {
            body[key] = value.into();
        }
    }
    if args.given("tags") {
        body["tags"] = args.list("tags").into();
    }
    body
}

/// Requests a monitoring endpoint from one server, by name or ID.
pub(crate) async fn one(
    session: &Session,
    server: &str,
    what: &str,
    mut body: Value,
) -> anyhow::Result<Value> {
    let is_id = server.len() == 56 && server.starts_with('N');
    let subject = if is_id {
        format!("$SYS.REQ.SERVER.{server}.{what}")
    } else {
        body["server_name"] = server.into();
        format!("$SYS.REQ.SERVER.PING.{what}")
    };
    let mut answers = gather(session, &subject, &body).await?;
    Ok(answers.swap_remove(0))
}

/// A server's tags, comma-separated.
pub(crate) fn tags(server: &Value) -> String {
    let tags: Vec<&str> = server["tags"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    tags.join(", ")
}

pub(crate) fn nothing() -> Value {
    json!({})
}
