//! Servers with their disks, clocks and the network between them. A server that loses power comes back with what its disk kept.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::Now;
use natterjack_raft::Member;
use natterjack_raft::member::{Elections, Heard, Mark, Members, ServerId, Start};
use openraft_rt_sim::SimRuntime;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::checks::Checks;
use crate::disk::ServerDisk;
use crate::network::{Network, Wire};
use crate::reconciler::reconcile;
use crate::site::{Letter, Site};
use crate::streams::Spec;
use crate::time::{ms, now, pass, random, spawn};

/// All servers; a stream has replicas on three of them.
pub(crate) const SERVERS: [ServerId; 5] = [1, 2, 3, 4, 5];

/// A server that has power.
#[derive(Debug, Default)]
struct Server {
    /// Counts its starts.
    incarnation: u64,
    sites: BTreeMap<u64, Arc<Mutex<Site>>>,
}

/// Wall clock of a server.
#[derive(Debug, Clone, Copy, Default)]
struct Clock {
    /// Ahead of the true time by so much, nanoseconds.
    ahead: i64,
    /// And by so much more each second.
    drift: i64,
}

/// Placement of a stream, as the list of streams has it.
#[derive(Debug, Clone)]
pub(crate) struct Placed {
    pub(crate) servers: BTreeSet<ServerId>,
    /// Makes the group; nobody once it was placed otherwise.
    pub(crate) maker: Option<ServerId>,
}

struct Client {
    home: ServerId,
    inbox: UnboundedSender<Letter>,
}

struct Shared {
    checks: Arc<Checks>,
    network: Network,
    disks: BTreeMap<ServerId, ServerDisk>,
    servers: Mutex<BTreeMap<ServerId, Server>>,
    incarnations: Mutex<BTreeMap<ServerId, u64>>,
    clocks: Mutex<BTreeMap<ServerId, Clock>>,
    streams: Vec<Spec>,
    placed: Mutex<BTreeMap<u64, Placed>>,
    clients: Mutex<BTreeMap<String, Client>>,
    /// The time in which publishers are slow.
    lull: Mutex<Range<Duration>>,
}

/// Everything there is. Clones share it.
#[derive(Clone)]
pub(crate) struct World(Arc<Shared>);

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").finish_non_exhaustive()
    }
}

impl World {
    /// Servers that are off, and streams that three of them are to have.
    pub(crate) fn new(streams: Vec<Spec>, checks: &Arc<Checks>) -> Self {
        let disks = SERVERS.map(|id| (id, ServerDisk::new(id, checks)));
        let placed = streams.iter().map(|spec| {
            let first = usize::try_from(random(SERVERS.len() as u64)).unwrap_or(0);
            let servers: Vec<_> = SERVERS.iter().cycle().skip(first).take(3).copied().collect();
            let maker = servers.first().copied();
            let servers = servers.into_iter().collect();
            (spec.group, Placed { servers, maker })
        });
        let placed = Mutex::new(placed.collect());
        Self(Arc::new(Shared {
            checks: Arc::clone(checks),
            network: Network::default(),
            disks: disks.into(),
            servers: Mutex::default(),
            incarnations: Mutex::default(),
            clocks: Mutex::default(),
            streams,
            placed,
            clients: Mutex::default(),
            lull: Mutex::default(),
        }))
    }

    pub(crate) fn checks(&self) -> &Arc<Checks> {
        &self.0.checks
    }

    pub(crate) fn network(&self) -> &Network {
        &self.0.network
    }

    pub(crate) fn disk(&self, id: ServerId) -> &ServerDisk {
        &self.0.disks[&id]
    }

    pub(crate) fn streams(&self) -> &[Spec] {
        &self.0.streams
    }

    pub(crate) fn lull(&self) -> &Mutex<Range<Duration>> {
        &self.0.lull
    }

    /// Servers that are to have the stream of `group`.
    pub(crate) fn placed(&self, group: u64) -> Placed {
        self.0.placed.lock()[&group].clone()
    }

