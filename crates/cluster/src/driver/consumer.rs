//! Drives this server's member of a consumer's own raft group: chooses its starting state, forwards its events, and
//! compacts its log.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::consumer::INITIAL_LOG_ID;
use natterjack_jetstream::{Effects, GroupEvent, GroupKey, Now, StreamGroup};
use natterjack_raft::Member;
use natterjack_raft::member::{
    AppliedState, Event, JournalLog, Members, Payload, Position, Refusal, ServerId,
};
use natterjack_store::{EntryBody, LogId, LogIndex};

use super::{MemberEvent, Network, RaftDriver, ReplicaDriver, Restart, Sink, Started};
use crate::Peer;
use crate::runtime::{AsyncRuntime, ServerRuntime, save_checkpoint};

/// How long the members of a new group leave the election to its first server.
const HEAD_START: Duration = Duration::from_secs(2);
/// Number of entries after which a checkpoint is saved.
const CHECKPOINT_ENTRIES: u64 = 4096;
/// Maximum number of entries retained for an absent member. Beyond that it restarts from a summary in the stream's log.
const RETAINED_ENTRIES_MAX: u64 = 4 * CHECKPOINT_ENTRIES;
/// Minimum time between two checkpoints, and between two attempts to start a member, in nanoseconds.
const RETRY_DELAY_NS: u64 = 1_000_000_000;
/// Set in the id of every consumer group, and in no stream's.
const CONSUMER_GROUP_BIT: u64 = 1 << 63;

/// The cluster-wide id of a consumer's group. `stream` is the id of its stream's group.
pub const fn consumer_group_number(stream: u64, token: u32) -> u64 {
    CONSUMER_GROUP_BIT | stream << u32::BITS | token as u64
}

/// If `number` is the id of a consumer's group, returns the id of its stream's group.
pub const fn stream_of(number: u64) -> Option<u64> {
    if number & CONSUMER_GROUP_BIT == 0 {
        return None;
    }
    Some((number & !CONSUMER_GROUP_BIT) >> u32::BITS)
}

/// Whether `number` is the id of a stream's group.
pub const fn is_stream(number: u64) -> bool {
    number != crate::meta::META && stream_of(number).is_none()
}

/// The `staying` servers on which a group may be created now, given the `members` of the stream's group.
pub fn ready_servers(staying: &BTreeSet<ServerId>, members: &Members, peers: &[Peer]) -> BTreeSet<ServerId> {
    let is_settled = members.are_voting(staying);
    peers
        .iter()
        .filter(|peer| is_settled && staying.contains(&peer.id) && peer.is_online && !peer.should_not_lead)
        .map(|peer| peer.id)
        .collect()
}

const fn log_id(at: Position) -> LogId {
    LogId {
        term: at.term,
        index: at.index,
    }
}

/// The applied state of a group of `servers` at `at`. The membership never changes, so it dates from the first entry.
fn applied_state_at(at: LogId, servers: &[ServerId]) -> AppliedState {
    let position = |at: LogId| Position {
        term: at.term,
        index: at.index,
    };
    AppliedState {
        at: Some(position(at)),
        members: Members::voting(servers.iter().copied()),
        members_at: Some(position(INITIAL_LOG_ID)),
    }
}

/// The state of a stream's replica when it was opened, as far as it concerns consumer groups.
#[derive(Debug, Default)]
pub struct ConsumerStartup {
    /// The end of the stream's log, until that is applied. An earlier state may lack existing groups, and name groups
    /// that have ended.
    awaited: Option<LogIndex>,
    /// Whether the replica was recovering, in which case the logs of consumer groups may be lost too.
    may_have_lost: bool,
}

impl ConsumerStartup {
    pub fn new<Rt: AsyncRuntime>(stream: &ReplicaDriver<Rt>) -> Self {
        Self {
            awaited: stream.last_known(),
            may_have_lost: stream.member().is_recovering(),
        }
    }

    /// Whether members may be started and stopped: the stream has applied its log, except for entries that a new leader
    /// has truncated.
    pub fn is_complete<Rt: AsyncRuntime>(&mut self, stream: &ReplicaDriver<Rt>) -> bool {
        self.awaited
            .take_if(|end| Some(stream.applied()) >= stream.last_known().min(Some(*end)));
        self.awaited.is_none() && !stream.is_suspended()
    }

