//! JetStream on the wire: configurations, requests, responses, acknowledgements, error codes and API subjects.
//!
//! Matches the field order, omissions, escapes and error texts of nats-server 2.15.1. Data types only: no validation,
//! clock or I/O.
//!
//! ```
//! use natterjack_jsapi::{json, stream::StreamRequest};
//!
//! let request: StreamRequest =
//!     json::from_request(br#"{"name":"ORDERS","subjects":["orders.>"]}"#, "StreamConfigRequest", true).unwrap();
//! assert_eq!(request.config.name, "ORDERS");
//! let refused = json::from_request::<StreamRequest>(br#"{"nam":1}"#, "StreamConfigRequest", true);
//! assert_eq!(refused.unwrap_err().to_string(), "json: unknown field \"nam\"");
//! ```
#![forbid(unsafe_code)]

pub mod account;
pub mod ack;
pub mod advisory;
mod api;
pub mod cluster;
pub mod consumer;
pub mod error;
pub mod errors;
pub mod extensions;
pub mod go_time;
pub mod headers;
pub mod json;
pub mod pub_ack;
pub mod stream;

pub use api::{paging, request, response, subjects, versioning};
pub use error::ApiError;
pub use go_time::{GoTime, Nanos};
pub use subjects::ApiCall;

/// All error codes with their texts, as the JSON the table in [`errors`] is generated from.
pub const ERROR_TABLE: &str = include_str!("../errors.json");

#[cfg(test)]
mod tests;

/// Runs the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
