//! The stream task's side of replication: proposes to the raft member, applies its events, and switches between the
//! leader and follower roles.
//!
//! A replica starts as a follower. Once elected and caught up, it subscribes to the stream's subjects. When it is
//! deposed, it drops its open requests without a response, since their entries may still be committed. The reconciler
//! can suspend it to install a snapshot or to replace a failed member, and resumes it afterwards.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use natterjack_cluster::driver::{Absence, MemberEvent, ReplicaDriver, Started};
use natterjack_jetstream::{Effects, Now, Outcome, StreamGroup, Ticket};
use natterjack_net::spawn::{BLOCKING_BYTES_MIN, run_blocking};
use natterjack_raft::Member;
use natterjack_raft::member::{Event, NeedsSnapshot, Payload};
use natterjack_store::EntryBody;

use super::consumer_creation::CreationQueue;
use super::{Log, StreamTask};
use crate::account::JsAccount;
use crate::reconcile::divergence::ReplicaDigest;
use crate::replicas::group_network::GroupNetwork;
use crate::source::upstream;
use crate::stream::subscriptions;
use crate::{storage, time};

/// The error while too many peers have a full disk. It matches a standalone server's text.
const DISK_FULL_ERROR: &str = "no space left on device";

/// A stream's connection to its raft group.
pub(crate) struct Replication {
    pub(crate) driver: ReplicaDriver,
    pub(crate) network: Arc<dyn GroupNetwork>,
    pub(crate) account: Weak<JsAccount>,
}

impl Replication {
    /// Proposes the stream's pending entries. While too many peers have a full disk to commit them, rejects the
    /// messages instead and returns their outcomes.
    pub(super) fn propose(
        &mut self,
        group: &mut StreamGroup,
        now: Now,
        effects: &mut dyn Effects,
    ) -> Vec<(Ticket, Outcome)> {
        let (mut refused, replica, member) =
            (Vec::new(), &mut self.driver.replica, self.driver.raft.member());
        if replica.leads().is_none() || !self.network.lacks_space(member) {
            replica.propose(group, member, now);
            return refused;
        }
        while let Some(proposal) = group.take_proposal(now) {
            match proposal.body {
                EntryBody::Messages(_) => refused.extend(group.refused(proposal, DISK_FULL_ERROR, effects)),
                // Commands are still proposed, since they may free space.
                EntryBody::Command(_) => replica.send(group, member, proposal),
            }
        }
        refused
    }

    fn absence(&self) -> Absence {
        let Some(account) = self.account.upgrade() else {
            return Absence::AllOnline;
        };
        let (jetstream, members) = (&account.jetstream, self.driver.member().status().members.all());
        if jetstream
            .host
            .peers()
            .is_none_or(|peers| members.is_subset(&peers.online_servers()))
        {
            Absence::AllOnline
        } else if storage::is_short_of_space(&jetstream.folder) {
            Absence::OfflineShortOfSpace
        } else {
            Absence::OfflineWithSpace
        }
    }
}

impl StreamTask {
    pub(crate) fn on_raft_event(&mut self, event: MemberEvent) {
        let Log::Member(replication) = &mut self.log else {
            return;
        };
        let Some(event) = replication.driver.raft.accept(event) else {
            return;
        };
        let previous_term = replication.driver.replica.leads();
        let payload = match &event {
            Event::Committed { what: payload, .. } => Some(payload),
            Event::Refused { .. } | Event::Deposed { .. } => None,
        };
        let is_own = matches!(payload, Some(Payload::Own(..)));
        let is_command = matches!(
            payload,
            Some(Payload::Own(_, EntryBody::Command(_)) | Payload::Body(EntryBody::Command(_)))
        );
        if is_own {
            self.stream.is_state_stale.store(true, Ordering::Release);
        }
        let is_large = match payload {
            Some(Payload::Own(_, body) | Payload::Body(body)) => match body {
                EntryBody::Messages(batch) => batch.body.len() >= BLOCKING_BYTES_MIN,
                EntryBody::Command(bytes) => bytes.len() >= BLOCKING_BYTES_MIN,
            },
            _ => false,
        };
        let is_slow = is_large || (is_own && self.group.is_next_long());
        let (group, outbox, now) = (&mut self.group, &mut self.outbox, time::now());
        let outcomes = run_blocking(is_slow, || replication.driver.on_event(group, event, now, outbox));
        let leader_term = replication.driver.replica.leads();
        if is_command {
            self.publish_config();
        }
        if leader_term == previous_term {
            self.resolve(outcomes);
            self.run_ready_reads();
            return;
        }
        if previous_term.is_some() {
            self.on_deposed(outcomes);
        }
        if let Some(term) = leader_term {
            self.on_elected(term);
        }
    }

