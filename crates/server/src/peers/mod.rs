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

mod accept;
mod calls;
mod channel;
mod client;
mod cluster_id;
mod dial;
mod frames;
mod known;
pub(crate) mod legacy;
mod paths;
mod pieces;
mod rescue;
mod round_trips;
mod schedule;
mod session;
mod sessions;
pub(crate) mod tunnel;
pub(crate) mod upgrade;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_raft::Member;
use natterjack_raft::member::{Elections, Members, ServerId, Way, server_id};
use natterjack_store::disk::HugePages;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::AbortHandle;

use crate::jetstream::Host as _;
use crate::leaf::extension::Extension;
use crate::listen::{self, Listener};
use crate::route::{self, Cluster};
use crate::server::Server;
use crate::spawn::vital;
use frames::{Beat, Hello};
use known::Directory;
use round_trips::OwnLink;
use schedule::{Course, Seat};
use sessions::Sessions;

pub(crate) use natterjack_cluster::Peer;
pub(crate) use paths::Path;
pub(crate) use upgrade::Identity;

const BEAT: Duration = Duration::from_millis(250);
/// Timeout for opening a channel, which takes up to six round trips, a DNS lookup and a password check.
const GREETING_MAX: Duration = Duration::from_secs(15);
/// Maximum number of calls that one raft group handles concurrently.
const GROUP_CALLS_MAX: usize = 16;
/// The protocol level that this version supports.
const LEVEL: u32 = natterjack_cluster::LEVEL_RECOVERY;

/// Marks an account as having lost a hub on this server, until it is dropped.
#[derive(Debug)]
pub(crate) struct LostHub {
    peers: Arc<Peers>,
    account: String,
}

impl Drop for LostHub {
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
pub(crate) enum Topic {
    /// An RPC of the control plane, or about a stream or consumer.
    Meta = 1,
    /// A chunk of an archive, for the leader of the stream being restored.
    Stream = 2,
    /// A request for snapshot data that the sender lacks.
    Copy = 4,
    /// A follower's report on the consumers that it serves, for the stream's leader.
    Served = 5,
    /// A summary of a consumer's own raft group, for the stream's leader.
    Summary = 6,
}

/// A request to the handler of a topic on another server.
#[derive(Debug, Clone)]
pub(crate) struct Ask {
    pub(crate) topic: Topic,
    /// Opaque to the transport. Up to 8 MiB, and so is the reply.
    pub(crate) body: Bytes,
}

/// Handles the requests of one [`Topic`]. Its arguments are the sender's id and the body.
pub(crate) type Handler = Box<dyn Fn(ServerId, Bytes) -> BoxFuture<'static, io::Result<Bytes>> + Send + Sync>;

/// This server's identity and settings.
#[derive(Debug, Clone, Default)]
struct Own {
    name: String,
    server_id: String,
    cluster: String,
    tags: Vec<String>,
    /// The configured host of the dedicated raft port.
    host: String,
    election_timeout: Duration,
}

/// This server's connections to the other JetStream servers, and what it knows about them.
pub(crate) struct Peers {
    own: Own,
    /// Needed to open channels with the handshake of a route or gateway.
    server: Weak<Server>,
    cluster: Option<Arc<Cluster>>,
    me: ServerId,
    incarnation: u64,
    cluster_id: AtomicU64,
    started: Instant,
    /// Address of the dedicated raft port. Without one, peers use the route and gateway ports.
    listening: Option<SocketAddr>,
    is_disk_full: AtomicBool,
    is_disk_hung: AtomicBool,
    /// Whether this server was removed from the cluster.
    is_removed: AtomicBool,
    /// Whether JetStream has stopped for lame duck mode.
    is_leaving: AtomicBool,
    /// Accounts that have lost their hub on this server, with one entry per hub.
    lost_hubs: Mutex<Vec<String>>,
    /// End of the current rescue, milliseconds since the start; 0 without a rescue.
    rescue_until: AtomicU64,
    /// Servers for which a call found no channel. The directory lacks those that went offline before this server
    /// started.
    unreachable: Mutex<BTreeSet<ServerId>>,
    lost: ArcSwap<BTreeSet<ServerId>>,
    /// Servers with a full disk, including this one.
    full: ArcSwap<BTreeSet<ServerId>>,
    link: Mutex<OwnLink>,
    directory: Mutex<Directory>,
    sessions: Mutex<Sessions>,
    tunnels: Mutex<tunnel::Tunnels>,
    seats: Mutex<HashMap<u64, Arc<Seat>>>,
    handlers: Mutex<HashMap<u64, Arc<Handler>>>,
    /// The groups that this server leads.
    leads: watch::Sender<Arc<[u64]>>,
    tasks: Mutex<Vec<AbortHandle>>,
    /// Wakes the dialling tasks when a server is discovered or a channel closes.
    changed: Notify,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers")
            .field("own", &self.own)
            .finish_non_exhaustive()
    }
}

