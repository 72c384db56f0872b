//! Lists a consumer's dead letters, and hands them back to it.
//!
//! Each request covers a bounded part of the dead-letter stream and says where to continue. The consumer remembers which
//! dead letters it has taken, so a request can be repeated.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::redrive::{self, Location, REDRIVE, Redrive};
use natterjack_jsapi::extensions::{ConsumerSettings, dead_letter};
use natterjack_jsapi::json::{self, Base64};
use natterjack_jsapi::stream::StreamInfo;
use serde_json::{Value, json};

use super::connection::succeeded;
use super::consumer::{decode, explain};
use super::read::{MESSAGES_MAX, Message, Reader};
use super::request::{Target, is_name};
use super::{Connection, Request, Socket};
use crate::Failure;

/// The error for a message that the consumer cannot take.
const REFUSED: u64 = 10094;

/// The stream that stores a consumer's dead letters.
struct Store {
    target: Target,
    info: StreamInfo,
    /// Its domain, if that is not the consumer's.
    other_domain: String,
    /// The subjects that the dead letters may have there.
    filter: String,
}

impl Store {
    async fn find(connection: &mut Connection<impl Socket>, request: &Request) -> Result<Self, Failure> {
        let explanation = explain(connection, request).await?;
        let consumer: ConsumerInfo = decode(&explanation)?;
        let subject = ConsumerSettings::effective(&consumer.config).dead_letter;
        let subject = subject.ok_or_else(|| Failure::new(404, "The consumer has no dead-letter subject."))?;
        let recorded = explanation["dead_letters"]["domain"].as_str();
        for other_domain in std::iter::once("").chain(recorded.filter(|domain| is_name(domain))) {
            let mut target = request.target();
            if !other_domain.is_empty() {
                other_domain.clone_into(&mut target.domain);
            }
            let names = connection
                .call(&target.account_api("STREAM.NAMES"), &json!({"subject": subject}))
                .await?;
            let Some(name) = names["streams"][0].as_str().filter(|name| is_name(name)) else {
                continue;
            };
            name.clone_into(&mut target.stream);
            let info: StreamInfo = decode(&connection.call(&target.api("STREAM.INFO"), &Value::Null).await?)?;
            let is_renamed = info.config.subject_transform.is_some();
            return Ok(Self {
                target,
                info,
                other_domain: other_domain.to_owned(),
                filter: if is_renamed { String::new() } else { subject },
            });
        }
        Err(Failure::new(
            404,
            format!("No stream of this account stores the dead-letter subject {subject:?}."),
        ))
    }

    /// The last sequence to read. A run keeps that of its first request, so that a message that dies again is left.
    fn until(&self, request: &Request) -> u64 {
        request.until.unwrap_or(self.info.state.last_seq)
    }

    /// Reads the next dead letters that `request` selects, and returns them with the sequence to continue at.
    async fn read(
        &self,
        connection: &mut Connection<impl Socket>,
        request: &Request,
    ) -> Result<(Vec<Letter>, Option<u64>), Failure> {
        let mut reader = Reader::new(connection, self.target.clone());
        let (mut letters, mut next, until) = (Vec::new(), request.from.max(1), self.until(request));
        while next <= until && letters.len() < MESSAGES_MAX && reader.has_budget() {
            let found = reader.first_from(&self.filter, next).await?;
            let Some(message) = found.filter(|message| message.seq <= until) else {
                return Ok((letters, None));
            };
            next = message.seq.saturating_add(1);
            letters.extend(Letter::select(message, request));
        }
        Ok((letters, (next <= until).then_some(next)))
    }
}

/// A dead letter, with the sequence, subject and time of its original.
struct Letter {
    message: Message,
    seq: u64,
    subject: String,
    time: GoTime,
}

impl Letter {
    /// Returns `None` unless `message` is a dead letter of the request's consumer, and of its original if it names one.
    fn select(message: Message, request: &Request) -> Option<Self> {
        let seq = message.header(dead_letter::SEQUENCE)?.parse().ok()?;
        let is_selected = message.header(dead_letter::STREAM)? == request.stream
            && message.header(dead_letter::CONSUMER)? == request.consumer
            && request.original.is_none_or(|original| original == seq);
        is_selected.then_some(Self {
            seq,
            subject: message.header(dead_letter::SUBJECT)?,
            time: GoTime::parse(&message.header(dead_letter::TIME_STAMP)?).ok()?,
            message,
        })
    }

