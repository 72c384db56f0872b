//! Passes proposals to openraft, which refuses them if no quorum has answered the leader for a while. So proposals to a
//! quiet group wait for such an answer.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::raft::ClientWriteResult;
use openraft::{AsyncRuntime, Instant as _, Raft, RaftMetrics};
use parking_lot::Mutex;

use super::body::Body;
use super::machine::Machine;
use super::reporter::{Flight, Refusal, Reporter};
use super::settings::LEASE_MS;
use super::types::{Answer, LeaderTerm, MemberTypes};

/// Time for which a quorum's answer is used: less than the lease, which might end before the proposal arrives.
const FRESH: Duration = Duration::from_millis(LEASE_MS * 2 / 3);
/// Delay before a leader without an answer asks again.
const AGAIN: Duration = Duration::from_millis(100);
/// Attempts after which openraft gets the proposals, and refuses them.
const TRIES: usize = 6;

/// A proposed entry.
pub(super) struct Proposal {
    /// The term its driver leads in.
    pub(super) term: u64,
    pub(super) body: Body,
    /// The driver's number for it; a leader's own entries have none.
    pub(super) flight: Option<Flight>,
}

/// Passes proposals to openraft.
pub(super) struct Proposer<Rt: AsyncRuntime> {
    raft: Raft<MemberTypes<Rt>, Machine>,
    reporter: Arc<Reporter>,
    /// Proposals that wait for a quorum's answer, in order; `None` if none need to.
    held: Mutex<Option<Vec<Proposal>>>,
}

const fn refusal<Rt: AsyncRuntime>(error: &ClientWriteError<MemberTypes<Rt>>) -> Refusal {
    match error {
        ClientWriteError::ForwardToLeader(forward) => match forward.reason {
            ForwardReason::LeaseExpired => Refusal::NoQuorum,
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => Refusal::NotLeading,
        },
        _ => Refusal::Unknown,
    }
}

/// Whether a quorum has answered a leader recently, or it needs no other member.
fn is_fresh<Rt: AsyncRuntime>(metrics: &RaftMetrics<MemberTypes<Rt>>) -> bool {
    let answered = metrics.last_quorum_acked.as_ref();
    answered.is_some_and(|at| at.elapsed() < FRESH)
        || metrics.membership_config.membership().voter_ids().count() == 1
}

/// Puts a message into the core's queue, which has ample room. If it is full the message is dropped, and its callback
/// learns that.
pub(super) fn send<T>(message: impl Future<Output = T>) {
    let _sent = tokio::task::unconstrained(message).now_or_never();
}

impl<Rt: AsyncRuntime> Proposer<Rt> {
    pub(super) fn new(raft: Raft<MemberTypes<Rt>, Machine>, reporter: Arc<Reporter>) -> Arc<Self> {
        Arc::new(Self {
            raft,
            reporter,
            held: Mutex::new(None),
        })
    }

    /// Never waits.
    pub(super) fn propose(self: &Arc<Self>, proposal: Proposal) {
        let mut held = self.held.lock();
        if let Some(held) = held.as_mut() {
            held.push(proposal);
            return;
        }
        if self.is_heard() {
            self.write(proposal);
            return;
        }
        *held = Some(vec![proposal]);
        drop(held);
        drop(Rt::spawn(Arc::clone(self).wake()));
    }

    /// Holds new proposals until [`Self::release`]; returns `false` if some wait already.
    pub(super) fn hold(&self) -> bool {
        let mut held = self.held.lock();
        let is_free = held.is_none();
        held.get_or_insert_default();
        is_free
    }

    /// Passes on held proposals.
    pub(super) fn release(&self) {
        let mut held = self.held.lock();
        for proposal in held.take().into_iter().flatten() {
            self.write(proposal);
        }
    }

    /// Whether openraft accepts proposals, or refuses them for good.
    fn is_heard(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        !metrics.state.is_leader() || is_fresh(&metrics)
    }

    /// Whether the member leads in `term` with a recent answer of a quorum. A transfer of the leadership holds proposals, and
    /// ends the lease early.
    pub(super) fn has_lease(&self, term: u64) -> bool {
        let is_held = self.held.lock().is_some();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        !is_held && metrics.state.is_leader() && metrics.current_term == term && is_fresh(&metrics)
    }

    /// Waits for a quorum's answer; `false` when the core has ended, and none will come.
    async fn hear(&self) -> bool {
        let mut metrics = self.raft.metrics();
        while !self.is_heard() {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Requests an answer of the others, without which openraft accepts no proposal.
    pub(super) async fn rouse(&self) {
        for _ in 0..TRIES {
            if self.is_heard() {
                break;
            }
            send(self.raft.trigger().heartbeat());
            let _late = Rt::timeout(AGAIN, self.hear()).await;
        }
    }

    /// Passes on waiting proposals once a quorum has answered.
    async fn wake(self: Arc<Self>) {
        self.rouse().await;
        self.release();
    }

    fn write(&self, proposal: Proposal) {
        let Proposal { term, body, flight } = proposal;
        let reporter = Arc::clone(&self.reporter);
        let told = move |result: Option<ClientWriteResult<MemberTypes<Rt>>>| {
            let Some(flight) = flight else { return };
            match result {
                Some(Ok(_)) => reporter.landed(flight),
                Some(Err(error)) => reporter.refused(flight, refusal(&error)),
                None => reporter.refused(flight, Refusal::Unknown),
            }
        };
        let write = self.raft.write(body).with_leader(LeaderTerm { term });
        send(write.responder(Answer::new(told)).into_future());
    }
}
