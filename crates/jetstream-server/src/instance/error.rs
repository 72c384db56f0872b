//! Why JetStream does not start.

use std::io;

use natterjack_jsapi::ApiError;
use tokio::task::JoinError;

use crate::account::limits::insufficient_resources_text;
use crate::storage::misplaced::{self, Misplaced};
use crate::storage::{DirectoryError, StorageError};

/// Why JetStream or its peer transport could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Folders in the store belong to other streams than the catalog says. `free_id` is the first unused store id.
    #[error("{}", misplaced::describe_fixes(.folders, *.free_id))]
    Misplaced { folders: Vec<Misplaced>, free_id: u64 },
    /// The accounts reserve more storage than the server has.
    #[error("{}", insufficient_resources_text(.0))]
    InsufficientResources(ApiError),
    #[error("JetStream cluster requires configured routes or solicited leafnode for the system account")]
    NoRoutes,
    /// The peer transport was not started before a clustered JetStream.
    #[error("the other servers cannot be reached")]
    NoPeers,
    /// The peer transport could not be started.
    #[error("{0}")]
    Peers(Box<dyn std::error::Error + Send + Sync>),
    /// The thread that started JetStream panicked or was cancelled.
    #[error(transparent)]
    Interrupted(#[from] JoinError),
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self::Storage(error.into())
    }
}
