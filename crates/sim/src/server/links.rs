//! One incarnation of a server's process, and its links to other servers: heartbeats, raft calls and elections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{AbortHandle, BoxFuture, abortable};
use natterjack_cluster::driver::{Network, Registration, is_stream};
use natterjack_cluster::membership::identity;
use natterjack_cluster::membership::quorum::{self, LOST_AFTER, Losses};
use natterjack_cluster::{LEVEL_READS, Peer};
use natterjack_raft::member::{
    AppliedState, Channel, ElectionAction, Elections, Inbox, JournalLog, Liveness, ServerId, Start, Transport,
};
use natterjack_sim_runtime::{Process, SimRuntime};
use parking_lot::Mutex;

use super::{Member, Server};
use crate::disk::Identity;
use crate::time::{ms, now, random, spawn, timeout};
use crate::world::World;

/// Silence after which a server counts as offline.
const OFFLINE_TIMEOUT: Duration = ms(1_000);
/// How long the others may take to learn from a server that it was removed.
const HEARTBEAT_INTERVAL: Duration = ms(250);
const CALL_TIMEOUT: Duration = ms(12_000);

/// The heartbeat of a server.
#[derive(Debug, Clone, Default)]
pub(super) struct Heartbeat {
    pub(super) cluster_id: u64,
    pub(super) removed_at: Option<Duration>,
    pub(super) claims: Arc<BTreeSet<ServerId>>,
    leads: Arc<[u64]>,
}

#[derive(Debug, Default)]
struct KnownServer {
    liveness: Liveness,
    heartbeat: Heartbeat,
}

impl KnownServer {
    fn is_online(&self) -> bool {
        !self.liveness.refuses && now() <= self.liveness.at + OFFLINE_TIMEOUT
    }
}

struct RegisteredMember {
    member: Member,
    elections: Elections,
    campaigns_from: Duration,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) heartbeat: Heartbeat,
    pub(super) lost: BTreeSet<ServerId>,
    pub(super) rescue_until: Duration,
    pub(super) foreign_claim: Option<u64>,
    known: BTreeMap<ServerId, KnownServer>,
    tasks: Vec<AbortHandle>,
    members: Vec<Member>,
    has_ended: bool,
}

pub(crate) struct Links {
    pub(crate) me: ServerId,
    pub(crate) world: World,
    pub(crate) process: Process,
    incarnation: u64,
    started: Duration,
    pub(super) state: Mutex<State>,
    registered: Mutex<BTreeMap<u64, RegisteredMember>>,
}

impl Links {
    pub(super) fn new(me: ServerId, world: &World) -> Arc<Self> {
        Arc::new(Self {
            me,
            world: world.clone(),
            process: Process::default(),
            incarnation: random(u64::MAX),
            started: now(),
            state: Mutex::default(),
            registered: Mutex::default(),
        })
    }

