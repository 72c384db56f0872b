//! A round of group commit: the entries that are written together, and their completions. Does no I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::layout::body_bytes;
use crate::batch::EntryBody;
use crate::journal::writer::Entry;
use crate::journal::{AppendError, Completion, Pending};

/// Entries that are written together, and their completions.
#[derive(Default)]
pub(crate) struct Round {
    pub(crate) frames: Vec<Entry>,
    /// Number of messages and commands that wait for the sync.
    pub(crate) sync_waiters: u64,
    /// Bytes of the bodies that were added.
    pub(crate) bytes: usize,
    /// Whether the round has a replica's hard state, which is always synced.
    pub(crate) has_vote: bool,
    /// The appends to complete, in order, each with whether its entry is in `frames`.
    waiters: Vec<Waiter>,
}

/// Size of a round, which decides how it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    /// Of any size, but not synced at once. Written through the page cache.
    Unsynced,
    /// Written through the page cache unless the journal is busy, and possibly padded to the end of its page.
    Small,
    /// Written with direct I/O, unless that would cost a slow disk a second write.
    Medium,
    /// Written with direct I/O. Large bodies are page-aligned if the file prefers zero-copy writes.
    Large,
}

pub(crate) struct Waiter {
    done: Completion,
    /// The flag to set when the entry is refused.
    refused: Option<Arc<AtomicBool>>,
    is_messages: bool,
    is_written: bool,
}

impl Round {
    pub(crate) fn new(pending: Vec<Pending>) -> Self {
        let mut round = Self {
            frames: Vec::with_capacity(pending.len()),
            waiters: Vec::with_capacity(pending.len()),
            ..Self::default()
        };
        for item in pending {
            round.push(item);
        }
        round
    }

    /// Adds an entry, which is refused if it depends on a refused one, or its log is closed.
    fn push(&mut self, item: Pending) {
        let is_messages = !is_command(&item.body) && item.replica.is_none();
        let log = item.replica.as_ref().and_then(|replica| replica.log.as_ref());
        let is_written = log.is_none_or(|log| !log.is_closed())
            && item
                .refused
                .as_ref()
                .is_none_or(|refused| !refused.load(Ordering::Acquire));
        if is_written {
            self.sync_waiters += item.waiters();
            self.bytes += body_bytes(&item.body).len();
            self.has_vote |= item
                .replica
                .as_ref()
                .is_some_and(|replica| replica.is_hard_state());
            self.frames.push(Entry {
                group: item.group,
                index: item.index,
                body: item.body,
                checksum: item.checksum,
                replica: item.replica,
            });
        }
        self.waiters.push(Waiter {
            done: item.done,
            refused: item.refused,
            is_messages,
            is_written,
        });
    }

    /// Whether a round that hit a full disk is worth retrying with only its commands and replica entries.
    pub(crate) fn can_retry_without_messages(&self) -> bool {
        let kept = self.frames.iter().filter(|f| f.survives_full_disk()).count();
        let has_replicas = self.frames.iter().any(|f| f.replica.is_some());
        kept > 0 && (kept < self.frames.len() || has_replicas)
    }

    /// Drops the messages from the round. Commands may still fit, and deletions free space. Entries of replicas stay,
    /// since a raft log cannot have gaps.
    pub(crate) fn refuse_messages(&mut self) {
        self.frames.retain(Entry::survives_full_disk);
        for waiter in self.waiters.iter_mut().filter(|w| w.is_messages) {
            waiter.is_written = false;
        }
    }

    /// Takes out the entries of replicas, to be written once there is space.
    pub(crate) fn defer_replica_entries(&mut self) -> Vec<Pending> {
        if self.frames.iter().all(|f| f.replica.is_none()) {
            return Vec::new();
        }
        let mut frames = std::mem::take(&mut self.frames).into_iter();
        let mut deferred = Vec::new();
        for waiter in std::mem::take(&mut self.waiters) {
            let frame = if waiter.is_written { frames.next() } else { None };
            match frame {
                Some(frame) if frame.replica.is_some() => deferred.push(Pending {
                    group: frame.group,
                    index: frame.index,
                    body: frame.body,
                    checksum: frame.checksum,
                    replica: frame.replica,
                    refused: None,
                    relaxed: false,
                    done: waiter.done,
                }),
                _ => self.waiters.push(waiter),
            }
        }
        deferred
    }

    pub(crate) fn complete(self, outcome: &Result<(), AppendError>) {
        for Waiter {
            done,
            refused,
            is_written,
            ..
        } in self.waiters
        {
            let outcome = if is_written {
                outcome.clone()
            } else {
                Err(AppendError::Full)
            };
            if let Some(refused) = refused.filter(|_| outcome.is_err()) {
                refused.store(true, Ordering::Release);
            }
            done(outcome);
        }
    }
}

/// Whether an entry is a command, which may free space.
pub(crate) const fn is_command(body: &EntryBody) -> bool {
    matches!(body, EntryBody::Command(_))
}
