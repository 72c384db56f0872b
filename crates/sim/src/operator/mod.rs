//! An operator who changes the cluster at any moment, also in the middle of faults and of earlier changes.

mod deletions;
mod disks;
mod requests;
mod tier;

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use deletions::{are_deleted, create_and_delete};
pub(crate) use disks::may_lose_disk;
use natterjack_raft::member::ServerId;
pub(crate) use requests::{create_stream, create_with};
pub(crate) use tier::{disturb_tier, reload_tiers, repair_bucket, update};

use crate::disk::Image;
use crate::faults::Outages;
use crate::time::{chance, ms, now, pick, random, sleep};
use crate::world::World;

const CLUSTERS: [&str; 3] = ["A", "B", "C"];
const SERVERS_MAX: usize = 9;
/// Time without a meta leader after which the operator asks for a rescue, if servers are destroyed.
const RESCUE_AFTER: Duration = ms(8_000);
const CLEAN_UP_TIMEOUT: Duration = ms(90_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Move,
    MoveToCluster,
    CancelMove,
    Scale,
    RemovePeer,
    Evacuate,
    Remove,
    /// Remove a server that is down, and restart it after its streams have continued without it.
    GiveUp,
    Add,
    Wipe,
    Destroy,
    /// Destroy, remove and add.
    Replace,
    /// Back up a disk, or restore a backup.
    Restore,
    /// Remove the destroyed servers, with a rescue if necessary.
    CleanUp,
    /// Start most servers on empty disks for a while.
    WrongVolumes,
}

const ALL: [Action; 14] = [
    Action::Move,
    Action::MoveToCluster,
    Action::CancelMove,
    Action::Scale,
    Action::RemovePeer,
    Action::Evacuate,
    Action::Remove,
    Action::GiveUp,
    Action::Add,
    Action::Wipe,
    Action::Destroy,
    Action::Replace,
    Action::Restore,
    Action::CleanUp,
];

pub(crate) struct Operator {
    actions: Vec<Action>,
    /// Percentage of all events that are operator actions.
    share: u64,
    backups: BTreeMap<ServerId, Image>,
    has_imported: bool,
}

impl Operator {
    fn new(actions: Vec<Action>, share: u64) -> Self {
        Self {
            actions,
            share,
            backups: BTreeMap::new(),
            has_imported: false,
        }
    }

    /// Sets up five servers, and an operator who only occasionally moves a stream or wipes a disk.
    pub(crate) fn calm(world: &World) -> Self {
        (0..5).for_each(|_| _ = world.add(CLUSTERS[0]));
        Self::new(
            [Action::Move, Action::Wipe]
                .into_iter()
                .filter(|_| chance(50))
                .collect(),
            10,
        )
    }

    /// Sets up three or four servers, and an operator who scales and moves streams, and wipes disks.
    pub(crate) fn small(world: &World) -> Self {
        (0..3 + u64::from(chance(25))).for_each(|_| _ = world.add(CLUSTERS[0]));
        let actions = [Action::Move, Action::Scale, Action::Wipe];
        Self::new(actions.into_iter().filter(|_| chance(40)).collect(), 25)
    }

    /// Sets up 1 to 9 servers in up to three clusters, some without JetStream.
    pub(crate) fn busy(world: &World) -> Self {
        let clusters = &CLUSTERS[..pick([1, 1, 1, 2, 3]).unwrap_or(1)];
        let (cluster, plain) = (
            || *pick(clusters).unwrap_or(&CLUSTERS[0]),
            if chance(25) { 50 } else { 0 },
        );
        world.add(cluster());
        for _ in 0..random(SERVERS_MAX as u64) {
            if chance(plain) {
                world.add_plain(cluster());
            } else {
                world.add(cluster());
            }
        }
        let mut actions: Vec<Action> = ALL.into_iter().filter(|_| chance(45)).collect();
        actions.extend((clusters.len() == 1 && chance(15)).then_some(Action::WrongVolumes));
        world.checks().trace(format_args!("operator: {actions:?}"));
        Self::new(actions, 30 + random(50))
    }

    pub(crate) const fn share(&self) -> u64 {
        self.share
    }

    /// Starts the servers one by one. A single one forms no meta group, as on nats-server, until a second one is added.
    pub(crate) async fn start(&mut self, world: &World) {
        if chance(40) {
            self.import(world).await;
        }
        for id in world.ids() {
            world.start(id).await;
            sleep(ms(random(100))).await;
        }
        if let [only] = world.ids()[..] {
            sleep(ms(random(5_000))).await;
            world.start(world.add(world.machine(only).cluster)).await;
        }
    }

    /// Imports the streams that are marked for import, once per run.
    pub(crate) async fn import(&mut self, world: &World) {
        if !std::mem::replace(&mut self.has_imported, true) {
            for spec in world.streams().iter().filter(|spec| spec.is_imported) {
                disks::import(world, spec).await;
            }
        }
    }

