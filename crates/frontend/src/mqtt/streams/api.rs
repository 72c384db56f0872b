//! JetStream requests on behalf of an MQTT client. While its task waits for a response, other inbox items are queued.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use natterjack_broker::mqtt::domain;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_mqtt::encode;
use natterjack_net::clock;
use serde_json::Value;
use tokio::time::timeout;

use crate::mqtt::client::{AfterStore, Client, PendingStore};
use crate::mqtt::clients::reply_subject;
use crate::mqtt::inbox::{Item, OwnedMessage};

/// Time without an answer after which a request is sent again.
const RETRY_INTERVAL_NS: u64 = 500_000_000;

/// A failed JetStream request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    /// JetStream's error code; 0 for a local error such as a timeout.
    pub(crate) code: u64,
    pub(crate) text: String,
}

impl ApiError {
    /// Stream not found.
    pub(crate) const NO_STREAM: u64 = 10_059;
    /// Message not found.
    pub(crate) const NO_MESSAGE: u64 = 10_037;
    /// The subject's last sequence is not the expected one.
    pub(crate) const WRONG_LAST_SEQUENCE: u64 = 10_071;
    /// JetStream is not enabled for the account.
    pub(crate) const NO_JETSTREAM: u64 = 10_039;

    pub(crate) fn local(text: &str) -> Self {
        Self {
            code: 0,
            text: text.to_owned(),
        }
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.code {
            0 => write!(f, "{}", self.text),
            code => write!(f, "{} ({code})", self.text),
        }
    }
}

/// Parses a JetStream API response, and turns its `error` field into an `ApiError`.
pub(super) fn parse_response(json: &[u8]) -> Result<Value, ApiError> {
    let response: Value = serde_json::from_slice(json).map_err(|e| ApiError::local(&e.to_string()))?;
    match response.get("error") {
        None => Ok(response),
        Some(error) => Err(ApiError {
            code: error["err_code"].as_u64().unwrap_or(0),
            text: error["description"].as_str().unwrap_or_default().to_owned(),
        }),
    }
}

