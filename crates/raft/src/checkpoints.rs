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
use natterjack_store::{LogId, LogIndex, MemberLog, seeded};
use openraft::AsyncRuntime;

use crate::member::{AppliedState, Member};

/// Maximum number of consecutive checkpoints for which an absent member may pin old journal files.
const STALLED_CHECKPOINTS_MAX: u32 = 2;
/// The same for a member that is installing a snapshot. If a busy log left it behind meanwhile, it would need one after another.
const INSTALLING_CHECKPOINTS_MAX: u32 = 16;

/// Decides how long log entries are retained for absent members.
#[derive(Debug, Default)]
struct LogRetention {
    stalled_checkpoints: u32,
    /// The last purged entry at the previous checkpoint.
    purged: Option<LogId>,
    /// The entry of the last snapshot that was sent.
    sent: Option<LogIndex>,
    is_pinning: bool,
    is_short_of_space: bool,
    prefers_snapshot: bool,
}

impl LogRetention {
    /// Records a checkpoint. It counts as stalled only if nothing was purged since the previous one, because a busy log
    /// may pin the journal with newer entries each time.
    fn record_checkpoint(&mut self, is_pinning: bool, purged: Option<LogId>) {
        let is_stalled = is_pinning && purged == self.purged;
        self.stalled_checkpoints = if is_stalled {
            self.stalled_checkpoints + 1
        } else {
            0
        };
        (self.purged, self.is_pinning) = (purged, is_pinning);
    }

    /// Whether to purge entries that an absent member still needs.
    fn should_force_purge(&self) -> bool {
        let is_installing = self.sent.is_some() && self.sent >= self.purged.map(|id| id.index);
        let limit = if is_installing {
            INSTALLING_CHECKPOINTS_MAX
        } else {
            STALLED_CHECKPOINTS_MAX
        };
        let is_exceeded = self.stalled_checkpoints > limit
            || self.prefers_snapshot
            || (self.is_pinning && self.is_short_of_space);
        is_exceeded && !seeded::has("absent-awaited")
    }
}

/// The checkpoint state of one replica.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// Log position of the checkpoint being written.
    saving: Option<AppliedState>,
    /// Whether a checkpoint made through this value is known to be durable.
    has_durable_checkpoint: bool,
    retention: LogRetention,
}

impl Checkpoints {
    /// Starts a checkpoint of `group` at `applied_state`. Entries in flight come after it. Without a `member`, nothing
    /// is purged.
    pub fn begin<Rt: AsyncRuntime>(
        &mut self,
        group: &mut StreamGroup,
        member: Option<&Member<Rt>>,
        log: &MemberLog,
        applied_state: AppliedState,
    ) {
        let Some(at) = applied_state.at else { return };
        self.retention.record_checkpoint(log.is_pinning(), log.purged());
        let saved = group.store().checkpointed();
        if at.index > saved || at.index == saved && group.store().has_obsolete_files() {
            let mut state = group.checkpoint();
            applied_state.encode(&mut state);
            group.store().checkpoint(at.index, state.into());
            self.saving = member.is_some().then_some(applied_state);
            return;
        }
        if let Some(member) = member {
            // Nothing new to save, but lagging members may have caught up since the last purge.
            self.purge_up_to(member, applied_state);
        }
    }

    /// Sets whether the disk is short of space. If so, a log that pins journal files is purged without waiting for
    /// absent members.
    pub const fn set_short_of_space(&mut self, is_short: bool) {
        self.retention.is_short_of_space = is_short;
    }

    /// Sets whether a snapshot is the better way for lagging members to catch up. If so, the log is purged without waiting
    /// for them.
    pub const fn set_prefers_snapshot(&mut self, prefers: bool) {
        self.retention.prefers_snapshot = prefers;
    }

    /// Records that a member is about to install a snapshot of the entries up to `at`, and will then need the later ones.
    pub const fn on_snapshot_sent(&mut self, at: LogIndex) {
        self.retention.sent = Some(at);
    }

    /// Purges the log up to `applied_state`, which a durable checkpoint covers.
    fn purge_up_to<Rt: AsyncRuntime>(&self, member: &Member<Rt>, applied_state: AppliedState) {
        if self.retention.should_force_purge() {
            // The absent member installs a snapshot when it returns.
            member.force_purge(applied_state);
        } else {
            member.checkpointed(applied_state);
        }
    }

    /// Purges the entries that the last checkpoint covers, once that checkpoint is durable.
    pub fn purge<Rt: AsyncRuntime>(&mut self, group: &mut StreamGroup, member: &Member<Rt>) {
        let saved = group.store().checkpointed();
        let is_durable =
            |applied_state: &mut AppliedState| applied_state.at.is_some_and(|at| at.index <= saved);
        if let Some(applied_state) = self.saving.take_if(is_durable) {
            self.has_durable_checkpoint = true;
            self.purge_up_to(member, applied_state);
        }
    }

