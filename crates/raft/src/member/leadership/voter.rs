//! Enforces the rules of [`Voting`]: runs pre-votes, and intercepts vote and append requests before they reach
//! openraft.
//!
//! A vote is queued for openraft under the same lock that checks the lease. A concurrent append therefore either renews
//! the lease first, or reaches openraft after the vote.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_store::{LogIndex, seeded};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::{AsyncRuntime, Instant as _};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;

use super::voting::Voting;
use crate::member::log::body::{Members, Position, ServerId, Vote};
use crate::member::log::tail::{Offer, Tail};
use crate::member::proposer::send;
use crate::member::recovery::Recovery;
use crate::member::replication::wire::{Call, Reply, Request, RequestVote, Response};
use crate::member::settings::LEASE;
use crate::member::types::MemberTypes;

/// Time after which a heartbeat is answered without openraft, whose core may be waiting for a sync or for the driver.
const HEARTBEAT_SYNC_WAIT: Duration = Duration::from_millis(20);

/// [`Voting`] with its clock, shared by a member's log, network and voter.
pub(crate) struct SharedVoting {
    state: Mutex<Voting>,
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
}

impl std::fmt::Debug for SharedVoting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.state.fmt(f)
    }
}

impl SharedVoting {
    pub(crate) fn new<Rt: AsyncRuntime>(me: ServerId, vote: Option<Vote>) -> Arc<Self> {
        let start = Rt::Instant::now();
        Arc::new(Self {
            state: Mutex::new(Voting::new(me, vote, Duration::ZERO)),
            clock: Box::new(move || start.elapsed()),
        })
    }

    /// Time since the member started.
    pub(crate) fn now(&self) -> Duration {
        (self.clock)()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Voting> {
        self.state.lock()
    }
}

/// A member's role as voter and candidate.
pub(crate) struct Voter<Rt: AsyncRuntime> {
    /// Provides the member's handles to openraft, the log and the transport.
    pub(crate) recovery: Arc<Recovery<Rt>>,
    pub(crate) voting: Arc<SharedVoting>,
    pub(crate) tail: Arc<Tail>,
}

impl<Rt: AsyncRuntime> Voter<Rt> {
    pub(crate) fn new(recovery: &Arc<Recovery<Rt>>, voting: Arc<SharedVoting>, tail: Arc<Tail>) -> Arc<Self> {
        Arc::new(Self {
            recovery: Arc::clone(recovery),
            voting,
            tail,
        })
    }

    /// A member that has started from a snapshot may have no vote. openraft then takes the term of its last entry.
    fn term(&self) -> u64 {
        let voted = self.recovery.reporter.vote().map(|vote| vote.term);
        voted.or_else(|| Some(self.last()?.term)).unwrap_or(0)
    }

    fn last(&self) -> Option<Position> {
        self.recovery.storage.extent().last
    }

    fn refusal(&self) -> Reply {
        Reply::refused(self.recovery.reporter.vote(), self.last())
    }

    /// Whether this member is the leader, and a quorum has acknowledged it within the lease.
    fn leads_with_lease(&self) -> bool {
        let metrics = self.recovery.raft.metrics();
        let metrics = metrics.borrow_watched();
        let acked_at = metrics.last_quorum_acked.as_ref();
        metrics.state.is_leader() && acked_at.is_some_and(|at| at.elapsed() < LEASE)
    }

    /// Queues a request for openraft, and ignores the response.
    pub(crate) fn pass(&self, request: AppendEntriesRequest<MemberTypes<Rt>>) {
        send(self.recovery.raft.append_entries(request));
    }

    /// Must precede every message to openraft that may change the vote.
    pub(crate) fn close_tail(&self) {
        self.tail.close(|request| self.pass(request));
    }

