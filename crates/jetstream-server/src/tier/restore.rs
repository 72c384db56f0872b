//! `TIER.RESTORE`, on a standalone server or the meta leader.
//!
//! A saved stream is created as an incoming stream with the metadata key `RESTORING`. Its leader then takes over the head
//! and fills it. Once the leader reports the activity `opening`, an update removes both keys. The stream itself holds the
//! whole progress, so a repeated request, or the task [`run_opener`], continues after any interruption.

mod conflict;
mod streams;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use natterjack_broker::operator;
use natterjack_bucket::Tier;
use natterjack_jsapi::extensions::incoming::{INCOMING, SOURCE_POSITIONS};
use natterjack_jsapi::extensions::tier::{OK, RESTORING, RestoreRequest, SavedStream, TIER};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, GoTime, errors, json};
use natterjack_tier::marker;
use tokio::time::sleep;

pub(crate) use self::streams::{Progress, led_progress};
use super::listing::{Saved, find, tier_for, unavailable};
use crate::directory::{ListedStream, StreamDirectory};
use crate::{JetStream, JsAccount};

/// Streams that one request restores at a time. Each mostly waits for its six requests to the bucket.
const STREAMS_MAX: usize = 64;
/// How long a stream may fail, or have no leader, before the request ends with that error.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(20);
/// Shortest and longest interval of polling a stream's progress.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// Interval of the search for restored streams that no request waits for.
const OPENER_INTERVAL: Duration = Duration::from_secs(3);
/// How long a request waits for mirrors and sources to reach their restored origins. They give up on a silent origin after
/// 10 s, and retry at least every 10 s.
const COPIES_TIMEOUT: Duration = Duration::from_secs(25);
/// Causes, or ids, that an error lists.
const FAILURES_LISTED: usize = 16;
/// Streams with further causes that it names.
const NAMES_LISTED: usize = 256;

/// Restores the streams that `request` selects. `requester` is its account, or `None` for the system account.
pub(crate) async fn run(
    jetstream: &JetStream,
    requester: Option<&str>,
    request: &RestoreRequest,
) -> Result<Vec<SavedStream>, ApiError> {
    let tier = tier_for(jetstream, requester, &request.tier)?;
    let [account, name, id] = [&request.account, &request.stream, &request.id]
        .map(|text| Some(text.as_str()).filter(|text| !text.is_empty()));
    if requester.is_some() && account.is_some() && account != requester {
        return Err(errors::stream_restore(
            "only the system account can restore the streams of other accounts",
        ));
    }
    let mut all = find(jetstream, &tier, requester, account, name).await?;
    all.retain(|saved| id.is_none_or(|id| saved.listed.id == id));
    let is_named = name.is_some() || id.is_some();
    if is_named && all.is_empty() {
        let name = name.map(|name| format!(" {name:?}")).unwrap_or_default();
        let id = id.map(|id| format!(" with the id {id:?}")).unwrap_or_default();
        return Err(errors::stream_restore(format_args!(
            "tier {:?} has no stream{name}{id}",
            request.tier
        )));
    }
    let restore = Restore {
        jetstream,
        tier: &tier,
        requester,
        is_named,
    };
    let is_namesake =
        |a: &Saved, b: &Saved| (&a.listed.account, &a.listed.stream) == (&b.listed.account, &b.listed.stream);
    let mut restores = Vec::new();
    for (n, namesakes) in all.chunk_by(is_namesake).enumerate() {
        restores.push(async move { (n, &namesakes[0].listed, restore.one_of(namesakes).await) });
    }
    let mut results: Vec<_> = stream::iter(restores)
        .buffer_unordered(STREAMS_MAX)
        .collect()
        .await;
    results.sort_unstable_by_key(|(n, ..)| *n);
    let (mut restored, mut failures) = (Vec::new(), Vec::new());
    for (_, listed, result) in results {
        match result {
            Ok(done) => restored.push(done),
            Err(error) => {
                let SavedStream { account, stream, .. } = listed;
                tracing::warn!(
                    "Stream '{account} > {stream}' is not restored from tier {:?}: {error}",
                    tier.name()
                );
                failures.push((listed, error));
            }
        }
    }
    restore.await_copies(&restored).await;
    match &failures[..] {
        [] => Ok(restored),
        [(_, error)] if is_named && restored.is_empty() => Err(error.clone()),
        _ => Err(summary(restored.len(), &failures)),
    }
}

fn list_ids<'a>(all: impl IntoIterator<Item = &'a Saved>) -> String {
    let describe = |saved: &Saved| format!("{} (saved {})", saved.listed.id, saved.listed.saved_time);
    Vec::from_iter(all.into_iter().take(FAILURES_LISTED).map(describe)).join(", ")
}

