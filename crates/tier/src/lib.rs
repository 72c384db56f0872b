//! The rules and formats of tiered storage.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "an internal crate")]

mod bucket;

pub use bucket::{Bucket, BucketError, Condition, Listing, Version};
