//! Classifies the messages in a pull's inbox as deliveries or status messages.

use natterjack_jsapi::headers::{PENDING_BYTES, PENDING_MESSAGES};

use crate::message::Message;

/// Status description for a pull whose remaining bytes are too few for the next message.
pub(super) const TOO_LARGE: &str = "Message Size Exceeds MaxBytes";

/// The meaning of a message in a pull's inbox.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Signal {
    /// A stream message.
    Delivery,
    /// An idle heartbeat.
    Heartbeat,
    /// The pull expired, completed, or found no messages.
    Ended(PullEnd),
    /// The leader changed or its server shut down; the pull must be sent again.
    LeaderLost,
    /// Another client is pinned; the pull must be sent again without the old pin ID.
    Unpinned,
    /// No responders (503).
    NoResponders,
    /// Any other error status.
    Error(u16, String),
}

/// The end of a pull, with the undelivered message and byte counts if the server reports them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PullEnd {
    pub(super) messages: Option<usize>,
    pub(super) bytes: Option<usize>,
    /// The next message was larger than the remaining bytes of the request.
    pub(super) too_large: bool,
}

impl Signal {
    pub(super) fn of(message: &Message) -> Self {
        let Some((code, text)) = message.status() else {
            return Self::Delivery;
        };
        match (code, text.as_ref()) {
            (100, _) => Self::Heartbeat,
            (404 | 408, _) | (409, "Batch Completed" | TOO_LARGE) => {
                let left = |name| message.header(name).and_then(|n| n.parse().ok());
                Self::Ended(PullEnd {
                    messages: left(PENDING_MESSAGES),
                    bytes: left(PENDING_BYTES),
                    too_large: text == TOO_LARGE,
                })
            }
            (409, "Leadership Change" | "Server Shutdown") => Self::LeaderLost,
            (423, _) => Self::Unpinned,
            (503, _) => Self::NoResponders,
            (code, text) => Self::Error(code, text.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_lines_are_parsed() {
        let of = |block: &str| {
            let len = block.len();
            Signal::of(&Message::parsed(
                format!("HMSG a 1 {len} {len}\r\n{block}\r\n").as_bytes(),
            ))
        };
        assert_eq!(
            Signal::of(&Message::parsed(b"MSG a 1 2\r\nhi\r\n")),
            Signal::Delivery
        );
        assert_eq!(of("NATS/1.0\r\nA: 1\r\n\r\n"), Signal::Delivery);
        assert_eq!(of("NATS/1.0 100 Idle Heartbeat\r\n\r\n"), Signal::Heartbeat);
        assert_eq!(
            of("NATS/1.0 404 No Messages\r\n\r\n"),
            Signal::Ended(PullEnd::default())
        );
        let left = "Nats-Pending-Messages: 7\r\nNats-Pending-Bytes: 9\r\n\r\n";
        for (line, too_large) in [
            ("408 Request Timeout", false),
            ("409 Batch Completed", false),
            ("409 Message Size Exceeds MaxBytes", true),
        ] {
            let end = PullEnd {
                messages: Some(7),
                bytes: Some(9),
                too_large,
            };
            assert_eq!(of(&format!("NATS/1.0 {line}\r\n{left}")), Signal::Ended(end));
        }
        assert_eq!(of("NATS/1.0 409 Leadership Change\r\n\r\n"), Signal::LeaderLost);
        assert_eq!(of("NATS/1.0 503\r\n\r\n"), Signal::NoResponders);
        assert_eq!(of("NATS/1.0 423 Nats-Wrong-Pin-Id\r\n\r\n"), Signal::Unpinned);
        let deleted = Signal::Error(409, "Consumer Deleted".into());
        assert_eq!(of("NATS/1.0 409 Consumer Deleted\r\n\r\n"), deleted);
    }
}