    pub(crate) async fn act(&mut self, world: &World, outages: &mut Outages) {
        // Wait while there is undetected damage, since recovery could not choose the intact copy.
        let Some(&action) = pick(&self.actions).filter(|_| outages.damaged(world).is_none()) else {
            return;
        };
        if chance(20) {
            self.import(world).await;
        }
        // Usually pick a server that has, or is about to get, a stream.
        let assigned = pick(world.streams())
            .and_then(|spec| world.assigned(spec))
            .filter(|_| chance(60));
        let id = assigned
            .and_then(|assigned| pick(assigned.members.clone()))
            .filter(|id| !world.machine(*id).is_destroyed);
        let id = id.unwrap_or_else(|| world.any_server());
        world.checks().trace(format_args!("operator: {action:?} ({id})"));
        match action {
            Action::Move
            | Action::MoveToCluster
            | Action::CancelMove
            | Action::Scale
            | Action::RemovePeer => _ = requests::change_stream(world, action),
            Action::Evacuate => requests::evacuate(world, id),
            Action::Remove if disks::is_expendable(world, id) => requests::remove(world, id),
            Action::GiveUp if disks::is_expendable(world, id) => {
                self.actions.retain(|other| *other != action);
                give_up(world, id).await;
            }
            Action::Remove | Action::GiveUp => {}
            Action::Add => add(world, world.machine(id).cluster).await,
            Action::Wipe => disks::wipe(world, id).await,
            Action::Destroy => _ = disks::destroy(world, id),
            Action::Replace => {
                if disks::destroy(world, id) {
                    *world.lull().lock() = now()..now() + ms(2_000);
                    sleep(ms(random(1_500))).await;
                    requests::remove(world, id);
                    sleep(ms(random(500))).await;
                    add(world, world.machine(id).cluster).await;
                }
            }
            Action::Restore => match self.backups.pop_first() {
                Some((id, image)) => disks::restore(world, outages, id, image).await,
                None => self
                    .backups
                    .extend(disks::back_up(world, id).map(|image| (id, image))),
            },
            Action::CleanUp => {
                outages.end(world).await;
                clean_up(world).await;
            }
            Action::WrongVolumes => {
                self.actions.retain(|other| *other != action);
                disks::wrong_volumes(world, outages).await;
            }
        }
    }
}

async fn give_up(world: &World, id: ServerId) {
    world.stop(id, false);
    *world.lull().lock() = now()..now() + ms(9_000);
    sleep(ms(2_000)).await;
    requests::remove(world, id);
    sleep(ms(3_000 + random(5_000))).await;
    world.start(id).await;
}

async fn add(world: &World, cluster: &'static str) {
    if world.ids().len() < SERVERS_MAX && disks::have_all_joined(world) {
        world.start(world.add(cluster)).await;
    }
}

/// Removes the destroyed servers while nothing else fails. Asks for a rescue if they leave the meta group without a quorum.
pub(crate) async fn clean_up(world: &World) {
    let (begin, has_losses) = (now(), world.ids() != world.all_ids());
    let mut rescue_at = begin + RESCUE_AFTER;
    while has_losses && now() < begin + CLEAN_UP_TIMEOUT && !world.checks().has_violation() {
        sleep(ms(500)).await;
        let Some(leader) = world.meta_leader() else {
            if now() >= rescue_at {
                world.checks().trace(format_args!("operator: rescue"));
                for server in world.servers() {
                    server.rescue().await;
                }
            }
            continue;
        };
        rescue_at = now() + RESCUE_AFTER;
        match leader
            .meta
            .status()
            .members
            .all()
            .into_iter()
            .find(|id| world.machine(*id).is_destroyed)
        {
            Some(id) => requests::remove(world, id),
            None if world.servers().iter().any(|server| server.links.is_rescuing()) => {}
            None => return,
        }
    }
}

/// Adds a server to a cluster that has lost all of its own, if the placement of a stream names that cluster.
pub(crate) async fn rebuild_clusters(world: World) {
    loop {
        sleep(ms(5_000)).await;
        let members = world
            .meta_leader()
            .map(|leader| leader.meta.status().members.all())
            .unwrap_or_default();
        let streams = world.streams().iter().filter_map(|spec| world.assigned(spec));
        let named = streams
            .filter(|assigned| assigned.members.is_disjoint(&members))
            .find_map(|assigned| assigned.config.placement.clone());
        let is_empty = |cluster: &&str| members.iter().all(|id| world.machine(*id).cluster != *cluster);
        if let Some(cluster) = CLUSTERS
            .into_iter()
            .filter(is_empty)
            .find(|cluster| named.as_ref().is_some_and(|named| named.cluster == *cluster))
        {
            world.start(world.add(cluster)).await;
        }
    }
}
