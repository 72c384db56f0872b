//! The inbox of a client's task, for consumer deliveries and JetStream responses.

use std::sync::Arc;

use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::Service;
use natterjack_net::mailbox::{self, Mailbox};
use natterjack_proto::Headers;

/// An owned copy of a routed message.
#[derive(Debug, Default)]
pub(super) struct OwnedMessage {
    pub(super) subject: Vec<u8>,
    pub(super) reply: Vec<u8>,
    headers_len: usize,
    body: Vec<u8>,
}

impl OwnedMessage {
    pub(super) fn new(message: &Routed<'_>) -> Self {
        Self {
            subject: message.subject.to_vec(),
            reply: message.reply.unwrap_or_default().to_vec(),
            headers_len: message.headers_len,
            body: message.body.to_vec(),
        }
    }

    /// The value of a header.
    pub(super) fn header(&self, name: &str) -> Option<&[u8]> {
        Headers::new(&self.body[..self.headers_len]).get(name)
    }

    pub(super) fn payload(&self) -> &[u8] {
        &self.body[self.headers_len..]
    }
}

/// An item in a client's inbox.
#[derive(Debug)]
pub(super) enum Item {
    /// The response to the request with this id.
    Response(u64, OwnedMessage),
    /// A delivery from the consumer with this number.
    Delivery(u32, OwnedMessage),
}

/// The queued items of an inbox.
#[derive(Debug, Default)]
pub(super) struct Items(pub(super) Vec<Item>);

impl mailbox::MailboxQueue for Items {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The mailbox of a client's task. Consumers deliver no more than their limit of messages in flight.
pub(super) type Inbox = Mailbox<Items>;

/// Pushes `item` without backpressure, since the senders are limited themselves.
pub(super) fn put(inbox: &Inbox, item: Item) {
    inbox.push(0, |items| items.0.push(item));
}

/// The subscription to a consumer's deliver subject.
#[derive(Debug)]
pub(super) struct Deliveries {
    /// The client's inbox.
    pub(super) inbox: Arc<Inbox>,
    /// The consumer's number.
    pub(super) consumer: u32,
}

impl Service for Deliveries {
    fn accepts_consumer_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        put(
            &self.inbox,
            Item::Delivery(self.consumer, OwnedMessage::new(message)),
        );
        true
    }
}
