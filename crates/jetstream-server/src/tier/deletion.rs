//! Deletes the objects of deleted streams, also after an outage of the bucket or a crash.
//!
//! Each replica keeps a [record](records) of its stream's objects. The record becomes *pending* only on positive evidence
//! of a deletion: a standalone server is deleting the stream, or the meta state lists it as deleted. A stream that is
//! merely missing keeps its objects. The janitor marks the head of a pending record as deleted, waits for the tier's
//! `delete_delay`, deletes the pieces, and removes the record. Each step may be repeated, and by every replica.

mod records;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use natterjack_bucket::Tier;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_net::clock;
use natterjack_net::spawn::{run_blocking, spawn_critical};
use natterjack_store::GroupId;
use natterjack_tier::{BucketError, Error, Manifest, Remains};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use self::records::{Key, Record};
use crate::JetStream;
use crate::stream::Stream;

/// Polling interval of the janitor while a record is pending, or while the meta state does not know a record's stream.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Maximum number of streams whose objects are deleted concurrently.
const STREAMS_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Live,
    /// The record's file is marked as deleted, but the stream's deletion from the catalog may not be durable yet.
    Intended,
    Pending,
}

#[derive(Debug, Clone)]
struct Entry {
    record: Record,
    stage: Stage,
    failures: u32,
    retry_at: Option<Instant>,
}

impl Entry {
    const fn new(record: Record, stage: Stage) -> Self {
        Self {
            record,
            stage,
            failures: 0,
            retry_at: None,
        }
    }
}

/// The deletion records of this server, and the janitor that processes them.
#[derive(Debug)]
pub(crate) struct Deletions {
    folder: PathBuf,
    entries: Mutex<BTreeMap<Key, Entry>>,
    /// Held while a file and its entry change.
    writing: tokio::sync::Mutex<()>,
    /// Set once the janitor may run.
    jetstream: OnceLock<Weak<JetStream>>,
    janitor: Once,
    changed: Notify,
}

impl Deletions {
    /// Reads the records of the store in `root`.
    pub(crate) fn open(root: &Path) -> Self {
        let folder = root.join(records::FOLDER);
        let entry = |(record, is_deleted): (Record, bool)| {
            let stage = if is_deleted { Stage::Intended } else { Stage::Live };
            (record.key(), Entry::new(record, stage))
        };
        Self {
            entries: Mutex::new(records::read_all(&folder).into_iter().map(entry).collect()),
            folder,
            writing: tokio::sync::Mutex::default(),
            jetstream: OnceLock::new(),
            janitor: Once::new(),
            changed: Notify::new(),
        }
    }

    fn get(&self, key: Key) -> Option<Entry> {
        self.entries.lock().get(&key).cloned()
    }

    /// Lets the janitor check the records, if there are any.
    pub(crate) fn wake(&self) {
        let jetstream = self.jetstream.get().filter(|_| !self.entries.lock().is_empty());
        if let Some(jetstream) = jetstream.and_then(Weak::upgrade) {
            self.janitor.call_once(|| {
                let task = run_janitor(Arc::clone(&jetstream));
                jetstream.track_task(spawn_critical("The task that deletes tiered streams", task));
            });
            self.changed.notify_one();
        }
    }

    async fn write(&self, record: Record) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        let stage = self.get(record.key()).map_or(Stage::Live, |entry| entry.stage);
        run_blocking(true, || record.write(&self.folder, stage != Stage::Live))?;
        self.entries
            .lock()
            .insert(record.key(), Entry::new(record, stage));
        Ok(())
    }

    async fn remove(&self, key: Key) -> io::Result<()> {
        if self.get(key).is_some() {
            let _writing = self.writing.lock().await;
            // A record that is no longer wanted must not become pending, even if its file stays.
            self.entries.lock().remove(&key);
            run_blocking(true, || records::remove(&self.folder, key))?;
        }
        Ok(())
    }

    /// Moves a record to `stage`. A failure to rename its file is only logged, since deleting the stream may be the remedy
    /// for a full disk.
    fn set_stage_blocking(&self, key: Key, stage: Stage) {
        let Some(before) = self.get(key) else { return };
        let is_deleted = stage != Stage::Live;
        if is_deleted != (before.stage != Stage::Live)
            && let Err(error) = records::rename(&self.folder, key, is_deleted)
        {
            let folder = &before.record.remains.folder;
            tracing::warn!("The record of the tiered stream {folder} could not be updated: {error}");
        }
        self.entries.lock().insert(key, Entry::new(before.record, stage));
    }

    async fn set_stage(&self, key: Key, stage: Stage) {
        if self.get(key).is_some_and(|entry| entry.stage != stage) {
            let _writing = self.writing.lock().await;
            run_blocking(true, || self.set_stage_blocking(key, stage));
        }
    }
}

