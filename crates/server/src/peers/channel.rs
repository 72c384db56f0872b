//! An open raft channel and its read loop. Both servers send calls, replies and heartbeats on it, regardless of which
//! one dialled.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use natterjack_raft::member::{ServerId, Way};
use tokio::sync::Semaphore;
use tokio::task::unconstrained;
use tokio::time::{MissedTickBehavior, interval};
use tonic::Streaming;

use super::frames::{Frame, Hello, Item};
use super::pieces::Assembly;
use super::round_trips::Echo;
use super::session::Session;
use super::{BEAT, Peers};
use crate::spawn::{LONG_BYTES, aside};

/// Time without a frame after which a control channel is closed, unless the election timeout is longer.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long a channel within the cluster outlives the last route to its server. Routes reconnect sooner than this after
/// a reload.
const WITHOUT_ROUTE_MAX: Duration = Duration::from_secs(10);
/// Memory budget for the incoming calls that one channel is handling. A larger call takes the whole budget.
const CALLS_KIB: usize = 160 << 10;
/// Minimum charge of a call against [`CALL_BUDGET_KIB`], which bounds the number of small calls.
const CALL_KIB_MIN: usize = 16;

/// A channel on which both servers have exchanged their `Hello`. It carries this server's calls until it is dropped.
pub(super) struct Channel {
    peers: Arc<Peers>,
    peer: ServerId,
    incarnation: u64,
    /// Id of the other server, if it is in this cluster and so must also have a route.
    routed: Option<String>,
    way: Way,
    session: Arc<Session>,
    frames: Streaming<Frame>,
    pieces: Assembly,
    echo: Echo,
    room: Arc<Semaphore>,
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.session.end();
        self.peers.sessions.lock().remove(self.peer, &self.session);
        self.peers.directory.lock().left(self.peer, self.incarnation);
        self.peers.changed.notify_waiters();
    }
}

impl Channel {
    /// Registers a channel to the server of `hello`, which must have been checked against its login.
    pub(super) fn register(
        peers: &Arc<Peers>,
        hello: &Hello,
        way: Way,
        session: Session,
        frames: Streaming<Frame>,
    ) -> Result<Self, String> {
        let peer = peers.greeted(hello)?;
        let session = Arc::new(session);
        peers.sessions.lock().insert(peer, hello, way, &session);
        Ok(Self {
            peers: Arc::clone(peers),
            peer,
            incarnation: hello.incarnation,
            routed: (hello.cluster == peers.own.cluster).then(|| hello.server_id.clone()),
            way,
            session,
            frames,
            pieces: Assembly::default(),
            echo: Echo::default(),
            room: Arc::new(Semaphore::new(CALLS_KIB)),
        })
    }

    /// Handles incoming frames until the channel closes. A control channel also sends the heartbeats.
    pub(super) async fn run(mut self) {
        let mut beats = interval(BEAT);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut leads = self.peers.leads.subscribe();
        let (mut received_at, mut routed_at) = (Instant::now(), Instant::now());
        let is_control = self.way == Way::Quick;
        let silence_max = SILENCE_MAX.max(self.peers.own.election_timeout);
        let mut count = 0_u32;
        loop {
            tokio::select! {
                frame = self.frames.message() => {
                    received_at = Instant::now();
                    let Ok(Some(frame)) = frame else { return };
                    let bytes = self.pieces.bytes() + frame.item.as_ref().map_or(0, Item::body_len);
                    if let Err(error) = aside(bytes >= LONG_BYTES, || self.receive(frame)) {
                        return tracing::warn!("Closing a raft channel: {error}");
                    }
                }
                _ = beats.tick() => {
                    if self.has_route() {
                        routed_at = Instant::now();
                    }
                    let is_silent = is_control && received_at.elapsed() > silence_max;
                    if is_silent || self.session.has_ended() || routed_at.elapsed() > WITHOUT_ROUTE_MAX {
                        return;
                    }
                    if is_control {
                        // Include the groups that this server leads once a second.
                        self.send_beat(count.is_multiple_of(4));
                        count = count.wrapping_add(1);
                    }
                }
                Ok(()) = leads.changed(), if is_control => {
                    self.send_beat(true);
                }
            }
        }
    }

    fn send_beat(&self, with_leads: bool) {
        let mut beat = self.peers.beat(with_leads);
        self.echo.stamp(&mut beat, self.peers.now());
        self.session.say(Item::Beat(beat));
    }

    /// Whether the other server has a route, or needs none.
    fn has_route(&self) -> bool {
        let needed = self.routed.as_ref().zip(self.peers.cluster.as_ref());
        needed.is_none_or(|(id, cluster)| cluster.has_route_to(id))
    }

    fn receive(&mut self, frame: Frame) -> io::Result<()> {
        let Frame { n, item } = frame;
        let Some(item) = item else { return Ok(()) };
        match self.pieces.push(item)? {
            Some(Item::Answer(body)) => self.session.answered(n, Ok(body)),
            Some(Item::Failed(text)) => self.session.answered(n, Err(io::Error::other(text))),
            Some(Item::Beat(beat)) => {
                self.echo.receive(&beat, self.peers.now());
                self.peers.heard(self.peer, self.incarnation, beat);
            }
            Some(call @ (Item::Raft(_) | Item::Ask(_))) => self.answer(n, call),
            Some(Item::Hello(_) | Item::Piece(_)) | None => {}
        }
        Ok(())
    }

    /// Handles call number `n` in a separate task.
    fn answer(&self, n: u64, call: Item) {
        let kib = (call.body_len() / 1024 + 1).clamp(CALL_KIB_MIN, CALLS_KIB);
        let kib = u32::try_from(kib).unwrap_or(u32::MAX);
        let Ok(taken) = Arc::clone(&self.room).try_acquire_many_owned(kib) else {
            return self.session.refuse(n, "the server is busy");
        };
        let (peers, from, session) = (Arc::clone(&self.peers), self.peer, Arc::clone(&self.session));
        let is_ordered = matches!(call, Item::Raft(_));
        let mut answer = async move { peers.answer(from, call).await }.boxed();
        // Poll once here, so that entries reach the member in arrival order. Their replies then wait for the disk.
        let first = is_ordered.then(|| unconstrained(&mut answer).now_or_never());
        tokio::spawn(async move {
            let answer = match first.flatten() {
                Some(answer) => answer,
                None => answer.await,
            };
            session.reply(n, answer).await;
            drop(taken);
        });
    }
}