    /// Lets followers skip work that only reads need, unless they answer direct gets or serve consumers.
    pub(super) fn update_lazy_replication(&mut self) {
        let Log::Member(replication) = &self.log else {
            return;
        };
        let config = self.group.stream().config();
        let followers_serve_reads =
            config.allow_direct || config.mirror_direct || self.stream.has_remote_consumers();
        replication
            .driver
            .member()
            .set_lazy_replication(!followers_serve_reads);
        let is_unread = self.is_follower && !followers_serve_reads && self.group.consumers().is_empty();
        self.group.store().set_unread(is_unread);
    }

    /// Publishes the stream's config if a log entry has changed it.
    pub(super) fn publish_config(&mut self) {
        if *self.stream.config() == *self.group.stream().config() {
            return;
        }
        let config = Arc::new(self.group.stream().config().clone());
        // The replica count selects the tier, and how many times each byte is charged.
        if let Log::Member(replication) = &self.log
            && let Some(account) = replication.account.upgrade()
        {
            self.group.set_charge(account.charge(&config));
        }
        *self.stream.config.write() = config;
        self.stream.changed_consumers.lock().all_changed = true;
        self.update_subscriptions();
    }

    /// Starts serving as the stream's leader.
    fn on_elected(&mut self, term: u64) {
        self.is_follower = false;
        self.group.propose_first_config();
        let batches = std::mem::take(&mut self.fast_batches);
        self.group
            .adopt_fast_batches(&batches, time::now(), &mut self.outbox);
        self.stream.changed_consumers.lock().all_changed = true;
        self.stream.leader_term.store(term, Ordering::Release);
        self.stream.consumers.write().clear();
        self.init_consumers();
        self.update_subscriptions();
        tracing::info!(
            "JetStream cluster new stream leader for '{} > {}'",
            self.outbox.dispatcher.account.name,
            self.stream.name
        );
    }

    /// Stops serving as the leader. Clients with open proposals get no response, since those may still be committed.
    pub(super) fn on_deposed(&mut self, outcomes: Vec<(Ticket, Outcome)>) {
        self.is_follower = true;
        self.stream.leader_term.store(0, Ordering::Release);
        let succeeded = outcomes
            .into_iter()
            .filter(|(_, o)| !matches!(o, Outcome::Failed(_)));
        self.resolve(succeeded);
        self.continuations.clear();
        self.creations = CreationQueue::default();
        self.run_all_reads();
        self.unwatch_all();
        self.stream.consumers.write().clear();
        self.stream.is_caught_up.store(false, Ordering::Relaxed);
        self.update_subscriptions();
        self.outbox.dispatcher.flush();
    }

    /// Updates a replica's subscriptions and sourcing to match this server's role.
    pub(crate) fn update_subscriptions(&self) {
        let Log::Member(replication) = &self.log else {
            return;
        };
        if self.is_disabled {
            return subscriptions::unsubscribe_all(&self.stream, &self.outbox.dispatcher.account);
        }
        subscriptions::update(&self.stream, &self.outbox.dispatcher.account);
        if let Some(account) = replication.account.upgrade().filter(|_| !self.is_follower) {
            upstream::start_copying(&self.stream, &account);
        }
    }

