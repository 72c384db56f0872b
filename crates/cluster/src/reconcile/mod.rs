//! The reconciler: brings this server's replicas in line with the assignments.
//!
//! It is level-triggered. Each plan compares the meta state with the condition of the local replicas, and yields at
//! most one job per stream. Nothing about a job is stored: after a failure or a crash, the next plan derives it again.
//!
//! A meta entry or a finished job causes a plan for its own stream only. A periodic plan visits all replicas, since their
//! condition changes without notice.
//!
//! Jobs for one stream name run one at a time, and different names run concurrently. The exception is a configuration
//! update, which does not wait for a membership change, since that may take long.

pub mod cleanup;
mod jobs;
mod opening;
mod plan;
pub mod recovery;
mod repair;
pub(crate) mod snapshot_source;
pub mod snapshots;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_raft::member::ServerId;
pub use opening::{Loaded, Opening, Source};
use parking_lot::Mutex;
pub(crate) use plan::Scope;
use plan::{Condition, Job};

use crate::meta::MetaState;
use crate::runtime::{AsyncRuntime as _, cancel_on, sleep, timeout};
use crate::{LocalReplica as _, Node, Task};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between plans for all replicas. It grows with their number.
const PLAN_INTERVAL_EACH: Duration = Duration::from_millis(1);
const PLAN_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Delay before a failed job is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time without a leader before each recovery attempt.
const RECOVERY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which the same error of a stream is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of concurrent jobs.
const JOBS_MAX: usize = 64;

/// Account and name of a stream.
type Name = (String, String);

/// State that the reconciler shares with the handlers of requests.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// Whether this server was evacuated since startup. No stream is refilled onto it then.
    pub(crate) is_evacuated: AtomicBool,
    /// The groups that the meta state has changed since the last plan.
    pub(crate) changed: Mutex<Scope>,
    /// Groups whose replica is being opened.
    opening: Mutex<BTreeSet<u64>>,
    /// Offline servers that an operator has removed from a stream, by group.
    abandoned: Mutex<BTreeMap<u64, BTreeSet<ServerId>>>,
    /// Leaderless groups that another server has surveyed. Its recovery may need this server's replica to act.
    surveyed: Mutex<BTreeSet<u64>>,
    /// Groups whose replica this server has set aside. The next one has lost its vote and its entries.
    set_aside: Mutex<BTreeSet<u64>>,
    /// The number of messages without an intact copy that was last announced, by group.
    announced_losses: Mutex<BTreeMap<u64, usize>>,
    uploads: snapshots::Uploads,
}

/// A stream name, and whether its running job is a membership change.
type Slot = (Name, bool);

struct FinishedJob {
    slot: Slot,
    group: u64,
    /// Whether the job may have made another job for its stream due.
    has_changed: bool,
    error: Option<String>,
}

#[derive(Default)]
struct Scheduler {
    running: FuturesUnordered<BoxFuture<'static, FinishedJob>>,
    busy: BTreeMap<Slot, AbortHandle>,
    planned: VecDeque<(Name, u64, Job)>,
    /// Groups that the next plan must visit: a job has changed them, or theirs had to wait for another one.
    unsettled: BTreeSet<u64>,
    /// Whether a job has changed a stream since the last plan.
    has_changed: bool,
    /// Uptime at which the next plan for all replicas is due.
    plan_at: Duration,
    /// Uptime of the next recovery attempt for each leaderless group.
    recover_at: BTreeMap<u64, Duration>,
    /// The last error of each stream whose jobs fail, and when it was logged.
    logged: BTreeMap<Name, (String, Duration)>,
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        self.busy.values().for_each(AbortHandle::abort);
    }
}

