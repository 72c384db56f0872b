//! Creates, watches and opens the streams of a restore.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use natterjack_cluster::assignment::servers_of;
use natterjack_jetstream::stream::check_restore;
use natterjack_jsapi::extensions::incoming::{self, INCOMING};
use natterjack_jsapi::extensions::tier::{FENCED, OK, RESTORING, TIER};
use natterjack_jsapi::stream::{Discard, StreamConfig, StreamInfo};
use natterjack_jsapi::{ApiError, errors, json};
use natterjack_net::spawn::run_blocking;
use serde::{Deserialize, Serialize};

use crate::directory::{Action, AssignedStream, ListedStream, Near, StreamDirectory};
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

pub(super) fn all_restoring(jetstream: &JetStream) -> Vec<(Arc<JsAccount>, ListedStream)> {
    let mut found = Vec::new();
    for account in jetstream.accounts() {
        let streams = StreamDirectory::of(&account).list(|config| config.metadata.contains_key(RESTORING));
        found.extend(streams.into_iter().map(|stream| (Arc::clone(&account), stream)));
    }
    found
}

/// The open streams of `account` that mirror or source one of its `origins`.
pub(super) fn copies_of(account: &Arc<JsAccount>, origins: &BTreeSet<&str>) -> Vec<ListedStream> {
    StreamDirectory::of(account).list(|config| {
        let mut sources = config.mirror.iter().chain(&config.sources);
        !incoming::is_incoming(config)
            && !config.sealed
            && sources.any(|source| source.external.is_none() && origins.contains(source.name.as_str()))
    })
}

/// The stream's info as JSON, once its leader has applied the current config.
async fn leaders_info(stream: &AssignedStream) -> Result<String, ApiError> {
    let assignments = stream.node.assignments();
    assignments
        .info_after_change(stream.assigned.group, StreamChange::Existing)
        .await
}

impl ListedStream {
    async fn info(&self) -> Option<StreamInfo> {
        match self {
            Self::Local { stream, .. } => stream.ask(Query::Info).await,
            Self::Assigned(stream) => json::from_slice(leaders_info(stream).await.ok()?.as_bytes()).ok(),
        }
    }

    /// Whether this stream has had an answer from each of its origins among `origins`, after the time `since`.
    pub(super) async fn has_reached(&self, origins: &BTreeSet<&str>, since: Instant) -> bool {
        let recent = 0..i64::try_from(since.elapsed().as_nanos()).unwrap_or(i64::MAX);
        self.info().await.is_some_and(|info| {
            let sources = info.mirror.iter().chain(&info.sources);
            let mut own =
                sources.filter(|source| source.external.is_none() && origins.contains(source.name.as_str()));
            own.all(|source| recent.contains(&source.active.0))
        })
    }

    /// Names the saved stream, while it is being restored.
    pub(super) fn marker(&self) -> Option<&str> {
        self.config().metadata.get(RESTORING).map(String::as_str)
    }

    /// Returns `None` if the stream has no leader.
    pub(super) async fn progress(&self) -> Option<Progress> {
        match self {
            Self::Local { account, stream, .. } => progress_of(&account.jetstream, stream).await,
            Self::Assigned(AssignedStream { node, assigned }) => {
                let (node, group) = (&**node, assigned.group);
                let replies = ask_each(node, &servers_of(node, assigned), &TierProgress { group }).await;
                replies.into_iter().flatten().next()
            }
        }
    }

    /// Waits until the stream's leader has applied this config.
    pub(super) async fn await_serving(&self) -> Result<(), ApiError> {
        match self {
            Self::Local { .. } => Ok(()),
            Self::Assigned(stream) => leaders_info(stream).await.map(drop),
        }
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
fn check(account: &Arc<JsAccount>, config: &StreamConfig, tier: &str) -> Result<(), ApiError> {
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
    let has_room = |config: &StreamConfig| StreamDirectory::of(account).check_room(config);
    check_restore(&config.name, &checked, &configs.context(false), has_room).map(drop)
}

/// Creates the incoming stream `config`, which is restored from `tier`. Must run in the account's API task.
pub(super) async fn create(
    account: Arc<JsAccount>,
    mut config: StreamConfig,
    tier: String,
) -> Result<ListedStream, ApiError> {
    let (node, name) = (account.jetstream.cluster_node(), config.name.clone());
    let replicas = node.map_or(1, |node| replicas_max(node, &config));
    let saved_replicas = config.num_replicas;
    config.num_replicas = saved_replicas.min(replicas);
    run_blocking(true, || check(&account, &config, &tier))?;
    let account_name = &account.account.name;
    let directory = StreamDirectory::of(&account);
    directory.create(config, Near::default()).await?.wait().await?;
    tracing::info!("Restoring stream '{account_name} > {name}' from tier {tier:?}");
    if replicas < saved_replicas {
        tracing::warn!(
            "Stream '{account_name} > {name}' had {saved_replicas} replicas, and gets {replicas}: there are no more servers"
        );
    }
    account.announce_stream(&name, Action::Create);
    directory.get(&name)
}

/// Opens the stream that was found `filled`, unless it has changed since. Must run in the account's API task.
pub(super) async fn open(account: Arc<JsAccount>, filled: ListedStream) -> Result<(), ApiError> {
    let name = &filled.config().name;
    let current = StreamDirectory::of(&account).get(name);
    if !current.is_ok_and(|current| current.is_same_version(&filled)) {
        return Ok(());
    }
    let mut config = filled.config().clone();
    config
        .metadata
        .retain(|key, _| key != INCOMING && key != RESTORING);
    filled.activate(config).await?;
    tracing::info!(
        "Restored stream '{} > {name}' from its tier",
        account.account.name
    );
    account.announce_stream(name, Action::Update);
    Ok(())
}
