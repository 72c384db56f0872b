//! The inbox of a stream's task: an ordered list of items, with the bytes of their messages copied into a few buffers.

use std::ops::Range;

use bytes::Bytes;
use natterjack_broker::router::message::Routed;
use natterjack_net::clock;
use natterjack_net::mailbox::MailboxQueue;
use natterjack_store::{AppendError, Buffer};

use super::requests::TaskRequest;

/// Body size from which a shared body is referenced instead of copied.
const SHARE_BYTES_MIN: usize = 8 * 1024;
/// Size of the inbox's own buffer. Further messages go to buffers from a pool that all streams share.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Queued bytes below which the stream's task yields once, to batch more messages into one log entry.
const SMALL_BATCH_BYTES: usize = 16 * 1024;
/// Capacity of the item list that is retained between rounds.
const ITEMS_CAPACITY_MAX: usize = 4096;

/// Configured limits of queued messages, above which messages are rejected. Without limits, publishers are throttled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// A message that was rejected because the queue is full.
#[derive(Debug)]
pub(crate) struct Refused {
    /// Holds only the reply subject.
    pub(crate) message: BufferedMessage,
    /// The exceeded limit, as nats-server's log names it.
    pub(crate) limit: &'static str,
}

/// Location of a message in the buffers.
#[derive(Debug, Clone)]
pub(crate) struct BufferedMessage {
    /// Index of the pooled buffer; `None` for the inline buffer.
    buffer: Option<u32>,
    subject: Range<usize>,
    reply: Option<Range<usize>>,
    body: Range<usize>,
    shared: Option<Bytes>,
    headers_len: usize,
}

/// An event for the stream's task.
pub(crate) enum Item {
    /// A published message.
    Publish(BufferedMessage),
    /// A rejected message, whose publisher needs an error.
    Refused(Refused),
    /// A pull request; the last token of its subject is the consumer.
    Pull(BufferedMessage),
    /// An acknowledgement.
    Ack(BufferedMessage),
    /// A reply to a flow control request.
    Flow(BufferedMessage),
    /// The oldest in-flight log entry became durable, or failed.
    Committed(Result<(), AppendError>),
    /// The interest in a consumer's deliver subject may have changed.
    Interest(u32),
    /// A request from another task. It is boxed, so that it does not enlarge the items above.
    Request(Box<TaskRequest>),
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
            Self::Request(_) => "Request",
        })
    }
}

/// The items that were queued since the last round.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub(crate) items: Vec<Item>,
    inline: Vec<u8>,
    pooled: Vec<Buffer>,
    /// Number of published messages.
    messages: usize,
    /// Total size of the published messages.
    message_bytes: usize,
    /// Bytes that all items count for in the mailbox.
    pub(crate) bytes: usize,
    /// Monotonic time at which the first published message arrived.
    pub(crate) received_ns: u64,
}

impl MailboxQueue for Inbox {
    fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

/// Bytes that a message counts for in a mailbox.
pub(super) fn weight(message: &Routed<'_>) -> usize {
    message.subject.len() + message.reply.map_or(0, <[u8]>::len) + message.body.len() + 64
}

impl Inbox {
    /// Returns the index of a buffer with room for `bytes`, and that buffer.
    fn buffer_for(&mut self, bytes: usize) -> (Option<u32>, &mut Vec<u8>) {
        if self.inline.len() + bytes <= INLINE_BYTES_MAX {
            return (None, &mut self.inline);
        }
        let fits = |last: &Buffer| last.bytes.capacity() - last.bytes.len() >= bytes;
        if !self.pooled.last().is_some_and(fits) {
            self.pooled.push(Buffer::reused());
        }
        let last = self.pooled.len() - 1;
        self.pooled[last].bytes.reserve_exact(bytes);
        (u32::try_from(last).ok(), &mut self.pooled[last].bytes)
    }

    /// Copies `message` into the buffers, without adding an item.
    pub(super) fn copy_message(&mut self, message: &Routed<'_>) -> BufferedMessage {
        self.bytes += weight(message);
        let shared = message.shared.filter(|b| b.len() >= SHARE_BYTES_MIN).cloned();
        let body = if shared.is_some() { &[] } else { message.body };
        let reply = message.reply.filter(|r| !r.is_empty());
        let (buffer, bytes) =
            self.buffer_for(message.subject.len() + reply.map_or(0, <[u8]>::len) + body.len());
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

    /// Queues a published message, or its rejection if that would exceed `limits`.
    pub(super) fn push_message(&mut self, message: &Routed<'_>, limits: QueueLimits) {
        let bytes = message.subject.len() + message.reply.map_or(0, <[u8]>::len) + message.body.len();
        let limit = if self.messages >= limits.messages {
            Some("len")
        } else if self.message_bytes.saturating_add(bytes) > limits.bytes {
            Some("size")
        } else {
            None
        };
        if let Some(limit) = limit {
            // The mailbox has counted the whole message, so the rejection must count for as much.
            let full_weight = weight(message);
            let reply = Routed {
                reply: message.reply,
                ..Routed::default()
            };
            self.push_refusal(&reply, limit);
            self.bytes += full_weight - weight(&reply);
            return;
        }
        if self.messages == 0 {
            self.received_ns = clock::mono();
        }
        self.messages += 1;
        self.message_bytes += bytes;
        let buffered = self.copy_message(message);
        self.items.push(Item::Publish(buffered));
    }

    /// Queues the rejection of a message. `reply` holds only that message's reply subject.
    pub(super) fn push_refusal(&mut self, reply: &Routed<'_>, limit: &'static str) {
        let buffered = self.copy_message(reply);
        self.items.push(Item::Refused(Refused {
            message: buffered,
            limit,
        }));
    }

    /// Whether the inbox holds a few published messages, and nothing else.
    pub(super) const fn is_small_batch(&self) -> bool {
        self.messages > 0 && self.messages == self.items.len() && self.message_bytes < SMALL_BATCH_BYTES
    }

    /// Returns a view of a buffered message.
    pub(crate) fn message<'a>(&'a self, buffered: &'a BufferedMessage) -> Routed<'a> {
        let bytes = buffered
            .buffer
            .map_or(&self.inline, |n| &self.pooled[n as usize].bytes);
        Routed {
            subject: &bytes[buffered.subject.clone()],
            reply: buffered.reply.clone().map(|r| &bytes[r]),
            headers_len: buffered.headers_len,
            body: buffered
                .shared
                .as_deref()
                .unwrap_or_else(|| &bytes[buffered.body.clone()]),
            shared: buffered.shared.as_ref(),
            ..Routed::default()
        }
    }

    /// Empties the inbox for reuse.
    pub(crate) fn clear(&mut self) {
        self.items.clear();
        (self.messages, self.message_bytes, self.bytes) = (0, 0, 0);
        self.inline.clear();
        self.pooled.clear();
        self.items.shrink_to(ITEMS_CAPACITY_MAX);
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
        let buffered: Vec<_> = bodies
            .iter()
            .map(|body| inbox.copy_message(&routed(body)))
            .collect();
        for (buffered, body) in buffered.iter().zip(&bodies) {
            let read = inbox.message(buffered);
            assert_eq!((read.subject, read.reply), (&b"a.b"[..], Some(&b"r"[..])));
            assert!(read.body == body);
        }
        inbox.clear();
        assert!(inbox.pooled.is_empty() && inbox.inline.capacity() <= 2 * INLINE_BYTES_MAX);
    }
}
