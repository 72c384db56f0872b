//! Saves streams to their tiers now and waits for that: for `TIER.SAVE`, and before a server stops.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use natterjack_cluster::LEVEL_RESTORES;
use natterjack_jsapi::extensions::tier::{FENCED, OK, SaveRequest, SavedStream, SavedStreams};
use natterjack_jsapi::stream::Storage;
use natterjack_jsapi::{ApiError, GoTime, errors};
use tokio::time::{sleep, timeout_at};

use super::listing::{tier_for, unavailable};
use super::progress::{Progress, TierAction};
use super::restore::{FAILURE_TIMEOUT, POLL_INTERVAL, STREAMS_MAX, summary};
use crate::backup::restore::wait_until_durable;
use crate::directory::{ListedStream, StreamDirectory};
use crate::stream::Stream;
use crate::stream::task::Control;
use crate::stream::tiering::TierRequest;
use crate::{JetStream, JsAccount};

/// The part of the shutdown's deadline that saving may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shutdown waits for a stream that fails or has no leader.
const SHUTDOWN_FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

/// Saves what `stream` has now, unless it fails or has no leader for `patience`.
async fn save(stream: &ListedStream, is_forced: bool, patience: Duration) -> Result<Progress, ApiError> {
    let token = rand::random();
    let (started_at, mut worked_at) = (Instant::now(), Instant::now());
    loop {
        let error = match stream.act(TierAction::Save { token, is_forced }).await {
            Some(progress) if progress.is_done => return Ok(progress),
            Some(progress) if progress.state == FENCED => return Err(errors::stream_general(progress.error)),
            Some(progress) if progress.tier.is_empty() => {
                return if is_forced {
                    Err(errors::stream_general("the stream has left its tier"))
                } else {
                    Ok(progress)
                };
            }
            Some(progress) if matches!(&*progress.activity, "restoring" | "opening") => {
                return Err(errors::stream_general("the stream is being restored"));
            }
            Some(progress) => (progress.state != OK).then(|| errors::stream_general(progress.error)),
            None => Some(unavailable("the stream has no leader".into())),
        };
        match error {
            Some(error) if worked_at.elapsed() >= patience => return Err(error),
            Some(_) => {}
            None => worked_at = Instant::now(),
        }
        sleep((started_at.elapsed() / 8).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1)).await;
    }
}

/// Saves `stream` if it has the tier `tier`, and completes `listed`. Returns the stream's tier, which is empty if it has none.
async fn save_in(tier: &str, stream: &ListedStream, listed: &mut SavedStream) -> Result<String, ApiError> {
    if stream.config().storage != Storage::File {
        return Ok(String::new());
    }
    let progress = stream.progress().await;
    let own_tier = progress
        .ok_or_else(|| unavailable("the stream has no leader".into()))?
        .tier;
    if own_tier == tier
        && let Some(own) = save(stream, true, FAILURE_TIMEOUT).await?.folder
    {
        (listed.id, listed.saved_seq, listed.saved_time) = (own.id, own.saved_seq, GoTime(own.saved_ns));
    }
    Ok(own_tier)
}

/// Handles `TIER.SAVE`, on a standalone server or the meta leader. `requester` is `None` for the system account.
pub(crate) async fn run(
    jetstream: &JetStream,
    requester: Option<&str>,
    request: &SaveRequest,
) -> Result<SavedStreams, ApiError> {
    let tier = tier_for(jetstream, requester, &request.tier)?;
    let [owner, name] =
        [&request.account, &request.stream].map(|text| Some(&**text).filter(|text| !text.is_empty()));
    if requester.is_some() && owner.is_some() && owner != requester {
        return Err(errors::stream_general(
            "only the system account can save the streams of other accounts",
        ));
    } else if tier.options().read_only {
        return Err(errors::stream_general(format_args!(
            "tier {:?} is read-only",
            request.tier
        )));
    }
    let mut saves = Vec::new();
    for account in accounts_with_streams(jetstream, requester.or(owner)).await? {
        let streams =
            StreamDirectory::of(&account).list(|config| name.is_none_or(|name| name == config.name));
        for stream in streams {
            let mut listed = SavedStream::default();
            (listed.account, listed.stream) =
                (account.account.name.to_string(), stream.config().name.clone());
            saves.push(async move { (save_in(&request.tier, &stream, &mut listed).await, listed) });
        }
    }
    let results: Vec<_> = stream::iter(saves).buffered(STREAMS_MAX).collect().await;
    let (mut response, mut failures) = (SavedStreams::default(), Vec::new());
    for (result, listed) in &results {
        match result {
            Ok(tier) if *tier == request.tier => response.streams.push(listed.clone()),
            Ok(tier) => response.unsaved.extend(tier.is_empty().then(|| listed.clone())),
            Err(error) => failures.push((listed, error.clone())),
        }
    }
    let saved = response.streams.len();
    match name {
        _ if !failures.is_empty() => Err(summary("saved", saved, &failures, errors::stream_general)),
        Some(name) if saved == 0 => Err(errors::stream_general(format_args!(
            "no stream {name:?} has the tier {:?}",
            request.tier
        ))),
        _ => Ok(response),
    }
}