    /// Whether a checkpoint started by [`Self::begin`] is known to be durable.
    #[must_use]
    pub const fn has_durable_checkpoint(&self) -> bool {
        self.has_durable_checkpoint
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use natterjack_jetstream::Now;
    use natterjack_jetstream::consumer::Names;
    use natterjack_jsapi::GoTime;
    use natterjack_jsapi::stream::StreamConfig;
    use natterjack_store::disk::sim::SimDisk;
    use natterjack_store::{
        BatchBuilder, Committed, EntryBody, GroupId, IgnoreRemoved, NewRecord, Seq, Store, StoreOptions,
        StreamOptions,
    };

    use super::*;
    use crate::member::Position;

    #[test]
    fn an_idle_replica_frees_a_rewritten_segment() {
        let disk = SimDisk::default();
        let store = Store::open_stepped(Arc::new(disk.clone()), Path::new("/s"), &StoreOptions::default());
        let options = StreamOptions {
            segment_bytes: 4096,
            ..StreamOptions::default()
        };
        let (log, messages) = store.unwrap().create_member_stream(GroupId(1), &options).unwrap();
        let (config, now) = (
            StreamConfig::default(),
            Now {
                wall_ns: 0,
                mono_ns: 0,
            },
        );
        let mut group =
            StreamGroup::restore_replica(config, GoTime(0), messages, Names::default(), None, now);
        let mut batch = BatchBuilder::default();
        for (seq, bytes) in [(1, 3500), (2, 1000)] {
            batch.push(&NewRecord {
                seq: Seq(seq),
                subject: b"s",
                payload: &vec![7; bytes],
                ..NewRecord::default()
            });
        }
        let (index, body) = (LogIndex(1), EntryBody::Messages(batch.finish()));
        group
            .store()
            .append(&Committed { index, body }, &mut IgnoreRemoved);

        let mut checkpoints = Checkpoints::default();
        let mut checkpoint = |group: &mut StreamGroup, index| {
            let state = AppliedState {
                at: Some(Position { term: 1, index }),
                ..AppliedState::default()
            };
            checkpoints.begin(group, None::<&Member>, &log, state);
            (0..2).for_each(|_| _ = group.store().upkeep(0));
            let files = disk.files().into_iter();
            files
                .filter(|(path, _)| path.extension().is_some_and(|e| e == "dat"))
                .count()
        };
        assert_eq!(checkpoint(&mut group, LogIndex(1)), 1);
        group.store().remove(Seq(1), false, &mut IgnoreRemoved);
        assert_eq!(
            checkpoint(&mut group, LogIndex(2)),
            2,
            "the segment is rewritten afterwards"
        );
        assert_eq!(checkpoint(&mut group, LogIndex(2)), 1);
    }

    fn purged(index: u64) -> Option<LogId> {
        Some(LogId {
            term: 1,
            index: LogIndex(index),
        })
    }

    #[test]
    fn stalled_checkpoints_force_a_purge() {
        let mut retention = LogRetention::default();
        retention.record_checkpoint(true, purged(7));
        for _ in 0..STALLED_CHECKPOINTS_MAX {
            retention.record_checkpoint(true, purged(7));
            assert!(!retention.should_force_purge());
        }
        retention.record_checkpoint(true, purged(7));
        assert!(retention.should_force_purge());
        retention.record_checkpoint(true, purged(90));
        assert!(!retention.should_force_purge());
    }

    #[test]
    fn the_entries_after_a_snapshot_are_retained_longer() {
        let mut retention = LogRetention {
            sent: Some(LogIndex(50)),
            ..LogRetention::default()
        };
        for (last, limit) in [(7, INSTALLING_CHECKPOINTS_MAX), (90, STALLED_CHECKPOINTS_MAX)] {
            for _ in 0..=limit {
                retention.record_checkpoint(true, purged(last));
                assert!(!retention.should_force_purge());
            }
            retention.record_checkpoint(true, purged(last));
            assert!(retention.should_force_purge());
        }
    }

    #[test]
    fn a_pinned_journal_on_a_full_disk_forces_a_purge() {
        let mut retention = LogRetention {
            is_short_of_space: true,
            ..LogRetention::default()
        };
        retention.record_checkpoint(false, purged(7));
        assert!(!retention.should_force_purge());
        retention.record_checkpoint(true, purged(8));
        assert!(retention.should_force_purge());
    }

    #[test]
    fn a_busy_log_that_keeps_being_purged_is_retained() {
        let mut retention = LogRetention::default();
        for n in 0..10 {
            retention.record_checkpoint(true, purged(n));
            assert!(!retention.should_force_purge());
        }
        for _ in 0..10 {
            retention.record_checkpoint(false, purged(10));
            assert!(!retention.should_force_purge());
        }
    }
}
