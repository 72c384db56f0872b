//! A member of a raft group. Its *driver*, for example a stream's task, proposes entries, and receives each committed
//! entry once, in log order.
//!
//! ```text
//!   propose ─▶ leader's log ─▶ quorum ─▶ committed ─▶ inbox ─▶ driver applies ─▶ applied
//! ```
//!
//! openraft replicates the log and counts votes. This module adds linearizable reads, election timing, recovery after a
//! lost disk and forced reconfiguration. The driver makes checkpoints and installs snapshots.
//!
//! A driver acts as the leader from its member's own blank entry until [`Event::Deposed`], so it has applied every
//! entry of earlier terms by then. After a restart the member is a follower, and delivers all committed entries after
//! [`Start::applied_state`] again.
//!
//! Nothing here reads a system clock or a socket: the runtime, the log and the transport are arguments.

mod change;
mod epoch;
mod failover;
mod leadership;
mod log;
mod machine;
mod proposer;
mod purge;
mod recovery;
mod replication;
mod reporter;
mod requests;
mod settings;
mod stand_in;
mod status;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use natterjack_store::{EntryBody, LogIndex, seeded};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Raft};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;

pub use change::ChangeError;
pub use epoch::epoch_of;
pub use leadership::elections::{ElectionAction, Elections, Liveness};
pub use log::applied_state::AppliedState;
pub use log::body::{Body, Members, Position, ServerId, Vote, server_id, server_key};
pub use log::journal_log::JournalLog;
pub use log::storage::{Done, Extent, LogStorage, Record};
pub use replication::network::{Channel, Transport};
pub use reporter::{Event, Inbox, Payload, ProposalId, Refusal};
pub use settings::LEASE_MS;
pub use stand_in::agree as agree_for_lost;
pub use stand_in::report_lost;
pub use status::{NeedsSnapshot, Status};

use leadership::voter::{SharedVoting, Voter};
use log::storage::RaftLog;
use log::tail::Tail;
use machine::Machine;
use proposer::{Proposal, Proposer, send};
use recovery::Recovery;
use replication::lazy_replication::{LazyReplication, Mode};
use replication::network::Network;
use reporter::Reporter;
use types::MemberTypes;

/// Identity and starting point of a member.
#[derive(Debug, Clone, Default)]
pub struct Start {
    /// This server's id.
    pub me: ServerId,
    /// The driver's applied state. Committed entries after it are delivered again.
    pub applied_state: AppliedState,
    /// The servers that a recovering member asks if its log has no membership.
    pub servers: BTreeSet<ServerId>,
}

/// One member of a replicated group.
pub struct Member<Rt: AsyncRuntime = TokioRuntime> {
    me: ServerId,
    raft: Raft<MemberTypes<Rt>, Machine>,
    machine: Machine,
    reporter: Arc<Reporter>,
    proposer: Arc<Proposer<Rt>>,
    is_changing: AtomicBool,
    /// The last index that all members have. The leader computes it and sends it to the followers.
    min_matched: Arc<AtomicU64>,
    /// Index of the last purged entry, shared with the log and the replication connections.
    purged: Arc<AtomicU64>,
    lazy_replication: Arc<LazyReplication>,

    /// The term of a leadership transfer that its target did not complete.
    failed_transfer_term: AtomicU64,
    recovery: Arc<Recovery<Rt>>,
    recovering_peers: Arc<Mutex<failover::RecoveringPeers>>,
    voter: Arc<Voter<Rt>>,
    /// Whether the last append or heartbeat since the start was handled. `false` before the first one.
    has_leader_contact: AtomicBool,
    /// The highest commit index received from a leader since the start.
    leader_commit: AtomicU64,
    /// The index to apply in order to have caught up, or `u64::MAX` until a leader has sent its commit index.
    catch_up_to: AtomicU64,
    /// Whether a read has waited for a commit since the last entries arrived.
    has_waiting_reads: AtomicBool,
    read_grant: Mutex<Option<replication::read_grant::ReadGrant>>,
    rounds: replication::read_index::Rounds,
    has_restarted: bool,
    fence: epoch::EpochFence,
    /// Whether the owner replaces a superseded member.
    is_managed: Box<dyn Fn() -> bool + Send + Sync>,
}

impl<Rt: AsyncRuntime> fmt::Debug for Member<Rt> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

/// After a failed sync a member would treat unsynced entries as durable, and its peers would rely on them.
fn require_writable(storage: &dyn LogStorage) -> io::Result<()> {
    storage.failure().map_or(Ok(()), |why| Err(io::Error::other(why)))
}

/// Resets the log to continue after `applied`, unless it contains exactly that entry. A checkpoint may become durable
/// before the log does. Applied entries are committed, so a log that ends earlier or differs there is useless.
fn align(storage: &dyn LogStorage, applied: Option<Position>) -> io::Result<()> {
    let Some(applied) = applied.filter(|_| !seeded::has("log-unaligned")) else {
        return Ok(());
    };
    if storage.extent().purged.is_some_and(|purged| purged >= applied) {
        return Ok(());
    }
    let records = storage.read(applied.index..applied.index.next(), 0)?;
    if records.first().is_none_or(|record| record.at != applied) {
        storage.restart(applied);
    }
    Ok(())
}

