//! What a tier needs from an object store. Keys are relative to the tier's prefix.

use std::ops::Range;

use bytes::Bytes;

/// Identifies the content of an object, such as its ETag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version(pub String);

/// When a write may take effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    Always,
    Absent,
    Matches(Version),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The bucket works, and has no such object.
    #[error("the object is missing")]
    NotFound,
    /// The condition does not hold. An earlier attempt of the same write may be the cause.
    #[error("the object has changed")]
    Conflict,
    /// The bucket refuses the request, and will until its settings or ours change.
    #[error("{0}")]
    Refused(String),
    /// The outcome is unknown. A write may still take effect later.
    #[error("{0}")]
    Unavailable(String),
}

/// The names directly in a folder, without the folder's own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    pub folders: Vec<String>,
    pub objects: Vec<String>,
}

/// An object store with conditional writes. Every request ends in bounded time.
pub trait Bucket: Send + Sync {
    /// Reads an object, or a range of its bytes.
    fn get(
        &self,
        key: &str,
        range: Option<Range<u64>>,
    ) -> impl Future<Output = Result<(Bytes, Version), BucketError>> + Send;

    /// Writes an object atomically and durably.
    fn put(
        &self,
        key: &str,
        content: Bytes,
        condition: Condition,
    ) -> impl Future<Output = Result<Version, BucketError>> + Send;

    /// Deletes an object. A missing one is no error.
    fn delete(&self, key: &str) -> impl Future<Output = Result<(), BucketError>> + Send;

    /// Lists `folder`, which has no trailing slash. The empty name is the tier's root.
    fn list(&self, folder: &str) -> impl Future<Output = Result<Listing, BucketError>> + Send;
}
