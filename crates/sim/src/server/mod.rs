//! A simulated server: the environment that the control plane gets in place of the real server's tasks and sockets.

mod consumers;
mod links;
mod output;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use links::Links;
use natterjack_cluster::membership::quorum::RESCUE_TIMEOUT;
use natterjack_cluster::meta::{self, META, MetaState};
use natterjack_cluster::reconcile::{Opening, cleanup, snapshots};
use natterjack_cluster::rpc::{self, Envelope};
use natterjack_cluster::{
    Disposal, LocalReplica as _, Node, Notice, Peer, Service, Settings, Task, leadership,
};
use natterjack_jetstream::Command;
use natterjack_jetstream::meta::{Assignment, CLUSTER_GROUP};
use natterjack_jetstream::stream::config::same;
use natterjack_jsapi::GoTime;
use natterjack_raft::member::{JournalLog, ServerId};
use natterjack_store::GroupId;
use openraft_rt_sim::SimRuntime;
pub(crate) use output::Letter;
use parking_lot::Mutex;
pub(crate) use site::{Handle, Site};

use crate::disk::ServerDisk;
use crate::streams::id_of;
use crate::time::{ms, now, pass};
use crate::world::World;

const ROUND: Duration = ms(50);

pub(crate) type Member = Arc<natterjack_raft::Member<SimRuntime>>;

pub(crate) struct Server {
    pub(crate) links: Arc<Links>,
    pub(crate) meta: MetaState<SimRuntime>,
    disk: ServerDisk,
    sites: Mutex<BTreeMap<u64, Handle>>,
}

impl Server {
    pub(crate) async fn start(me: ServerId, world: &World) -> io::Result<Arc<Self>> {
        let (links, disk) = (Links::new(me, world), world.disk(me));
        let log = JournalLog::open(disk.store()?.member_group(CLUSTER_GROUP)?)?;
        let (meta, events) = MetaState::open(me, log, Arc::new(links.group(META, 0, Duration::ZERO))).await?;
        let server = Arc::new(Self {
            links,
            meta,
            disk,
            sites: Mutex::default(),
        });
        meta::join(&*server);
        server.links.spawn(Arc::clone(&server).run());
        for (_, task) in natterjack_cluster::tasks(&server, events) {
            server.links.spawn(task);
        }
        Ok(server)
    }

    async fn run(self: Arc<Self>) {
        for round in 0_u64.. {
            self.links.hear();
            self.links.run_elections(round % 10 == 9);
            for (_, site) in self.replicas() {
                site.with(Site::round);
            }
            if round % 20 == 0 {
                self.meta.save_if_due(self.wall_clock());
            }
            pass(ROUND).await;
        }
    }

    /// Ends the process, and returns its members to be stopped.
    pub(crate) fn end(&self) -> Vec<Member> {
        let members = self.links.end();
        drop(std::mem::take(&mut *self.sites.lock()));
        members
    }

    pub(crate) fn site(&self, stream: u64) -> Option<Handle> {
        self.sites
            .lock()
            .values()
            .find(|site| site.stream == stream)
            .cloned()
    }

    /// Handles a `META.RESCUE` request.
    pub(crate) fn rescue(&self) {
        let status = self.meta.status();
        if (status.doubts || status.members.is_voter(self.me())) && self.links.needs_rescue() {
            self.links.state.lock().rescue_until = now() + RESCUE_TIMEOUT;
        }
    }

    fn dispose(&self, group: u64, disposal: Disposal) {
        let (world, Some((_, stream, _))) = (&self.links.world, self.disk.lookup(group)) else {
            return;
        };
        world
            .checks()
            .note(format_args!("{}/{group}: {disposal:?}", self.me()));
        if disposal == Disposal::Delete {
            world.check_deletion(self.me(), stream, group);
        }
        self.disk.remove(group);
        world.checks().votes.lock().forget((
            self.links.group(group, stream, Duration::ZERO).identity.key,
            self.me(),
        ));
    }

    fn note_abandoned(&self, request: rpc::Abandon) {
        let name = self
            .meta
            .assigned(request.group)
            .map(|assigned| assigned.config.name.clone());
        if let Some(spec) = self
            .links
            .world
            .streams()
            .iter()
            .find(|spec| Some(spec.name()) == name)
        {
            self.links
                .world
                .checks()
                .copies
                .lock()
                .abandoned
                .extend(request.servers.into_iter().map(|id| (spec.id, id)));
        }
    }

    async fn answer(&self, from: ServerId, service: Service, body: Bytes) -> io::Result<Bytes> {
        match service {
            Service::Requests => {
                let request = Envelope::decode(&body)?;
                if request.is::<rpc::Abandon>() {
                    self.note_abandoned(Envelope::decode(&body)?.open()?);
                }
                rpc::answer(self, from, request).await
            }
            Service::Snapshots => snapshots::answer(self, body).await,
        }
    }
}

impl Node for Server {
    type Rt = SimRuntime;
    type Replica = Handle;

    fn meta(&self) -> &MetaState<SimRuntime> {
        &self.meta
    }

    fn settings(&self) -> Settings {
        let world = &self.links.world;
        Settings {
            cluster: world.machine(self.me()).cluster.into(),
            gateways: world.clusters(),
            ..Settings::default()
        }
    }

    fn wall_clock(&self) -> GoTime {
        GoTime(self.links.world.clock(self.me()).wall_ns)
    }

    fn can_write(&self) -> bool {
        true
    }