/// Starts openraft, and waits for its task: until that has run, the metrics show an empty log and no members.
async fn start_raft<Rt: AsyncRuntime, T: Transport>(
    me: ServerId,
    network: Network<T>,
    log: RaftLog,
    machine: Machine,
) -> io::Result<Raft<MemberTypes<Rt>, Machine>> {
    let settings = settings::settings().validate().map_err(io::Error::other)?;
    let raft = Raft::new(me, Arc::new(settings), network, log, machine)
        .await
        .map_err(|error| io::Error::other(error.to_string()))?;
    let _failure_is_in_status = raft.with_raft_state(|_| ()).await;
    Ok(raft)
}

impl<Rt: AsyncRuntime> Member<Rt> {
    /// Starts a member as a follower. It campaigns only when [`Self::act`] tells it to.
    ///
    /// # Errors
    /// When the log has failed or cannot be read.
    pub async fn start<T: Transport>(
        start: Start,
        storage: Arc<dyn LogStorage>,
        transport: T,
        inbox: Inbox,
    ) -> io::Result<Self> {
        let (me, applied) = (start.me, start.applied_state);
        require_writable(storage.as_ref())?;
        storage.journal().inspect(|log| log.reveal(applied.at));
        align(storage.as_ref(), applied.at)?;
        let fence = epoch::EpochFence::open(me, storage.as_ref());
        let reporter = Arc::new(Reporter::new(me, storage.extent().vote, applied.clone(), inbox));
        let machine = Machine::new(Arc::clone(&reporter), applied);
        let has_restarted = reporter.vote().is_some();
        let voting = SharedVoting::new::<Rt>(me, reporter.vote());
        let (purged, tail) = (Arc::default(), Tail::new(Arc::clone(&storage)));
        let log = RaftLog {
            me,
            purged: Arc::clone(&purged),
            voting: Arc::clone(&voting),
            storage: Arc::clone(&storage),
            tail: Arc::clone(&tail),
            reporter: Arc::clone(&reporter),
        };
        let (min_matched, lazy_replication, recovering_peers) = Default::default();
        let (call, owner) = (recovery::caller(transport.clone()), transport.clone());
        let is_managed = move || owner.is_recovery_managed();
        let network = Network {
            transport,
            voting: Arc::clone(&voting),
            peers: BTreeMap::new(),
            purged: Arc::clone(&purged),
            min_matched: Arc::clone(&min_matched),
            lazy_replication: Arc::clone(&lazy_replication),
            recovering_peers: Arc::clone(&recovering_peers),
            reporter: Arc::clone(&reporter),
        };
        let raft = start_raft(me, network, log, machine.clone()).await?;
        let recovery = Recovery::new(
            me,
            start.servers,
            raft.clone(),
            Arc::clone(&reporter),
            storage,
            call,
            is_managed.clone(),
        );
        Ok(Self {
            me,
            voter: Voter::new(&recovery, voting, tail),
            recovery,
            recovering_peers,
            has_restarted,
            fence,
            is_managed: Box::new(is_managed),
            proposer: Proposer::new(raft.clone(), Arc::clone(&reporter)),
            raft,
            machine,
            reporter,
            is_changing: AtomicBool::new(false),
            min_matched,
            purged,
            lazy_replication,

            failed_transfer_term: AtomicU64::new(0),
            has_leader_contact: AtomicBool::new(false),
            has_waiting_reads: AtomicBool::new(false),
            read_grant: Mutex::default(),
            rounds: replication::read_index::Rounds::default(),
            leader_commit: AtomicU64::new(0),
            catch_up_to: AtomicU64::new(u64::MAX),
        })
    }

    /// Bootstraps a new group of `voters`, none of which may have a log. Exactly one of them calls this, and then
    /// campaigns.
    ///
    /// # Errors
    /// When this member already has a log or a vote.
    pub async fn bootstrap(&self, voters: &Members) -> io::Result<()> {
        let nodes: BTreeMap<ServerId, ()> = voters.all().into_iter().map(|id| (id, ())).collect();
        let initialized = self.raft.initialize(nodes).await;
        initialized.map_err(|error| io::Error::other(error.to_string()))
    }

    /// Proposes an entry as the leader of `term`, without blocking. The driver receives the outcome, committed or
    /// refused, as an event with `proposal_id`.
    pub fn propose(&self, term: u64, body: EntryBody, proposal_id: ProposalId) {
        self.proposer.propose(Proposal {
            term,
            body: Body::Entry(body),
            proposal_id: Some(proposal_id),
        });
    }

    /// Enables lazy replication: in a busy group, followers that the quorum does not need receive entries up to 50 ms
    /// late, several at once, and all followers apply them up to 50 ms late. That suits groups whose followers serve no
    /// reads. Off by default.
    pub fn set_lazy_replication(&self, is_enabled: bool) {
        self.lazy_replication
            .set(if is_enabled { Mode::Always } else { Mode::Never });
    }

