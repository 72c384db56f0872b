//! The transport between JetStream servers. It carries raft RPCs and other requests, tracks which servers are online,
//! and schedules the heartbeats and elections of all local raft groups. It knows nothing about the groups' contents.
//!
//! ```text
//!   Member ─▶ PeerTransport ─▶ Session ─▶ tonic, on its own route or gateway connection ─▶ RaftChannel ─▶ Member
//!   route's INFO ─▶ Directory ◀─ Heartbeat, four times a second ─▶ scheduler ─▶ Member::act
//! ```
//!
//! Each server dials a control channel and a bulk channel to every other server, and all raft groups share them.
//! Liveness is tracked per server, not per group: a heartbeat on the control channel lists the groups that its sender
//! leads.
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

mod calls;
mod channel;
mod clocks;
mod cluster_id;
mod connect;
mod directory;
mod error;
mod frames;
mod heartbeat_requests;
mod hooks;
mod pieces;
mod rescue;
mod round_trips;
mod scheduler;
mod session;
mod sessions;
pub(crate) mod tunnel;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_broker::broker::Broker;
use natterjack_broker::link::TooOld;
use natterjack_broker::link::leaf::extension::Extension;
use natterjack_broker::link::raft_channel::Path;
use natterjack_broker::link::route::{self, Cluster};
pub use natterjack_cluster::Peer;
use natterjack_net::listen::{self, Listener};
use natterjack_net::platform::platform;
use natterjack_net::spawn::spawn_critical;
use natterjack_raft::member::{Channel, Elections, Members, ServerId, server_id};
use natterjack_runtime::{ServerRuntime, colocate};
use natterjack_store::disk::HugePages;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::AbortHandle;

use crate::error::HelloError;
pub use crate::error::StartError;
use connect::dial;
use directory::Directory;
use frames::{Heartbeat, Hello};
use round_trips::LinkState;
use scheduler::{Registration, ScheduleState};
use sessions::Sessions;

/// A raft member on this server.
pub type Member = natterjack_raft::Member<ServerRuntime>;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of calls that one raft group handles concurrently.
const GROUP_CALLS_MAX: usize = 16;
/// The protocol level that this version supports.
const PROTOCOL_LEVEL: u32 = natterjack_cluster::LEVEL_RESTORES;

/// Marks an account as having lost a hub on this server, until it is dropped.
#[derive(Debug)]
pub(crate) struct LostHubGuard {
    peers: Arc<Peers>,
    account: String,
}

impl Drop for LostHubGuard {
    fn drop(&mut self) {
        let mut lost = self.peers.lost_hubs.lock();
        if let Some(at) = lost.iter().position(|account| *account == self.account) {
            lost.swap_remove(at);
        }
    }
}

/// Selects the handler of a request between servers. The numbers are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Topic {
    /// An RPC of the control plane, or about a stream or consumer.
    Meta = 1,
    /// A chunk of an archive, for the leader of the stream being restored.
    Restore = 2,
    /// A request for snapshot data that the sender lacks.
    Snapshot = 4,
    /// A follower's report on the consumers that it serves, for the stream's leader.
    ConsumerReport = 5,
    /// A summary of a consumer's own raft group, for the stream's leader.
    GroupSummary = 6,
}

/// A request to the handler of a topic on another server.
#[derive(Debug, Clone)]
pub struct PeerRequest {
    pub topic: Topic,
    /// Opaque to the transport. Up to 8 MiB, and so is the reply.
    pub body: Bytes,
}

/// Handles the requests of one [`Topic`]. Its arguments are the sender's id and the body.
pub type Handler = Box<dyn Fn(ServerId, Bytes) -> BoxFuture<'static, io::Result<Bytes>> + Send + Sync>;

/// This server's identity and settings.
#[derive(Debug, Clone, Default)]
struct LocalInfo {
    name: String,
    server_id: String,
    cluster: String,
    tags: Vec<String>,
    /// The configured host of the dedicated raft port.
    host: String,
    election_timeout: Duration,
}

