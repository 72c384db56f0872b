//! The meta leader's repairs of assignments: replaces removed servers, and refills streams that have too few replicas.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use natterjack_cluster::repair::{Repair, Survey};
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::member::ServerId;
use rand::seq::SliceRandom as _;
use tokio::sync::RwLockWriteGuard;

use super::advisories;
use super::group::MetaGroup;
use super::questions::Question;
use crate::clock;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Rounds between attempts to refill streams.
const REFILL_ROUNDS: u64 = 4;
/// Streams that are repaired in one round.
const STREAMS_MAX: usize = 100;

/// Runs for as long as JetStream does.
pub(super) async fn run(group: Weak<MetaGroup>) {
    for round in 0_u64.. {
        clock::pause(POLL_INTERVAL).await;
        let Some(group) = group.upgrade() else { return };
        if !group.leads() {
            continue;
        }
        let cluster = group.status().members.all();
        for assigned in group.some_streams(|assigned| !assigned.members.is_subset(&cluster)) {
            if let Err(error) = group.replace_removed(&assigned).await {
                tracing::warn!("Stream {:?} has lost a server: {error}", assigned.config.name);
            }
        }
        if round % REFILL_ROUNDS == 0 {
            group.refill_all(&cluster).await;
        }
    }
}

fn configured_replicas(assigned: &Assigned) -> usize {
    usize::try_from(assigned.config.num_replicas).unwrap_or(0)
}

impl MetaGroup {
    /// Streams that are `wanted`, chosen at random so that those which cannot be repaired do not block the others.
    fn some_streams(&self, wanted: impl Fn(&Assigned) -> bool) -> Vec<Arc<Assigned>> {
        let mut streams: Vec<_> =
            self.read(|registry| registry.streams().filter(|s| wanted(s)).cloned().collect());
        streams.shuffle(&mut rand::rng());
        streams.truncate(STREAMS_MAX);
        streams
    }

    /// The leader of a stream, and the voters of its group.
    pub(crate) async fn stream_leader(&self, assigned: &Assigned) -> Option<(ServerId, BTreeSet<ServerId>)> {
        let question = &Question::Voters {
            group: assigned.group,
        };
        let ask = |id| async move { Some((id, self.ask::<Option<_>>(id, question).await??)) };
        let answers: FuturesUnordered<_> = self.servers_of(assigned).into_iter().map(ask).collect();
        answers.filter_map(std::future::ready).next().await
    }

    /// Asks all online servers a question of yes or no. Returns those that answered, and those that said yes.
    async fn ask_all(&self, question: &Question) -> (BTreeSet<ServerId>, BTreeSet<ServerId>) {
        let ask = |id| async move { Some((id, self.ask::<bool>(id, question).await?)) };
        let answers = join_all(self.peers.there().into_iter().map(ask)).await;
        let answers = answers.into_iter().flatten();
        let agreeing = answers.clone().filter_map(|(id, agrees)| agrees.then_some(id));
        (answers.map(|(id, _)| id).collect(), agreeing.collect())
    }

    /// Finds the copies of a stream.
    pub(crate) async fn survey(&self, assigned: &Assigned) -> Survey {
        let group = assigned.group;
        let stores = Question::Stores { group };
        let ((answered, storing), leader) = join(self.ask_all(&stores), self.stream_leader(assigned)).await;
        let previous = self.read(|registry| Some(registry.origin(group)?.members.clone()));
        Survey {
            assigned: assigned.members.clone(),
            previous: previous.unwrap_or_default(),
            cluster: self.status().members.all(),
            answered,
            storing,
            leader: leader.map(|(id, _)| id),
        }
    }