/// Sends the raft RPCs of one group to its other members.
#[derive(Debug, Clone)]
pub(crate) struct PeerTransport {
    peers: Arc<Peers>,
    group: u64,
}

/// Keeps a member registered for calls and elections until it is dropped.
#[derive(Debug)]
pub(crate) struct Hosted {
    peers: Arc<Peers>,
    seat: Arc<Seat>,
}

/// Starts the peer transport if this server belongs to a cluster or extends a hub. Must be called before JetStream
/// starts.
///
/// # Errors
/// A message for the log.
pub(crate) fn start(server: &Arc<Server>) -> Result<(), String> {
    if server.extends_hub() && server.options.server_name.is_empty() {
        return Err("jetstream cluster requires `server_name` to be set".into());
    }
    let mut own = Own {
        name: server.name.clone(),
        server_id: server.id.clone(),
        // A hub treats a leaf node without a cluster as a cluster with the server's name.
        cluster: server.name.clone(),
        tags: server.options.tags.clone(),
        ..Own::default()
    };
    let mut listener = None;
    match server.cluster.get() {
        Some(cluster) => {
            let address = cluster.options.raft_address();
            listener = address.map(|(host, port)| listen_for(host, port)).transpose()?;
            own.cluster = cluster.name();
            own.host.clone_from(&cluster.options.raft_host);
            own.election_timeout = Duration::from_nanos(cluster.options.election_timeout_ns);
        }
        None if !server.extends_hub() => return Ok(()),
        None => {}
    }
    take_small_pages();
    let listening = listener.as_ref().map(|listener| listener.address);
    let peers = Peers::start(own, listening, Some(server));
    tunnel::start(server, &peers);
    let _first = server.peers.set(peers);
    if let Some((listener, cluster)) = listener.zip(server.cluster.get()) {
        tokio::spawn(route::accept(Arc::clone(server), Arc::clone(cluster), listener));
    }
    Ok(())
}

/// Disables transparent huge pages for this process. Each raft group reserves much more memory than it uses, and with 2
/// MiB pages a thousand groups take 2 GiB.
fn take_small_pages() {
    #[cfg(target_os = "linux")]
    if HugePages::of_system() == HugePages::Always
        && let Err(error) = nix::sys::prctl::set_thp_disable(true)
    {
        tracing::debug!("Cannot disable transparent huge pages: {error}");
    }
}

fn listen_for(host: &str, port: i32) -> Result<Listener, String> {
    let listener = listen::bind("JetStream peer", host, port)
        .map_err(|e| format!("Error listening for JetStream peers on port: {port} - {e}"))?;
    let address = listener.address;
    tracing::info!("Listening for JetStream peers on {address}");
    Ok(listener)
}

impl Peers {
    fn start(own: Own, listening: Option<SocketAddr>, server: Option<&Arc<Server>>) -> Arc<Self> {
        let peers = Arc::new(Self {
            me: server_id(&own.name),
            directory: Mutex::new(Directory::new(own.election_timeout)),
            own,
            server: server.map(Arc::downgrade).unwrap_or_default(),
            cluster: server.and_then(|server| server.cluster.get().cloned()),
            incarnation: rand::random::<u64>().max(1),
            cluster_id: AtomicU64::default(),
            started: Instant::now(),
            listening,
            is_disk_full: AtomicBool::new(false),
            is_disk_hung: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            lost_hubs: Mutex::default(),
            rescue_until: AtomicU64::new(0),
            unreachable: Mutex::default(),
            lost: ArcSwap::default(),
            full: ArcSwap::default(),
            link: Mutex::default(),
            sessions: Mutex::default(),
            tunnels: Mutex::default(),
            seats: Mutex::default(),
            handlers: Mutex::default(),
            leads: watch::Sender::new(Arc::default()),
            tasks: Mutex::default(),
            changed: Notify::new(),
        });
        peers.spawn(schedule::run(Arc::clone(&peers)));
        peers
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = vital("A JetStream peer task", task);
        self.tasks.lock().push(task.abort_handle());
    }

