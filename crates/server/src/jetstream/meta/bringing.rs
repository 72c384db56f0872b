//! Puts streams on the cluster's list that this server had alone before it belonged to the cluster.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use natterjack_jetstream::meta::{Assigned, Assignment, Entry};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{GoTime, errors, json};
use natterjack_raft::member::ServerId;
use natterjack_subject::collides;

use super::super::JetStream;
use super::super::stream_task::StreamTask;
use super::group::MetaGroup;
use super::questions::Question;
use crate::clock;
use crate::peers::LEVEL_OWN_COPIES;

/// Between tries.
const AGAIN: Duration = Duration::from_millis(500);

/// Runs until the cluster has all streams of this server.
pub(super) async fn bring(group: Weak<MetaGroup>, jetstream: Weak<JetStream>) {
    let mut said = BTreeSet::new();
    loop {
        let (Some(group), Some(jetstream)) = (group.upgrade(), jetstream.upgrade()) else {
            return;
        };
        let own = jetstream.own_streams();
        if own.is_empty() {
            return;
        }
        for own in own {
            let (account, name) = (&own.account, &own.config.name);
            if let Err(why) = bring_one(&group, &jetstream, &own).await
                && said.insert(own.group)
            {
                tracing::error!(
                    "Stream '{account} > {name}' stays on this server's disk and is not served: {why}"
                );
            }
        }
        drop((group, jetstream));
        clock::pause(AGAIN).await;
    }
}

/// Does the next step for one stream.
async fn bring_one(group: &MetaGroup, jetstream: &JetStream, own: &Assignment) -> Result<(), String> {
    let (account, name) = (&own.account, &own.config.name);
    let Some(listed) = group.read(|registry| registry.stream(account, name).cloned()) else {
        let question = Question::Bring {
            account: account.clone(),
            created: own.created.0,
            config: String::from_utf8_lossy(&json::to_vec(&own.config)).into_owned(),
        };
        let Some(leader) = group.status().leader else {
            return Ok(());
        };
        if group.read(|registry| registry.was_deleted(own.created)) {
            return Err("the cluster has deleted it".into());
        }
        if !has_longest_copy(group, jetstream, own).await {
            return Ok(());
        }
        let refused = group.ask::<Option<String>>(leader, &question).await;
        return refused.flatten().map_or(Ok(()), Err);
    };
    if listed.created != own.created {
        return Err("the cluster has another one of that name".into());
    }
    let local = jetstream.meta.read(|local| local.replica(listed.group));
    let is_elsewhere = !listed.members.contains(&group.peers.me());
    if local.map_or(is_elsewhere, |local| local != own.group) {
        return Err("the cluster has taken another server's copy".into());
    }
    let Some(replica) = group.held.get(listed.group) else {
        return Ok(());
    };
    if replica.stream.ask(StreamTask::is_marked).await == Some(true) {
        jetstream.has_brought(own).await?;
        tracing::info!("Stream '{account} > {name}' belongs to the cluster");
    }
    Ok(())
}

/// Whether no online server of this cluster has a longer stream of that name, as after an import of each store of a nats-server cluster.
async fn has_longest_copy(group: &MetaGroup, jetstream: &JetStream, own: &Assignment) -> bool {
    let (account, name) = (own.account.clone(), own.config.name.clone());
    let here = (jetstream.own_last_seq(&account, &name), group.peers.me());
    let question = Question::OwnLastSeq { account, name };
    for peer in group.peers.all() {
        if peer.id != here.1
            && peer.cluster == group.cluster()
            && peer.is_online
            && peer.has_jetstream
            && !peer.is_before(LEVEL_OWN_COPIES)
        {
            let there = group.ask::<Option<u64>>(peer.id, &question).await;
            if there.is_none_or(|last_seq| (last_seq, peer.id) > here) {
                return false;
            }
        }
    }
    true
}

impl MetaGroup {
    /// Puts a stream on the list that server `from` has. Gives the reason if it cannot be.
    pub(super) async fn take_up(
        &self,
        from: ServerId,
        account: &str,
        created: i64,
        config: &str,
    ) -> Option<String> {
        let config: StreamConfig = match json::from_slice(config.as_bytes()) {
            Ok(config) => config,
            Err(error) => return Some(error.to_string()),
        };
        let in_the_way = self.read(|registry| {
            let mut others = registry.of_account(account);
            let collides_with = |other: &[String]| {
                let mut own = config.subjects.iter();
                own.any(|own| {
                    other
                        .iter()
                        .any(|other| collides(own.as_bytes(), other.as_bytes()))
                })
            };
            let other = others.find(|other| collides_with(&other.config.subjects));
            other.map(|other| other.config.name.clone())
        });
        if let Some(other) = in_the_way {
            return Some(format!("its subjects overlap with those of stream {other:?}"));
        }
        let assigned = Assigned::new(account, GoTime(created), config, &[from]);
        let entry = Entry::Create(Box::new(assigned));
        let refused = self.commit(&entry, errors::STREAM_NAME_EXIST).await.err();
        refused
            .filter(|error| *error == errors::STREAM_NAME_EXIST)
            .map(|error| error.description.into_owned())
    }
}
