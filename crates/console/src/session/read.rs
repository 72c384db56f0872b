//! Reads messages, keys and objects with single gets, which create no consumer and change nothing.

use data_encoding::{BASE64, BASE64URL};
use natterjack_jsapi::errors;
use serde_json::{Value, json};

use super::connection::{Delivery, succeeded};
use super::request::{Target, is_literal};
use super::{Connection, Request, Socket};
use crate::Failure;

/// Most messages per response.
pub(super) const MESSAGES_MAX: usize = 20;
/// Most bytes shown of a payload, unless it is wanted whole.
pub(super) const PREVIEW_BYTES: usize = 6 * 1024;
/// Maximum number of message gets per console request.
const GETS_MAX: usize = 1000;
/// Bytes read after which a request returns what it has.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;

pub(super) struct Message {
    pub(super) seq: u64,
    subject: String,
    pub(super) time: String,
    pub(super) headers: Vec<u8>,
    pub(super) payload: Vec<u8>,
}

/// The last value of the header `name`. A server appends its headers to those of the message.
fn header(block: &[u8], name: &str) -> Option<String> {
    let mut lines = block.rsplit(|byte| *byte == b'\n');
    let value = lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))?;
    Some(String::from_utf8_lossy(value.trim_ascii()).into_owned())
}

impl Message {
    fn from_api(response: &Delivery) -> Result<Option<Self>, Failure> {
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

    fn from_direct(response: Delivery) -> Self {
        let header = |name| header(&response.headers, name).unwrap_or_default();
        Self {
            seq: header("Nats-Sequence").parse().unwrap_or(0),
            subject: header("Nats-Subject"),
            time: header("Nats-Time-Stamp"),
            headers: response.headers,
            payload: response.payload,
        }
    }

    pub(super) fn header(&self, name: &str) -> Option<String> {
        header(&self.headers, name)
    }

    /// Whether the subject, a header or the payload contains `lowercase`, ignoring case.
    fn contains(&self, lowercase: &str) -> bool {
        let parts = [self.subject.as_bytes(), &self.headers[..], &self.payload[..]];
        let has_text = |part: &[u8]| String::from_utf8_lossy(part).to_lowercase().contains(lowercase);
        lowercase.is_empty() || parts.into_iter().any(has_text)
    }

    pub(super) fn to_json(&self, is_whole: bool) -> Value {
        let size = self.payload.len();
        let shown = if is_whole { size } else { size.min(PREVIEW_BYTES) };
        json!({
            "seq": self.seq, "subject": self.subject, "time": self.time, "size": size,
            "hdrs": BASE64.encode(&self.headers), "data": BASE64.encode(&self.payload[..shown]),
        })
    }
}

fn or_all(filter: &str) -> &str {
    if filter.is_empty() { ">" } else { filter }
}

/// Gets messages of one stream, and counts the effort. An empty filter matches all subjects.
pub(super) struct Reader<'a, S> {
    connection: &'a mut Connection<S>,
    stream: Target,
    gets: usize,
    bytes: usize,
    /// Whether the user may not use STREAM.MSG.GET.
    uses_direct_get: bool,
}

impl<'a, S: Socket> Reader<'a, S> {
    pub(super) const fn new(connection: &'a mut Connection<S>, stream: Target) -> Self {
        Self {
            connection,
            stream,
            gets: 0,
            bytes: 0,
            uses_direct_get: false,
        }
    }

    /// Whether the limits on gets and bytes allow another get.
    pub(super) const fn has_budget(&self) -> bool {
        self.gets < GETS_MAX && self.bytes < READ_BYTES_MAX
    }

    async fn request(&mut self, subject: &str, body: &str) -> Result<Delivery, Failure> {
        let response = self.connection.request(subject, "", body).await?;
        self.gets += 1;
        self.bytes += response.headers.len() + response.size;
        Ok(response)
    }