    /// Runs `task` until the process ends.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (mut state, (task, abort)) = (self.state.lock(), abortable(task));
        if !state.has_ended {
            state.tasks.push(abort);
            let process = self.process.clone();
            spawn(async move { _ = process.run(task).await });
        }
    }

    /// Ends the process, and returns all members that it has started.
    pub(super) fn end(&self) -> Vec<Member> {
        self.process.resume();
        self.registered.lock().clear();
        let mut state = self.state.lock();
        state.has_ended = true;
        state.tasks.drain(..).for_each(|task| task.abort());
        std::mem::take(&mut state.members)
    }

    /// Whether this process was told of its removal from the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.state.lock().heartbeat.removed_at.is_some()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    pub(super) fn peers(&self) -> Vec<Peer> {
        let state = self.state.lock();
        let peer = |(id, known): (&ServerId, &KnownServer)| Peer {
            id: *id,
            cluster: self.world.machine(*id).cluster.into(),
            is_online: known.is_online(),
            last_seen: now() - known.liveness.at,
            has_jetstream: if *id == self.me {
                state.heartbeat.removed_at.is_none()
            } else {
                known
                    .heartbeat
                    .removed_at
                    .is_none_or(|at| now() < at + HEARTBEAT_INTERVAL)
            },
            level: LEVEL_READS,
            ..Peer::default()
        };
        state.known.iter().map(peer).collect()
    }

    pub(super) fn is_online(&self, id: ServerId) -> bool {
        self.state
            .lock()
            .known
            .get(&id)
            .is_some_and(KnownServer::is_online)
    }

    pub(super) fn online_servers(&self) -> BTreeSet<ServerId> {
        let known = &self.state.lock().known;
        known
            .iter()
            .filter(|(_, known)| known.is_online())
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn claims_leadership(&self, id: ServerId, group: u64) -> bool {
        id != self.me
            && self
                .state
                .lock()
                .known
                .get(&id)
                .is_some_and(|known| known.is_online() && known.heartbeat.leads.contains(&group))
    }

    pub(super) fn unresponsive(&self) -> BTreeSet<ServerId> {
        let state = self.state.lock();
        let last_seen = |id: &ServerId| {
            state
                .known
                .get(id)
                .map_or(self.started, |known| known.liveness.at)
        };
        self.world
            .all_ids()
            .into_iter()
            .filter(|id| now() >= last_seen(id) + LOST_AFTER)
            .collect()
    }

    pub(crate) fn is_rescuing(&self) -> bool {
        now() < self.state.lock().rescue_until
    }

    /// Whether any group here has no quorum.
    pub(super) fn needs_rescue(&self) -> bool {
        let online = self.online_servers();
        self.registered.lock().iter().any(|(group, registered)| {
            quorum::needs_rescue(&registered.member.status(), &online, |id| {
                self.claims_leadership(id, *group)
            })
        })
    }

    fn with_losses<T>(&self, read: impl FnOnce(Losses<'_>) -> T) -> Option<T> {
        let is_rescuing = self.is_rescuing();
        let removed = &self.state.lock().lost.clone();
        (is_rescuing || !removed.is_empty()).then(|| {
            read(Losses {
                peers: &self.peers(),
                removed,
                is_rescuing,
            })
        })
    }

    /// Delivers a call to server `to`, and returns its reply.
    pub(super) async fn call<F: Future<Output = io::Result<Bytes>> + Send>(
        &self,
        to: ServerId,
        answer: impl FnOnce(Arc<Server>) -> F,
    ) -> io::Result<Bytes> {
        let network = self.world.network();
        if self.has_ended() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        network.transmit(self.me, to).await?;
        let server = self
            .world
            .server(to)
            .filter(|server| !identity::conflict(self.cluster_id(), server.links.cluster_id()));
        let server = server.ok_or(io::ErrorKind::ConnectionRefused)?;
        let links = Arc::clone(&server.links);
        let reply = timeout(CALL_TIMEOUT, links.process.run(answer(server)))
            .await
            .filter(|_| !links.has_ended())
            .ok_or(io::ErrorKind::TimedOut)?;
        network.transmit(to, self.me).await?;
        reply
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.state.lock().heartbeat.cluster_id
    }

    /// Receives the heartbeats of all reachable servers.
    pub(super) fn receive_heartbeats(&self) {
        for id in self
            .world
            .all_ids()
            .into_iter()
            .filter(|id| self.world.network().connects(*id, self.me) && !self.world.is_suspended(*id))
        {
            let heartbeat = self.world.server(id).map(|server| {
                (
                    server.links.incarnation,
                    server.links.state.lock().heartbeat.clone(),
                )
            });
            let mut state = self.state.lock();
            if let Some((_, heartbeat)) = &heartbeat
                && identity::conflict(heartbeat.cluster_id, state.heartbeat.cluster_id)
                && heartbeat.claims.contains(&self.me)
            {
                state.foreign_claim = Some(heartbeat.cluster_id);
            }
            if let Some((incarnation, heartbeat)) = heartbeat.filter(|(_, heartbeat)| {
                !identity::conflict(heartbeat.cluster_id, state.heartbeat.cluster_id)
            }) {
                let liveness = Liveness {
                    at: now(),
                    incarnation,
                    ..Liveness::default()
                };
                state.known.insert(id, KnownServer { liveness, heartbeat });
            } else if let Some(known) = state.known.get_mut(&id) {
                known.liveness.refuses = true;
            }
        }
    }

    /// Runs the heartbeats and elections of all groups. With `may_request_heartbeats`, members that may have missed a
    /// commit ask their leader for a heartbeat.
    pub(super) fn run_elections(&self, may_request_heartbeats: bool) {
        let mut leads = Vec::new();
        for (group, registered) in &mut *self.registered.lock() {
            let status = registered.member.status();
            let liveness = |(id, known): (&ServerId, &KnownServer)| {
                (
                    *id,
                    Liveness {
                        leads: known.heartbeat.leads.contains(group),
                        ..known.liveness
                    },
                )
            };
            let members = status.members.all();
            let mut liveness = self
                .state
                .lock()
                .known
                .iter()
                .filter(|(id, _)| **id != self.me && members.contains(id))
                .map(liveness)
                .collect();
            self.with_losses(|losses| losses.add_stand_ins(*group, &status.members, &mut liveness, now()));
            let action = registered
                .elections
                .decide(now(), &status, &liveness, random(u64::MAX));
            registered
                .member
                .set_leader_alive_for(registered.elections.leader_alive_for());
            match action {
                Some(ElectionAction::Elect { .. })
                    if now() < registered.campaigns_from && status.leader.is_none() => {}
                Some(action) => registered.member.act(action),
                None if may_request_heartbeats => {
                    let mut servers = self.world.all_ids().into_iter();
                    let claimant = || servers.find(|id| self.claims_leadership(*id, *group));
                    if let Some(source) = registered.member.heartbeat_source(&status, claimant) {
                        registered.member.request_heartbeat_from(source);
                    }
                }
                None => {}
            }
            leads.extend(status.leads.then_some(*group));
        }
        self.state.lock().heartbeat.leads = leads.into();
        if self.is_rescuing() && !self.needs_rescue() {
            self.state.lock().rescue_until = Duration::ZERO;
        }
    }

    fn member(&self, group: u64) -> Option<Member> {
        Some(Arc::clone(&self.registered.lock().get(&group)?.member))
    }

    /// The network of a group that belongs to `stream`.
    pub(super) fn group(self: &Arc<Self>, group: u64, stream: u64, election_delay: Duration) -> GroupLinks {
        let identity = Identity {
            group,
            key: group ^ ((self.cluster_id() % 999_983) << 16),
            stream,
        };
        GroupLinks {
            links: Arc::clone(self),
            identity,
            campaigns_from: now() + election_delay,
        }
    }
}

#[derive(Clone)]
pub(super) struct GroupLinks {
    pub(super) links: Arc<Links>,
    pub(super) identity: Identity,
    campaigns_from: Duration,
}

struct RegistrationGuard(Arc<Links>, u64, Member);

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.0
            .registered
            .lock()
            .retain(|group, registered| *group != self.1 || !Arc::ptr_eq(&registered.member, &self.2));
    }
}