    /// Handles an append request or a heartbeat. With `may_defer`, its entries may wait in the [`Tail`].
    pub(crate) async fn append(
        &self,
        request: AppendEntriesRequest<MemberTypes<Rt>>,
        may_defer: bool,
    ) -> io::Result<Reply> {
        let leader = Vote::from_raft(request.vote);
        let last_id = request.entries.last().map(|entry| entry.log_id);
        let last_id = last_id.or(request.prev_log_id);
        let last = last_id.map_or(LogIndex(0), |id| Position::from_raft(id).index);
        let (own, now) = (self.recovery.reporter.vote(), self.voting.now());
        let is_current = own.is_none_or(|own| leader.term >= own.term);
        let (generation, is_syncing_vote) = {
            let mut voting = self.voting.lock();
            if is_current {
                voting.renew_lease(now);
            }
            (voting.generation(), voting.is_syncing())
        };
        // openraft is blocked while a vote waits for space, and a new leader's request makes it store one. That leader
        // must still learn that entries are missing, or it never offers the snapshot that frees the space.
        if is_current && (is_syncing_vote || own != Some(leader)) && self.recovery.storage.is_full() {
            let prev = request.prev_log_id.map(|id| Position::from_raft(id).index);
            if prev > self.last().map(|at| at.index) {
                return Ok(Reply::Conflict(true));
            }
        }
        let reply = match self.tail.offer(request, may_defer, now, |batch| self.pass(batch)) {
            Offer::Stored(_) if seeded::has("tail-unsynced") => Reply::Success(true),
            Offer::Stored(durable) => {
                let stored = durable.await.map_err(io::Error::other).flatten();
                // openraft learns of a failed write when it appends the same entries.
                stored.inspect_err(|_| self.close_tail())?;
                Reply::Success(true)
            }
            Offer::Declined(request, ticket) => {
                // Boxed, so that the future of a stored request stays small.
                let reply = Box::pin(self.forward(request, leader, last)).await?;
                if let Some(last) = last_id.filter(|_| may_defer && matches!(reply, Reply::Success(_))) {
                    self.tail.open(ticket, leader.to_raft(), last);
                }
                reply
            }
        };
        if matches!(reply, Reply::Success(_)) {
            self.voting.lock().acknowledge(generation, leader, last);
        }
        Ok(reply)
    }

    /// Lets openraft answer a request from `leader` that ends with `last`.
    async fn forward(
        &self,
        request: AppendEntriesRequest<MemberTypes<Rt>>,
        leader: Vote,
        last: LogIndex,
    ) -> io::Result<Reply> {
        let is_heartbeat = request.entries.is_empty();
        let mut response = pin!(self.recovery.raft.append_entries(request));
        let response = if !is_heartbeat {
            response.await
        } else if let Ok(response) = Rt::timeout(HEARTBEAT_SYNC_WAIT, &mut response).await {
            response
        } else if self.voting.lock().has_acknowledged(leader, last) {
            return Ok(Reply::Success(true));
        } else {
            response.await
        };
        let response = response.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Reply::appended(&response))
    }

    /// Handles a pre-vote request, without waiting for openraft or the disk.
    pub(crate) fn pre_vote(&self, request: &VoteRequest<MemberTypes<Rt>>) -> Reply {
        let (candidate, term) = (Vote::from_raft(request.vote), self.term());
        let (theirs, own) = (request.last_log_id.map(Position::from_raft), self.last());
        let is_eligible = candidate.term > term && theirs >= own && !self.leads_with_lease();
        if !is_eligible || !self.voting.lock().wants_election(self.voting.now()) {
            return self.refusal();
        }
        if (theirs, candidate.server) > (own, self.recovery.me) {
            self.voting.lock().yield_once();
        }
        let vote = self.recovery.reporter.vote().map_or(request.vote, Vote::to_raft);
        let granted = VoteResponse::<MemberTypes<Rt>>::new(vote, own.map(Position::to_raft), true);
        Reply::voted(&granted)
    }

