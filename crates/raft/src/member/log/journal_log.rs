//! A member's log in the store's journal, which makes entries and votes durable in order. Converts between the types of
//! this crate and those of the store.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use natterjack_store::{AppendError, Completion, LogBody, LogId, LogIndex, LogRecord, MemberLog};
use parking_lot::Mutex;

use super::applied_state::AppliedState;
use super::body::{Body, Position, Vote};
use super::storage::{Done, Extent, LogStorage, Record};
use crate::member::replication::wire;

/// The last stored vote, and the recovering flag that is stored with it.
#[derive(Debug, Default)]
struct StoredVote {
    vote: Option<Vote>,
    is_recovering: bool,
}

/// The log of a member in the store's journal.
#[derive(Debug)]
pub struct JournalLog {
    log: MemberLog,
    /// Locked while a vote is queued, so that the journal gets updates in the same order.
    stored: Mutex<StoredVote>,
    /// Size of the entries that are not synced yet, in bytes.
    unsynced: Arc<AtomicUsize>,
}

const fn id(at: Position) -> LogId {
    LogId {
        term: at.term,
        index: at.index,
    }
}

pub(super) const fn position(at: LogId) -> Position {
    Position {
        term: at.term,
        index: at.index,
    }
}

fn completion(done: Done) -> Completion {
    Box::new(move |outcome: Result<(), AppendError>| done(outcome.map_err(io::Error::other)))
}

fn to_store(record: Record) -> LogRecord {
    let body = match record.body {
        Body::Entry(entry) => LogBody::Entry(entry),
        other @ (Body::Blank | Body::Members(_)) => LogBody::Own(wire::encode_body(&other).into()),
    };
    LogRecord {
        at: id(record.at),
        body,
    }
}

fn from_store(record: LogRecord) -> io::Result<Record> {
    let body = match record.body {
        LogBody::Entry(entry) => Body::Entry(entry),
        LogBody::Own(bytes) => wire::decode_body(bytes)?,
    };
    Ok(Record {
        at: position(record.at),
        body,
    })
}

impl JournalLog {
    /// Opens the member's log. A damaged log is reset, and the member does not vote until it has recovered the lost
    /// entries from its peers.
    ///
    /// # Errors
    /// When the stored vote cannot be read.
    pub fn open(log: MemberLog) -> io::Result<Arc<Self>> {
        Self::open_as(log, false)
    }

    /// Like [`Self::open`], but if `is_sole` says that the group has no other member, the readable part of a damaged
    /// log is kept.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_as(log: MemberLog, is_sole: bool) -> io::Result<Arc<Self>> {
        let read = log
            .vote()
            .map(|vote| wire::stored::decode_vote(&vote))
            .transpose();
        let (vote, is_recovering) = match (read, log.damage()) {
            (read, Some(_)) => {
                let vote = read.ok().flatten().and_then(|(vote, _)| vote);
                log.renew(wire::stored::encode_vote(vote, true).into(), is_sole)?;
                (vote, true)
            }
            (read, None) => read?.unwrap_or_default(),
        };
        let stored = Mutex::new(StoredVote { vote, is_recovering });
        let is_emptied = is_sole && log.damage().is_some() && log.last().is_none();
        let opened = Arc::new(Self {
            log,
            stored,
            unsynced: Arc::default(),
        });
        if is_emptied {
            // The member must bootstrap its group again, which is not possible while it has a vote.
            opened.update_vote(|stored| stored.vote = None, Box::new(|_| ()));
        }
        Ok(opened)
    }

    /// Marks the member as recovering, because evidence outside the log shows that entries may be lost.
    pub fn start_recovery(&self) {
        self.update_vote(|stored| stored.is_recovering = true, Box::new(|_| ()));
    }

    /// Starts recovery if an undamaged log has evidently lost data. `applied_state` comes from the driver's checkpoint,
    /// and `was_member` says whether this server had a member of the group before. Returns `true` if the journal is
    /// lost but the checkpoint survived.
    pub fn detect_data_loss(&self, applied_state: &AppliedState, was_member: bool) -> bool {
        let extent = self.extent();
        // A member that has applied entries must have voted.
        let has_lost_journal = applied_state.at.is_some() && extent.vote.is_none();
        if has_lost_journal || was_member && extent == Extent::default() {
            self.start_recovery();
        }
        has_lost_journal
    }

    fn update_vote(&self, change: impl FnOnce(&mut StoredVote), done: Done) {
        let mut stored = self.stored.lock();
        change(&mut stored);
        let bytes = wire::stored::encode_vote(stored.vote, stored.is_recovering);
        self.log.save_vote(bytes.into(), completion(done));
    }

    /// Size of the entries that this server has not synced yet, in bytes. A quorum of followers can commit a leader's
    /// entries before the leader's own sync.
    #[must_use]
    pub fn unsynced_bytes(&self) -> usize {
        self.unsynced.load(Ordering::Relaxed)
    }

    /// The underlying log, which reports the journal's state and stores the checkpoints of groups without messages.
    #[must_use]
    pub const fn log(&self) -> &MemberLog {
        &self.log
    }
}

impl LogStorage for JournalLog {
    fn extent(&self) -> Extent {
        Extent {
            vote: self.stored.lock().vote,
            purged: self.log.purged().map(position),
            last: self.log.last().map(position),
        }
    }

    fn failure(&self) -> Option<String> {
        self.log.failure()
    }

    fn append(&self, entries: Vec<Record>, done: Done) {
        let records: Vec<LogRecord> = entries.into_iter().map(to_store).collect();
        let bytes: usize = records.iter().map(|record| record.body.len()).sum();
        let unsynced = Arc::clone(&self.unsynced);
        unsynced.fetch_add(bytes, Ordering::Relaxed);
        let counted = move |outcome: Result<(), AppendError>| {
            unsynced.fetch_sub(bytes, Ordering::Relaxed);
            done(outcome.map_err(io::Error::other));
        };
        self.log.append(records, Box::new(counted));
    }

    fn vote(&self, vote: Vote, done: Done) {
        self.update_vote(|stored| stored.vote = Some(vote), done);
    }

    fn doubts(&self) -> bool {
        self.stored.lock().is_recovering
    }

    fn trust(&self) {
        self.update_vote(|stored| stored.is_recovering = false, Box::new(|_| ()));
    }

    fn cut(&self, from: LogIndex) {
        self.log.truncate(from);
    }

    fn purge(&self, upto: Position) {
        self.log.purge(id(upto));
    }

    fn restart(&self, at: Position) {
        self.log.restart(id(at));
    }

    fn read(&self, range: Range<LogIndex>, max_bytes: usize) -> io::Result<Vec<Record>> {
        let records = self.log.read(range, max_bytes)?;
        records.into_iter().map(from_store).collect()
    }

    fn is_full(&self) -> bool {
        self.log.is_full()
    }

    fn read_blocks(&self, from: LogIndex) -> bool {
        self.log.read_blocks(from)
    }
}
