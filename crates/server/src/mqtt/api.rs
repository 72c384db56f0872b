//! JetStream requests on behalf of an MQTT client. While its task waits for a response, other inbox items are queued.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use natterjack_mqtt::encode;
use serde_json::Value;
use tokio::time::timeout;

use super::client::{Client, Store, Then};
use super::domain;
use super::hub::reply_subject;
use super::inbox::{Item, KeptMessage};
use crate::clock;
use crate::router::lane::Lane;
use crate::router::message::Routed;

/// Time without an answer after which a request is sent again.
const ASKS_AGAIN_NS: u64 = 500_000_000;

/// A failed JetStream request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// JetStream's error code; 0 for a local error such as a timeout.
    pub(super) code: u64,
    pub(super) text: String,
}

impl Failure {
    /// Stream not found.
    pub(super) const NO_STREAM: u64 = 10_059;
    /// Message not found.
    pub(super) const NO_MESSAGE: u64 = 10_037;
    /// The subject's last sequence is not the expected one.
    pub(super) const WRONG_LAST_SEQUENCE: u64 = 10_071;
    /// JetStream is not enabled for the account.
    pub(super) const NO_JETSTREAM: u64 = 10_039;

    pub(super) fn silence(text: &str) -> Self {
        Self {
            code: 0,
            text: text.to_owned(),
        }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.code {
            0 => write!(f, "{}", self.text),
            code => write!(f, "{} ({code})", self.text),
        }
    }
}

/// Parses a JetStream API response, and turns its `error` field into an `ApiError`.
pub(super) fn outcome(json: &[u8]) -> Result<Value, Failure> {
    let answer: Value = serde_json::from_slice(json).map_err(|e| Failure::silence(&e.to_string()))?;
    match answer.get("error") {
        None => Ok(answer),
        Some(error) => Err(Failure {
            code: error["err_code"].as_u64().unwrap_or(0),
            text: error["description"].as_str().unwrap_or_default().to_owned(),
        }),
    }
}

/// Decodes the headers and payload of a `message` in a JetStream API response.
pub(super) fn content(message: &Value) -> (Vec<u8>, Vec<u8>) {
    let bytes = |field: &str| {
        let text = message[field].as_str().unwrap_or_default();
        BASE64.decode(text.as_bytes()).unwrap_or_default()
    };
    (bytes("hdrs"), bytes("data"))
}

fn payload_of(request: &Value) -> String {
    if request.is_null() {
        return String::new();
    }
    request.to_string()
}

/// Publishes as the server itself. Returns `false` if there is no subscriber. The account's mappings apply, since they
/// may lead to the JetStream of another domain.
pub(super) fn publish_own(
    lane: &mut Lane,
    subject: &[u8],
    reply: Option<&[u8]>,
    headers: &[u8],
    payload: &[u8],
) -> bool {
    let Some(subject) = lane.mapped(subject).subject(subject.into()) else {
        return false;
    };
    lane.route(&Routed {
        subject: &subject,
        reply,
        headers_len: headers.len(),
        body: &[headers, payload].concat(),
        ..Routed::default()
    })
}

impl Client {
    /// Publishes as the server itself, in the client's account. Returns `false` if there is no subscriber.
    pub(super) fn tell(
        &mut self,
        subject: &[u8],
        reply: Option<&[u8]>,
        headers: &[u8],
        payload: &[u8],
    ) -> bool {
        publish_own(self.guest.lane(), subject, reply, headers, payload)
    }

    /// Publishes a request without waiting. Returns its id, or `None` if there is no subscriber.
    pub(super) fn request(&mut self, subject: &[u8], headers: &[u8], payload: &[u8]) -> Option<u64> {
        self.requests += 1;
        let reply = reply_subject(&self.origin, self.conn.id, self.requests);
        self.tell(subject, Some(reply.as_bytes()), headers, payload)
            .then_some(self.requests)
    }

    /// Sends a request and waits for the response, up to the configured API timeout.
    pub(super) async fn ask(
        &mut self,
        subject: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) -> Result<Value, Failure> {
        let until = self.answers_until();
        let answer = self.ask_until(until, subject, headers, payload).await?;
        answer.ok_or_else(|| self.late())
    }

    /// Sends a request and waits for the response. Returns `None` if `deadline` passes first.
    async fn ask_until(
        &mut self,
        until: u64,
        subject: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) -> Result<Option<Value>, Failure> {
        let Some(request) = self.request(subject, headers, payload) else {
            return Err(Failure::silence("JetStream is not available"));
        };
        self.awaited = Some(request);
        self.guest.settle().await;
        loop {
            self.take_mail();
            if let Some(answer) = self.answer.take() {
                return outcome(answer.payload()).map(Some);
            }
            let left = until.saturating_sub(clock::mono());
            if left == 0
                || timeout(Duration::from_nanos(left), self.inbox.arrived())
                    .await
                    .is_err()
            {
                self.awaited = None;
                return Ok(None);
            }
        }
    }

