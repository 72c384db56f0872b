//! Finds the streams in a tier's bucket, for `TIER.LIST` and `TIER.RESTORE`, and bounds those requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use natterjack_bucket::Tier;
use natterjack_jsapi::extensions::tier::SavedStream;
use natterjack_jsapi::{ApiError, GoTime, errors};
use natterjack_tier::{Content, Error, Found, unescape};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::JetStream;

/// Maximum number of requests in progress for each account and API call.
const REQUESTS_MAX: usize = 64;
/// Maximum number of concurrent searches in each tier. Each has many requests in flight.
const SEARCHES_MAX: usize = 4;
/// Maximum number of heads that are read from each tier at a time, apart from those.
const HEADS_MAX: usize = 32;
/// Maximum size of a response, bytes. A much larger one would close any route that it crosses.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Size of a listed stream without its names.
const ENTRY_BYTES: usize = 160;

/// The requesting account, or `None` for the system account, and the name of the API call.
type Caller = (Option<String>, &'static str);

/// Limits this server's concurrent `TIER.LIST` and `TIER.RESTORE` requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    admitted: Mutex<BTreeMap<Caller, Arc<Semaphore>>>,
    reads: Mutex<BTreeMap<String, Arc<Reads>>>,
}

/// The permits to read one tier.
#[derive(Debug)]
struct Reads {
    searches: Semaphore,
    heads: Semaphore,
}

impl Requests {
    /// Counts a request until the permit is dropped.
    pub(crate) fn admit(
        &self,
        account: Option<&str>,
        call: &'static str,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        let mut admitted = self.admitted.lock();
        let permits = admitted.entry((account.map(str::to_owned), call));
        let permits = permits.or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX)));
        let permit = Arc::clone(permits).try_acquire_owned();
        permit.map_err(|_| unavailable(format!("too many {call} requests are in progress")))
    }

    fn reads(&self, tier: &Tier) -> Arc<Reads> {
        let new = || {
            Arc::new(Reads {
                searches: Semaphore::new(SEARCHES_MAX),
                heads: Semaphore::new(HEADS_MAX),
            })
        };
        Arc::clone(
            self.reads
                .lock()
                .entry(tier.name().to_owned())
                .or_insert_with(new),
        )
    }
}

/// Error 10008 with its cause.
pub(super) fn unavailable(why: String) -> ApiError {
    ApiError {
        description: why.into(),
        ..errors::CLUSTER_NOT_AVAIL
    }
}

/// Converts `error` for the API. The tier's location appears only in the log, and in responses to the system account, whose
/// `requester` is `None`.
fn api_error(tier: &Tier, requester: Option<&str>, error: &Error) -> ApiError {
    let (Error::Bucket(_), name) = (error, tier.name()) else {
        return errors::stream_restore(error);
    };
    tracing::warn!("Tier {name:?} is unavailable: {error}");
    let why = requester.map_or_else(|| error.to_string(), |_| error.for_users());
    unavailable(format!("tier {name:?} is unavailable: {why}"))
}

/// Looks up the tier `name` for `account`; `None` stands for the system account.
pub(super) fn tier_for(
    jetstream: &JetStream,
    account: Option<&str>,
    name: &str,
) -> Result<Arc<Tier>, ApiError> {
    let found = match account {
        Some(account) => super::lookup(jetstream, account, name),
        None => jetstream
            .tiers
            .get(name)
            .ok_or_else(|| format!("unknown tier {name:?}")),
    };
    found.map_err(errors::stream_invalid_config)
}

/// A stream in a bucket.
pub(super) struct Saved {
    pub(super) listed: SavedStream,
    found: Found,
}

impl Saved {
    fn new(found: Found) -> Self {
        let mut listed = SavedStream::default();
        found.id().clone_into(&mut listed.id);
        if let Ok(head) = &found.head {
            (listed.account, listed.stream) = (head.account.clone(), head.stream.clone());
            (listed.saved_seq, listed.saved_time) = (head.saved_seq, GoTime(head.saved_ns));
        } else {
            let mut names = found.folder.split('/').map(unescape);
            listed.account = names.next().unwrap_or_default();
            listed.stream = names.next().unwrap_or_default();
        }
        Self { listed, found }
    }

    /// Whether the head names a writer with none of these `tokens`.
    pub(super) fn has_other_writer(&self, tokens: &[u64]) -> bool {
        let head = self.found.head.as_ref();
        head.is_ok_and(|head| !tokens.contains(&head.writer.token))
    }

    pub(super) async fn content(
        &self,
        jetstream: &JetStream,
        tier: &Tier,
        requester: Option<&str>,
    ) -> Result<Content, ApiError> {
        let reads = jetstream.tier_requests.reads(tier);
        let _turn = reads.heads.acquire().await;
        let content = self.found.content(tier, &tier.keys()).await;
        content.map_err(|error| api_error(tier, requester, &error))
    }
}

/// The streams in `tier` by account and name, including those whose head is corrupt or missing.
pub(super) async fn find(
    jetstream: &JetStream,
    tier: &Tier,
    requester: Option<&str>,
    account: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Saved>, ApiError> {
    let reads = jetstream.tier_requests.reads(tier);
    let _turn = reads.searches.acquire().await;
    let found = natterjack_tier::list(tier, requester.or(account), name).await;
    let found = found.map_err(|error| api_error(tier, requester, &error))?;
    let mut all: Vec<Saved> = found.into_iter().map(Saved::new).collect();
    let size = |saved: &Saved| saved.listed.account.len() + saved.listed.stream.len() + ENTRY_BYTES;
    if all.iter().map(size).sum::<usize>() > RESPONSE_BYTES_MAX {
        let text = format_args!("the tier has {} streams, too many for one request", all.len());
        return Err(errors::stream_general(text));
    }
    all.sort_by(|a, b| (&a.listed.account, &a.listed.stream).cmp(&(&b.listed.account, &b.listed.stream)));
    Ok(all)
}

/// Handles `TIER.LIST` for `account`, or else for the system account. An empty `name` stands for all streams. A stream
/// with a corrupt or missing head has no recovery point.
pub(crate) async fn list(
    jetstream: &JetStream,
    account: Option<&str>,
    tier: &str,
    name: &str,
) -> Result<Vec<SavedStream>, ApiError> {
    let tier = tier_for(jetstream, account, tier)?;
    let name = Some(name).filter(|name| !name.is_empty());
    let all = find(jetstream, &tier, account, None, name).await?;
    if let Some((folder, error)) = all
        .iter()
        .find_map(|Saved { found, .. }| Some((&found.folder, found.head.as_ref().err()?)))
    {
        tracing::warn!("Tier {:?}, {folder}: {error}", tier.name());
    }
    Ok(all.into_iter().map(|saved| saved.listed).collect())
}
