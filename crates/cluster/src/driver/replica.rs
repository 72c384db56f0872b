//! Drives the raft member of a stream: applies its events, makes checkpoints, and installs snapshots from peers.
//!
//! A replica is *suspended*, with its member stopped, while it installs a snapshot:
//!
//! ```text
//!   Unchanged ─▶ Copying ─▶ Saving ─▶ Saved
//! ```
//!
//! It can resume only from `Unchanged` or `Saved`, and makes no checkpoint of a partial copy. The final checkpoint
//! commits the installation; after a crash before that, the replica restarts from its previous checkpoint.

use std::io;
use std::sync::Arc;

use natterjack_jetstream::{Effects, Now, Outcome, StreamGroup, Ticket};
use natterjack_raft::member::{AppliedState, Event, NeedsSnapshot, Payload, ServerId};
use natterjack_raft::snapshot::{self, Head, Pinned, Run};
use natterjack_raft::{Checkpoints, Member, Replica};
use natterjack_store::{EntryBody, LogId, LogIndex, Seq, seeded};

use super::{RaftDriver, Restart, Started};
use crate::reconcile::snapshot_source::would_omit;
use crate::runtime::{AsyncRuntime, ServerRuntime};

/// Bytes of log that are retained for an offline member, however small the stream is.
const RETAINED_BYTES_MIN: u64 = 32 << 20;
/// Minimum deleted bytes that trigger a snapshot for a member with a full disk. Less may not free a whole segment.
const DELETED_BYTES_MIN: u64 = 16 << 20;

/// Whether a member is offline, and whether there is space to retain the log for it. The log is not cut short for a
/// member that merely lags but makes progress, or it would need one snapshot after another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    AllOnline,
    /// All are online, but another member's disk is full.
    DiskFull,
    OfflineWithSpace,
    OfflineShortOfSpace,
}

#[derive(Debug)]
enum Progress {
    Unchanged,
    /// Messages were modified, so the replica cannot resume until a snapshot is complete.
    Copying,
    Saving(AppliedState),
    Saved(AppliedState),
}

#[derive(Debug)]
struct Suspension {
    needed: Option<NeedsSnapshot>,
    progress: Progress,
}

#[derive(Debug)]
pub struct ReplicaDriver<Rt: AsyncRuntime = ServerRuntime> {
    pub raft: RaftDriver<Rt>,
    pub replica: Replica,
    checkpoints: Checkpoints,
    applied: LogIndex,
    /// The last purged entry, and the bytes of messages applied since it was purged.
    retained: (Option<LogId>, u64),
    /// The stream's size at the last checkpoint.
    saved_bytes: u64,
    /// Whether the stream has shrunk since another member's disk is full.
    has_shrunk: bool,
    suspension: Option<Suspension>,
}

fn applied_by<Rt: AsyncRuntime>(member: &Member<Rt>) -> LogIndex {
    member.applied_state().at.map_or(LogIndex(0), |at| at.index)
}

impl<Rt: AsyncRuntime> ReplicaDriver<Rt> {
    /// Makes `group` follow the entries of `raft` on server `me`.
    pub fn new(mut raft: RaftDriver<Rt>, group: &mut StreamGroup, me: ServerId) -> Self {
        let replica = Replica::new(group);
        group.set_server(me);
        raft.attach();
        Self {
            applied: applied_by(raft.member()),
            retained: (raft.log().log().purged(), 0),
            saved_bytes: group.store().state().bytes,
            has_shrunk: false,
            raft,
            replica,
            checkpoints: Checkpoints::default(),
            suspension: None,
        }
    }

    pub const fn member(&self) -> &Arc<Member<Rt>> {
        self.raft.member()
    }

    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The last entry that this server has, or knows to be committed.
    pub fn last_known(&self) -> Option<LogIndex> {
        let last = self.raft.log().log().last().map(|last| last.index);
        last.max(self.member().leader_commit())
    }

