//! The parts of group commit: the main loop, rounds and their layout, inline commits, and retries.

pub(super) mod inline_commit;
pub(super) mod layout;
pub(super) mod linking;
mod main_loop;
pub(super) mod retry;
pub(super) mod round;
pub(super) mod tail;
