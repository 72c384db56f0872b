//! Errors of the storage directory, the store and the catalog.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc;

use natterjack_raft::ProposeError;
use natterjack_store::AppendError;
use rustix::io::Errno;
use tokio::sync::oneshot;
use tokio::task::JoinError;

/// Why the storage directory cannot be used. The texts are nats-server's where it has them.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("storage directory is not a directory")]
    NotADirectory,
    #[error("storage directory is not writable")]
    NotWritable,
    #[error("storage directory {} is in use by another server", .0.display())]
    InUse(PathBuf),
    #[error("storage directory {} holds an import that has not finished: run the import again", .0.display())]
    UnfinishedImport(PathBuf),
    #[error(
        "storage directory {} has streams of nats-server that are not imported. {reason}. To start without importing them, add \
         --skip to the command. Run as the server's user: {command}",
        .path.display()
    )]
    NotImported {
        path: PathBuf,
        reason: String,
        command: String,
    },
    #[error("{0}; it may have streams of nats-server: let the server's user read it, or move it away")]
    UnreadableAccount(io::Error),
    #[error(
        "the default storage directory {} belongs to another user (id {owner}), who could read or replace the streams: \
         set store_dir",
        .path.display()
    )]
    ForeignOwner { path: PathBuf, owner: u32 },
    #[error(
        "storage directory {} is on a file system that cannot sync folders ({error}): messages could be lost there",
        .path.display()
    )]
    CannotSync { path: PathBuf, error: io::Error },
    #[error("could not create storage directory - mkdir {}: {}", .path.display(), go_text(.error))]
    CannotCreate { path: PathBuf, error: io::Error },
    #[error("{}: {error}", .path.display())]
    Io { path: PathBuf, error: io::Error },
}

/// Describes a failed `mkdir` as Go does.
fn go_text(error: &io::Error) -> String {
    let text = match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory",
        _ if error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => "operation not permitted",
        io::ErrorKind::PermissionDenied => "permission denied",
        io::ErrorKind::ReadOnlyFilesystem => "read-only file system",
        _ => return error.to_string(),
    };
    text.to_owned()
}

/// Why the store or the catalog could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The catalog's log rejected a change.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// A change could not be written.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// The journal stopped without reporting the outcome of a change.
    #[error(transparent)]
    NoOutcome(#[from] oneshot::error::RecvError),
    /// The same, at start-up.
    #[error(transparent)]
    NoOutcomeAtStart(#[from] mpsc::RecvError),
    /// The thread that did the work panicked or was cancelled.
    #[error(transparent)]
    Interrupted(#[from] JoinError),
}
