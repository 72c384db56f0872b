//! Submits proposals to openraft, and checks the leader lease.
//!
//! openraft refuses proposals unless a quorum has recently acknowledged the leader, and an idle group sends no
//! heartbeats. Proposals after a long idle period are therefore deferred until a quorum has answered a new heartbeat.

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
use super::settings::{ANSWER_TIMEOUT_MS, LEASE_MS};
use super::types::{Answer, LeaderTerm, MemberTypes};

/// How long the leader may serve reads after sending a request that a quorum acknowledged. Shorter than the followers'
/// lease, because clocks drift and openraft may record too late a send time.
const READ_LEASE: Duration = Duration::from_millis(LEASE_MS * 2 / 3);
/// The same for proposals. Shorter than openraft's limit, which could otherwise expire while the proposal is queued.
const WRITE_LEASE: Duration = Duration::from_millis(ANSWER_TIMEOUT_MS * 2 / 3);
/// Delay before an unanswered heartbeat is repeated.
const AGAIN: Duration = Duration::from_millis(100);
/// Heartbeats sent for one renewal of the read lease.
const READ_TRIES: usize = 6;
/// Heartbeats after which deferred proposals are submitted anyway, so that openraft refuses them.
const WRITE_TRIES: usize = 40;

/// A proposed entry.
pub(super) struct Proposal {
    /// The term in which the driver leads.
    pub(super) term: u64,
    pub(super) body: Body,
    /// The driver's id for the proposal. Blank entries have none.
    pub(super) flight: Option<Flight>,
}

pub(super) struct Proposer<Rt: AsyncRuntime> {
    raft: Raft<MemberTypes<Rt>, Machine>,
    reporter: Arc<Reporter>,
    /// Deferred proposals, in order, or `None` while proposals are submitted directly.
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

/// Whether a quorum has acknowledged a request that the leader sent `within` this time, or the group has a single
/// voter.
fn is_fresh<Rt: AsyncRuntime>(metrics: &RaftMetrics<MemberTypes<Rt>>, within: Duration) -> bool {
    let answered = metrics.last_quorum_acked.as_ref();
    answered.is_some_and(|at| at.elapsed() < within)
        || metrics.membership_config.membership().voter_ids().count() == 1
}

/// Queues a message for openraft's core without waiting. The queue is large; if it is full, the message is dropped and
/// its callback is notified. Skipped once the core is shutting down: the send would join the core task, and cancelling
/// that join makes later openraft calls panic.
pub(super) fn send<Rt: AsyncRuntime>(raft: &Raft<MemberTypes<Rt>, Machine>, message: impl Future) {
    if raft.metrics().borrow_watched().running_state.is_ok() {
        let _sent = tokio::task::unconstrained(message).now_or_never();
    }
}

impl<Rt: AsyncRuntime> Proposer<Rt> {
    pub(super) fn new(raft: Raft<MemberTypes<Rt>, Machine>, reporter: Arc<Reporter>) -> Arc<Self> {
        Arc::new(Self {
            raft,
            reporter,
            held: Mutex::new(None),
        })
    }

    /// Submits or defers `proposal`, without blocking.
    pub(super) fn propose(self: &Arc<Self>, proposal: Proposal) {
        let mut held = self.held.lock();
        if let Some(held) = held.as_mut() {
            held.push(proposal);
            return;
        }
        if self.is_heard(WRITE_LEASE) {
            self.write(proposal);
            return;
        }
        *held = Some(vec![proposal]);
        drop(held);
        drop(Rt::spawn(Arc::clone(self).wake()));
    }

    /// Defers new proposals until [`Self::release`]. Returns `false` if they are already being deferred.
    pub(super) fn hold(&self) -> bool {
        let mut held = self.held.lock();
        let is_free = held.is_none();
        held.get_or_insert_default();
        is_free
    }

    /// Submits the deferred proposals.
    pub(super) fn release(&self) {
        let mut held = self.held.lock();
        for proposal in held.take().into_iter().flatten() {
            self.write(proposal);
        }
    }

    /// Whether [`has_quorum_ack`] holds, or this member is not the leader and needs no acknowledgement.
    fn is_heard(&self, within: Duration) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        !metrics.state.is_leader() || is_fresh(&metrics, within)
    }

    /// Whether this member leads in `term`, and held the lease `ago`. Always `false` while proposals are deferred,
    /// because a leadership transfer defers them and ends the lease early.
    pub(super) fn had_lease(&self, term: u64, ago: Duration) -> bool {
        let is_held = self.held.lock().is_some();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state.is_leader() && metrics.current_term == term;
        !is_held && leads && is_fresh(&metrics, READ_LEASE.saturating_add(ago))
    }

    /// Sends up to `attempts` heartbeats, until a quorum has acknowledged a request that was sent no earlier than
    /// `within` before this call.
    async fn await_quorum(&self, within: Duration, tries: usize) {
        let start = Rt::Instant::now();
        let is_heard = || self.is_heard(within + start.elapsed());
        let mut metrics = self.raft.metrics();
        for _ in 0..tries {
            if is_heard() {
                break;
            }
            send(&self.raft, self.raft.trigger().heartbeat());
            let heard = async { while !is_heard() && metrics.changed().await.is_ok() {} };
            let _late = Rt::timeout(AGAIN, heard).await;
        }
    }

    pub(super) async fn renew_read_lease(&self) {
        self.await_quorum(READ_LEASE, READ_TRIES).await;
    }

    /// Obtains a recent acknowledgement from a quorum, without which openraft accepts no proposal.
    pub(super) async fn rouse(&self) {
        self.await_quorum(WRITE_LEASE, WRITE_TRIES).await;
    }

    /// Submits the deferred proposals once a quorum has responded, or the attempts are exhausted.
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
        send(&self.raft, write.responder(Answer::new(told)).into_future());
    }
}
