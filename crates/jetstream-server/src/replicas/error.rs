//! Errors of the work on local replicas.

use std::io;

use natterjack_jsapi::ApiError;
use natterjack_store::GroupId;

use crate::storage::StorageError;

/// Why a replica could not be opened, read, changed or disposed of.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicaError {
    #[error("JetStream is not running")]
    NotRunning,
    #[error("this server has no cluster")]
    NoCluster,
    #[error("account {0:?} is not loaded")]
    AccountNotLoaded(String),
    /// Neither the meta state nor the folder's label names the stream.
    #[error("its stream is unknown")]
    UnknownStream,
    #[error(
        "folder {:08x} has stream '{account} > {stream}' of another cluster: stop this server and move its store away",
        .folder.0
    )]
    ForeignFolder {
        folder: GroupId,
        account: String,
        stream: String,
    },
    #[error("its leader has changed")]
    LeaderChanged,
    /// The stream's log rejected a command, for this reason.
    #[error("{0}")]
    CommandFailed(String),
    /// The stream rejected its assigned config.
    #[error("{}", .0.description)]
    ConfigRejected(ApiError),
    /// The last checkpoint of a replica that is set aside did not become durable.
    #[error("{0}")]
    Checkpoint(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<io::Error> for ReplicaError {
    fn from(error: io::Error) -> Self {
        Self::Storage(error.into())
    }
}
