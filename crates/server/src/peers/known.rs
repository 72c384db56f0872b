//! The directory of the other servers: their names, addresses, liveness, and the groups that they lead. It does no I/O,
//! and takes the time as an argument.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use natterjack_raft::member::{Heard, Members, ServerId, Way, server_id};

use super::Peer;
use super::frames::{Beat, Hello};
use super::paths::{Path, Paths};
use super::round_trips::{self, RoundTrips};

/// Time without a heartbeat after which a server counts as offline, unless `cluster.election_timeout` is longer.
const SILENCE: Duration = Duration::from_secs(1);
/// Maximum number of servers in the directory.
const SERVERS_MAX: usize = 1024;

/// What this server knows about another server.
#[derive(Debug, Default)]
struct Known {
    timeout: Duration,
    hello: Hello,
    /// Paths of the control and the bulk channel, which search independently. `None` until the server has been
    /// discovered.
    paths: Option<(Paths, Paths)>,
    heard: Option<Duration>,
    round_trip: Option<Duration>,
    refuses: bool,
    /// Whether the server has a different cluster id.
    is_foreign: bool,
    /// Number of open channels to the server's current incarnation.
    lanes: usize,
    beat: Beat,
    leads: HashSet<u64>,
    /// Incremented whenever `led_groups` changes.
    changes: u64,
}

impl Known {
    fn is_online(&self, now: Duration) -> bool {
        let is_there = !self.refuses && !self.is_foreign && !self.beat.is_leaving;
        is_there
            && self
                .heard
                .is_some_and(|at| now.saturating_sub(at) <= self.timeout.max(SILENCE))
    }
}

/// All other servers, by id.
#[derive(Debug, Default)]
pub(super) struct Directory {
    servers: BTreeMap<ServerId, Known>,
    timeout: Duration,
}

impl Directory {
    pub(super) const fn new(timeout: Duration) -> Self {
        Self {
            servers: BTreeMap::new(),
            timeout,
        }
    }

    /// Returns the entry of `id`, and adds it unless the directory is full.
    fn entry(&mut self, id: ServerId) -> Option<&mut Known> {
        if !self.servers.contains_key(&id) && self.servers.len() >= SERVERS_MAX {
            return None;
        }
        let known = self.servers.entry(id).or_default();
        known.timeout = self.timeout;
        Some(known)
    }

    /// Records the paths to server `name`. Returns its id if it had no paths before.
    pub(super) fn met(&mut self, name: &str, paths: Vec<Path>) -> Option<ServerId> {
        let id = server_id(name);
        let known = self.entry(id)?;
        if known.hello.name.is_empty() {
            name.clone_into(&mut known.hello.name);
        }
        let is_new = known.paths.is_none();
        let (control, bulk) = known.paths.get_or_insert_default();
        control.update(paths.clone());
        bulk.update(paths);
        is_new.then_some(id)
    }

    /// Whether `id` has sent a heartbeat recently, and is not known to have stopped.
    pub(super) fn is_online(&self, id: ServerId, now: Duration) -> bool {
        self.servers.get(&id).is_some_and(|known| known.is_online(now))
    }

    pub(super) fn claims_lead(&self, id: ServerId, group: u64, now: Duration) -> bool {
        self.servers
            .get(&id)
            .is_some_and(|known| known.is_online(now) && known.leads.contains(&group))
    }

    /// The paths for the channel of this `kind` to `id`.
    pub(super) fn paths(&mut self, id: ServerId, way: Way) -> Option<&mut Paths> {
        let (control, bulk) = self.servers.get_mut(&id)?.paths.as_mut()?;
        Some(if way == Way::Quick { control } else { bulk })
    }

