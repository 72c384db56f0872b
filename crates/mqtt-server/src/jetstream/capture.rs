//! Routes a message that a stream of the account captures, and receives that stream's PubAck.

use std::sync::Arc;

use natterjack_broker::mqtt::capture::{self, AckReply};
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::Service;
use natterjack_jsapi::extensions::mqtt::REPLY_PREFIX;
use natterjack_mqtt::message::Message;
use natterjack_mqtt_session::host::{Backend as _, Failure, Reply, Response, Routing};

use super::inbox::OwnedMessage;
use super::wire::{self, Form};
use super::{Port, RETRY_MS, Requester, now_ms};
use crate::account::MqttAccount;

/// The id of the request `number` of another task than the requester's, which counts its own from 1.
pub(crate) const fn foreign_request(number: u64) -> u64 {
    Form::Captured.id(1 << 56 | number)
}

impl<P: Port> Requester<P> {
    pub(super) fn send_captured(
        &mut self,
        id: u64,
        message: &Message<'_>,
        routing: Routing<'_>,
        is_repeat: bool,
    ) {
        let account = Arc::clone(&self.account);
        let answers = routing
            .reply
            .and_then(|reply| str::from_utf8(reply).ok()?.strip_prefix(REPLY_PREFIX));
        let ack = AckReply {
            is_repeat,
            answers,
            ..account.ack_reply(self.id, id)
        };
        self.route_live(message, routing, Some(ack));
    }

    /// Sends `message` once to each leader of its stream until one answers, or until the API timeout. Other subscribers
    /// get at most the first.
    pub(super) async fn call_captured(
        &mut self,
        message: &Message<'_>,
        routing: Routing<'_>,
        is_repeat: bool,
    ) -> Response {
        let (id, mut last_leader) = (self.next_id(Form::Captured), None);
        let deadline_ms = now_ms().saturating_add(self.api_timeout_ms());
        loop {
            let is_routed = is_repeat || last_leader.is_some();
            let Some((stream, leader)) = capture::find(self.port.dispatcher(), message.subject) else {
                if !is_routed {
                    self.route(message, routing);
                }
                return Ok(Reply::Done);
            };
            if now_ms() >= deadline_ms {
                return Err(Failure::no_answer_from(&stream));
            }
            if leader.is_some() && leader != last_leader {
                last_leader = leader;
                self.send_captured(id, message, routing, is_routed);
            }
            if let Some(response) = self.response_to(id, deadline_ms.min(now_ms() + RETRY_MS)).await {
                return wire::decode(Form::Captured, &response);
            }
        }
    }
}

/// Passes the PubAcks of the account's streams to their requesters.
#[derive(Debug)]
pub(crate) struct Acks(pub(crate) Arc<MqttAccount>);

impl Service for Acks {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let Some(ack) = AckReply::parse(message.subject) else {
            return false;
        };
        let body = message.payload();
        let is_pub_ack = body.starts_with(b"{\"stream\":") || body.starts_with(b"{\"error\":{\"code\":");
        if is_pub_ack && message.from.is_none() {
            return self
                .0
                .respond(ack.requester, ack.request, OwnedMessage::new(message));
        }
        // nats-server does not hide the reply subject from its other subscribers, so their responses to a request arrive here.
        ack.visible().is_some_and(|subject| {
            dispatcher.route_once(&Routed {
                subject: subject.as_bytes(),
                ..*message
            })
        })
    }
}
