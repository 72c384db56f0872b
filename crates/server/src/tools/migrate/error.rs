//! The reasons why an import or an export migrates nothing.

use std::io;
use std::path::PathBuf;

use crate::configuration::ConfigError;
use crate::error::Cause;

#[derive(Debug, thiserror::Error)]
pub(super) enum MigrateError {
    #[error("unexpected argument {0:?}")]
    UnexpectedArgument(String),
    #[error("{0} needs a value")]
    MissingValue(String),
    #[error("needs a source directory, and a target directory after --to")]
    MissingDirectory,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{} has no streams of {}", .0.display(), .1)]
    NoStreams(PathBuf, &'static str),
    #[error("{} is in use by a server: stop it first", .0.display())]
    Locked(PathBuf),
    #[error("{} belongs to user {}: run this as the user that runs the server, and let that user own it", .0.display(), .1)]
    OtherOwner(PathBuf, u32),
    #[error("{} is in use by process {}: stop it first", .0.display(), .1)]
    InUse(PathBuf, u32),
    /// Holds the report of the first stream that is missing from the catalog.
    #[error("{0}: start natterjack-server on it once")]
    StrayStream(String),
    #[error("{} exists already: nothing was exported", .0.display())]
    Exists(PathBuf),
    /// Holds one line for each stream that JetStream would refuse.
    #[error("nothing was imported\n{}", .0.join("\n"))]
    Refused(Vec<String>),
    #[error("--skip and --replace need a source that is the target directory")]
    NotInPlace,
    /// Holds a stream's name, and the key or permission that is lacking.
    #[error("stream '{0}': {1}")]
    NoAccess(String, String),
    #[error("the server is stopping")]
    Stopped,
    #[error(transparent)]
    JetStream(Cause),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl MigrateError {
    pub(super) fn jetstream(cause: impl Into<Cause>) -> Self {
        Self::JetStream(cause.into())
    }
}
