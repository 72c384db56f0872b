//! Scatter-gather requests to all servers, through the system account.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_jsapi::paging::Pager;
use serde_json::{Value, json};

use crate::audit::archive::Archive;
use crate::permissions::{self, Violation};
use crate::session::Session;
use crate::typed::list;
use crate::view::output::log;

/// Minimum and maximum wait for the next response, once the first has arrived.
const RESPONSE_GAP: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// Maximum number of responses to collect.
const RESPONSES_MAX: usize = 4096;

/// Sends a request to `subject` and returns the responses in arrival order.
pub(crate) async fn gather(session: &Session, subject: &str, body: &Value) -> anyhow::Result<Vec<Value>> {
    Ok(gather_timed(session, subject, body)
        .await?
        .into_iter()
        .map(|(response, _)| response)
        .collect())
}

/// A list in monitoring responses that servers page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Paged {
    field: &'static str,
    /// The field that identifies an entry.
    key: &'static str,
    pub(crate) limit: usize,
}

impl Paged {
    pub(crate) const CONNECTIONS: Self = Self {
        field: "connections",
        key: "cid",
        limit: 2048,
    };
    pub(crate) const ACCOUNTS: Self = Self {
        field: "account_details",
        key: "id",
        limit: 256,
    };

    /// Passes a response to `pager`, and removes the entries that are not new.
    pub(crate) fn add_page(self, pager: &mut Pager, response: &mut Value) -> anyhow::Result<()> {
        let key = |entry: &Value| entry[self.key].to_string();
        let keys: Vec<String> = list(&response["data"][self.field]).map(key).collect();
        // Not every response has a total.
        let total = if keys.len() < self.limit { 0 } else { u64::MAX };
        let new = pager.add_page(keys.iter().map(String::as_str), total)?;
        if let Some(Value::Array(entries)) = response.pointer_mut(&format!("/data/{}", self.field)) {
            entries.retain(|entry| new.contains(&key(entry)));
        }
        Ok(())
    }
}

/// Like `gather`, for all pages of a list that may change meanwhile. Returns one response per server and page.
pub(crate) async fn gather_pages(
    session: &Session,
    subject: &str,
    mut request: Value,
    paged: Paged,
) -> anyhow::Result<Vec<Value>> {
    (request["limit"], request["offset"]) = (paged.limit.into(), 0.into());
    let first_pages = gather(session, subject, &request).await?;
    // An archive returns all pages at once.
    if session.args.given("archive") {
        return Ok(first_pages);
    }
    let mut all = Vec::new();
    for mut page in first_pages {
        let (mut pager, server) = (Pager::default(), page["server"].clone());
        request["server_name"] = server["name"].clone();
        loop {
            paged.add_page(&mut pager, &mut page)?;
            all.push(page);
            let Some(offset) = pager.offset() else { break };
            request["offset"] = offset.into();
            // The filter also matches longer names.
            let is_own = |page: &Value| page["server"]["id"] == server["id"] && page["error"].is_null();
            let pages = gather_until(session, subject, &request, |pages| pages.iter().any(is_own)).await?;
            let own = pages.into_iter().find(is_own);
            page = own.with_context(|| format!("server {} has stopped responding", server["name"]))?;
        }
    }
    Ok(all)
}

/// Like `gather`, but also returns each response's round-trip time. Reads from `--archive` if it is set.
pub(crate) async fn gather_timed(
    session: &Session,
    subject: &str,
    body: &Value,
) -> anyhow::Result<Vec<(Value, Duration)>> {
    if let Some(file) = session.args.non_empty("archive") {
        let responses = Archive::open(file)?.responses(subject)?;
        return Ok(responses
            .into_iter()
            .map(|response| (response, Duration::ZERO))
            .collect());
    }
    let responses = gather_raw(session, subject, &serde_json::to_vec(body)?).await?;
    match responses[0].0["error"]["description"].as_str() {
        Some(error) => bail!("{error}"),
        None => Ok(responses),
    }
}

