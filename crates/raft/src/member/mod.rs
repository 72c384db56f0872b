//! A member of a raft group. Its *driver*, for example a stream's task, proposes entries, and receives each committed
//! entry once, in log order.
//!
//! ```text
//!   propose ─▶ leader's log ─▶ quorum ─▶ committed ─▶ inbox ─▶ driver applies ─▶ applied
//! ```
//!
//! openraft replicates the log and counts votes. This module adds leases, election timing, recovery after a lost disk
//! and forced reconfiguration. The driver makes checkpoints and installs snapshots.
//!
//! A driver acts as the leader from its member's own blank entry until [`Event::Deposed`], so it has applied every
//! entry of earlier terms by then. After a restart the member is a follower, and delivers all committed entries after
//! [`Start::mark`] again.
//!
//! Nothing here reads a system clock or a socket: the runtime, the log and the transport are arguments.

mod appends;
mod body;
mod change;
mod doubt;
mod elections;
mod epoch;
mod journal_log;
mod machine;
mod mark;
mod network;
mod proposer;
mod reporter;
mod settings;
mod stand_in;
mod status;
mod storage;
mod thrift;
mod types;
mod voter;
mod voting;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use natterjack_store::{EntryBody, LogIndex, seeded};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Raft, RaftMetrics};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use prost::Message;

pub use body::{Body, Members, Position, ServerId, Vote, server_id, server_key};
pub use change::ChangeError;
pub use elections::{Act, Elections, Heard};
#[doc(hidden)]
pub use epoch::epoch_of;
pub use journal_log::JournalLog;
pub use mark::Mark;
pub use network::{Transport, Way};
pub use reporter::{Event, Flight, Inbox, Refusal, What};
pub use settings::LEASE_MS;
pub use stand_in::agree as agree_for_lost;
#[doc(hidden)]
pub use stand_in::report_lost;
pub use status::{Lack, Status};
pub use storage::{Done, Extent, LogStorage, Record};

use doubt::Doubt;
use machine::Machine;
use network::Network;
use proposer::{Proposal, Proposer, send};
use reporter::Reporter;
use storage::RaftLog;
use thrift::Thrift;
use types::MemberTypes;
use voter::{SharedVoting, Voter};
use wire::{Call, Here, Reply, Response};

/// How long a purge waits for openraft to register a checkpoint as its snapshot.
const KNOWN: Duration = Duration::from_secs(10);

/// Identity and starting point of a member.
#[derive(Debug, Clone, Default)]
pub struct Start {
    /// This server's id.
    pub me: ServerId,
    /// The driver's applied state. Committed entries after it are delivered again.
    pub mark: Mark,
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
    everywhere: Arc<AtomicU64>,
    thrift: Arc<Thrift>,
    lacks: Mutex<Option<Lack>>,
    /// The term of a leadership transfer that its target did not complete.
    handed: AtomicU64,
    doubt: Arc<Doubt<Rt>>,
    voter: Arc<Voter<Rt>>,
    /// Whether the last append or heartbeat since the start was handled. `false` before the first one.
    has_heard: AtomicBool,
    /// The highest commit index received from a leader since the start.
    leader_commit: AtomicU64,
    /// The index to apply in order to have caught up, or `u64::MAX` until a leader has sent its commit index.
    catch_up_to: AtomicU64,
    has_restarted: bool,
    fence: epoch::Fence,
}

