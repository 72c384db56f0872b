//! Graceful handover of streams and consumers, which loses no request and repeats no delivery.
//!
//! A stream's leader hands over in these steps:
//!
//! 1. The successor commits the deliveries of the consumers that it serves.
//! 2. The leader pauses deliveries and withdraws its interest from the routes, so that the clients' servers defer new
//!    messages.
//! 3. It handles the messages that are still in transit, unsubscribes, and waits until all its proposals are committed.
//! 4. It sends its open fast batches to the followers, and transfers the raft leadership.
//!
//! When a consumer moves, its old server drains first. The stream's leader collects the pulls and acks that arrive
//! during the move, and replays them on the new server.
//!
//! Every wait has a timeout. A crash at any step is handled as an ordinary loss of the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use natterjack_cluster::assignment::servers_of;
use natterjack_cluster::leadership::successors;
use natterjack_cluster::rpc::{MetaMembers, Voters, await_leader};
use natterjack_jetstream::consumer::WaitingPulls;
use natterjack_jsapi::ApiError;
use natterjack_jsapi::stream::Placement;
use natterjack_raft::member::ServerId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::group::MetaGroup;
use super::requests;
use crate::clock;
use crate::jetstream::services;
use crate::jetstream::stream::Stream;
use crate::jetstream::stream_task::{ServedBy, StreamTask};
use crate::peers::Peer;

/// Time for an interest change to take effect on other servers, in addition to a round trip.
const INTEREST_DELAY: Duration = Duration::from_millis(30);
/// Timeout for one step of a handover.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a successor to adopt waiting pulls, including its election.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Deliveries resume after this time even if the handover never completes.
const PAUSE_NS: u64 = 3_000_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Bytes in a JSON request, encoded as Base64.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Encoded(String);

impl Encoded {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self(STANDARD.encode(bytes))
    }

    /// Decodes the bytes. Malformed Base64 yields no bytes.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        STANDARD.decode(&self.0).unwrap_or_default()
    }
}

/// A pull or an ack that arrived while its consumer was moving.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MissedRequest {
    /// `None` for a pull.
    pub(crate) ack_subject: Option<Encoded>,
    pub(crate) reply: Option<Encoded>,
    pub(crate) body: Encoded,
}

/// A handover request to another peer of a stream. The reply is `Some(true)` if the peer carried it out. Earlier
/// versions reject these requests, and the sender then continues without them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum HandoverRequest {
    /// Store these copies of waiting pulls, by consumer.
    Copies(Vec<(u32, Encoded)>),
    /// Adopt these pulls if you serve the consumer.
    Offer { consumer: u32, pulls: Encoded },
    /// Pause the consumer's deliveries, and wait until its changes are committed.
    Drain { consumer: u32 },
    /// Handle these requests if you serve the consumer.
    Replay {
        consumer: u32,
        missed: Vec<MissedRequest>,
    },
    /// Continue these fast batches if you become the leader.
    FastBatches(Encoded),
    /// To the stream's leader: take back the consumers of the sender, which is stopping.
    Recall,
}

/// Polls `is_done` for at most [`STEP_TIMEOUT`]. Returns `false` on timeout.
async fn wait_until<F: Future<Output = bool>>(mut is_done: impl FnMut() -> F) -> bool {
    let polling = async {
        while !is_done().await {
            clock::pause(POLL_INTERVAL).await;
        }
    };
    timeout(STEP_TIMEOUT, polling).await.is_ok()
}

/// Ids of the consumers that the follower `server` serves, for a stream that this server leads.
async fn consumers_at(stream: &Stream, server: ServerId) -> Vec<u32> {
    let ids = stream.ask(move |task| {
        let away = task.group.consumers().away();
        away.filter(|(_, at)| *at == server).map(|(id, _)| id).collect()
    });
    ids.await.unwrap_or_default()
}

/// Pauses the deliveries of a stream's locally served consumers until it is dropped.
struct Pause {
    stream: Arc<Stream>,
    until_ns: u64,
}

impl Pause {
    fn begin(stream: &Arc<Stream>) -> Self {
        let (stream, until_ns) = (Arc::clone(stream), clock::mono() + PAUSE_NS);
        stream.call(move |task| Self::apply(task, until_ns));
        Self { stream, until_ns }
    }

    fn apply(task: &mut StreamTask, until_ns: u64) {
        let (consumers, now) = (task.group.consumers(), clock::now());
        for id in consumers.ids().collect::<Vec<_>>() {
            consumers.pause_deliveries(id, until_ns, now);
        }
    }

