//! Stream metadata. This file holds the catalog; the submodules hold the server's side of the cluster's [`MetaGroup`].
//!
//! The catalog is local to one server. It lists the standalone streams and templates, and maps the raft group of each
//! local replica to its id in the store. A change is logged durably before it is applied. Checkpoints of the whole
//! catalog let the store free old journal files. After a crash, the catalog is the last checkpoint plus the log entries
//! after it; replaying an entry that the checkpoint already includes changes nothing.
//!
//! The meta group is replicated. It holds the assignments: which streams the cluster has, their configs, and their
//! peers.

mod advisories;
mod cluster_info;
mod consumer_names;
mod divergence;
mod durables;
mod group;
mod handover;
mod leadership;
mod local_replicas;
mod lost_hubs;
mod node;
mod quorum;
mod remote_consumers;
mod removal;
pub(super) mod requests;
mod restore;
mod tombstones;
mod usage;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_jetstream::meta::{Change, LocalEntry, META_GROUP, Meta};
use natterjack_net::spawn::spawn_critical;
use natterjack_peers::{Peers, Topic};
use natterjack_raft::Solo;
use natterjack_store::{AppendError, EntryBody, LogIndex, Store};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::JetStream;
pub(super) use advisories::{consumer_elected, consumer_quorum_lost, rescued};
pub use cluster_info::{consumer_group_name, peer_infos};
pub(crate) use cluster_info::{consumer_replica_count, consumer_servers};
pub(crate) use divergence::ReplicaDigest;
pub(super) use durables::ChangedConsumers;
pub use group::MetaGroup;
pub(crate) use handover::{Base64Bytes, MissedRequest};
pub(super) use quorum::QuorumLoss;
pub(super) use remote_consumers::send_report;
pub(crate) use requests::{ConsumerRequest, StreamChange, UsageReport};

/// Number of changes after which the catalog is checkpointed.
const CHECKPOINT_CHANGES: u64 = 1_000;
/// Age of the oldest unsaved change at which the catalog is checkpointed.
const CHECKPOINT_AGE: Duration = Duration::from_secs(60);

/// Starts the meta group's local member, its request handlers, and the control plane's background tasks.
async fn start_meta_group(jetstream: Arc<JetStream>, peers: Arc<Peers>) {
    jetstream.remove_orphaned_logs().await;
    let (meta, events) = match MetaGroup::start(&jetstream, peers).await {
        Ok(started) => started,
        Err(error) => {
            tracing::error!("JetStream meta layer is not running: {error}");
            return;
        }
    };
    meta.register_handlers();
    meta.register_restore_handler();
    meta.register_report_handler(Topic::ConsumerReport, |task, from, report| {
        task.on_report(from, report)
    });
    meta.register_report_handler(Topic::GroupSummary, |task, _, summary| {
        task.group.on_summary(summary)
    });
    for (name, task) in natterjack_cluster::tasks(&meta, events) {
        jetstream.track_task(spawn_critical(name, task));
    }
    jetstream.track_task(spawn_critical(
        "The task that records durable consumers",
        durables::run(Arc::downgrade(&meta)),
    ));
    let usage_task = usage::sync_loop(Arc::downgrade(&meta), Arc::downgrade(&jetstream));
    jetstream.track_task(spawn_critical("The task that syncs account usage", usage_task));
    let names_task = consumer_names::sync_loop(Arc::downgrade(&meta));
    jetstream.track_task(spawn_critical("The task that syncs consumer names", names_task));
    let _already_set = jetstream.meta_group.set(meta);
}

impl JetStream {
    /// Starts clustered mode, in which this server runs the replicas that the meta group assigns to it.
    ///
    /// # Errors
    /// A message for the log.
    pub(super) fn join_cluster(self: &Arc<Self>) -> Result<(), String> {
        let cluster = self.host.broker.cluster.get();
        if cluster.is_none_or(|cluster| cluster.options.routes.is_empty()) && !self.host.broker.extends_hub()
        {
            return Err(
                "JetStream cluster requires configured routes or solicited leafnode for the system account"
                    .into(),
            );
        }
        self.find_standalone_streams()?;
        let peers = self.host.peers().ok_or("the other servers cannot be reached")?;
        tracing::info!("Creating JetStream metadata controller");
        self.track_task(tokio::spawn(start_meta_group(
            Arc::clone(self),
            Arc::clone(peers),
        )));
        Ok(())
    }
}