    fn run_blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    fn notify(&self, notice: Notice<'_>) {
        let (world, checks) = (&self.links.world, self.links.world.checks());
        match notice {
            Notice::ClusterId(id) => self.links.state.lock().beat.cluster_id = id,
            Notice::Removed => self.links.state.lock().beat.is_removed = true,
            Notice::Elected(term) => {
                checks.note(format_args!("{} is meta leader in term {term}", self.me()));
                if let id @ 1.. = self.links.cluster_id() {
                    let is_only = checks.leaders.lock().leads(id, term, self.me());
                    checks.hold(is_only);
                }
            }
            Notice::Assigned(assigned) => world.note_assignment(assigned),
            Notice::Recreated(assigned) => world.check_restart(id_of(&assigned.config), None),
            Notice::Promoting(assigned, last) => world.check_restart(id_of(&assigned.config), Some(last)),
            Notice::RepairFailed(group) => {
                _ = self
                    .replica(group)
                    .map(|site| site.with(|site, _| site.repair_at = now() + ms(2_000)))
            }
            Notice::Unassigned(_) | Notice::Copied(_) => {}
        }
    }

    fn poll(&self) -> BoxFuture<'_, ()> {
        for (group, site) in self.replicas() {
            site.with(|site, now| site.tick_consumers(self.meta.assigned(group).as_deref(), now));
        }
        Box::pin(ready(()))
    }

    fn peers(&self) -> Vec<Peer> {
        self.links.peers()
    }

    fn is_online(&self, server: ServerId) -> bool {
        self.links.is_online(server)
    }

    fn claims_lead(&self, server: ServerId, group: u64) -> bool {
        self.links.claims_lead(server, group)
    }

    fn routed(&self) -> BoxFuture<'_, (usize, usize)> {
        Box::pin(ready(self.links.world.routed(self.me())))
    }

    fn call(&self, to: ServerId, service: Service, body: Bytes) -> BoxFuture<'_, io::Result<Bytes>> {
        let from = self.me();
        Box::pin(self.links.call(to, move |server| async move {
            server.answer(from, service, body).await
        }))
    }

    fn is_rescuing(&self) -> bool {
        self.links.is_rescuing()
    }

    fn silent(&self) -> BTreeSet<ServerId> {
        self.links.silent()
    }

    fn set_lost(&self, lost: BTreeSet<ServerId>) {
        self.links.state.lock().lost = lost;
    }

    fn replica(&self, group: u64) -> Option<Handle> {
        self.sites.lock().get(&group).cloned()
    }

    fn replicas(&self) -> Vec<(u64, Handle)> {
        self.sites
            .lock()
            .iter()
            .map(|(group, site)| (*group, site.clone()))
            .collect()
    }

    fn stored(&self) -> Vec<u64> {
        self.disk.replicas()
    }

    fn local_id(&self, group: u64) -> Option<GroupId> {
        Some(self.disk.lookup(group)?.0)
    }

    fn open(&self, opening: Opening) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let site = Handle::open(&self.links, &opening)
                .await
                .map_err(|error| error.to_string())?;
            self.sites.lock().insert(opening.assigned.group, site);
            Ok(())
        })
    }

    fn close(&self, group: u64, disposal: Disposal) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let site = self.sites.lock().remove(&group);
            for member in site
                .map(|site| site.with(|site, _| site.close()))
                .unwrap_or_default()
            {
                member.stop().await;
            }
            self.dispose(group, disposal);
        })
    }

    fn dispose_stored(&self, group: u64) -> BoxFuture<'_, Result<(), String>> {
        let created = self.disk.lookup(group).map(|(.., created)| created);
        self.dispose(
            group,
            self.meta
                .read(|registry| cleanup::disposal(registry, group, created)),
        );
        Box::pin(ready(Ok(())))
    }

    fn hand_over_replica(&self, replica: Handle, peers: Vec<Peer>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let member = replica.member().ok_or("it is suspended")?;
            leadership::transfer(&member, self.me(), &peers, None)
                .await
                .map_err(|error| error.to_string())
        })
    }

    /// The checks compare replicas themselves, and fail the run if these differ.
    fn due_comparisons(&self) -> Vec<u64> {
        Vec::new()
    }

    fn run_task(&self, _group: u64, replica: Handle, task: Task) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Task::Configure(assigned) = task else {
                return Err(format!("no simulated client causes {task:?}"));
            };
            let command = Command::Config(Box::new(assigned.config.clone()));
            replica.with(|site, _| site.term().map(|_| site.group.propose(command, None)));
            // As in the server, the task lasts until the entry is committed or the leadership ends.
            let term = replica.with(|site, _| site.term());
            let is_open = || term.is_some() && replica.with(|site, _| site.term()) == term;
            pass(ms(250)).await;
            while is_open() && !same(&replica.config(), &assigned.config) {
                pass(ms(250)).await;
            }
            Ok(())
        })
    }

    fn imports(&self) -> Vec<Assignment> {
        self.disk
            .imports()
            .into_iter()
            .map(|(stream, _)| stream)
            .collect()
    }

    fn import_last_seq(&self, _account: &str, name: &str) -> Option<u64> {
        Some(
            self.disk
                .imports()
                .into_iter()
                .find(|(stream, _)| stream.config.name == name)?
                .1,
        )
    }

    fn finish_import(&self, stream: Assignment) -> BoxFuture<'_, Result<(), String>> {
        self.disk.finish_import(stream.group);
        Box::pin(ready(Ok(())))
    }
}
