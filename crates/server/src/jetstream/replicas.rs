//! Replicated streams: how this server starts and removes a replica, and its role in the group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::StreamGroup;
use natterjack_jetstream::meta::{Assignment, LocalEntry};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_raft::Member;
use natterjack_raft::member::{Extent, JournalLog, Lack, LogStorage as _, Mark, Members, ServerId, Status};
use natterjack_store::{GroupId, Health, MemberLog, MsgStore, StreamOptions};
use tokio::sync::oneshot;

use super::account::JsAccount;
use super::reach::{self, AmongPeers, GroupNetwork};
use super::stream::Stream;
use super::stream_task::{Ended, Log, Part, ShownGroup, StreamTask};
use super::wire::Wire;
use super::{JetStream, group_logs, limits, services, strays, upstream};
use crate::clock;
use crate::spawn::{aside, vital};

/// A replica assigned to this server.
#[derive(Debug, Clone)]
pub(crate) struct HostedStream {
    /// Number of the stream's group on all servers.
    pub(crate) group: u64,
    /// Configuration in the meta group.
    pub(crate) config: StreamConfig,
    /// When the stream was created.
    pub(crate) created: GoTime,
    /// Servers that have a replica.
    pub(crate) members: Members,
    /// Servers that the stream moves away from, and that may have its only data.
    pub(crate) former: BTreeSet<ServerId>,
    /// Whether this server forms the group, because no server has data of the stream.
    pub(crate) is_new: bool,
    /// Whether this server may have had a replica: its local list is younger than the stream, or the stream has moved.
    pub(crate) is_suspect: bool,
    /// Whether the stream was created before JetStream started on this server.
    pub(crate) predates_start: bool,
}

/// Role of this server for a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The stream is not replicated.
    Alone,
    /// It leads the stream and serves its clients.
    Leading {
        /// Term of its leadership.
        term: u64,
    },
    /// It follows the leader.
    Following {
        /// The leader, if one is known.
        leader: Option<ServerId>,
    },
}

impl Stream {
    /// This server's role for the stream. It leads once it has applied everything committed before.
    pub(crate) fn role(&self) -> Role {
        match self.leads.load(Ordering::Acquire) {
            _ if !self.is_replica => Role::Alone,
            0 => Role::Following {
                leader: self.replicas().leader,
            },
            term => Role::Leading { term },
        }
    }

    /// Whether this server leads the stream and answers its clients.
    pub(crate) fn serves(&self) -> bool {
        !self.is_replica || self.leads.load(Ordering::Acquire) != 0
    }

    /// Status of the raft group; empty without one.
    pub(crate) fn replicas(&self) -> Status {
        self.member().map(|member| member.status()).unwrap_or_default()
    }

    /// State that this replica must copy, because log entries for it are gone.
    pub(crate) fn lack(&self) -> Option<Lack> {
        let taking = *self.lacks.lock();
        taking.or_else(|| self.member()?.lacks())
    }

    /// Names this replica or one of its consumers for `/healthz`, if it has not caught up with its leader since its start.
    pub(crate) fn catching_up(&self) -> Option<String> {
        if self.member().is_some_and(|member| !member.has_caught_up()) {
            return Some("stream catching up".to_owned());
        }
        // The member of a new consumer has missed nothing, and must not fail a probe while it elects its first leader.
        let is_behind =
            |member: &Arc<Member>| (member.has_restarted() || member.doubts()) && !member.has_caught_up();
        let groups = self.groups.lock();
        let group = groups
            .iter()
            .find(|group| group.member.as_ref().is_some_and(is_behind))?;
        Some(format!("consumer '{}' catching up", group.consumer))
    }

    /// Whether this replica may not vote, since its disk may have lost data.
    pub(super) fn doubts(&self) -> bool {
        self.member().is_some_and(|member| member.doubts())
    }

    /// This server's member of the raft group. It is replaced when its log fails.
    pub(crate) fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().clone()
    }

    /// The same, and its members of the groups of the stream's consumers.
    pub(super) fn all_members(&self) -> Vec<Arc<Member>> {
        let groups = self.groups.lock();
        let of_consumers = groups.iter().filter_map(|group| group.member.clone());
        of_consumers.chain(self.member()).collect()
    }

    /// Status of this server's member of a consumer's `own` group; that of the stream's group without one.
    pub(super) fn status_of(&self, own: Option<&ShownGroup>) -> Status {
        let member = own.and_then(|own| own.member.as_ref());
        member.map_or_else(|| self.replicas(), |member| member.status())
    }

    /// The own group of the consumer `name`, if it has one.
    pub(crate) fn consumer_group(&self, name: &str) -> Option<ShownGroup> {
        self.groups
            .lock()
            .iter()
            .find(|group| group.consumer == name)
            .cloned()
    }
}

/// Logs why a replica is incomplete, and the consequence.
fn report_damage(assignment: &Assignment, why: &str, is_alone: bool) {
    let then = if is_alone {
        "no other server has the stream, so messages may be lost"
    } else {
        "it may not vote until it has copied the rest from other servers"
    };
    tracing::error!(
        "The replica of stream '{} > {}' is incomplete, as {why}: {then}",
        assignment.account,
        assignment.config.name
    );
}