/// Like `gather_timed`, but sends raw bytes, ignores `--archive`, and does not check the responses for errors.
pub(crate) async fn gather_raw(
    session: &Session,
    subject: &str,
    body: &[u8],
) -> anyhow::Result<Vec<(Value, Duration)>> {
    let (responses, times) = collect(session, subject, body, |_| true).await?;
    if responses.is_empty() {
        bail!("no server responded: it is offline, or this is not a system account user");
    }
    Ok(responses.into_iter().zip(times).collect())
}

/// Sends a request and waits for slow servers, up to the timeout, until `is_complete` accepts the responses. Returns
/// whatever arrived, which may be nothing.
pub(crate) async fn gather_until(
    session: &Session,
    subject: &str,
    body: &Value,
    is_complete: impl Fn(&[Value]) -> bool,
) -> anyhow::Result<Vec<Value>> {
    match collect(session, subject, &serde_json::to_vec(body)?, is_complete).await {
        Err(error) if error.is::<Violation>() => {
            log(error);
            Ok(Vec::new())
        }
        collected => Ok(collected?.0),
    }
}

/// Returns the responses to a request, and their round-trip times.
async fn collect(
    session: &Session,
    subject: &str,
    body: &[u8],
    is_complete: impl Fn(&[Value]) -> bool,
) -> anyhow::Result<(Vec<Value>, Vec<Duration>)> {
    permissions::publishing(subject, receive(session, subject, body, is_complete)).await?
}

async fn receive(
    session: &Session,
    subject: &str,
    body: &[u8],
    is_complete: impl Fn(&[Value]) -> bool,
) -> anyhow::Result<(Vec<Value>, Vec<Duration>)> {
    let client = session.client().await?;
    let inbox = client.new_inbox();
    let mut replies = client.subscribe(&inbox).await?;
    let sent = Instant::now();
    client.publish_request(subject, &inbox, body).await?;
    let (mut responses, mut times) = (Vec::new(), Vec::new());
    let mut wait = session.timeout;
    while let Ok(Some(reply)) = tokio::time::timeout(wait, replies.next()).await {
        if matches!(reply.status(), Some((503, _))) {
            break;
        }
        responses.push(serde_json::from_slice(reply.payload())?);
        times.push(sent.elapsed());
        if responses.len() == RESPONSES_MAX {
            break;
        }
        wait = if is_complete(&responses) {
            (times[0] * 4).clamp(RESPONSE_GAP.0, RESPONSE_GAP.1)
        } else {
            session.timeout.saturating_sub(sent.elapsed())
        };
    }
    Ok((responses, times))
}

/// Adds the server filters from the flags to a request body.
pub(crate) fn with_server_filters(session: &Session, mut body: Value) -> Value {
    let args = &session.args;
    for (flag, key) in [
        ("name", "server_name"),
        ("host", "server_host"),
        ("cluster", "cluster"),
    ] {
        if let Some(value) = args.non_empty(flag) {
            body[key] = value.into();
        }
    }
    if args.given("tags") {
        body["tags"] = args.list("tags").into();
    }
    body
}

/// Requests a monitoring endpoint from one server, by name or ID.
pub(crate) async fn request_one(
    session: &Session,
    server: &str,
    endpoint: &str,
    mut body: Value,
) -> anyhow::Result<Value> {
    let is_id = server.len() == 56 && server.starts_with('N');
    let subject = if is_id {
        format!("$SYS.REQ.SERVER.{server}.{endpoint}")
    } else {
        body["server_name"] = server.into();
        format!("$SYS.REQ.SERVER.PING.{endpoint}")
    };
    let mut responses = gather(session, &subject, &body).await?;
    Ok(responses.swap_remove(0))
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

pub(crate) fn empty_body() -> Value {
    json!({})
}
