//! The inbox of a stream's task: copied messages in a few buffers, and all items in order.

use std::ops::Range;

use bytes::Bytes;
use natterjack_store::{AppendError, Buffer};

use super::stream_task::StreamTask;
use crate::clock;
use crate::mailbox::Pile;
use crate::router::message::Routed;

/// Least size of bodies that are shared instead of copied, bytes.
const SHARE_BYTES_MIN: usize = 8 * 1024;
/// Size of the inbox's own buffer, bytes. Further messages go to buffers that all streams share.
const OWN_BYTES_MAX: usize = 64 * 1024;
/// Most items for which room is kept between rounds.
const ITEMS_KEPT_MAX: usize = 4096;

/// Configured limit of queued messages, above which they are refused. Without one, publishers wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    /// Messages.
    pub(super) messages: usize,
    /// Their bytes.
    pub(super) bytes: usize,
}

/// A message refused because the queue is full.
#[derive(Debug)]
pub(super) struct Refused {
    /// Its reply.
    pub(super) kept: BufferedMessage,
    /// Limit that it exceeded, in the words of nats-server's log.
    pub(super) limit: &'static str,
}

/// A closure for the stream's task to run.
pub(super) type Call = Box<dyn FnOnce(&mut StreamTask) + Send>;

/// Location of a message in the buffers.
#[derive(Debug, Clone)]
pub(super) struct BufferedMessage {
    /// Number of its shared buffer; `None` for the inbox's own.
    buffer: Option<u32>,
    subject: Range<usize>,
    reply: Option<Range<usize>>,
    body: Range<usize>,
    shared: Option<Bytes>,
    headers_len: usize,
}

/// An item of the inbox.
pub(super) enum Item {
    /// A published message.
    Publish(BufferedMessage),
    /// A refused message.
    Refused(Refused),
    /// A pull request; the last token of its subject is the consumer.
    Pull(BufferedMessage),
    /// An acknowledgement.
    Ack(BufferedMessage),
    /// An answer to a flow control request.
    Flow(BufferedMessage),
    /// The oldest entry in flight is durable, or failed.
    Committed(Result<(), AppendError>),
    /// The interest in a consumer's deliver subject may have changed.
    Interest(u32),
    /// Anything else.
    Call(Call),
}

impl std::fmt::Debug for Item {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Publish(_) => "Publish",
            Self::Refused(_) => "Refused",
            Self::Pull(_) => "Pull",
            Self::Ack(_) => "Ack",
            Self::Flow(_) => "Flow",
            Self::Committed(_) => "Committed",
            Self::Interest(_) => "Interest",
            Self::Call(_) => "Call",
        })
    }
}

/// All items since the last round.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    pub(super) items: Vec<Item>,
    own: Vec<u8>,
    more: Vec<Buffer>,
    /// Number of published messages.
    messages: usize,
    /// Their size, bytes.
    message_bytes: usize,
    /// Bytes as the mailbox counts them.
    pub(super) bytes: usize,
    /// When the first message arrived, nanoseconds.
    pub(super) received_ns: u64,
}

impl Pile for Inbox {
    fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

/// Weight of a message in a mailbox, bytes.
pub(super) fn weight(message: &Routed<'_>) -> usize {
    message.subject.len() + message.reply.map_or(0, <[u8]>::len) + message.body.len() + 64
}

impl Inbox {
    /// A buffer with room for `bytes`, and its number.
    fn room_for(&mut self, bytes: usize) -> (Option<u32>, &mut Vec<u8>) {
        if self.own.len() + bytes <= OWN_BYTES_MAX {
            return (None, &mut self.own);
        }
        let fits = |last: &Buffer| last.bytes.capacity() - last.bytes.len() >= bytes;
        if !self.more.last().is_some_and(fits) {
            self.more.push(Buffer::reused());
        }
        let last = self.more.len() - 1;
        self.more[last].bytes.reserve_exact(bytes);
        (u32::try_from(last).ok(), &mut self.more[last].bytes)
    }

