//! Journal support for raft logs: entries with their terms, and each replica's hard state (its vote and the start of
//! its log), which is always synced. A replica's latest hard state is copied forward before its file is freed. Knows
//! nothing of elections.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;

use super::frame::{Frame, Kind};
use super::layout::Layout;
use super::writer::{Entry, Writer};
use crate::batch::EntryBody;
use crate::ids::{GroupId, LogIndex, Seq};
use crate::member::{EntryLocation, Log};
use crate::seeded;

/// Kind of a frame in a replica's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// An entry for the group's owner.
    Entry,
    /// An entry of raft itself.
    Own,
    /// The vote and the start of the log.
    Head {
        /// The group's frames up to this LSN are void.
        since: u64,
        /// Whether all earlier frames are void.
        restarts: bool,
    },
}

/// Fields that only entries of a replica's log have.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    pub(crate) term: u64,
    pub(crate) role: Role,
    /// The log to notify of where the entry was written.
    pub(crate) log: Option<Arc<Log>>,
}

impl Part {
    pub(super) const fn is_head(&self) -> bool {
        matches!(self.role, Role::Head { .. })
    }

    /// Returns the frame's kind and `base_seq`. The group's frames up to LSN `released` are no longer needed.
    pub(super) fn fields(&self, kind: Kind, base_seq: Seq, released: u64) -> (Kind, Seq) {
        match self.role {
            Role::Entry => (kind, base_seq),
            Role::Own => (Kind::Own, Seq::ZERO),
            // Files up to `released` may already be freed.
            Role::Head { since, restarts } => (Kind::Head, Frame::head_field(since.max(released), restarts)),
        }
    }
}

impl Entry {
    /// Whether the entry stays in its round when a full disk makes the journal refuse messages.
    pub(super) const fn is_kept(&self) -> bool {
        self.part.is_some() || matches!(self.body, EntryBody::Command(_))
    }
}

/// Latest hard state of a replica: its vote and the last purged entry.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaHead {
    /// Id of the file that contains the frame.
    pub(crate) file: u64,
    pub(crate) lsn: u64,
    pub(crate) since: u64,
    pub(crate) term: u64,
    pub(crate) index: LogIndex,
    pub(crate) vote: Bytes,
}

/// Latest hard states of all replicas.
#[derive(Debug, Default)]
pub(crate) struct Heads {
    by_group: HashMap<GroupId, ReplicaHead>,
    /// Groups whose latest hard state may not be durable yet. The previous one applies until it is.
    fresh: Vec<GroupId>,
    /// Whether files may have become freeable.
    pub(super) lets_go: bool,
}

impl Heads {
    pub(crate) const fn new(by_group: HashMap<GroupId, ReplicaHead>) -> Self {
        Self {
            by_group,
            fresh: Vec::new(),
            lets_go: false,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_group.is_empty()
    }

    pub(super) fn has(&self, group: GroupId) -> bool {
        self.by_group.contains_key(&group)
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.by_group.remove(&group);
    }

    /// Whether `file` contains the latest hard state of any replica.
    pub(super) fn are_in(&self, file: u64) -> bool {
        self.by_group.values().any(|kept| kept.file == file)
    }
}

impl Writer {
    /// Records written frames of replicas, and notifies their logs of the locations.
    pub(super) fn note_members(&mut self, entries: &[Entry], layout: &Layout) {
        let Some(current) = &mut self.current else { return };
        for (n, at, len) in &layout.of_members {
            let (entry, frame) = (&entries[*n], &layout.entries[*n]);
            let Some(part) = &entry.part else { continue };
            if part.is_head() {
                if !self.heads.has(entry.group) {
                    // The group becomes a replica: its earlier entries were tracked by index, and are by LSN from now
                    // on.
                    self.files.join(entry.group, frame.lsn);
                    current.contents.join(entry.group, frame.lsn);
                    self.released.remove(&entry.group);
                }
                let EntryBody::Command(vote) = &entry.body else {
                    continue;
                };
                let kept = kept(frame, current.id, vote.clone());
                self.heads.by_group.insert(entry.group, kept);
                self.heads.fresh.push(entry.group);
            }
            current.contents.note_member(frame);
            if let (Some(log), Some(source)) = (&part.log, &current.source) {
                let spot = EntryLocation {
                    source: Arc::clone(source),
                    lsn: frame.lsn,
                    at: *at,
                    len: *len,
                };
                log.written(frame, spot);
            }
        }
    }

    /// Releases the frames voided by hard states that have become durable.
    pub(super) fn settle_heads(&mut self) {
        if self.heads.fresh.is_empty() {
            return;
        }
        for group in std::mem::take(&mut self.heads.fresh) {
            let Some(kept) = self.heads.by_group.get(&group) else {
                continue;
            };
            if kept.lsn > self.synced {
                self.heads.fresh.push(group);
                continue;
            }
            let released = self.released.entry(group).or_default();
            if released.0 < kept.since {
                *released = LogIndex(kept.since);
                self.heads.lets_go = true;
            }
        }
    }

    /// Copies a hard state to the current file when it is the only needed frame of an old file, so that the file can be
    /// freed.
    pub(super) fn carry_heads(&mut self) {
        if self.heads.is_empty() || seeded::has("heads-let-go") {
            return;
        }
        let free = self.files.free(&self.released);
        // Do not copy a hard state from before a loss: the new LSN would hide the loss from its replica.
        let lost = self.files.lost();
        let is_doomed = |(_, kept): &(&GroupId, &ReplicaHead)| kept.lsn > lost && free.contains(&kept.file);
        let doomed = self.heads.by_group.iter().filter(is_doomed);
        let again = |(group, kept): (&GroupId, &ReplicaHead)| Entry {
            group: *group,
            index: kept.index,
            body: EntryBody::Command(kept.vote.clone()),
            part: Some(Arc::new(Part {
                term: kept.term,
                role: Role::Head {
                    since: kept.since,
                    restarts: false,
                },
                log: None,
            })),
        };
        let again: Vec<Entry> = doomed.map(again).collect();
        if !again.is_empty() {
            // After a failure the files stay, and the next release retries.
            let _left = self.put_round(&again, true);
        }
    }
}

/// Builds the hard state that `frame` in `file` records.
pub(super) fn kept(frame: &Frame, file: u64, vote: Bytes) -> ReplicaHead {
    ReplicaHead {
        file,
        lsn: frame.lsn,
        since: if frame.restarts() {
            frame.lsn
        } else {
            frame.since()
        },
        term: frame.term,
        index: frame.index,
        vote,
    }
}