fn summary(restored: usize, failures: &[(&SavedStream, ApiError)]) -> ApiError {
    // One line for each cause, so that the streams of a missing account do not hide other causes.
    let mut by_cause: BTreeMap<&str, (&SavedStream, usize)> = BTreeMap::new();
    for (listed, error) in failures {
        let why = error.description.trim_start_matches("restore failed: ");
        by_cause.entry(why).or_insert((listed, 0)).1 += 1;
    }
    let describe = |(why, (first, count)): (&&str, &(&SavedStream, usize))| match count - 1 {
        0 => format!("'{} > {}': {why}", first.account, first.stream),
        others => format!("'{} > {}' and {others} more: {why}", first.account, first.stream),
    };
    let mut causes: Vec<String> = by_cause.iter().take(FAILURES_LISTED).map(describe).collect();
    if let more @ 1.. = by_cause.len() - causes.len() {
        let rest = by_cause.values().skip(FAILURES_LISTED).take(NAMES_LISTED);
        let names = Vec::from_iter(rest.map(|(first, _)| format!("'{} > {}'", first.account, first.stream)));
        causes.push(format!("and {more} more causes, for {}", names.join(", ")));
    }
    let text = format!(
        "{restored} of {} streams are restored; {}",
        restored + failures.len(),
        causes.join("; ")
    );
    let is_temporary = |(_, error): &(_, ApiError)| error.err_code == errors::CLUSTER_NOT_AVAIL.err_code;
    if failures.iter().all(is_temporary) {
        unavailable(text)
    } else {
        errors::stream_restore(text)
    }
}

#[derive(Clone, Copy)]
struct Restore<'a> {
    jetstream: &'a JetStream,
    tier: &'a Tier,
    requester: Option<&'a str>,
    /// Whether the request names a stream, which then must not exist.
    is_named: bool,
}