    /// Copies `message` into a buffer.
    pub(super) fn keep(&mut self, message: &Routed<'_>) -> BufferedMessage {
        self.bytes += weight(message);
        let shared = message.shared.filter(|b| b.len() >= SHARE_BYTES_MIN).cloned();
        let body = if shared.is_some() { &[] } else { message.body };
        let reply = message.reply.filter(|r| !r.is_empty());
        let (buffer, bytes) =
            self.room_for(message.subject.len() + reply.map_or(0, <[u8]>::len) + body.len());
        let mut put = |part: &[u8]| {
            bytes.extend_from_slice(part);
            bytes.len() - part.len()..bytes.len()
        };
        let (subject, reply, body) = (put(message.subject), reply.map(&mut put), put(body));
        BufferedMessage {
            buffer,
            subject,
            reply,
            body,
            shared,
            headers_len: message.headers_len,
        }
    }

    /// Adds a published message, or only its reply subject if the queue is full.
    pub(super) fn take_in(&mut self, message: &Routed<'_>, room: Room) {
        let bytes = message.subject.len() + message.reply.map_or(0, <[u8]>::len) + message.body.len();
        let limit = if self.messages >= room.messages {
            Some("len")
        } else if self.message_bytes.saturating_add(bytes) > room.bytes {
            Some("size")
        } else {
            None
        };
        if let Some(limit) = limit {
            // The mailbox counted the whole message, so the item has that weight.
            let rest = weight(message);
            let reply = Routed {
                reply: message.reply,
                ..Routed::default()
            };
            self.refuse(&reply, limit);
            self.bytes += rest - weight(&reply);
            return;
        }
        if self.messages == 0 {
            self.received_ns = clock::mono();
        }
        self.messages += 1;
        self.message_bytes += bytes;
        let kept = self.keep(message);
        self.items.push(Item::Publish(kept));
    }

    /// Adds the refusal of a message, of which `reply` has only the reply subject.
    pub(super) fn refuse(&mut self, reply: &Routed<'_>, limit: &'static str) {
        let kept = self.keep(reply);
        self.items.push(Item::Refused(Refused { kept, limit }));
    }

    /// A message that was kept.
    pub(super) fn message<'a>(&'a self, kept: &'a BufferedMessage) -> Routed<'a> {
        let bytes = kept.buffer.map_or(&self.own, |n| &self.more[n as usize].bytes);
        Routed {
            subject: &bytes[kept.subject.clone()],
            reply: kept.reply.clone().map(|r| &bytes[r]),
            headers_len: kept.headers_len,
            body: kept
                .shared
                .as_deref()
                .unwrap_or_else(|| &bytes[kept.body.clone()]),
            shared: kept.shared.as_ref(),
            ..Routed::default()
        }
    }

    /// Empties it for the next round.
    pub(super) fn clear(&mut self) {
        self.items.clear();
        (self.messages, self.message_bytes, self.bytes) = (0, 0, 0);
        self.own.clear();
        self.more.clear();
        self.items.shrink_to(ITEMS_KEPT_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_all_sizes_read_back() {
        let mut inbox = Inbox::default();
        let sizes = [0, 100, 5_000, 70_000, 400_000, 3].repeat(20);
        let bodies: Vec<_> = (0u8..).zip(sizes).map(|(n, size)| vec![n; size]).collect();
        let routed = |body| Routed {
            subject: b"a.b",
            reply: Some(b"r"),
            body,
            ..Routed::default()
        };
        let kept: Vec<_> = bodies.iter().map(|body| inbox.keep(&routed(body))).collect();
        for (kept, body) in kept.iter().zip(&bodies) {
            let read = inbox.message(kept);
            assert_eq!((read.subject, read.reply), (&b"a.b"[..], Some(&b"r"[..])));
            assert!(read.body == body);
        }
        inbox.clear();
        assert!(inbox.more.is_empty() && inbox.own.capacity() <= 2 * OWN_BYTES_MAX);
    }
}