/// The account `only`, or else all that have streams, by name. This server may not have needed those of a cluster yet.
async fn accounts_with_streams(
    jetstream: &JetStream,
    only: Option<&str>,
) -> Result<Vec<Arc<JsAccount>>, ApiError> {
    let names: std::collections::BTreeSet<String> = match (only, jetstream.meta_group()) {
        (Some(name), _) => [name.to_owned()].into(),
        (None, Some(meta)) => {
            meta.read(|registry| registry.streams().map(|stream| stream.account.clone()).collect())
        }
        (None, None) => jetstream
            .accounts()
            .iter()
            .map(|account| account.account.name.to_string())
            .collect(),
    };
    let mut accounts = Vec::new();
    for name in names {
        natterjack_broker::operator::ensure_account(&jetstream.host.broker, &name).await;
        let missing = || {
            errors::stream_general(format_args!(
                "the account {name:?} is unknown, or has no JetStream"
            ))
        };
        accounts.push(jetstream.account(&name).ok_or_else(missing)?);
    }
    Ok(accounts)
}

async fn save_last(jetstream: &JetStream, account: &Arc<JsAccount>, stream: &Stream) -> Result<(), ApiError> {
    let is_only_replica = !stream.is_replica || stream.raft_status().members.all().len() == 1;
    if is_only_replica {
        // What it acknowledged after the save would be only on this disk.
        stream
            .ask(|reply| TierRequest::Close {
                if_unused: false,
                reply,
            })
            .await;
        let flushed = async {
            stream.ask(Control::FlushConsumers).await;
            wait_until_durable(stream).await
        };
        let _still_busy = tokio::time::timeout(SHUTDOWN_FAILURE_TIMEOUT, flushed).await;
    } else if !stream.is_leader() && jetstream.host.server_before(LEVEL_RESTORES).is_some() {
        return Ok(());
    }
    let listed = StreamDirectory::of(account).get(&stream.name)?;
    save(&listed, false, SHUTDOWN_FAILURE_TIMEOUT).await.map(drop)
}

/// Saves the streams that have a replica here. A follower waits for its leader, which needs a quorum for that when the whole
/// cluster stops.
pub(crate) async fn before_shutdown(jetstream: &JetStream) {
    let deadline = tokio::time::Instant::now() + SHUTDOWN_TIMEOUT;
    let may_save = |stream: &Arc<Stream>| {
        let is_writable = |name| {
            jetstream
                .tiers
                .get(name)
                .is_some_and(|tier| !tier.options().read_only)
        };
        let is_open = !natterjack_jsapi::extensions::incoming::is_incoming(&stream.config());
        let manifest = stream.manifest();
        stream.is_tiered()
            && is_open
            && manifest
                .as_ref()
                .is_none_or(|manifest| manifest.fenced.is_empty() && is_writable(&manifest.tier))
    };
    let mut saves = Vec::new();
    for account in jetstream.accounts() {
        for stream in account.streams().into_iter().filter(may_save) {
            let account = Arc::clone(&account);
            saves.push(async move {
                let why = match timeout_at(deadline, save_last(jetstream, &account, &stream)).await {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => error.description.into_owned(),
                    Err(_) => format!("that takes more than {SHUTDOWN_TIMEOUT:?}"),
                };
                tracing::warn!(
                    "Stream '{} > {}' may have changes that are not saved to its tier: {why}",
                    stream.account,
                    stream.name
                );
            });
        }
    }
    join_all(saves).await;
}
