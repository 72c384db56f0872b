//! The directory of the other servers: their names, addresses, liveness, and the groups that they lead. It does no I/O,
//! and takes the time as an argument.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use natterjack_broker::link::raft_channel::Path;
use natterjack_raft::member::{Channel, Liveness, Members, ServerId, server_id};

use super::Peer;
use super::frames::{Heartbeat, Hello};
use super::round_trips::{self, RoundTrips};
use crate::connect::paths::Paths;
use crate::error::HelloError;

/// Time without a heartbeat after which a server counts as offline, unless `cluster.election_timeout` is longer.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long before that a silent server wakes the sleeping groups, whose members must then allow pre-votes.
const LATE_MARGIN: Duration = Duration::from_millis(400);
/// Maximum number of servers in the directory.
const SERVERS_MAX: usize = 1024;

/// What this server knows about another server.
#[derive(Debug, Default)]
struct PeerState {
    election_timeout: Duration,
    hello: Hello,
    /// Paths of the control and the bulk channel, which search independently. `None` until the server has been
    /// discovered.
    paths: Option<(Paths, Paths)>,
    last_seen: Option<Duration>,
    round_trip: Option<Duration>,
    is_stopped: bool,
    /// Whether the server has a different cluster id.
    is_foreign: bool,
    /// Number of open channels to the server's current incarnation.
    open_channels: usize,
    heartbeat: Heartbeat,
    led_groups: HashSet<u64>,
    /// The groups that have entered or left `led_groups`.
    changed_groups: HashSet<u64>,
}

impl PeerState {
    fn is_online(&self, now: Duration) -> bool {
        let is_available = !self.is_stopped && !self.is_foreign && !self.heartbeat.is_leaving;
        is_available && self.last_seen.is_some() && !self.is_silent(now)
    }

    fn is_silent(&self, now: Duration) -> bool {
        self.last_seen
            .is_some_and(|at| now.saturating_sub(at) > self.election_timeout.max(OFFLINE_TIMEOUT))
    }
}

/// All other servers, by id.
#[derive(Debug, Default)]
pub(super) struct Directory {
    servers: BTreeMap<ServerId, PeerState>,
    election_timeout: Duration,
}

impl Directory {
    pub(super) const fn new(election_timeout: Duration) -> Self {
        Self {
            servers: BTreeMap::new(),
            election_timeout,
        }
    }

    /// Returns the entry of `id`, and adds it unless the directory is full.
    fn entry(&mut self, id: ServerId) -> Option<&mut PeerState> {
        if !self.servers.contains_key(&id) && self.servers.len() >= SERVERS_MAX {
            return None;
        }
        let peer = self.servers.entry(id).or_default();
        peer.election_timeout = self.election_timeout;
        Some(peer)
    }

    /// Records the paths to server `name`. Returns its id if it had no paths before.
    pub(super) fn add_paths(&mut self, name: &str, paths: Vec<Path>) -> Option<ServerId> {
        let id = server_id(name);
        let peer = self.entry(id)?;
        if peer.hello.name.is_empty() {
            name.clone_into(&mut peer.hello.name);
        }
        let is_new = peer.paths.is_none();
        let (control, bulk) = peer.paths.get_or_insert_default();
        control.update(paths.clone());
        bulk.update(paths);
        is_new.then_some(id)
    }

    /// Whether `id` has sent a heartbeat recently, and is not known to have stopped.
    pub(super) fn is_online(&self, id: ServerId, now: Duration) -> bool {
        self.servers.get(&id).is_some_and(|peer| peer.is_online(now))
    }

    pub(super) fn is_silent(&self, id: ServerId, now: Duration) -> bool {
        self.servers.get(&id).is_some_and(|peer| peer.is_silent(now))
    }

    pub(super) fn claims_lead(&self, id: ServerId, group: u64, now: Duration) -> bool {
        self.servers
            .get(&id)
            .is_some_and(|peer| peer.is_online(now) && peer.led_groups.contains(&group))
    }

    /// The paths for the channel of this `kind` to `id`.
    pub(super) fn paths(&mut self, id: ServerId, kind: Channel) -> Option<&mut Paths> {
        let (control, bulk) = self.servers.get_mut(&id)?.paths.as_mut()?;
        Some(if kind == Channel::Quick { control } else { bulk })
    }

    /// Records a new channel to the server of `hello`.
    ///
    /// # Errors
    /// Another server with that name is online, or the directory is full.
    pub(super) fn on_hello(&mut self, hello: &Hello, now: Duration) -> Result<ServerId, HelloError> {
        let id = server_id(&hello.name);
        let peer = self.entry(id).ok_or(HelloError::TooManyServers)?;
        if peer.hello.incarnation != hello.incarnation {
            if peer.open_channels > 0 && peer.is_online(now) {
                return Err(HelloError::DuplicateName(hello.name.clone()));
            }
            peer.open_channels = 0;
            peer.led_groups.clear();
        }
        peer.hello = hello.clone();
        peer.open_channels += 1;
        peer.last_seen = Some(now);
        peer.is_stopped = false;
        Ok(id)
    }

