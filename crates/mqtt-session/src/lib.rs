//! The rules of MQTT sessions on JetStream. The clock, JetStream and the client's connection are behind the traits of
//! [`host`], which the server implements with sockets and the model test with a simulation.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "internal to the server")]
#![allow(
    async_fn_in_trait,
    reason = "used only with concrete types, whose futures are `Send`"
)]

pub mod copies;
pub mod host;
#[cfg(test)]
mod model;
pub mod record;
mod session;
mod subscriptions;
pub mod sweep;

pub use session::{End, Session};
