//! A member of a replicated group. Its driver, for example a stream's task, proposes entries, and gets each committed
//! entry once, in log order.
//!
//! ```text
//!   propose ─▶ leader's log ─▶ quorum ─▶ committed ─▶ inbox ─▶ driver applies ─▶ applied
//! ```
//!
//! A driver leads from its own blank entry until [`Event::Deposed`]. Nothing here reads a clock or a socket: runtime,
//! log and transport are arguments.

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

/// Longest time until openraft knows of a checkpoint.
const KNOWN: Duration = Duration::from_secs(10);

/// Identity and starting point of a member.
#[derive(Debug, Clone, Default)]
pub struct Start {
    /// Its number in the group.
    pub me: ServerId,
    /// Applied position of its driver, which gets later entries again.
    pub mark: Mark,
    /// Servers of the group if the log does not name them: a member that lost its log asks them.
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
    /// Last entry that all members have: leaders find it out and tell the others.
    everywhere: Arc<AtomicU64>,
    thrift: Arc<Thrift>,
    lacks: Mutex<Option<Lack>>,
    /// Term of a leadership transfer that the other member did not accept.
    handed: AtomicU64,
    doubt: Arc<Doubt<Rt>>,
    voter: Arc<Voter<Rt>>,
    /// Whether a leader has sent anything since this member started.
    has_heard: AtomicBool,
    /// Last entry that a leader has called committed since then.
    leader_commit: AtomicU64,
    /// Entry that it must apply to have caught up; `u64::MAX` until a leader has named it.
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

/// Restarts the log after the applied position, unless it has just that entry. A checkpoint may be durable before the
/// log is, and applied entries are committed, so a log that ends earlier or differs there is useless.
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
    /// Starts a member as a follower, until it is asked to [elect](Self::elect) itself.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub async fn start<T: Transport>(
        start: Start,
        storage: Arc<dyn LogStorage>,
        transport: T,
        inbox: Inbox,
    ) -> io::Result<Self> {
        let Start { me, mark, servers } = start;
        // The member would treat unsynced entries as durable, and others would rely on them.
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

    /// Forms a new group of `voters`, none of which may have a log. One of them does this, and is then asked to elect
    /// itself.
    ///
    /// # Errors
    /// When this member has a log or a vote.
    pub async fn form(&self, voters: &Members) -> io::Result<()> {
        let nodes: BTreeMap<ServerId, ()> = voters.all().into_iter().map(|id| (id, ())).collect();
        let formed = self.raft.initialize(nodes).await;
        formed.map_err(|error| io::Error::other(error.to_string()))
    }

    /// Proposes an entry as the leader of `term`. Never waits. The driver gets the outcome under `flight`: committed or
    /// refused.
    pub fn propose(&self, term: u64, body: EntryBody, flight: Flight) {
        self.proposer.propose(Proposal {
            term,
            body: Body::Entry(body),
            flight: Some(flight),
        });
    }

    /// Sets whether followers that a quorum does not need may get batches of messages a few milliseconds late, several
    /// at once. That suits groups whose followers serve no reads; at the start they may not.
    pub fn let_followers_lag(&self, may_lag: bool) {
        self.thrift.set(may_lag);
    }

    /// Whether this member leads in `term`, and a quorum has said so too recently to have elected another. The driver's
    /// state then has every acknowledged entry.
    #[must_use]
    pub fn has_lease(&self, term: u64) -> bool {
        self.had_lease(term, Duration::ZERO)
    }

    /// Whether this member leads in `term`, and no other can have been elected until `ago`. A read that arrived then may
    /// be answered. Over slow links a lease has always ended by the time that its answers arrive.
    #[must_use]
    pub fn had_lease(&self, term: u64, ago: Duration) -> bool {
        self.proposer.had_lease(term, ago) && self.handed.load(Ordering::Relaxed) != term
    }

    /// Asks a quorum to renew [the lease](Self::has_lease), and waits for that for about half a second at most.
    pub async fn renew_lease(&self) {
        self.proposer.renew_read_lease().await;
    }

    /// Notes that the driver has applied all entries up to `at`.
    pub fn applied(&self, at: LogIndex) {
        self.reporter.applied(at);
    }

    /// Applied position of the driver, for its next checkpoint.
    #[must_use]
    pub fn mark(&self) -> Mark {
        self.reporter.mark()
    }

    /// Notes a checkpoint of the driver at `mark`: earlier entries that all members have are purged.
    pub fn checkpointed(&self, mark: Mark) {
        self.look_everywhere();
        self.purge(mark, Some(Arc::clone(&self.everywhere)));
    }

    /// Purges all entries before `mark`, even if a member lacks them, so that an absent member does not make all logs
    /// grow.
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
        // Nothing is purged before openraft knows of the checkpoint.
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

    /// On the leader, finds the last entry that all members have.
    fn look_everywhere(&self) {
        let status = self.status();
        if status.leads {
            let members = status.members.all();
            // This member's own disk may lack entries that a quorum has.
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

    /// Carries out a decision of [`Elections`].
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

    /// Refuses pre-votes for the time that [`Elections::leader_alive_for`] returns, so that a member which alone has lost
    /// the leader cannot depose it.
    pub fn set_leader_alive_for(&self, time: Duration) {
        let voting = &self.voter.voting;
        voting
            .lock()
            .set_leader_alive_until(voting.now().saturating_add(time));
    }

    /// Time to add to a wait for a commit: twice what the other members recently took to store entries, at most 10 s.
    #[must_use]
    pub fn answer_delay(&self) -> Duration {
        self.voter.voting.lock().answer_delay()
    }

    /// Whether this member started with a stored vote, and so has taken part in its group before.
    #[must_use]
    pub const fn has_restarted(&self) -> bool {
        self.has_restarted
    }

    /// Whether the driver has led, or has applied what was committed when this member first heard of a leader. Later
    /// entries do not count, or a busy group would never catch up.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        if self.reporter.leads().is_some() {
            self.catch_up_to.store(0, Ordering::Relaxed);
        }
        self.reporter.last_applied().0 >= self.catch_up_to.load(Ordering::Relaxed)
    }

    /// Whether this member may not know the end or the commit of the log. The leader of a quiet group is silent, and
    /// its last message may be older than this member.
    #[must_use]
    pub fn may_lack_news(&self, status: &Status) -> bool {
        let is_led = status.leader.is_some_and(|leader| leader != self.me);
        is_led && (!self.has_heard.load(Ordering::Relaxed) || status.last > status.committed)
    }

    /// Last entry that a leader has called committed since this member started. This member may not have it yet.
    #[must_use]
    pub fn leader_commit(&self) -> Option<LogIndex> {
        Some(LogIndex(self.leader_commit.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }

    /// Asks the leader for a heartbeat, which has both.
    pub fn ask_leader(&self) {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        if let Some(leader) = leader.filter(|leader| *leader != self.me) {
            let doubt = Arc::clone(&self.doubt);
            drop(Rt::spawn(async move {
                let _asked_again = doubt.ask(leader).await;
            }));
        }
    }

    /// Answers a request another member sent through its [`Transport`].
    ///
    /// # Errors
    /// When the request cannot be read, or this member has ended.
    pub async fn answer(&self, request: Bytes) -> io::Result<Bytes> {
        self.handle(Call::from_request(request)?).await
    }

    /// The same for a transport that has authenticated its `caller`.
    ///
    /// # Errors
    /// As [`Self::answer`], and when the request is made in the name of another server.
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
                    // The leader has the next entries after all.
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
                    // The other member may have missed the last entry or its commit.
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
                // A new replica is asked to lead as soon as it has the leader's whole log, which is all that it has to recover.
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

    /// Handles the leader's message that it has a checkpoint at `at` and no earlier entries.
    fn is_told_to_lack(&self, vote: Vote, at: LogIndex) -> Reply {
        if let Some(own) = self.reporter.vote().filter(|own| own.term > vote.term) {
            return Reply::higher(own);
        }
        let has = self.reporter.mark().at.is_some_and(|own| own.index >= at);
        let leader = vote.server;
        *self.lacks.lock() = (!has).then_some(Lack { leader, at });
        Reply::Has(has)
    }

    /// Marks the log as complete: there was no group yet from which it could have lost entries.
    pub fn trust(&self) {
        self.doubt.trust();
    }

    /// Lets a recovering member vote for candidates whose log reaches `longest`, the end of the longest copy; `None` revokes that.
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

    /// The commit index that this member first heard from a leader.
    #[doc(hidden)]
    #[must_use]
    pub fn first_commit(&self) -> Option<u64> {
        Some(self.catch_up_to.load(Ordering::Relaxed)).filter(|at| (1..u64::MAX).contains(at))
    }

    /// [`Status::lacks`] alone, for looks at many groups.
    #[must_use]
    pub fn lacks(&self) -> Option<Lack> {
        *self.lacks.lock()
    }

    /// [`Status::doubts`] alone.
    #[must_use]
    pub fn doubts(&self) -> bool {
        self.doubt.is_open()
    }

    /// Whether [`Status::failure`] says anything.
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

    /// Ends this member; its log stays. No events follow.
    pub async fn stop(&self) {
        self.reporter.stop();
        // Spawned so that it cannot be cancelled: after a cancelled `shutdown`, later openraft calls panic.
        let raft = self.raft.clone();
        let _ended = Rt::spawn(async move { drop(raft.shutdown().await) }).await;
    }
}

#[cfg(test)]
mod tests;