    /// Has other servers keep the stream from now on.
    pub(crate) fn place(&self, group: u64, servers: BTreeSet<ServerId>) {
        let placed = Placed { servers, maker: None };
        self.0.placed.lock().insert(group, placed);
    }

    /// The server's clocks.
    pub(crate) fn clock(&self, id: ServerId) -> Now {
        let since = u64::try_from(now().as_nanos()).unwrap_or(u64::MAX);
        let clock = self.0.clocks.lock().get(&id).copied().unwrap_or_default();
        let drift = i64::try_from(now().as_secs()).unwrap_or(0) * clock.drift;
        let true_time = Now::at(1_700_000_000_000_000_000 + since);
        Now {
            wall_ns: true_time.wall_ns + clock.ahead + drift,
            mono_ns: true_time.mono_ns,
        }
    }

    /// The server's wall clock jumps.
    pub(crate) fn set_clock(&self, id: ServerId, ahead: i64, drift: i64) {
        self.0.clocks.lock().insert(id, Clock { ahead, drift });
    }

    /// Whether the server runs.
    pub(crate) fn is_on(&self, id: ServerId) -> bool {
        self.0.servers.lock().contains_key(&id)
    }

    /// Which run of the server this is, while it runs.
    pub(crate) fn incarnation(&self, id: ServerId) -> Option<u64> {
        Some(self.0.servers.lock().get(&id)?.incarnation)
    }

    /// A server's replica.
    pub(crate) fn site(&self, id: ServerId, group: u64) -> Option<Arc<Mutex<Site>>> {
        self.0.servers.lock().get(&id)?.sites.get(&group).cloned()
    }

    /// A server's member of a group, while it takes part.
    pub(crate) fn member(&self, id: ServerId, group: u64) -> Option<Arc<Member<SimRuntime>>> {
        self.site(id, group)?.lock().member.clone()
    }

    /// Lets `work` use a server's replica, and sends its output.
    pub(crate) fn with<T>(
        &self,
        id: ServerId,
        group: u64,
        work: impl FnOnce(&mut Site, Now) -> T,
    ) -> Option<T> {
        let site = self.site(id, group)?;
        let mut site = site.lock();
        let done = work(&mut site, self.clock(id));
        let letters = std::mem::take(&mut site.out.letters);
        drop(site);
        self.post(id, letters);
        Some(done)
    }

    /// The same with the replica that leads, if there is one.
    pub(crate) fn lead<T>(&self, group: u64, work: impl FnOnce(&mut Site, Now) -> T) -> Option<T> {
        let leads = |id: &ServerId| self.with(*id, group, |site, _| site.replica.leads()).flatten();
        let leader = SERVERS.iter().filter_map(|id| Some((leads(id)?, *id))).max()?;
        self.with(leader.1, group, work)
    }

    /// Makes a client of server `home`, which receives the messages for `name`.
    pub(crate) fn client(
        &self,
        name: String,
        home: ServerId,
    ) -> tokio::sync::mpsc::UnboundedReceiver<Letter> {
        // unbounded: a client that does not read asks for nothing more.
        let (inbox, letters) = unbounded_channel();
        self.0.clients.lock().insert(name, Client { home, inbox });
        letters
    }

    fn post(&self, from: ServerId, letters: Vec<Letter>) {
        let clients = self.0.clients.lock();
        for letter in letters {
            if let Some(client) = clients.get(&letter.to)
                && self.network().passes(from, client.home)
            {
                let _gone = client.inbox.send(letter);
            }
        }
    }

    /// Has every server that a client at `home` reaches take a message in, as it does when it listens to its subject.
    pub(crate) fn tell(&self, home: ServerId, group: u64, mut take: impl FnMut(&mut Site, Now)) {
        let reached = SERVERS
            .iter()
            .filter(|id| self.is_on(home) && self.network().passes(home, **id));
        for id in reached {
            self.with(*id, group, |site, now| {
                // The leader hears it as well.
                if site.replica.leads().is_some() {
                    take(site, now);
                    site.round(now);
                }
            });
        }
    }