    /// Keeps requests from changing assignments; `None` if one is at it, or has changed `assigned`.
    fn lock_unchanged(&self, assigned: &Assigned) -> Option<RwLockWriteGuard<'_, ()>> {
        let guard = self.assigning.try_write().ok()?;
        let is_same = self.read(|registry| {
            registry
                .group(assigned.group)
                .is_some_and(|now| **now == *assigned)
        });
        is_same.then_some(guard)
    }

    /// Takes removed servers out of a stream. Without replacements it has fewer replicas until it is refilled.
    async fn replace_removed(&self, assigned: &Assigned) -> Result<(), ApiError> {
        let survey = self.survey(assigned).await;
        let rest = Vec::from_iter(&assigned.members & &survey.cluster);
        let chosen = self.choose(&assigned.config, &rest, &[]).await.ok();
        let chosen = chosen.filter(|chosen| rest.iter().all(|id| chosen.contains(id)));
        let Some(_unchanged) = self.lock_unchanged(assigned) else {
            return Ok(());
        };
        let entry = match (survey.repair(), chosen) {
            (Repair::Replace, Some(servers)) => assigned.placed_on(&servers),
            (Repair::Replace, None) if !rest.is_empty() => assigned.placed_on(&rest),
            (Repair::CancelMove, _) => return self.abandon_move(assigned).await,
            (Repair::Adopt(servers), _) => assigned.placed_on(&Vec::from_iter(servers)),
            // A removed server that still runs may only have been slow to answer.
            (Repair::Recreate, Some(servers)) if self.is_away(assigned) => {
                return self.recreate(assigned, &servers).await;
            }
            _ => return Ok(()),
        };
        self.commit(&entry, errors::STREAM_NOT_FOUND).await.map(drop)
    }

    /// Returns a stream to its previous servers, because its move has lost a target.
    pub(crate) async fn abandon_move(&self, assigned: &Assigned) -> Result<(), ApiError> {
        let (account, name, group) = (&assigned.account, &assigned.config.name, assigned.group);
        self.commit(&Entry::Return { group }, errors::STREAM_NOT_FOUND)
            .await?;
        tracing::warn!(
            "The move of stream '{account} > {name}' is cancelled: one of its new servers was taken away"
        );
        Ok(())
    }

    async fn recreate(&self, assigned: &Assigned, servers: &[ServerId]) -> Result<(), ApiError> {
        let (account, name, group) = (&assigned.account, &assigned.config.name, assigned.group);
        self.commit(&Entry::Delete { group }, errors::STREAM_NOT_FOUND)
            .await?;
        let reason = "all its servers were removed from the cluster";
        tracing::error!("Stream '{account} > {name}' starts again without messages and consumers: {reason}");
        advisories::data_lost(self, assigned, reason);
        let next = Assigned::new(account, assigned.created, assigned.config.clone(), servers);
        let entry = Entry::Create(Box::new(next));
        self.commit(&entry, errors::STREAM_NAME_EXIST).await.map(drop)
    }

    async fn refill_all(&self, cluster: &BTreeSet<ServerId>) {
        let short = self.some_streams(|s| s.members.len() < configured_replicas(s).min(cluster.len()));
        if short.is_empty() {
            return;
        }
        let (_, available) = self.ask_all(&Question::TakesReplicas).await;
        for assigned in short.iter().filter(|s| !available.is_subset(&s.members)) {
            let excluded = Vec::from_iter(&(cluster - &available) - &assigned.members);
            let _repeated = self.refill(assigned, &excluded).await;
        }
    }

    /// Adds as many of the missing replicas as there are suitable servers.
    async fn refill(&self, assigned: &Assigned, excluded: &[ServerId]) -> Option<()> {
        let keep = Vec::from_iter(assigned.members.iter().copied());
        let mut config = assigned.config.clone();
        let servers = loop {
            usize::try_from(config.num_replicas)
                .ok()
                .filter(|count| *count > keep.len())?;
            match self.choose(&config, &keep, excluded).await {
                Ok(servers) if keep.iter().all(|id| servers.contains(id)) => break servers,
                _ => config.num_replicas -= 1,
            }
        };
        // An earlier change has to finish first.
        let leader = self.stream_leader(assigned).await;
        leader.filter(|(_, voters)| *voters == assigned.members)?;
        let _unchanged = self.lock_unchanged(assigned)?;
        self.commit(&assigned.placed_on(&servers), errors::STREAM_NOT_FOUND)
            .await
            .ok()?;
        tracing::info!(
            "Stream '{} > {}' has {} of {} replicas: adding {}",
            assigned.account,
            config.name,
            keep.len(),
            configured_replicas(assigned),
            servers.len() - keep.len()
        );
        Some(())
    }
}