    /// Records that a channel to this `incarnation` of `id` has closed.
    pub(super) fn on_channel_closed(&mut self, id: ServerId, incarnation: u64) {
        if let Some(peer) = self.entry_of_incarnation(id, incarnation) {
            peer.open_channels = peer.open_channels.saturating_sub(1);
        }
    }

    /// Records a heartbeat. One from an earlier incarnation is ignored.
    pub(super) fn on_heartbeat(
        &mut self,
        id: ServerId,
        incarnation: u64,
        mut heartbeat: Heartbeat,
        now: Duration,
    ) {
        if let Some(peer) = self.entry_of_incarnation(id, incarnation) {
            peer.last_seen = Some(now);
            peer.is_stopped = false;
            if heartbeat.has_leads {
                let leads: HashSet<u64> = std::mem::take(&mut heartbeat.leads).into_iter().collect();
                peer.changed_groups
                    .extend(peer.led_groups.symmetric_difference(&leads));
                peer.led_groups = leads;
            }
            peer.heartbeat = heartbeat;
        }
    }

    /// Records any other frame. A busy channel delivers its heartbeats late.
    pub(super) fn on_frame(&mut self, id: ServerId, incarnation: u64, now: Duration) {
        if let Some(peer) = self.entry_of_incarnation(id, incarnation) {
            peer.last_seen = Some(now);
        }
    }

    pub(super) fn set_round_trip(&mut self, id: ServerId, incarnation: u64, measured: Option<Duration>) {
        if let Some(peer) = self.entry_of_incarnation(id, incarnation) {
            peer.round_trip = measured.or(peer.round_trip);
        }
    }

    /// Takes the groups that a server has begun or ceased to lead since the last call.
    pub(super) fn take_changed_groups(&mut self) -> HashSet<u64> {
        self.servers
            .values_mut()
            .flat_map(|peer| std::mem::take(&mut peer.changed_groups))
            .collect()
    }

    fn entry_of_incarnation(&mut self, id: ServerId, incarnation: u64) -> Option<&mut PeerState> {
        let peer = self.servers.get_mut(&id);
        peer.filter(|peer| peer.hello.incarnation == incarnation)
    }

    /// Records that `id` has stopped: it refuses connections, or cannot be dialled and has no channel.
    pub(super) fn mark_stopped(&mut self, id: ServerId) {
        if let Some(peer) = self.servers.get_mut(&id) {
            peer.is_stopped = true;
        }
    }

    /// Records whether `id` has a different cluster id. Returns whether that has changed.
    pub(super) fn set_foreign(&mut self, id: ServerId, is_foreign: bool) -> bool {
        let peer = self.servers.get_mut(&id);
        peer.is_some_and(|peer| std::mem::replace(&mut peer.is_foreign, is_foreign) != is_foreign)
    }

    /// Names of the connected servers of `cluster` that have a different cluster id.
    pub(super) fn foreign_names(&self, cluster: &str) -> Vec<String> {
        let foreign = self.connected_in(cluster).filter(|peer| peer.is_foreign);
        foreign.map(|peer| peer.hello.name.clone()).collect()
    }

    fn connected_in(&self, cluster: &str) -> impl Iterator<Item = &PeerState> {
        let servers = self.servers.values();
        servers.filter(move |peer| peer.open_channels > 0 && peer.hello.cluster == cluster)
    }