impl Network<SimRuntime> for GroupLinks {
    fn start(
        &self,
        applied_state: AppliedState,
        log: Arc<JournalLog>,
        inbox: Inbox,
    ) -> BoxFuture<'_, io::Result<natterjack_raft::Member<SimRuntime>>> {
        let me = self.links.me;
        let storage = self.links.world.disk(me).storage(self.identity, log);
        Box::pin(natterjack_raft::Member::start(
            Start {
                me,
                applied_state,
                ..Start::default()
            },
            storage,
            self.clone(),
            inbox,
        ))
    }

    fn register(&self, member: &Member) -> Registration {
        let (links, group) = (&self.links, self.identity.group);
        let registered = RegisteredMember {
            member: Arc::clone(member),
            elections: Elections::new(links.me, group),
            campaigns_from: self.campaigns_from,
        };
        links.registered.lock().insert(group, registered);
        links.state.lock().members.push(Arc::clone(member));
        Box::new(RegistrationGuard(Arc::clone(links), group, Arc::clone(member)))
    }
}

impl Transport for GroupLinks {
    async fn call(&self, to: ServerId, request: Bytes, _channel: Channel) -> io::Result<Bytes> {
        let (links, group) = (&self.links, self.identity.group);
        let stand_in =
            |losses: Losses<'_>| losses.answer(to, group, &links.member(group)?.status().members, &request);
        if !links.is_online(to)
            && let Some(reply) = links.with_losses(stand_in).flatten()
        {
            return reply;
        }
        links
            .call(to, |server| async move {
                server
                    .links
                    .member(group)
                    .ok_or(io::ErrorKind::NotFound)?
                    .answer(request)
                    .await
            })
            .await
    }

    fn is_recovery_managed(&self) -> bool {
        is_stream(self.identity.group)
    }
}
