//! A member's log: its entries, the storage interface, and the implementation on the store's journal.

pub(super) mod applied_state;
pub(super) mod body;
pub(super) mod journal_log;
pub(super) mod storage;
pub(super) mod tail;