    /// Starts a server with all replicas that it has.
    pub(crate) async fn start(&self, id: ServerId) {
        if self.is_on(id) {
            return;
        }
        let incarnation = {
            let mut all = self.0.incarnations.lock();
            let incarnation = all.entry(id).or_default();
            *incarnation += 1;
            *incarnation
        };
        self.checks().note(format_args!("{id} starts"));
        let server = Server {
            incarnation,
            sites: BTreeMap::new(),
        };
        self.0.servers.lock().insert(id, server);
        for group in self.disk(id).replicas() {
            self.host(id, group).await;
        }
        for spec in &self.0.streams {
            spawn(self.clone().schedule(id, spec.group));
            spawn(reconcile(self.clone(), id, spec.group));
        }
    }

    /// Has a server keep a replica, from what it stored or from nothing.
    pub(crate) async fn host(&self, id: ServerId, group: u64) {
        let Some(spec) = self.0.streams.iter().find(|spec| spec.group == group) else {
            return;
        };
        let Some(incarnation) = self.incarnation(id) else {
            return;
        };
        let mut stored = match self.disk(id).open(group) {
            Ok(stored) => stored,
            Err(error) => {
                let why = format_args!("{id} cannot open its replica of group {group}: {error}");
                return self.checks().note(why);
            }
        };
        let (is_known, placed) = (stored.is_known, self.placed(group));
        // A stream that has moved may have been here before.
        stored.is_known |= placed.maker.is_none();
        let (site, mark) = Site::open(id, spec, stored, self.clock(id), self.checks());
        let is_first = placed.maker == Some(id) && !is_known;
        let site = Arc::new(Mutex::new(site));
        let started = self.begin(id, &site, mark).await;
        {
            let mut servers = self.0.servers.lock();
            let server = servers.get_mut(&id);
            let Some(server) = server.filter(|server| server.incarnation == incarnation) else {
                return;
            };
            server.sites.insert(group, Arc::clone(&site));
        }
        if let Err(error) = started {
            let why = format_args!("{id} cannot start its member of group {group}: {error}");
            return self.checks().note(why);
        }
        let member = site.lock().member.clone();
        if let Some(member) = member.filter(|_| is_first) {
            let formed = member.form(&Members::voting(placed.servers)).await;
            if let Err(error) = formed {
                self.checks()
                    .note(format_args!("{id} forms no group {group}: {error}"));
            }
        }
    }

    /// Starts a member that goes on behind `mark`.
    ///
    /// # Errors
    /// When its log cannot be read.
    pub(crate) async fn begin(&self, id: ServerId, site: &Arc<Mutex<Site>>, mark: Mark) -> io::Result<()> {
        // unbounded: an inbox only queues, and the member waits while its driver has much to apply.
        let (sender, mut events) = unbounded_channel();
        let inbox = Box::new(move |event| drop(sender.send(event)));
        let (group, storage, life) = {
            let site = site.lock();
            (site.number, Arc::clone(&site.storage), site.life)
        };
        // Servers that the stream moves away from may have entries that no other has.
        let mut servers = self.placed(group).servers;
        servers.extend(
            SERVERS
                .iter()
                .filter(|id| self.disk(**id).replicas().contains(&group)),
        );
        let start = Start {
            me: id,
            mark,
            servers,
        };
        let wire = Wire {
            from: id,
            group,
            world: self.clone(),
        };
        let member = Member::start(start, storage, wire, inbox).await?;
        site.lock().member = Some(Arc::new(member));
        let (world, site) = (self.clone(), Arc::clone(site));
        spawn(async move {
            while let Some(event) = events.recv().await {
                let letters = {
                    let mut site = site.lock();
                    site.on_event(life, event, world.clock(id));
                    std::mem::take(&mut site.out.letters)
                };
                world.post(id, letters);
            }
        });
        Ok(())
    }

