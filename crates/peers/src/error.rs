//! Why the transport does not start, and why it refuses a channel.

use natterjack_broker::link::TooOld;
use natterjack_net::listen::BindError;
use tonic::Status;

/// Why the transport does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("jetstream cluster requires `server_name` to be set")]
    NoServerName,
    #[error("Error listening for JetStream peers on port: {port} - {error}")]
    Listen { port: i32, error: BindError },
}

/// Why another server's `Hello` is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("server {claimed:?} is not the server {name:?} that logged in")]
    WrongIdentity { claimed: String, name: String },
    #[error("another server is named {0:?}")]
    DuplicateName(String),
    #[error(transparent)]
    TooOld(TooOld),
    #[error("too many servers")]
    TooManyServers,
}

impl From<HelloError> for Status {
    fn from(error: HelloError) -> Self {
        Self::permission_denied(error.to_string())
    }
}