    /// Waits until all of this server's proposals for the stream are committed.
    async fn drain(&self) {
        let until_ns = self.until_ns;
        let is_drained = move |task: &mut StreamTask| {
            Self::apply(task, until_ns);
            task.group.is_drained()
        };
        wait_until(|| async { self.stream.ask(is_drained).await != Some(false) }).await;
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        let until_ns = self.until_ns;
        self.stream.call(move |task| {
            let (consumers, now) = (task.group.consumers(), clock::now());
            for id in consumers.ids().collect::<Vec<_>>() {
                consumers.resume_deliveries(id, until_ns, now);
            }
        });
    }
}

/// Restores the subscriptions for this server's role when a handover ends, successfully or not.
struct Resubscribe<'a>(&'a Stream);

impl Drop for Resubscribe<'_> {
    fn drop(&mut self) {
        self.0.is_draining.store(false, Ordering::Release);
        self.0.call(|task| task.listen());
    }
}

impl MetaGroup {
    /// Drains `stream` and transfers its leadership to one of `peers`.
    ///
    /// # Errors
    /// As for [`Self::hand_over`]. This server then remains the leader.
    pub(crate) async fn hand_over_stream(
        &self,
        stream: &Arc<Stream>,
        peers: &[Peer],
        placement: Option<&Placement>,
    ) -> Result<(), ApiError> {
        let _only_handover = stream.handover.lock().await;
        let Some(member) = stream.member().filter(|_| stream.serves()) else {
            return Ok(());
        };
        let voters = member.status().members.all();
        let Some(&next) = successors(peers, self.peers.me(), &voters, placement)?.first() else {
            return self.hand_over_to(&member, peers, placement).await;
        };
        self.drain_successor(stream, next).await;
        let (pause, _resubscribe) = (Pause::begin(stream), Resubscribe(stream));
        stream
            .ask(|task| services::withdraw(&task.stream, &task.wire.lane.account))
            .await;
        let round_trip = self.ask(next, &MetaMembers);
        let _late = timeout(STEP_TIMEOUT, round_trip).await;
        clock::pause(INTEREST_DELAY).await;
        stream.is_draining.store(true, Ordering::Release);
        stream.ask(|task| task.listen()).await;
        pause.drain().await;
        self.share_fast_batches(stream).await;
        self.hand_over_to(&member, peers, placement).await?;
        wait_until(|| async { !stream.serves() }).await;
        Ok(())
    }

    /// Sends the open fast batches to the followers. The successor needs them before it receives its first message.
    async fn share_fast_batches(&self, stream: &Stream) {
        let batches = stream.ask(|task| task.group.fast_batches()).await.flatten();
        if let Some((batches, group)) = batches.zip(self.held.group_of(stream)) {
            self.request_all(group, HandoverRequest::FastBatches(Encoded::new(&batches)))
                .await;
        }
    }

    /// Asks `successor` to commit the deliveries of the consumers that it serves. Once elected, it restores them from
    /// the log.
    async fn drain_successor(&self, stream: &Stream, next: ServerId) {
        let Some(group) = self.held.group_of(stream) else {
            return;
        };
        let served = consumers_at(stream, next).await.into_iter();
        join_all(served.map(|consumer| self.request(next, group, HandoverRequest::Drain { consumer }))).await;
    }

    /// Waits up to `limit` until `stream` has a leader.
    pub(crate) async fn await_stream_leader(&self, stream: &Stream, limit: Duration) {
        let group = self.held.group_of(stream);
        let assigned = group.and_then(|group| self.read(|registry| registry.group(group).cloned()));
        if let Some(assigned) = assigned {
            let group = assigned.group;
            await_leader(self, &assigned, &Voters { group }, limit).await;
        }
    }

    /// Moves consumer `id` of a stream that this server leads to `successor`, and waits until that server serves it.
    pub(crate) async fn move_consumer(&self, stream: &Arc<Stream>, id: u32, next: ServerId) {
        let Some(group) = self.held.group_of(stream) else {
            return;
        };
        let current = stream.ask(move |task| {
            task.collect_missed(id);
            task.served_by(id)
        });
        let current = match current.await {
            Some(ServedBy::Server(server)) => Some(server),
            _ => None,
        };
        if let Some(server) = current {
            self.request(server, group, HandoverRequest::Drain { consumer: id })
                .await;
        }
        let is_begun = stream.ask(move |task| {
            task.collect_missed(id);
            task.hand_over(id, next)
        });
        if let (Some(false), Some(server)) = (is_begun.await, current) {
            let question = requests::YieldConsumer {
                group,
                consumer: id,
                to: next,
            };
            // As in nats-server, a successful step-down does not guarantee a different leader.
            let _unanswered = self.ask(server, &question).await;
        }
        let replay = |missed| self.request(next, group, HandoverRequest::Replay { consumer: id, missed });
        wait_until(|| replay(Vec::new())).await;
        clock::pause(INTEREST_DELAY).await;
        if let Some(missed) = stream.ask(move |task| task.take_missed(id)).await {
            replay(missed).await;
        }
    }

