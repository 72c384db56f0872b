//! An open raft channel and its read loop. Both servers send calls, replies and heartbeats on it, regardless of which
//! one dialled.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use natterjack_net::spawn::{BLOCKING_BYTES_MIN, run_blocking};
use natterjack_raft::member::{Channel, ServerId};
use tokio::sync::Semaphore;
use tokio::task::unconstrained;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::Streaming;

use super::frames::{Frame, Hello, Item};
use super::pieces::Reassembly;
use super::round_trips::Echo;
use super::session::Session;
use super::{HEARTBEAT_INTERVAL, Peers};
use crate::error::HelloError;

/// Time without a frame after which a control channel is closed, unless the election timeout is longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval at which frames are recorded as a sign of life, which takes locks.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(50);
/// How long a channel within the cluster outlives the last route to its server. Routes reconnect sooner than this after
/// a reload.
const NO_ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Memory budget for the incoming calls that one channel is handling. A larger call takes the whole budget.
const CALL_BUDGET_KIB: usize = 160 << 10;
/// Minimum charge of a call against [`CALL_BUDGET_KIB`], which bounds the number of small calls.
const CALL_KIB_MIN: usize = 16;

/// What became of an incoming frame.
enum Received {
    Accepted,
    /// It is the last frame of a call that exceeds [`CALL_BUDGET_KIB`] and must be refused.
    OverBudget,
}

/// A channel on which both servers have exchanged their `Hello`. It carries this server's calls until it is dropped.
pub(super) struct RaftChannel {
    peers: Arc<Peers>,
    peer: ServerId,
    incarnation: u64,
    /// Id of the other server, if it is in this cluster and so must also have a route.
    route_server_id: Option<String>,
    kind: Channel,
    session: Arc<Session>,
    frames: Streaming<Frame>,
    reassembly: Reassembly,
    echo: Echo,
    call_budget: Arc<Semaphore>,
}

impl Drop for RaftChannel {
    fn drop(&mut self) {
        self.session.close();
        self.peers.sessions.lock().remove(self.peer, &self.session);
        self.peers
            .directory
            .lock()
            .on_channel_closed(self.peer, self.incarnation);
        self.peers.changed.notify_waiters();
    }
}

impl RaftChannel {
    /// Registers a channel to the server of `hello`, which must have been checked against its login.
    pub(super) fn register(
        peers: &Arc<Peers>,
        hello: &Hello,
        kind: Channel,
        session: Session,
        frames: Streaming<Frame>,
    ) -> Result<Self, HelloError> {
        let peer = peers.on_hello(hello)?;
        let session = Arc::new(session);
        peers
            .sessions
            .lock()
            .insert(peer, hello.incarnation, kind, &session);
        Ok(Self {
            peers: Arc::clone(peers),
            peer,
            incarnation: hello.incarnation,
            route_server_id: (hello.cluster == peers.local.cluster).then(|| hello.server_id.clone()),
            kind,
            session,
            frames,
            reassembly: Reassembly::default(),
            echo: Echo::default(),
            call_budget: Arc::new(Semaphore::new(CALL_BUDGET_KIB)),
        })
    }

    /// Handles incoming frames until the channel closes. A control channel also sends the heartbeats.
    pub(super) async fn run(mut self) {
        let mut heartbeats = interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut led_groups = self.peers.led_groups.subscribe();
        let (mut recorded_at, mut routed_at) = (Instant::now(), Instant::now());
        let mut received_at = self.peers.now();
        let is_control = self.kind == Channel::Quick;
        let idle_timeout = IDLE_TIMEOUT.max(self.peers.local.election_timeout);
        let mut count = 0_u32;
        loop {
            tokio::select! {
                frame = self.frames.message() => {
                    let Ok(Some(frame)) = frame else { return };
                    if is_control && recorded_at.elapsed() >= LIVENESS_INTERVAL {
                        (recorded_at, received_at) = (Instant::now(), self.peers.now());
                        self.peers.directory.lock().on_frame(self.peer, self.incarnation, received_at);
                    }
                    let bytes = self.reassembly.bytes() + frame.item.as_ref().map_or(0, Item::body_len);
                    let call_id = frame.call_id;
                    let handled = match run_blocking(bytes >= BLOCKING_BYTES_MIN, || self.receive(frame)) {
                        Ok(Received::OverBudget) => refuse(&self.session, call_id).await,
                        received => received.map(drop),
                    };
                    if let Err(error) = handled {
                        return tracing::warn!("Closing a raft channel: {error}");
                    }
                }
                _ = heartbeats.tick() => {
                    if self.has_route() {
                        routed_at = Instant::now();
                    }
                    let is_idle = is_control && self.peers.now().saturating_sub(received_at) > idle_timeout;
                    if is_idle || self.session.is_closed() || routed_at.elapsed() > NO_ROUTE_TIMEOUT {
                        return;
                    }
                    if is_control {
                        // Include the groups that this server leads once a second.
                        self.send_heartbeat(count.is_multiple_of(4));
                        count = count.wrapping_add(1);
                    }
                }
                Ok(()) = led_groups.changed(), if is_control => {
                    self.send_heartbeat(true);
                }
            }
        }
    }

