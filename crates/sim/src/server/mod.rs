//! A simulated server: the environment that the control plane gets in place of the real server's tasks and sockets.

mod host;
mod links;
mod observer;
mod output;
mod peers;
mod replica;
mod standalone;
mod tier;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_cluster::membership::has_later_survivor;
use natterjack_cluster::membership::quorum::RESCUE_TIMEOUT;
use natterjack_cluster::meta::{self, META, MetaState};
use natterjack_cluster::reconcile::{Opening, cleanup, snapshots};
use natterjack_cluster::registry::CLUSTER_GROUP;
use natterjack_cluster::rpc::{self, Envelope};
use natterjack_cluster::{
    Disposal, LocalReplica as _, Node, Notice, Peer, Service, Settings, Task, leadership,
};
use natterjack_jetstream::meta::Assignment;
use natterjack_jsapi::GoTime;
use natterjack_raft::member::{JournalLog, ServerId};
use natterjack_sim_runtime::SimRuntime;
use natterjack_store::GroupId;
use natterjack_stream_task::{Control, Ending};
use parking_lot::Mutex;

use crate::disk::ServerDisk;
use crate::streams::id_of;
use crate::time::{ms, now, random, sleep};
use crate::variant::Variant;
use crate::world::World;
pub(crate) use host::{SimHost, SimReplica, SimStream, SimTask};
use links::Links;
pub(crate) use output::ClientMessage;
pub(crate) use replica::{Replica, ReplicaHandle};
pub(crate) use tier::tier_status;

const ROUND: Duration = ms(50);

pub(crate) type Member = Arc<natterjack_raft::Member<SimRuntime>>;

pub(crate) struct Server {
    pub(crate) links: Arc<Links>,
    pub(crate) meta: MetaState<SimRuntime>,
    disk: ServerDisk,
    open_replicas: Mutex<BTreeMap<u64, ReplicaHandle>>,
}

impl Server {
    pub(crate) async fn start(me: ServerId, world: &World) -> io::Result<Arc<Self>> {
        let (links, disk) = (Links::new(me, world), world.disk(me));
        let log = JournalLog::open(disk.store()?.member_group(CLUSTER_GROUP)?)?;
        let network = Arc::new(links.group(META, 0, Duration::ZERO));
        let (meta, events) = links.process.run(MetaState::open(me, log, network)).await?;
        let server = Arc::new(Self {
            links,
            meta,
            disk,
            open_replicas: Mutex::default(),
        });
        if world.variant() == Variant::Standalone {
            for spec in world.streams() {
                let stream = standalone::open(&server.links, spec)?;
                server.open_replicas.lock().insert(spec.id, stream);
            }
            return Ok(server);
        }
        meta::join(&*server);
        server.links.spawn(Arc::clone(&server).run());
        for (_, task) in natterjack_cluster::tasks(&server, events) {
            server.links.spawn(task);
        }
        Ok(server)
    }

    async fn run(self: Arc<Self>) {
        for round in 0..u64::MAX {
            self.links.receive_heartbeats();
            self.links.run_elections(round % 10 == 9);
            if self.disk.is_full() {
                // The journal's thread polls a full disk.
                self.disk.schedule_write();
            }
            if round % 20 == 0 {
                self.meta.save_if_due(self.wall_clock());
            }
            let due = now() + ROUND;
            sleep(ROUND).await;
            if now() > due {
                // After a suspension, other tasks may run before this one notices that its peers are silent.
                sleep(ms(random(50))).await;
            }
        }
    }

    /// Ends the process, and returns its members to be stopped.
    pub(crate) fn end(&self) -> Vec<Member> {
        let members = self.links.end();
        let replicas = std::mem::take(&mut *self.open_replicas.lock());
        replicas.values().for_each(ReplicaHandle::abandon);
        members
    }

    pub(crate) fn replica_of_stream(&self, stream: u64) -> Option<ReplicaHandle> {
        self.open_replicas
            .lock()
            .values()
            .find(|replica| replica.id == stream)
            .cloned()
    }

    /// Handles a `META.RESCUE` request.
    pub(crate) async fn rescue(&self) {
        let status = self.meta.status();
        if (status.is_recovering || status.members.is_voter(self.me()))
            && self.links.needs_rescue()
            && !has_later_survivor(self).await
        {
            self.links.state.lock().rescue_until = now() + RESCUE_TIMEOUT;
        }
    }

    fn dispose(&self, group: u64, disposal: Disposal) {
        let (world, Some((_, stream, _))) = (&self.links.world, self.disk.lookup(group)) else {
            return;
        };
        world
            .checks()
            .trace(format_args!("{}/{group}: {disposal:?}", self.me()));
        if disposal != Disposal::SetAside {
            world.check_deletion(self.me(), stream, group);
        }
        self.disk.remove(group);
        world.checks().votes.lock().forget((
            self.links.group(group, stream, Duration::ZERO).identity.key,
            self.me(),
        ));
    }

