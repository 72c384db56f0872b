//! Servers with one member each, a network between them, faults. Everything runs on one thread in virtual time: the same seed
//! gives the same run.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::{AsyncRuntime, Instant};
use openraft_rt_sim::{SimInstant, SimRuntime};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::mpsc::unbounded_channel;

use crate::member::{
    Body, Elections, Event, Heard, LogStorage, Mark, Member, Members, ServerId, Start, Transport, Way,
};

pub(super) const ALL: [ServerId; 3] = [1, 2, 3];

pub(super) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Lets virtual time pass.
pub(super) async fn pass(time: Duration) {
    let _elapsed = SimRuntime::timeout(time, std::future::pending::<()>()).await;
}

pub(super) fn now() -> Duration {
    SimInstant::now().elapsed_since_start()
}

pub(super) fn random(below: u64) -> u64 {
    SimRuntime::thread_rng().random_range(0..below)
}

/// Disk of a server. It outlives the server.
pub(super) trait Disk: Clone + Send + Sync + 'static {
    /// An empty one. With `vote_overtakes` votes go to a file of their own: the mistake that the one queue is there to prevent.
    fn new(vote_overtakes: bool) -> Self;

    /// The member's log, as it is found.
    fn log(&self) -> Arc<dyn LogStorage>;

    /// Where a group of `me` alone goes on that had no replicas so far.
    fn mark(&self, _me: ServerId) -> Mark {
        Mark::default()
    }

    /// Drops everything that is not durable.
    fn power_cut(&self);

    /// A write takes so long from now on; at random when this is not set.
    fn set_takes(&self, takes: Option<Duration>);

    /// Entries that a power cut would leave.
    fn durable(&self) -> Vec<Body>;
}

/// The application that a member drives.
pub(super) trait App: Send + 'static {
    type Disk: Disk;

    /// As it was at its last checkpoint, with how far it had applied its log then.
    fn start(me: ServerId, disk: &Self::Disk) -> (Self, Mark)
    where
        Self: Sized;

    /// Takes one event in.
    fn event(&mut self, event: Event, member: &Member<SimRuntime>);
}

struct Server<A> {
    member: Arc<Member<SimRuntime>>,
    app: Arc<Mutex<A>>,
}

impl<A> Clone for Server<A> {
    fn clone(&self) -> Self {
        Self {
            member: Arc::clone(&self.member),
            app: Arc::clone(&self.app),
        }
    }
}

struct Shared<A: App> {
    servers: Mutex<BTreeMap<ServerId, Server<A>>>,
    incarnations: Mutex<BTreeMap<ServerId, u64>>,
    disks: BTreeMap<ServerId, A::Disk>,
    cut: Mutex<BTreeSet<(ServerId, ServerId)>>,
    /// Time that each message takes beyond the usual.
    distance: Mutex<Duration>,
}

pub(super) struct World<A: App>(Arc<Shared<A>>);

impl<A: App> Clone for World<A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// The way from one server to the others.
struct Wire<A: App> {
    from: ServerId,
    world: World<A>,
}

impl<A: App> Clone for Wire<A> {
    fn clone(&self) -> Self {
        Self {
            from: self.from,
            world: self.world.clone(),
        }
    }
}

impl<A: App> Wire<A> {
    async fn cross(&self, from: ServerId, to: ServerId) -> io::Result<Server<A>> {
        let distance = *self.world.0.distance.lock();
        pass(distance + Duration::from_micros(100 + random(1400))).await;
        if self.world.is_cut(from, to) {
            // As if it were on its way for ever, until the transport gives up.
            pass(ms(300)).await;
            return Err(io::ErrorKind::TimedOut.into());
        }
        let server = self.world.0.servers.lock().get(&to).cloned();
        server.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
    }
}

impl<A: App> Transport for Wire<A> {
    async fn call(&self, to: ServerId, request: Bytes, _way: Way) -> io::Result<Bytes> {
        let server = self.cross(self.from, to).await?;
        let answer = server.member.answer(request).await?;
        self.cross(to, self.from).await?;
        Ok(answer)
    }
}

impl<A: App> World<A> {
    pub(super) fn new(servers: impl IntoIterator<Item = ServerId>, vote_overtakes: bool) -> Self {
        let disks = servers.into_iter().map(|id| (id, A::Disk::new(vote_overtakes)));
        Self(Arc::new(Shared {
            servers: Mutex::default(),
            incarnations: Mutex::default(),
            disks: disks.collect(),
            cut: Mutex::default(),
            distance: Mutex::default(),
        }))
    }

    /// Starts all servers and a group of `voters`.
    pub(super) async fn form(voters: &[ServerId]) -> Self {
        let world = Self::new(ALL, false);
        world.form_with(voters).await;
        world
    }

    pub(super) async fn form_with(&self, voters: &[ServerId]) {
        for id in self.0.disks.keys() {
            self.start(*id).await;
        }
        let first = self.member(voters[0]).unwrap();
        first
            .form(&Members::voting(voters.iter().copied()))
            .await
            .unwrap();
        self.leader().await;
    }

    pub(super) fn disk(&self, id: ServerId) -> &A::Disk {
        &self.0.disks[&id]
    }