    /// A hash that changes whenever a server goes online or offline, is about to go offline, or restarts.
    pub(super) fn fingerprint(&self, now: Duration) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (id, peer) in &self.servers {
            let state = (
                peer.hello.incarnation,
                peer.is_online(now),
                peer.is_online(now + LATE_MARGIN),
            );
            (id, state).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// The liveness of the members of `group`, as input for its elections.
    pub(super) fn liveness(&self, members: &Members, group: u64) -> BTreeMap<ServerId, Liveness> {
        let liveness = |id| {
            let peer = self.servers.get(&id)?;
            let liveness = Liveness {
                at: peer.last_seen?,
                incarnation: peer.hello.incarnation,
                refuses: peer.is_stopped || peer.is_foreign,
                leads: peer.led_groups.contains(&group),
            };
            Some((id, liveness))
        };
        members.all().into_iter().filter_map(liveness).collect()
    }

    /// An online server that claims to lead `group`.
    pub(super) fn claimant(&self, group: u64, now: Duration) -> Option<ServerId> {
        let mut servers = self.servers.keys().copied();
        servers.find(|id| self.claims_lead(*id, group, now))
    }

    /// Round trips of the servers of `cluster` that have an open channel.
    pub(super) fn round_trips(&self, cluster: &str) -> Vec<RoundTrips> {
        let measured = |peer: &PeerState| {
            Some(RoundTrips {
                from_here: peer.round_trip?,
                best: round_trips::from_wire(peer.heartbeat.best_round_trip_ms),
            })
        };
        self.connected_in(cluster).filter_map(measured).collect()
    }

    /// Online servers with full disks.
    pub(super) fn full_disks(&self, now: Duration) -> impl Iterator<Item = ServerId> {
        let full = self.servers.iter();
        let full = full.filter(move |(_, peer)| peer.heartbeat.disk_full && peer.is_online(now));
        full.map(|(id, _)| *id)
    }

    /// All servers, as JetStream sees them.
    pub(super) fn peers(&self, now: Duration) -> impl Iterator<Item = Peer> {
        self.servers.iter().map(move |(id, peer)| Peer {
            id: *id,
            name: peer.hello.name.clone(),
            cluster: peer.hello.cluster.clone(),
            tags: peer.hello.tags.clone(),
            is_online: peer.is_online(now),
            last_seen: peer
                .last_seen
                .filter(|_| !peer.is_foreign)
                .map_or(now, |at| now.saturating_sub(at)),
            has_jetstream: !peer.heartbeat.is_off,
            should_not_lead: peer.heartbeat.disk_full
                || peer.heartbeat.disk_hangs
                || peer.heartbeat.has_slow_link,
            level: peer.hello.level,
            is_observer: peer.hello.is_observer,
            lost_hubs: peer.heartbeat.lost_hubs.iter().cloned().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn hello(incarnation: u64) -> Hello {
        Hello {
            name: "a".into(),
            incarnation,
            ..Hello::default()
        }
    }

    #[test]
    fn a_name_belongs_to_one_online_server() {
        let mut directory = Directory::default();
        let id = directory.on_hello(&hello(1), ms(0)).unwrap();
        assert!(directory.on_hello(&hello(2), ms(500)).is_err());
        assert_eq!(
            directory.on_hello(&hello(1), ms(500)),
            Ok(id),
            "its second channel"
        );
        directory.on_channel_closed(id, 1);
        directory.on_channel_closed(id, 1);
        assert_eq!(directory.on_hello(&hello(2), ms(600)), Ok(id), "it was restarted");
        directory.on_channel_closed(id, 1);
        assert!(
            directory.on_hello(&hello(3), ms(700)).is_err(),
            "closing a channel of an earlier incarnation changes nothing"
        );
        assert_eq!(
            directory.on_hello(&hello(3), ms(1601)),
            Ok(id),
            "the previous incarnation has timed out"
        );
    }

    #[test]
    fn led_groups_belong_to_one_incarnation() {
        let mut directory = Directory::default();
        let id = directory.on_hello(&hello(1), ms(0)).unwrap();
        let heartbeat = |leads: &[u64]| Heartbeat {
            has_leads: !leads.is_empty(),
            leads: leads.into(),
            ..Heartbeat::default()
        };
        let leads =
            |directory: &Directory, group| directory.liveness(&Members::voting([id]), group)[&id].leads;
        directory.on_heartbeat(id, 1, heartbeat(&[7]), ms(1));
        assert!(leads(&directory, 7) && !leads(&directory, 8));
        directory.on_heartbeat(id, 1, heartbeat(&[]), ms(2));
        assert!(leads(&directory, 7), "the heartbeat had no list of groups");
        directory.on_heartbeat(id, 9, heartbeat(&[8]), ms(3));
        assert!(leads(&directory, 7), "the heartbeat is from another incarnation");
        directory.on_channel_closed(id, 1);
        directory.on_hello(&hello(2), ms(4)).unwrap();
        assert!(!leads(&directory, 7));
    }

    #[test]
    fn a_longer_election_timeout_keeps_a_silent_server_online() {
        let mut directory = Directory::new(ms(5000));
        let id = directory.on_hello(&hello(1), ms(0)).unwrap();
        assert!(directory.is_online(id, ms(5000)) && !directory.is_online(id, ms(5001)));
    }

    #[test]
    fn silent_and_stopped_servers_are_offline() {
        let mut directory = Directory::default();
        let id = directory.add_paths("a", Vec::new()).unwrap();
        assert_eq!(directory.add_paths("a", Vec::new()), None);
        let is_online = |directory: &Directory, now| directory.peers(now).next().unwrap().is_online;
        assert!(!is_online(&directory, ms(0)));
        directory.on_hello(&hello(1), ms(0)).unwrap();
        assert!(is_online(&directory, ms(1000)) && !is_online(&directory, ms(1001)));
        directory.mark_stopped(id);
        assert!(!is_online(&directory, ms(1)));
    }
}
