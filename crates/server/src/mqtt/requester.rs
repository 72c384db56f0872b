//! JetStream requests of MQTT background tasks. They use the API like a client, since a stream may be on another
//! server.

use std::sync::Arc;
use std::time::Duration;

use natterjack_mqtt::record;
use serde_json::Value;
use tokio::time::timeout;

use super::api::{Failure, outcome, publish_own};
use super::domain;
use super::hub::{Hub, reply_subject};
use super::inbox::{Inbox, Item, Pile};
use crate::account::Account;
use crate::router::lane::Lane;
use crate::server::Server;

/// Sends requests in one account, one at a time.
pub(super) struct Requester {
    server: Arc<Server>,
    pub(super) hub: Arc<Hub>,
    lane: Lane,
    /// Hash of this server's name.
    pub(super) origin: String,
    /// Takes the place of a connection id in reply subjects.
    id: u64,
    inbox: Arc<Inbox>,
    requests: u64,
}

impl Requester {
    /// Returns `None` if MQTT is off.
    pub(super) fn new(server: &Arc<Server>, account: &Arc<Account>) -> Option<Self> {
        let mqtt = server.mqtt.get()?;
        let hub = mqtt.hub(
            account,
            &domain::session_prefix(&server.live.load(), &account.name),
        );
        let (id, inbox) = (server.next_conn_id(), Arc::new(Inbox::new(usize::MAX)));
        hub.join(id, &inbox);
        Some(Self {
            server: Arc::clone(server),
            hub,
            lane: Lane::new(server, account),
            origin: mqtt.hash.clone(),
            id,
            inbox,
            requests: 0,
        })
    }

    pub(super) fn account(&self) -> &str {
        &self.lane.account.name
    }

    /// Sends the API request `verb` for the stream of retained messages.
    pub(super) async fn retained_api(&mut self, verb: &str, request: &Value) -> Result<Value, Failure> {
        let what = format!("{verb}.{}", record::RETAINED);
        let subject = domain::api_subject(&self.server.live.load(), self.account(), &what);
        self.ask(&subject, b"", request.to_string().as_bytes()).await
    }

    pub(super) async fn ask(
        &mut self,
        subject: &str,
        headers: &[u8],
        payload: &[u8],
    ) -> Result<Value, Failure> {
        self.requests += 1;
        let reply = reply_subject(&self.origin, self.id, self.requests);
        publish_own(
            &mut self.lane,
            subject.as_bytes(),
            Some(reply.as_bytes()),
            headers,
            payload,
        );
        self.lane.flush();
        let wait = Duration::from_nanos(self.server.live.load().mqtt.api_timeout_ns.unsigned_abs());
        timeout(wait, answer_to(self.requests, &self.inbox))
            .await
            .unwrap_or_else(|_| Err(Failure::silence("timeout")))
    }
}

impl Drop for Requester {
    fn drop(&mut self) {
        self.hub.leave(self.id);
    }
}

/// Waits for the response to `request`, and drops others: a stream behind a leaf node connection may respond too.
async fn answer_to(request: u64, inbox: &Inbox) -> Result<Value, Failure> {
    loop {
        inbox.arrived().await;
        let mut mail = Pile::default();
        inbox.take(&mut mail);
        for item in mail.0 {
            match item {
                Item::Answer(number, answer) if number == request => return outcome(answer.payload()),
                _ => {}
            }
        }
    }
}