    pub(super) fn member(&self, id: ServerId) -> Option<Arc<Member<SimRuntime>>> {
        self.0.servers.lock().get(&id).map(|s| Arc::clone(&s.member))
    }

    /// Lets `look` see the state of a server that runs.
    pub(super) fn with<T>(
        &self,
        id: ServerId,
        look: impl FnOnce(&mut A, &Member<SimRuntime>) -> T,
    ) -> Option<T> {
        let server = self.0.servers.lock().get(&id).cloned()?;
        let mut app = server.app.lock();
        Some(look(&mut app, &server.member))
    }

    pub(super) async fn start(&self, id: ServerId) {
        let (app, mark) = A::start(id, self.disk(id));
        // unbounded: an inbox only queues, and the member waits while its driver has much to apply.
        let (sender, mut inbox) = unbounded_channel();
        let tell = Box::new(move |event| drop(sender.send(event)));
        let wire = Wire {
            from: id,
            world: self.clone(),
        };
        let log = self.disk(id).log();
        let member = Member::start(
            Start {
                me: id,
                mark,
                servers: ALL.into(),
            },
            log,
            wire,
            tell,
        )
        .await
        .unwrap();
        let server = Server {
            member: Arc::new(member),
            app: Arc::new(Mutex::new(app)),
        };
        *self.0.incarnations.lock().entry(id).or_default() += 1;
        self.0.servers.lock().insert(id, server.clone());
        drop(SimRuntime::spawn(async move {
            while let Some(event) = inbox.recv().await {
                server.app.lock().event(event, &server.member);
            }
        }));
        drop(SimRuntime::spawn(self.clone().schedule(id)));
    }

    /// The server is gone, and what its disk had not written.
    pub(super) async fn power_cut(&self, id: ServerId) {
        let server = self.0.servers.lock().remove(&id);
        let Some(server) = server else { return };
        self.disk(id).power_cut();
        server.member.stop().await;
        // Writes that were still on their way out never happened.
        self.disk(id).power_cut();
    }

    /// Power goes everywhere, and is back at once.
    pub(super) async fn power_cut_all(&self) {
        for id in self.0.disks.keys() {
            self.power_cut(*id).await;
        }
        for id in self.0.disks.keys() {
            self.start(*id).await;
        }
    }

    /// Nothing passes between `id` and the others.
    pub(super) fn isolate(&self, id: ServerId) {
        let others = self.0.disks.keys().filter(|other| **other != id);
        let mut cut = self.0.cut.lock();
        cut.extend(others.flat_map(|other| [(id, *other), (*other, id)]));
    }

    /// Nothing passes from `from` to `to`.
    pub(super) fn cut(&self, from: ServerId, to: ServerId) {
        self.0.cut.lock().insert((from, to));
    }

    /// Delays every message by `one_way`.
    pub(super) fn set_distance(&self, one_way: Duration) {
        *self.0.distance.lock() = one_way;
    }

    pub(super) fn heal(&self) {
        self.0.cut.lock().clear();
        self.0.disks.values().for_each(|disk| disk.set_takes(None));
    }

    fn is_cut(&self, from: ServerId, to: ServerId) -> bool {
        self.0.cut.lock().contains(&(from, to))
    }

    /// The member that leads with the highest term, waited for.
    pub(super) async fn leader(&self) -> ServerId {
        let end = now() + ms(20_000);
        while now() < end {
            let leads = |id: &ServerId| self.member(*id).map(|m| m.status()).filter(|s| s.leads);
            let leader = self.0.disks.keys().filter_map(|id| Some((leads(id)?.term, *id)));
            if let Some((_, id)) = leader.max() {
                return id;
            }
            pass(ms(5)).await;
        }
        panic!("nobody leads for 20 s");
    }

    /// Waits until `holds`.
    pub(super) async fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let end = now() + ms(20_000);
        while !holds() {
            assert!(now() < end, "not within 20 s: {what}");
            pass(ms(5)).await;
        }
    }

    /// Heartbeats and elections of one server's member.
    async fn schedule(self, me: ServerId) {
        let mut elections = Elections::new(me, 0);
        let life = self.0.incarnations.lock()[&me];
        let mut heard: BTreeMap<ServerId, Heard> = BTreeMap::new();
        loop {
            pass(ms(50)).await;
            let incarnations = self.0.incarnations.lock().clone();
            let member = self.member(me).filter(|_| incarnations[&me] == life);
            let Some(member) = member else { return };
            for (id, incarnation) in incarnations.into_iter().filter(|(id, _)| *id != me) {
                let entry = heard.entry(id).or_insert_with(|| Heard {
                    at: now(),
                    incarnation,
                    ..Heard::default()
                });
                if self.is_cut(id, me) || self.is_cut(me, id) {
                    continue;
                }
                let other = self.member(id);
                entry.refuses = other.is_none();
                if let Some(other) = other {
                    *entry = Heard {
                        at: now(),
                        incarnation,
                        refuses: false,
                        leads: other.status().leads,
                    };
                }
            }
            let random = random(u64::MAX);
            let act = elections.decide(now(), &member.status(), &heard, random);
            member.set_leader_alive_for(elections.leader_alive_for());
            if let Some(act) = act {
                member.act(act);
            }
        }
    }
}
