//! The parts of group commit: the main loop, rounds and their layout, the commit delay, inline commits, and retries.

pub(super) mod commit_delay;
mod deferred;
pub(super) mod inline_commit;
pub(super) mod layout;
pub(super) mod linking;
mod main_loop;
mod next_file;
pub(super) mod retry;
pub(super) mod round;
pub(super) mod tail;
mod write_mode;
