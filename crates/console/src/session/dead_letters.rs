//! Lists a consumer's dead letters, and hands them back to it.
//!
//! Each request covers a bounded part of the dead-letter stream and says where to continue. The consumer remembers which
//! dead letters it has taken, so a request can be repeated.

use natterjack_changes::redrive::{self, Answer};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::redrive::{FULL, Location, REDRIVE, Redrive, Redriven};
use natterjack_jsapi::extensions::{ConsumerSettings, dead_letter};
use natterjack_jsapi::json;
use natterjack_jsapi::stream::{Refusal, StreamInfo};
use serde_json::{Value, json};

use super::connection::succeeded;
use super::consumer::{decode, explain};
use super::read::{MESSAGES_MAX, Message, Reader};
use super::request::{Target, is_name};
use super::{Connection, Request, Socket};
use crate::Failure;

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
            return Ok(Self {
                target,
                filter: redrive::filter(&info.config, &subject),
                info,
                other_domain: other_domain.to_owned(),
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

    fn stored_in(&self, store: &Store) -> redrive::Letter<'_> {
        let mut location = Location::default();
        location.domain.clone_from(&store.other_domain);
        location.stream.clone_from(&store.target.stream);
        location.seq = self.message.seq;
        location.time = GoTime::parse(&self.message.time).unwrap_or_default();
        redrive::Letter {
            location,
            headers: &self.message.headers,
            payload: &self.message.payload,
            seq: self.seq,
            subject: &self.subject,
            time: self.time,
        }
    }
}

/// The calls of a redrive, with their subjects.
struct Calls<'a, S> {
    connection: &'a mut Connection<S>,
    redrive: String,
    delete: String,
}

impl<S: Socket> redrive::Api for Calls<'_, S> {
    type Error = Failure;

    async fn redrive(&mut self, request: &Redrive) -> Result<Answer, Failure> {
        let body = String::from_utf8_lossy(&json::to_vec(request)).into_owned();
        let response = self.connection.request(&self.redrive, "", &body).await?.json()?;
        let error = decode::<Refusal>(&response)?.error;
        match error.and_then(|error| Answer::refusal(&error.into())) {
            Some(refusal) => Ok(refusal),
            None => Ok(Answer::State(decode::<Redriven>(&succeeded(response)?)?.state)),
        }
    }

    async fn delete(&mut self, seq: u64) -> Result<(), Failure> {
        let which = json!({"seq": seq, "no_erase": true}).to_string();
        self.connection.request(&self.delete, "", &which).await.map(drop)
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
    if !redrive::allows_deletes(&store.info.config) {
        let stream = &store.target.stream;
        return Err(Failure::new(
            400,
            format!(
                "The stream {stream} does not allow deletes, so its dead letters would stay after a redrive."
            ),
        ));
    }
    let (letters, mut next) = store.read(connection, request).await?;
    let (mut states, mut refusal, max_payload) = (Vec::new(), None, connection.max_payload);
    let mut calls = Calls {
        connection,
        redrive: request.consumer_api(REDRIVE),
        delete: store.target.api("STREAM.MSG.DELETE"),
    };
    for letter in letters {
        let answer = redrive::send(&mut calls, letter.stored_in(&store), max_payload).await?;
        let is_full = answer.is(FULL);
        states.push(match answer {
            Answer::State(state) => state,
            Answer::Refused(error) => {
                refusal = Some(error.description);
                "refused".to_owned()
            }
        });
        if is_full {
            next = Some(letter.message.seq);
            break;
        }
    }
    Ok(json!({"states": states, "refusal": refusal, "next": next, "until": store.until(request)}))
}
