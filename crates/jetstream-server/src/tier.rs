//! Tiered storage in the server. Each replica of a stream with a tier has a task that runs the rules of `natterjack-tier`
//! against a bucket of `natterjack-bucket`.

pub(crate) mod admission;
pub(crate) mod coverage;
pub(crate) mod deletion;
pub(crate) mod host;
pub(crate) mod listing;
pub(crate) mod peers;
pub(crate) mod progress;
pub(crate) mod restore;
pub(crate) mod save;
pub(crate) mod watchers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use natterjack_bucket::{ColdReader, Tier};
use natterjack_jsapi::extensions::tier::{StreamPolicy, TierStatus};
use natterjack_store::MsgStore;
use natterjack_tier::{Manifest, Shared};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep};

use crate::JetStream;
use crate::stream::Stream;
use crate::stream::tiering::TierRequest;

/// Maximum number of pieces that each queue of [`Turns`] holds in memory.
const TURNS: u32 = 4;
/// Size of the largest piece, MiB.
const PIECE_MIB: u32 = 24;
/// How long a request to drop lost messages waits for the result.
const DROP_TIMEOUT: Duration = Duration::from_secs(4);
const DROP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Looks up a tier for a stream of `account`.
///
/// # Errors
/// The tier is unknown, or is for other accounts.
pub(crate) fn lookup(jetstream: &JetStream, account: &str, name: &str) -> Result<Arc<Tier>, String> {
    let is_allowed = |tier: &Arc<Tier>| tier.options().admits(account);
    // Another account's tier is not revealed.
    let tier = jetstream.tiers.get(name).filter(is_allowed);
    tier.ok_or_else(|| format!("unknown tier {name:?}: the server has none of this name for the account"))
}

/// The policies, without those whose tier `account` may not use.
pub(crate) fn policies(jetstream: &JetStream, account: &str) -> Vec<StreamPolicy> {
    let mut policies = jetstream.host.broker.config.load().stream_policies.clone();
    policies.retain(|policy| {
        policy
            .settings
            .tier
            .as_ref()
            .is_none_or(|name| lookup(jetstream, account, name).is_ok())
    });
    policies
}

fn is_saved_to(stream: &Stream, tier: &str) -> bool {
    stream
        .manifest()
        .is_some_and(|manifest| manifest.tier == tier && manifest.saved.time_ns != 0)
}

/// Whether a stream on this server was saved to `tier`.
fn has_objects(jetstream: &JetStream, tier: &str) -> bool {
    let has_one = |account: Arc<crate::JsAccount>| {
        account
            .streams
            .read()
            .values()
            .any(|stream| is_saved_to(stream, tier))
    };
    jetstream.accounts().into_iter().any(has_one)
}

/// Bounds the memory of the pieces that are being uploaded or downloaded. Each tier has a queue, and another for restores.
/// A permit stands for one MiB.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<BTreeMap<(String, bool), Arc<Semaphore>>>);

impl Turns {
    /// Takes a turn in `tier`, or else for the restore of `stream`. Small streams are restored many at a time.
    async fn take(&self, tier: Option<&str>, stream: &Stream) -> Option<OwnedSemaphorePermit> {
        let (queue, mib) = match (tier, stream.manifest()) {
            (None, Some(manifest)) => {
                let sizes = manifest.pieces.iter().map(|piece| piece.record_bytes);
                let bytes = sizes.fold(0, u32::saturating_add);
                ((manifest.tier.clone(), true), bytes.div_ceil(1 << 20))
            }
            _ => ((tier.unwrap_or_default().to_owned(), false), PIECE_MIB),
        };
        let new = || Arc::new(Semaphore::new((TURNS * PIECE_MIB) as usize));
        let queue = Arc::clone(self.0.lock().entry(queue).or_insert_with(new));
        queue.acquire_many_owned(mib.clamp(1, PIECE_MIB)).await.ok()
    }
}

/// Wakes the tier tasks if a storage limit has refused a message. Idle streams may hold more than their local limit, and
/// can offload the excess.
pub(crate) fn make_room(jetstream: &JetStream) {
    if jetstream.needs_room.swap(false, Ordering::Relaxed)
        && !jetstream.host.broker.config.load().tiers.is_empty()
    {
        let streams = jetstream
            .accounts()
            .into_iter()
            .flat_map(|account| account.all_streams());
        for stream in streams.filter(|stream| stream.manifest().is_some_and(|manifest| manifest.offloads())) {
            stream.tier.get().inspect(|link| link.changes.send_replace(()));
        }
    }
}

/// What a stream's task shares with its tier task and with the API. It exists once the stream has needed a tier.
#[derive(Debug, Default)]
pub(crate) struct TierLink {
    pub(crate) shared: Shared,
    /// Wakes the tier task.
    pub(crate) changes: watch::Sender<()>,
    /// The manifest as of the end of the stream task's last round.
    pub(crate) manifest: Mutex<Option<Arc<Manifest>>>,
    pub(crate) reader: Mutex<Option<Arc<ColdReader>>>,
    /// Bytes of the stream's messages that are not on this disk.
    pub(crate) offloaded_bytes: AtomicU64,
    watchers: watchers::Watchers,
}

impl TierLink {
    pub(crate) fn reader(&self) -> Option<Arc<ColdReader>> {
        self.reader.lock().clone()
    }
}

impl Stream {
    /// Whether the stream has a tier, or is about to get one.
    pub fn is_tiered(&self) -> bool {
        self.tier.get().is_some()
    }

    pub(crate) fn manifest(&self) -> Option<Arc<Manifest>> {
        self.tier.get()?.manifest.lock().clone()
    }

    /// Runs `work` in the stream's task, unless the replica is stopped or installs a snapshot.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn MsgStore) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.send(TierRequest::Step(Box::new(move |stream, _| {
            drop(sender.send(work(stream.store())))
        })));
        result.await.ok()
    }

    /// Whether the stream is leaving its tier, and this replica has all messages.
    pub(crate) fn is_tier_local(&self) -> bool {
        self.tier.get().is_some_and(|link| link.shared.is_local())
    }

    /// Size of the messages on this server, which is what its limits count.
    pub fn local_bytes(&self) -> u64 {
        let offloaded = self
            .tier
            .get()
            .map_or(0, |link| link.offloaded_bytes.load(Ordering::Relaxed));
        self.state.lock().bytes.saturating_sub(offloaded)
    }

    /// The state of this replica's tier, whose name is empty if there is none. With `drop_lost`, a leader first removes the
    /// lost messages.
    pub async fn tier_status(&self, drop_lost: bool) -> Option<TierStatus> {
        if let Some(link) = self.tier.get().filter(|_| drop_lost) {
            let (request, deadline) = (link.shared.drop_lost(), Instant::now() + DROP_TIMEOUT);
            link.changes.send_replace(());
            while !link.shared.has_dropped(request) && Instant::now() < deadline {
                sleep(DROP_POLL_INTERVAL).await;
            }
        }
        self.ask(TierRequest::Status).await
    }
}
