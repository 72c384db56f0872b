//! `TIER.RESTORE`, on a standalone server or the meta leader.
//!
//! A saved stream is created as an incoming stream with the metadata key `RESTORING`. Its leader then takes over the head
//! and fills it. Once the leader reports the activity `opening`, an update removes both keys. The stream itself holds the
//! whole progress, so a repeated request, or the task [`run_opener`], continues after any interruption. A stream of that name that
//! has never had a message gives way, since applications declare their streams as soon as they reconnect.

mod changes;
mod conflict;
mod streams;
mod verification;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use natterjack_broker::operator;
use natterjack_bucket::Tier;
use natterjack_jsapi::extensions::incoming::{INCOMING, SOURCE_POSITIONS};
use natterjack_jsapi::extensions::tier::{FENCED, OK, RESTORING, RestoreRequest, SavedStream, TIER};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, GoTime, errors, json};
use natterjack_tier::marker;
use tokio::time::sleep;

use self::changes::Changes;
use super::listing::{Saved, find, tier_for, unavailable};
use super::progress::{Progress, TierAction};
use crate::directory::{ListedStream, StreamDirectory};
use crate::{JetStream, JsAccount};

/// Streams that one request restores at a time. Each mostly waits for its six requests to the bucket.
pub(super) const STREAMS_MAX: usize = 64;
/// How long a stream may fail, or have no leader, before the request ends with that error.
pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_secs(20);
/// Shortest and longest interval of polling a stream's progress.
pub(super) const POLL_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(500));
/// Interval of the search for restored streams that no request waits for.
const OPENER_INTERVAL: Duration = Duration::from_secs(3);
/// How often a restore looks at a name that other requests change meanwhile.
const ATTEMPTS: usize = 3;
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
    let changes = Changes::parse(&request.config)?;
    let mut all = find(jetstream, &tier, requester, account, name).await?;
    all.retain(|saved| id.is_none_or(|id| saved.listed.id == id));
    let is_named = name.is_some() || id.is_some();
    if (is_named || account.is_some()) && all.is_empty() {
        return Err(not_found(request));
    }
    let restore = Restore {
        jetstream,
        tier: &tier,
        requester,
        changes: &changes,
        is_named,
        takes_over: request.take_over,
        verifies: request.verify,
    };
    let is_namesake =
        |a: &Saved, b: &Saved| (&a.listed.account, &a.listed.stream) == (&b.listed.account, &b.listed.stream);
    let mut names: Vec<_> = all.chunk_by(is_namesake).enumerate().collect();
    // A copy that an application has declared is unused only until its origin is restored.
    names.sort_by_cached_key(|(_, namesakes)| !restore.has_copy(&namesakes[0].listed));
    let mut restores = Vec::new();
    for (n, namesakes) in names {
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
    match &failures[..] {
        [] => Ok(restored),
        [(_, error)] if is_named && restored.is_empty() => Err(error.clone()),
        _ => Err(summary(
            "restored",
            restored.len(),
            &failures,
            errors::stream_restore,
        )),
    }
}

fn not_found(request: &RestoreRequest) -> ApiError {
    let selectors = [
        ("", &request.stream),
        (" with the id", &request.id),
        (" of the account", &request.account),
    ];
    let given = selectors.iter().filter(|(_, value)| !value.is_empty());
    let wanted: Vec<String> = given.map(|(words, value)| format!("{words} {value:?}")).collect();
    errors::stream_restore(format_args!(
        "tier {:?} has no stream{}",
        request.tier,
        wanted.concat()
    ))
}

fn list_ids<'a>(all: impl IntoIterator<Item = &'a Saved>) -> String {
    let describe = |saved: &Saved| format!("{} (saved {})", saved.listed.id, saved.listed.saved_time);
    Vec::from_iter(all.into_iter().take(FAILURES_LISTED).map(describe)).join(", ")
}

fn no_leader() -> ApiError {
    unavailable("the stream has no leader".into())
}

/// The error of a request that has `done` its work for `count` streams, and has these `failures`.
pub(super) fn summary(
    done: &str,
    count: usize,
    failures: &[(&SavedStream, ApiError)],
    permanent: fn(String) -> ApiError,
) -> ApiError {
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
        "{count} of {} streams are {done}; {}",
        count + failures.len(),
        causes.join("; ")
    );
    let is_temporary = |(_, error): &(_, ApiError)| error.err_code == errors::CLUSTER_NOT_AVAIL.err_code;
    if failures.iter().all(is_temporary) {
        unavailable(text)
    } else {
        permanent(text)
    }
}