    fn late(&self) -> Failure {
        let waited = natterjack_jsapi::Nanos(self.guest.live().mqtt.api_timeout_ns);
        Failure::silence(&format!("timeout after {waited}"))
    }

    /// Sends an idempotent request to the JetStream API, and retries until it is answered or times out: a cluster does
    /// not respond until it has a leader.
    pub(super) async fn api_again(&mut self, what: &str, request: &Value) -> Result<Value, Failure> {
        let (subject, payload) = (self.api_subject(what), payload_of(request));
        let until = self.answers_until();
        loop {
            let next = clock::mono().saturating_add(ASKS_AGAIN_NS).min(until);
            let answer = self.ask_until(next, subject.as_bytes(), b"", payload.as_bytes());
            match answer.await? {
                Some(answer) => return Ok(answer),
                None if next == until => return Err(self.late()),
                None => {}
            }
        }
    }

    /// Sends a JetStream API request and waits for the response.
    pub(super) async fn api(&mut self, what: &str, request: &Value) -> Result<Value, Failure> {
        let subject = self.api_subject(what);
        let payload = payload_of(request);
        self.ask(subject.as_bytes(), b"", payload.as_bytes()).await
    }

    /// Sends a JetStream API request without a reply subject.
    pub(super) fn tell_api(&mut self, what: &str, request: &Value) {
        let subject = self.api_subject(what);
        let payload = payload_of(request);
        self.tell(subject.as_bytes(), None, b"", payload.as_bytes());
    }

    /// Sends a JetStream API request without waiting, and returns its id.
    pub(super) fn request_api(&mut self, what: &str, request: &Value) -> Option<u64> {
        let subject = self.api_subject(what);
        self.request(subject.as_bytes(), b"", payload_of(request).as_bytes())
    }

    fn api_subject(&self, what: &str) -> String {
        let account = Arc::clone(&self.conn.facts.lock().account.name);
        domain::api_subject(self.guest.live(), &account, what)
    }

    /// Drains the inbox, which holds the awaited response, responses to pending stores, and deliveries for the client.
    pub(super) fn take_mail(&mut self) {
        self.inbox.take(&mut self.mail);
        for item in std::mem::take(&mut self.mail.0) {
            match item {
                Item::Answer(request, answer) if self.awaited == Some(request) => {
                    self.awaited = None;
                    self.answer = Some(answer);
                }
                Item::Answer(request, answer) => self.on_stored(request, &answer),
                Item::Message(consumer, message) => self.messages.push_back((consumer, message)),
            }
        }
    }

    /// Waits for the responses to all `requests`, which are queued behind the earlier pending stores.
    pub(super) async fn all_stored(&mut self, requests: Vec<u64>) -> Result<(), Failure> {
        let until = self.answers_until();
        let mut store = Store {
            requests,
            failure: None,
            sequence: 0,
            until,
            then: Then::Nothing,
        };
        while !store.requests.is_empty() {
            self.guest.settle().await;
            self.stores.push_back(store);
            self.take_mail();
            // Nothing else was pushed meanwhile, so the last entry is this one.
            let Some(back) = self.stores.pop_back() else { break };
            store = back;
            if let Some(failure) = store.failure.take() {
                return Err(failure);
            }
            let left = until.saturating_sub(clock::mono());
            if !store.requests.is_empty()
                && timeout(Duration::from_nanos(left), self.inbox.arrived())
                    .await
                    .is_err()
            {
                return Err(Failure::silence("timeout"));
            }
        }
        Ok(())
    }

    /// The deadline for a request sent now, in monotonic nanoseconds.
    pub(super) fn answers_until(&self) -> u64 {
        let api_timeout = u64::try_from(self.guest.live().mqtt.api_timeout_ns).unwrap_or(0);
        clock::mono().saturating_add(api_timeout)
    }

    /// Records the response to a request of a pending store.
    fn on_stored(&mut self, request: u64, answer: &KeptMessage) {
        let Some(store) = self
            .stores
            .iter_mut()
            .find(|store| store.requests.contains(&request))
        else {
            return;
        };
        store.requests.retain(|other| *other != request);
        match outcome(answer.payload()) {
            Ok(answer) => store.sequence = answer["seq"].as_u64().unwrap_or(0),
            Err(failure) => {
                store.failure.get_or_insert(failure);
            }
        }
    }

    /// Sends a PUBACK, PUBREC, PUBREL or PUBCOMP.
    pub(super) fn answer(&mut self, kind: u8, id: u16) {
        let mut out = Vec::new();
        encode::answer(&mut out, kind, id);
        super::trace::sent(&self.conn, || {
            let name = match kind {
                encode::PUBACK => "PUBACK",
                encode::PUBREC => "PUBREC",
                encode::PUBREL => "PUBREL",
                _ => "PUBCOMP",
            };
            format!("{name} pi={id}")
        });
        self.guest.send(&out);
    }
}
