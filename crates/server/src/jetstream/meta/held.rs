//! The stream replicas that are open on this server, by raft group id, with their repair, leadership and quorum state.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use natterjack_cluster::LocalReplica;
use natterjack_cluster::driver::ReplicaDriver;
use natterjack_cluster::runtime::TokioRuntime;
use natterjack_jetstream::{Now, StreamGroup};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_raft::Member;
use natterjack_raft::member::{Lack, ServerId};
use natterjack_store::{GroupId, LogIndex};
use parking_lot::Mutex;

use super::super::account::JsAccount;
use super::super::replicas::Role;
use super::super::stream::Stream;
use super::super::stream_task::StreamTask;
use super::comparing::Content;
use super::quorum::Stranded;

/// Maximum delay between attempts to repair a replica.
const MEND_AGAIN_MAX: Duration = Duration::from_secs(30);

/// How long a stream must be unchanged before its replicas are compared.
const SETTLES: Duration = Duration::from_secs(10);
/// Maximum number of comparisons that are started at a time.
const COMPARED_MAX: usize = 16;

/// The delay after a failed repair that follows `failures` earlier ones. It starts short, since the peers may just be
/// starting.
fn mend_delay(before: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(before)).min(MEND_AGAIN_MAX)
}

/// A stream replica that is open on this server.
#[derive(Debug, Clone)]
pub(crate) struct Replica {
    pub(crate) stream: Arc<Stream>,
    pub(super) account: Arc<JsAccount>,
    /// Version of the assigned config that the stream rejected, so that it is not retried forever.
    pub(super) refused: u64,
    /// Earliest time for the next repair attempt.
    mends_at: Option<Instant>,
    failed_mends: u32,
    /// The commit index at the last scan. `last_compared_commit` is the one at the last comparison with the peers.
    seen: Option<LogIndex>,
    compared: Option<LogIndex>,
    /// Whether the replica differs from its peers; `None` if it never has.
    is_odd: Option<bool>,
    /// Whether the replica was recovering, and so could not vote, at the last poll.
    doubted: bool,
    /// The term in which this server leads, or 0. `elected_at` is the time of that election.
    term: u64,
    since: GoTime,
    /// Set while the stream has no quorum and this server responds in place of a leader.
    stranded: Option<Stranded>,
    /// Index of the meta log entry that last changed the stream's peers, and when this server first reported that move.
    moved: Option<(u64, GoTime)>,
}

impl Replica {
    /// Whether this server leads the stream.
    pub(crate) fn leads(&self) -> bool {
        self.stream.serves()
    }

    /// Whether the stream has had no quorum for the grace period, and this server responds from its replica in place of
    /// a leader.
    pub(crate) fn speaks_without_quorum(&self) -> bool {
        self.is_stranded() && !self.stream.replicas().members.all().is_empty()
    }

    /// Like [`Self::responds_without_quorum`], but also true for a new replica that has no state to respond from.
    pub(crate) fn is_stranded(&self) -> bool {
        !self.leads()
            && self
                .stranded
                .is_some_and(|stranded| stranded.is_certain(Instant::now()))
    }

    /// Whether this server leads the stream's raft group, and so must commit the next membership before it leaves.
    pub(super) fn is_in_charge(&self) -> bool {
        self.stream.is_replica && self.stream.serves()
    }

    /// Whether this server leads a group that has other members.
    pub(super) fn has_successors(&self) -> bool {
        self.is_in_charge() && self.stream.replicas().members.all().len() > 1
    }

    /// Whether a server other than `me` is known to lead the stream. A newly elected leader counts as a follower of
    /// itself until it has caught up.
    pub(super) fn is_led_elsewhere(&self, me: ServerId) -> bool {
        matches!(self.stream.role(), Role::Following { leader: Some(leader) } if leader != me)
    }

    /// Whether this replica has damaged messages that a peer may still have.
    pub(super) fn is_damaged(&self) -> bool {
        self.stream.state.lock().lost.is_some() && self.stream.replicas().members.all().len() > 1
    }

    /// Whether the replica is verified and has no known damage or missing data.
    fn is_whole(&self) -> bool {
        let stream = &self.stream;
        stream.is_verified.load(Ordering::Relaxed)
            && !stream.has_gap.load(Ordering::Relaxed)
            && stream.state.lock().lost.is_none()
            && stream.lack().is_none()
            && !stream.doubts()
    }

