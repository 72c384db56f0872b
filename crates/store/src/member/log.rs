//! State of a replica's raft log, shared by its owner, the journal's writer, and checkpoint jobs.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::slots::{EntryLocation, EntryMemory, Slots};
use super::{LogBody, LogId, LogRecord};
use crate::batch::EntryBody;
use crate::ids::{GroupId, LogIndex};
use crate::journal::frame::Frame;
use crate::journal::part::{self, Part, Role};
use crate::journal::waiting::Waiting;
use crate::journal::{AppendError, Completion, Journal, Pending};

#[derive(Debug)]
struct State {
    /// The encoded vote; empty if there is none.
    vote: Bytes,
    slots: Slots,
    /// Last entry covered by a durable checkpoint.
    saved: LogIndex,
    /// Last entry that the owner has asked to purge.
    unwanted: LogIndex,
}

/// A replica's log as recovered from the journal.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// Latest hard state, if there is one.
    pub(crate) head: Option<part::ReplicaHead>,
    /// Whether the entries are those of a stream that was not replicated before.
    pub(crate) was_alone: bool,
    pub(crate) entries: Vec<Waiting>,
    /// Whether some of the entries are damaged.
    pub(crate) is_damaged: bool,
    /// Whether segments stand in for the lost checkpoint.
    pub(crate) is_rebuilt: bool,
}

/// The log of a replica.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) id: GroupId,
    damage: Option<&'static str>,
    state: Mutex<State>,
}

/// Result of queueing a frame. A rejected frame returns its completion.
type Refused = Result<(), (Completion, AppendError)>;

/// Completes rejected frames with their error. The log must not be locked.
fn tell(refused: Vec<Refused>) {
    for (done, why) in refused.into_iter().filter_map(Result::err) {
        done(Err(why));
    }
}

impl Log {
    /// Opens the log from the journal, after a checkpoint at `saved`.
    pub(crate) fn open(id: GroupId, saved: LogIndex, found: Found, all: EntryMemory) -> Self {
        let (vote, purged, since) = match &found.head {
            Some(head) => {
                let purged = LogId {
                    term: head.term,
                    index: head.index,
                };
                (head.vote.clone(), purged, head.since)
            }
            None => {
                let term = u64::from(saved > LogIndex(0));
                (Bytes::new(), LogId { term, index: saved }, 0)
            }
        };
        let mut slots = Slots::new(purged, all);
        for waiting in found.entries {
            let Some(frame) = waiting.frame().copied() else {
                continue;
            };
            // In a log that was not replicated, messages refused on a full disk leave gaps.
            while found.was_alone && frame.index > slots.end() {
                slots.push(frame.term, LogBody::Own(Bytes::new()));
            }
            if frame.lsn > since {
                slots.recall(&frame, waiting);
            }
        }
        let damage = if found.is_damaged {
            Some("the journal is damaged")
        } else if purged.index > saved {
            Some("its last checkpoint is gone")
        } else if slots.has_gap {
            Some("the journal lacks entries")
        } else {
            None
        };
        Self {
            id,
            damage,
            state: Mutex::new(State {
                vote,
                slots,
                saved,
                unwanted: LogIndex(0),
            }),
        }
    }