/// This server's connections to the other JetStream servers, and what it knows about them.
pub struct Peers {
    local: LocalInfo,
    /// Needed to open channels with the handshake of a route or gateway.
    broker: Weak<Broker>,
    cluster: Option<Arc<Cluster>>,
    me: ServerId,
    incarnation: u64,
    cluster_id: AtomicU64,
    claims: Mutex<cluster_id::Claims>,
    clocks: Mutex<clocks::Clocks>,
    started: Instant,
    election_clock: Mutex<scheduler::election_clock::ElectionClock>,
    /// Address of the dedicated raft port. Without one, peers use the route and gateway ports.
    listen_address: Option<SocketAddr>,
    is_disk_full: AtomicBool,
    is_disk_hung: AtomicBool,
    /// Whether this server was removed from the cluster.
    is_removed: AtomicBool,
    /// Whether JetStream has stopped for lame duck mode.
    is_leaving: AtomicBool,
    /// Accounts that have lost their hub on this server, with one entry per hub.
    lost_hubs: Mutex<Vec<String>>,
    /// End of the current rescue, milliseconds since the start; 0 without a rescue.
    rescue_until_ms: AtomicU64,
    /// Servers for which a call found no channel. The directory lacks those that went offline before this server
    /// started.
    unreachable: Mutex<BTreeSet<ServerId>>,
    lost: ArcSwap<BTreeSet<ServerId>>,
    /// Servers with a full disk, including this one.
    full_disks: ArcSwap<BTreeSet<ServerId>>,
    link: Mutex<LinkState>,
    directory: Mutex<Directory>,
    sessions: Mutex<Sessions>,
    tunnels: Mutex<tunnel::Tunnels>,
    groups: Mutex<scheduler::Registrations>,
    handlers: Mutex<HashMap<u64, Arc<Handler>>>,
    /// The groups that this server leads.
    led_groups: watch::Sender<Arc<[u64]>>,
    tasks: Mutex<Vec<AbortHandle>>,
    /// Wakes the dialling tasks when a server is discovered or a channel closes.
    changed: Notify,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers")
            .field("own", &self.local)
            .finish_non_exhaustive()
    }
}

/// Sends the raft RPCs of one group to its other members.
#[derive(Debug, Clone)]
pub struct PeerTransport {
    peers: Arc<Peers>,
    group: u64,
}

/// Keeps a member registered for calls and elections until it is dropped.
#[derive(Debug)]
pub struct RegistrationGuard {
    peers: Arc<Peers>,
    registration: Arc<Registration>,
}

/// Starts the peer transport if this server belongs to a cluster or extends a hub. Must be called before JetStream
/// starts.
///
/// # Errors
/// The server has no name, or the listener cannot bind.
pub fn start(broker: &Arc<Broker>) -> Result<Option<Arc<Peers>>, StartError> {
    if broker.extends_hub() && broker.options.server_name.is_empty() {
        return Err(StartError::NoServerName);
    }
    let mut local = LocalInfo {
        name: broker.name.clone(),
        server_id: broker.id.clone(),
        // A hub treats a leaf node without a cluster as a cluster with the server's name.
        cluster: broker.name.clone(),
        tags: broker.options.tags.clone(),
        ..LocalInfo::default()
    };
    let mut listener = None;
    match broker.cluster.get() {
        Some(cluster) => {
            let address = cluster.options.raft_address();
            listener = address
                .map(|(host, port)| bind_peer_port(host, port))
                .transpose()?;
            local.cluster = cluster.name();
            local.host.clone_from(&cluster.options.raft_host);
            local.election_timeout = Duration::from_nanos(cluster.options.election_timeout_ns);
        }
        None if !broker.extends_hub() => return Ok(None),
        None => {}
    }
    disable_huge_pages();
    let listen_address = listener.as_ref().map(|listener| listener.address);
    let peers = Peers::start(local, listen_address, Some(broker));
    tunnel::start(broker, &peers);
    let _already_set = broker.peers.set(Arc::clone(&peers) as _);
    if let Some((listener, cluster)) = listener.zip(broker.cluster.get()) {
        tokio::spawn(route::accept(Arc::clone(broker), Arc::clone(cluster), listener));
    }
    Ok(Some(peers))
}

