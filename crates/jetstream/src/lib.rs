//! JetStream streams and consumers as pure state machines.
//!
//! A [`StreamGroup`] is a stream with its consumers. The caller passes it messages, acks, pulls and the time, writes
//! its proposals to a log, reports durable entries, and implements its [`Effects`]. It uses no clock, files or sockets,
//! so all of it runs in a unit test.
#![forbid(unsafe_code)]
// Applying an entry must not panic, whatever numbers a request, a header or a backup has brought.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod allowance;
pub mod batching;
pub mod clock;
pub mod codec;
pub mod command;
pub mod consumer;
pub mod direct;
pub mod effect;
pub mod environment;
mod group;
mod history;
pub mod limits;
pub mod meta;
pub mod restore;
pub mod source;
pub mod stream;
#[cfg(test)]
mod transcript;
pub mod usage;

pub use allowance::Allowances;
pub use batching::BatchLimits;
pub use clock::Now;
pub use command::Command;
pub use effect::{Delivery, Effects, SendResult, Silent, Stored};
pub use environment::Environment;
pub use group::{
    Admitted, Conflict, ConsumerView, FillWait, Form, GroupAction, GroupEvent, GroupKey, GroupServers,
    GroupedConsumer, Outcome, Proposal, StreamGroup, Ticket, TierSignal, check_form, pack_messages,
    read_saved_state,
};
pub use stream::{Incoming, Stream, Verdict, has_api_level};
// The methods for backups and imports take and return their types.
#[doc(inline)]
pub use natterjack_formats::{archive, filestore};
