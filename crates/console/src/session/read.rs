//! Reads messages, keys and objects with single gets, which create no consumer and change nothing.

use data_encoding::{BASE64, BASE64URL};
use natterjack_jsapi::errors;
use serde_json::{Value, json};

use super::connection::{Response, succeeded};
use super::request::is_word;
use super::{Connection, Request, Socket};
use crate::Failure;

/// Most messages per response.
const MESSAGES_MAX: usize = 20;
/// Most bytes shown of a payload, unless it is wanted whole.
const PREVIEW_BYTES: usize = 6 * 1024;
/// Most messages that one request searches.
const SCAN_MAX: usize = 1000;
/// Bytes read after which a request returns what it has.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;

struct Message {
    seq: u64,
    subject: String,
    time: String,
    headers: Vec<u8>,
    payload: Vec<u8>,
}

impl Message {
    fn from_api(response: &Response) -> Result<Option<Self>, Failure> {
        let body = response.json()?;
        if body["error"]["err_code"] == errors::NO_MESSAGE_FOUND.err_code {
            return Ok(None);
        }
        let body = succeeded(body)?;
        let text = |name: &str| body["message"][name].as_str().unwrap_or_default();
        let bytes = |name: &str| BASE64.decode(text(name).as_bytes()).unwrap_or_default();
        Ok(Some(Self {
            seq: body["message"]["seq"].as_u64().unwrap_or(0),
            subject: text("subject").to_owned(),
            time: text("time").to_owned(),
            headers: bytes("hdrs"),
            payload: bytes("data"),
        }))
    }

    fn from_direct(response: Response) -> Self {
        let headers = String::from_utf8_lossy(&response.headers).into_owned();
        // The server appends its headers to those of the message.
        let header = |name: &str| {
            let value = headers.lines().rev().find_map(|line| line.strip_prefix(name));
            value.unwrap_or_default().trim().to_owned()
        };
        Self {
            seq: header("Nats-Sequence:").parse().unwrap_or(0),
            subject: header("Nats-Subject:"),
            time: header("Nats-Time-Stamp:"),
            headers: response.headers,
            payload: response.payload,
        }
    }

    /// Whether the subject, a header or the payload contains `lowercase`, ignoring case.
    fn contains(&self, lowercase: &str) -> bool {
        let parts = [self.subject.as_bytes(), &self.headers[..], &self.payload[..]];
        let has_text = |part: &[u8]| String::from_utf8_lossy(part).to_lowercase().contains(lowercase);
        lowercase.is_empty() || parts.into_iter().any(has_text)
    }

    fn to_json(&self, is_whole: bool) -> Value {
        let size = self.payload.len();
        let shown = if is_whole { size } else { size.min(PREVIEW_BYTES) };
        json!({
            "seq": self.seq, "subject": self.subject, "time": self.time, "size": size,
            "hdrs": BASE64.encode(&self.headers), "data": BASE64.encode(&self.payload[..shown]),
        })
    }
}

/// Gets one message. Users of buckets are often allowed direct gets only, so those are tried after a refusal.
async fn get(
    connection: &mut Connection<impl Socket>,
    request: &Request,
    query: &Value,
) -> Result<Option<Message>, Failure> {
    let mut refused = None;
    if !connection.uses_direct_get {
        match connection
            .request(&request.api("STREAM.MSG.GET"), "", &query.to_string())
            .await
        {
            Ok(response) => return Message::from_api(&response),
            Err(failure) if failure.status == 403 => refused = Some(failure),
            Err(failure) => return Err(failure),
        }
    }
    let direct = request.api("DIRECT.GET");
    // Clients put the subject of a key into the API subject, so that permissions can name single keys.
    let response = match query["last_by_subj"].as_str().filter(|subject| is_word(subject)) {
        Some(subject) => connection.request(&format!("{direct}.{subject}"), "", "").await,
        None => connection.request(&direct, "", &query.to_string()).await,
    };
    let found = response.and_then(|response| match response.status() {
        None => Ok(Some(Message::from_direct(response))),
        Some(b"404") => Ok(None),
        Some(_) => Err(Failure::new(404, "No server responds for this stream.")),
    });
    connection.uses_direct_get |= found.is_ok();
    found.map_err(|failure| refused.unwrap_or(failure))
}

/// A page of messages from a sequence or a time. `next` is the sequence to continue at, unless the end was reached.
pub(super) async fn messages(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let filter = if request.subject.is_empty() {
        ">"
    } else {
        &request.subject
    };
    let limit = request.limit.unwrap_or(MESSAGES_MAX).clamp(1, MESSAGES_MAX);
    let wanted = request.contains.to_lowercase();
    let mut next = Some(request.from.max(1));
    let (mut messages, mut scanned, mut bytes) = (Vec::new(), 0, 0);
    while messages.len() < limit && scanned < SCAN_MAX && bytes < READ_BYTES_MAX {
        let query = if scanned == 0 && !request.time.is_empty() {
            json!({"start_time": request.time, "next_by_subj": filter})
        } else {
            json!({"seq": next, "next_by_subj": filter})
        };
        let Some(message) = get(connection, request, &query).await? else {
            next = None;
            break;
        };
        next = Some(message.seq.saturating_add(1));
        scanned += 1;
        bytes += message.headers.len() + message.payload.len();
        if message.contains(&wanted) {
            messages.push(message.to_json(request.whole));
        }
    }
    Ok(json!({"messages": messages, "next": next, "scanned": scanned}))
}

/// The key or the object name that `subject` stands for.
fn entry_name(subject: &str) -> String {
    let rest = subject.splitn(3, '.').nth(2).unwrap_or(subject);
    let encoded = rest.strip_prefix("M.").filter(|_| subject.starts_with("$O."));
    match encoded.and_then(|name| BASE64URL.decode(name.as_bytes()).ok()) {
        Some(name) => String::from_utf8_lossy(&name).into_owned(),
        None => rest.to_owned(),
    }
}

/// A page of the keys or objects whose name contains the search text, each with its last message.
pub(super) async fn latest(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let filter = if request.subject.is_empty() {
        ">"
    } else {
        &request.subject
    };
    let query = json!({"subjects_filter": filter}).to_string();
    let info = succeeded(
        connection
            .request(&request.api("STREAM.INFO"), "", &query)
            .await?
            .json()?,
    )?;
    let subjects = info["state"]["subjects"].as_object();
    let is_cut = info["total"].as_u64().unwrap_or(0) > subjects.map_or(0, |all| all.len() as u64);
    let wanted = request.contains.to_lowercase();
    let mut names: Vec<_> = subjects
        .into_iter()
        .flatten()
        .map(|(subject, count)| (entry_name(subject), subject, count))
        .filter(|(name, ..)| name.to_lowercase().contains(&wanted))
        .collect();
    names.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let mut rows = Vec::new();
    for (name, subject, count) in names.iter().skip(request.offset).take(MESSAGES_MAX) {
        let mut row = json!({"name": name, "subject": subject, "revisions": count});
        match get(connection, request, &json!({"last_by_subj": subject})).await {
            Ok(found) => row["message"] = found.map(|message| message.to_json(false)).into(),
            Err(failure) if failure.status == 403 => row["error"] = failure.text.into(),
            Err(failure) => return Err(failure),
        }
        rows.push(row);
    }
    Ok(json!({"rows": rows, "total": names.len(), "offset": request.offset, "is_cut": is_cut}))
}
