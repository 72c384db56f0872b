//! A member's log as raft sees it, with simulated latency and invariant checks on each write.

use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use natterjack_cluster::driver::is_stream;
use natterjack_raft::member::{Done, Extent, JournalLog, LogStorage, Position, Record, Vote};
use natterjack_store::LogIndex;

use super::ServerDisk;
use crate::mutants::has;

/// Identifies a group for the checks.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Identity {
    pub(crate) group: u64,
    /// A key for the group that is unique across bootstraps.
    pub(crate) key: u64,
    pub(crate) stream: u64,
}

/// The last entry of `log`, even if earlier ones are damaged.
pub(crate) fn last_entry(log: &JournalLog) -> Option<Position> {
    log.log().last().map(|last| Position {
        term: last.term,
        index: last.index,
    })
}

impl ServerDisk {
    pub(crate) fn storage(&self, identity: Identity, log: Arc<JournalLog>) -> Arc<dyn LogStorage> {
        self.schedule_write();
        self.checks
            .syncs
            .lock()
            .record(identity.group, self.me, last_entry(&log));
        Arc::new(CheckedLog {
            identity,
            log,
            disk: self.clone(),
        })
    }
}

struct CheckedLog {
    identity: Identity,
    log: Arc<JournalLog>,
    disk: ServerDisk,
}

impl fmt::Debug for CheckedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckedLog")
            .field("log", &self.log)
            .finish_non_exhaustive()
    }
}

impl LogStorage for CheckedLog {
    fn extent(&self) -> Extent {
        let extent = self.log.extent();
        let overtaking = self.disk.state.lock().votes.get(&self.identity.key).copied();
        Extent {
            vote: overtaking.or(extent.vote),
            ..extent
        }
    }

    fn failure(&self) -> Option<String> {
        self.log.failure()
    }

    fn append(&self, entries: Vec<Record>, done: Done) {
        let checks = &self.disk.checks;
        if let Some(first) = entries.first().filter(|_| is_stream(self.identity.group)) {
            let before = self
                .log
                .extent()
                .last
                .filter(|last| last.index.next() == first.at.index);
            let matches = checks.logs.lock().appended(self.identity.key, before, &entries);
            checks.record_for_stream(self.identity.stream, matches);
        }
        let (disk, group, last) = (
            self.disk.clone(),
            self.identity.group,
            entries.last().map(|entry| entry.at),
        );
        let done: Done = Box::new(move |outcome| {
            let last = last.filter(|_| outcome.is_ok());
            disk.checks.syncs.lock().record(group, disk.me, last);
            disk.set_durable(group, last);
            done(outcome);
        });
        if has("append-unsynced") {
            self.log.append(entries, Box::new(|_| ()));
            self.disk.schedule_write();
            return done(Ok(()));
        }
        self.log.append(entries, self.disk.guard_completion(done));
        self.disk.schedule_write();
    }

    fn vote(&self, vote: Vote, done: Done) {
        let (key, checks) = ((self.identity.key, self.disk.me), Arc::clone(&self.disk.checks));
        let Identity { stream, group, .. } = self.identity;
        let done: Done = Box::new(move |outcome| {
            if outcome.is_ok() && is_stream(group) {
                let result = checks.votes.lock().record_durable(key, vote);
                checks.record_for_stream(stream, result);
            }
            done(outcome);
        });
        if has("vote-apart") {
            self.disk.state.lock().votes.insert(self.identity.key, vote);
            return done(Ok(()));
        }
        if has("vote-unsynced") {
            self.log.vote(vote, Box::new(|_| ()));
            self.disk.schedule_write();
            return done(Ok(()));
        }
        self.log.vote(vote, self.disk.guard_completion(done));
        self.disk.schedule_write();
    }

    fn journal(&self) -> Option<&JournalLog> {
        Some(&self.log)
    }

    fn is_recovering(&self) -> bool {
        self.log.is_recovering()
    }

    fn finish_recovery(&self) {
        self.log.finish_recovery();
        self.disk.schedule_write();
    }

    fn cut(&self, from: LogIndex) {
        self.log.cut(from);
    }

    fn purge(&self, upto: Position) {
        self.log.purge(upto);
        self.disk.schedule_write();
    }

    fn restart(&self, at: Position) {
        self.log.restart(at);
        self.disk
            .checks
            .syncs
            .lock()
            .record(self.identity.group, self.disk.me, Some(at));
        self.disk.set_durable(self.identity.group, Some(at));
        self.disk.schedule_write();
    }

    fn read(&self, range: Range<LogIndex>, max_bytes: usize) -> io::Result<Vec<Record>> {
        self.log.read(range, max_bytes)
    }
}