    /// Applies an [accepted](RaftDriver::accept) event. Returns the requests that it completes.
    pub fn on_event(
        &mut self,
        group: &mut StreamGroup,
        event: Event,
        now: Now,
        fx: &mut dyn Effects,
    ) -> Vec<(Ticket, Outcome)> {
        if let Event::Committed { at, what: payload } = &event {
            self.applied = *at;
            if let Payload::Own(_, EntryBody::Messages(batch)) | Payload::Body(EntryBody::Messages(batch)) =
                payload
            {
                self.retained.1 += batch.body.len() as u64;
            }
        }
        self.replica.on_event(group, event, self.raft.member(), now, fx)
    }

    /// Makes a checkpoint of the applied state. Entries in flight come after it.
    pub fn checkpoint(&mut self, group: &mut StreamGroup, absence: Absence) {
        let (member, log) = (self.raft.member(), self.raft.log().log());
        let (applied_state, member) = match self.suspension.as_ref().map(|suspension| &suspension.progress) {
            None => (member.applied_state(), Some(member.as_ref())),
            // An installed snapshot purges no entries before the new member starts.
            Some(Progress::Saving(applied_state) | Progress::Saved(applied_state)) => {
                (applied_state.clone(), None)
            }
            Some(Progress::Unchanged | Progress::Copying) => return,
        };
        if self.retained.0 != log.purged() {
            self.retained = (log.purged(), 0);
        }
        self.has_shrunk =
            absence == Absence::DiskFull && (self.has_shrunk || self.has_unsaved_deletion(group));
        self.saved_bytes = group.store().state().bytes;
        self.checkpoints.set_prefers_snapshot(match absence {
            Absence::AllOnline => false,
            // Replaying the log up to the deletion needs space, whereas installing a snapshot frees space first.
            Absence::DiskFull => self.has_shrunk,
            // The log may grow to twice the stream's size, since entries are larger than their messages.
            Absence::OfflineWithSpace | Absence::OfflineShortOfSpace => {
                self.retained.1 > self.saved_bytes.saturating_mul(2).max(RETAINED_BYTES_MIN)
            }
        });
        self.checkpoints
            .set_short_of_space(absence == Absence::OfflineShortOfSpace);
        self.checkpoints.begin(group, member, log, applied_state);
    }

    /// Whether the stream has shrunk considerably since the last checkpoint.
    pub fn has_unsaved_deletion(&self, group: &mut StreamGroup) -> bool {
        self.saved_bytes.saturating_sub(group.store().state().bytes) >= DELETED_BYTES_MIN
    }

    /// Purges the entries that a durable checkpoint covers.
    pub fn purge_log(&mut self, group: &mut StreamGroup) {
        let (member, log) = (self.raft.member(), self.raft.log().log());
        self.checkpoints.purge(group, member);
        // A member that has replaced another starts from the state in memory.
        let is_saved = member.last_checkpoint() <= Some(group.store().checkpointed());
        if self.is_suspended() || !(is_saved || seeded::has("unsaved-purged")) {
            return;
        }
        if log.take_purge_request() {
            member.retry_purge();
        }
        // Retention for an absent member normally ends at a checkpoint, but a full disk may have no space for one.
        if log.is_full() && log.is_pinning() {
            member.force_purge_last_checkpoint();
        }
    }

    /// Whether a durable checkpoint records the replica's log position. Starts a checkpoint if not.
    pub(crate) fn save_position(&mut self, group: &mut StreamGroup) -> bool {
        if !self.checkpoints.has_durable_checkpoint() {
            self.checkpoint(group, Absence::AllOnline);
        }
        self.checkpoints.has_durable_checkpoint()
    }

    /// Leaves the group until [`Self::resume`], and returns the member for the caller to stop. Returns `None` while a
    /// member is starting. The caller must also make the stream step down.
    pub fn suspend(&mut self, needed: Option<NeedsSnapshot>) -> Option<Arc<Member<Rt>>> {
        let member = self.raft.may_restart().then(|| self.raft.detach())?;
        let progress = Progress::Unchanged;
        self.suspension.get_or_insert(Suspension { needed, progress });
        Some(member)
    }

