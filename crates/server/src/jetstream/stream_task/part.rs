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
use natterjack_raft::Member;
use natterjack_raft::member::{Event, Lack, What};
use natterjack_store::EntryBody;

use super::creations::Creations;
use super::{Log, StreamTask};
use crate::clock;
use crate::jetstream::account::JsAccount;
use crate::jetstream::meta::Content;
use crate::jetstream::reach::GroupNetwork;
use crate::jetstream::{services, storage, upstream};
use crate::spawn::{LONG_BYTES, aside};

/// The error while too many peers have a full disk. It matches a standalone server's text.
const FULL: &str = "no space left on device";

/// A stream's connection to its raft group.
pub(in crate::jetstream) struct Part {
    pub(in crate::jetstream) driver: ReplicaDriver,
    pub(in crate::jetstream) network: Arc<dyn GroupNetwork>,
    pub(in crate::jetstream) account: Weak<JsAccount>,
}

impl Part {
    /// Proposes the stream's pending entries. While too many peers have a full disk to commit them, rejects the
    /// messages instead and returns their outcomes.
    pub(super) fn propose(
        &mut self,
        group: &mut StreamGroup,
        now: Now,
        fx: &mut dyn Effects,
    ) -> Vec<(Ticket, Outcome)> {
        let (mut refused, replica, member) =
            (Vec::new(), &mut self.driver.replica, self.driver.raft.member());
        if replica.leads().is_none() || !self.network.lacks_space(member) {
            replica.propose(group, member, now);
            return refused;
        }
        while let Some(proposal) = group.take_proposal(now) {
            match proposal.body {
                EntryBody::Messages(_) => refused.extend(group.refused(proposal, FULL, fx)),
                // Commands are still proposed, since they may free space.
                EntryBody::Command(_) => replica.send(group, member, proposal),
            }
        }
        refused
    }

    fn absence(&self) -> Absence {
        let Some(account) = self.account.upgrade() else {
            return Absence::Nobody;
        };
        let (jetstream, members) = (&account.jetstream, self.driver.member().status().members.all());
        if jetstream
            .host
            .peers()
            .is_none_or(|peers| members.is_subset(&peers.there()))
        {
            Absence::Nobody
        } else if storage::is_short_of_space(&jetstream.folder) {
            Absence::ShortOfSpace
        } else {
            Absence::WithSpace
        }
    }
}

impl StreamTask {
    pub(in crate::jetstream) fn on_event(&mut self, event: MemberEvent) {
        let Log::Member(part) = &mut self.log else { return };
        let Some(event) = part.driver.raft.accept(event) else {
            return;
        };
        let before = part.driver.replica.leads();
        let what = match &event {
            Event::Committed { what, .. } => Some(what),
            Event::Refused { .. } | Event::Deposed { .. } => None,
        };
        let is_own = matches!(what, Some(What::Own(..)));
        let is_command = matches!(
            what,
            Some(What::Own(_, EntryBody::Command(_)) | What::Body(EntryBody::Command(_)))
        );
        if is_own {
            self.stream.has_told.store(true, Ordering::Release);
        }
        let is_large = match what {
            Some(What::Own(_, body) | What::Body(body)) => match body {
                EntryBody::Messages(batch) => batch.body.len() >= LONG_BYTES,
                EntryBody::Command(bytes) => bytes.len() >= LONG_BYTES,
            },
            _ => false,
        };
        let is_long = is_large || (is_own && self.group.is_next_long());
        let (group, wire, now) = (&mut self.group, &mut self.wire, clock::now());
        let told = aside(is_long, || part.driver.on_event(group, event, now, wire));
        let leads = part.driver.replica.leads();
        if is_command {
            self.note_config();
        }
        if leads == before {
            self.resolve(told);
            self.read_on();
            return;
        }
        if before.is_some() {
            self.deposed(told);
        }
        if let Some(term) = leads {
            self.elected(term);
        }
    }

    /// Lets followers skip work that only reads need, unless they answer direct gets or serve consumers.
    pub(super) fn spare_followers(&mut self) {
        let Log::Member(part) = &self.log else { return };
        let config = self.group.stream().config();
        let is_read = config.allow_direct || config.mirror_direct || self.stream.has_away();
        part.driver.member().let_followers_lag(!is_read);
        let is_unread = self.follows && !is_read && self.group.consumers().is_empty();
        self.group.store().set_unread(is_unread);
    }

    /// Publishes the stream's config if a log entry has changed it.
    pub(super) fn note_config(&mut self) {
        if *self.stream.config() == *self.group.stream().config() {
            return;
        }
        let config = Arc::new(self.group.stream().config().clone());
        // The replica count selects the tier, and how many times each byte is charged.
        if let Log::Member(part) = &self.log
            && let Some(account) = part.account.upgrade()
        {
            self.group.set_charge(account.charge(&config));
        }
        *self.stream.config.write() = config;
        self.stream.changed_consumers.lock().are_all = true;
        self.listen();
    }

