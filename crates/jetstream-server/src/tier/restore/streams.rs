//! Creates, watches and opens the streams of a restore: in the catalog of a standalone server, or in the meta state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use natterjack_cluster::assignment::{placement, servers_of};
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jetstream::stream::check_restore;
use natterjack_jsapi::extensions::incoming::{self, INCOMING};
use natterjack_jsapi::extensions::tier::{FENCED, OK, RESTORING, TIER};
use natterjack_jsapi::stream::{Discard, StreamConfig, StreamInfo};
use natterjack_jsapi::{ApiError, GoTime, errors, json};
use natterjack_net::spawn::run_blocking;
use serde::{Deserialize, Serialize};

use crate::meta::StreamChange;
use crate::meta::requests::TierProgress;
use crate::reconcile::local_replicas::OpenReplica;
use crate::reconcile::node::ClusterNode;
use crate::stream::Stream;
use crate::stream::requests::Query;
use crate::tier::listing::Saved;
use crate::tier::peers::ask_each;
use crate::{JetStream, JsAccount};

/// The fields of a leader's `TierStatus` that a restore follows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(super) state: String,
    pub(super) activity: String,
    pub(super) error: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) folder: Option<Folder>,
    /// False from an earlier version, which omits `folder`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) tells_folder: bool,
}

/// A stream's folder in its tier.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Folder {
    tier: String,
    pub(super) id: String,
    /// The tokens of the stream's writers.
    pub(super) writers: Vec<u64>,
    pub(super) is_restored: bool,
    pub(super) is_read_only: bool,
    pub(super) saved_seq: u64,
    pub(super) saved_ns: i64,
}

impl Folder {
    pub(super) fn is(&self, tier: &str, saved: &Saved) -> bool {
        self.tier == tier && self.id == saved.listed.id
    }
}

async fn progress_of(jetstream: &JetStream, stream: &Stream) -> Option<Progress> {
    let mut status = stream.tier_status(false).await?;
    // A stream from a read-only tier is fenced from the start, and is filled nevertheless.
    let tier = jetstream.tiers.get(&status.tier);
    let is_read_only = tier.is_some_and(|tier| tier.options().read_only);
    if status.state == FENCED && status.lost == 0 && is_read_only {
        OK.clone_into(&mut status.state);
    }
    let folder = stream.manifest().map(|manifest| Folder {
        tier: manifest.tier.clone(),
        id: manifest.id().to_owned(),
        writers: manifest.writers.iter().map(|writer| writer.token).collect(),
        is_restored: manifest.restored_seq.is_some(),
        is_read_only,
        saved_seq: manifest.saved.seq,
        saved_ns: manifest.saved.time_ns,
    });
    Some(Progress {
        folder,
        tells_folder: true,
        state: status.state,
        activity: status.activity,
        error: status.error,
    })
}

/// Handles [`TierProgress`].
pub(crate) async fn led_progress(jetstream: &JetStream, node: &ClusterNode, group: u64) -> Option<Progress> {
    let replica = node.local_replicas.get(group).filter(OpenReplica::leads)?;
    progress_of(jetstream, &replica.stream).await
}

/// A stream of this server or cluster.
#[derive(Clone)]
pub(super) struct Existing {
    pub(super) config: Arc<StreamConfig>,
    pub(super) created: GoTime,
    /// `None` on a standalone server.
    assigned: Option<Arc<Assigned>>,
}

impl Existing {
    fn standalone(stream: &Stream) -> Self {
        Self {
            config: stream.config(),
            created: stream.created,
            assigned: None,
        }
    }

    fn clustered(assigned: &Arc<Assigned>) -> Self {
        Self {
            config: Arc::new(assigned.config.clone()),
            created: assigned.created,
            assigned: Some(Arc::clone(assigned)),
        }
    }

    pub(super) fn find(account: &JsAccount, name: &str) -> Option<Self> {
        match account.jetstream.meta_group() {
            Some(meta) => {
                meta.read(|registry| registry.stream(&account.account.name, name).map(Self::clustered))
            }
            None => account.stream(name).map(|stream| Self::standalone(&stream)),
        }
    }

