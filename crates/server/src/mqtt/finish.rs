//! Cleanup when a client's connection closes: publishes its will, and deletes or suspends its session.

use natterjack_mqtt::record;
use serde_json::json;

use super::client::{Client, Then};
use super::publish::Message;
use super::session::{LastWill, Session};
use crate::conn::CloseReason;

/// Negative acknowledgement, which requests a redelivery.
const AGAIN: &[u8] = b"-NAK";

impl Client {
    pub(super) async fn finish(&mut self) {
        let reason = self.conn.facts.lock().reason;
        if reason != Some(CloseReason::ServerShutdown) {
            // A released QoS 2 message left in its stream would be mistaken for the next one with its packet
            // identifier.
            self.await_stores(|then| matches!(then, Then::Forget(..))).await;
        }
        if let Some(will) = self.session.as_mut().and_then(|session| session.will.take())
            && reason != Some(CloseReason::DuplicateClientId)
        {
            self.publish_will(&will).await;
        }
        if let Some(session) = self.session.take() {
            self.leave_session(&session);
            if let Some(hub) = &self.hub {
                hub.release(&session.id, &self.conn);
            }
        }
        if let Some(hub) = self.hub.take() {
            hub.leave(self.conn.id);
        }
        self.inbox.close();
        self.guest.finish().await;
    }

    async fn publish_will(&mut self, will: &LastWill) {
        let message = Message {
            topic: will.topic.as_bytes(),
            subject: &will.subject,
            payload: &will.payload,
            qos: will.qos,
            flags: will.qos.number() << 1 | u8::from(will.retain),
            id: None,
        };
        // The client has gone and needs no acknowledgement.
        let _requests = self.spread(&message);
        self.guest.settle().await;
    }

    /// Deletes the record and consumers of a clean session. For a persistent session, naks the unacknowledged messages,
    /// so that they are redelivered as soon as the client reconnects.
    fn leave_session(&mut self, session: &Session) {
        for consumer in session.consumers.values() {
            self.conn.drop_sub(&consumer.sub);
        }
        if !session.record.clean {
            for ack in session
                .flights
                .unanswered()
                .into_iter()
                .filter(|ack| !ack.is_empty())
            {
                self.tell(ack, None, b"", AGAIN);
            }
            let messages = std::mem::take(&mut self.messages);
            for message in session
                .held
                .values()
                .chain(messages.iter().map(|(_, message)| message))
            {
                self.tell(&message.reply, None, b"", AGAIN);
            }
            return;
        }
        if self.conn.facts.lock().reason == Some(CloseReason::DuplicateClientId) {
            // The connection that took the session over reads the record and deletes the consumers.
            return;
        }
        let releases = session
            .record
            .pubrel
            .iter()
            .map(|config| (record::OUTGOING, config));
        let consumers = session
            .record
            .cons
            .values()
            .map(|config| (record::MESSAGES, config));
        for (stream, config) in consumers.chain(releases) {
            self.delete_consumer(stream, config);
        }
        if session.sequence > 0 {
            let request = json!({ "seq": session.sequence, "no_erase": true });
            self.tell_api(&format!("STREAM.MSG.DELETE.{}", record::SESSIONS), &request);
        }
    }
}