    /// Enables lazy replication for as long as no follower serves reads. Followers first ask for a [`Self::read_index`],
    /// or check [`Self::read_floor`].
    pub fn set_lazy_until_read(&self) {
        self.lazy_replication.set(Mode::UntilRead);
    }

    /// Records that the driver has applied all entries up to `at`.
    pub fn applied(&self, at: LogIndex) {
        self.reporter.applied(at);
    }

    /// The driver's applied state, for its next checkpoint.
    #[must_use]
    pub fn applied_state(&self) -> AppliedState {
        self.reporter.applied_state()
    }

    /// Performs an action that [`Elections`] has returned.
    pub fn act(&self, action: ElectionAction) {
        match action {
            ElectionAction::Beat => {
                self.update_min_matched();
                send(self.raft.trigger().heartbeat());
            }
            ElectionAction::Elect { .. }
                if self.has_damaged_log() || !self.recovery.may_vote_for(self.last()) => {}
            ElectionAction::Elect { pre } => self.voter.campaign(self.status().members, pre),
            ElectionAction::StepDown => self.reporter.step_down(),
            ElectionAction::LeadAgain { term } => self.proposer.propose(Proposal {
                term,
                body: Body::Blank,
                proposal_id: None,
            }),
        }
    }

    /// Rejects pre-votes for the time that [`Elections::leader_alive_for`] returns, so that a single member that has
    /// lost contact with the leader cannot depose it.
    pub fn set_leader_alive_for(&self, time: Duration) {
        let voting = &self.voter.voting;
        voting
            .lock()
            .set_leader_alive_until(voting.now().saturating_add(time));
    }

    /// Time to add to a commit timeout: twice what peers recently took to store entries, and at most 10 s.
    #[must_use]
    pub fn answer_delay(&self) -> Duration {
        self.voter.voting.lock().answer_delay()
    }

    /// Whether this member started with a stored vote, and so has taken part in its group before.
    #[must_use]
    pub const fn has_restarted(&self) -> bool {
        self.has_restarted
    }

    /// Whether the driver has been the leader, or has applied what was committed when a leader first contacted this
    /// member. Later entries do not count, or a member of a busy group would never catch up.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        if self.reporter.leader_term().is_some() {
            self.catch_up_to.store(0, Ordering::Relaxed);
        }
        self.reporter.last_applied().0 >= self.catch_up_to.load(Ordering::Relaxed)
    }

    /// Ends recovery, so that the member votes again. For an owner that knows that nothing was lost, for example
    /// because the group did not exist yet.
    pub fn finish_recovery(&self) {
        self.recovery.finish();
    }

    /// Lets a recovering member vote for candidates whose log reaches `longest`, the end of the longest log of any
    /// replica. `None` revokes the permission.
    pub fn permit_votes(&self, longest: Option<Position>) {
        self.recovery.set_longest(longest);
    }

    /// The last entry of the log.
    #[must_use]
    pub fn last(&self) -> Option<Position> {
        self.recovery.last()
    }

    /// The first commit index that this member received from a leader.
    #[must_use]
    pub fn first_commit(&self) -> Option<u64> {
        Some(self.catch_up_to.load(Ordering::Relaxed)).filter(|at| (1..u64::MAX).contains(at))
    }

    /// Returns [`Status::needs_snapshot`] without building a whole status, which is cheaper when polling many groups.
    #[must_use]
    pub fn needs_snapshot(&self) -> Option<NeedsSnapshot> {
        *self.recovery.needs_snapshot.lock()
    }

    /// Returns [`Status::is_recovering`] without building a whole status.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_recovering()
    }

    /// Whether [`Status::failure`] is set.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.raft.metrics().borrow_watched().running_state.is_err()
    }

    /// Status of this member and its group.
    #[must_use]
    pub fn status(&self) -> Status {
        let tail = self.voter.tail.last();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: types::RaftLogId| Position::from_raft(id).index;
        let matched = metrics.replication.iter().flatten();
        let (members, serves) = (
            Members::from_raft(metrics.membership_config.membership()),
            self.reporter.leader_term().is_some(),
        );
        // openraft lets a learner lead on, but its driver has stepped down.
        let may_lead = (serves || members.is_voter(self.me))
            && self.failed_transfer_term.load(Ordering::Relaxed) != metrics.current_term;
        Status {
            leader: metrics.current_leader,
            leads: metrics.state.is_leader() && may_lead,
            serves,
            term: metrics.current_term,
            last: metrics.last_log_index.map(|n| LogIndex(n + 1)).max(tail),
            purged: metrics.purged.map(index),
            committed: metrics.last_applied.map(index),
            members,
            matched: matched.map(|(id, at)| (*id, at.map(index))).collect(),
            failure: metrics.running_state.as_ref().err().map(ToString::to_string),
            needs_snapshot: *self.recovery.needs_snapshot.lock(),
            is_recovering: self.recovery.is_recovering(),
        }
    }

    /// Stops this member. Its log remains on disk, and no more events are delivered.
    pub async fn stop(&self) {
        self.reporter.stop();
        self.voter.tail.stop();
        let _ended = self.raft.try_shutdown().await;
    }
}

#[cfg(test)]
mod tests;
