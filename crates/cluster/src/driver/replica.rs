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
use natterjack_raft::copy::{self, Head, Pinned, Run};
use natterjack_raft::member::{Event, Lack, Mark, ServerId, What};
use natterjack_raft::{Checkpoints, Member, Replica};
use natterjack_store::{EntryBody, LogId, LogIndex, Seq, seeded};

use super::{RaftDriver, Restart, Started};
use crate::runtime::{AsyncRuntime, TokioRuntime};

/// Bytes of log that are retained for an offline member, however small the stream is.
const KEPT_BYTES_MIN: u64 = 32 << 20;

/// Whether a member is offline, and whether there is space to retain the log for it. The log is not cut short for a
/// member that merely lags but makes progress, or it would need one snapshot after another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    Nobody,
    WithSpace,
    ShortOfSpace,
}

#[derive(Debug)]
enum Progress {
    Unchanged,
    /// Messages were modified, so the replica cannot resume until a snapshot is complete.
    Copying,
    Saving(Mark),
    Saved(Mark),
}

#[derive(Debug)]
struct Suspension {
    lack: Option<Lack>,
    progress: Progress,
}

#[derive(Debug)]
pub struct ReplicaDriver<Rt: AsyncRuntime = TokioRuntime> {
    pub raft: RaftDriver<Rt>,
    pub replica: Replica,
    checkpoints: Checkpoints,
    applied: LogIndex,
    /// The last purged entry, and the bytes of messages applied since it was purged.
    kept: (Option<LogId>, u64),
    suspension: Option<Suspension>,
}

fn applied_by<Rt: AsyncRuntime>(member: &Member<Rt>) -> LogIndex {
    member.mark().at.map_or(LogIndex(0), |at| at.index)
}

