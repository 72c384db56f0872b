//! Connection events. A slow observer never blocks the connection; it is told how many events it missed.

use std::fmt;

use tokio::sync::broadcast;

/// A connection event.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The first connection was established.
    Connected,
    /// The connection was lost.
    Disconnected {
        /// Reason from the server or the socket.
        reason: String,
    },
    /// A server refused the client, or the initial connect failed. The client keeps trying.
    ConnectFailed {
        /// Attempts so far.
        attempt: usize,
        /// The error from the last server tried.
        reason: String,
    },
    /// The client has reconnected and restored its subscriptions.
    Reconnected,
    /// The server sent an error, e.g. a permissions violation.
    ServerError(String),
    /// A subscription started dropping messages because its queue is full.
    SlowConsumer {
        /// The subscription's subject.
        subject: String,
        /// Messages dropped so far.
        dropped: u64,
    },
    /// A JetStream publish whose ack nobody awaited failed or was not acknowledged.
    PublishFailed {
        /// The error message.
        reason: String,
    },
    /// The server entered lame duck mode and will shut down.
    LameDuck,
    /// The client was closed while disconnected, and discarded buffered messages.
    Unsent {
        /// Number of bytes discarded.
        bytes: usize,
    },
    /// The client is permanently closed.
    Closed,
    /// The observer fell behind and missed this many events.
    Missed(u64),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected => f.write_str("connected"),
            Self::Disconnected { reason } => write!(f, "disconnected: {reason}"),
            Self::ConnectFailed { attempt, reason } => {
                write!(f, "connect attempt {attempt} failed: {reason}")
            }
            Self::Reconnected => f.write_str("reconnected"),
            Self::ServerError(text) => write!(f, "server error: {text}"),
            Self::SlowConsumer { subject, dropped } => {
                write!(f, "slow consumer on {subject:?}: {dropped} messages dropped")
            }
            Self::PublishFailed { reason } => write!(f, "a publish failed: {reason}"),
            Self::LameDuck => f.write_str("the server is in lame duck mode"),
            Self::Unsent { bytes } => write!(f, "closed with {bytes} bytes not sent"),
            Self::Closed => f.write_str("closed"),
            Self::Missed(count) => write!(f, "{count} events missed"),
        }
    }
}

/// A receiver of connection events.
#[derive(Debug)]
pub struct Events(pub(crate) broadcast::Receiver<Event>);

impl Events {
    /// Returns the next event, or `None` once the client is gone.
    pub async fn next(&mut self) -> Option<Event> {
        match self.0.recv().await {
            Ok(event) => Some(event),
            Err(broadcast::error::RecvError::Lagged(missed)) => Some(Event::Missed(missed)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}
