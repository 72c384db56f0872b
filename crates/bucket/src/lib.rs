//! The I/O of tiered storage: S3 and `file://` buckets, and the reading of cold messages.
//!
//! All network, TLS and file work runs on this crate's threads, which start with the first request.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "an internal crate")]

mod cold;
mod folder;
mod http;
mod s3;
mod shares;
#[cfg(test)]
mod tests;
mod tier;
mod worker;

pub use cold::ColdReader;
pub use tier::{RequestCounts, Tier, Tiers};

/// A name for `content`: 128 bits of its SHA-256, in hexadecimal.
fn digest(content: &[u8]) -> String {
    use sha2::Digest as _;
    data_encoding::HEXLOWER.encode(&sha2::Sha256::digest(content)[..16])
}

fn random_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Whether a tier can have written an object or folder of this name.
fn is_valid_key(key: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"$-_.=".contains(&byte);
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.bytes().all(is_plain);
    key.split('/').all(is_name)
}
