//! Has this server hold the streams that the list places on it: makes, opens, configures and removes replicas. One job at a
//! time for each name, many names at once. A stream takes a new configuration while it moves, which may take long.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_jetstream::meta::Assigned;
use natterjack_jetstream::stream::config::same;
use natterjack_raft::member::{ChangeError, Members, ServerId};
use natterjack_store::Health;
use tokio::task::JoinSet;

use super::super::JetStream;
use super::super::account::JsAccount;
use super::super::replicas::HostedStream;
use super::advisories;
use super::catching_up::{catch_up, mend};
use super::comparing::compare;
use super::group::MetaGroup;
use super::held::Replica;
use super::questions::Question;
use crate::clock;

/// Between looks at who leads what.
const LOOK: Duration = Duration::from_millis(250);
/// Pause between plans while nothing is known to have changed, for each replica and at most: a plan visits them all.
const PLAN_EACH: Duration = Duration::from_millis(1);
const PLAN_MAX: Duration = Duration::from_secs(2);
/// Pause before a failed job is tried again.
const AGAIN: Duration = Duration::from_secs(1);
/// Interval at which the same error of a stream is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// Streams that are worked on at once.
const JOBS_MAX: usize = 64;

/// Account and name of a stream.
type Name = (String, String);

/// Streams with jobs under way.
#[derive(Debug, Clone, Default)]
struct Busy {
    /// Streams whose groups get other servers.
    moving: BTreeSet<Name>,
    /// Streams with any other job.
    others: BTreeSet<Name>,
}

impl Busy {
    /// Notes a job as begun; says whether it may begin.
    fn begin(&mut self, job: &Job) -> bool {
        let name = job.name();
        let is_moving = self.moving.contains(&name) && !matches!(job, Job::Configure(..));
        if is_moving || self.others.contains(&name) {
            return false;
        }
        self.set_of(job.is_move()).insert(name)
    }

    fn end(&mut self, name: &Name, is_move: bool) {
        self.set_of(is_move).remove(name);
    }

    const fn set_of(&mut self, is_move: bool) -> &mut BTreeSet<Name> {
        if is_move {
            &mut self.moving
        } else {
            &mut self.others
        }
    }
}

/// Something to do with one stream.
enum Job {
    /// Take a replica in.
    Host(Arc<Assigned>),
    /// Give one up.
    End(u64, Replica),
    /// Give the stream its configuration.
    Configure(Arc<Assigned>, Replica),
    /// Give the stream's group its servers.
    Place(Arc<Assigned>, Replica),
    /// Delete consumers that were deleted while the stream had no leader.
    Bury(u64, Replica),
    /// Take over what the replica lacks.
    CatchUp(u64, Replica),
    /// Replace damaged messages.
    Mend(u64, Replica),
    /// Compare the replica with the others.
    Compare(u64, Replica),
}

impl Job {
    fn name(&self) -> Name {
        match self {
            Self::Host(assigned) | Self::Configure(assigned, _) | Self::Place(assigned, _) => {
                (assigned.account.clone(), assigned.config.name.clone())
            }
            Self::End(_, replica)
            | Self::Bury(_, replica)
            | Self::CatchUp(_, replica)
            | Self::Mend(_, replica)
            | Self::Compare(_, replica) => (
                replica.account.account.name.to_string(),
                replica.stream.name.clone(),
            ),
        }
    }

    const fn is_move(&self) -> bool {
        matches!(self, Self::Place(..))
    }

    /// The assignment that the list's leader has to confirm first, because the job would do harm with an old one.
    fn unconfirmed(&self, group: &MetaGroup, jetstream: &JetStream) -> Option<&Assigned> {
        match self {
            Self::Configure(assigned, _) | Self::Place(assigned, _) => Some(assigned.as_ref()),
            // This server may have removed the replica before it restarted, because of an entry that it has not applied again.
            Self::Host(assigned) if assigned.placed <= group.known_at_start => {
                let stored = jetstream.meta.read(|local| local.replica(assigned.group));
                stored.is_none().then_some(assigned.as_ref())
            }
            _ => None,
        }
    }

