//! The bookkeeping of order per key, dead letters and delayed retries. Time is an argument; nothing here does I/O.
//!
//! An ordered consumer scans its stream with one cursor, like any other, and skips the messages of locked keys.
//! [`Held`] is the durable record of those: the first few of a key by sequence, and all further ones as a *tail*, which
//! is a subject pattern and the sequence from which it applies. Tails are read back through the subject index, so a
//! backlog costs no memory. Header keys have no index and no tails, which is why their look-ahead is limited.
//!
//! ```text
//!   key a:   [1]   2   3 … 17 │ 18 ────────────────▶ cursor
//!          pending   skipped  │        tail
//! ```
//!
//! [`Lanes`] is the index by key. It is derived from the durable state, and rebuilt after a restart, a change of
//! leaders, a purge or an update.
//!
//! [`Workers`] knows who holds each delivery. A delivery that outlives its message's turn keeps the key through a
//! [`Lock`], and so does a dead letter that blocks it.
//!
//! Consumers run ahead of their log, so a crash can undo an ack. Two steps therefore wait for a commit, which a
//! [`Barrier`] reports: unlocking a key, and publishing a dead letter. After a crash, a key thus repeats at most its
//! latest message, and a message that has a dead letter is never delivered again.
#![forbid(unsafe_code)]
// Applying an entry must not panic, whatever numbers a request, a header or a backup has brought.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]
#![allow(missing_docs, reason = "an internal crate")]

mod barrier;
mod held;
mod key;
mod lanes;
mod letters;
pub mod loops;
pub mod policy;
mod seq_hash;
pub mod target;
mod tracker;
mod workers;

pub use barrier::Barrier;
pub use held::Held;
pub use key::{TailPart, read_tail};
pub use lanes::{Lanes, Lock, QUEUE_MAX, REDRIVEN_MIN, Verdict};
pub use letters::Letters;
pub use tracker::Tracker;
pub use workers::{Failure, Workers};