/// The catalog and its log.
#[derive(Debug)]
pub(super) struct CatalogLog {
    log: Solo,
    state: Mutex<CatalogState>,
}

#[derive(Debug)]
struct CatalogState {
    catalog: Meta,
    /// Changes that were proposed but are not durable yet.
    in_flight: BTreeSet<LogIndex>,
    /// The highest index that was applied or has failed.
    last_completed: LogIndex,
    /// Number of changes since the last checkpoint. `unsaved_since` is the time of the first.
    unsaved_changes: u64,
    unsaved_since: Option<Instant>,
}

impl CatalogState {
    /// The index up to which every change was applied or has failed. Some later changes may be applied too, which is
    /// safe because replaying them changes nothing.
    fn completed_index(&self) -> LogIndex {
        let first = self.in_flight.first();
        first.map_or(self.last_completed, |index| LogIndex(index.0 - 1))
    }

    fn complete(&mut self, index: LogIndex) {
        self.in_flight.remove(&index);
        self.last_completed = self.last_completed.max(index);
        self.unsaved_changes += 1;
        self.unsaved_since.get_or_insert_with(Instant::now);
    }

    fn is_checkpoint_due(&self, pins_journal: bool) -> bool {
        let is_old = self
            .unsaved_since
            .is_some_and(|since| since.elapsed() >= CHECKPOINT_AGE);
        self.unsaved_changes >= CHECKPOINT_CHANGES || is_old || (pins_journal && self.unsaved_changes > 0)
    }
}

impl CatalogLog {
    /// Reads the catalog from its checkpoint and log.
    ///
    /// # Errors
    /// An I/O error of the store.
    pub(super) fn open(store: &Store) -> std::io::Result<Self> {
        let mut log = store.group(META_GROUP)?;
        let checkpoint = log.checkpoint();
        let mut catalog = checkpoint
            .and_then(|(_, bytes)| Meta::decode(bytes))
            .unwrap_or_default();
        let (mut unsaved_changes, last_completed) = (0, log.last_index());
        for entry in log.replay() {
            unsaved_changes += 1;
            if let EntryBody::Command(bytes) = &entry.body
                && let Some(entry) = LocalEntry::decode(bytes)
            {
                catalog.apply_entry(entry);
            }
        }
        Ok(Self {
            log: Solo::durable(log),
            state: Mutex::new(CatalogState {
                catalog,
                in_flight: BTreeSet::new(),
                last_completed,
                unsaved_changes,
                unsaved_since: (unsaved_changes > 0).then(Instant::now),
            }),
        })
    }

    /// The store id for the next stream.
    pub(super) fn next_group(&self) -> u32 {
        self.read(Meta::next_group).0
    }

    /// Calls `reader` with the catalog locked.
    pub(super) fn read<T>(&self, reader: impl FnOnce(&Meta) -> T) -> T {
        reader(&self.state.lock().catalog)
    }

    /// Applies a change without logging it. Only for changes that every restart repeats.
    pub(super) fn apply_unlogged(&self, change: Change) {
        self.state.lock().catalog.apply(change);
    }

    /// Logs and applies a change, and blocks the thread until it is durable. For use at start-up.
    pub(super) fn change_blocking(&self, change: impl Into<LocalEntry>) -> Result<(), String> {
        let change = change.into();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let done = Box::new(move |result: Result<(), AppendError>| drop(sender.send(result)));
        let proposed = self.log.propose(EntryBody::Command(change.encode()), false, done);
        let index = proposed.map_err(|e| e.to_string())?;
        let outcome = receiver.recv();
        let mut state = self.state.lock();
        state.complete(index);
        outcome.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        state.catalog.apply_entry(change);
        Ok(())
    }