    /// Whether the replica's state differs from that of the majority.
    pub(super) fn is_odd(&self) -> bool {
        self.is_odd == Some(true)
    }

    /// The replica's digest; `None` while it is suspended or has applied nothing.
    pub(super) async fn content(&self) -> Option<Content> {
        self.stream.ask(StreamTask::content).await?
    }

    /// When this server became the stream's leader.
    pub(crate) fn leads_since(&self) -> Option<GoTime> {
        (self.term > 0).then_some(self.since)
    }
}

impl LocalReplica<TokioRuntime> for Replica {
    fn name(&self) -> (String, String) {
        (self.account.account.name.to_string(), self.stream.name.clone())
    }

    fn created(&self) -> GoTime {
        self.stream.created
    }

    fn config(&self) -> Arc<StreamConfig> {
        self.stream.config()
    }

    fn refused_version(&self) -> u64 {
        self.refused
    }

    fn messages(&self) -> u64 {
        self.stream.state.lock().messages
    }

    fn is_leader(&self) -> bool {
        self.leads()
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.stream.member()
    }

    fn lack(&self) -> Option<Lack> {
        self.stream.lack()
    }

    fn needs_repair(&self) -> bool {
        (self.is_damaged() || self.is_odd()) && self.mends_at.is_none_or(|at| at <= Instant::now())
    }

    fn has_diverged(&self) -> bool {
        self.is_odd()
    }

    fn consumer_servers(&self) -> BTreeSet<ServerId> {
        self.stream
            .groups
            .lock()
            .iter()
            .flat_map(|group| group.servers.clone())
            .collect()
    }

    fn drive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut ReplicaDriver, &mut StreamGroup, Now) -> T + Send + 'static,
    ) -> BoxFuture<'_, Option<T>> {
        Box::pin(async { self.stream.ask(|task| task.drive(work)).await? })
    }

    fn suspend(&self, lack: Option<Lack>) -> BoxFuture<'_, Option<Arc<Member>>> {
        Box::pin(async move { self.stream.ask(move |task| task.suspend(lack)).await? })
    }

    fn resume(&self) {
        self.stream.call(StreamTask::resume);
    }
}

#[derive(Debug, Default)]
struct Replicas {
    by_group: BTreeMap<u64, Replica>,
    /// Time of the last scan for replicas to compare.
    looked: Option<Instant>,
    /// Groups whose comparison is due.
    to_compare: VecDeque<u64>,
    /// Raft group ids by the store id of their replica.
    groups: HashMap<GroupId, u64>,
}

/// All replicas that are open on this server.
#[derive(Debug, Default)]
pub(crate) struct Held(Mutex<Replicas>);

impl Held {
    pub(crate) fn get(&self, group: u64) -> Option<Replica> {
        self.0.lock().by_group.get(&group).cloned()
    }

    /// The raft group id of `stream`.
    pub(crate) fn group_of(&self, stream: &Stream) -> Option<u64> {
        self.0.lock().groups.get(&stream.group).copied()
    }

    /// All replicas with their group ids, in ascending order.
    pub(crate) fn all(&self) -> Vec<(u64, Replica)> {
        let held = self.0.lock();
        let all = held.by_group.iter();
        all.map(|(group, replica)| (*group, replica.clone())).collect()
    }

    pub(super) fn put(&self, group: u64, account: &Arc<JsAccount>, stream: Arc<Stream>) {
        // Recovery may finish before the first poll, and must still be logged.
        let doubted = stream.doubts();
        let mut held = self.0.lock();
        held.groups.insert(stream.group, group);
        let replica = Replica {
            stream,
            account: Arc::clone(account),
            refused: 0,
            mends_at: None,
            failed_mends: 0,
            seen: None,
            compared: None,
            is_odd: None,
            doubted,
            term: 0,
            since: GoTime::ZERO,
            stranded: None,
            moved: None,
        };
        held.by_group.insert(group, replica);
    }

    /// Removes all replicas, when JetStream shuts down.
    pub(super) fn clear(&self) {
        *self.0.lock() = Replicas::default();
    }

    pub(super) fn remove(&self, group: u64) {
        let mut held = self.0.lock();
        if let Some(replica) = held.by_group.remove(&group) {
            held.groups.remove(&replica.stream.group);
        }
    }

    /// Records that the stream rejected this version of its config.
    pub(super) fn refuse(&self, group: u64, version: u64) {
        if let Some(replica) = self.0.lock().by_group.get_mut(&group) {
            replica.refused = version;
        }
    }