    fn send_heartbeat(&self, with_leads: bool) {
        let mut heartbeat = self.peers.heartbeat(with_leads);
        heartbeat.claims_receiver = self.peers.claims(self.peer);
        self.echo.stamp(&mut heartbeat, self.peers.uptime());
        self.session.try_send(Item::Heartbeat(heartbeat));
    }

    /// Whether the other server has a route, or needs none.
    fn has_route(&self) -> bool {
        let needed = self.route_server_id.as_ref().zip(self.peers.cluster.as_ref());
        needed.is_none_or(|(id, cluster)| cluster.has_route_to(id))
    }

    fn receive(&mut self, frame: Frame) -> io::Result<Received> {
        let Frame { call_id: n, item } = frame;
        let Some(item) = item else {
            return Ok(Received::Accepted);
        };
        match self.reassembly.push(item)? {
            Some(Item::Reply(body)) => self.session.on_reply(n, Ok(body)),
            Some(Item::Failed(text)) => self.session.on_reply(n, Err(io::Error::other(text))),
            Some(Item::Heartbeat(heartbeat)) => {
                self.echo.receive(&heartbeat, self.peers.uptime());
                let is_disk_full = heartbeat.disk_full;
                self.peers.on_heartbeat(self.peer, self.incarnation, heartbeat);
                if is_disk_full {
                    self.peers.update_full_disks();
                }
            }
            Some(call @ (Item::Raft(_) | Item::Request(_))) => return Ok(self.spawn_call(n, call)),
            Some(Item::Hello(_) | Item::Piece(_)) | None => {}
        }
        Ok(Received::Accepted)
    }

    /// Handles call number `n` in a separate task.
    fn spawn_call(&self, n: u64, call: Item) -> Received {
        let kib = (call.body_len() / 1024 + 1).clamp(CALL_KIB_MIN, CALL_BUDGET_KIB);
        let kib = u32::try_from(kib).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.call_budget).try_acquire_many_owned(kib) else {
            return Received::OverBudget;
        };
        let (peers, from, session) = (Arc::clone(&self.peers), self.peer, Arc::clone(&self.session));
        let is_raft = matches!(call, Item::Raft(_));
        let mut reply = async move { peers.handle_call(from, call).await }.boxed();
        // Poll once here, so that entries reach the member in arrival order. Their replies then wait for the disk.
        let first_poll = is_raft.then(|| unconstrained(&mut reply).now_or_never());
        let in_flight = session.count_call();
        let task = async move {
            let reply = match first_poll.flatten() {
                Some(reply) => reply,
                None => reply.await,
            };
            session.reply(n, reply).await;
            drop((permit, in_flight));
        };
        if is_raft {
            natterjack_runtime::spawn(task);
        } else {
            // Handlers of other RPCs can be slow. In the channel's own task they would delay raft messages.
            tokio::spawn(task);
        }
        Received::Accepted
    }
}

/// Refuses a call that is over the budget. Waits for room to send that, since the caller of an unanswered call is
/// stuck until its timeout. Fails if there is none for [`IDLE_TIMEOUT`], so that two busy servers cannot deadlock.
async fn refuse(session: &Session, call_id: u64) -> io::Result<()> {
    let refusal = session.reply(call_id, Err(io::Error::other("the server is busy")));
    let sent = timeout(IDLE_TIMEOUT, refusal).await;
    sent.map_err(|_| io::Error::other("the other server does not read its replies"))
}
