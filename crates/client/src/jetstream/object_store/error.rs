//! Errors of objects, one enum per operation.

use super::info::Unreadable;
use crate::jetstream::error::{
    CreateStreamError, DeleteStreamError, GetMessageError, ListStreamsError, OrderedError, PublishError,
    PurgeStreamError, StreamInfoError, UpdateStreamError,
};

/// Why there is no such object store, or it was not made, sealed or deleted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectStoreError {
    /// A name with something other than letters, digits, `-` and `_`.
    #[error("invalid bucket name {0:?}")]
    InvalidName(String),
    /// Its stream was not made.
    #[error(transparent)]
    Create(#[from] CreateStreamError),
    /// Its stream was not changed.
    #[error(transparent)]
    Update(#[from] UpdateStreamError),
    /// Its stream is not known.
    #[error(transparent)]
    Get(#[from] StreamInfoError),
    /// Its stream was not deleted.
    #[error(transparent)]
    Delete(#[from] DeleteStreamError),
    /// Streams are not listed.
    #[error(transparent)]
    List(#[from] ListStreamsError),
}

/// Why nothing is known about an object.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectInfoError {
    /// Objects have names.
    #[error("an object must have a name")]
    InvalidName,
    /// There is none, or it was deleted.
    #[error("object not found")]
    NotFound,
    /// The message was not read.
    #[error(transparent)]
    Get(#[from] GetMessageError),
    /// The message says something else.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
}

/// Why an object was not stored or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PutObjectError {
    /// The object under its name is not known.
    #[error(transparent)]
    Info(#[from] ObjectInfoError),
    /// Its bytes could not be read.
    #[error(transparent)]
    Read(#[from] std::io::Error),
    /// A part of it is not known to be stored.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// It is stored, and the chunks of the one before were not removed.
    #[error("stored, but the old chunks remain: {0}")]
    Purge(#[from] PurgeStreamError),
    /// There is another object of this name.
    #[error("object {0:?} exists")]
    NameTaken(String),
    /// A link stands for an object that is there and no link itself.
    #[error("cannot link to a deleted object or to a link")]
    LinkTarget,
}

/// Why an object was not read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GetObjectError {
    /// There is none, or nothing is known about it.
    #[error(transparent)]
    Info(#[from] ObjectInfoError),
    /// The store a link leads to is not there.
    #[error(transparent)]
    Store(#[from] ObjectStoreError),
    /// It stands for a whole store.
    #[error("a link to the whole store {0:?}")]
    BucketLink(String),
    /// A link may stand for an object only.
    #[error("a link to a link")]
    LinkToLink,
    /// Its chunks were not read.
    #[error(transparent)]
    Consumer(#[from] OrderedError),
    /// Chunks are missing, e.g. because it was replaced meanwhile.
    #[error("{missing} bytes of the object are missing")]
    Incomplete {
        /// Number of missing bytes.
        missing: u64,
    },
    /// Its digest does not match its bytes.
    #[error("the digest does not match")]
    Digest,
}

/// Why an object was not deleted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteObjectError {
    /// There is none, or nothing is known about it.
    #[error(transparent)]
    Info(ObjectInfoError),
    /// It is not known to be marked as deleted.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// It is deleted, and its chunks were not removed.
    #[error("deleted, but its chunks remain: {0}")]
    Purge(#[from] PurgeStreamError),
}

/// Why changes of objects are not seen.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchObjectsError {
    /// Its consumer failed.
    #[error(transparent)]
    Consumer(#[from] OrderedError),
    /// The message says something else.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
}
