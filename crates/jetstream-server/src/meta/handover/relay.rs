//! Carries a stream's published messages across a handover: each is stored once, and in its publisher's order.
//!
//! 1. The leader joins a new [relay](natterjack_broker::router::relay), and tells the other voters to expect it. Once
//!    the other servers know of the relay, the leader holds what it receives, and drops its plain subscriptions.
//! 2. The voter that is elected joins the relay instead of subscribing plainly, and holds messages too. As the newest
//!    member it gets all further ones.
//! 3. When nothing is on its way to the old leader any more, that leaves the relay and sends its messages.
//! 4. The new leader publishes those, then its own, and subscribes plainly.
//!
//! If the old leader keeps or regains the leadership, it publishes its messages itself. If it fails, the new leader
//! continues without them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use natterjack_broker::account::Account;
use natterjack_broker::router::relay::Scope;
use natterjack_broker::router::sub::Sub;
use natterjack_cluster::LEVEL_READS;
use natterjack_peers::Peer;
use natterjack_raft::member::ServerId;
use natterjack_stream_task::HandoverStep;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{Base64Bytes, HandoverRequest, INTEREST_DELAY, POLL_INTERVAL, STEP_TIMEOUT, wait_until};
use crate::meta::requests;
use crate::reconcile::node::ClusterNode;
use crate::stream::{Stream, subscriptions};

/// How long the old leader holds messages while the stream has no leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the stream's task to give up or store its messages.
const TASK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the new leader stays in the relay while it stores the held messages.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an interest change to take effect in other clusters, in addition to two round trips.
const REMOTE_INTEREST_DELAY: Duration = Duration::from_millis(250);
/// Interval at which a voter asks whether the relay that it expects is still open.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Size of the parts in which held messages are sent.
const PART_BYTES: usize = 1 << 20;
/// Most bytes that a leader accepts from its predecessor, whose open batches and backlog are limited to less.
const RECEIVED_BYTES_MAX: usize = 512 << 20;

/// A request about one relay.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum RelayStep {
    /// Join the relay if you are elected.
    Expect,
    /// To the old leader: whether it may still send messages.
    IsOpen,
    /// To the new leader: reply once the other servers know that you have joined.
    AwaitJoined,
    /// The next part of the old leader's messages.
    Part(Base64Bytes),
    /// All parts have been sent.
    End,
}

/// The relays that a replica takes part in.
#[derive(Debug, Default)]
pub(crate) struct Relays {
    /// The name of the one that it has opened as the leader.
    own: Option<String>,
    expected: Option<Expected>,
}

/// Another server's relay.
#[derive(Debug)]
struct Expected {
    name: String,
    /// The messages that have come from that server.
    received: Vec<u8>,
}

impl Relays {
    /// The relay through which this server receives the stream's messages if it leads.
    pub(crate) fn expected(&self) -> Option<&str> {
        self.expected.as_ref().map(|expected| &*expected.name)
    }

    /// Whether this server may hold messages that no other has.
    pub(crate) const fn is_open(&self) -> bool {
        self.own.is_some()
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.own.is_none() && self.expected.is_none()
    }
}

/// One server's view of a relay.
#[derive(Clone)]
struct Relay {
    node: Arc<ClusterNode>,
    stream: Arc<Stream>,
    group: u64,
    name: String,
}

/// The old leader's side of a relay. When it is dropped, a task finds the leader and gives it the held messages.
pub(super) struct OpenRelay {
    is_transferring: oneshot::Sender<()>,
    closing: JoinHandle<()>,
}

impl OpenRelay {
    /// Opens a relay for a stream that this server leads. Returns `None` if the stream has no subjects, or a server is of
    /// an earlier version, which would choose among the members at random.
    pub(super) async fn open(node: &ClusterNode, stream: &Arc<Stream>) -> Option<Self> {
        let (voters, all) = (stream.raft_status().members.all(), node.peers.all());
        if stream.config().subjects.is_empty() || node.host.server_before(LEVEL_READS).is_some() {
            return None;
        }
        let voters: Vec<&Peer> = all.iter().filter(|peer| voters.contains(&peer.id)).collect();
        let scope = scope_of(&voters);
        let relay = Relay::new(node, stream, scope.new_relay())?;
        let account = Arc::clone(&node.local_replicas.get(relay.group)?.account.account);
        let others = voters
            .iter()
            .filter(|peer| peer.is_online && peer.id != node.peers.me());
        let others: Vec<ServerId> = others.map(|peer| peer.id).collect();
        let delay = match scope {
            Scope::Cluster => INTEREST_DELAY,
            Scope::SuperCluster | Scope::Any => REMOTE_INTEREST_DELAY + relay.round_trip(&others).await * 2,
        };

        stream.relays.lock().own = Some(relay.name.clone());
        let subs = subscriptions::ingest_subs(stream, Some(&relay.name));
        for sub in &subs {
            account.subscribe(sub);
        }
        let (is_transferring, transfer) = oneshot::channel();
        let sender = Sender {
            relay: relay.clone(),
            account,
            subs,
            others: others.clone(),
            delay,
        };
        let open = Self {
            is_transferring,
            closing: tokio::spawn(sender.close_after(transfer)),
        };

        let expect = |id: &ServerId| timeout(STEP_TIMEOUT, relay.ask(*id, RelayStep::Expect));
        let mut is_known = pin!(join(
            join_all(others.iter().map(expect)),
            node.host.broker.sync_links()
        ));
        if timeout(STEP_TIMEOUT, &mut is_known).await.is_err() {
            // A link with a backlog is read faster while nothing is stored.
            stream.ask(HandoverStep::Hold).await;
            is_known.await;
        }
        if scope != Scope::Cluster {
            sleep(delay).await;
        }
        stream.ask(HandoverStep::Hold).await;
        Some(open)
    }

