//! A follower's log tail: entries that it has stored and acknowledged, but not yet passed to openraft.
//!
//! A round through openraft and the driver costs more than storing a small entry. So an append that only continues the
//! log under the current leader is stored directly, and openraft receives such entries later, as one request.
//! The tail is open while it stores appends directly, and closed while they all go through openraft.
//!
//! Invariant: openraft knows the whole log before it votes or changes the log. Every request that could lead to that
//! first [closes](Tail::close) the tail. If one did not, the write fails and the member restarts from its disk.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use natterjack_store::{LogIndex, seeded};
use openraft::AsyncRuntime;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::body::{Body, Position};
use super::storage::{Done, LogStorage, Record};
use crate::member::types::{MemberTypes, RaftEntry, RaftLogId, RaftVote};

/// Age of a batch from which the next append passes it on.
const BATCH_AGE_MAX: Duration = Duration::from_millis(200);
/// Number of entries from which a batch is passed on. Applying more at once would delay the server's other work.
const BATCH_ENTRIES_MAX: usize = 32;
/// Size from which a batch is passed on, and the largest request that is stored directly, in bytes.
const BATCH_BYTES_MAX: usize = 128 * 1024;

type Request<Rt> = AppendEntriesRequest<MemberTypes<Rt>>;

/// What became of an append request.
pub(crate) enum Offer<Rt: AsyncRuntime> {
    /// Its entries are stored. The receiver completes when they are durable.
    Stored(oneshot::Receiver<io::Result<()>>),
    /// openraft must handle it. If that succeeds, the ticket may [open](Tail::open) the tail.
    Declined(Request<Rt>, Ticket),
}

/// Valid until the tail is next closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Ticket(u64);

/// Entries that wait for openraft.
#[derive(Debug)]
struct Batch {
    vote: RaftVote,
    prev: Option<RaftLogId>,
    commit: Option<RaftLogId>,
    entries: Vec<RaftEntry>,
    bytes: usize,
    started_at: Duration,
}

impl Batch {
    fn is_due(&self, now: Duration) -> bool {
        self.entries.len() >= BATCH_ENTRIES_MAX
            || self.bytes >= BATCH_BYTES_MAX
            || now >= self.started_at + BATCH_AGE_MAX
    }
}

#[derive(Debug, Default)]
struct State {
    /// While the tail is open: the leader, and the last entry of the log.
    open: Option<(RaftVote, RaftLogId)>,
    ticket: Ticket,
    batch: Option<Batch>,
    /// The last entry that was passed to openraft, until openraft has appended it.
    passed: Option<LogIndex>,
    /// The last entry that was stored directly, until openraft has appended it.
    stored: Option<LogIndex>,
    is_stopped: bool,
}

impl State {
    const fn close(&mut self) {
        self.open = None;
        self.ticket.0 += 1;
    }

    fn pass_batch<Rt: AsyncRuntime>(&mut self, pass: &impl Fn(Request<Rt>)) {
        let Some(batch) = self.batch.take() else { return };
        if std::mem::replace(&mut self.passed, self.stored).is_some() {
            // Backpressure: openraft has not even taken the previous batch, so the leader must wait for it.
            self.close();
        }
        pass(Request {
            vote: batch.vote,
            prev_log_id: batch.prev,
            leader_commit: batch.commit,
            entries: batch.entries,
        });
    }
}

/// How far the directly stored entries are durable.
#[derive(Default)]
struct Durability {
    last: LogIndex,
    /// The first failed write. Later entries do not count, since the log has a gap.
    failure: Option<String>,
    /// openraft's appends of entries that are not durable yet.
    waiters: VecDeque<(LogIndex, Done)>,
}

impl Durability {
    fn result(&self) -> io::Result<()> {
        self.failure
            .clone()
            .map_or(Ok(()), |why| Err(io::Error::other(why)))
    }

    fn record(&mut self, last: LogIndex, result: io::Result<()>) {
        self.last = last;
        if let Err(error) = result {
            self.failure.get_or_insert_with(|| error.to_string());
        }
        while let Some((_, done)) = self.waiters.pop_front_if(|(at, _)| *at <= last) {
            done(self.result());
        }
    }

    fn wait_for(&mut self, at: LogIndex, done: Done) {
        if at <= self.last || self.failure.is_some() {
            done(self.result());
        } else {
            self.waiters.push_back((at, done));
        }
    }
}

/// Orders the direct writes to a member's log with those of openraft.
pub(crate) struct Tail {
    storage: Arc<dyn LogStorage>,
    state: Mutex<State>,
    /// Has its own lock, because a write may complete while `state` is locked.
    durability: Arc<Mutex<Durability>>,
}

impl std::fmt::Debug for Tail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.state.fmt(f)
    }
}

/// Returns the last entry of `request` and the size of all, if openraft need not see them at once.
fn deferrable<Rt: AsyncRuntime>(request: &Request<Rt>) -> Option<(RaftLogId, usize)> {
    let last = request.entries.last()?.log_id;
    let size = |entry: &RaftEntry| matches!(entry.payload, Body::Entry(_)).then(|| entry.payload.size());
    let bytes = request.entries.iter().map(size).sum::<Option<usize>>()?;
    // The leader sends another request when it commits `last`, so a batch needs no timer.
    (request.leader_commit < Some(last) && bytes <= BATCH_BYTES_MAX).then_some((last, bytes))
}