impl JsAccount {
    /// Starts a replica on this server, from stored data or empty. Returns its stream once the account has it.
    pub(super) async fn host(self: &Arc<Self>, replica: HostedStream) -> Result<Arc<Stream>, String> {
        let peers = self.jetstream.host.peers();
        let network = AmongPeers {
            peers: Arc::clone(peers.ok_or("this server has no cluster")?),
            group: replica.group,
            servers: &replica.members.all() | &replica.former,
        };
        self.host_at(replica, Arc::new(network)).await
    }

    async fn host_at(
        self: &Arc<Self>,
        replica: HostedStream,
        network: Arc<dyn GroupNetwork>,
    ) -> Result<Arc<Stream>, String> {
        let jetstream = &self.jetstream;
        let mut assignment = Assignment {
            account: self.account.name.to_string(),
            group: GroupId(0),
            created: replica.created,
            config: replica.config.clone(),
            template: String::new(),
        };
        let known = jetstream.meta.read(|meta| meta.replica(replica.group));
        // Only the copy that registered the stream may begin its group. Another one would be a second group of the same number.
        let has_registered = replica.members.all().len() == 1 && replica.former.is_empty();
        let own = jetstream.own_group(&assignment);
        let own = own.filter(|own| known.map_or(has_registered, |local| local == *own));
        let is_known = known.is_some();
        let opened = jetstream.open_replica(&replica, own, &mut assignment).await?;
        let (log, store) = opened;
        if let Some((Some(_), stored)) = strays::read_label(store.label())
            && !strays::is_same(&stored, &assignment)
        {
            return Err(format!(
                "folder {:08x} has stream '{} > {}' of another cluster: stop this server and move its store away",
                assignment.group.0, stored.account, stored.config.name
            ));
        }
        let is_alone = replica.members.all().len() == 1;
        let log = JournalLog::open_as(log, is_alone).map_err(|e| e.to_string())?;
        let alone = own.map(|_| Mark::alone(network.me(), log.log()));
        let (mut group, mark) = self.read_replica(&assignment, &log, alone, store)?;
        let is_empty = log.extent() == Extent::default();
        let may_have_had = is_known || replica.is_suspect;
        let has_forgotten = own.is_none() && log.recall(&mark, may_have_had);
        // A new stream is empty as well, and so is one that moves here from servers that still store it.
        let had_only_copy =
            is_alone && own.is_none() && may_have_had && replica.predates_start && replica.former.is_empty();
        let damage = log.log().damage();
        let damage = damage.or_else(|| has_forgotten.then_some("the journal is gone"));
        let damage = damage.or_else(|| (had_only_copy && is_empty).then_some("all its files are gone"));
        if let Some(why) = damage {
            report_damage(&assignment, why, is_alone);
        }
        let config = group.stream().config().clone();
        jetstream.outfit(self, &mut group);
        let room = limits::room(jetstream.host.options());
        let stream = Arc::new(Stream::new(config, &assignment, true, self.long_form(), room));
        let has_gap = is_alone && damage.is_some();
        stream.has_gap.store(has_gap, Ordering::Relaxed);
        let is_first = replica.is_new && is_empty && !log.doubts();
        let started = reach::start(network.as_ref(), &stream, Arc::clone(&log), mark, 0).await;
        let member = started.map_err(|e| e.to_string())?;
        *stream.member.lock() = Some(Arc::clone(&member));
        let part = Part::new(&mut group, log, network, Arc::clone(&member), self);
        let wire = Wire::new(&jetstream.host, &self.account);
        let task = StreamTask::new(&stream, group, Log::Member(Box::new(part)), wire);
        vital("A stream", task.run());
        self.add(Arc::clone(&stream));
        if is_first {
            member.form(&replica.members).await.map_err(|e| e.to_string())?;
        }
        Ok(stream)
    }

    /// Reads the stream at its last checkpoint, with its position in the log; `alone` is the position of a stream that
    /// was not replicated before.
    fn read_replica(
        &self,
        assignment: &Assignment,
        log: &JournalLog,
        alone: Option<Mark>,
        store: Box<dyn MsgStore>,
    ) -> Result<(StreamGroup, Mark), String> {
        let names = self.names(&assignment.config.name);
        let (config, created) = (assignment.config.clone(), assignment.created);
        let Some((at, state)) = log.log().checkpoint() else {
            let group = StreamGroup::new(config, created, store, names);
            return Ok((group, alone.unwrap_or_default()));
        };
        let (state, mark) = Mark::decode(state).map_err(|e| e.to_string())?;
        let mark = mark
            .or(alone)
            .ok_or("the applied position in its log is unknown")?;
        let checkpoint = Some((*at, state.as_ref()));
        let group = StreamGroup::restore_replica(config, created, store, names, checkpoint, clock::now());
        Ok((group, mark))
    }

