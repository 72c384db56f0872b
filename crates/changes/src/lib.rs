//! Previews of changes to streams and consumers. Buckets are streams.
//!
//! [`differences`] compares two configurations. The functions of [`stream`] and [`consumer`] return the [`Impact`] of a
//! change: what it would delete, and what could not be undone. They take the `STREAM.INFO` or `CONSUMER.INFO` response
//! that the caller already has, and make a bounded number of further read requests through an [`Api`]. If such a request
//! fails, for example for lack of permission, the count becomes an upper bound.
//!
//! [`redrive`] is the one change that this crate makes itself, for both the command line tool and the console.
//!
//! Counts describe the moment of the preview; publishers and consumers go on meanwhile. The futures are `Send` if the
//! `Api` is `Sync` and its futures are `Send`.
#![forbid(unsafe_code)]

pub mod consumer;
mod differences;
mod impact;
mod interest;
mod queries;
pub mod redrive;
pub mod stream;
#[cfg(test)]
mod tests;
mod tier;

pub use differences::{Difference, differences, strip_server_metadata, with_kept_settings};
pub use impact::{Count, Effect, Impact};
pub use natterjack_jsapi::json::JsonError;
pub use queries::Api;