    pub(crate) const fn damage(&self) -> Option<&'static str> {
        self.damage
    }

    pub(super) fn renew(
        self: &Arc<Self>,
        journal: &Journal,
        vote: Bytes,
        keeps_entries: bool,
    ) -> io::Result<()> {
        let (saved, purged) = {
            let mut state = self.state.lock();
            state.vote = vote;
            (state.saved, state.slots.purged)
        };
        let mut kept = Vec::new();
        if keeps_entries && purged.index <= saved {
            kept = self.read(LogIndex(0)..LogIndex(u64::MAX), usize::MAX)?;
        }
        let from = if kept.is_empty() {
            LogId {
                term: u64::from(saved > LogIndex(0)),
                index: saved,
            }
        } else {
            purged
        };
        self.restart(journal, from);
        if !kept.is_empty() {
            self.append(journal, kept, Box::new(|_| ()));
        }
        Ok(())
    }

    pub(super) fn vote(&self) -> Option<Bytes> {
        Some(self.state.lock().vote.clone()).filter(|vote| !vote.is_empty())
    }

    pub(super) fn purged(&self) -> Option<LogId> {
        Some(self.state.lock().slots.purged).filter(|id| id.index > LogIndex(0))
    }

    pub(super) fn last(&self) -> Option<LogId> {
        Some(self.state.lock().slots.last()).filter(|id| id.index > LogIndex(0))
    }

    pub(super) fn saved(&self) -> LogIndex {
        self.state.lock().saved
    }

    fn send(
        self: &Arc<Self>,
        journal: &Journal,
        at: LogId,
        role: Role,
        body: EntryBody,
        done: Completion,
    ) -> Refused {
        journal.send(Pending {
            group: self.id,
            index: at.index,
            body,
            refused: Arc::default(),
            relaxed: false,
            part: Some(Arc::new(Part {
                term: at.term,
                role,
                log: Some(Arc::clone(self)),
            })),
            done,
        })
    }

    /// Queues a hard state frame: the vote and the start of the log. Holding the state's lock keeps it in order with
    /// the entries.
    fn head(self: &Arc<Self>, journal: &Journal, state: &MutexGuard<'_, State>, done: Completion) -> Refused {
        let restarts = state.slots.is_empty();
        let since = state.slots.since(journal.synced());
        let role = Role::Head { since, restarts };
        let vote = EntryBody::Command(state.vote.clone());
        self.send(journal, state.slots.purged, role, vote, done)
    }

    /// Registers the group with the journal as a replica, by writing its first hard state.
    pub(crate) fn join(self: &Arc<Self>, journal: &Journal) {
        let state = self.state.lock();
        let told = self.head(journal, &state, Box::new(|_| ()));
        drop(state);
        tell(vec![told]);
    }

    pub(super) fn append(self: &Arc<Self>, journal: &Journal, records: Vec<LogRecord>, done: Completion) {
        let mut state = self.state.lock();
        let (mut done, mut told) = (Some(done), Vec::new());
        let mut left = records.len();
        for LogRecord { at, body } in records {
            left -= 1;
            let waits = if left == 0 { done.take() } else { None };
            state.slots.cut(at.index);
            debug_assert_eq!(state.slots.end(), at.index, "entries follow each other");
            state.slots.push(at.term, body.clone());
            let (role, body) = match body {
                LogBody::Entry(body) => (Role::Entry, body),
                LogBody::Own(bytes) => (Role::Own, EntryBody::Command(bytes)),
            };
            let waits = waits.unwrap_or_else(|| Box::new(|_| ()));
            told.push(self.send(journal, at, role, body, waits));
        }
        if let Some(done) = done {
            // Nothing to append. Write a hard state, so that everything earlier is durable when `done` is called.
            told.push(self.head(journal, &state, done));
        }
        drop(state);
        tell(told);
    }

    pub(super) fn keep_vote(self: &Arc<Self>, journal: &Journal, vote: Bytes, done: Completion) {
        let mut state = self.state.lock();
        state.vote = vote;
        let told = self.head(journal, &state, done);
        drop(state);
        tell(vec![told]);
    }

    #[cfg(test)]
    pub(super) fn memory(&self) -> usize {
        self.state.lock().slots.bytes()
    }

    pub(super) fn cut(&self, from: LogIndex) {
        self.state.lock().slots.cut(from);
    }

    pub(super) fn purge(self: &Arc<Self>, journal: &Journal, upto: LogIndex) {
        let mut state = self.state.lock();
        state.unwanted = state.unwanted.max(upto);
        self.purge_saved(journal, state);
    }

    /// Records a durable checkpoint at `applied`, and purges what was waiting for it.
    pub(crate) fn save(self: &Arc<Self>, journal: &Journal, applied: LogIndex) {
        let mut state = self.state.lock();
        state.saved = state.saved.max(applied);
        self.purge_saved(journal, state);
    }

    fn purge_saved(self: &Arc<Self>, journal: &Journal, mut state: MutexGuard<'_, State>) {
        let upto = state.unwanted.min(state.saved).min(state.slots.last().index);
        if upto <= state.slots.purged.index {
            return;
        }
        state.slots.purge(upto);
        let told = self.head(journal, &state, Box::new(|_| ()));
        drop(state);
        tell(vec![told]);
    }

    pub(super) fn restart(self: &Arc<Self>, journal: &Journal, at: LogId) {
        let mut state = self.state.lock();
        state.slots.restart(at);
        state.saved = state.saved.max(at.index);
        let told = self.head(journal, &state, Box::new(|_| ()));
        drop(state);
        tell(vec![told]);
    }

    pub(super) fn read(&self, range: Range<LogIndex>, max_bytes: usize) -> io::Result<Vec<LogRecord>> {
        let plan = self.state.lock().slots.plan(range, max_bytes);
        plan.into_iter().map(|(at, piece)| piece.read(at)).collect()
    }

    /// Records that the journal has written `frame` at `location`.
    pub(crate) fn written(&self, frame: &Frame, spot: EntryLocation) {
        self.state.lock().slots.written(frame, spot);
    }
}
