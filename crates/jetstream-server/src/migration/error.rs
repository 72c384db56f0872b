//! Errors in the files of a nats-server store.

use std::io;

use natterjack_formats::filestore::BadBlock;

/// Why a file of a nats-server store cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum NatsStoreError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{name}: {error}")]
    File { name: &'static str, error: io::Error },
    /// The file with this name fails its checksum or cannot be decoded.
    #[error("{0} is damaged")]
    Damaged(&'static str),
    #[error("it is encrypted, and no key fits: the configuration (-c) must have nats-server's key")]
    NoKey,
    #[error("meta.inf cannot be decrypted")]
    UndecryptableMeta,
    #[error("it cannot be decrypted")]
    UndecryptableBlock,
    #[error("{0}")]
    BadBlock(BadBlock),
    /// A `meta.inf` is not valid JSON, for this reason.
    #[error("{0}")]
    InvalidMeta(String),
    /// The stream's config has this name, which is not that of its folder.
    #[error("it is named {0:?} in meta.inf")]
    Misnamed(String),
}

impl NatsStoreError {
    /// Whether the file may be intact, and another key or user could read it.
    pub fn is_lack_of_access(&self) -> bool {
        match self {
            Self::Io(error) | Self::File { error, .. } => error.kind() == io::ErrorKind::PermissionDenied,
            other => matches!(other, Self::NoKey),
        }
    }
}
