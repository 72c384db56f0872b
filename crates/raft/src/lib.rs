//! Replicated and single-server logs: proposed entries are committed, then applied in the same order on every server.
//!
//! A *driver* is the owner of a log, for example a stream's task. It proposes entries, and this crate reports when they
//! are committed. [`Solo`] is the log of a single server, which commits an entry once the store's journal has it.
//! [`RaftGroup`] and [`member`] run openraft over the same journal. The crate opens no sockets.
#![forbid(unsafe_code)]

mod checkpoints;
mod compat;
pub mod member;
mod replica;
pub mod snapshot;
mod solo;

pub use checkpoints::Checkpoints;
pub use compat::group::{RaftGroup, StartError, WriteError};
pub use compat::machine::Machine;
pub use compat::types::{Command, NodeId, Types};
pub use member::Member;
pub use replica::Replica;
pub use solo::{ProposeError, Solo};

#[allow(deprecated, reason = "keeps the released names")]
pub use crate::compat::copy;