    /// Makes the other servers treat this one as offline, starting with its next heartbeat.
    pub(crate) fn say_farewell(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Closes all channels and unregisters all members, to simulate the end of the process.
    #[cfg(test)]
    fn leave(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
        self.sessions.lock().end(|_| true);
        self.seats.lock().clear();
    }

    /// This server's raft id.
    pub(crate) const fn me(&self) -> ServerId {
        self.me
    }

    pub(crate) fn cluster_name(&self) -> &str {
        &self.own.cluster
    }

    /// This server and all servers seen since the start, sorted by id.
    pub(crate) fn all(&self) -> Vec<Peer> {
        let me = Peer {
            id: self.me,
            name: self.own.name.clone(),
            cluster: self.own.cluster.clone(),
            tags: self.own.tags.clone(),
            is_online: true,
            last_heard: Duration::ZERO,
            has_jetstream: !self.is_removed(),
            should_not_lead: self.should_not_lead(),
            lost_hubs: self.lost_hubs(),
            level: LEVEL,
            is_observer: self.extension_is(Extension::may_extend),
        };
        let mut all: Vec<_> = self.directory.lock().peers(self.now()).collect();
        all.push(me);
        all.sort_unstable_by_key(|peer| peer.id);
        all
    }

    /// Whether `server`, which may be this one, is online.
    pub(crate) fn is_online(&self, server: ServerId) -> bool {
        server == self.me || self.directory.lock().is_online(server, self.now())
    }

    /// Whether another `server` is online and, according to its heartbeats, leads `group`.
    pub(crate) fn claims_lead(&self, server: ServerId, group: u64) -> bool {
        self.directory.lock().claims_lead(server, group, self.now())
    }

    /// Announces that this server was removed from the cluster, so that no leader adds it again before it restarts.
    /// Returns `true` the first time.
    pub(crate) fn set_removed(&self) -> bool {
        !self.is_removed.swap(true, Ordering::Relaxed)
    }

    /// Whether this server was removed from the cluster since its start.
    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Announces whether this server's disk is full, and whether it hangs.
    pub(crate) fn set_disk(&self, is_full: bool, hangs: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
        self.is_disk_hung.store(hangs, Ordering::Relaxed);
    }

    /// Whether this server's disk is full or hangs.
    pub(crate) fn cannot_write(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed) || self.is_disk_hung.load(Ordering::Relaxed)
    }

    /// Whether this server should hand over its leaderships because of its disk or a slow link.
    pub(crate) fn should_not_lead(&self) -> bool {
        self.cannot_write() || self.link.lock().is_slow
    }

    /// Round trip to the nearest server of the cluster.
    pub(crate) fn round_trip(&self) -> Duration {
        self.link.lock().best.unwrap_or_default()
    }

