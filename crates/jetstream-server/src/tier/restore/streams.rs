//! Creates, watches and opens the streams of a restore.

use std::sync::Arc;

use natterjack_jetstream::stream::check_restore;
use natterjack_jsapi::extensions::incoming::INCOMING;
use natterjack_jsapi::extensions::tier::{RESTORING, TIER, restore_origin};
use natterjack_jsapi::stream::{Discard, StreamConfig};
use natterjack_jsapi::{ApiError, errors};
use natterjack_net::spawn::run_blocking;

use super::changes::Changes;
use crate::directory::{Action, AssignedStream, Committed, ListedStream, Near, StreamDirectory};
use crate::meta::StreamChange;
use crate::reconcile::node::ClusterNode;
use crate::tier::progress::TierAction;
use crate::{JetStream, JsAccount};

pub(super) fn all_restoring(jetstream: &JetStream) -> Vec<(Arc<JsAccount>, ListedStream)> {
    let mut found = Vec::new();
    for account in jetstream.accounts() {
        let streams = StreamDirectory::of(&account).list(|config| restore_origin(config).is_some());
        found.extend(streams.into_iter().map(|stream| (Arc::clone(&account), stream)));
    }
    found
}

/// The stream's info as JSON, once its leader has applied the current config.
async fn leaders_info(stream: &AssignedStream) -> Result<String, ApiError> {
    let assignments = stream.node.assignments();
    assignments
        .info_after_change(stream.assigned.group, StreamChange::Existing)
        .await
}

impl ListedStream {
    /// Names the saved stream, while it is being restored.
    pub(super) fn marker(&self) -> Option<&str> {
        self.config().metadata.get(RESTORING).map(String::as_str)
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

/// Runs the checks of a new stream, and returns `config` with their corrections.
fn check(account: &Arc<JsAccount>, config: &StreamConfig, tier: &str) -> Result<StreamConfig, ApiError> {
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
    check_restore(&config.name, &checked, &configs.context(false), has_room)
}

/// Deletes the stream `unused`, unless it has changed or has had a message. It refuses messages from that check on.
async fn delete_unused(account: &Arc<JsAccount>, unused: &ListedStream) -> Result<(), ApiError> {
    let (directory, name) = (StreamDirectory::of(account), &unused.config().name);
    let is_same = directory
        .get(name)
        .is_ok_and(|current| current.is_same_version(unused));
    let is_closed =
        is_same && (unused.act(TierAction::CloseIfUnused).await).is_some_and(|progress| progress.is_done);
    if !is_closed {
        return Err(errors::STREAM_NAME_EXIST);
    }
    if let Committed::Meta { stream, .. } = directory.delete(name).await?.wait().await? {
        stream.await_deleted().await?;
    }
    tracing::warn!(
        "Stream '{} > {name}' has never had a message, and is replaced with its consumers by the saved one",
        account.account.name
    );
    account.announce_stream(name, Action::Delete);
    Ok(())
}

/// Adds the way out to an `error` that other settings may avoid.
fn with_remedy(mut error: ApiError) -> ApiError {
    let codes = [
        errors::cluster_no_peers("").err_code,
        errors::STORAGE_RESOURCES_EXCEEDED.err_code,
    ];
    if codes.contains(&error.err_code) {
        error.description = format!(
            "{}. A restore can change --cluster, --tag, --replicas and --max-bytes",
            error.description
        )
        .into();
    }
    error
}

/// Creates the incoming stream `config` with `changes`, which is restored from `tier`, in place of `unused`. Must run in the
/// account's API task.
pub(super) async fn create(
    account: Arc<JsAccount>,
    config: StreamConfig,
    tier: String,
    changes: Changes,
    unused: Option<ListedStream>,
) -> Result<ListedStream, ApiError> {
    let mut config = changes.apply(&config)?;
    let (node, name) = (account.jetstream.cluster_node(), config.name.clone());
    let saved_replicas = config.num_replicas;
    let replicas = match node {
        _ if changes.sets_replicas() => saved_replicas,
        Some(node) => replicas_max(node, &config),
        None => 1,
    };
    config.num_replicas = saved_replicas.min(replicas);
    if let Some(unused) = unused {
        delete_unused(&account, &unused).await?;
    }
    let checked = run_blocking(true, || check(&account, &config, &tier)).map_err(with_remedy)?;
    // The saved fields have had their corrections.
    let config = changes.corrected(&config, &checked)?;
    let account_name = &account.account.name;
    let directory = StreamDirectory::of(&account);
    let created = directory.create(config, Near::default()).await;
    created.map_err(with_remedy)?.wait().await?;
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