    /// Handles a vote request.
    pub(crate) async fn vote(
        &self,
        mut request: VoteRequest<MemberTypes<Rt>>,
        is_transfer: bool,
    ) -> io::Result<Reply> {
        let (term, own_term) = (Vote::from_raft(request.vote).term, self.term());
        // openraft ignores its own long lease for a transfer from its leader. The short lease is checked here. That
        // leader's first request may still be queued, so the stored vote need not be committed yet.
        request.leadership_transfer_from = self.recovery.reporter.vote().map(|own| {
            let committed = true;
            Vote { committed, ..own }.to_raft()
        });
        if !is_transfer && self.leads_with_lease() {
            return Ok(self.refusal());
        }
        let mut response = pin!(tokio::task::unconstrained(self.recovery.raft.vote(request)));
        let queued = {
            let mut voting = self.voting.lock();
            let may_vote = voting.may_vote(self.voting.now(), own_term, term, is_transfer);
            may_vote.then(|| {
                self.close_tail();
                voting.begin_vote();
                (&mut response).now_or_never()
            })
        };
        let response = match queued {
            None => return Ok(self.refusal()),
            Some(Some(response)) => response,
            Some(None) => response.await,
        };
        let response = response.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Reply::voted(&response))
    }

    /// Starts an election if one is needed. With `pre`, a quorum of `members` must grant a pre-vote first.
    pub(crate) fn campaign(self: &Arc<Self>, members: Members, pre: bool) {
        let generation = self.voting.lock().generation();
        if !pre && !self.recovery.raft.metrics().borrow_watched().state.is_leader() {
            self.elect(generation);
        } else if self.voting.lock().wants_election(self.voting.now()) {
            drop(Rt::spawn(Arc::clone(self).run_pre_vote(members, generation)));
        }
    }

    /// Starts an election, unless `generation` is outdated or the election is no longer needed.
    fn elect(&self, generation: u64) {
        let mut voting = self.voting.lock();
        if voting.generation() == generation && voting.wants_election(self.voting.now()) {
            self.close_tail();
            voting.begin_vote();
            send(self.recovery.raft.trigger().elect(false));
        }
    }

    /// Runs one pre-vote round. Rounds may overlap, so a response counts however late it arrives.
    async fn run_pre_vote(self: Arc<Self>, members: Members, generation: u64) {
        let me = self.recovery.me;
        let vote = Vote {
            term: self.term().saturating_add(1),
            server: me,
            committed: false,
        };
        let request = VoteRequest::new(vote.to_raft(), self.last().map(Position::to_raft));
        let others = members.all().into_iter();
        let others = others.filter(|id| *id != me && members.is_voter(*id));
        let mut responses: FuturesUnordered<_> =
            others.map(|id| self.request_pre_vote(id, &request)).collect();
        let mut granted = BTreeSet::from([me]);
        while !members.has_quorum(|id| granted.contains(&id)) {
            match responses.next().await {
                None => return,
                Some(None) => {}
                Some(Some((id, response))) if response.vote_granted => granted.extend([id]),
                Some(Some((_, response))) => self.adopt_term(Vote::from_raft(response.vote)).await,
            }
        }
        if self.recovery.raft.metrics().borrow_watched().state.is_leader() {
            // After a failed transfer openraft is still the leader, and starts no election until it has voted for
            // another member. A sole voter names one that need not exist.
            let server = granted.into_iter().find(|id| *id != me).unwrap_or(!me);
            self.adopt_term(Vote { server, ..vote }).await;
            return;
        }
        self.elect(generation);
    }

    async fn request_pre_vote(
        &self,
        to: ServerId,
        request: &VoteRequest<MemberTypes<Rt>>,
    ) -> Option<(ServerId, VoteResponse<MemberTypes<Rt>>)> {
        let call = Some(Call::RequestVote(RequestVote::from_raft(request, true)));
        let sent = Rt::Instant::now();
        let response = (self.recovery.call)(to, Request { call }.encode_to_vec().into());
        let reply = Response::decode(response.await.ok()?).ok()?.reply?;
        self.voting.lock().record_response_time(sent.elapsed());
        Some((to, reply.into_vote_response().ok()?))
    }

    /// Adopts a peer's vote if it has a later term. Otherwise the member with the longest log might never be elected.
    async fn adopt_term(&self, vote: Vote) {
        if vote.term > self.term() {
            let vote = Vote {
                committed: false,
                ..vote
            };
            let request = VoteRequest::new(vote.to_raft(), self.last().map(Position::to_raft));
            let _retried_next_round = self.vote(request, false).await;
        }
    }
}