/// Disables transparent huge pages for this process. Each raft group reserves much more memory than it uses, and with 2
/// MiB pages a thousand groups take 2 GiB.
fn disable_huge_pages() {
    if HugePages::of_system() == HugePages::Always
        && let Err(error) = platform().disable_huge_pages()
    {
        natterjack_net::debug!("Cannot disable transparent huge pages: {error}");
    }
}

fn bind_peer_port(host: &str, port: i32) -> Result<Listener, StartError> {
    let listener =
        listen::bind("JetStream peer", host, port).map_err(|error| StartError::Listen { port, error })?;
    let address = listener.address;
    tracing::info!("Listening for JetStream peers on {address}");
    Ok(listener)
}

impl Peers {
    fn start(
        local: LocalInfo,
        listen_address: Option<SocketAddr>,
        broker: Option<&Arc<Broker>>,
    ) -> Arc<Self> {
        let peers = Arc::new(Self {
            me: server_id(&local.name),
            directory: Mutex::new(Directory::new(local.election_timeout)),
            local,
            broker: broker.map(Arc::downgrade).unwrap_or_default(),
            cluster: broker.and_then(|broker| broker.cluster.get().cloned()),
            incarnation: rand::random::<u64>().max(1),
            cluster_id: AtomicU64::default(),
            claims: Mutex::default(),
            clocks: Mutex::default(),
            started: Instant::now(),
            election_clock: Mutex::default(),
            listen_address,
            is_disk_full: AtomicBool::new(false),
            is_disk_hung: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            lost_hubs: Mutex::default(),
            rescue_until_ms: AtomicU64::new(0),
            unreachable: Mutex::default(),
            lost: ArcSwap::default(),
            full_disks: ArcSwap::default(),
            link: Mutex::default(),
            sessions: Mutex::default(),
            tunnels: Mutex::default(),
            groups: Mutex::default(),
            handlers: Mutex::default(),
            led_groups: watch::Sender::new(Arc::default()),
            tasks: Mutex::default(),
            changed: Notify::new(),
        });
        peers.spawn(scheduler::run(Arc::clone(&peers)));
        peers
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = spawn_critical("A JetStream peer task", task);
        self.tasks.lock().push(task.abort_handle());
    }

    /// Makes the other servers treat this one as offline, starting with its next heartbeat.
    pub fn announce_leaving(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Closes all channels, and drops all members and request handlers, as the end of the process would.
    pub fn shut_down(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
        self.sessions.lock().close_all();
        *self.groups.lock() = scheduler::Registrations::default();
        let handlers = std::mem::take(&mut *self.handlers.lock());
        drop(handlers);
    }

    /// This server's raft id.
    pub const fn me(&self) -> ServerId {
        self.me
    }

    pub fn cluster_name(&self) -> &str {
        &self.local.cluster
    }

    /// This server and all servers seen since the start, sorted by id.
    pub fn all(&self) -> Vec<Peer> {
        let me = Peer {
            id: self.me,
            name: self.local.name.clone(),
            cluster: self.local.cluster.clone(),
            tags: self.local.tags.clone(),
            is_online: true,
            last_seen: Duration::ZERO,
            has_jetstream: !self.is_removed(),
            should_not_lead: self.should_not_lead(),
            lost_hubs: self.lost_hubs(),
            level: PROTOCOL_LEVEL,
            is_observer: self.extension_is(Extension::may_extend),
        };
        let mut all: Vec<_> = self.directory.lock().peers(self.now()).collect();
        all.push(me);
        all.sort_unstable_by_key(|peer| peer.id);
        all
    }

    /// Whether `server`, which may be this one, is online.
    pub fn is_online(&self, server: ServerId) -> bool {
        server == self.me || self.directory.lock().is_online(server, self.now())
    }

    /// Whether another `server` is online and, according to its heartbeats, leads `group`.
    pub fn claims_lead(&self, server: ServerId, group: u64) -> bool {
        self.directory.lock().claims_lead(server, group, self.now())
    }

    /// Announces that this server was removed from the cluster, so that no leader adds it again before it restarts.
    /// Returns `true` the first time.
    pub fn set_removed(&self) -> bool {
        !self.is_removed.swap(true, Ordering::Relaxed)
    }

    /// Whether this server was removed from the cluster since its start.
    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Announces whether this server's disk is full, and whether it hangs.
    pub fn set_disk_state(&self, is_full: bool, is_hung: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
        self.is_disk_hung.store(is_hung, Ordering::Relaxed);
    }

    /// Announces a full disk without waiting for the next heartbeat. Until leaders know of it, their messages use up the
    /// space that is reserved for deletions.
    pub fn report_full_disk(&self) {
        if !self.is_disk_full.swap(true, Ordering::Relaxed) {
            self.update_full_disks();
            // Makes every control channel send a heartbeat.
            self.led_groups.send_modify(|_| {});
        }
    }

    /// Whether this server's disk is full or hangs.
    pub fn cannot_write(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed) || self.is_disk_hung.load(Ordering::Relaxed)
    }

