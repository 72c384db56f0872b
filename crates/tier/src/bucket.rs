//! What a tier needs from an object store. Keys are relative to the tier's prefix.

use std::ops::Range;

use bytes::Bytes;

/// Identifies the content of an object, such as its ETag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version(pub String);

/// The precondition of a write.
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
    /// The write's precondition failed. An earlier attempt of the same write may have changed the object.
    #[error("the object has changed")]
    Conflict,
    /// The bucket refuses the request. A retry cannot succeed until its configuration or the server's changes.
    #[error("{0}")]
    Refused(String),
    /// The outcome is unknown. A write may still take effect later.
    #[error("{0}")]
    Unavailable(String),
}

/// Prefixes of the error messages about a stream's own objects. These reveal no location, so users may see them.
const ABOUT_OBJECTS: [&str; 4] = ["the piece ", "no piece has ", "the stream ", "the tier \""];

/// Phrases in a bucket's error messages, each with the description that users get instead.
const KINDS: [(&str, &str); 18] = [
    (
        "missing or empty",
        "the folder is missing or empty, as if its disk were not mounted",
    ),
    ("Permission denied", "the server has no permission for the folder"),
    ("Not a directory", "the folder is a file"),
    ("File exists", "the folder is a file"),
    ("Read-only file system", "the folder is on a read-only disk"),
    ("No space left", "the folder's disk is full"),
    ("create the bucket", "the bucket does not exist"),
    (
        "accept the credentials",
        "the bucket does not accept the credentials",
    ),
    (
        "AWS credentials",
        "the server cannot get credentials for the bucket",
    ),
    (
        "has archived the object",
        "the bucket has archived an object, which must be restored there",
    ),
    ("denies access", "the bucket denies access"),
    (
        "conditional writes",
        "the bucket does not honour conditional writes",
    ),
    ("is not trusted", "the bucket's certificate is not trusted"),
    (
        "is not an S3 endpoint",
        "the bucket's address is not an S3 endpoint",
    ),
    (" region", "the bucket is in another region"),
    ("clock is wrong", "the server's clock is wrong"),
    ("cannot reach", "the server cannot reach the bucket"),
    ("does not answer", "the bucket does not answer in time"),
];

/// Describes the error `text` without the bucket's name, endpoint or path. A library's error can contain those anywhere, so
/// an unknown error gets a generic description.
#[must_use]
pub fn without_location(text: &str) -> String {
    if ABOUT_OBJECTS.iter().any(|start| text.starts_with(start)) {
        return text.to_owned();
    }
    let known = KINDS.iter().find(|(phrase, _)| text.contains(phrase));
    let kind = known.map_or("the bucket fails the request", |(_, kind)| kind);
    format!("{kind}; the server's log has the details")
}

/// The direct children of a folder, named relative to it.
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

    /// One page of the keys at any depth below `folder` that follow the key `after`, each with its object's size. The keys
    /// of a folder are adjacent. This only saves requests, so an empty page proves nothing.
    fn scan(
        &self,
        _folder: &str,
        _after: &str,
    ) -> impl Future<Output = Result<Vec<(String, u64)>, BucketError>> + Send {
        std::future::ready(Ok(Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_get_the_kind_of_a_failure_and_no_location() {
        for (text, kind) in [
            (
                "s3://vault/a at http://vault:9000 does not accept the credentials (403)",
                "credentials",
            ),
            (
                "cannot reach s3://vault: no address for vault.example",
                "cannot reach",
            ),
            (
                "the certificate of s3://b is not trusted; check ca_file: not valid for vault",
                "not trusted",
            ),
            ("/mnt/vault: Permission denied (os error 13)", "no permission"),
            (
                "unexpected response from the bucket: <Bucket>vault</Bucket>",
                "fails",
            ),
            ("the piece 1-2-3-4.piece is corrupt", "1-2-3-4.piece"),
        ] {
            let shown = without_location(text);
            assert!(shown.contains(kind) && !shown.contains("vault"), "{shown}");
        }
    }
}