    /// Starts serving as the stream's leader.
    fn elected(&mut self, term: u64) {
        self.follows = false;
        self.group.propose_first_config();
        let batches = std::mem::take(&mut self.fast_batches);
        self.group
            .adopt_fast_batches(&batches, clock::now(), &mut self.wire);
        self.stream.changed_consumers.lock().are_all = true;
        self.stream.leads.store(term, Ordering::Release);
        self.stream.consumers.write().clear();
        self.know_consumers();
        self.listen();
        tracing::info!(
            "JetStream cluster new stream leader for '{} > {}'",
            self.wire.lane.account.name,
            self.stream.name
        );
    }

    /// Stops serving as the leader. Clients with open proposals get no response, since those may still be committed.
    pub(super) fn deposed(&mut self, told: Vec<(Ticket, Outcome)>) {
        self.follows = true;
        self.stream.leads.store(0, Ordering::Release);
        let done = told.into_iter().filter(|(_, o)| !matches!(o, Outcome::Failed(_)));
        self.resolve(done);
        self.waiting.clear();
        self.creations = Creations::default();
        self.read_all();
        self.unwatch_all();
        self.stream.consumers.write().clear();
        self.stream.is_caught_up.store(false, Ordering::Relaxed);
        self.listen();
        self.wire.lane.flush();
    }

    /// Updates a replica's subscriptions and sourcing to match this server's role.
    pub(in crate::jetstream) fn listen(&self) {
        let Log::Member(part) = &self.log else { return };
        if self.is_off {
            return services::silence(&self.stream, &self.wire.lane.account);
        }
        services::listen(&self.stream, &self.wire.lane.account);
        if let Some(account) = part.account.upgrade().filter(|_| !self.follows) {
            upstream::follow(&self.stream, &account);
        }
    }

    /// Starts a checkpoint immediately if the stream is a replica. Returns `false` for a standalone stream.
    pub(super) fn checkpoint_part(&mut self) -> bool {
        let Log::Member(part) = &mut self.log else {
            return false;
        };
        self.wants_checkpoint = false;
        part.driver.checkpoint(&mut self.group, part.absence());
        true
    }

    /// Purges the log entries that a durable checkpoint covers.
    pub(super) fn purge_log(&mut self) {
        if let Log::Member(part) = &mut self.log {
            part.driver.purge_log(&mut self.group);
        }
    }

    /// The digest for comparison with the peers; `None` while the replica is suspended or has applied nothing.
    pub(in crate::jetstream) fn content(&mut self) -> Option<Content> {
        let Log::Member(part) = &self.log else { return None };
        let applied = Some(part.driver.applied().0).filter(|at| *at > 0 && !part.driver.is_suspended())?;
        Some(Content {
            applied,
            digest: self.group.digest(),
        })
    }

    /// Runs a step of the reconciler, and publishes the resulting state and config.
    pub(in crate::jetstream) fn drive<T>(
        &mut self,
        work: impl FnOnce(&mut ReplicaDriver, &mut StreamGroup, Now) -> T,
    ) -> Option<T> {
        let now = clock::now();
        self.upkeep(now);
        let Log::Member(part) = &mut self.log else {
            return None;
        };
        let outcome = aside(part.driver.is_suspended(), || {
            work(&mut part.driver, &mut self.group, now)
        });
        *self.stream.lacks.lock() = part.driver.lack();
        self.stir();
        self.note_config();
        self.show();
        Some(outcome)
    }

    /// Detaches from the raft group until [`Self::resume`]. Returns the member, which the caller must stop.
    pub(in crate::jetstream) fn suspend(&mut self, lack: Option<Lack>) -> Option<Arc<Member>> {
        let Log::Member(part) = &mut self.log else {
            return None;
        };
        let member = part.driver.suspend(lack)?;
        *self.stream.lacks.lock() = part.driver.lack();
        *self.stream.member.lock() = None;
        let outcomes = part.driver.replica.step_down(&mut self.group, &mut self.wire);
        if !self.follows {
            self.deposed(outcomes);
        }
        self.forsake();
        self.set_lagging(true);
        Some(member)
    }

    pub(in crate::jetstream) fn resume(&mut self) {
        let Log::Member(part) = &mut self.log else { return };
        let (stream, Some(restart)) = (Arc::clone(&self.stream), part.driver.resume()) else {
            return;
        };
        tokio::spawn(async move {
            let started = restart.await;
            stream.call(move |task| task.install_member(started));
        });
    }

    /// Attaches the new member. If it failed to start, the reconciler tries again.
    fn install_member(&mut self, started: std::io::Result<Started>) {
        let Log::Member(part) = &mut self.log else { return };
        if let Err(error) = part.driver.install(started) {
            tracing::warn!(
                "The replica of stream {:?} cannot rejoin its raft group: {error}",
                self.stream.name
            );
        }
        *self.stream.member.lock() = Some(Arc::clone(part.driver.member()));
        *self.stream.lacks.lock() = None;
    }

    /// Detaches from the stream's raft group and its consumer groups, for a shutdown.
    pub(in crate::jetstream) fn leave(&mut self) {
        self.leave_groups();
        if let Log::Member(part) = &mut self.log {
            part.driver.raft.close();
        }
    }
}