    /// The streams of `account` whose configuration `is_wanted`.
    fn all(account: &JsAccount, is_wanted: impl Fn(&StreamConfig) -> bool) -> Vec<Self> {
        let Some(meta) = account.jetstream.meta_group() else {
            let streams = account.streams();
            let all = streams.iter().map(|stream| Self::standalone(stream));
            return all.filter(|stream| is_wanted(&stream.config)).collect();
        };
        meta.read(|registry| {
            let all = registry.of_account(&account.account.name);
            let wanted = all.filter(|assigned| is_wanted(&assigned.config));
            wanted.map(Self::clustered).collect()
        })
    }

    pub(super) fn all_restoring(jetstream: &JetStream) -> Vec<(Arc<JsAccount>, Self)> {
        let mut found = Vec::new();
        for account in jetstream.accounts() {
            let streams = Self::all(&account, |config| config.metadata.contains_key(RESTORING));
            found.extend(streams.into_iter().map(|stream| (Arc::clone(&account), stream)));
        }
        found
    }

    /// The open streams of `account` that mirror or source one of its `origins`.
    pub(super) fn copies_of(account: &JsAccount, origins: &BTreeSet<&str>) -> Vec<Self> {
        Self::all(account, |config| {
            let mut sources = config.mirror.iter().chain(&config.sources);
            !incoming::is_incoming(config)
                && !config.sealed
                && sources.any(|source| source.external.is_none() && origins.contains(source.name.as_str()))
        })
    }

    async fn info(&self, account: &JsAccount) -> Option<StreamInfo> {
        let Some((node, assigned)) = self.in_cluster(account) else {
            return account.stream(&self.config.name)?.ask(Query::Info).await;
        };
        let info = node
            .assignments()
            .info_after_change(assigned.group, StreamChange::Existing);
        json::from_slice(info.await.ok()?.as_bytes()).ok()
    }

    /// Whether this stream has had an answer from each of its origins among `origins`, after the time `since`.
    pub(super) async fn has_reached(
        &self,
        account: &JsAccount,
        origins: &BTreeSet<&str>,
        since: Instant,
    ) -> bool {
        let recent = 0..i64::try_from(since.elapsed().as_nanos()).unwrap_or(i64::MAX);
        self.info(account).await.is_some_and(|info| {
            let sources = info.mirror.iter().chain(&info.sources);
            let mut own =
                sources.filter(|source| source.external.is_none() && origins.contains(source.name.as_str()));
            own.all(|source| recent.contains(&source.active.0))
        })
    }

    /// Names the saved stream, while it is being restored.
    pub(super) fn marker(&self) -> Option<&str> {
        self.config.metadata.get(RESTORING).map(String::as_str)
    }

    fn in_cluster<'a>(&'a self, account: &'a JsAccount) -> Option<(&'a ClusterNode, &'a Assigned)> {
        Some((account.jetstream.cluster_node()?, self.assigned.as_ref()?))
    }

    /// Returns `None` if the stream has no leader.
    pub(super) async fn progress(&self, account: &JsAccount) -> Option<Progress> {
        let Some((node, assigned)) = self.in_cluster(account) else {
            return progress_of(&account.jetstream, &*account.stream(&self.config.name)?).await;
        };
        let group = assigned.group;
        let replies = ask_each(node, &servers_of(node, assigned), &TierProgress { group }).await;
        replies.into_iter().flatten().next()
    }

    /// Waits until the stream's leader has applied this config.
    pub(super) async fn await_serving(&self, account: &JsAccount) -> Result<(), ApiError> {
        if let Some((node, assigned)) = self.in_cluster(account) {
            let assignments = node.assignments();
            assignments
                .info_after_change(assigned.group, StreamChange::Existing)
                .await?;
        }
        Ok(())
    }
}

/// The most replicas that a stream with `config` can have here.
fn replicas_max(node: &ClusterNode, config: &StreamConfig) -> i64 {
    let named = config
        .placement
        .as_ref()
        .map(|placement| placement.cluster.clone());
    let cluster = named.filter(|name| !name.is_empty());
    let cluster = cluster.unwrap_or_else(|| node.meta.cluster_name());
    // A member that is offline, or was never reached, still counts: an outage must not cost a stream its replicas.
    let mut members = node.meta.status().members.all();
    for peer in node.peers.all() {
        if !peer.cluster.is_empty() && peer.cluster != cluster {
            members.remove(&peer.id);
        }
    }
    i64::try_from(members.len()).unwrap_or(i64::MAX).max(1)
}

