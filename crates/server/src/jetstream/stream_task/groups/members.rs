//! The local members of consumer groups: opens their logs, and starts, restarts and stops them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use natterjack_cluster::driver::{ConsumerDriver, MemberEvent, RaftDriver};
use natterjack_jetstream::{GroupKey, Now};
use natterjack_raft::Member;
use natterjack_store::Health;

use super::{Cluster, Groups, StreamTask};
use crate::clock;
use crate::jetstream::group_logs::Opened;
use crate::jetstream::reach::{self, AmongPeers};
use crate::jetstream::stream::Stream;

/// Delay before another attempt to start a group's first local member.
const RETRY_DELAY_NS: u64 = 1_000_000_000;

/// State of this server's member of one consumer group.
pub(super) enum Local {
    Starting,
    /// The start failed. The log is kept for the next attempt, since it can be opened only once.
    Failed {
        log: Option<Opened>,
        retry_at: u64,
    },
    Running(ConsumerDriver),
}

impl Local {
    fn member(&self) -> Option<&Arc<Member>> {
        let Self::Running(driver) = self else { return None };
        driver.member()
    }

    const fn is_starting(&self) -> bool {
        matches!(self, Self::Starting) || matches!(self, Self::Running(driver) if driver.is_restarting())
    }
}

impl Groups {
    pub(super) fn member(&self, key: GroupKey) -> Option<&Arc<Member>> {
        self.locals.get(&key)?.member()
    }
}

/// Starts the first local member of a group. Leaves the opened log in `log`, for a retry.
async fn start(
    cluster: &Cluster,
    stream: &Arc<Stream>,
    key: GroupKey,
    log: &mut Option<Opened>,
) -> io::Result<RaftDriver> {
    let (number, me) = (cluster.number(key), cluster.peers.me());
    let Opened { log, is_known } = match log {
        Some(opened) => opened.clone(),
        None => log
            .insert(cluster.jetstream.open_group_log(number).await?)
            .clone(),
    };
    let base = stream.ask(move |task| {
        task.groups
            .startup
            .open(&mut task.group, key, me, log, is_known, &mut task.wire)
    });
    let base = base.await.flatten().ok_or(io::ErrorKind::NotFound)?;
    let network = AmongPeers {
        election_delay: base.election_delay,
        ..AmongPeers::new(&cluster.peers, number)
    };
    base.start(
        Arc::new(network),
        reach::sink(stream, move |task, event| task.on_group_event(key, event)),
    )
    .await
}

/// Runs `install` in the stream's task to attach a new `member`. Stops the member if `install` returns `None` or the
/// task has ended.
async fn install(
    stream: &Stream,
    member: Option<Arc<Member>>,
    install: impl FnOnce(&mut Groups) -> Option<io::Result<()>> + Send + 'static,
) {
    let installed = stream.ask(|task| {
        let outcome = install(&mut task.groups)?;
        task.groups.is_stale = true;
        task.show_groups();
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
    pub(super) fn match_members(&mut self, cluster: &Cluster) {
        let groups = self.group.consumer_groups();
        let mine = groups.filter(|grouped| grouped.group.servers.contains(&cluster.peers.me()));
        let wanted: BTreeSet<GroupKey> = mine.map(|grouped| grouped.key).collect();
        let is_over = |key: &GroupKey, local: &mut Local| !wanted.contains(key) && !local.is_starting();
        for (key, local) in self.groups.locals.extract_if(.., is_over) {
            let (cluster, member) = (cluster.clone(), local.member().cloned());
            tokio::spawn(async move {
                if let Some(member) = member {
                    member.stop().await;
                }
                cluster.jetstream.remove_group_log(cluster.number(key)).await;
            });
        }
        for key in wanted {
            if !self.groups.locals.contains_key(&key) {
                self.start_local(cluster, key);
            }
        }
        self.show_groups();
    }

    fn start_local(&mut self, cluster: &Cluster, key: GroupKey) {
        let mut log = match self.groups.locals.insert(key, Local::Starting) {
            Some(Local::Failed { log, .. }) => log,
            _ => None,
        };
        let (cluster, stream) = (cluster.clone(), Arc::clone(&self.stream));
        tokio::spawn(async move {
            let started = start(&cluster, &stream, key, &mut log).await;
            let member = started.as_ref().ok().map(|raft| Arc::clone(raft.member()));
            install(&stream, member, move |groups| {
                let local = groups.locals.get_mut(&key)?;
                *local = Local::Failed {
                    log,
                    retry_at: clock::mono() + RETRY_DELAY_NS,
                };
                Some(started.map(|raft| *local = Local::Running(ConsumerDriver::new(key, raft))))
            })
            .await;
        });
    }

    fn on_group_event(&mut self, key: GroupKey, event: MemberEvent) {
        if let Some(Local::Running(driver)) = self.groups.locals.get_mut(&key) {
            driver.on_event(&mut self.group, event, &mut self.wire);
        }
    }

    /// Restarts the members that have failed, and checkpoints the others when that is due.
    pub(super) fn look_after_members(&mut self, cluster: &Cluster, now: Now) {
        let (mut failed, mut restarts) = (Vec::new(), Vec::new());
        for (key, local) in &mut self.groups.locals {
            match local {
                Local::Failed { retry_at, .. } if *retry_at <= now.mono_ns => failed.push(*key),
                Local::Running(driver) => {
                    restarts.extend(Some(*key).zip(driver.tick(&mut self.group, now, &mut self.wire)))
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
                    match groups.locals.get_mut(&key)? {
                        Local::Running(driver) => Some(driver.install(started)),
                        _ => None,
                    }
                })
                .await;
            });
        }
        // After a failed fsync, members stay stopped until the server restarts.
        if !failed.is_empty() && !matches!(cluster.jetstream.health(), Health::Poisoned(_)) {
            failed.into_iter().for_each(|key| self.start_local(cluster, key));
        }
    }
}
