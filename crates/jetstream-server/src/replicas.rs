//! Replicated streams: opens and starts a local replica, and reports its raft role and health.

pub(crate) mod consumer_logs;
mod disposal;
mod error;
pub(crate) mod group_network;
pub mod stored_replicas;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_cluster::driver::{RaftDriver, ReplicaDriver, is_stream};
use natterjack_cluster::reconcile::{Loaded, Opening, Source};
use natterjack_jetstream::meta::{Assignment, Change};
use natterjack_net::spawn::{run_blocking, spawn_critical};
use natterjack_peers::Member;
use natterjack_raft::member::{NeedsSnapshot, ServerId, Status};
use natterjack_store::{GroupId, MemberLog, MsgStore};

use super::JetStream;
use super::account::JsAccount;
use super::stream::Stream;
use crate::account::limits;
use crate::instance::streams::stream_options;
use crate::storage::strays;
use crate::stream::outbox::Outbox;
use crate::stream::requests::ReplicaRequest;
use crate::stream::task::{ConsumerGroupInfo, Log, Replication, StreamTask};
use crate::time;
pub(crate) use error::ReplicaError;
use group_network::{GroupNetwork, PeerNetwork};

/// This server's role for a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The stream is not replicated.
    Standalone,
    /// This server leads the stream and serves its clients.
    Leader { term: u64 },
    Follower {
        /// The leader, if one is known.
        leader: Option<ServerId>,
    },
}

impl Stream {
    /// This server's role. An elected server counts as the leader once it has applied all earlier committed entries.
    pub(crate) fn role(&self) -> Role {
        match self.leader_term.load(Ordering::Acquire) {
            _ if !self.is_replica => Role::Standalone,
            0 => Role::Follower {
                leader: self.raft_status().leader,
            },
            term => Role::Leader { term },
        }
    }

    /// Whether this server serves the stream's clients, as its raft leader or as a standalone server.
    pub fn is_leader(&self) -> bool {
        !self.is_replica || self.leader_term.load(Ordering::Acquire) != 0
    }

    /// Status of the local raft member; the default status without one.
    pub fn raft_status(&self) -> Status {
        self.member().map(|member| member.status()).unwrap_or_default()
    }

    /// The snapshot that this replica needs or is installing, because the log entries that it lacks were purged.
    pub fn needed_snapshot(&self) -> Option<NeedsSnapshot> {
        let installing = *self.pending_snapshot.lock();
        installing.or_else(|| self.member()?.needs_snapshot())
    }

    /// The reason for `/healthz`, if this replica or one of its consumer groups has not caught up with its leader since
    /// it started.
    pub(crate) fn catch_up_reason(&self) -> Option<String> {
        if self.member().is_some_and(|member| !member.has_caught_up()) {
            return Some("stream catching up".to_owned());
        }
        // The member of a new consumer has missed nothing, and must not fail a health check during its first election.
        let is_behind = |member: &Arc<Member>| {
            (member.has_restarted() || member.is_recovering()) && !member.has_caught_up()
        };
        let groups = self.consumer_groups.lock();
        let group = groups
            .iter()
            .find(|group| group.member.as_ref().is_some_and(is_behind))?;
        Some(format!("consumer '{}' catching up", group.consumer))
    }

    /// Whether this replica may not vote, because its disk may have lost data.
    pub(crate) fn is_recovering(&self) -> bool {
        self.member().is_some_and(|member| member.is_recovering())
    }

    /// The local member of the stream's raft group. It is replaced if its log fails.
    pub fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().clone()
    }

    /// The local members of the stream's group and of its consumers' groups.
    pub(crate) fn all_members(&self) -> Vec<Arc<Member>> {
        let groups = self.consumer_groups.lock();
        let consumer_members = groups.iter().filter_map(|group| group.member.clone());
        consumer_members.chain(self.member()).collect()
    }

    /// Status of the local member of a consumer's `own_group`, or else of the stream's member.
    pub(crate) fn consumer_raft_status(&self, own_group: Option<&ConsumerGroupInfo>) -> Status {
        let member = self.consumer_member(own_group);
        member.map(|member| member.status()).unwrap_or_default()
    }

    /// The local member of a consumer's own group, or else that of the stream's.
    pub(crate) fn consumer_member(&self, own_group: Option<&ConsumerGroupInfo>) -> Option<Arc<Member>> {
        let member = own_group.and_then(|own_group| own_group.member.clone());
        member.or_else(|| self.member())
    }

    /// The raft group of the consumer `name`, if it has its own.
    pub(crate) fn consumer_group(&self, name: &str) -> Option<ConsumerGroupInfo> {
        self.consumer_groups
            .lock()
            .iter()
            .find(|group| group.consumer == name)
            .cloned()
    }
}

/// Logs why a replica is incomplete, and the consequence.
fn report_damage(assignment: &Assignment, why: &str, is_only_replica: bool) {
    let consequence = if is_only_replica {
        "no other server has the stream, so messages may be lost"
    } else {
        "it does not vote until it has recovered the rest from its peers"
    };
    tracing::error!(
        "The replica of stream '{} > {}' is incomplete because {why}: {consequence}",
        assignment.account,
        assignment.config.name
    );
}

