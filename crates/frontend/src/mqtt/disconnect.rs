//! Cleanup when a client's connection closes: publishes its will, and deletes or suspends its session.

use natterjack_broker::conn::CloseReason;
use natterjack_mqtt::record;
use serde_json::json;

use super::client::{AfterStore, Client};
use super::publish::Message;
use super::session::{LastWill, Session};

/// Negative acknowledgement, which requests a redelivery.
const NAK: &[u8] = b"-NAK";

impl Client {
    pub(super) async fn finish(&mut self) {
        let reason = self.conn.state.lock().reason;
        // A released QoS 2 message left in its stream would be mistaken for the next one with its packet identifier.
        self.wait_for_stores(|then| matches!(then, AfterStore::DeleteReleased(..)))
            .await;
        if let Some(will) = self.session.as_mut().and_then(|session| session.will.take())
            && reason != Some(CloseReason::DuplicateClientId)
        {
            self.publish_will(&will, reason).await;
        }
        if let Some(session) = self.session.take() {
            self.close_session(&session);
            if let Some(clients) = &self.clients {
                clients.release(&session.id, &self.conn);
            }
        }
        if let Some(clients) = self.clients.take() {
            clients.unregister_inbox(self.conn.id);
        }
        self.inbox.close();
        self.login.finish().await;
    }

    async fn publish_will(&mut self, will: &LastWill, reason: Option<CloseReason>) {
        let message = Message {
            topic: will.topic.as_bytes(),
            subject: &will.subject,
            payload: &will.payload,
            qos: will.qos,
            flags: will.qos.number() << 1 | u8::from(will.retain),
            id: None,
        };
        let requests = self.route_and_store(&message);
        self.login.flush().await;
        // The client needs no acknowledgement, but a shutdown stops JetStream once this connection has ended.
        if reason == Some(CloseReason::ServerShutdown) {
            self.push_pending_store(requests, AfterStore::Nothing);
            self.wait_for_stores(|_| true).await;
        }
    }

    /// Deletes the record and consumers of a clean session. For a persistent session, naks the unacknowledged messages,
    /// so that they are redelivered as soon as the client reconnects.
    fn close_session(&mut self, session: &Session) {
        for consumer in session.consumers.values() {
            self.conn.remove_sub(&consumer.sub);
        }
        if !session.record.clean {
            for ack in session
                .in_flight
                .unanswered()
                .into_iter()
                .filter(|ack| !ack.is_empty())
            {
                self.publish_internal(ack, None, b"", NAK);
            }
            let messages = std::mem::take(&mut self.deliveries);
            for message in session
                .deferred
                .values()
                .chain(messages.iter().map(|(_, message)| message))
            {
                self.publish_internal(&message.reply, None, b"", NAK);
            }
            return;
        }
        if self.conn.state.lock().reason == Some(CloseReason::DuplicateClientId) {
            // The connection that took the session over reads the record and deletes the consumers.
            return;
        }
        let pubrels = session
            .record
            .pubrel
            .iter()
            .map(|config| (record::OUTGOING, config));
        let consumers = session
            .record
            .cons
            .values()
            .map(|config| (record::MESSAGES, config));
        for (stream, config) in consumers.chain(pubrels) {
            self.delete_consumer(stream, config);
        }
        if session.sequence > 0 {
            let request = json!({ "seq": session.sequence, "no_erase": true });
            self.api_no_reply(&format!("STREAM.MSG.DELETE.{}", record::SESSIONS), &request);
        }
    }
}