    /// Opens a group on server `me` from its `log`. `was_member` says whether the server had that log before. Returns
    /// `None` if the group has ended.
    pub fn open(
        &self,
        group: &mut StreamGroup,
        key: GroupKey,
        me: ServerId,
        log: Arc<JournalLog>,
        was_member: bool,
        fx: &mut dyn Effects,
    ) -> Option<ConsumerBase> {
        let stored = log.log().checkpoint().and_then(|(_, state)| {
            let (state, applied_state) = AppliedState::decode(state).ok()?;
            Some((log_id(applied_state?.at?), state.to_vec()))
        });
        let mut base = ConsumerBase::choose(group, key, log, stored, fx)?;
        let is_new = base.applied_state.at.map(log_id) == Some(INITIAL_LOG_ID) && !was_member;
        if was_member {
            base.log.detect_data_loss(&base.applied_state, true);
        } else if !is_new || self.may_have_lost {
            // Peers may rely on a log that this server has lost.
            base.log.start_recovery();
        }
        if is_new && group.consumer_group(key.consumer)?.servers.first() != Some(&me) {
            base.election_delay = HEAD_START;
        }
        Some(base)
    }
}

/// Starting point of a member.
#[derive(Debug)]
pub struct ConsumerBase {
    log: Arc<JournalLog>,
    applied_state: AppliedState,
    /// The consumer's state at `applied_state`, encoded as a checkpoint.
    checkpoint: Vec<u8>,
    pub election_delay: Duration,
}

impl ConsumerBase {
    /// Chooses the later of this server's `own` state and the summary in the stream's log.
    fn choose(
        group: &mut StreamGroup,
        key: GroupKey,
        log: Arc<JournalLog>,
        own: Option<(LogId, Vec<u8>)>,
        fx: &mut dyn Effects,
    ) -> Option<Self> {
        let own = own.as_ref().map(|(at, state)| (*at, state.as_slice()));
        let (at, mut checkpoint) = group.open_group(key, own, fx)?;
        let applied_state = applied_state_at(at, &group.consumer_group(key.consumer)?.servers);
        applied_state.encode(&mut checkpoint);
        Some(Self {
            log,
            applied_state,
            checkpoint,
            election_delay: Duration::ZERO,
        })
    }

    async fn save<Rt: AsyncRuntime>(&self) -> io::Result<()> {
        let (log, at) = (
            self.log.log(),
            self.applied_state.at.map_or(LogIndex(0), |at| at.index),
        );
        save_checkpoint::<Rt>(log, at, &self.checkpoint)
            .await
            .map_err(io::Error::other)
    }

    /// Starts the first member, for [`ConsumerDriver::new`].
    ///
    /// # Errors
    /// When the log cannot be read or written.
    pub async fn start<Rt: AsyncRuntime>(
        self,
        network: Arc<dyn Network<Rt>>,
        sink: Sink,
    ) -> io::Result<RaftDriver<Rt>> {
        self.save::<Rt>().await?;
        RaftDriver::start(network, self.log, self.applied_state, sink).await
    }
}

#[derive(Debug)]
pub struct ConsumerDriver<Rt: AsyncRuntime = ServerRuntime> {
    key: GroupKey,
    raft: RaftDriver<Rt>,
    /// The last entry of the group that was passed to the stream.
    applied: Option<Position>,
    /// Earliest time of the next checkpoint or restart, in nanoseconds.
    due_at: u64,
}

impl<Rt: AsyncRuntime> ConsumerDriver<Rt> {
    pub fn new(key: GroupKey, mut raft: RaftDriver<Rt>) -> Self {
        raft.attach();
        Self {
            key,
            applied: raft.member().applied_state().at,
            raft,
            due_at: 0,
        }
    }

    /// The member, while it is attached to its group.
    pub fn member(&self) -> Option<&Arc<Member<Rt>>> {
        self.raft.is_attached().then(|| self.raft.member())
    }

    pub const fn is_restarting(&self) -> bool {
        !self.raft.may_restart()
    }