    /// Whether this server should hand over its leaderships because of its disk or a slow link.
    pub fn should_not_lead(&self) -> bool {
        self.cannot_write() || self.link.lock().is_slow
    }

    /// Round trip to the nearest server of the cluster.
    pub fn round_trip(&self) -> Duration {
        self.link.lock().best.unwrap_or_default()
    }

    /// Compares this server's round trips with those of the other servers, and logs when its link becomes slow or
    /// recovers.
    fn check_link(&self) {
        let others = self.directory.lock().round_trips(&self.local.cluster);
        let mut link = self.link.lock();
        match (link.update(&others, self.now()), link.is_slow) {
            (true, true) => tracing::warn!(
                "JetStream round trips from this server take {} ms, far longer than between the others: handing leadership over",
                link.best.unwrap_or_default().as_millis()
            ),
            (true, false) => {
                tracing::info!("JetStream round trips from this server are no longer slower than the others'")
            }
            (false, _) => {}
        }
    }

    /// Accounts that have lost their hub on this server.
    pub fn lost_hubs(&self) -> BTreeSet<String> {
        self.lost_hubs.lock().iter().cloned().collect()
    }

    fn update_full_disks(&self) {
        let mut full: BTreeSet<ServerId> = self.directory.lock().full_disks(self.now()).collect();
        full.extend(self.is_disk_full.load(Ordering::Relaxed).then_some(self.me));
        if **self.full_disks.load() != full {
            self.full_disks.store(Arc::new(full));
        }
    }

    pub fn has_full_disk(&self, server: ServerId) -> bool {
        self.full_disks.load().contains(&server)
    }

    /// Whether a group cannot commit without voters whose disks are full.
    pub fn lacks_space(&self, members: impl FnOnce() -> Members) -> bool {
        let full = self.full_disks.load();
        if full.is_empty() {
            return false;
        }
        let members = members();
        full.iter().any(|id| members.is_voter(*id)) && {
            let online = self.online_servers();
            !members.has_quorum(|id| online.contains(&id) && !full.contains(&id))
        }
    }

    /// Records the `paths` to server `name`, and starts dialling it or wakes the dialling tasks.
    pub(crate) fn add_paths(self: &Arc<Self>, name: &str, paths: Vec<Path>) {
        if *name == *self.local.name {
            return;
        }
        let Some(id) = self.directory.lock().add_paths(name, paths) else {
            return self.changed.notify_waiters();
        };
        for kind in [Channel::Quick, Channel::Bulk] {
            self.spawn(colocate(dial::reconnect_loop(Arc::clone(self), id, kind)));
        }
    }

