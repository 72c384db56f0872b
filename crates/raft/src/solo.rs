//! The log of an unreplicated group: an entry is committed once the journal has it.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use natterjack_store::{AppendError, Completion, EntryBody, Log, LogIndex};

/// Why a proposal was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The log rejected the append.
    #[error(transparent)]
    Append(#[from] AppendError),
}

/// The log of an unreplicated group.
#[derive(Debug)]
pub struct Solo {
    log: Option<Log>,
    next: AtomicU64,
}

impl Solo {
    /// A log in the store's journal.
    #[must_use]
    pub const fn durable(log: Log) -> Self {
        Self {
            log: Some(log),
            next: AtomicU64::new(1),
        }
    }

    /// A log that commits entries immediately and stores nothing, for memory streams.
    #[must_use]
    pub const fn volatile() -> Self {
        Self {
            log: None,
            next: AtomicU64::new(1),
        }
    }

    /// Proposes an entry. `done` runs once when the entry is committed or has failed, in proposal order and on any
    /// thread. For a volatile log it runs before this returns. A `relaxed` entry is committed once it is written,
    /// without waiting for a sync.
    ///
    /// # Errors
    /// When the log rejects the append. `done` does not run then.
    pub fn propose(
        &self,
        body: EntryBody,
        relaxed: bool,
        done: Completion,
    ) -> Result<LogIndex, ProposeError> {
        match &self.log {
            Some(log) => Ok(log.append(body, relaxed, done)?),
            None => {
                let index = LogIndex(self.next.fetch_add(1, Ordering::Relaxed));
                done(Ok(()));
                Ok(index)
            }
        }
    }

    /// Like [`Self::propose`], for a command that is rejected if an earlier one from this method was.
    ///
    /// # Errors
    /// When the log rejects the append.
    pub fn propose_delta(
        &self,
        command: Bytes,
        relaxed: bool,
        done: Completion,
    ) -> Result<LogIndex, ProposeError> {
        match &self.log {
            Some(log) => Ok(log.append_delta(command, relaxed, done)?),
            None => self.propose(EntryBody::Command(command), relaxed, done),
        }
    }

    /// Accepts messages again after a rejection. Call it once nothing is in flight.
    pub fn resume(&self) {
        if let Some(log) = &self.log {
            log.resume();
        }
    }

    /// Whether the log's queue is full.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.log.as_ref().is_some_and(Log::is_busy)
    }

    /// Saves `state` at `applied` in the background, for groups without messages.
    pub fn save(&self, applied: LogIndex, state: &[u8]) {
        if let Some(log) = &self.log {
            log.save(applied, state);
        }
    }

    /// Whether old journal files can be freed only after the group saves its state.
    #[must_use]
    pub fn is_pinning(&self) -> bool {
        self.log.as_ref().is_some_and(Log::is_pinning)
    }

    /// Releases all entries of a deleted group.
    pub fn release(&self) {
        if let Some(log) = &self.log {
            log.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use natterjack_store::{GroupId, OsDisk, Store, StoreOptions};

    use super::*;

    #[test]
    fn committed_entries_survive_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Store::open(Arc::new(OsDisk), folder.path(), &StoreOptions::default()).unwrap();
        let store = open();
        let solo = Solo::durable(store.group(GroupId(1)).unwrap());
        let (sender, receiver) = mpsc::channel();
        let body = EntryBody::Command(Bytes::from_static(b"one"));
        let index = solo
            .propose(body, false, Box::new(move |done| sender.send(done).unwrap()))
            .unwrap();
        receiver.recv().unwrap().unwrap();
        store.shutdown();
        let mut group = open().group(GroupId(1)).unwrap();
        let entries: Vec<_> = group.replay().collect();
        assert_eq!(entries.len(), 1);
        assert_eq!(entries[0].index, index);
        assert!(matches!(&entries[0].body, EntryBody::Command(c) if c.as_ref() == b"one"));
    }

    #[test]
    fn a_volatile_log_commits_at_once() {
        let solo = Solo::volatile();
        let (sender, receiver) = mpsc::channel();
        let body = EntryBody::Command(Bytes::new());
        let index = solo
            .propose(body, false, Box::new(move |done| sender.send(done).unwrap()))
            .unwrap();
        assert_eq!(index, LogIndex(1));
        receiver.try_recv().unwrap().unwrap();
    }
}