    /// Records a new channel to the server of `hello`.
    ///
    /// # Errors
    /// Another server with that name is online, or the directory is full.
    pub(super) fn greeted(&mut self, hello: &Hello, now: Duration) -> Result<ServerId, String> {
        let id = server_id(&hello.name);
        let known = self.entry(id).ok_or("too many servers")?;
        if known.hello.incarnation != hello.incarnation {
            if known.lanes > 0 && known.is_online(now) {
                return Err(format!("another server is named {:?}", hello.name));
            }
            known.lanes = 0;
            known.leads.clear();
        }
        known.hello = hello.clone();
        known.lanes += 1;
        known.heard = Some(now);
        known.refuses = false;
        Ok(id)
    }

    /// Records that a channel to this `incarnation` of `id` has closed.
    pub(super) fn left(&mut self, id: ServerId, incarnation: u64) {
        if let Some(known) = self.of_run(id, incarnation) {
            known.lanes = known.lanes.saturating_sub(1);
        }
    }

    /// Records a heartbeat. One from an earlier incarnation is ignored.
    pub(super) fn beat(&mut self, id: ServerId, incarnation: u64, mut beat: Beat, now: Duration) {
        if let Some(known) = self.of_run(id, incarnation) {
            known.heard = Some(now);
            known.refuses = false;
            if beat.tells {
                let leads: HashSet<u64> = std::mem::take(&mut beat.leads).into_iter().collect();
                if known.leads != leads {
                    known.leads = leads;
                    known.changes += 1;
                }
            }
            known.round_trip = round_trips::measure(&beat, now).or(known.round_trip);
            known.beat = beat;
        }
    }

    fn of_run(&mut self, id: ServerId, incarnation: u64) -> Option<&mut Known> {
        let known = self.servers.get_mut(&id);
        known.filter(|known| known.hello.incarnation == incarnation)
    }

    /// Records that `id` has stopped: it refuses connections, or cannot be dialled and has no channel.
    pub(super) fn refuses(&mut self, id: ServerId) {
        if let Some(known) = self.servers.get_mut(&id) {
            known.refuses = true;
        }
    }

    /// Records whether `id` has a different cluster id. Returns whether that has changed.
    pub(super) fn set_foreign(&mut self, id: ServerId, is_foreign: bool) -> bool {
        let known = self.servers.get_mut(&id);
        known.is_some_and(|known| std::mem::replace(&mut known.is_foreign, is_foreign) != is_foreign)
    }

    /// Names of the connected servers of `cluster` that have a different cluster id.
    pub(super) fn foreign_names(&self, cluster: &str) -> Vec<String> {
        let foreign = self.connected_in(cluster).filter(|known| known.is_foreign);
        foreign.map(|known| known.hello.name.clone()).collect()
    }

    fn connected_in(&self, cluster: &str) -> impl Iterator<Item = &Known> {
        let servers = self.servers.values();
        servers.filter(move |known| known.lanes > 0 && known.hello.cluster == cluster)
    }