    /// Asks the leader of `stream` to take back the consumers that this follower serves.
    pub(super) async fn return_consumers(&self, group: u64, stream: &Stream) {
        if stream.ask(|task| task.group.serves_as_follower()).await == Some(true)
            && let Some(leader) = stream.replicas().leader
        {
            self.request(leader, group, HandoverRequest::Recall).await;
        }
    }

    /// Waits until the pulls that waited on this server have been adopted by successors, or ended.
    pub(super) async fn await_pull_offers(stream: &Stream) {
        stream.ask(StreamTask::offer_pulls).await;
        while stream.pull_offers.load(Ordering::Acquire) > 0 {
            clock::pause(POLL_INTERVAL).await;
        }
    }

    /// Sends copies of waiting pulls to the other peers of a stream.
    pub(crate) async fn share_pulls(&self, group: u64, copies: Vec<(u32, Encoded)>) {
        self.request_all(group, HandoverRequest::Copies(copies)).await;
    }

    /// Offers `pulls` to all peers until one of them serves their consumer. Returns whether a peer adopted them in
    /// time.
    pub(crate) async fn offer_pulls(&self, group: u64, consumer: u32, pulls: &WaitingPulls) -> bool {
        let Some(assigned) = self.read(|registry| registry.group(group).cloned()) else {
            return false;
        };
        let pulls = Encoded::new(&pulls.encode(clock::now()));
        let request = HandoverRequest::Offer { consumer, pulls };
        let question = requests::Handover { group, request };
        let taken = await_leader(self, &assigned, &question, OFFER_TIMEOUT);
        taken.await.is_some()
    }

    /// Sends `request` to all other peers of a stream.
    async fn request_all(&self, group: u64, request: HandoverRequest) {
        let assigned = self.read(|registry| registry.group(group).cloned());
        let servers = assigned.map(|a| servers_of(self, &a)).into_iter().flatten();
        let others = servers.filter(|id| *id != self.peers.me());
        join_all(others.map(|id| self.request(id, group, request.clone()))).await;
    }

    /// Sends `request` to `server`, and returns whether it was carried out in time.
    async fn request(&self, server: ServerId, group: u64, request: HandoverRequest) -> bool {
        let question = requests::Handover { group, request };
        let answer = timeout(STEP_TIMEOUT, self.ask(server, &question)).await;
        answer.is_ok_and(|answer| answer == Some(Some(true)))
    }

    /// Handles a handover request from server `from` about stream `group`.
    pub(super) async fn on_handover(
        &self,
        from: ServerId,
        group: u64,
        request: HandoverRequest,
    ) -> Option<bool> {
        let stream = self.held.get(group)?.stream;
        match request {
            HandoverRequest::Copies(copies) => stream.call(move |task| task.keep_pull_copies(from, &copies)),
            HandoverRequest::Offer { consumer, pulls } => {
                return stream
                    .ask(move |task| task.adopt_pulls(from, consumer, &pulls))
                    .await?;
            }
            HandoverRequest::Replay { consumer, missed } => {
                return stream
                    .ask(move |task| task.replay_missed(consumer, &missed))
                    .await?;
            }
            HandoverRequest::Drain { consumer } => {
                // A report covers all consumers served here, so all of them pause until the last report is committed.
                let pause = Pause::begin(&stream);
                pause.drain().await;
                let until_ns = pause.until_ns + 1;
                stream.call(move |task| {
                    let consumers = task.group.consumers();
                    consumers.pause_deliveries(consumer, until_ns, clock::now());
                });
            }
            HandoverRequest::FastBatches(batches) => {
                stream
                    .ask(move |task| task.fast_batches = batches.bytes())
                    .await?;
            }
            HandoverRequest::Recall => {
                let recalled = consumers_at(&stream, from).await.into_iter();
                join_all(recalled.map(|id| self.move_consumer(&stream, id, self.peers.me()))).await;
            }
        }
        Some(true)
    }
}