    /// Waits until the stream's leader has the held messages.
    pub(super) async fn close(self) {
        drop(self.is_transferring);
        let _panicked = self.closing.await;
    }
}

fn scope_of(voters: &[&Peer]) -> Scope {
    let is_one_cluster = voters.chunk_by(|one, next| one.cluster == next.cluster).count() == 1;
    match (is_one_cluster, voters.iter().any(|peer| peer.is_observer)) {
        (true, _) => Scope::Cluster,
        (false, false) => Scope::SuperCluster,
        (false, true) => Scope::Any,
    }
}

/// Closes the old leader's side of a relay.
struct Sender {
    relay: Relay,
    account: Arc<Account>,
    subs: Vec<Arc<Sub>>,
    /// The other voters.
    others: Vec<ServerId>,
    /// Time for an interest change to reach the servers that this one has no link to.
    delay: Duration,
}

impl Sender {
    async fn close_after(self, transfer: oneshot::Receiver<()>) {
        let _dropped = transfer.await;
        let Relay { node, stream, .. } = &self.relay;
        match timeout(ELECTION_TIMEOUT, self.await_leader())
            .await
            .ok()
            .flatten()
        {
            Some(leader) if leader == node.peers.me() => {
                stream.send(HandoverStep::Release(Vec::new()));
                let _timed_out = timeout(TASK_TIMEOUT, self.relay.await_backlog()).await;
                self.account.unsubscribe_all(&self.subs);
            }
            leader => self.pass_on(leader).await,
        }
        stream.relays.lock().own = None;
    }

    /// Returns this server if it leads, or the leader that has joined the relay. `None` if none will.
    async fn await_leader(&self) -> Option<ServerId> {
        let Relay { node, stream, .. } = &self.relay;
        while self.others.iter().any(|id| node.peers.is_online(*id)) {
            let status = stream.raft_status();
            if status.leads && stream.is_leader() {
                return Some(node.peers.me());
            }
            if let Some(leader) = status.leader.filter(|id| *id != node.peers.me())
                && let Some(has_joined) = self.relay.ask(leader, RelayStep::AwaitJoined).await
            {
                // Another leader has subscribed plainly, and may have some of the held messages already.
                return has_joined.then_some(leader);
            }
            sleep(POLL_INTERVAL).await;
        }
        (stream.raft_status().leads && stream.is_leader()).then(|| node.peers.me())
    }

    /// Leaves the relay, and sends the held messages to `leader`.
    async fn pass_on(&self, leader: Option<ServerId>) {
        let Relay { node, stream, .. } = &self.relay;
        sleep(self.delay).await;
        // nats-server chooses among the members at random until it sees only one.
        for sub in &self.subs {
            self.account.withdraw_from_all(sub);
        }
        node.host.broker.sync_links().await;
        sleep(self.delay).await;
        self.account.unsubscribe_all(&self.subs);
        let held = timeout(TASK_TIMEOUT, stream.ask(HandoverStep::TakeHeld)).await;
        let held = held.ok().flatten().unwrap_or_default();
        let is_sent = match leader {
            Some(leader) => self.send(leader, &held).await,
            None => false,
        };
        if !is_sent && !held.is_empty() {
            tracing::warn!(
                "Stream '{} > {}' may have missed messages: no leader took those that arrived during its handover",
                stream.account,
                stream.name
            );
        }
    }

    async fn send(&self, leader: ServerId, held: &[u8]) -> bool {
        for part in held.chunks(PART_BYTES) {
            let part = RelayStep::Part(Base64Bytes::new(part));
            if self.relay.ask(leader, part).await != Some(true) {
                return false;
            }
        }
        self.relay.ask(leader, RelayStep::End).await == Some(true)
    }
}

