//! The inbox of a client's task: messages of its consumers, and answers of JetStream.

use std::sync::Arc;

use natterjack_proto::Headers;

use crate::mailbox::{self, Mailbox};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::Service;

/// A message that was kept.
#[derive(Debug, Default)]
pub(super) struct KeptMessage {
    /// Its subject.
    pub(super) subject: Vec<u8>,
    /// Its reply subject.
    pub(super) reply: Vec<u8>,
    headers_len: usize,
    body: Vec<u8>,
}

impl KeptMessage {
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

/// Something for a client's task.
#[derive(Debug)]
pub(super) enum Item {
    /// The answer to a request of this number.
    Answer(u64, KeptMessage),
    /// A message of the consumer with this number.
    Message(u32, KeptMessage),
}

/// Items that wait.
#[derive(Debug, Default)]
pub(super) struct Pile(pub(super) Vec<Item>);

impl mailbox::Pile for Pile {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The mailbox of a client's task. Consumers put no more into it than may be on its way to the client at a time.
pub(super) type Inbox = Mailbox<Pile>;

/// Puts `item` into `inbox` without waiting for room: the senders limit what comes.
pub(super) fn put(inbox: &Inbox, item: Item) {
    inbox.push(0, |pile| pile.0.push(item));
}

/// The subject to which a consumer delivers.
#[derive(Debug)]
pub(super) struct Deliveries {
    /// The client's inbox.
    pub(super) inbox: Arc<Inbox>,
    /// The consumer's number.
    pub(super) consumer: u32,
}

impl Service for Deliveries {
    fn takes_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, _: &mut Lane) -> bool {
        put(
            &self.inbox,
            Item::Message(self.consumer, KeptMessage::new(message)),
        );
        true
    }
}