fn key_of(stream: &Stream) -> Key {
    (stream.group.0, stream.created.0)
}

fn is_read_only(jetstream: &JetStream, tier: &str) -> bool {
    let tier = jetstream.tiers.get(tier);
    tier.is_some_and(|tier| tier.options().read_only)
}

/// Durably records which objects must go if `stream` is deleted. Does nothing if the record is current.
pub(crate) async fn record(
    jetstream: &JetStream,
    stream: &Stream,
    manifest: Option<&Manifest>,
) -> io::Result<()> {
    let (deletions, key) = (&jetstream.deletions, key_of(stream));
    let is_owner =
        |remains: &Remains| !is_incoming(&stream.config()) && !is_read_only(jetstream, &remains.tier);
    let Some(remains) = manifest.and_then(Remains::of).filter(is_owner) else {
        return deletions.remove(key).await;
    };
    let group = if stream.is_replica {
        let is_own = |(_, local): &(u64, GroupId)| *local == stream.group;
        let found = jetstream.catalog.read(|catalog| catalog.replicas().find(is_own));
        found
            .ok_or_else(|| io::Error::other("the replica is not in the catalog"))?
            .0
    } else {
        0
    };
    let record = Record {
        remains,
        local: key.0,
        created_ns: key.1,
        group,
        marked_ns: 0,
    };
    if deletions.get(key).is_none_or(|entry| entry.record != record) {
        deletions.write(record).await?;
        deletions.wake();
    }
    Ok(())
}

/// Starts the janitor once the catalog is loaded. If the catalog still has the stream of an `Intended` record, a crash
/// interrupted the deletion, and the record becomes `Live` again.
pub(crate) fn start(jetstream: &Arc<JetStream>) {
    let deletions = &jetstream.deletions;
    let mut intended = deletions.entries.lock().clone();
    intended.retain(|_, entry| entry.stage == Stage::Intended);
    for (key, entry) in intended {
        let exists = jetstream.catalog.read(|catalog| {
            let mut streams = catalog.streams();
            entry.record.group == 0 && streams.any(|stream| (stream.group.0, stream.created.0) == key)
        });
        deletions.set_stage_blocking(key, if exists { Stage::Live } else { Stage::Pending });
    }
    if jetstream.host.serves_clients() {
        deletions.jetstream.get_or_init(|| Arc::downgrade(jetstream));
        deletions.wake();
    }
}

/// Runs `delete`, which deletes a standalone stream. Records the intent first, so that the objects are deleted even after a
/// crash.
pub(crate) async fn with_intent<E>(
    jetstream: &JetStream,
    stream: &Stream,
    delete: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let (deletions, key) = (&jetstream.deletions, key_of(stream));
    let is_in = |stage| deletions.get(key).is_some_and(|entry| entry.stage == stage);
    if is_in(Stage::Live) {
        advance(jetstream, key, Stage::Intended).await;
    }
    let result = delete.await;
    if result.is_err() && is_in(Stage::Intended) {
        deletions.set_stage(key, Stage::Live).await;
    }
    result
}

/// Reports that a standalone stream is deleted.
pub(crate) async fn on_destroyed(jetstream: &JetStream, stream: &Stream) {
    advance(jetstream, key_of(stream), Stage::Pending).await;
}

/// Reports that the replica with the store id `local` leaves this server. Unless its stream is deleted, the other
/// replicas remain responsible for the objects.
pub(crate) async fn on_disposed(jetstream: &JetStream, local: GroupId) {
    let found: Vec<Record> = {
        let entries = jetstream.deletions.entries.lock();
        let own = entries.range((local.0, i64::MIN)..=(local.0, i64::MAX));
        let live = own.filter(|(_, entry)| entry.stage == Stage::Live);
        live.map(|(_, entry)| entry.record.clone()).collect()
    };
    for record in found {
        match is_deleted(jetstream, &record) {
            Some(true) => advance(jetstream, record.key(), Stage::Pending).await,
            // Without the meta state, the janitor decides later.
            _ if jetstream.cluster_node().is_none() => {}
            _ => forget(jetstream, &record).await,
        }
    }
}

async fn forget(jetstream: &JetStream, record: &Record) {
    if let Err(error) = jetstream.deletions.remove(record.key()).await {
        let folder = &record.remains.folder;
        tracing::warn!("The record of the tiered stream {folder} could not be removed: {error}");
    }
}

