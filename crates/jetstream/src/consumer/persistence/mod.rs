//! The durable state of a consumer, and its encodings in the log, in checkpoints and in nats-server's files.

pub(super) mod checkpoint;
pub(super) mod delta;
pub(super) mod extras;
mod held;
pub(super) mod import_export;
mod incoming;
#[expect(
    clippy::arithmetic_side_effects,
    reason = "counts and offsets of what is in memory"
)]
mod pending;
pub(super) mod state;