    /// Stops this server's replica of `name`, and removes its data unless `keep_files`.
    pub(super) async fn unhost(self: &Arc<Self>, name: &str, keep_files: bool) {
        let Some(stream) = self.streams.write().remove(name) else {
            return;
        };
        services::silence(&stream, &self.account);
        if stream.serves() && !keep_files {
            upstream::forget(&stream, self);
        }
        let (sender, receiver) = oneshot::channel();
        stream.call(move |task| {
            if keep_files {
                task.stop();
            } else {
                task.group.end("409 Consumer Deleted", &mut task.wire);
            }
            task.end(sender);
        });
        let Ok(ended) = receiver.await else { return };
        for member in stream.all_members() {
            member.stop().await;
        }
        if !keep_files {
            self.jetstream.remove_replica(&stream, ended).await;
        }
    }
}

impl JetStream {
    /// Opens or creates the data of a replica, which may continue this server's `own` stream. Puts its local id into
    /// `assignment`.
    async fn open_replica(
        &self,
        replica: &HostedStream,
        own: Option<GroupId>,
        assignment: &mut Assignment,
    ) -> Result<(MemberLog, Box<dyn MsgStore>), String> {
        let mut options = super::options(replica.config.storage);
        let known = self.meta.read(|meta| meta.replica(replica.group));
        if let Some(own) = own.filter(|_| known.is_none()) {
            self.change(LocalEntry::Host(replica.group, own)).await?;
        }
        let opened = match known.or(own) {
            // Opening stored data takes time.
            Some(local) => {
                assignment.group = local;
                aside(true, || match own {
                    Some(_) => self.store.continue_as_member_stream(local, &options),
                    None => self.store.open_member_stream(local, &options),
                })
            }
            None => {
                assignment.group = self.next_group();
                options.label = strays::replica_label(replica.group, assignment);
                self.change(LocalEntry::Host(replica.group, assignment.group))
                    .await?;
                self.store.create_member_stream(assignment.group, &options)
            }
        };
        opened.map_err(|e| e.to_string())
    }

    async fn remove_replica(&self, stream: &Stream, ended: Ended) {
        let mut all = self
            .meta
            .read(|local| local.replicas().collect::<Vec<_>>())
            .into_iter();
        if let Some((group, local)) = all.find(|(_, local)| *local == stream.group) {
            self.forget_replica(group, local).await;
        }
        ended.log.release();
        ended.group.into_store().destroy();
    }

    /// Records durably that a replica was removed.
    async fn forget_replica(&self, group: u64, local: GroupId) {
        for number in self.group_logs(group) {
            self.remove_group_log(number).await;
        }
        // In this order, a restart in between never takes the rest for a stream of its own.
        let mut done = self.disown(local).await;
        if done.is_ok() {
            done = self.change(LocalEntry::Unhost(group)).await;
        }
        if let Err(error) = done {
            tracing::warn!("The files of the removed replica of group {group} stay: {error}");
        }
    }

    /// Groups of streams with a replica stored on this server.
    pub(super) fn stored_replicas(&self) -> Vec<u64> {
        let mut all: Vec<u64> = self
            .meta
            .read(|local| local.replicas().map(|(group, _)| group).collect());
        all.retain(|group| group_logs::stream_of(*group).is_none());
        all
    }

    /// Removes the stored replica of a group that was not opened since the start, if `is_gone` agrees for the stream's
    /// creation time. Data without a label stays.
    pub(super) async fn remove_stored(
        &self,
        group: u64,
        cause: &str,
        is_gone: impl FnOnce(GoTime) -> bool,
    ) -> Result<(), String> {
        let Some(local) = self.meta.read(|local| local.replica(group)) else {
            return Ok(());
        };
        let opened = aside(true, || {
            self.store.open_member_stream(local, &StreamOptions::default())
        });
        let (log, messages) = opened.map_err(|e| e.to_string())?;
        let kept = log
            .checkpoint()
            .and_then(|(_, state)| StreamGroup::kept_config(state));
        let label = strays::read_label(messages.label()).map(|(_, stream)| stream);
        let labelled = || label.as_ref().map(|stream| stream.created);
        let created = kept.map(|(_, created)| created).or_else(labelled);
        if !created.is_some_and(is_gone) {
            return Err("its stream may still exist".into());
        }
        self.forget_replica(group, local).await;
        let name = label.map_or_else(
            || format!("group {group}"),
            |stream| format!("stream '{} > {}'", stream.account, stream.config.name),
        );
        let count = messages.state().msgs;
        log.release();
        messages.destroy();
        tracing::info!("Removed the replica of {name} with {count} messages at its last checkpoint: {cause}");
        Ok(())
    }

    /// Replaces members whose log has failed. After a failed sync they stay out until the server restarts.
    pub(super) fn mend_members(&self) {
        if matches!(self.store.health(), Health::Poisoned(_)) {
            return;
        }
        for stream in self.accounts().iter().flat_map(|account| account.held()) {
            if stream.is_replica && stream.member().is_some_and(|member| member.has_failed()) {
                stream.call(StreamTask::replace_member);
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