    /// Creates the raft transport of `group`.
    pub fn transport(self: &Arc<Self>, group: u64) -> PeerTransport {
        PeerTransport {
            peers: Arc::clone(self),
            group,
        }
    }

    /// Registers `member` to receive the calls for `group` and to take part in elections, until the guard is dropped.
    /// It starts no election before `delay` has passed.
    pub fn register(self: &Arc<Self>, group: u64, member: Arc<Member>, delay: Duration) -> RegistrationGuard {
        let registration = Arc::new(Registration {
            group,
            campaigns_from: self.now() + delay,
            member,
            state: Mutex::new(ScheduleState::new(
                Elections::new(self.me, group).with_timeout(self.local.election_timeout),
            )),
            call_permits: Semaphore::new(GROUP_CALLS_MAX),
        });
        self.groups.lock().insert(group, Arc::clone(&registration));
        RegistrationGuard {
            peers: Arc::clone(self),
            registration,
        }
    }

    /// Real time since the transport started.
    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// The same by the [`scheduler::election_clock`], which leaves out this server's stalls.
    fn now(&self) -> Duration {
        self.election_clock.lock().now(self.uptime())
    }

    fn registrations(&self) -> Vec<Arc<Registration>> {
        self.groups.lock().all()
    }

    fn hello(&self) -> Hello {
        Hello {
            cluster: self.local.cluster.clone(),
            server_id: self.local.server_id.clone(),
            incarnation: self.incarnation,
            level: PROTOCOL_LEVEL,
            name: self.local.name.clone(),
            tags: self.local.tags.clone(),
            is_observer: self.extension_is(Extension::is_extending),
        }
    }

    fn extension_is(&self, test: fn(&Extension) -> bool) -> bool {
        let broker = self.broker.upgrade();
        broker.is_some_and(|broker| broker.leafnodes.get().is_some_and(|leafs| test(&leafs.extension)))
    }

    /// Builds a heartbeat. With `with_leads` it lists the groups that this server leads.
    fn heartbeat(&self, with_leads: bool) -> Heartbeat {
        let link = self.link.lock();
        Heartbeat {
            best_round_trip_ms: round_trips::to_wire(link.best),
            has_slow_link: link.is_slow,
            cluster_id: self.cluster_id(),
            wall_ns: natterjack_net::clock::wall().0,
            disk_full: self.is_disk_full.load(Ordering::Relaxed),
            disk_hangs: self.is_disk_hung.load(Ordering::Relaxed),
            is_off: self.is_removed(),
            is_leaving: self.is_leaving.load(Ordering::Relaxed),
            has_leads: with_leads,
            leads: if with_leads {
                self.led_groups.borrow().to_vec()
            } else {
                Vec::new()
            },
            lost_hubs: self.lost_hubs().into_iter().collect(),
            ..Heartbeat::default()
        }
    }

    fn on_heartbeat(&self, from: ServerId, incarnation: u64, heartbeat: Heartbeat) {
        self.check_cluster_id(from, &heartbeat);
        self.check_clock(from, &heartbeat);
        let round_trip = round_trips::measure(&heartbeat, self.uptime());
        self.directory
            .lock()
            .on_heartbeat(from, incarnation, heartbeat, self.now());
        self.directory
            .lock()
            .set_round_trip(from, incarnation, round_trip);
    }

    /// Records a new channel to the server of `hello`. Fails if that server is too old, or another one has its name.
    fn on_hello(&self, hello: &Hello) -> Result<ServerId, HelloError> {
        if hello.level < natterjack_cluster::LEVEL_MIN {
            return Err(HelloError::TooOld(TooOld(hello.name.clone())));
        }
        if hello.name == self.local.name {
            return Err(HelloError::DuplicateName(hello.name.clone()));
        }
        self.directory.lock().on_hello(hello, self.now())
    }
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.peers
            .groups
            .lock()
            .remove(self.registration.group, &self.registration);
    }
}

#[cfg(test)]
mod tests;