    pub const fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// The snapshot that a suspended replica waits for.
    pub fn needs_snapshot(&self) -> Option<NeedsSnapshot> {
        self.suspension.as_ref()?.needed
    }

    /// Whether the replica has a partial snapshot, and so no usable state.
    pub(crate) fn is_incomplete(&self) -> bool {
        let progress = self.suspension.as_ref().map(|suspension| &suspension.progress);
        matches!(progress, Some(Progress::Copying))
    }

    /// Rejoins the group, unless a snapshot is only partly installed.
    pub fn resume(&mut self) -> Option<Restart<Rt>> {
        let applied_state = match &self
            .suspension
            .as_ref()
            .filter(|_| self.raft.may_restart())?
            .progress
        {
            Progress::Unchanged => self.member().applied_state(),
            Progress::Saved(applied_state) => applied_state.clone(),
            Progress::Copying | Progress::Saving(_) => return None,
        };
        Some(self.raft.restart(applied_state))
    }

    /// Attaches the member that [`Self::resume`] has started.
    ///
    /// # Errors
    /// When the member failed to start. The replica stays suspended, and can be resumed again.
    pub fn install(&mut self, started: io::Result<Started<Rt>>) -> io::Result<()> {
        self.raft.install(started)?;
        self.suspension = None;
        self.applied = applied_by(self.member());
        Ok(())
    }

    /// Takes a snapshot for a server that has messages up to `have`.
    pub(crate) fn snapshot(
        &mut self,
        group: &mut StreamGroup,
        have: Seq,
        must_be_intact: bool,
    ) -> Option<Pinned> {
        if self.is_suspended() || must_be_intact && would_omit(group.store(), have) {
            return None;
        }
        let pinned = snapshot::pin(group, &self.member().applied_state(), have)?;
        self.checkpoints.on_snapshot_sent(pinned.at);
        Some(pinned)
    }

    fn set_progress(&mut self, progress: Progress) {
        if let Some(suspension) = &mut self.suspension {
            suspension.progress = progress;
        }
    }

    /// Removes the messages after `have`, and those that are deleted according to `head`. From now on only a snapshot
    /// at index `at` or later is acceptable.
    pub(crate) fn begin_snapshot(&mut self, group: &mut StreamGroup, head: &Head, at: LogIndex, have: Seq) {
        self.set_progress(Progress::Copying);
        if let Some(needed) = self
            .suspension
            .as_mut()
            .and_then(|suspension| suspension.needed.as_mut())
        {
            needed.at = needed.at.max(at);
        }
        snapshot::trim(group.store(), head, have);
    }

    pub(crate) fn add_snapshot_messages(
        &self,
        group: &mut StreamGroup,
        runs: Vec<Run>,
    ) -> Result<(), String> {
        snapshot::add(
            group.store(),
            runs,
            self.needs_snapshot().map_or(LogIndex(0), |needed| needed.at),
        )
    }

    /// Installs the snapshot's state, after its messages.
    pub(crate) fn finish_snapshot(
        &mut self,
        group: &mut StreamGroup,
        head: &Head,
        now: Now,
    ) -> Result<(), String> {
        self.set_progress(Progress::Saving(snapshot::install_state(group, head, now)?));
        Ok(())
    }

    /// Whether the installed snapshot is durable. Starts a checkpoint if not, since an earlier checkpoint may have
    /// blocked the last attempt.
    pub(crate) fn save_snapshot(&mut self, group: &mut StreamGroup) -> bool {
        let Some(Suspension {
            progress: Progress::Saving(applied_state),
            ..
        }) = &self.suspension
        else {
            return true;
        };
        let is_saved = applied_state
            .at
            .is_none_or(|at| group.store().checkpointed() >= at.index)
            || seeded::has("copy-unsaved");
        if is_saved {
            self.set_progress(Progress::Saved(applied_state.clone()));
        } else {
            self.checkpoint(group, Absence::AllOnline);
        }
        is_saved
    }
}
