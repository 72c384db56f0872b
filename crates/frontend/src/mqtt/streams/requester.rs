//! JetStream requests of MQTT background tasks. They use the API like a client, since a stream may be on another
//! server.

use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_broker::mqtt::domain;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_mqtt::record;
use serde_json::Value;
use tokio::time::timeout;

use super::api::{ApiError, parse_response, publish_internal};
use crate::mqtt::Mqtt;
use crate::mqtt::clients::{MqttClients, reply_subject};
use crate::mqtt::inbox::{Inbox, Item, Items};

/// Sends requests in one account, one at a time.
pub(crate) struct Requester {
    broker: Arc<Broker>,
    pub(crate) clients: Arc<MqttClients>,
    dispatcher: Dispatcher,
    /// Hash of this server's name.
    pub(crate) origin: String,
    /// Takes the place of a connection id in reply subjects.
    id: u64,
    inbox: Arc<Inbox>,
    last_request_id: u64,
}

impl Requester {
    pub(crate) fn new(broker: &Arc<Broker>, mqtt: &Mqtt, account: &Arc<Account>) -> Self {
        let clients = mqtt.clients(
            account,
            &domain::session_prefix(&broker.config.load(), &account.name),
        );
        let (id, inbox) = (broker.next_conn_id(), Arc::new(Inbox::new(usize::MAX)));
        clients.register_inbox(id, &inbox);
        Self {
            broker: Arc::clone(broker),
            clients,
            dispatcher: Dispatcher::new(broker, account),
            origin: mqtt.hash.clone(),
            id,
            inbox,
            last_request_id: 0,
        }
    }

    pub(super) fn account(&self) -> &str {
        &self.dispatcher.account.name
    }

    /// Sends the API request `verb` for the stream of retained messages.
    pub(crate) async fn retained_api(&mut self, verb: &str, request: &Value) -> Result<Value, ApiError> {
        let endpoint = format!("{verb}.{}", record::RETAINED);
        let subject = domain::api_subject(&self.broker.config.load(), self.account(), &endpoint);
        self.request(&subject, b"", request.to_string().as_bytes()).await
    }

    pub(crate) async fn request(
        &mut self,
        subject: &str,
        headers: &[u8],
        payload: &[u8],
    ) -> Result<Value, ApiError> {
        self.last_request_id += 1;
        let reply = reply_subject(&self.origin, self.id, self.last_request_id);
        publish_internal(
            &mut self.dispatcher,
            subject.as_bytes(),
            Some(reply.as_bytes()),
            headers,
            payload,
        );
        self.dispatcher.flush();
        let wait = Duration::from_nanos(self.broker.config.load().mqtt.api_timeout_ns.unsigned_abs());
        timeout(wait, wait_for_response(self.last_request_id, &self.inbox))
            .await
            .unwrap_or_else(|_| Err(ApiError::local("timeout")))
    }
}

impl Drop for Requester {
    fn drop(&mut self) {
        self.clients.unregister_inbox(self.id);
    }
}

/// Waits for the response to `request`, and drops others: a stream behind a leaf node connection may respond too.
async fn wait_for_response(request: u64, inbox: &Inbox) -> Result<Value, ApiError> {
    loop {
        inbox.wait_for_items().await;
        let mut batch = Items::default();
        inbox.take(&mut batch);
        for item in batch.0 {
            match item {
                Item::Response(number, response) if number == request => {
                    return parse_response(response.payload());
                }
                _ => {}
            }
        }
    }
}