    /// Logs a change, and applies it once it is durable.
    pub(super) async fn change(&self, change: LocalEntry) -> Result<(), String> {
        let (sender, receiver) = oneshot::channel();
        let body = EntryBody::Command(change.encode());
        let done = Box::new(move |result: Result<(), AppendError>| {
            let _receiver_dropped = sender.send(result.map_err(|e| e.to_string()));
        });
        let index = {
            let mut state = self.state.lock();
            let index = self.log.propose(body, false, done).map_err(|e| e.to_string())?;
            state.in_flight.insert(index);
            index
        };
        let outcome = receiver.await;
        let mut state = self.state.lock();
        state.complete(index);
        outcome.map_err(|e| e.to_string())??;
        state.catalog.apply_entry(change);
        if state.is_checkpoint_due(false) {
            self.write_checkpoint(&mut state);
        }
        Ok(())
    }

    /// Writes a checkpoint if the catalog has changed since the last one.
    pub(super) fn save(&self) {
        let mut state = self.state.lock();
        if state.unsaved_changes > 0 {
            self.write_checkpoint(&mut state);
        }
    }

    /// Writes a checkpoint if the changes are many or old, or keep a journal file from being freed.
    pub(super) fn save_if_due(&self) {
        let mut state = self.state.lock();
        if state.is_checkpoint_due(self.log.is_pinning()) {
            self.write_checkpoint(&mut state);
        }
    }

    fn write_checkpoint(&self, state: &mut CatalogState) {
        self.log.save(state.completed_index(), &state.catalog.encode());
        (state.unsaved_changes, state.unsaved_since) = (0, None);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use natterjack_jetstream::meta::Assignment;
    use natterjack_store::disk::sim::SimDisk;
    use natterjack_store::{GroupId, StoreOptions};

    use super::*;

    fn open(disk: &SimDisk) -> (Store, CatalogLog) {
        let disk = Arc::new(disk.clone());
        let store = Store::open(disk, std::path::Path::new("/s"), &StoreOptions::default()).unwrap();
        let log = CatalogLog::open(&store).unwrap();
        (store, log)
    }

    fn create(group: u32) -> Change {
        Change::Create(Box::new(Assignment {
            account: "$G".into(),
            group: GroupId(group),
            created: natterjack_jsapi::GoTime(1),
            config: natterjack_jsapi::stream::StreamConfig::default(),
            template: String::new(),
        }))
    }

    #[tokio::test]
    async fn a_checkpoint_with_changes_in_flight_loses_none() {
        let disk = SimDisk::default();
        let (store, log) = open(&disk);
        for group in [2, 3] {
            log.change(create(group).into()).await.unwrap();
        }
        {
            let mut state = log.state.lock();
            // Simulate that the second change completed before the first.
            state.in_flight.insert(LogIndex(1));
            assert_eq!(state.completed_index(), LogIndex(0));
            state.catalog.apply(Change::Delete(GroupId(2)));
            log.write_checkpoint(&mut state);
            assert!(!state.is_checkpoint_due(true));
        }
        store.shutdown();
        let (store, log) = open(&disk);
        let groups: Vec<u32> = log.read(|catalog| catalog.streams().map(|s| s.group.0).collect());
        assert_eq!((groups, log.next_group()), (vec![2, 3], 4));
        store.shutdown();
    }

    #[test]
    fn a_checkpoint_is_due_when_the_catalog_pins_the_journal() {
        let disk = SimDisk::default();
        let (store, log) = open(&disk);
        let mut state = log.state.lock();
        assert!(!state.is_checkpoint_due(true));
        state.complete(LogIndex(1));
        assert!(state.is_checkpoint_due(true) && !state.is_checkpoint_due(false));
        state.unsaved_changes = CHECKPOINT_CHANGES;
        assert!(state.is_checkpoint_due(false));
        store.shutdown();
    }
}