    /// A hash that changes whenever a server goes online or offline, restarts, or leads different groups.
    pub(super) fn fingerprint(&self, now: Duration) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (id, known) in &self.servers {
            let run = (known.hello.incarnation, known.is_online(now), known.changes);
            (id, run).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// The liveness of the members of `group`, as input for its elections.
    pub(super) fn heard(&self, members: &Members, group: u64) -> BTreeMap<ServerId, Heard> {
        let heard = |id| {
            let known = self.servers.get(&id)?;
            let heard = Heard {
                at: known.heard?,
                incarnation: known.hello.incarnation,
                refuses: known.refuses || known.is_foreign,
                leads: known.leads.contains(&group),
            };
            Some((id, heard))
        };
        members.all().into_iter().filter_map(heard).collect()
    }

    /// Round trips of the servers of `cluster` that have an open channel.
    pub(super) fn round_trips(&self, cluster: &str) -> Vec<RoundTrips> {
        let measured = |known: &Known| {
            Some(RoundTrips {
                from_here: known.round_trip?,
                best: round_trips::from_wire(known.beat.best_round_trip_ms),
            })
        };
        self.connected_in(cluster).filter_map(measured).collect()
    }

    /// Online servers with full disks.
    pub(super) fn full(&self, now: Duration) -> impl Iterator<Item = ServerId> {
        let full = self.servers.iter();
        let full = full.filter(move |(_, known)| known.beat.disk_full && known.is_online(now));
        full.map(|(id, _)| *id)
    }

    /// All servers, as JetStream sees them.
    pub(super) fn peers(&self, now: Duration) -> impl Iterator<Item = Peer> {
        self.servers.iter().map(move |(id, known)| Peer {
            id: *id,
            name: known.hello.name.clone(),
            cluster: known.hello.cluster.clone(),
            tags: known.hello.tags.clone(),
            is_online: known.is_online(now),
            last_heard: known
                .heard
                .filter(|_| !known.is_foreign)
                .map_or(now, |at| now.saturating_sub(at)),
            has_jetstream: !known.beat.is_off,
            should_not_lead: known.beat.disk_full || known.beat.disk_hangs || known.beat.has_slow_link,
            level: known.hello.level,
            is_observer: known.hello.is_observer,
            lost_hubs: known.beat.lost_hubs.iter().cloned().collect(),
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
        let id = directory.greeted(&hello(1), ms(0)).unwrap();
        assert!(directory.greeted(&hello(2), ms(500)).is_err());
        assert_eq!(directory.greeted(&hello(1), ms(500)), Ok(id), "its second channel");
        directory.left(id, 1);
        directory.left(id, 1);
        assert_eq!(directory.greeted(&hello(2), ms(600)), Ok(id), "it was restarted");
        directory.left(id, 1);
        assert!(
            directory.greeted(&hello(3), ms(700)).is_err(),
            "closing a channel of an earlier incarnation changes nothing"
        );
        assert_eq!(
            directory.greeted(&hello(3), ms(1601)),
            Ok(id),
            "the previous incarnation has timed out"
        );
    }

    #[test]
    fn leaderships_count_for_the_present_run() {
        let mut directory = Directory::default();
        let id = directory.greeted(&hello(1), ms(0)).unwrap();
        let beat = |leads: &[u64]| Beat {
            tells: !leads.is_empty(),
            leads: leads.into(),
            ..Beat::default()
        };
        let leads = |directory: &Directory, group| directory.heard(&Members::voting([id]), group)[&id].leads;
        directory.beat(id, 1, beat(&[7]), ms(1));
        assert!(leads(&directory, 7) && !leads(&directory, 8));
        directory.beat(id, 1, beat(&[]), ms(2));
        assert!(leads(&directory, 7), "the heartbeat had no list of groups");
        directory.beat(id, 9, beat(&[8]), ms(3));
        assert!(leads(&directory, 7), "the heartbeat is from another incarnation");
        directory.left(id, 1);
        directory.greeted(&hello(2), ms(4)).unwrap();
        assert!(!leads(&directory, 7));
    }

    #[test]
    fn a_longer_election_timeout_keeps_a_silent_server_online() {
        let mut directory = Directory::new(ms(5000));
        let id = directory.greeted(&hello(1), ms(0)).unwrap();
        assert!(directory.is_online(id, ms(5000)) && !directory.is_online(id, ms(5001)));
    }

    #[test]
    fn silent_and_refusing_servers_are_offline() {
        let mut directory = Directory::default();
        let id = directory.met("a", Vec::new()).unwrap();
        assert_eq!(directory.met("a", Vec::new()), None);
        let is_online = |directory: &Directory, now| directory.peers(now).next().unwrap().is_online;
        assert!(!is_online(&directory, ms(0)));
        directory.greeted(&hello(1), ms(0)).unwrap();
        assert!(is_online(&directory, ms(1000)) && !is_online(&directory, ms(1001)));
        directory.refuses(id);
        assert!(!is_online(&directory, ms(1)));
    }
}
