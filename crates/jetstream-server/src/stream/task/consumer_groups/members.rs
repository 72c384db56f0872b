//! The local members of consumer groups: opens their logs, and starts, restarts and stops them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use natterjack_cluster::driver::{ConsumerDriver, MemberEvent, RaftDriver};
use natterjack_jetstream::{GroupKey, Now};
use natterjack_net::clock;
use natterjack_raft::Member;
use natterjack_store::Health;

use super::{ClusterContext, ConsumerGroups};
use crate::replicas::consumer_logs::OpenedLog;
use crate::replicas::group_network::{self, PeerNetwork};
use crate::stream::Stream;
use crate::stream::task::StreamTask;

/// Delay before another attempt to start a group's first local member.
const RETRY_DELAY_NS: u64 = 1_000_000_000;

/// State of this server's member of one consumer group.
pub(super) enum LocalMember {
    Starting,
    /// The start failed. The log is kept for the next attempt, since it can be opened only once.
    Failed {
        log: Option<OpenedLog>,
        retry_at: u64,
    },
    Running(ConsumerDriver),
}

impl LocalMember {
    fn member(&self) -> Option<&Arc<Member>> {
        let Self::Running(driver) = self else { return None };
        driver.member()
    }

    const fn is_starting(&self) -> bool {
        matches!(self, Self::Starting) || matches!(self, Self::Running(driver) if driver.is_restarting())
    }
}

impl ConsumerGroups {
    pub(super) fn member(&self, key: GroupKey) -> Option<&Arc<Member>> {
        self.members.get(&key)?.member()
    }
}

/// Starts the first local member of a group. Leaves the opened log in `log`, for a retry.
async fn start_first_member(
    cluster: &ClusterContext,
    stream: &Arc<Stream>,
    key: GroupKey,
    log: &mut Option<OpenedLog>,
) -> io::Result<RaftDriver> {
    let (group_id, me) = (cluster.group_id(key), cluster.peers.me());
    let OpenedLog { log, existed } = match log {
        Some(opened) => opened.clone(),
        None => log
            .insert(cluster.jetstream.open_consumer_log(group_id).await?)
            .clone(),
    };
    let base = stream.execute(move |task| {
        task.consumer_groups
            .startup
            .open(&mut task.group, key, me, log, existed, &mut task.outbox)
    });
    let base = base.await.flatten().ok_or(io::ErrorKind::NotFound)?;
    let network = PeerNetwork {
        election_delay: base.election_delay,
        ..PeerNetwork::new(&cluster.peers, group_id)
    };
    base.start(
        Arc::new(network),
        group_network::event_sink(stream, move |task, event| task.on_group_event(key, event)),
    )
    .await
}

/// Runs `install` in the stream's task to attach a new `member`. Stops the member if `install` returns `None` or the
/// task has ended.
async fn install(
    stream: &Stream,
    member: Option<Arc<Member>>,
    install: impl FnOnce(&mut ConsumerGroups) -> Option<io::Result<()>> + Send + 'static,
) {
    let installed = stream.execute(|task| {
        let outcome = install(&mut task.consumer_groups)?;
        task.consumer_groups.is_stale = true;
        task.publish_groups();
        Some(outcome)
    });
    match (installed.await.flatten(), member) {
        (None, Some(member)) => member.stop().await,
        // `NotFound` means that the group has closed meanwhile.
        (Some(Err(error)), _) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(
                "Cannot join the raft group of a consumer of stream {:?}: {error}",
                stream.name
            );
        }
        _ => {}
    }
}

impl StreamTask {
    /// Starts the members of new groups, and removes the members and logs of closed groups.
    pub(super) fn reconcile_members(&mut self, cluster: &ClusterContext) {
        let groups = self.group.consumer_groups();
        let local_groups = groups.filter(|grouped| grouped.group.servers.contains(&cluster.peers.me()));
        let desired: BTreeSet<GroupKey> = local_groups.map(|grouped| grouped.key).collect();
        let is_obsolete =
            |key: &GroupKey, local: &mut LocalMember| !desired.contains(key) && !local.is_starting();
        for (key, local) in self.consumer_groups.members.extract_if(.., is_obsolete) {
            let (cluster, member) = (cluster.clone(), local.member().cloned());
            tokio::spawn(async move {
                if let Some(member) = member {
                    member.stop().await;
                }
                cluster.jetstream.remove_consumer_log(cluster.group_id(key)).await;
            });
        }
        for key in desired {
            if !self.consumer_groups.members.contains_key(&key) {
                self.spawn_member(cluster, key);
            }
        }
        self.publish_groups();
    }

    fn spawn_member(&mut self, cluster: &ClusterContext, key: GroupKey) {
        let mut log = match self.consumer_groups.members.insert(key, LocalMember::Starting) {
            Some(LocalMember::Failed { log, .. }) => log,
            _ => None,
        };
        let (cluster, stream) = (cluster.clone(), Arc::clone(&self.stream));
        tokio::spawn(async move {
            let started = start_first_member(&cluster, &stream, key, &mut log).await;
            let member = started.as_ref().ok().map(|raft| Arc::clone(raft.member()));
            install(&stream, member, move |groups| {
                let local = groups.members.get_mut(&key)?;
                *local = LocalMember::Failed {
                    log,
                    retry_at: clock::mono() + RETRY_DELAY_NS,
                };
                Some(started.map(|raft| *local = LocalMember::Running(ConsumerDriver::new(key, raft))))
            })
            .await;
        });
    }

    fn on_group_event(&mut self, key: GroupKey, event: MemberEvent) {
        if let Some(LocalMember::Running(driver)) = self.consumer_groups.members.get_mut(&key) {
            driver.on_event(&mut self.group, event, &mut self.outbox);
        }
    }

    /// Restarts the members that have failed, and checkpoints the others when that is due.
    pub(super) fn tick_members(&mut self, cluster: &ClusterContext, now: Now) {
        let (mut failed, mut restarts) = (Vec::new(), Vec::new());
        for (key, local) in &mut self.consumer_groups.members {
            match local {
                LocalMember::Failed { retry_at, .. } if *retry_at <= now.mono_ns => failed.push(*key),
                LocalMember::Running(driver) => {
                    restarts.extend(Some(*key).zip(driver.tick(&mut self.group, now, &mut self.outbox)))
                }
                _ => {}
            }
        }
        for (key, restart) in restarts {
            let stream = Arc::clone(&self.stream);
            tokio::spawn(async move {
                let started = restart.await;
                let member = started.as_ref().ok().map(|started| Arc::clone(&started.member));
                install(&stream, member, move |groups| {
                    match groups.members.get_mut(&key)? {
                        LocalMember::Running(driver) => Some(driver.install(started)),
                        _ => None,
                    }
                })
                .await;
            });
        }
        // After a failed fsync, members stay stopped until the server restarts.
        if !failed.is_empty() && !matches!(cluster.jetstream.health(), Health::Poisoned(_)) {
            failed.into_iter().for_each(|key| self.spawn_member(cluster, key));
        }
    }
}