#[derive(Clone, Copy)]
struct Restore<'a> {
    jetstream: &'a JetStream,
    tier: &'a Tier,
    requester: Option<&'a str>,
    changes: &'a Changes,
    /// Whether the request names a stream, which then must not exist unless it is taken over or verified.
    is_named: bool,
    takes_over: bool,
    verifies: bool,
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

    /// Whether the cluster has a mirror or a stream with sources under the name of `saved`.
    fn has_copy(self, saved: &SavedStream) -> bool {
        let account = self.jetstream.account(&saved.account);
        let existing = account.and_then(|account| StreamDirectory::of(&account).get(&saved.stream).ok());
        existing.is_some_and(|stream| stream.config().mirror.is_some() || !stream.config().sources.is_empty())
    }

    /// Restores the stream for which the bucket has these `namesakes`.
    async fn one_of(self, namesakes: &[Saved]) -> Result<SavedStream, ApiError> {
        let account = self.account(&namesakes[0].listed.account).await?;
        let mut attempts = 1..ATTEMPTS;
        let (stream, saved) = loop {
            match self.begin(&account, namesakes).await {
                // Another request or an application has been faster, or the existing stream is in use.
                Err(error) if error == errors::STREAM_NAME_EXIST => {
                    if attempts.next().is_none() {
                        return Err(self.conflict(&account, namesakes).await);
                    }
                }
                begun => break begun?,
            }
        };
        let mut listed = saved.listed.clone();
        listed.existed = stream.marker().is_none();
        if !listed.existed {
            await_open(&account, &stream).await?;
        }
        let progress = self.finish(&stream).await?;
        if progress.state == FENCED {
            return Err(conflict::in_the_way(self.tier.name(), &progress, namesakes));
        }
        listed.offloaded_bytes = progress.offloaded_bytes.map_or(0, u64::from);
        if self.verifies && listed.offloaded_bytes > 0 {
            verification::run(&stream).await?;
        }
        // The head may have changed since the listing.
        if let Some(own) = progress.folder.filter(|own| own.saved_ns != 0) {
            (listed.saved_seq, listed.saved_time) = (own.saved_seq, GoTime(own.saved_ns));
        }
        listed.missing = progress.missing.map_or(0, u64::from);
        listed.inherited = progress.is_inherited;
        listed.read_only = self.tier.options().read_only;
        Ok(listed)
    }

    /// Finds or creates the stream that is, or will be, one of `namesakes`.
    async fn begin<'s>(
        self,
        account: &Arc<JsAccount>,
        namesakes: &'s [Saved],
    ) -> Result<(ListedStream, &'s Saved), ApiError> {
        let (tier, name) = (self.tier.name(), &namesakes[0].listed.stream);
        let existing = match (StreamDirectory::of(account).get(name).ok(), namesakes) {
            (Some(existing), _) => existing,
            (None, [saved]) => return Ok((self.create(account, saved, None).await?, saved)),
            (None, _) => {
                return Err(errors::stream_restore(format_args!(
                    "the tier has several streams named {name:?}; choose an id: {}",
                    list_ids(namesakes)
                )));
            }
        };
        let is_origin = |saved: &&Saved| existing.marker() == Some(&marker(tier, &saved.listed.id));
        if let Some(saved) = namesakes.iter().find(is_origin) {
            return Ok((existing, saved));
        }
        let progress = existing.progress().await.ok_or_else(no_leader)?;
        let found = self.complete_before(&existing, &progress, namesakes).await;
        match (found, &conflict::lacking(tier, &progress, namesakes)[..]) {
            (Err(error), [saved]) if error.err_code == errors::STREAM_NAME_EXIST.err_code => {
                Ok((self.create(account, saved, Some(existing)).await?, *saved))
            }
            (found, _) => Ok((existing, found?)),
        }
    }

    /// The error for a stream that does not give way to one of `namesakes`.
    async fn conflict(self, account: &Arc<JsAccount>, namesakes: &[Saved]) -> ApiError {
        let Ok(existing) = StreamDirectory::of(account).get(&namesakes[0].listed.stream) else {
            return unavailable("the stream is being created or deleted".into());
        };
        let progress = existing.progress().await;
        progress.map_or_else(no_leader, |progress| {
            conflict::in_the_way(self.tier.name(), &progress, namesakes)
        })
    }

    /// Returns the state of a complete stream, which first takes over its objects if the request confirms that.
    async fn finish(self, stream: &ListedStream) -> Result<Progress, ApiError> {
        let started_at = Instant::now();
        loop {
            let mut progress = stream.progress().await;
            let must_take =
                |progress: &Progress| self.takes_over && progress.is_inherited && progress.state != FENCED;
            if progress.as_ref().is_some_and(must_take) {
                progress = stream.act(TierAction::TakeOver).await;
            }
            match progress.filter(|progress| !must_take(progress)) {
                Some(progress) => return Ok(progress),
                None if started_at.elapsed() >= FAILURE_TIMEOUT => return Err(no_leader()),
                None => sleep(POLL_INTERVAL.1).await,
            }
        }
    }

    /// The saved stream that `existing` is complete from.
    ///
    /// # Errors
    /// 10058 if there is none, or if the request names the stream.
    async fn complete_before<'s>(
        self,
        existing: &ListedStream,
        progress: &Progress,
        namesakes: &'s [Saved],
    ) -> Result<&'s Saved, ApiError> {
        let (tier, mut related) = (self.tier.name(), Vec::new());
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
        if self.is_named && !self.takes_over && !self.verifies || existing.marker().is_some() {
            return Err(conflict::in_the_way(tier, progress, namesakes));
        }
        conflict::complete_from(tier, progress, namesakes, &related)
    }

    async fn create(
        self,
        account: &Arc<JsAccount>,
        saved: &Saved,
        unused: Option<ListedStream>,
    ) -> Result<ListedStream, ApiError> {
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
        let create = streams::create(
            Arc::clone(account),
            config,
            tier.to_owned(),
            self.changes.clone(),
            unused,
        );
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
    match progress.ok_or_else(no_leader)? {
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