    /// Compares this server's round trips with those of the other servers, and logs when its link becomes slow or
    /// recovers.
    fn check_link(&self) {
        let others = self.directory.lock().round_trips(&self.own.cluster);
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
    pub(crate) fn lost_hubs(&self) -> BTreeSet<String> {
        self.lost_hubs.lock().iter().cloned().collect()
    }

    /// Asks other servers to lead the streams of `account` until the guard is dropped.
    pub(crate) fn lose_hub(self: &Arc<Self>, account: &str) -> LostHub {
        self.lost_hubs.lock().push(account.to_owned());
        LostHub {
            peers: Arc::clone(self),
            account: account.to_owned(),
        }
    }

    fn look_for_space(&self) {
        let mut full: BTreeSet<ServerId> = self.directory.lock().full(self.now()).collect();
        full.extend(self.is_disk_full.load(Ordering::Relaxed).then_some(self.me));
        if **self.full.load() != full {
            self.full.store(Arc::new(full));
        }
    }

    /// Whether so many voters of a group have a full disk that it cannot commit.
    pub(crate) fn lacks_space(&self, members: impl FnOnce() -> Members) -> bool {
        let full = self.full.load();
        !full.is_empty() && {
            let members = members();
            let mut sets = members.voters.iter();
            sets.any(|set| set.intersection(&full).count() * 2 >= set.len())
        }
    }

    /// The address at which peers reach this server, given that routes or gateways reach it at `host` and `port`.
    pub(crate) fn advertised(&self, host: &str, port: u16) -> String {
        let Some(listening) = self.listening else {
            return listen::join(host, port);
        };
        let is_anywhere = self.own.host.is_empty() || listening.ip().is_unspecified();
        let host = if is_anywhere { host } else { &self.own.host };
        listen::join(host, listening.port())
    }

    /// The dedicated port that `cluster.raft` configures.
    pub(crate) fn own_port(&self) -> Option<u16> {
        self.listening.map(|address| address.port())
    }

    /// Records the `paths` to server `name`, and starts dialling it or wakes the dialling tasks.
    pub(crate) fn met(self: &Arc<Self>, name: &str, paths: Vec<Path>) {
        if *name == *self.own.name {
            return;
        }
        let Some(id) = self.directory.lock().met(name, paths) else {
            return self.changed.notify_waiters();
        };
        for way in [Way::Quick, Way::Bulk] {
            self.spawn(dial::keep(Arc::clone(self), id, way));
        }
    }

    /// Creates the raft transport of `group`.
    pub(crate) fn transport(self: &Arc<Self>, group: u64) -> PeerTransport {
        PeerTransport {
            peers: Arc::clone(self),
            group,
        }
    }

    /// Registers `member` to receive the calls for `group` and to take part in elections, until the guard is dropped.
    /// It starts no election before `delay` has passed.
    pub(crate) fn host(self: &Arc<Self>, group: u64, member: Arc<Member>, delay: Duration) -> Hosted {
        let seat = Arc::new(Seat {
            group,
            campaigns_from: self.now() + delay,
            member,
            course: Mutex::new(Course::new(
                Elections::new(self.me, group).with_timeout(self.own.election_timeout),
            )),
            room: Semaphore::new(GROUP_CALLS_MAX),
        });
        self.seats.lock().insert(group, Arc::clone(&seat));
        Hosted {
            peers: Arc::clone(self),
            seat,
        }
    }

    /// Time since the transport started.
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn seats(&self) -> Vec<Arc<Seat>> {
        self.seats.lock().values().cloned().collect()
    }

    fn hello(&self) -> Hello {
        Hello {
            cluster: self.own.cluster.clone(),
            server_id: self.own.server_id.clone(),
            incarnation: self.incarnation,
            level: LEVEL,
            name: self.own.name.clone(),
            tags: self.own.tags.clone(),
            is_observer: self.extension_is(Extension::is_extending),
        }
    }

    fn extension_is(&self, test: fn(&Extension) -> bool) -> bool {
        let server = self.server.upgrade();
        server.is_some_and(|server| server.leafnodes.get().is_some_and(|leafs| test(&leafs.extension)))
    }

    /// Builds a heartbeat. With `with_leads` it lists the groups that this server leads.
    fn beat(&self, tells: bool) -> Beat {
        let link = self.link.lock();
        Beat {
            best_round_trip_ms: round_trips::to_wire(link.best),
            has_slow_link: link.is_slow,
            cluster_id: self.cluster_id(),
            disk_full: self.is_disk_full.load(Ordering::Relaxed),
            disk_hangs: self.is_disk_hung.load(Ordering::Relaxed),
            is_off: self.is_removed(),
            is_leaving: self.is_leaving.load(Ordering::Relaxed),
            tells,
            leads: if tells {
                self.leads.borrow().to_vec()
            } else {
                Vec::new()
            },
            lost_hubs: self.lost_hubs().into_iter().collect(),
            ..Beat::default()
        }
    }

    fn heard(&self, from: ServerId, incarnation: u64, beat: Beat) {
        self.check_cluster_id(from, beat.cluster_id);
        self.directory.lock().beat(from, incarnation, beat, self.now());
    }

    /// Records a new channel to the server of `hello`. Fails if another server has that name.
    fn greeted(&self, hello: &Hello) -> Result<ServerId, String> {
        if hello.name == self.own.name {
            return Err(format!("another server is named {:?}", hello.name));
        }
        self.directory.lock().greeted(hello, self.now())
    }
}

impl Drop for Hosted {
    fn drop(&mut self) {
        let mut seats = self.peers.seats.lock();
        let is_ours = |seat: &Arc<Seat>| Arc::ptr_eq(seat, &self.seat);
        if seats.get(&self.seat.group).is_some_and(is_ours) {
            seats.remove(&self.seat.group);
        }
    }
}

#[cfg(test)]
mod tests;