    /// Gets one message. Users of buckets are often allowed direct gets only, so those are tried after a refusal.
    async fn get(&mut self, query: &Value) -> Result<Option<Message>, Failure> {
        let mut refused = None;
        if !self.uses_direct_get {
            let subject = self.stream.api("STREAM.MSG.GET");
            match self.request(&subject, &query.to_string()).await {
                Ok(response) => return Message::from_api(&response),
                Err(failure) if failure.status == 403 => refused = Some(failure),
                Err(failure) => return Err(failure),
            }
        }
        let direct = self.stream.api("DIRECT.GET");
        // Clients put the subject of a key into the API subject, so that permissions can name single keys.
        let response = match query["last_by_subj"]
            .as_str()
            .filter(|subject| is_literal(subject))
        {
            Some(subject) => self.request(&format!("{direct}.{subject}"), "").await,
            None => self.request(&direct, &query.to_string()).await,
        };
        let found = response.and_then(|response| match response.status() {
            None => Ok(Some(Message::from_direct(response))),
            Some(b"404") => Ok(None),
            Some(b"500") => Err(Failure::new(503, "The stream cannot read this message now.")),
            Some(_) => Err(Failure::new(404, "No server responds for this stream.")),
        });
        self.uses_direct_get |= found.is_ok();
        found.map_err(|failure| refused.unwrap_or(failure))
    }

    /// The first message at or after `seq`.
    pub(super) async fn first_from(&mut self, filter: &str, seq: u64) -> Result<Option<Message>, Failure> {
        self.get(&json!({"seq": seq, "next_by_subj": or_all(filter)}))
            .await
    }

    async fn last(&mut self, filter: &str) -> Result<Option<Message>, Failure> {
        self.get(&json!({"last_by_subj": or_all(filter)})).await
    }

    /// The last message at or before `seq`. The API reads forwards only, so this takes growing steps back until it finds
    /// a message, and then bisects the gap after it.
    async fn last_until(&mut self, filter: &str, seq: u64) -> Result<Option<Message>, Failure> {
        // The wanted message is `best`, or one with a sequence in `low..=high`.
        let (mut best, mut low, mut high, mut step) = (None, 1, seq, 0u64);
        while low <= high {
            let from = match best {
                None => high.saturating_sub(step).max(low),
                Some(_) => low + (high - low) / 2,
            };
            let found = self.first_from(filter, from).await?;
            match found.filter(|message| (from..=high).contains(&message.seq)) {
                Some(message) if message.seq == high => return Ok(Some(message)),
                Some(message) => (low, best) = (message.seq + 1, Some(message)),
                None => (high, step) = (from - 1, step.saturating_mul(2).saturating_add(1)),
            }
        }
        Ok(best)
    }
}

/// A page of messages from a sequence or a time, in the order of reading. Backwards, sequence 0 stands for the end.
/// `next` is the sequence to continue at, unless nothing is left in that direction.
pub(super) async fn messages(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let (filter, wanted) = (or_all(&request.subject), request.contains.to_lowercase());
    let limit = request.limit.unwrap_or(MESSAGES_MAX).clamp(1, MESSAGES_MAX);
    let mut reader = Reader::new(connection, request.target());
    let (mut messages, mut scanned, mut next) = (Vec::new(), 0, Some(request.from));
    while let Some(from) = next.filter(|_| messages.len() < limit && reader.has_budget()) {
        let found = match (request.backwards, from) {
            (true, 0) => reader.last(filter).await?,
            (true, _) => reader.last_until(filter, from).await?,
            (false, _) if scanned == 0 && !request.time.is_empty() => {
                let query = json!({"start_time": request.time, "next_by_subj": filter});
                reader.get(&query).await?
            }
            (false, _) => reader.first_from(filter, from.max(1)).await?,
        };
        let step = if request.backwards { -1 } else { 1 };
        next = found
            .as_ref()
            .and_then(|message| message.seq.checked_add_signed(step));
        next = next.filter(|seq| *seq > 0);
        scanned += usize::from(found.is_some());
        let matching = found.filter(|message| message.contains(&wanted));
        messages.extend(matching.map(|message| message.to_json(request.whole)));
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
    let query = json!({"subjects_filter": or_all(&request.subject)});
    let info = connection
        .call(&request.target().api("STREAM.INFO"), &query)
        .await?;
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
    let (mut reader, mut rows) = (Reader::new(connection, request.target()), Vec::new());
    for (name, subject, count) in names.iter().skip(request.offset).take(MESSAGES_MAX) {
        let mut row = json!({"name": name, "subject": subject, "revisions": count});
        match reader.last(subject).await {
            Ok(found) => row["message"] = found.map(|message| message.to_json(false)).into(),
            Err(failure) if failure.status == 403 => row["error"] = failure.text.into(),
            Err(failure) => return Err(failure),
        }
        rows.push(row);
    }
    Ok(json!({"rows": rows, "total": names.len(), "offset": request.offset, "is_cut": is_cut}))
}