impl Restore<'_> {
    async fn account(self, name: &str) -> Result<Arc<JsAccount>, ApiError> {
        operator::ensure_account(&self.jetstream.host.broker, name).await;
        let account = self
            .jetstream
            .account(name)
            .filter(|account| account.is_enabled());
        let missing = || {
            errors::stream_restore(format_args!(
                "the account {name:?} is unknown, or has no JetStream"
            ))
        };
        let account = account.ok_or_else(missing)?;
        tier_for(self.jetstream, Some(name), self.tier.name())?;
        Ok(account)
    }

    /// Restores the stream for which the bucket has these `namesakes`.
    async fn one_of(self, namesakes: &[Saved]) -> Result<SavedStream, ApiError> {
        let SavedStream {
            account,
            stream: name,
            ..
        } = &namesakes[0].listed;
        let account = self.account(account).await?;
        let directory = StreamDirectory::of(&account);
        let existing = match (directory.get(name).ok(), namesakes) {
            (Some(existing), _) => existing,
            (None, [saved]) => match self.create(&account, saved).await {
                // Another request may have been first.
                Err(error) if error == errors::STREAM_NAME_EXIST => directory.get(name).map_err(|_| error)?,
                created => {
                    return await_open(&account, &created?)
                        .await
                        .map(|()| saved.listed.clone());
                }
            },
            (None, _) => {
                return Err(errors::stream_restore(format_args!(
                    "the tier has several streams named {name:?}; choose an id: {}",
                    list_ids(namesakes)
                )));
            }
        };
        let is_origin =
            |saved: &&Saved| existing.marker() == Some(&marker(self.tier.name(), &saved.listed.id));
        match namesakes.iter().find(is_origin) {
            Some(saved) => await_open(&account, &existing)
                .await
                .map(|()| saved.listed.clone()),
            None => self.complete_before(&existing, namesakes).await,
        }
    }

    /// Waits until the account's mirrors and sources have reached the `restored` streams. An origin learns only then how far
    /// they had copied, and must know that before its first publish.
    async fn await_copies(self, restored: &[SavedStream]) {
        let opened_at = Instant::now();
        for origins in restored.chunk_by(|a, b| a.account == b.account) {
            let Some(account) = self.jetstream.account(&origins[0].account) else {
                continue;
            };
            let origins = origins.iter().map(|origin| origin.stream.as_str()).collect();
            for copy in streams::copies_of(&account, &origins) {
                while opened_at.elapsed() < COPIES_TIMEOUT && !copy.has_reached(&origins, opened_at).await {
                    sleep(POLL_INTERVAL.1 / 10).await;
                }
            }
        }
    }

    /// The saved stream that `existing` is complete from.
    ///
    /// # Errors
    /// 10058 if there is none, or if the request names the stream.
    async fn complete_before(
        self,
        existing: &ListedStream,
        namesakes: &[Saved],
    ) -> Result<SavedStream, ApiError> {
        let (tier, progress) = (self.tier.name(), existing.progress().await);
        let progress = progress.ok_or_else(|| unavailable("the stream exists, and has no leader".into()))?;
        let mut related = Vec::new();
        for saved in namesakes {
            match saved.content(self.jetstream, self.tier, self.requester).await {
                Ok(content) if content.state.created_ns == existing.created().0 => related.push(saved),
                Err(error)
                    if namesakes.len() == 1 || error.err_code == errors::CLUSTER_NOT_AVAIL.err_code =>
                {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
        if self.is_named || existing.marker().is_some() {
            return Err(conflict::in_the_way(tier, &progress, namesakes));
        }
        let mut listed = conflict::complete_from(tier, &progress, namesakes, &related)?
            .listed
            .clone();
        // The owner of a read-only tier may have saved more since.
        if let Some(own) = progress.folder.filter(|own| own.is_read_only) {
            (listed.saved_seq, listed.saved_time) = (own.saved_seq, GoTime(own.saved_ns));
        }
        Ok(listed)
    }

    async fn create(self, account: &Arc<JsAccount>, saved: &Saved) -> Result<ListedStream, ApiError> {
        let state = saved
            .content(self.jetstream, self.tier, self.requester)
            .await?
            .state;
        let config = json::from_slice::<StreamConfig>(&state.config).ok();
        let config = config.filter(|config| config.name == saved.listed.stream);
        let mut config =
            config.ok_or_else(|| errors::stream_restore("the saved configuration is invalid"))?;
        let (metadata, tier) = (&mut config.metadata, self.tier.name());
        metadata.remove(SOURCE_POSITIONS);
        metadata.insert(INCOMING.into(), GoTime(state.created_ns).to_string());
        metadata.insert(RESTORING.into(), marker(tier, &saved.listed.id));
        if let Some(name) = metadata.get_mut(TIER) {
            tier.clone_into(name);
        }
        let create = streams::create(Arc::clone(account), config, tier.to_owned());
        account.run_in_api_task(create).await?
    }
}

/// Waits until the stream is filled, and opens it.
async fn await_open(account: &Arc<JsAccount>, restoring: &ListedStream) -> Result<(), ApiError> {
    let (started_at, mut worked_at) = (Instant::now(), Instant::now());
    loop {
        let current = StreamDirectory::of(account).get(&restoring.config().name).ok();
        let current = current.filter(|current| current.created() == restoring.created());
        let current = current.ok_or_else(|| errors::stream_restore("the stream was deleted meanwhile"))?;
        if current.marker().is_none() {
            return current.await_serving().await;
        }
        match advance(account, &current).await {
            Ok(()) => worked_at = Instant::now(),
            Err(error) if worked_at.elapsed() >= FAILURE_TIMEOUT || !is_responsible(&account.jetstream) => {
                return Err(error);
            }
            Err(_) => {}
        }
        sleep((started_at.elapsed() / 8).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1)).await;
    }
}

/// Opens a stream if it is filled. Fails if the stream makes no progress.
async fn advance(account: &Arc<JsAccount>, stream: &ListedStream) -> Result<(), ApiError> {
    let progress = stream.progress().await;
    match progress.ok_or_else(|| unavailable("the stream has no leader".into()))? {
        Progress { activity, .. } if activity == "opening" => {
            let open = streams::open(Arc::clone(account), stream.clone());
            account.run_in_api_task(open).await?
        }
        Progress { state, .. } if state == OK => Ok(()),
        Progress { error, .. } => Err(errors::stream_restore(error)),
    }
}

fn is_responsible(jetstream: &JetStream) -> bool {
    !jetstream.is_clustered() || jetstream.meta_group().is_some_and(|meta| meta.is_leader())
}

/// Opens the restored streams whose request has ended, until JetStream shuts down.
pub(crate) async fn run_opener(jetstream: Weak<JetStream>) {
    loop {
        sleep(OPENER_INTERVAL).await;
        let Some(jetstream) = jetstream.upgrade() else {
            return;
        };
        if jetstream.host.broker.config.load().tiers.is_empty() || !is_responsible(&jetstream) {
            continue;
        }
        let open = |(account, stream): (Arc<JsAccount>, ListedStream)| async move {
            let _retried_later = advance(&account, &stream).await;
        };
        stream::iter(streams::all_restoring(&jetstream))
            .for_each_concurrent(STREAMS_MAX, open)
            .await;
    }
}
