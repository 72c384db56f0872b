//! The parts of group commit: the main loop, rounds and their layout, delays, prestaging, inline commits, and retries.

pub(super) mod commit_delay;
mod deferred;
pub(super) mod inline_commit;
pub(super) mod layout;
pub(super) mod linking;
mod main_loop;
mod next_file;
pub(super) mod pacing;
pub(super) mod prestage;
mod rate_floor;
pub(super) mod retry;
pub(super) mod round;
pub(super) mod spacing;
pub(super) mod tail;
mod write_mode;