    pub fn on_event(&mut self, group: &mut StreamGroup, event: MemberEvent, fx: &mut dyn Effects) {
        let Some(event) = self.raft.accept(event) else {
            return;
        };
        let member = self.raft.member();
        let event = match &event {
            Event::Committed { at, what: payload } => {
                member.applied(*at);
                self.applied = member.applied_state().at;
                let at = self.applied.map(log_id).unwrap_or_default();
                let (entry, proposal_id): (&[u8], _) = match payload {
                    Payload::Own(proposal_id, EntryBody::Command(entry)) => (entry, Some(proposal_id.0)),
                    Payload::Body(EntryBody::Command(entry)) => (entry, None),
                    _ => (&[], None),
                };
                match payload {
                    Payload::Blank { mine, .. } => GroupEvent::Elected { at, is_mine: *mine },
                    _ => GroupEvent::Committed {
                        at,
                        entry,
                        flight: proposal_id,
                    },
                }
            }
            Event::Refused {
                flight: proposal_id,
                why: Refusal::NoQuorum,
            } => GroupEvent::Refused(proposal_id.0),
            Event::Refused { .. } | Event::Deposed { .. } => GroupEvent::Deposed,
        };

        group.on_group_event(self.key, event, fx);
    }

    /// Saves a checkpoint when one is due, or replaces a member that has failed or needs a snapshot.
    pub fn tick(&mut self, group: &mut StreamGroup, now: Now, fx: &mut dyn Effects) -> Option<Restart<Rt>> {
        // After a failed sync, members stay stopped until the server restarts.
        if self.is_restarting() || self.due_at > now.mono_ns || self.raft.log().log().failure().is_some() {
            return None;
        }
        let (key, member, log) = (self.key, Arc::clone(self.raft.member()), self.raft.log());
        let summary = group.consumer_group(key.consumer).map(|group| group.at.index);
        // Restart from any newer summary: the leader may be gone, and a candidate must have all summarized entries.
        let is_behind = summary > self.applied.map(|at| at.index);
        if !member.has_failed()
            && !member.must_restart()
            && member
                .needs_snapshot()
                .is_none_or(|needed| summary < Some(needed.at) && !is_behind)
        {
            if save_if_due(&member, log, || group.group_state(key)) {
                self.due_at = now.mono_ns + RETRY_DELAY_NS;
            }
            return None;
        }
        self.due_at = now.mono_ns + RETRY_DELAY_NS;
        group.on_group_event(key, GroupEvent::Deposed, fx);
        let own = self.applied.map(log_id).zip(group.group_state(key));
        let base = ConsumerBase::choose(group, key, Arc::clone(log), own, fx)?;
        self.applied = base.applied_state.at;
        let restart = self.raft.restart(base.applied_state.clone());
        Some(Box::pin(async move {
            member.stop().await;
            base.save::<Rt>().await?;
            restart.await
        }))
    }

    /// Attaches a restarted member.
    ///
    /// # Errors
    /// When the member failed to start. A later tick tries again.
    pub fn install(&mut self, started: io::Result<Started<Rt>>) -> io::Result<()> {
        self.raft.install(started)
    }
}

/// Saves the `state` of `member` and purges its log, if the log is long or pins old journal files. Returns whether it
/// did.
fn save_if_due<Rt: AsyncRuntime>(
    member: &Member<Rt>,
    log: &JournalLog,
    state: impl FnOnce() -> Option<Vec<u8>>,
) -> bool {
    let (applied_state, log) = (member.applied_state(), log.log());
    let at = applied_state.at.map_or(LogIndex(0), |at| at.index);
    let is_pinning = log.is_pinning();
    if !is_pinning && at.0.saturating_sub(log.saved().0) < CHECKPOINT_ENTRIES {
        return false;
    }
    if at > log.saved() {
        let Some(mut checkpoint) = state() else {
            return false;
        };
        applied_state.encode(&mut checkpoint);
        log.save(at, &checkpoint);
    }
    let retained =
        at.0.saturating_sub(log.purged().map_or(0, |purged| purged.index.0));
    if is_pinning || retained > RETAINED_ENTRIES_MAX {
        member.force_purge(applied_state);
    } else {
        member.checkpointed(applied_state);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_name_their_stream() {
        assert_eq!(stream_of(consumer_group_number(77, u32::MAX)), Some(77));
        assert_eq!(stream_of(77), None);
        assert!(consumer_group_number(77, u32::MAX) < consumer_group_number(78, 0));
    }
}
