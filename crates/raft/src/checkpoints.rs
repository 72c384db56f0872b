//! Checkpoints of a replicated stream, and log compaction.
//!
//! A checkpoint is the stream's state plus the [`AppliedState`] of its member. It takes two steps:
//! [`Checkpoints::begin`] passes the state to the store, which writes it in the background, and [`Checkpoints::purge`]
//! compacts the log once the store reports the checkpoint as durable.
//!
//! Invariant: an entry is purged only after a durable checkpoint covers it. After a crash the stream restarts from its
//! last durable checkpoint and applies the later entries again.
//!
//! Normally the log also keeps the entries that any member still lacks. They are purged anyway if they pin old journal
//! files over several checkpoints, pin them while the disk is short of space, or outgrow the stream. The lagging member
//! then needs a [snapshot](crate::snapshot).

use natterjack_jetstream::StreamGroup;
use natterjack_store::{LogId, MemberLog, seeded};
use openraft::AsyncRuntime;

use crate::member::{Mark, Member};

/// Maximum number of consecutive checkpoints for which an absent member may pin old journal files.
const KEPT_MAX: u32 = 2;

/// Decides how long log entries are retained for absent members.
#[derive(Debug, Default)]
struct Kept {
    times: u32,
    /// The last purged entry at the previous checkpoint.
    purged: Option<LogId>,
    is_pinning: bool,
    is_short_of_space: bool,
    exceeds_stream: bool,
}

impl Kept {
    /// Records a checkpoint. It counts as stalled only if nothing was purged since the previous one, because a busy log
    /// may pin the journal with newer entries each time.
    fn count(&mut self, is_pinning: bool, purged: Option<LogId>) {
        let is_stuck = is_pinning && purged == self.purged;
        self.times = if is_stuck { self.times + 1 } else { 0 };
        (self.purged, self.is_pinning) = (purged, is_pinning);
    }

    /// Whether to purge entries that an absent member still needs.
    fn is_too_much(&self) -> bool {
        let is_over =
            self.times > KEPT_MAX || self.exceeds_stream || (self.is_pinning && self.is_short_of_space);
        is_over && !seeded::has("absent-awaited")
    }
}

/// The checkpoint state of one replica.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// Log position of the checkpoint being written.
    saving: Option<Mark>,
    /// Whether a checkpoint made through this value is known to be durable.
    is_marked: bool,
    kept: Kept,
}

impl Checkpoints {
    /// Starts a checkpoint of `group` at `applied_state`. Entries in flight come after it. Without a `member`, nothing
    /// is purged.
    pub fn begin<Rt: AsyncRuntime>(
        &mut self,
        group: &mut StreamGroup,
        member: Option<&Member<Rt>>,
        log: &MemberLog,
        mark: Mark,
    ) {
        let Some(at) = mark.at else { return };
        self.kept.count(log.is_pinning(), log.purged());
        if at.index > group.store().checkpointed() {
            let mut state = group.checkpoint();
            mark.encode(&mut state);
            group.store().checkpoint(at.index, state.into());
            self.saving = Some(mark).filter(|_| member.is_some());
            return;
        }
        if let Some(member) = member {
            // Nothing new to save, but lagging members may have caught up since the last purge.
            self.free(member, mark);
        }
    }

    /// Sets whether the disk is short of space. If so, a log that pins journal files is purged without waiting for
    /// absent members.
    #[doc(hidden)]
    pub const fn set_short_of_space(&mut self, is_short: bool) {
        self.kept.is_short_of_space = is_short;
    }

    /// Sets whether the log is larger than its stream. If so, it is purged without waiting for absent members, since a
    /// snapshot is the faster way to catch up.
    #[doc(hidden)]
    pub const fn set_exceeds_stream(&mut self, exceeds: bool) {
        self.kept.exceeds_stream = exceeds;
    }

    /// Purges the log up to `applied_state`, which a durable checkpoint covers.
    fn free<Rt: AsyncRuntime>(&self, member: &Member<Rt>, mark: Mark) {
        if self.kept.is_too_much() {
            // The absent member installs a snapshot when it returns.
            member.let_go(mark);
        } else {
            member.checkpointed(mark);
        }
    }

    /// Purges the entries that the last checkpoint covers, once that checkpoint is durable.
    pub fn purge<Rt: AsyncRuntime>(&mut self, group: &mut StreamGroup, member: &Member<Rt>) {
        let saved = group.store().checkpointed();
        let is_there = |mark: &mut Mark| mark.at.is_some_and(|at| at.index <= saved);
        if let Some(mark) = self.saving.take_if(is_there) {
            self.is_marked = true;
            self.free(member, mark);
        }
    }

    /// Whether a checkpoint started by [`Self::begin`] is known to be durable.
    #[must_use]
    pub const fn is_marked(&self) -> bool {
        self.is_marked
    }
}

#[cfg(test)]
mod tests {
    use natterjack_store::LogIndex;

    use super::*;

    fn purged(index: u64) -> Option<LogId> {
        Some(LogId {
            term: 1,
            index: LogIndex(index),
        })
    }

    #[test]
    fn checkpoints_stop_when_they_free_nothing() {
        let mut kept = Kept::default();
        kept.count(true, purged(7));
        for _ in 0..KEPT_MAX {
            kept.count(true, purged(7));
            assert!(!kept.is_too_much());
        }
        kept.count(true, purged(7));
        assert!(kept.is_too_much());
        kept.count(true, purged(90));
        assert!(!kept.is_too_much());
    }

    #[test]
    fn a_full_journal_on_a_small_disk_waits_for_nobody() {
        let mut kept = Kept {
            is_short_of_space: true,
            ..Kept::default()
        };
        kept.count(false, purged(7));
        assert!(!kept.is_too_much());
        kept.count(true, purged(8));
        assert!(kept.is_too_much());
    }

    #[test]
    fn a_log_that_fills_the_journal_again_and_again_is_kept() {
        let mut kept = Kept::default();
        for n in 0..10 {
            kept.count(true, purged(n));
            assert!(!kept.is_too_much());
        }
        for _ in 0..10 {
            kept.count(false, purged(10));
            assert!(!kept.is_too_much());
        }
    }
}