    async fn run(self, group: &MetaGroup, jetstream: &JetStream) -> Result<(), String> {
        if let Some(assigned) = self.unconfirmed(group, jetstream)
            && !group.confirm(assigned).await
        {
            return Ok(());
        }
        match self {
            Self::Host(assigned) => host(&assigned, group, jetstream).await,
            Self::End(number, replica) => {
                if !is_free(number, group).await {
                    clock::pause(LOOK).await;
                    return Ok(());
                }
                if group.read(|registry| registry.group(number).is_some()) {
                    let (account, name) = (&replica.account.account.name, &replica.stream.name);
                    let messages = replica.stream.state.lock().messages;
                    tracing::info!(
                        "Removing the replica of stream '{account} > {name}' with {messages} messages: the stream is on other servers now"
                    );
                }
                replica.account.unhost(&replica.stream.name, false).await;
                group.held.remove(number);
                Ok(())
            }
            Self::Configure(assigned, replica) => {
                let account = Arc::clone(&replica.account);
                let done = account
                    .configure(&replica.stream, assigned.config.clone(), false)
                    .await;
                if let Err(error) = done {
                    group.held.refuse(assigned.group, assigned.version);
                    return Err(error.description.into_owned());
                }
                Ok(())
            }
            Self::Place(assigned, replica) => place(&assigned, group, &replica).await,
            Self::Bury(number, replica) => group.bury(number, &replica).await,
            Self::CatchUp(number, replica) => match replica.stream.lack() {
                Some(lack) => catch_up(group, number, &replica, lack).await,
                None => Ok(()),
            },
            Self::Mend(number, replica) => {
                let done = mend(group, number, &replica).await;
                if done.is_err() {
                    group.held.put_off(number);
                }
                done
            }
            Self::Compare(number, replica) => {
                compare(group, number, &replica).await;
                Ok(())
            }
        }
    }
}