impl<Rt: AsyncRuntime> ReplicaDriver<Rt> {
    /// Makes `group` follow the entries of `raft` on server `me`.
    pub fn new(mut raft: RaftDriver<Rt>, group: &mut StreamGroup, me: ServerId) -> Self {
        let replica = Replica::new(group);
        group.set_server(me);
        raft.attach();
        Self {
            applied: applied_by(raft.member()),
            kept: (raft.log().log().purged(), 0),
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
        if let Event::Committed { at, what } = &event {
            self.applied = *at;
            if let What::Own(_, EntryBody::Messages(batch)) | What::Body(EntryBody::Messages(batch)) = what {
                self.kept.1 += batch.body.len() as u64;
            }
        }
        self.replica.on_event(group, event, self.raft.member(), now, fx)
    }

    /// Makes a checkpoint of the applied state. Entries in flight come after it.
    pub fn checkpoint(&mut self, group: &mut StreamGroup, absence: Absence) {
        let (member, log) = (self.raft.member(), self.raft.log().log());
        let (mark, member) = match self.suspension.as_ref().map(|suspension| &suspension.progress) {
            None => (member.mark(), Some(member.as_ref())),
            // An installed snapshot purges no entries before the new member starts.
            Some(Progress::Saving(mark) | Progress::Saved(mark)) => (mark.clone(), None),
            Some(Progress::Unchanged | Progress::Copying) => return,
        };
        if self.kept.0 != log.purged() {
            self.kept = (log.purged(), 0);
        }
        // Twice the stream, since entries are larger than their messages.
        let is_larger = self.kept.1 > group.store().state().bytes.saturating_mul(2).max(KEPT_BYTES_MIN);
        self.checkpoints
            .set_exceeds_stream(absence != Absence::Nobody && is_larger);
        self.checkpoints
            .set_short_of_space(absence == Absence::ShortOfSpace);
        self.checkpoints.begin(group, member, log, mark);
    }

    /// Purges the entries that a durable checkpoint covers.
    pub fn purge_log(&mut self, group: &mut StreamGroup) {
        self.checkpoints.purge(group, self.raft.member());
    }

    /// Whether a durable checkpoint records the replica's log position. Starts a checkpoint if not.
    pub(crate) fn save_position(&mut self, group: &mut StreamGroup) -> bool {
        if !self.checkpoints.is_marked() {
            self.checkpoint(group, Absence::Nobody);
        }
        self.checkpoints.is_marked()
    }

    /// Leaves the group until [`Self::resume`], and returns the member for the caller to stop. Returns `None` while a
    /// member is starting. The caller must also make the stream step down.
    pub fn suspend(&mut self, lack: Option<Lack>) -> Option<Arc<Member<Rt>>> {
        let member = self.raft.may_restart().then(|| self.raft.detach())?;
        let progress = Progress::Unchanged;
        self.suspension.get_or_insert(Suspension { lack, progress });
        Some(member)
    }

    pub const fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// The snapshot that a suspended replica waits for.
    pub fn lack(&self) -> Option<Lack> {
        self.suspension.as_ref()?.lack
    }

    /// Whether the replica has a partial snapshot, and so no usable state.
    pub(crate) fn is_incomplete(&self) -> bool {
        let progress = self.suspension.as_ref().map(|suspension| &suspension.progress);
        matches!(progress, Some(Progress::Copying))
    }

    /// Rejoins the group, unless a snapshot is only partly installed.
    pub fn resume(&mut self) -> Option<Restart<Rt>> {
        let mark = match &self
            .suspension
            .as_ref()
            .filter(|_| self.raft.may_restart())?
            .progress
        {
            Progress::Unchanged => self.member().mark(),
            Progress::Saved(mark) => mark.clone(),
            Progress::Copying | Progress::Saving(_) => return None,
        };
        Some(self.raft.restart(mark))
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
        &self,
        group: &mut StreamGroup,
        have: Seq,
        must_be_intact: bool,
    ) -> Option<Pinned> {
        if self.is_suspended() || must_be_intact && group.store().state().lost_msgs > 0 {
            return None;
        }
        copy::pin(group, &self.member().mark(), have)
    }

    fn set_progress(&mut self, progress: Progress) {
        if let Some(suspension) = &mut self.suspension {
            suspension.progress = progress;
        }
    }

    /// Removes the messages after `have`, and those that are deleted according to `head`. From now on only a snapshot
    /// at index `at` or later is acceptable.
    pub(crate) fn begin_copy(&mut self, group: &mut StreamGroup, head: &Head, at: LogIndex, have: Seq) {
        self.set_progress(Progress::Copying);
        if let Some(lack) = self
            .suspension
            .as_mut()
            .and_then(|suspension| suspension.lack.as_mut())
        {
            lack.at = lack.at.max(at);
        }
        copy::trim(group.store(), head, have);
    }

    pub(crate) fn add_copied(&self, group: &mut StreamGroup, runs: Vec<Run>) -> Result<(), String> {
        copy::add(
            group.store(),
            runs,
            self.lack().map_or(LogIndex(0), |lack| lack.at),
        )
    }

    /// Installs the snapshot's state, after its messages.
    pub(crate) fn finish_copy(
        &mut self,
        group: &mut StreamGroup,
        head: &Head,
        now: Now,
    ) -> Result<(), String> {
        self.set_progress(Progress::Saving(copy::take_over(group, head, now)?));
        Ok(())
    }

    /// Whether the installed snapshot is durable. Starts a checkpoint if not, since an earlier checkpoint may have
    /// blocked the last attempt.
    pub(crate) fn save_copy(&mut self, group: &mut StreamGroup) -> bool {
        let Some(Suspension {
            progress: Progress::Saving(mark),
            ..
        }) = &self.suspension
        else {
            return true;
        };
        let is_saved =
            mark.at.is_none_or(|at| group.store().checkpointed() >= at.index) || seeded::has("copy-unsaved");
        if is_saved {
            self.set_progress(Progress::Saved(mark.clone()));
        } else {
            self.checkpoint(group, Absence::Nobody);
        }
        is_saved
    }
}
