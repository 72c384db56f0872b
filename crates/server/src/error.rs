//! The reasons why a server does not start.

use std::io;

/// An error of a lower layer. Their types are internal, and their messages are nats-server's where it has one.
pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid, or a file that it names cannot be used.
    #[error(transparent)]
    Config(Cause),
    /// A certificate's OCSP status cannot be fetched, or forbids its use.
    #[error(transparent)]
    Ocsp(Cause),
    /// A listener cannot be opened, for example because its port is in use.
    #[error(transparent)]
    Listen(Cause),
    /// JetStream cannot start, for example because another server uses its store.
    #[error("Can't start JetStream: {0}")]
    JetStream(Cause),
    /// The operating system refused a thread, a signal handler or the PID file.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl StartError {
    pub(crate) fn config(cause: impl Into<Cause>) -> Self {
        Self::Config(cause.into())
    }

    pub(crate) fn listen(cause: impl Into<Cause>) -> Self {
        Self::Listen(cause.into())
    }
}