impl<Rt: AsyncRuntime> fmt::Debug for Member<Rt> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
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
    let there = storage.read(applied.index..applied.index.next(), 0)?;
    if there.first().is_none_or(|record| record.at != applied) {
        storage.restart(applied);
    }
    Ok(())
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
        let Start { me, mark, servers } = start;
        // After a failed sync the member would treat unsynced entries as durable, and its peers would rely on them.
        if let Some(why) = storage.failure() {
            return Err(io::Error::other(why));
        }
        align(storage.as_ref(), mark.at)?;
        let fence = epoch::Fence::open(me, storage.as_ref());
        let reporter = Arc::new(Reporter::new(me, storage.extent().vote, mark.clone(), inbox));
        let machine = Machine::new(Arc::clone(&reporter), mark);
        let has_restarted = reporter.vote().is_some();
        let voting = SharedVoting::new::<Rt>(me, reporter.vote());
        let purged = Arc::default();
        let log = RaftLog {
            me,
            purged: Arc::clone(&purged),
            voting: Arc::clone(&voting),
            storage: Arc::clone(&storage),
            reporter: Arc::clone(&reporter),
        };
        let settings = settings::settings().validate().map_err(io::Error::other)?;
        let (everywhere, thrift) = (Arc::default(), Arc::default());
        let caller = transport.clone();
        let call: doubt::Caller = Box::new(move |to, request| {
            let caller = caller.clone();
            Box::pin(async move { caller.call(to, request, Way::Quick).await })
        });
        let owner = transport.clone();
        let is_managed = move || owner.is_recovery_managed();
        let network = Network {
            transport,
            voting: Arc::clone(&voting),
            conflicts: BTreeMap::new(),
            purged,
            everywhere: Arc::clone(&everywhere),
            thrift: Arc::clone(&thrift),
            reporter: Arc::clone(&reporter),
        };
        let raft = Raft::new(me, Arc::new(settings), network, log, machine.clone())
            .await
            .map_err(|error| io::Error::other(error.to_string()))?;
        let doubt = Doubt::new(
            me,
            servers,
            raft.clone(),
            Arc::clone(&reporter),
            storage,
            call,
            is_managed,
        );
        let member = Arc::clone(&doubt);
        Ok(Self {
            me,
            doubt,
            has_restarted,
            fence,
            voter: Arc::new(Voter { member, voting }),
            proposer: Proposer::new(raft.clone(), Arc::clone(&reporter)),
            raft,
            machine,
            reporter,
            is_changing: AtomicBool::new(false),
            everywhere,
            thrift,
            lacks: Mutex::default(),
            handed: AtomicU64::new(0),
            has_heard: AtomicBool::new(false),
            leader_commit: AtomicU64::new(0),
            catch_up_to: AtomicU64::new(u64::MAX),
        })
    }

    /// Bootstraps a new group of `voters`, none of which may have a log. Exactly one of them calls this, and then
    /// campaigns.
    ///
    /// # Errors
    /// When this member already has a log or a vote.
    pub async fn form(&self, voters: &Members) -> io::Result<()> {
        let nodes: BTreeMap<ServerId, ()> = voters.all().into_iter().map(|id| (id, ())).collect();
        let formed = self.raft.initialize(nodes).await;
        formed.map_err(|error| io::Error::other(error.to_string()))
    }

    /// Proposes an entry as the leader of `term`, without blocking. The driver receives the outcome, committed or
    /// refused, as an event with `proposal_id`.
    pub fn propose(&self, term: u64, body: EntryBody, flight: Flight) {
        self.proposer.propose(Proposal {
            term,
            body: Body::Entry(body),
            flight: Some(flight),
        });
    }

    /// Enables lazy replication: followers that the quorum does not need receive batches of messages a few milliseconds
    /// late, several at once. That suits groups whose followers serve no reads. Off by default.
    pub fn let_followers_lag(&self, may_lag: bool) {
        self.thrift.set(may_lag);
    }

    /// Whether this member holds the leader lease in `term`: a quorum has acknowledged it too recently to have elected
    /// another leader. The driver's state then includes every acknowledged write.
    #[must_use]
    pub fn has_lease(&self, term: u64) -> bool {
        self.had_lease(term, Duration::ZERO)
    }

    /// Whether this member leads in `term`, and held the lease `ago`. A read that arrived at that time may be answered.
    /// This matters on slow links, where a lease expires before the responses that grant it arrive.
    #[must_use]
    pub fn had_lease(&self, term: u64, ago: Duration) -> bool {
        self.proposer.had_lease(term, ago) && self.handed.load(Ordering::Relaxed) != term
    }

    /// Asks a quorum to renew [the lease](Self::has_lease), and waits up to about half a second for it.
    pub async fn renew_lease(&self) {
        self.proposer.renew_read_lease().await;
    }

    /// Records that the driver has applied all entries up to `at`.
    pub fn applied(&self, at: LogIndex) {
        self.reporter.applied(at);
    }

    /// The driver's applied state, for its next checkpoint.
    #[must_use]
    pub fn mark(&self) -> Mark {
        self.reporter.mark()
    }

    /// Records a durable checkpoint at `applied_state`, and purges the entries up to there that all members have.
    pub fn checkpointed(&self, mark: Mark) {
        self.look_everywhere();
        self.purge(mark, Some(Arc::clone(&self.everywhere)));
    }

    /// Purges all entries up to the durable checkpoint at `applied_state`, even if a member lacks them, so that an
    /// absent member cannot make the log grow without limit.
    pub fn let_go(&self, mark: Mark) {
        self.purge(mark, None);
    }

    fn purge(&self, mark: Mark, everywhere: Option<Arc<AtomicU64>>) {
        let at = mark.at.map_or(0, |at| at.index.0);
        *self.machine.checkpoint.lock() = mark;
        if at == 0 {
            return;
        }
        let raft = self.raft.clone();
        // openraft purges only up to its last snapshot, so it must register the checkpoint first.
        drop(Rt::spawn(async move {
            let _asked = raft.trigger().snapshot().await;
            let is_known = |metrics: &RaftMetrics<MemberTypes<Rt>>| {
                metrics.snapshot.is_some_and(|last| last.index + 1 >= at)
            };
            let known = raft.wait(Some(KNOWN)).metrics(is_known, "a checkpoint").await;
            let upto = everywhere.map_or(at, |everywhere| everywhere.load(Ordering::Relaxed).min(at));
            if known.is_ok() && upto > 0 {
                let _asked = raft.trigger().purge_log(upto - 1).await;
            }
        }));
    }

    /// On the leader, computes the last index that all members have.
    fn look_everywhere(&self) {
        let status = self.status();
        if status.leads {
            let members = status.members.all();
            // Count the leader too: its own disk may lack entries that a quorum has.
            let seen = members
                .iter()
                .filter(|id| **id != self.me || status.matched.contains_key(id));
            let last = |id| status.matched.get(id).copied().flatten();
            let everywhere = seen.map(|id| last(id).map_or(0, |at| at.0)).min();
            let alone = if members.is_empty() { 0 } else { u64::MAX };
            self.everywhere
                .store(everywhere.unwrap_or(alone), Ordering::Relaxed);
        }
    }

    /// Performs an action that [`Elections`] has returned.
    pub fn act(&self, act: Act) {
        match act {
            Act::Beat => {
                self.look_everywhere();
                send(&self.raft, self.raft.trigger().heartbeat());
            }
            Act::Elect { .. } if !self.doubt.permits(self.doubt.storage.extent().last) => {}
            Act::Elect { pre } => self.voter.campaign(self.status().members, pre),
            Act::StepDown => self.reporter.step_down(),
            Act::LeadAgain { term } => self.proposer.propose(Proposal {
                term,
                body: Body::Blank,
                flight: None,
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
        if self.reporter.leads().is_some() {
            self.catch_up_to.store(0, Ordering::Relaxed);
        }
        self.reporter.last_applied().0 >= self.catch_up_to.load(Ordering::Relaxed)
    }

    /// Whether this follower may have missed the last entry or the commit index. The leader of an idle group sends
    /// nothing, and its last message may predate this member's start.
    #[must_use]
    pub fn may_lack_news(&self, status: &Status) -> bool {
        let is_led = status.leader.is_some_and(|leader| leader != self.me);
        is_led && (!self.has_heard.load(Ordering::Relaxed) || status.last > status.committed)
    }

    /// The highest commit index received from a leader since the start. This member may not have that entry yet.
    #[must_use]
    pub fn leader_commit(&self) -> Option<LogIndex> {
        Some(LogIndex(self.leader_commit.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }

    /// Asks the leader for a heartbeat, to learn its last entry and its commit index.
    pub fn ask_leader(&self) {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        if let Some(leader) = leader.filter(|leader| *leader != self.me) {
            let doubt = Arc::clone(&self.doubt);
            drop(Rt::spawn(async move {
                let _asked_again = doubt.ask(leader).await;
            }));
        }
    }

    /// Handles a request that another member sent through its [`Transport`], and returns the response.
    ///
    /// # Errors
    /// When the request is malformed or from another epoch, or this member has stopped.
    pub async fn answer(&self, request: Bytes) -> io::Result<Bytes> {
        self.handle(Call::from_request(request)?).await
    }

    /// Like [`Self::answer`], for a transport that has authenticated its `caller`.
    ///
    /// # Errors
    /// As [`Self::answer`], and when the request names another server as its sender.
    pub async fn answer_from(&self, caller: ServerId, request: Bytes) -> io::Result<Bytes> {
        let call = Call::from_request(request)?;
        if call.sender().is_some_and(|(sender, _)| sender != caller) {
            let text = "the request is made in the name of another server";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        self.handle(call).await
    }

    async fn handle(&self, call: Call) -> io::Result<Bytes> {
        let ended = |error: &dyn fmt::Display| io::Error::other(error.to_string());
        self.check_epoch(&call)?;
        let sender = call.sender().map(|(server, _)| server);
        let reply = match call {
            Call::Append(append) => {
                self.everywhere.store(append.everywhere, Ordering::Relaxed);
                if !append.is_empty() {
                    // The leader still has the next entries, so no snapshot is needed.
                    *self.lacks.lock() = None;
                }
                let committed = append.committed;
                let request = append.into_raft::<Rt>()?;
                let commit = request.leader_commit.map_or(0, |id| id.index.saturating_add(1));
                self.leader_commit
                    .fetch_max(commit.max(committed), Ordering::Relaxed);
                if let Some(commit) = self.leader_commit() {
                    self.catch_up_to.fetch_min(commit.0, Ordering::Relaxed);
                }
                let reply = self.voter.append(request).await;
                self.has_heard.store(reply.is_ok(), Ordering::Relaxed);
                reply?
            }
            Call::Ask(ask) if !self.doubt.permits(ask.last()) => {
                self.doubt.note_candidate(sender);
                Reply::refused(self.reporter.vote(), self.doubt.storage.extent().last)
            }
            Call::Where(_) => {
                if self.reporter.leads().is_some() {
                    // The caller may have missed the last entry or its commit.
                    self.act(Act::Beat);
                }
                let last = self.doubt.storage.extent().last;
                let mut here = Here::new(self.reporter.leads().is_some(), last);
                here.servers.extend(self.status().members.all());
                Reply::Here(here)
            }
            Call::Ask(ask) if ask.pre => self.voter.pre_vote(&ask.into_raft()?),
            Call::Ask(ask) => self.voter.vote(ask.into_raft()?).await?,
            Call::Hand(hand) => {
                let request = hand.into_raft::<Rt>()?;
                // A new replica may be asked to lead as soon as it has the leader's whole log. That also completes its
                // recovery.
                if *request.to_node_id() == self.me
                    && self.last().is_some()
                    && request.last_log_id().copied().map(Position::of) == self.last()
                {
                    self.trust();
                }
                Reply::Handed(
                    !self.doubts()
                        && self
                            .raft
                            .handle_transfer_leader(request)
                            .await
                            .map_err(|e| ended(&e))?
                            .is_ok(),
                )
            }
            Call::Lacks(lacks) => {
                let (vote, at) = lacks.read()?;
                self.is_told_to_lack(vote, at)
            }
        };
        Ok(Response { reply: Some(reply) }.encode_to_vec().into())
    }

    /// Handles the leader's notice that it has purged the entries which this member needs, and has a checkpoint at
    /// `at`.
    fn is_told_to_lack(&self, vote: Vote, at: LogIndex) -> Reply {
        if let Some(own) = self.reporter.vote().filter(|own| own.term > vote.term) {
            return Reply::higher(own);
        }
        let has = self.reporter.mark().at.is_some_and(|own| own.index >= at);
        let leader = vote.server;
        *self.lacks.lock() = (!has).then_some(Lack { leader, at });
        Reply::Has(has)
    }

    /// Ends recovery, so that the member votes again. For an owner that knows that nothing was lost, for example
    /// because the group did not exist yet.
    pub fn trust(&self) {
        self.doubt.trust();
    }

    /// Lets a recovering member vote for candidates whose log reaches `longest`, the end of the longest log of any
    /// replica. `None` revokes the permission.
    #[doc(hidden)]
    pub fn permit_votes(&self, longest: Option<Position>) {
        self.doubt.set_longest(longest);
    }

    /// The last entry of the log.
    #[doc(hidden)]
    #[must_use]
    pub fn last(&self) -> Option<Position> {
        self.doubt.storage.extent().last
    }

    /// The first commit index that this member received from a leader.
    #[doc(hidden)]
    #[must_use]
    pub fn first_commit(&self) -> Option<u64> {
        Some(self.catch_up_to.load(Ordering::Relaxed)).filter(|at| (1..u64::MAX).contains(at))
    }

    /// Returns [`Status::lacks`] without building a whole status, which is cheaper when polling many groups.
    #[must_use]
    pub fn lacks(&self) -> Option<Lack> {
        *self.lacks.lock()
    }

    /// Returns [`Status::doubts`] without building a whole status.
    #[must_use]
    pub fn doubts(&self) -> bool {
        self.doubt.is_open()
    }

    /// Whether [`Status::failure`] is set.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.raft.metrics().borrow_watched().running_state.is_err()
    }

    /// Status of this member and its group.
    #[must_use]
    pub fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: types::RaftLogId| Position::of(id).index;
        let matched = metrics.replication.iter().flatten();
        let (members, serves) = (
            Members::of(metrics.membership_config.membership()),
            self.reporter.leads().is_some(),
        );
        // openraft lets a learner lead on, but its driver has stepped down.
        let may_lead = (serves || members.is_voter(self.me))
            && self.handed.load(Ordering::Relaxed) != metrics.current_term;
        Status {
            leader: metrics.current_leader,
            leads: metrics.state.is_leader() && may_lead,
            serves,
            term: metrics.current_term,
            last: metrics.last_log_index.map(|n| LogIndex(n + 1)),
            purged: metrics.purged.map(index),
            committed: metrics.last_applied.map(index),
            members,
            matched: matched.map(|(id, at)| (*id, at.map(index))).collect(),
            failure: metrics.running_state.as_ref().err().map(ToString::to_string),
            lacks: *self.lacks.lock(),
            doubts: self.doubt.is_open(),
        }
    }

    /// Stops this member. Its log remains on disk, and no more events are delivered.
    pub async fn stop(&self) {
        self.reporter.stop();
        // Spawned so that it cannot be cancelled: after a cancelled `shutdown`, later openraft calls panic.
        let raft = self.raft.clone();
        let _ended = Rt::spawn(async move { drop(raft.shutdown().await) }).await;
    }
}

#[cfg(test)]
mod tests;
