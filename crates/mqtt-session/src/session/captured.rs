//! Messages from the client on a topic that a stream of the account captures. They are acknowledged only once that
//! stream has stored them too.
//!
//! Only PUBREC can refuse a QoS 2 message, and the client forgets the message at PUBREC. So on such a topic it is
//! published at once, instead of at PUBREL:
//!
//! 1. A ticket, which holds a new message id for the packet identifier, is stored in `$MQTT_qos2in`.
//! 2. The message is routed and stored with that id. A repeated PUBLISH that finds only the ticket stores it again,
//!    which the streams drop as a duplicate, and does not route it to other subscribers.
//! 3. An empty entry is stored where the message would wait for its PUBREL, and PUBREC is sent.
//! 4. PUBREL deletes the ticket, and then the entry. A ticket must not outlive its exchange, or the next message with
//!    that packet identifier would be dropped.

use natterjack_jsapi::headers::MSG_ID;
use natterjack_mqtt::message::Message;
use natterjack_mqtt::v5::{Properties, Version};
use natterjack_mqtt::{encode, record};

use super::incoming::{Delivering, Then, refusal_code, store_failed};
use super::{End, Session};
use crate::copies::{self, Capturing};
use crate::host::{Client, Failure, Grant, Request, Stream};
use crate::record::{SESSION_STAMP, ignore_missing};

/// Interval at which a message that waits for a leader of its stream checks for one.
const LEADER_POLL_MS: u64 = 20;
/// Precedes the packet identifier in the subject of a ticket, which distinguishes it from the entry.
pub(super) const TICKET_MARK: &str = "t";

#[derive(Debug, Clone)]
pub(super) struct Ticket {
    pub(super) sequence: u64,
    pub(super) message_id: Vec<u8>,
    /// The subject and headers of the entry. Set in step 2, and taken when step 3 stores the entry.
    pub(super) entry: Option<(String, Vec<u8>)>,
}

impl Session {
    /// Returns whether a stream captures the subject of `grant`. If so, first waits until the stream has a leader, and
    /// the messages sent to an earlier leader are answered. That way a lost message closes the connection before a later
    /// message can overtake it.
    pub(super) async fn await_stream(
        &mut self,
        client: &mut impl Client,
        grant: &Grant<'_>,
    ) -> Result<bool, End> {
        let Grant::Allowed { subject, .. } = grant else {
            return Ok(false);
        };
        let mut deadline_ms = None;
        while let Some(capture) = client.capture(subject) {
            if self.incoming.admits(&capture) {
                return Ok(true);
            }
            let now_ms = client.now_ms();
            if now_ms >= *deadline_ms.get_or_insert_with(|| now_ms.saturating_add(client.api_timeout_ms())) {
                return Err(store_failed(&Failure::no_answer_from(&capture.stream)));
            }
            let was_idle = self.incoming.is_idle();
            let has_drained = |session: &Self| !was_idle && session.incoming.is_idle();
            Box::pin(self.wait_until(client, now_ms + LEADER_POLL_MS, has_drained)).await?;
        }
        Ok(false)
    }

    /// Takes steps 1 and 2 for the QoS 2 packet `id`, and queues step 3.
    pub(super) async fn publish_captured(
        &mut self,
        client: &mut impl Client,
        id: u16,
        message: &Message<'_>,
        grant: &Grant<'_>,
        properties: &Properties,
    ) -> Result<(), End> {
        let found = self.incoming.ticket(id).cloned();
        let capturing = if found.is_some() {
            Capturing::Repeat
        } else {
            Capturing::Wait
        };
        let mut ticket = match found {
            Some(ticket) => ticket,
            None => match self.store_ticket(client, id).await {
                Ok(ticket) => ticket,
                Err(failure) => return self.refuse_failed(client, id, &failure).await,
            },
        };
        self.incoming.set_ticket(id, Some(ticket.clone()));
        // Check for a takeover during the wait: the successor may have handled this packet already.
        self.handle_events(client)?;
        let message = Message {
            id: Some(&ticket.message_id),
            ..*message
        };
        let how = Delivering {
            properties,
            sender: None,
            capturing,
        };
        let stores = match self.publish(client, &message, grant, how).await {
            Ok(stores) => stores,
            Err(failure) => return self.refuse_failed(client, id, &failure).await,
        };
        let subject = format!("{}{id}", self.slot.incoming_prefix(&self.record.id));
        let stamp = self.record.created.to_string();
        ticket.entry = Some((subject, record::headers(&[(SESSION_STAMP, stamp.as_bytes())])));
        self.incoming.set_ticket(id, Some(ticket));
        self.incoming
            .unreleased
            .get_or_insert_default()
            .insert_published(id);
        self.incoming.push(client, id, stores, Then::Published)
    }

    async fn store_ticket(&self, client: &mut impl Client, id: u16) -> Result<Ticket, Failure> {
        let subject = format!("{}{TICKET_MARK}{id}", self.slot.incoming_prefix(&self.record.id));
        let message_id = format!("q2-{}", client.unique_name()).into_bytes();
        let stamp = self.record.created.to_string();
        let request = Request::Store {
            subject: subject.as_bytes(),
            headers: &record::headers(&[(SESSION_STAMP, stamp.as_bytes()), (MSG_ID, &message_id)]),
            payload: b"",
        };
        Ok(Ticket {
            sequence: client.call(&request).await?.sequence(),
            message_id,
            entry: None,
        })
    }

    /// Refuses the packet `id` if `failure` has a reason code and the client speaks MQTT 5. Otherwise closes the
    /// connection, and keeps the ticket for the repeated PUBLISH.
    async fn refuse_failed(
        &mut self,
        client: &mut impl Client,
        id: u16,
        failure: &Failure,
    ) -> Result<(), End> {
        let code = refusal_code(failure).filter(|_| self.limits.version == Version::V5);
        let code = code.ok_or_else(|| store_failed(failure))?;
        client.warn(format_args!("unable to store message: {failure}"));
        self.refuse_qos2(client, id, code).await
    }

    /// Answers the QoS 2 packet `id` with the error `code`, which frees its packet identifier.
    pub(super) async fn refuse_qos2(
        &mut self,
        client: &mut impl Client,
        id: u16,
        code: u8,
    ) -> Result<(), End> {
        if let Some(request) = self.ticket_deletion(id) {
            ignore_missing(client.call(&request).await).map_err(|failure| store_failed(&failure))?;
            self.incoming.set_ticket(id, None);
        }
        self.incoming
            .push(client, id, copies::NONE, Then::Ack(encode::PUBREC, code))
    }

    /// The request that deletes the ticket of packet `id`, if it has one.
    pub(super) fn ticket_deletion(&self, id: u16) -> Option<Request<'static>> {
        self.incoming.ticket(id).map(|ticket| Request::DeleteMessage {
            stream: Stream::Incoming,
            sequence: ticket.sequence,
        })
    }
}