    /// Starts a checkpoint immediately if the stream is a replica. Returns `false` for a standalone stream.
    pub(super) fn checkpoint_replica(&mut self) -> bool {
        let Log::Member(replication) = &mut self.log else {
            return false;
        };
        self.wants_checkpoint = false;
        replication
            .driver
            .checkpoint(&mut self.group, replication.absence());
        true
    }

    /// Purges the log entries that a durable checkpoint covers.
    pub(super) fn purge_log(&mut self) {
        if let Log::Member(replication) = &mut self.log {
            replication.driver.purge_log(&mut self.group);
        }
    }

    /// The digest for comparison with the peers; `None` while the replica is suspended or has applied nothing.
    pub(crate) fn replica_digest(&mut self) -> Option<ReplicaDigest> {
        let Log::Member(replication) = &self.log else {
            return None;
        };
        let applied = Some(replication.driver.applied().0)
            .filter(|at| *at > 0 && !replication.driver.is_suspended())?;
        Some(ReplicaDigest {
            applied,
            digest: self.group.digest(),
        })
    }

    /// Runs a step of the reconciler, and publishes the resulting state and config.
    pub(crate) fn drive<T>(
        &mut self,
        work: impl FnOnce(&mut ReplicaDriver, &mut StreamGroup, Now) -> T,
    ) -> Option<T> {
        let now = time::now();
        self.upkeep(now);
        let Log::Member(replication) = &mut self.log else {
            return None;
        };
        let outcome = run_blocking(replication.driver.is_suspended(), || {
            work(&mut replication.driver, &mut self.group, now)
        });
        *self.stream.pending_snapshot.lock() = replication.driver.needs_snapshot();
        self.schedule_upkeep();
        self.publish_config();
        self.publish_state();
        Some(outcome)
    }

    /// Detaches from the raft group until [`Self::resume`]. Returns the member, which the caller must stop.
    pub(crate) fn suspend(&mut self, needed: Option<NeedsSnapshot>) -> Option<Arc<Member>> {
        let Log::Member(replication) = &mut self.log else {
            return None;
        };
        let member = replication.driver.suspend(needed)?;
        *self.stream.pending_snapshot.lock() = replication.driver.needs_snapshot();
        *self.stream.member.lock() = None;
        let outcomes = replication
            .driver
            .replica
            .step_down(&mut self.group, &mut self.outbox);
        if !self.is_follower {
            self.on_deposed(outcomes);
        }
        self.stop_serving_consumers();
        self.set_lagging(true);
        Some(member)
    }

    pub(crate) fn resume(&mut self) {
        let Log::Member(replication) = &mut self.log else {
            return;
        };
        let (stream, Some(restart)) = (Arc::clone(&self.stream), replication.driver.resume()) else {
            return;
        };
        tokio::spawn(async move {
            let started = restart.await;
            stream.submit(move |task| task.install_member(started));
        });
    }

    /// Attaches the new member. If it failed to start, the reconciler tries again.
    fn install_member(&mut self, started: std::io::Result<Started>) {
        let Log::Member(replication) = &mut self.log else {
            return;
        };
        if let Err(error) = replication.driver.install(started) {
            tracing::warn!(
                "The replica of stream {:?} cannot rejoin its raft group: {error}",
                self.stream.name
            );
        }
        *self.stream.member.lock() = Some(Arc::clone(replication.driver.member()));
        *self.stream.pending_snapshot.lock() = None;
    }

    /// Detaches from the stream's raft group and its consumer groups, for a shutdown.
    pub(crate) fn leave_raft_groups(&mut self) {
        self.leave_groups();
        if let Log::Member(replication) = &mut self.log {
            replication.driver.raft.close();
        }
    }
}