/// Runs the checks of a new stream. Their corrections are dropped, since `config` has had them.
fn check(account: &JsAccount, config: &StreamConfig, tier: &str) -> Result<(), ApiError> {
    let mut checked = config.clone();
    checked.metadata.remove(RESTORING);
    checked.metadata.insert(TIER.into(), tier.into());
    if checked.sealed {
        // Sealing sets a policy that counters and schedules exclude.
        (checked.discard, checked.discard_new_per_subject) = (Discard::Old, false);
    }
    let configs = account.configs();
    if configs.get(&config.name).is_some() {
        return Err(errors::STREAM_NAME_EXIST);
    }
    let has_room = |config: &StreamConfig| match account.jetstream.is_clustered() {
        true => configs
            .environment
            .allowances
            .check_reserved(config, configs.streams()),
        false => account.check_resources(config),
    };
    check_restore(&config.name, &checked, &configs.context(false), has_room).map(drop)
}

/// Creates the incoming stream `config`, which is restored from `tier`. Must run in the account's API task.
pub(super) async fn create(
    account: Arc<JsAccount>,
    mut config: StreamConfig,
    tier: String,
) -> Result<Existing, ApiError> {
    let (node, name) = (account.jetstream.cluster_node(), config.name.clone());
    let replicas = node.map_or(1, |node| replicas_max(node, &config));
    let saved_replicas = config.num_replicas;
    config.num_replicas = saved_replicas.min(replicas);
    run_blocking(true, || check(&account, &config, &tier))?;
    let account_name = &account.account.name;
    if let Some(node) = node {
        let needs = placement::reserving(&**node, account_name, &config);
        let members = placement::choose_near(&**node, None, None, &needs).await?;
        let created = incoming::created(&config).unwrap_or_default();
        let entry = Entry::Create(Box::new(Assigned::new(account_name, created, config, &members)));
        node.meta.commit(&entry, errors::STREAM_NAME_EXIST).await?;
    } else {
        account
            .create_stream(config, "")
            .await
            .map_err(errors::stream_create)?;
    }
    tracing::info!("Restoring stream '{account_name} > {name}' from tier {tier:?}");
    if replicas < saved_replicas {
        tracing::warn!(
            "Stream '{account_name} > {name}' had {saved_replicas} replicas, and gets {replicas}: there are no more servers"
        );
    }
    account.announce_stream(&name, "CREATED", "create");
    Existing::find(&account, &name).ok_or(errors::STREAM_NOT_FOUND)
}

/// Opens the stream that was found `filled`, unless it has changed since. Must run in the account's API task.
pub(super) async fn open(account: Arc<JsAccount>, filled: Existing) -> Result<(), ApiError> {
    let name = &filled.config.name;
    let is_unchanged = |current: &Existing| match (&current.assigned, &filled.assigned) {
        (Some(current), Some(filled)) => (current.group, current.version) == (filled.group, filled.version),
        _ => Arc::ptr_eq(&current.config, &filled.config),
    };
    if !Existing::find(&account, name).is_some_and(|current| is_unchanged(&current)) {
        return Ok(());
    }
    let mut config = StreamConfig::clone(&filled.config);
    config
        .metadata
        .retain(|key, _| key != INCOMING && key != RESTORING);
    if let Some((node, assigned)) = filled.in_cluster(&account) {
        let entry = Entry::Configure {
            group: assigned.group,
            seen: assigned.version,
            config: Box::new(config),
        };
        node.meta.commit(&entry, errors::CLUSTER_NOT_AVAIL).await?;
    } else {
        let stream = account.stream(name).ok_or(errors::STREAM_NOT_FOUND)?;
        account.update_stream(&stream, config, true).await?;
    }
    tracing::info!(
        "Restored stream '{} > {name}' from its tier",
        account.account.name
    );
    account.announce_stream(name, "UPDATED", "modify");
    Ok(())
}
