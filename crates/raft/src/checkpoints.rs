//! Checkpoints of a replicated stream. Entries in a durable checkpoint are purged from its log.

use natterjack_jetstream::StreamGroup;
use natterjack_store::{LogId, MemberLog, seeded};
use openraft::AsyncRuntime;

use crate::member::{Mark, Member};

/// Number of checkpoints for which the journal keeps old files for absent members.
const KEPT_MAX: u32 = 2;

/// Counts checkpoints that freed nothing of the journal.
#[derive(Debug, Default)]
struct Kept {
    times: u32,
    /// The last entry that was purged before the checkpoint.
    purged: Option<LogId>,
    is_pinning: bool,
    is_short_of_space: bool,
    exceeds_stream: bool,
}

impl Kept {
    /// Counts a checkpoint. The journal may be full of newer entries each time: then something was purged in between.
    fn count(&mut self, is_pinning: bool, purged: Option<LogId>) {
        let is_stuck = is_pinning && purged == self.purged;
        self.times = if is_stuck { self.times + 1 } else { 0 };
        (self.purged, self.is_pinning) = (purged, is_pinning);
    }

    /// Whether a member is away for so long that its entries can go.
    fn is_too_much(&self) -> bool {
        let is_over =
            self.times > KEPT_MAX || self.exceeds_stream || (self.is_pinning && self.is_short_of_space);
        is_over && !seeded::has("absent-awaited")
    }
}

/// Checkpoints of one replica.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// Log position of the checkpoint being written.
    saving: Option<Mark>,
    /// Whether a checkpoint of this member is on disk.
    is_marked: bool,
    /// Counts the checkpoints in a row after which the journal still kept old files for the log.
    kept: Kept,
}

impl Checkpoints {
    /// Makes a checkpoint of the state of `group` at `mark`; entries in flight come after it. Without a `member`,
    /// nothing is purged.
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
            // The others may have caught up meanwhile.
            self.free(member, mark);
        }
    }

    /// While the disk is short of space, a full journal is purged without waiting for absent members.
    #[doc(hidden)]
    pub const fn set_short_of_space(&mut self, is_short: bool) {
        self.kept.is_short_of_space = is_short;
    }

    /// A log that is larger than its stream is purged too: an absent member copies the stream faster.
    #[doc(hidden)]
    pub const fn set_exceeds_stream(&mut self, exceeds: bool) {
        self.kept.exceeds_stream = exceeds;
    }

    /// Releases log entries before `mark`, of which a checkpoint is on disk.
    fn free<Rt: AsyncRuntime>(&self, member: &Member<Rt>, mark: Mark) {
        if self.kept.is_too_much() {
            // A server that is absent for so long copies the state when it returns.
            member.let_go(mark);
        } else {
            member.checkpointed(mark);
        }
    }

    /// Purges log entries of the last checkpoint once it is durable.
    pub fn purge<Rt: AsyncRuntime>(&mut self, group: &mut StreamGroup, member: &Member<Rt>) {
        let saved = group.store().checkpointed();
        let is_there = |mark: &mut Mark| mark.at.is_some_and(|at| at.index <= saved);
        if let Some(mark) = self.saving.take_if(is_there) {
            self.is_marked = true;
            self.free(member, mark);
        }
    }

    /// Whether a checkpoint of this member is on disk.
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