impl Scheduler {
    fn condition<N: Node>(
        &mut self,
        node: &N,
        online: &BTreeSet<ServerId>,
        group: u64,
        replica: &N::Replica,
    ) -> Condition {
        let (member, now, leads) = (replica.member(), node.meta().uptime(), replica.is_leader());
        let is_leaderless = !leads && !online.iter().any(|id| node.claims_leadership(*id, group));
        if !is_leaderless {
            self.recover_at.remove(&group);
        }
        if member.as_ref().is_some_and(|member| member.is_superseded()) {
            Condition::Superseded
        } else if is_leaderless && *self.recover_at.entry(group).or_insert(now + RECOVERY_DELAY) <= now {
            Condition::Leaderless
        } else if leads && recovery::has_missed_promotion(node, group, replica) {
            Condition::Outdated
        } else if replica.needs_snapshot().is_some() {
            Condition::NeedsSnapshot
        } else if member.is_none_or(|member| member.has_failed() || member.must_restart()) {
            Condition::Stopped
        } else if replica.needs_repair() {
            Condition::Damaged
        } else if leads {
            Condition::Leading {
                members: replica.raft_status().members,
                config: replica.config(),
                refused_version: replica.refused_version(),
            }
        } else {
            Condition::Following
        }
    }

    fn plan<N: Node>(&mut self, node: &N) {
        let (meta, online) = (node.meta(), node.online());
        let mut scope = std::mem::take(&mut *meta.reconciler.changed.lock());
        scope.extend(std::mem::take(&mut self.unsettled));
        scope.extend(self.planned.drain(..).map(|(_, group, _)| group));
        if meta.uptime() >= self.plan_at {
            scope = Scope::All;
        }
        let (replicas, stored): (Vec<_>, BTreeSet<u64>) = match &scope {
            Scope::All => (node.replicas(), node.stored().into_iter().collect()),
            Scope::Only(groups) => (
                groups
                    .iter()
                    .filter_map(|group| Some((*group, node.replica(*group)?)))
                    .collect(),
                groups
                    .iter()
                    .copied()
                    .filter(|group| node.local_id(*group).is_some())
                    .collect(),
            ),
        };
        let open: Vec<_> = replicas
            .iter()
            .map(|(group, replica)| (*group, self.condition(node, &online, *group, replica)))
            .collect();
        let mut jobs = meta.read(|registry| plan::plan(node.me(), registry, &scope, &open, &stored));
        jobs.extend(
            node.due_comparisons()
                .into_iter()
                .map(|group| (group, Job::Run(Task::Compare))),
        );
        self.queue(node, jobs);
        self.has_changed = false;
        if matches!(scope, Scope::All) {
            self.prune::<N>(meta, &stored, &online);
            let interval = PLAN_INTERVAL_EACH * u32::try_from(open.len()).unwrap_or(u32::MAX);
            self.plan_at = meta.uptime() + interval.clamp(POLL_INTERVAL, PLAN_INTERVAL_MAX);
        }
    }

    /// Queues the first of `jobs` for each name that is free. So a new stream waits until an old one of its name is closed.
    fn queue(&mut self, node: &impl Node, jobs: Vec<(u64, Job)>) {
        let mut names = BTreeSet::new();
        for (group, job) in jobs {
            let name = match (&job, node.replica(group)) {
                (Job::Open(assigned), _) => (assigned.account.clone(), assigned.config.name.clone()),
                (_, Some(replica)) => replica.name(),
                (_, None) => continue,
            };
            if names.insert(name.clone()) && self.is_free(&name, &job) {
                self.planned.push_back((name, group, job));
            } else {
                self.unsettled.insert(group);
            }
        }
    }

    /// Drops what is known about streams that are gone, and about servers that are back.
    fn prune<N: Node>(
        &mut self,
        meta: &MetaState<N::Rt>,
        stored: &BTreeSet<u64>,
        online: &BTreeSet<ServerId>,
    ) {
        self.recover_at.retain(|group, _| stored.contains(group));
        meta.reconciler
            .surveyed
            .lock()
            .retain(|group| stored.contains(group));
        meta.reconciler
            .announced_losses
            .lock()
            .retain(|group, _| stored.contains(group));
        meta.reconciler
            .set_aside
            .lock()
            .retain(|group| meta.assigned(*group).is_some());
        meta.reconciler.abandoned.lock().retain(|group, servers| {
            servers.retain(|id| !online.contains(id));
            meta.assigned(*group).is_some() && !servers.is_empty()
        });
    }