/// Decodes the headers and payload of a `message` in a JetStream API response.
pub(crate) fn decode_message(message: &Value) -> (Vec<u8>, Vec<u8>) {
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
pub(super) fn publish_internal(
    dispatcher: &mut Dispatcher,
    subject: &[u8],
    reply: Option<&[u8]>,
    headers: &[u8],
    payload: &[u8],
) -> bool {
    let Some(subject) = dispatcher.apply_mappings(subject).subject(subject.into()) else {
        return false;
    };
    dispatcher.route(&Routed {
        subject: &subject,
        reply,
        headers_len: headers.len(),
        body: &[headers, payload].concat(),
        ..Routed::default()
    })
}

impl Client {
    /// Publishes as the server itself, in the client's account. Returns `false` if there is no subscriber.
    pub(crate) fn publish_internal(
        &mut self,
        subject: &[u8],
        reply: Option<&[u8]>,
        headers: &[u8],
        payload: &[u8],
    ) -> bool {
        publish_internal(self.login.dispatcher(), subject, reply, headers, payload)
    }

    /// Publishes a request without waiting. Returns its id, or `None` if there is no subscriber.
    pub(crate) fn send_request(&mut self, subject: &[u8], headers: &[u8], payload: &[u8]) -> Option<u64> {
        self.last_request_id += 1;
        let reply = reply_subject(&self.origin, self.conn.id, self.last_request_id);
        self.publish_internal(subject, Some(reply.as_bytes()), headers, payload)
            .then_some(self.last_request_id)
    }

    /// Sends a request and waits for the response, up to the configured API timeout.
    pub(crate) async fn request(
        &mut self,
        subject: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) -> Result<Value, ApiError> {
        let deadline = self.request_deadline();
        let response = self.request_until(deadline, subject, headers, payload).await?;
        response.ok_or_else(|| self.timeout_error())
    }

    /// Sends a request and waits for the response. Returns `None` if `deadline` passes first.
    async fn request_until(
        &mut self,
        deadline: u64,
        subject: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) -> Result<Option<Value>, ApiError> {
        let Some(request) = self.send_request(subject, headers, payload) else {
            return Err(ApiError::local("JetStream is not available"));
        };
        self.awaited_request = Some(request);
        self.login.flush().await;
        loop {
            self.drain_inbox();
            if let Some(response) = self.response.take() {
                return parse_response(response.payload()).map(Some);
            }
            let left = deadline.saturating_sub(clock::mono());
            if left == 0
                || timeout(Duration::from_nanos(left), self.inbox.wait_for_items())
                    .await
                    .is_err()
            {
                self.awaited_request = None;
                return Ok(None);
            }
        }
    }

    fn timeout_error(&self) -> ApiError {
        let waited = natterjack_jsapi::Nanos(self.login.config().mqtt.api_timeout_ns);
        ApiError::local(&format!("timeout after {waited}"))
    }

    /// Sends an idempotent request to the JetStream API, and retries until it is answered or times out: a cluster does
    /// not respond until it has a leader.
    pub(super) async fn api_with_retry(
        &mut self,
        endpoint: &str,
        request: &Value,
    ) -> Result<Value, ApiError> {
        let (subject, payload) = (self.api_subject(endpoint), payload_of(request));
        let deadline = self.request_deadline();
        loop {
            let next = clock::mono().saturating_add(RETRY_INTERVAL_NS).min(deadline);
            let response = self.request_until(next, subject.as_bytes(), b"", payload.as_bytes());
            match response.await? {
                Some(response) => return Ok(response),
                None if next == deadline => return Err(self.timeout_error()),
                None => {}
            }
        }
    }

    /// Sends a JetStream API request and waits for the response.
    pub(crate) async fn api(&mut self, endpoint: &str, request: &Value) -> Result<Value, ApiError> {
        let subject = self.api_subject(endpoint);
        let payload = payload_of(request);
        self.request(subject.as_bytes(), b"", payload.as_bytes()).await
    }

    /// Sends a JetStream API request without a reply subject.
    pub(crate) fn api_no_reply(&mut self, endpoint: &str, request: &Value) {
        let subject = self.api_subject(endpoint);
        let payload = payload_of(request);
        self.publish_internal(subject.as_bytes(), None, b"", payload.as_bytes());
    }

    /// Sends a JetStream API request without waiting, and returns its id.
    pub(crate) fn send_api_request(&mut self, endpoint: &str, request: &Value) -> Option<u64> {
        let subject = self.api_subject(endpoint);
        self.send_request(subject.as_bytes(), b"", payload_of(request).as_bytes())
    }

    fn api_subject(&self, endpoint: &str) -> String {
        let account = Arc::clone(&self.conn.state.lock().account.name);
        domain::api_subject(self.login.config(), &account, endpoint)
    }

    /// Drains the inbox, which holds the awaited response, responses to pending stores, and deliveries for the client.
    pub(crate) fn drain_inbox(&mut self) {
        self.inbox.take(&mut self.inbox_batch);
        for item in std::mem::take(&mut self.inbox_batch.0) {
            match item {
                Item::Response(request, response) if self.awaited_request == Some(request) => {
                    self.awaited_request = None;
                    self.response = Some(response);
                }
                Item::Response(request, response) => self.on_store_response(request, &response),
                Item::Delivery(consumer, message) => self.deliveries.push_back((consumer, message)),
            }
        }
    }

    /// Waits for the responses to all `requests`, which are queued behind the earlier pending stores.
    pub(crate) async fn wait_for_responses(&mut self, requests: Vec<u64>) -> Result<(), ApiError> {
        let deadline = self.request_deadline();
        let mut store = PendingStore {
            requests,
            error: None,
            sequence: 0,
            deadline,
            then: AfterStore::Nothing,
        };
        while !store.requests.is_empty() {
            self.login.flush().await;
            self.pending_stores.push_back(store);
            self.drain_inbox();
            // Nothing else was pushed meanwhile, so the last entry is this one.
            let Some(back) = self.pending_stores.pop_back() else {
                break;
            };
            store = back;
            if let Some(error) = store.error.take() {
                return Err(error);
            }
            let left = deadline.saturating_sub(clock::mono());
            if !store.requests.is_empty()
                && timeout(Duration::from_nanos(left), self.inbox.wait_for_items())
                    .await
                    .is_err()
            {
                return Err(ApiError::local("timeout"));
            }
        }
        Ok(())
    }

    /// The deadline for a request sent now, in monotonic nanoseconds.
    pub(crate) fn request_deadline(&self) -> u64 {
        let api_timeout = u64::try_from(self.login.config().mqtt.api_timeout_ns).unwrap_or(0);
        clock::mono().saturating_add(api_timeout)
    }

    /// Records the response to a request of a pending store.
    fn on_store_response(&mut self, request: u64, response: &OwnedMessage) {
        let Some(store) = self
            .pending_stores
            .iter_mut()
            .find(|store| store.requests.contains(&request))
        else {
            return;
        };
        store.requests.retain(|other| *other != request);
        match parse_response(response.payload()) {
            Ok(response) => store.sequence = response["seq"].as_u64().unwrap_or(0),
            Err(error) => {
                store.error.get_or_insert(error);
            }
        }
    }

    /// Sends a PUBACK, PUBREC, PUBREL or PUBCOMP.
    pub(crate) fn send_ack(&mut self, kind: u8, id: u16) {
        let mut out = Vec::new();
        encode::ack(&mut out, kind, id);
        natterjack_broker::mqtt::trace::sent(&self.conn, || {
            let name = match kind {
                encode::PUBACK => "PUBACK",
                encode::PUBREC => "PUBREC",
                encode::PUBREL => "PUBREL",
                _ => "PUBCOMP",
            };
            format!("{name} pi={id}")
        });
        self.login.send(&out);
    }
}