    fn record_abandoned(&self, request: rpc::Abandon) {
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
                    self.record_abandoned(Envelope::decode(&body)?.open()?);
                }
                rpc::answer(self, from, request).await
            }
            Service::Snapshots => snapshots::answer(self, body).await,
        }
    }
}

impl Node for Server {
    type Rt = SimRuntime;
    type Replica = ReplicaHandle;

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
        !self.disk.is_full()
    }

    fn run_blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    fn log_debug(&self, text: std::fmt::Arguments<'_>) {
        self.links.world.checks().trace(format_args!("log: {text}"));
    }

    fn notify(&self, notice: Notice<'_>) {
        let (world, checks) = (&self.links.world, self.links.world.checks());
        match notice {
            Notice::ClusterId(id) => self.links.state.lock().heartbeat.cluster_id = id,
            Notice::Removed => self.links.state.lock().heartbeat.removed_at = Some(now()),
            Notice::Elected(term) => {
                checks.trace(format_args!("{} is meta leader in term {term}", self.me()));
                if let id @ 1.. = self.links.cluster_id() {
                    let is_only = checks.leaders.lock().leads(id, term, self.me());
                    checks.record(is_only);
                }
            }
            Notice::Assigned(assigned) => world.trace_assignment(assigned),
            Notice::Recreated(assigned) => world.check_restart(id_of(&assigned.config), None),
            Notice::Promoting(assigned, last) => world.check_restart(id_of(&assigned.config), Some(last)),
            Notice::RepairFailed(group) => {
                _ = self
                    .replica(group)
                    .map(|replica| replica.with(|replica, _| replica.outbox.repair_at = now() + ms(2_000)))
            }
            Notice::Loss(assigned, why) => {
                checks.trace(format_args!("{} reports a loss: {why}", assigned.config.name))
            }
            Notice::Unassigned(_) | Notice::DamageOmitted(_) | Notice::SnapshotInstalled(_) => {}
        }
    }

    fn poll(&self) -> BoxFuture<'_, ()> {
        for (group, replica) in self.replicas() {
            if let Some(assigned) = self.meta.assigned(group) {
                replica.poll(&assigned.members);
            }
        }
        Box::pin(ready(()))
    }

    fn peers(&self) -> Vec<Peer> {
        self.links.peers()
    }

    fn is_online(&self, server: ServerId) -> bool {
        self.links.is_online(server)
    }

    fn claims_leadership(&self, server: ServerId, group: u64) -> bool {
        self.links.claims_leadership(server, group)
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

    fn exchange_claims(&self, servers: BTreeSet<ServerId>) -> Option<u64> {
        let mut state = self.links.state.lock();
        state.heartbeat.claims = Arc::new(servers);
        state.foreign_claim.take()
    }

    fn is_rescuing(&self) -> bool {
        self.links.is_rescuing()
    }

    fn unresponsive(&self) -> BTreeSet<ServerId> {
        self.links.unresponsive()
    }

    fn set_lost(&self, lost: BTreeSet<ServerId>) {
        self.links.state.lock().lost = lost;
    }

    fn replica(&self, group: u64) -> Option<ReplicaHandle> {
        self.open_replicas.lock().get(&group).cloned()
    }

    fn replicas(&self) -> Vec<(u64, ReplicaHandle)> {
        self.open_replicas
            .lock()
            .iter()
            .map(|(group, replica)| (*group, replica.clone()))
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
            let replica = ReplicaHandle::open(&self.links, &opening)
                .await
                .map_err(|error| error.to_string())?;
            self.open_replicas.lock().insert(opening.assigned.group, replica);
            Ok(())
        })
    }

    fn close(&self, group: u64, disposal: Disposal) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let replica = self.open_replicas.lock().remove(&group);
            if let Some(replica) = replica {
                let is_deleted = disposal == Disposal::Delete;
                let ending = if is_deleted { Ending::Deleted } else { Ending::Left };
                replica.close(ending).await;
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

    fn transfer_stream_leadership(
        &self,
        replica: ReplicaHandle,
        peers: Vec<Peer>,
    ) -> BoxFuture<'_, Result<(), String>> {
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

    fn run_task(&self, _group: u64, replica: ReplicaHandle, task: Task) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Task::Configure(assigned) = task else {
                return Err(format!("no simulated client causes {task:?}"));
            };
            let config = Box::new(assigned.config.clone());
            let updated = replica.stream.ask(|reply| Control::UpdateConfig {
                config,
                is_slow: false,
                reply,
            });
            // Without a reply the leadership has ended, and the next leader tries again.
            updated
                .await
                .transpose()
                .map(drop)
                .map_err(|error| error.description.to_string())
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