    fn is_free(&self, name: &Name, job: &Job) -> bool {
        let is_busy = |changes_members| self.busy.contains_key(&(name.clone(), changes_members));
        !is_busy(false) && (!is_busy(true) || matches!(job, Job::Run(Task::Configure(_))))
    }

    /// Starts planned jobs while there is room.
    fn start<N: Node>(&mut self, node: &Arc<N>) {
        while self.running.len() < JOBS_MAX
            && !node.meta().has_stopped.load(Ordering::Acquire)
            && let Some((name, group, job)) = self.planned.pop_front()
        {
            if job == Job::Recover {
                self.recover_at.remove(&group);
            }
            let slot = (name, matches!(job, Job::ChangeMembers(_)));
            let (has_changed, node) = (
                !matches!(job, Job::Run(Task::Compare) | Job::Recover),
                Arc::clone(node),
            );
            let (task, abort) = abortable(async move {
                let error = jobs::run(&*node, group, job).await.err()?;
                sleep::<N::Rt>(RETRY_DELAY).await;
                Some(error)
            });
            self.busy.insert(slot.clone(), abort);
            let task = N::Rt::spawn(task.boxed());
            self.running.push(Box::pin(async move {
                let error = task
                    .await
                    .map_or_else(|error| Some(error.to_string()), Result::unwrap_or_default);
                FinishedJob {
                    slot,
                    group,
                    has_changed,
                    error,
                }
            }));
        }
    }

    /// Waits until a job has finished, and handles all finished jobs.
    async fn collect(&mut self, now: Duration) {
        let Some(first) = self.running.next().await else {
            return pending().await;
        };
        self.on_finished(first, now);
        while let Some(Some(finished)) = self.running.next().now_or_never() {
            self.on_finished(finished, now);
        }
    }

    fn on_finished(&mut self, finished: FinishedJob, now: Duration) {
        self.busy.remove(&finished.slot);
        self.has_changed |= finished.has_changed;
        self.unsettled
            .extend(finished.has_changed.then_some(finished.group));
        let ((name, _), Some(why)) = (finished.slot, finished.error) else {
            return;
        };
        let is_recent = |at: &Duration| now < *at + LOG_INTERVAL;
        if !self
            .logged
            .get(&name)
            .is_some_and(|(last, at)| *last == why && is_recent(at))
        {
            tracing::warn!(
                "Failed to reconcile stream '{} > {}', will retry: {why}",
                name.0,
                name.1
            );
            self.logged.retain(|_, (_, at)| is_recent(at));
            self.logged.insert(name, (why, now));
        }
    }
}

pub(crate) async fn run<N: Node>(node: Weak<N>) {
    let (mut scheduler, mut applied, mut poll_at) = (Scheduler::default(), 0, Duration::ZERO);
    while let Some(node) = node.upgrade() {
        let meta = node.meta();
        let is_due = meta.applied() != applied
            || meta.uptime() >= scheduler.plan_at
            || scheduler.has_changed && scheduler.planned.is_empty();
        if is_due {
            applied = meta.applied();
            scheduler.plan(&*node);
        }
        scheduler.start(&node);
        if meta.uptime() >= poll_at {
            node.poll().await;
            meta.reconciler.uploads.expire(meta.uptime());
            poll_at = meta.uptime() + POLL_INTERVAL;
        }
        let wakeup = cancel_on(meta.wait_applied(applied + 1), scheduler.collect(meta.uptime()));
        timeout::<N::Rt, _>(poll_at.saturating_sub(meta.uptime()), wakeup).await;
    }
}
