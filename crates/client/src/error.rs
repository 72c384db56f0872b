//! Connection errors, one enum per operation.

use std::io;
use std::time::Duration;

use natterjack_subject::SubjectError;

/// An error while connecting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The address is invalid.
    #[error("invalid server address {0:?}")]
    Address(String),
    /// A socket operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The handshake did not complete in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The server violated the protocol.
    #[error("unexpected bytes from the server: {0}")]
    Protocol(String),
    /// TLS failed, e.g. because a certificate cannot be read or is not trusted.
    #[error("TLS: {0}")]
    Tls(String),
    /// The WebSocket handshake failed.
    #[error("WebSocket: {0}")]
    WebSocket(String),
    /// The client's credentials cannot be used.
    #[error(transparent)]
    Auth(#[from] crate::auth::AuthError),
    /// The server refused the connection, e.g. with `Authorization Violation`.
    #[error("the server refused the connection: {0}")]
    Refused(String),
}

/// An error while publishing. The message was not sent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The subject or the reply subject is not a valid literal subject.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The message exceeds the server's `max_payload`.
    #[error("message of {size} bytes is over the server's limit of {limit}")]
    TooLarge {
        /// Size of headers and payload, in bytes.
        size: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The client is disconnected and the reconnect buffer is full.
    #[error("not connected, and the reconnect buffer of {limit} bytes is full")]
    BufferFull {
        /// Size of the reconnect buffer, in bytes.
        limit: usize,
    },
    /// The client is closed.
    #[error("the client is closed")]
    Closed,
}

/// An error while subscribing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The subject is not valid.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The queue group name is empty or contains whitespace.
    #[error("invalid queue group")]
    Queue,
    /// The client is closed.
    #[error("the client is closed")]
    Closed,
}

/// An error from a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was not sent.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The subject has no subscribers.
    #[error("no responders")]
    NoResponders,
    /// No reply arrived in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The connection was lost before the reply arrived. The request may or may not have been delivered.
    #[error("the connection was lost before the reply arrived")]
    Disconnected,
    /// The user may not publish the request, with the server's text. Only an
    /// [`Interceptor`](crate::jetstream::Interceptor) returns this; otherwise such a request times out.
    #[error("{0}")]
    Forbidden(String),
}

/// An error from a flush.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FlushError {
    /// The connection was lost. Messages sent before the flush may be lost.
    #[error("the connection was lost before the server responded")]
    Disconnected,
    /// The server did not respond in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The client is closed.
    #[error("the client is closed")]
    Closed,
}