/// Moves the record of a deleted stream to `stage`. A deletion while the tier is read-only never reaches the bucket.
async fn advance(jetstream: &JetStream, key: Key, stage: Stage) {
    match jetstream.deletions.get(key) {
        Some(entry) if is_read_only(jetstream, &entry.record.remains.tier) => {
            forget(jetstream, &entry.record).await;
        }
        Some(_) => {
            jetstream.deletions.set_stage(key, stage).await;
            jetstream.deletions.wake();
        }
        None => {}
    }
}

/// Whether the meta state lists a replica's stream as deleted; `None` if the meta state does not know the stream.
fn is_deleted(jetstream: &JetStream, record: &Record) -> Option<bool> {
    if record.group == 0 || !jetstream.is_clustered() {
        return Some(false);
    }
    jetstream
        .meta_group()?
        .read(|registry| match registry.group(record.group) {
            Some(_) => Some(false),
            None => registry
                .is_gone(record.group, GoTime(record.created_ns))
                .then_some(true),
        })
}

async fn run_janitor(jetstream: Arc<JetStream>) {
    let deletions = &jetstream.deletions;
    loop {
        let keys: Vec<Key> = deletions.entries.lock().keys().copied().collect();
        let (mut must_poll, mut due) = (false, Vec::new());
        for entry in keys.into_iter().filter_map(|key| deletions.get(key)) {
            match entry.stage {
                Stage::Live => match is_deleted(&jetstream, &entry.record) {
                    Some(true) => advance(&jetstream, entry.record.key(), Stage::Pending).await,
                    verdict => must_poll |= verdict.is_none(),
                },
                Stage::Intended => {}
                Stage::Pending => {
                    must_poll = true;
                    due.extend(
                        entry
                            .retry_at
                            .is_none_or(|at| at <= Instant::now())
                            .then_some(entry),
                    );
                }
            }
        }
        stream::iter(due)
            .for_each_concurrent(STREAMS_MAX, |entry| attempt(&jetstream, entry))
            .await;
        if must_poll {
            let _timed_out = timeout(POLL_INTERVAL, deletions.changed.notified()).await;
        } else {
            deletions.changed.notified().await;
        }
    }
}

async fn attempt(jetstream: &JetStream, entry: Entry) {
    let Err(why) = delete_objects(jetstream, &entry.record).await else {
        return;
    };
    if entry.failures == 0 {
        let Remains { tier, folder, .. } = &entry.record.remains;
        tracing::warn!(
            "The objects of the deleted stream {folder} stay in tier {tier:?} until they can be deleted: {why}"
        );
    }
    let delay = POLL_INTERVAL.saturating_mul(2_u32.saturating_pow(entry.failures));
    if let Some(stored) = jetstream.deletions.entries.lock().get_mut(&entry.record.key()) {
        stored.failures = entry.failures.saturating_add(1);
        stored.retry_at = Some(Instant::now() + delay.min(RETRY_DELAY_MAX));
    }
}

/// Marks the head as deleted. The stream's last save may come first, and then another replica's mark.
async fn mark(remains: &Remains, tier: &Tier) -> Result<bool, Error> {
    for _ in 0..2 {
        match remains.mark(tier).await {
            Err(Error::Bucket(BucketError::Conflict)) => {}
            marked => return marked,
        }
    }
    remains.mark(tier).await
}

/// Takes the next step for a pending record, if one is due.
async fn delete_objects(
    jetstream: &JetStream,
    record: &Record,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let (deletions, remains) = (&jetstream.deletions, &record.remains);
    let tier = jetstream.tiers.get(&remains.tier);
    let tier = tier.ok_or("the tier is not configured")?;
    if tier.options().read_only {
        return Err("the tier is read-only".into());
    }
    let (now_ns, is_marked) = (clock::wall().0, record.marked_ns != 0);
    let waited = Duration::from_nanos(now_ns.saturating_sub(record.marked_ns).try_into().unwrap_or(0));
    if is_marked && waited < tier.options().delete_delay {
        return Ok(());
    }
    // The head is checked again after the delay, since the tier may name another bucket by then.
    if mark(remains, &tier).await? {
        if !is_marked {
            let marked = Record {
                marked_ns: now_ns.max(1),
                ..record.clone()
            };
            return Ok(deletions.write(marked).await?);
        }
        remains.delete(&*tier).await?;
    }
    Ok(deletions.remove(record.key()).await?)
}