impl Tail {
    pub(crate) fn new(storage: Arc<dyn LogStorage>) -> Arc<Self> {
        Arc::new(Self {
            storage,
            state: Mutex::default(),
            durability: Arc::default(),
        })
    }

    /// Stores the entries of `request` if they continue the open tail and `may_defer` is set. `pass` must queue a
    /// request for openraft without waiting.
    pub(crate) fn offer<Rt: AsyncRuntime>(
        &self,
        request: Request<Rt>,
        may_defer: bool,
        now: Duration,
        pass: impl Fn(Request<Rt>),
    ) -> Offer<Rt> {
        let deferrable = if may_defer { deferrable(&request) } else { None };
        let mut state = self.state.lock();
        if state.batch.as_ref().is_some_and(|batch| batch.is_due(now)) {
            state.pass_batch(&pass);
        }
        let end = state.open.filter(|(vote, _)| *vote == request.vote);
        let end = end.map(|(_, last)| last);
        let continues = end.is_some() && (end == request.prev_log_id || seeded::has("tail-unmatched"));
        if let Some((last, bytes)) = deferrable.filter(|_| continues) {
            let index = Position::from_raft(last).index;
            let durable = self.store(&request.entries, index);
            state.open = Some((request.vote, last));
            state.stored = Some(index);
            let batch = state.batch.get_or_insert_with(|| Batch {
                vote: request.vote,
                prev: request.prev_log_id,
                commit: None,
                entries: Vec::new(),
                bytes: 0,
                started_at: now,
            });
            batch.commit = request.leader_commit;
            batch.entries.extend(request.entries);
            batch.bytes += bytes;
            return Offer::Stored(durable);
        }
        state.pass_batch(&pass);
        // The current leader's heartbeat changes neither the log nor the vote.
        if !request.entries.is_empty() || end.is_none() || request.prev_log_id > end {
            state.close();
        }
        Offer::Declined(request, state.ticket)
    }

    fn store(&self, entries: &[RaftEntry], last: LogIndex) -> oneshot::Receiver<io::Result<()>> {
        let (sender, durable) = oneshot::channel();
        let durability = Arc::clone(&self.durability);
        let done = move |result| {
            let mut durability = durability.lock();
            durability.record(last, result);
            let _cancelled = sender.send(durability.result());
        };
        let records = entries.iter().cloned().map(Record::from_raft).collect();
        self.storage.append(records, Box::new(done));
        durable
    }

    /// Opens the tail after openraft has accepted the request of `ticket`, which came from `leader` and ended with
    /// `last`. Does nothing if the log is longer, or if the tail was closed again in the meantime.
    pub(crate) fn open(&self, ticket: Ticket, leader: RaftVote, last: RaftLogId) {
        let mut state = self.state.lock();
        let is_current = state.ticket == ticket && state.open.is_none() && !state.is_stopped;
        let at = Position::from_raft(last);
        if is_current && state.stored.is_none() && self.storage.extent().last == Some(at) {
            state.open = Some((leader, last));
            // The log may have been truncated since the last direct write.
            self.durability.lock().last = at.index;
        }
    }

    /// Passes all waiting entries to openraft, and stores no more until the tail is opened again.
    pub(crate) fn close<Rt: AsyncRuntime>(&self, pass: impl Fn(Request<Rt>)) {
        let mut state = self.state.lock();
        if !seeded::has("tail-unknown") {
            state.pass_batch(&pass);
        }
        state.close();
    }

    /// Closes the tail for good, so that another member can take over the log.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.close();
    }

    /// The last entry that is stored, but still unknown to openraft.
    pub(crate) fn last(&self) -> Option<LogIndex> {
        self.state.lock().stored
    }

    /// Performs an append of openraft, without writing the entries that are stored already.
    pub(super) fn append(&self, mut records: Vec<Record>, done: Done) {
        let mut state = self.state.lock();
        let last = records.last().map(|record| record.at.index);
        let stored = state.stored;
        state.passed.take_if(|passed| Some(*passed) <= last);
        state.stored.take_if(|stored| Some(*stored) <= last);
        if let Some(last) = last.filter(|last| Some(*last) <= stored) {
            return self.durability.lock().wait_for(last, done);
        }
        state.open = None;
        records.retain(|record| Some(record.at.index) > stored);
        if stored.is_some() {
            let durability = Arc::clone(&self.durability);
            let checked =
                move |result: io::Result<()>| done(result.and_then(|()| durability.lock().result()));
            self.storage.append(records, Box::new(checked));
        } else {
            self.storage.append(records, done);
        }
    }

    /// Closes the tail before openraft stores a vote or truncates the log.
    ///
    /// # Errors
    /// When openraft has decided that without knowing the whole log.
    pub(crate) fn before_change(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.close();
        if state.stored.is_some() {
            return Err(io::Error::other("raft does not know the last entries of its log"));
        }
        Ok(())
    }
}
