//! Passes proposals to openraft, which refuses them if no quorum has answered the leader for a while. So proposals to a
//! group that was quiet for long wait for such an answer.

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

/// Time after a request that a quorum has answered for which the leader may read: less than the lease, since clocks drift
/// and openraft may date a request too late.
const READ_LEASE: Duration = Duration::from_millis(LEASE_MS * 2 / 3);
/// The same for proposals: less than openraft's limit, which might be reached before the proposal arrives.
const WRITE_LEASE: Duration = Duration::from_millis(ANSWER_TIMEOUT_MS * 2 / 3);
/// Delay before a leader without an answer asks again.
const AGAIN: Duration = Duration::from_millis(100);
/// Attempts of one renewal of the read lease.
const READ_TRIES: usize = 6;
/// Attempts after which openraft gets the proposals, and refuses them.
const WRITE_TRIES: usize = 40;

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

/// Whether a quorum has answered a request that a leader sent `within` this time, or it needs no other member.
fn is_fresh<Rt: AsyncRuntime>(metrics: &RaftMetrics<MemberTypes<Rt>>, within: Duration) -> bool {
    let answered = metrics.last_quorum_acked.as_ref();
    answered.is_some_and(|at| at.elapsed() < within)
        || metrics.membership_config.membership().voter_ids().count() == 1
}

/// Puts a message into the core's queue, which has ample room. If it is full the message is dropped, and its callback
/// learns that. Skipped once the core is shutting down: the send would join the core task, and cancelling that join makes
/// later openraft calls panic.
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

    /// Never waits.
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

    /// Whether the member [is fresh](is_fresh), or does not lead and needs no answer.
    fn is_heard(&self, within: Duration) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        !metrics.state.is_leader() || is_fresh(&metrics, within)
    }

    /// Whether the member leads in `term`, and no other can have been elected until `ago`. A transfer of the leadership
    /// holds proposals, and ends the lease early.
    pub(super) fn had_lease(&self, term: u64, ago: Duration) -> bool {
        let is_held = self.held.lock().is_some();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state.is_leader() && metrics.current_term == term;
        !is_held && leads && is_fresh(&metrics, READ_LEASE.saturating_add(ago))
    }

    /// Sends up to `tries` heartbeats, until a quorum has answered a request from `within` before this call, or later.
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

    /// Requests an answer of the others, without which openraft accepts no proposal.
    pub(super) async fn rouse(&self) {
        self.await_quorum(WRITE_LEASE, WRITE_TRIES).await;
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
        send(&self.raft, write.responder(Answer::new(told)).into_future());
    }
}