impl JsAccount {
    /// Starts a local replica, from stored data or empty, and adds its stream to the account.
    pub(crate) async fn start_replica(
        self: &Arc<Self>,
        opening: &Opening,
    ) -> Result<Arc<Stream>, ReplicaError> {
        let peers = self.jetstream.host.peers().ok_or(ReplicaError::NoCluster)?;
        let network = PeerNetwork {
            servers: opening.servers.clone(),
            ..PeerNetwork::new(peers, opening.assigned.group)
        };
        self.start_replica_on(opening, Arc::new(network)).await
    }

    async fn start_replica_on(
        self: &Arc<Self>,
        opening: &Opening,
        network: Arc<dyn GroupNetwork>,
    ) -> Result<Arc<Stream>, ReplicaError> {
        let (jetstream, assigned) = (&self.jetstream, &opening.assigned);
        let mut assignment = Assignment {
            account: assigned.account.clone(),
            group: GroupId(0),
            created: assigned.created,
            config: assigned.config.clone(),
            template: String::new(),
        };
        let (source, log, messages) = jetstream.open_replica_files(opening, &mut assignment).await?;
        let loaded = opening.load(
            source,
            log,
            messages,
            self.subject_names(&assigned.config.name),
            time::now(),
        );
        let Loaded {
            mut group,
            log,
            applied_state,
            bootstrap_members: forms,
            damage,
            is_rebuilt,
        } = loaded?;
        if let Some(why) = damage {
            report_damage(&assignment, why, opening.is_sole());
        }
        let config = group.stream().config().clone();
        jetstream.apply_limits(self, &mut group);
        let queue_limits = limits::queue_limits(jetstream.host.options());
        let stream = Arc::new(Stream::new(
            config,
            &assignment,
            true,
            self.ack_v2_prefix(),
            queue_limits,
        ));
        let has_gap = opening.is_sole() && damage.is_some();
        stream.has_gap.store(has_gap, Ordering::Relaxed);
        stream.changed_consumers.lock().are_lost = is_rebuilt;
        let raft = RaftDriver::start(
            network.clone(),
            log,
            applied_state,
            group_network::event_sink(&stream, |event| ReplicaRequest::Event(event).into()),
        );
        let driver = ReplicaDriver::new(raft.await?, &mut group, opening.me);
        let member = Arc::clone(driver.member());
        *stream.member.lock() = Some(Arc::clone(&member));
        let replication = Replication {
            driver,
            network,
            account: Arc::downgrade(self),
        };
        let outbox = Outbox::new(&jetstream.host, &self.account);
        let task = StreamTask::new(&stream, group, Log::Member(Box::new(replication)), outbox);
        spawn_critical("A stream", task.run());
        self.add_stream(Arc::clone(&stream));
        if let Some(members) = forms
            && let Err(error) = member.bootstrap(&members).await
        {
            // The replica stays open, and the reconciler recreates a stream that has no data.
            tracing::warn!(
                "The raft group of stream '{} > {}' could not be initialised: {error}",
                assigned.account,
                stream.name
            );
        }
        Ok(stream)
    }
}

impl JetStream {
    /// Opens or creates the files of a replica, and sets `assignment.group` to its store id.
    async fn open_replica_files(
        &self,
        opening: &Opening,
        assignment: &mut Assignment,
    ) -> Result<(Source, MemberLog, Box<dyn MsgStore>), ReplicaError> {
        let group = opening.assigned.group;
        let stored = self.catalog.read(|catalog| catalog.replica(group));
        let source = opening
            .source(stored, self.pending_import_id(assignment))
            .unwrap_or_else(|| Source::New(self.allocate_group_id()));
        assignment.group = source.id();
        if stored.is_none() {
            self.update_catalog(Change::Host(group, source.id())).await?;
        }
        let (mut options, is_new) = (
            stream_options(assignment.config.storage),
            matches!(source, Source::New(_)),
        );
        if is_new {
            options.label = strays::replica_label(group, assignment);
        }
        let opened = run_blocking(!is_new, || opening.open_files(&self.store, source, &options));
        if opened.is_err() && is_new {
            // The next attempt must not take the replica for one that has lost its files.
            self.update_catalog(Change::Unhost(group)).await?;
        }
        let (log, messages) = opened?;
        if let Some((Some(_), stored)) = strays::read_label(messages.label())
            && !strays::is_same_stream(&stored, assignment)
        {
            return Err(ReplicaError::ForeignFolder {
                folder: assignment.group,
                account: stored.account,
                stream: stored.config.name,
            });
        }
        Ok((source, log, messages))
    }

    /// Raft group ids of the stream replicas in the catalog.
    pub(crate) fn stored_replicas(&self) -> Vec<u64> {
        self.catalog.read(|catalog| {
            catalog
                .replicas()
                .map(|(group, _)| group)
                .filter(|group| is_stream(*group))
                .collect()
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