    /// Delays the next repair attempt after a failure, with exponential backoff.
    pub(super) fn put_off(&self, group: u64) {
        if let Some(replica) = self.0.lock().by_group.get_mut(&group) {
            replica.mends_at = Some(Instant::now() + mend_delay(replica.failed_mends));
            replica.failed_mends = replica.failed_mends.saturating_add(1);
        }
    }

    /// Marks a replica as diverged. Returns `false` and changes nothing if it has diverged before.
    pub(super) fn note_odd(&self, group: u64) -> bool {
        let mut held = self.0.lock();
        let replica = held.by_group.get_mut(&group);
        let is_first = |replica: &&mut Replica| replica.is_odd.is_none();
        replica.filter(is_first).is_some_and(|replica| {
            // Only once: a replica that diverges again for the same reason would be replaced forever.
            replica.is_odd = Some(true);
            true
        })
    }

    /// Records that a replica was replaced with a peer's snapshot.
    pub(super) fn note_copied(&self, group: u64) {
        if let Some(replica) = self.0.lock().by_group.get_mut(&group) {
            replica.is_odd = replica.is_odd.map(|_| false);
        }
    }

    /// Returns some groups to compare: those that have changed since their last comparison, but not during
    /// [`QUIET_PERIOD`].
    pub(super) fn take_settled(&self) -> Vec<u64> {
        let held = &mut *self.0.lock();
        if held.to_compare.is_empty() && held.looked.is_none_or(|at| at.elapsed() > SETTLES) {
            held.looked = Some(Instant::now());
            for (group, replica) in &mut held.by_group {
                let last = replica.stream.replicas().committed;
                if replica.seen == last && replica.compared != last {
                    replica.compared = last;
                    held.to_compare.push_back(*group);
                }
                replica.seen = last;
            }
        }
        let count = held.to_compare.len().min(COMPARED_MAX);
        held.to_compare.drain(..count).collect()
    }

    /// Records that this server responds for exactly these `groups` without a quorum. Returns the replicas whose
    /// advisory is due.
    pub(super) fn note_stranded(&self, groups: &BTreeSet<u64>, now: Instant) -> Vec<Replica> {
        let mut due = Vec::new();
        for (group, replica) in &mut self.0.lock().by_group {
            if !groups.contains(group) {
                replica.stranded = None;
            } else if replica
                .stranded
                .get_or_insert_with(|| Stranded::new(now))
                .take_due(now)
            {
                due.push(replica.clone());
            }
        }
        due
    }

    /// Returns the start time of the move that meta log entry `placed` ordered, which is `now` at the first call for
    /// that entry.
    pub(super) fn moving_since(&self, group: u64, placed: u64, now: GoTime) -> GoTime {
        let mut held = self.0.lock();
        let Some(replica) = held.by_group.get_mut(&group) else {
            return now;
        };
        replica.moved.take_if(|(entry, _)| *entry != placed);
        replica.moved.get_or_insert((placed, now)).1
    }

    /// Whether all replicas are intact.
    pub(super) fn are_whole(&self) -> bool {
        let mut held = self.all().into_iter();
        held.all(|(_, replica)| replica.is_whole())
    }

    /// Returns the replicas that have finished recovery since the last call.
    pub(super) fn note_doubts(&self) -> Vec<Replica> {
        let mut held = self.0.lock();
        let all = held.by_group.values_mut();
        all.filter_map(|replica| {
            let doubts = replica.stream.doubts();
            let had_doubts = std::mem::replace(&mut replica.doubted, doubts);
            (had_doubts && !doubts).then(|| replica.clone())
        })
        .collect()
    }

    /// Updates the recorded leader terms. Returns the replicas that have become the leader since the last call.
    pub(super) fn note_leaders(&self, at: GoTime) -> Vec<Replica> {
        let mut elected = Vec::new();
        for replica in self.0.lock().by_group.values_mut() {
            let term = replica.stream.leads.load(Ordering::Acquire);
            if replica.term == term {
                continue;
            }
            (replica.term, replica.since) = (term, at);
            if term > 0 {
                elected.push(replica.clone());
            }
        }
        elected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_repairs_are_repeated_soon_at_first() {
        let seconds = [0, 1, 4, 5, u32::MAX].map(|before| mend_delay(before).as_secs());
        assert_eq!(seconds, [1, 2, 16, 30, 30]);
    }
}
