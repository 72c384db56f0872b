//! Events of a connection beside its messages, for observers. Never blocks the connection: an observer that is too slow is
//! told how much it missed.

use std::fmt;

use tokio::sync::broadcast;

/// Something that happened to the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The first connection is there.
    Connected,
    /// The connection was lost, and why.
    Disconnected {
        /// Reason from the server or the socket.
        reason: String,
    },
    /// A server refused the client, or the first connection did not come about; it goes on trying.
    ConnectFailed {
        /// Attempts so far.
        attempt: usize,
        /// Why the last server did not.
        reason: String,
    },
    /// There is a connection again; subscriptions are restored.
    Reconnected,
    /// The server sent an error, e.g. a permissions violation.
    ServerError(String),
    /// A subscription began to lose messages because its queue is full.
    SlowConsumer {
        /// Its subject.
        subject: String,
        /// Messages it lost so far.
        dropped: u64,
    },
    /// A message for a stream, whose acknowledgement nobody waited for, is not known to be stored.
    PublishFailed {
        /// Reason from the server, or another one.
        reason: String,
    },
    /// The server is about to stop.
    LameDuck,
    /// The client was closed without a connection, and these bytes of messages were not sent.
    Unsent {
        /// Number of bytes.
        bytes: usize,
    },
    /// The client is closed and stays so.
    Closed,
    /// This observer missed this many events.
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
            Self::LameDuck => f.write_str("the server is about to stop"),
            Self::Unsent { bytes } => write!(f, "closed with {bytes} bytes not sent"),
            Self::Closed => f.write_str("closed"),
            Self::Missed(count) => write!(f, "{count} events missed"),
        }
    }
}

/// An observer of a connection.
#[derive(Debug)]
pub struct Events(pub(crate) broadcast::Receiver<Event>);

impl Events {
    /// The next event; `None` once the client is gone.
    pub async fn next(&mut self) -> Option<Event> {
        match self.0.recv().await {
            Ok(event) => Some(event),
            Err(broadcast::error::RecvError::Lagged(missed)) => Some(Event::Missed(missed)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}
