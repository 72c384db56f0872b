//! The operator's API requests. Each runs as a task on the meta leader, and is aborted if that server stops.

use std::fmt::Debug;
use std::sync::Arc;

use natterjack_cluster::assignment::{deletion, moves, placement};
use natterjack_cluster::registry::Assigned;
use natterjack_cluster::{Node as _, membership};
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::{Placement, StreamConfig};
use natterjack_raft::member::ServerId;

use super::Action;
use crate::server::Server;
use crate::streams::{ACCOUNT, Spec};
use crate::time::{ms, pick, sleep};
use crate::world::World;

pub(super) fn request<F: Future<Output: Debug> + Send + 'static>(
    world: &World,
    description: String,
    run: impl FnOnce(Arc<Server>) -> F,
) {
    let Some(leader) = world.meta_leader() else { return };
    let (checks, running) = (Arc::clone(world.checks()), run(Arc::clone(&leader)));
    leader.links.spawn(async move {
        let outcome = running.await;
        checks.trace(format_args!("operator: {description}: {outcome:?}"));
    });
}

/// Creates a stream, with fewer replicas if the cluster has too few servers.
pub(crate) async fn create_stream(world: &World, spec: &Spec) -> Option<u64> {
    create_with(world, spec.config()).await
}

pub(crate) async fn create_with(world: &World, mut config: StreamConfig) -> Option<u64> {
    let leader = world.meta_leader()?;
    let cluster = world.machine(world.any_server()).cluster;
    for replicas in (1..=config.num_replicas).rev() {
        config.num_replicas = replicas;
        if let Ok(servers) = placement::choose_near(&*leader, Some(cluster), &config).await {
            let assigned = Assigned::new(ACCOUNT, leader.wall_clock(), config, &servers);
            return deletion::create(&*leader, assigned, errors::STREAM_NAME_EXIST)
                .await
                .ok();
        }
    }
    None
}

pub(super) fn change_stream(world: &World, action: Action) -> Option<()> {
    let spec = pick(world.streams())?;
    let assigned = world.assigned(spec)?;
    let (server, mut config) = (*pick(&assigned.members)?, assigned.config.clone());
    match action {
        Action::Scale => config.num_replicas = pick([1, 2, 3, 3, 5])?,
        Action::MoveToCluster => {
            config.placement = Some(Placement {
                cluster: pick(world.clusters())?,
                ..Placement::default()
            })
        }
        _ => {}
    }
    let description = format!(
        "{action:?} of {} ({server}, {} replicas)",
        config.name, config.num_replicas
    );
    request(world, description, |leader| async move {
        match action {
            Action::Move => moves::move_off(&*leader, &assigned, server, &[]).await,
            Action::CancelMove => moves::cancel(&*leader, &assigned).await.map(drop),
            Action::RemovePeer => moves::remove_peer(&*leader, &assigned, server).await,
            _ => moves::update(&*leader, &assigned, config, None).await.map(drop),
        }
    });
    Some(())
}

pub(super) fn evacuate(world: &World, id: ServerId) {
    world.update_machine(id, |machine| machine.was_evacuated = true);
    request(world, format!("evacuation of {id}"), |leader| async move {
        moves::evacuate(&*leader, id).await
    });
}

pub(super) fn remove(world: &World, id: ServerId) {
    request(world, format!("removal of {id}"), |leader| {
        world.update_machine(id, |machine| {
            (machine.was_removed, machine.was_evacuated) = (true, true)
        });
        world.allow_repeats();
        let world = world.clone();
        async move {
            let (was_online, running) = (
                natterjack_cluster::Node::is_online(&*leader, id),
                world.server(id),
            );
            let removed = membership::remove_server(&*leader, id).await;
            if removed.is_err() && world.machine(id).is_destroyed {
                for assigned in membership::moving_off(&*leader, id) {
                    let _tried_again = moves::cancel(&*leader, &assigned).await;
                }
            }
            if let Some(server) = running.clone().filter(|_| removed.is_ok()) {
                leader
                    .links
                    .spawn(check_stays_out(world.clone(), Arc::clone(&leader), server));
            }
            // The operator may stop the server now.
            if removed.is_ok()
                && was_online
                && let Some(server) = running.filter(|_| world.server(id).is_some())
                && let Some(group) = server
                    .stored()
                    .into_iter()
                    .find(|group| leader.meta.assigned(*group).is_some())
            {
                world.checks().record(Err(format!(
                    "{id} is removed while it still stores group {group}"
                )));
            }
            removed
        }
    });
}

/// Hands the meta group to a leader that knows nothing of the removal of `server`. It must not add that process again.
async fn check_stays_out(world: World, leader: Arc<Server>, server: Arc<Server>) {
    let (id, members) = (server.me(), leader.meta.status().members);
    let successor = members.voters.iter().flatten().find(|id| **id != leader.me());
    if let Some(successor) = successor
        && leader.meta.is_leader()
        && server.links.is_removed()
    {
        let _leads_on = leader.meta.member().transfer_leadership(*successor).await;
        sleep(ms(1_000)).await;
        if !server.links.has_ended() && leader.meta.status().members.all().contains(&id) {
            let error = format!("{id} is a member again after its removal");
            world.checks().record(Err(error));
        }
    }
}