    /// Ends a server, by a power cut or, with `keeps`, by itself.
    pub(crate) async fn stop(&self, id: ServerId, keeps: bool) {
        let Some(server) = self.0.servers.lock().remove(&id) else {
            return;
        };
        self.checks().note(format_args!(
            "{id} {}",
            if keeps { "is killed" } else { "loses power" }
        ));
        let disk = self.disk(id);
        if keeps {
            disk.kill();
        } else {
            let sites = server.sites.values();
            disk.power_cut(|| sites.for_each(|site| site.lock().write_last(self.clock(id))));
        }
        for site in server.sites.into_values() {
            let member = {
                let mut site = site.lock();
                site.life += 1;
                site.member.take()
            };
            if let Some(member) = member {
                member.stop().await;
            }
        }
    }

    /// Deletes the server's replica of a group for good.
    pub(crate) async fn unhost(&self, id: ServerId, group: u64) {
        let site = {
            let mut servers = self.0.servers.lock();
            servers
                .get_mut(&id)
                .and_then(|server| server.sites.remove(&group))
        };
        let Some(site) = site else { return };
        self.checks()
            .note(format_args!("{id} gives its replica of group {group} up"));
        let member = site.lock().dismiss();
        if let Some(member) = member {
            member.stop().await;
        }
        // The server may have lost its power meanwhile, and then still has the replica.
        if self.is_on(id) {
            self.disk(id).forget(group);
            site.lock().log.log().release();
        }
    }

    /// Heartbeats and elections of one server's member of a group.
    async fn schedule(self, me: ServerId, group: u64) {
        let Some(incarnation) = self.incarnation(me) else {
            return;
        };
        let mut elections = Elections::new(me, group);
        let mut heard: BTreeMap<ServerId, Heard> = BTreeMap::new();
        loop {
            pass(ms(50)).await;
            if self.incarnation(me) != Some(incarnation) {
                return;
            }
            self.hear(me, group, &mut heard);
            self.with(me, group, Site::round);
            let Some(member) = self.member(me, group) else {
                continue;
            };
            let act = elections.decide(now(), &member.status(), &heard, random(u64::MAX));
            member.set_leader_alive_for(elections.leader_alive_for());
            if let Some(act) = act {
                member.act(act);
            }
        }
    }

    /// Notes which servers can be reached, and their state of the group.
    fn hear(&self, me: ServerId, group: u64, heard: &mut BTreeMap<ServerId, Heard>) {
        let incarnations = self.0.incarnations.lock().clone();
        for (id, incarnation) in incarnations.into_iter().filter(|(id, _)| *id != me) {
            let entry = heard.entry(id).or_insert_with(|| Heard {
                at: now(),
                incarnation,
                ..Heard::default()
            });
            if !self.network().connects(id, me) {
                continue;
            }
            if self.is_on(id) {
                let leads = self.member(id, group).is_some_and(|member| member.status().leads);
                *entry = Heard {
                    at: now(),
                    incarnation,
                    refuses: false,
                    leads,
                };
            } else {
                entry.refuses = true;
            }
        }
    }

    /// Drops everything: servers and the network refer to each other.
    pub(crate) fn end(&self) {
        let servers = std::mem::take(&mut *self.0.servers.lock());
        drop(servers);
        self.0.clients.lock().clear();
        self.0.disks.values().for_each(ServerDisk::clear);
    }

    /// Waits until `holds`, but no longer than `time`. Gives whether it does.
    pub(crate) async fn until(&self, time: Duration, mut holds: impl FnMut() -> bool) -> bool {
        let end = now() + time;
        while !holds() {
            if now() >= end || self.checks().is_broken() {
                return false;
            }
            pass(ms(10)).await;
        }
        true
    }
}