/// Takes a step towards the servers that the list names for a stream.
async fn place(assigned: &Assigned, group: &MetaGroup, replica: &Replica) -> Result<(), String> {
    let Some(member) = replica.stream.member() else {
        return Ok(());
    };
    if group.has_leaving_groups(assigned, replica) {
        // These need their servers until they have handed their last acks over.
        clock::pause(LOOK).await;
        return Ok(());
    }
    let (me, mut wanted) = (group.peers.me(), assigned.members.clone());
    if !wanted.contains(&me) {
        // A member that stays takes this server out of the group.
        let members = member.status().members;
        if wanted.iter().any(|id| members.is_voter(*id)) {
            let mut staying = group.peers.all();
            staying.retain(|peer| wanted.contains(&peer.id));
            let handed = group.hand_over_stream(&replica.stream, &staying, None).await;
            return handed.map_err(|e| e.description.into_owned());
        }
        wanted.insert(me);
    }
    match member.change(&Members::voting(wanted)).await {
        // A large stream takes many rounds, and a cancelled move ends them.
        Ok(()) | Err(ChangeError::Behind(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Whether the replica of a group can go: the stream is gone, or its leader goes on without this server. Until then the others may need
/// its vote.
async fn is_free(number: u64, group: &MetaGroup) -> bool {
    let Some(assigned) = group.read(|registry| registry.group(number).cloned()) else {
        return true;
    };
    let question = Question::Left { group: number };
    let answers = assigned
        .members
        .iter()
        .map(|id| group.ask::<bool>(*id, &question));
    join_all(answers).await.contains(&Some(true))
}

/// Servers that the stream was moved from and that may still store it. A new replica that doubts its empty disk has to ask
/// them too: by themselves the new servers would conclude that all is lost, and begin an empty stream.
async fn former_servers(assigned: &Assigned, group: &MetaGroup) -> BTreeSet<ServerId> {
    let origin = group.read(|registry| Some(registry.origin(assigned.group)?.members.clone()));
    let former = &origin.unwrap_or_default() - &assigned.members;
    let question = Question::Stores {
        group: assigned.group,
    };
    let others = former.into_iter().filter(|id| *id != group.peers.me());
    let asked = others.map(async |id| {
        let stores = group.ask::<bool>(id, &question).await;
        // A server that is away counts until it is removed from the cluster.
        let may_store = || group.peers.is_online(id) || group.status().members.all().contains(&id);
        stores.unwrap_or_else(may_store).then_some(id)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn host(assigned: &Assigned, group: &MetaGroup, jetstream: &JetStream) -> Result<(), String> {
    if !assigned.members.contains(&group.peers.me()) && is_free(assigned.group, group).await {
        // The move has ended, and `leftovers` removes the files.
        clock::pause(AGAIN).await;
        return Ok(());
    }
    let account: Arc<JsAccount> = jetstream
        .account(&assigned.account)
        .ok_or_else(|| format!("account {:?} is not there", assigned.account))?;
    let replica = HostedStream {
        group: assigned.group,
        config: assigned.config.clone(),
        created: assigned.created,
        members: Members::voting(assigned.members.iter().copied()),
        former: former_servers(assigned, group).await,
        is_new: assigned.is_made_by(group.peers.me()),
        // A stream may move back to a server that removed its replica, whose vote a member that lags still counts.
        is_suspect: group.may_have_lost(assigned.placed) || assigned.placed != assigned.group,
        predates_start: group.started_after(assigned.created),
    };
    let stream = account.host(replica).await?;
    if stream.has_gap.load(Ordering::Relaxed) {
        advisories::data_lost(
            group,
            assigned,
            "files of its only replica are missing or damaged",
        );
    }
    group.held.put(assigned.group, &account, stream);
    Ok(())
}

/// Lists the jobs that may begin beside those in `busy`.
fn jobs(group: &MetaGroup, jetstream: &JetStream, busy: &Busy) -> Vec<Job> {
    let stored = jetstream.stored_replicas();
    let me = group.peers.me();
    let mut held = group.held.all();
    if group.has_stopped.load(Ordering::Acquire) {
        return Vec::new();
    }
    let mut jobs = Vec::new();
    group.read(|registry| {
        held.retain(|(number, replica)| {
            let assigned = registry.group(*number);
            let is_mine = assigned.is_some_and(|a| a.members.contains(&me));
            let Some(assigned) = assigned.filter(|_| is_mine || replica.is_in_charge()) else {
                jobs.push(Job::End(*number, replica.clone()));
                return true;
            };
            if replica.stream.lack().is_some() {
                jobs.push(Job::CatchUp(*number, replica.clone()));
            } else if replica.wants_mending() {
                jobs.push(Job::Mend(*number, replica.clone()));
            } else if replica.leads() {
                let is_old = !same(&replica.stream.config(), &assigned.config);
                if is_old && replica.refused != assigned.version {
                    jobs.push(Job::Configure(Arc::clone(assigned), replica.clone()));
                } else if registry.doomed(*number).is_some() {
                    jobs.push(Job::Bury(*number, replica.clone()));
                } else if is_placed_otherwise(assigned, replica) {
                    jobs.push(Job::Place(Arc::clone(assigned), replica.clone()));
                }
            }
            true
        });
        let is_held = |group: u64| held.binary_search_by_key(&group, |(number, _)| *number).is_ok();
        // A server that restarts during a move still has to hand the stream over.
        let is_leaving = |group: u64| {
            let origin = registry.origin(group);
            origin.is_some_and(|origin| origin.members.contains(&me)) && stored.contains(&group)
        };
        let missing = registry
            .streams()
            .filter(|a| !is_held(a.group) && (a.members.contains(&me) || is_leaving(a.group)));
        jobs.extend(missing.cloned().map(Job::Host));
    });
    let settled = group.held.take_settled().into_iter();
    jobs.extend(settled.map(|(number, replica)| Job::Compare(number, replica)));
    // A new stream waits until the one that had its name is gone.
    let mut busy = busy.clone();
    jobs.retain(|job| busy.begin(job));
    jobs
}

fn is_placed_otherwise(assigned: &Assigned, replica: &Replica) -> bool {
    let members = replica.stream.replicas().members;
    !members.voters.is_empty() && !members.are_voting(&assigned.members)
}

impl MetaGroup {
    /// Clears the store's damage `reports` once this server has the data from others again.
    pub(in crate::jetstream) fn forget_damage(&self, jetstream: &JetStream, reports: usize) {
        let Health::Damaged(_) = jetstream.store.health() else {
            return;
        };
        let status = self.status();
        let has_list = !status.doubts && status.lacks.is_none() && status.failure.is_none();
        // The list may be missing at the start: then the store's own records tell which replicas the server had.
        let mut stored = jetstream.stored_replicas().into_iter();
        let has_all = has_list && stored.all(|number| self.held.get(number).is_some());
        if has_all && self.is_current() && self.lacking().is_none() && self.held.are_whole() {
            jetstream.store.heal(reports);
            tracing::info!("JetStream is whole again: other servers have all damaged messages");
        }
    }
}

/// A job that has ended.
struct Ended {
    name: Name,
    is_move: bool,
    /// Whether another job for its stream may follow from it at once.
    has_changed: bool,
    error: Option<String>,
}

/// Running jobs, and planned ones.
#[derive(Default)]
struct Work {
    running: JoinSet<Ended>,
    /// Whether a job has changed a stream since the last plan.
    has_changed: bool,
    busy: Busy,
    planned: VecDeque<Job>,
    /// The last error of each stream whose jobs fail, and when it was logged.
    logged: HashMap<Name, (String, Instant)>,
}

impl Work {
    /// Begins planned jobs while there is room.
    fn begin(&mut self, group: &Arc<MetaGroup>, jetstream: &Arc<JetStream>) {
        while self.running.len() < JOBS_MAX
            && let Some(job) = self.planned.pop_front()
        {
            let (name, is_move) = (job.name(), job.is_move());
            let has_changed = !matches!(job, Job::Compare(..));
            self.busy.begin(&job);
            let (group, jetstream) = (Arc::clone(group), Arc::clone(jetstream));
            self.running.spawn(async move {
                let error = job.run(&group, &jetstream).await.err();
                if error.is_some() {
                    clock::pause(AGAIN).await;
                }
                Ended {
                    name,
                    is_move,
                    has_changed,
                    error,
                }
            });
        }
    }

    /// Logs the error of a job, unless it was logged recently.
    fn log_error(&mut self, ended: Ended) {
        let (name, Some(why)) = (ended.name, ended.error) else {
            return;
        };
        let is_recent = |at: &Instant| at.elapsed() < LOG_INTERVAL;
        if !self
            .logged
            .get(&name)
            .is_some_and(|(last, at)| *last == why && is_recent(at))
        {
            tracing::warn!("Stream '{} > {}' is tried again: {why}", name.0, name.1);
            self.logged.retain(|_, (_, at)| is_recent(at));
            self.logged.insert(name, (why, Instant::now()));
        }
    }

    /// Waits until a job has ended, and handles all ended ones.
    async fn some_done(&mut self) {
        let mut done = self.running.join_next().await;
        while let Some(ended) = done {
            if let Ok(ended) = ended {
                self.busy.end(&ended.name, ended.is_move);
                self.has_changed |= ended.has_changed;
                self.log_error(ended);
            }
            done = self.running.try_join_next();
        }
    }
}

/// Looks for changes, and passes them on to tasks and other servers.
async fn look(group: &MetaGroup, jetstream: &Arc<JetStream>) {
    for replica in group.held.note_leaders(clock::wall()) {
        advisories::stream_elected(group, &replica);
    }
    for replica in group.held.note_doubts() {
        let (account, name) = (&replica.account.account.name, &replica.stream.name);
        tracing::info!("The replica of stream '{account} > {name}' is whole again, and may vote");
    }
    advisories::meta_elected(group, jetstream);
    group.look_for_leader();
    group.look_for_quorums().await;
    group.leave_if_removed();
    group.recall_consumers();
    group.leave_to_connected().await;
    if group.peers.should_not_lead() {
        group.hand_over_all().await;
    }
    group.copies.sweep();
    if let Some(lack) = group.status().lacks
        && let Err(why) = group.catch_up(jetstream, lack).await
    {
        tracing::warn!("The list of streams is too far behind for the log, and cannot be copied: {why}");
        clock::pause(AGAIN).await;
    }
}

/// Runs for as long as JetStream does.
pub(super) async fn keep(group: Weak<MetaGroup>, jetstream: Weak<JetStream>) {
    let mut work = Work::default();
    let Some(mut changes) = group.upgrade().map(|group| group.changes()) else {
        return;
    };
    let (mut looked, mut planned, mut is_news) = (Instant::now(), Instant::now(), true);
    loop {
        let (Some(group), Some(jetstream)) = (group.upgrade(), jetstream.upgrade()) else {
            return;
        };
        // With thousands of streams a plan takes longer than a job: one is not due whenever a job has ended.
        let replicas = u32::try_from(group.held.count()).unwrap_or(u32::MAX);
        let is_stale = planned.elapsed() >= (PLAN_EACH * replicas).clamp(LOOK, PLAN_MAX);
        let plans = is_news || is_stale || work.has_changed && work.planned.is_empty();
        if plans {
            changes.mark_unchanged();
            group.note_doubts();
            work.planned = jobs(&group, &jetstream, &work.busy).into();
            (planned, work.has_changed) = (Instant::now(), false);
            work.begin(&group, &jetstream);
        }
        if plans || looked.elapsed() >= LOOK {
            look(&group, &jetstream).await;
            looked = Instant::now();
        }
        work.begin(&group, &jetstream);
        drop((group, jetstream));
        let is_idle = work.running.is_empty();
        is_news = tokio::select! {
            () = work.some_done(), if !is_idle => false,
            changed = changes.changed() => match changed {
                Ok(()) => true,
                Err(_) => return,
            },
            () = clock::pause(LOOK.saturating_sub(looked.elapsed())) => false,
        };
    }
}