/// Handles the request of server `from` about the relay `name`.
pub(super) async fn on_request(
    node: &ClusterNode,
    stream: &Arc<Stream>,
    from: ServerId,
    name: String,
    step: RelayStep,
) -> Option<bool> {
    let relay = Relay::new(node, stream, name)?;
    match step {
        // The sender has been deposed, and this server has subscribed plainly.
        RelayStep::Expect if stream.is_leader() => Some(false),
        RelayStep::Expect => relay.expect(from).await,
        RelayStep::IsOpen => Some(stream.relays.lock().own.as_ref() == Some(&relay.name)),
        RelayStep::AwaitJoined => relay.await_joined().await,
        RelayStep::Part(part) => Some(relay.receive(&part.bytes())),
        RelayStep::End => Some(relay.end() && stream.is_leader()),
    }
}

impl Relay {
    fn new(node: &ClusterNode, stream: &Arc<Stream>, name: String) -> Option<Self> {
        Some(Self {
            node: Arc::clone(node.jetstream().ok()?.cluster_node()?),
            stream: Arc::clone(stream),
            group: node.local_replicas.group_of(stream)?,
            name,
        })
    }

    async fn ask(&self, server: ServerId, step: RelayStep) -> Option<bool> {
        let (group, name) = (self.group, self.name.clone());
        let request = HandoverRequest::Relay { name, step };
        let message = requests::Handover { group, request };
        self.node.send_request(server, &message).await.flatten()
    }

    /// The longest round trip to one of `servers`.
    async fn round_trip(&self, servers: &[ServerId]) -> Duration {
        let started = tokio::time::Instant::now();
        let asked = join_all(servers.iter().map(|id| self.ask(*id, RelayStep::IsOpen)));
        let _timed_out = timeout(STEP_TIMEOUT, asked).await;
        started.elapsed()
    }

    fn is_expected(&self) -> bool {
        self.stream.relays.lock().expected() == Some(&self.name)
    }

    async fn expect(self, leader: ServerId) -> Option<bool> {
        let is_holding = {
            // The request is queued under the lock, so that the end of an earlier relay cannot overtake it.
            let mut relays = self.stream.relays.lock();
            let (name, received) = (self.name.clone(), Vec::new());
            relays.expected = Some(Expected { name, received });
            self.stream.ask_now(HandoverStep::Hold)
        };
        tokio::spawn(self.watch(leader));
        Some(is_holding.await.is_ok())
    }

    /// Ends the relay here when `leader` has closed it or is offline.
    async fn watch(self, leader: ServerId) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.is_expected() {
                return;
            }
            let is_open = timeout(STEP_TIMEOUT, self.ask(leader, RelayStep::IsOpen)).await;
            // A server that replies without an answer has closed its replica.
            if !is_open.map_or_else(|_| self.node.peers.is_online(leader), |reply| reply == Some(true)) {
                self.end();
                return;
            }
        }
    }

    async fn await_joined(&self) -> Option<bool> {
        wait_until(|| async { self.stream.is_leader() })
            .await
            .then_some(())?;
        self.update_subscriptions().await?;
        self.node.host.broker.sync_links().await;
        Some(self.is_expected())
    }

    fn receive(&self, part: &[u8]) -> bool {
        let mut relays = self.stream.relays.lock();
        let expected = relays.expected.as_mut().filter(|expected| {
            expected.name == self.name && expected.received.len() + part.len() <= RECEIVED_BYTES_MAX
        });
        expected
            .map(|expected| expected.received.extend_from_slice(part))
            .is_some()
    }

    /// Stops holding messages, and returns whether the relay was still expected.
    fn end(self) -> bool {
        {
            let mut relays = self.stream.relays.lock();
            let Some(expected) = relays
                .expected
                .as_mut()
                .filter(|expected| expected.name == self.name)
            else {
                return false;
            };
            let received = std::mem::take(&mut expected.received);
            self.stream.send(HandoverStep::Release(received));
        }
        tokio::spawn(async move {
            let _timed_out = timeout(BACKLOG_TIMEOUT, self.await_backlog()).await;
            let mut relays = self.stream.relays.lock();
            relays.expected.take_if(|expected| expected.name == self.name);
            self.stream.send(HandoverStep::UpdateSubscriptions(None));
        });
        true
    }

    /// Waits until the stream has caught up with the released messages. The relay slows their publishers meanwhile.
    async fn await_backlog(&self) {
        // The first reply may come before the end of the round that counts them.
        for _ in 0..2 {
            self.update_subscriptions().await;
        }
        self.stream.backlog.wait().await;
    }

    async fn update_subscriptions(&self) -> Option<()> {
        self.stream
            .ask(|reply| HandoverStep::UpdateSubscriptions(Some(reply)))
            .await
    }
}