    fn into_json(mut self) -> Value {
        let header = |name| self.message.header(name);
        let origin = json!({
            "seq": self.seq, "subject": self.subject, "time": self.time.to_string(),
            "deliveries": header(dead_letter::DELIVERIES).and_then(|count| count.parse::<u64>().ok()),
            "reason": header(dead_letter::REASON), "detail": header(dead_letter::DETAIL),
        });
        self.message.headers = dead_letter::original_headers(&self.message.headers);
        let mut letter = self.message.to_json(false);
        letter["origin"] = origin;
        letter
    }

    /// Sends the original to the consumer, in parts that fit `max_payload`, and returns the last response.
    async fn send(
        &self,
        connection: &mut Connection<impl Socket>,
        request: &Request,
        store: &Store,
    ) -> Result<Value, Failure> {
        let mut location = Location::default();
        location.domain.clone_from(&store.other_domain);
        location.stream.clone_from(&store.target.stream);
        location.seq = self.message.seq;
        location.time = GoTime::parse(&self.message.time).unwrap_or_default();
        let mut body = dead_letter::original_headers(&self.message.headers);
        let mut call = Redrive::default();
        (call.letter, call.headers_len) = (location, body.len() as u64);
        (call.seq, call.time) = (self.seq, self.time);
        call.subject.clone_from(&self.subject);
        body.extend_from_slice(&self.message.payload);
        // Base64 and the other fields need the second half.
        let (mut rest, part_bytes) = (&body[..], (connection.max_payload / 2).max(1));
        loop {
            let part;
            (part, rest) = rest.split_at(rest.len().min(part_bytes));
            (call.body, call.more) = (Base64(part.to_vec()), !rest.is_empty());
            let text = String::from_utf8_lossy(&json::to_vec(&call)).into_owned();
            let response = connection
                .request(&request.consumer_api(REDRIVE), "", &text)
                .await?;
            let response = response.json()?;
            if response["state"] != redrive::PARTIAL || rest.is_empty() {
                return Ok(response);
            }
            call.offset += part.len() as u64;
        }
    }
}

/// A page of dead letters, oldest first.
pub(super) async fn list(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let store = Store::find(connection, request).await?;
    let (letters, next) = store.read(connection, request).await?;
    let letters: Vec<Value> = letters.into_iter().map(Letter::into_json).collect();
    Ok(
        json!({"messages": letters, "next": next, "stream": store.target.stream, "domain": store.other_domain}),
    )
}

/// Redrives a page of dead letters. `states` has the consumer's answer for each, or `refused`.
pub(super) async fn redrive(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let store = Store::find(connection, request).await?;
    if store.info.config.deny_delete || store.info.config.sealed {
        let stream = &store.target.stream;
        return Err(Failure::new(
            400,
            format!(
                "The stream {stream} does not allow deletes, so its dead letters would stay after a redrive."
            ),
        ));
    }
    let (letters, mut next) = store.read(connection, request).await?;
    let (mut states, mut refusal) = (Vec::new(), Value::Null);
    for letter in letters {
        let mut response = letter.send(connection, request, &store).await?;
        if response["error"]["err_code"] == REFUSED {
            refusal = response["error"]["description"].take();
            states.push("refused".into());
            continue;
        }
        let state = succeeded(response)?["state"].take();
        let is_full = state == redrive::FULL;
        if state == redrive::DONE {
            // The response is ignored: the consumer's server may have deleted it by now.
            let which = json!({"seq": letter.message.seq, "no_erase": true}).to_string();
            connection
                .request(&store.target.api("STREAM.MSG.DELETE"), "", &which)
                .await?;
        }
        states.push(state);
        if is_full {
            next = Some(letter.message.seq);
            break;
        }
    }
    Ok(json!({"states": states, "refusal": refusal, "next": next, "until": store.until(request)}))
}
