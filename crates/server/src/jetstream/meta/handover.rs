//! Orderly handovers of streams and consumers, which lose no request and repeat no delivery.
//!
//! A stream's leader pauses deliveries and withdraws its interest from the routes, so that the clients' servers defer new
//! messages. It handles those still on their way, unsubscribes, commits everything, and only then transfers the leadership.
//! Each wait is bounded; a crash in between is an ordinary loss of the leader.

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

/// Time for a change of interest to take effect on other servers, beyond a round trip.
const INTEREST_DELAY: Duration = Duration::from_millis(30);
/// Longest wait for one step of a handover.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for a successor to take waiting pulls; it includes the election.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest pause of deliveries, should a handover never end, nanoseconds.
const PAUSE_NS: u64 = 3_000_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Bytes in a JSON request, as Base64.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Encoded(String);

impl Encoded {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self(STANDARD.encode(bytes))
    }

    /// The bytes; none if they are malformed.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        STANDARD.decode(&self.0).unwrap_or_default()
    }
}

/// A pull or an ack that arrived while its consumer moved.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MissedRequest {
    /// `None` for a pull.
    pub(crate) ack_subject: Option<Encoded>,
    pub(crate) reply: Option<Encoded>,
    pub(crate) body: Encoded,
}

/// A request to another replica of a stream. Its answer is `Some(true)` if it was carried out. Servers of earlier versions
/// refuse it, and the sender goes on without them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum HandoverRequest {
    /// Keep these copies of waiting pulls, by consumer.
    Copies(Vec<(u32, Encoded)>),
    /// Continue these pulls if you serve the consumer.
    Offer { consumer: u32, pulls: Encoded },
    /// Stop delivering for the consumer, and have its changes logged.
    Drain { consumer: u32 },
    /// Handle these requests if you serve the consumer.
    Replay {
        consumer: u32,
        missed: Vec<MissedRequest>,
    },
    /// Continue these fast batches if you become the leader.
    FastBatches(Encoded),
    /// As the stream's leader, take back the consumers of the sender, which stops.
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

/// The consumers that follower `server` serves for a stream that is led from here.
async fn consumers_at(stream: &Stream, server: ServerId) -> Vec<u32> {
    let ids = stream.ask(move |task| {
        let away = task.group.consumers().away();
        away.filter(|(_, at)| *at == server).map(|(id, _)| id).collect()
    });
    ids.await.unwrap_or_default()
}

/// Pauses the deliveries of all consumers that this server serves for a stream, until it is dropped.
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

    /// Waits until all that this server has decided is committed.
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

/// Subscribes according to the server's role again when a handover ends, however it does.
struct Resubscribe<'a>(&'a Stream);

impl Drop for Resubscribe<'_> {
    fn drop(&mut self) {
        self.0.is_draining.store(false, Ordering::Release);
        self.0.call(|task| task.listen());
    }
}

impl MetaGroup {
    /// Hands the leadership of `stream` to one of `peers`, after finishing what is in flight.
    ///
    /// # Errors
    /// As [`Self::hand_over`]; this server then serves on.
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

    /// Sends the open fast batches to the other replicas. The successor needs them before its first message.
    async fn share_fast_batches(&self, stream: &Stream) {
        let batches = stream.ask(|task| task.group.fast_batches()).await.flatten();
        if let Some((batches, group)) = batches.zip(self.held.group_of(stream)) {
            self.request_all(group, HandoverRequest::FastBatches(Encoded::new(&batches)))
                .await;
        }
    }

    /// Asks the successor `next` to log the deliveries of the consumers that it serves: once elected, it restores them from the log.
    async fn drain_successor(&self, stream: &Stream, next: ServerId) {
        let Some(group) = self.held.group_of(stream) else {
            return;
        };
        let served = consumers_at(stream, next).await.into_iter();
        join_all(served.map(|consumer| self.request(next, group, HandoverRequest::Drain { consumer }))).await;
    }

    /// Waits until some server serves `stream` as its leader.
    pub(crate) async fn await_stream_leader(&self, stream: &Stream, limit: Duration) {
        let group = self.held.group_of(stream);
        let assigned = group.and_then(|group| self.read(|registry| registry.group(group).cloned()));
        if let Some(assigned) = assigned {
            let group = assigned.group;
            await_leader(self, &assigned, &Voters { group }, limit).await;
        }
    }

    /// Moves consumer `id` of a stream that is led from here to server `next`, and waits until that serves it.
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
            // As on nats-server, success does not promise another leader.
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

    /// Waits until successors have the pulls that waited at this server.
    pub(super) async fn await_pull_offers(stream: &Stream) {
        stream.ask(StreamTask::offer_pulls).await;
        while stream.pull_offers.load(Ordering::Acquire) > 0 {
            clock::pause(POLL_INTERVAL).await;
        }
    }

    /// Sends copies of waiting pulls to the other replicas of a stream.
    pub(crate) async fn share_pulls(&self, group: u64, copies: Vec<(u32, Encoded)>) {
        self.request_all(group, HandoverRequest::Copies(copies)).await;
    }

    /// Offers `pulls` to all replicas until one serves their consumer. Returns whether one took them in time.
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

    /// Sends `request` to the other replicas of a stream.
    async fn request_all(&self, group: u64, request: HandoverRequest) {
        let assigned = self.read(|registry| registry.group(group).cloned());
        let servers = assigned.map(|a| servers_of(self, &a)).into_iter().flatten();
        let others = servers.filter(|id| *id != self.peers.me());
        join_all(others.map(|id| self.request(id, group, request.clone()))).await;
    }

    /// Returns whether `server` carried out `request` in time.
    async fn request(&self, server: ServerId, group: u64, request: HandoverRequest) -> bool {
        let question = requests::Handover { group, request };
        let answer = timeout(STEP_TIMEOUT, self.ask(server, &question)).await;
        answer.is_ok_and(|answer| answer == Some(Some(true)))
    }

    /// Answers a request of server `from` about the stream of `group`.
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
                // Reports cover all consumers of this server, so the others pause until the last one is logged.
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
