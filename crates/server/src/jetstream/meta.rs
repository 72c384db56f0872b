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
mod comparing;
mod consumer_names;
mod doomed;
mod durables;
mod group;
mod handover;
mod held;
mod hubs;
mod infos;
mod leading;
mod node;
mod quorum;
mod removal;
pub(super) mod requests;
mod restoring;
mod serving;
mod usage;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_jetstream::meta::{Change, LocalEntry, META_GROUP, Meta};
use natterjack_raft::Solo;
use natterjack_store::{AppendError, EntryBody, LogIndex, Store};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::JetStream;
use crate::peers::{Peers, Topic};
use crate::spawn::vital;
pub(super) use advisories::{consumer_elected, consumer_quorum_lost, rescued};
pub(crate) use comparing::Content;
pub(super) use durables::ChangedConsumers;
pub(crate) use group::MetaGroup;
pub(crate) use handover::{Encoded, MissedRequest};
pub(crate) use infos::{consumer_group_name, replicas};
pub(super) use infos::{consumer_servers, copies};
pub(super) use quorum::Stranded;
pub(crate) use requests::{Changed, ConsumerRequest, Uses};
pub(super) use serving::report;

/// Number of changes after which the catalog is checkpointed.
const CHANGES_MAX: u64 = 1_000;
/// Age of the oldest unsaved change at which the catalog is checkpointed.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Starts the meta group's local member, its request handlers, and the control plane's background tasks.
async fn take_part(jetstream: Arc<JetStream>, peers: Arc<Peers>) {
    jetstream.remove_orphaned_logs().await;
    let (group, events) = match MetaGroup::start(&jetstream, peers).await {
        Ok(started) => started,
        Err(error) => {
            tracing::error!("JetStream meta layer is not running: {error}");
            return;
        }
    };
    group.listen();
    group.take_archives();
    group.take_reports(Topic::Served, |task, from, report| task.take_report(from, report));
    group.take_reports(Topic::Summary, |task, _, summary| task.group.on_summary(summary));
    for (name, task) in natterjack_cluster::tasks(&group, events) {
        jetstream.keep_task(vital(name, task));
    }
    jetstream.keep_task(vital(
        "The task that records durable consumers",
        durables::run(Arc::downgrade(&group)),
    ));
    let sharing = usage::share(Arc::downgrade(&group), Arc::downgrade(&jetstream));
    jetstream.keep_task(vital("The task that syncs account usage", sharing));
    let naming = consumer_names::share(Arc::downgrade(&group));
    jetstream.keep_task(vital("The task that syncs consumer names", naming));
    let _first = jetstream.group.set(group);
}

impl JetStream {
    /// Starts clustered mode, in which this server runs the replicas that the meta group assigns to it.
    ///
    /// # Errors
    /// A message for the log.
    pub(super) fn join(self: &Arc<Self>) -> Result<(), String> {
        let cluster = self.host.cluster();
        if cluster.is_none_or(|cluster| cluster.options.routes.is_empty()) && !self.host.extends_hub() {
            return Err(
                "JetStream cluster requires configured routes or solicited leafnode for the system account"
                    .into(),
            );
        }
        self.find_own()?;
        let peers = self.host.peers().ok_or("the other servers cannot be reached")?;
        tracing::info!("Creating JetStream metadata controller");
        self.keep_task(tokio::spawn(take_part(Arc::clone(self), Arc::clone(peers))));
        Ok(())
    }
}

/// The catalog and its log.
#[derive(Debug)]
pub(super) struct MetaLog {
    log: Solo,
    list: Mutex<List>,
}

#[derive(Debug)]
struct List {
    meta: Meta,
    /// Changes that were proposed but are not durable yet.
    flying: BTreeSet<LogIndex>,
    /// The highest index that was applied or has failed.
    last: LogIndex,
    /// Number of changes since the last checkpoint. `unsaved_since` is the time of the first.
    changes: u64,
    since: Option<Instant>,
}

impl List {
    /// The index up to which every change was applied or has failed. Some later changes may be applied too, which is
    /// safe because replaying them changes nothing.
    fn settled(&self) -> LogIndex {
        let first = self.flying.first();
        first.map_or(self.last, |index| LogIndex(index.0 - 1))
    }

    fn land(&mut self, index: LogIndex) {
        self.flying.remove(&index);
        self.last = self.last.max(index);
        self.changes += 1;
        self.since.get_or_insert_with(Instant::now);
    }

    fn is_due(&self, pinned: bool) -> bool {
        let old = self.since.is_some_and(|since| since.elapsed() >= AGE_MAX);
        self.changes >= CHANGES_MAX || old || (pinned && self.changes > 0)
    }
}

impl MetaLog {
    /// Reads the catalog from its checkpoint and log.
    ///
    /// # Errors
    /// An I/O error of the store.
    pub(super) fn open(store: &Store) -> std::io::Result<Self> {
        let mut log = store.group(META_GROUP)?;
        let checkpoint = log.checkpoint();
        let mut meta = checkpoint
            .and_then(|(_, state)| Meta::decode(state))
            .unwrap_or_default();
        let (mut changes, last) = (0, log.last_index());
        for entry in log.replay() {
            changes += 1;
            if let EntryBody::Command(bytes) = &entry.body
                && let Some(entry) = LocalEntry::decode(bytes)
            {
                meta.apply_entry(entry);
            }
        }
        Ok(Self {
            log: Solo::durable(log),
            list: Mutex::new(List {
                meta,
                flying: BTreeSet::new(),
                last,
                changes,
                since: (changes > 0).then(Instant::now),
            }),
        })
    }

    /// The store id for the next stream.
    pub(super) fn next_group(&self) -> u32 {
        self.read(Meta::next_group).0
    }

    /// Calls `reader` with the catalog locked.
    pub(super) fn read<T>(&self, look: impl FnOnce(&Meta) -> T) -> T {
        look(&self.list.lock().meta)
    }

    /// Applies a change without logging it. Only for changes that every restart repeats.
    pub(super) fn forget(&self, change: Change) {
        self.list.lock().meta.apply(change);
    }

    /// Logs and applies a change, and blocks the thread until it is durable. For use at start-up.
    pub(super) fn change_at_start(&self, change: impl Into<LocalEntry>) -> Result<(), String> {
        let change = change.into();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let done = Box::new(move |result: Result<(), AppendError>| drop(sender.send(result)));
        let proposed = self.log.propose(EntryBody::Command(change.encode()), false, done);
        let index = proposed.map_err(|e| e.to_string())?;
        let outcome = receiver.recv();
        let mut list = self.list.lock();
        list.land(index);
        outcome.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        list.meta.apply_entry(change);
        Ok(())
    }

    /// Logs a change, and applies it once it is durable.
    pub(super) async fn change(&self, change: LocalEntry) -> Result<(), String> {
        let (sender, receiver) = oneshot::channel();
        let body = EntryBody::Command(change.encode());
        let done = Box::new(move |result: Result<(), AppendError>| {
            let _gone = sender.send(result.map_err(|e| e.to_string()));
        });
        let index = {
            let mut list = self.list.lock();
            let index = self.log.propose(body, false, done).map_err(|e| e.to_string())?;
            list.flying.insert(index);
            index
        };
        let outcome = receiver.await;
        let mut list = self.list.lock();
        list.land(index);
        outcome.map_err(|e| e.to_string())??;
        list.meta.apply_entry(change);
        if list.is_due(false) {
            self.write_down(&mut list);
        }
        Ok(())
    }

    /// Writes a checkpoint if the catalog has changed since the last one.
    pub(super) fn save(&self) {
        let mut list = self.list.lock();
        if list.changes > 0 {
            self.write_down(&mut list);
        }
    }

    /// Writes a checkpoint if the changes are many or old, or keep a journal file from being freed.
    pub(super) fn save_if_due(&self) {
        let mut list = self.list.lock();
        if list.is_due(self.log.is_pinning()) {
            self.write_down(&mut list);
        }
    }

    fn write_down(&self, list: &mut List) {
        self.log.save(list.settled(), &list.meta.encode());
        (list.changes, list.since) = (0, None);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use natterjack_jetstream::meta::Assignment;
    use natterjack_store::disk::sim::SimDisk;
    use natterjack_store::{GroupId, StoreOptions};

    use super::*;

    fn open(disk: &SimDisk) -> (Store, MetaLog) {
        let disk = Arc::new(disk.clone());
        let store = Store::open(disk, std::path::Path::new("/s"), &StoreOptions::default()).unwrap();
        let log = MetaLog::open(&store).unwrap();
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
    async fn a_list_saved_amid_changes_has_all_of_them_in_the_end() {
        let disk = SimDisk::default();
        let (store, log) = open(&disk);
        for group in [2, 3] {
            log.change(create(group).into()).await.unwrap();
        }
        {
            let mut list = log.list.lock();
            // Simulate that the second change completed before the first.
            list.flying.insert(LogIndex(1));
            assert_eq!(list.settled(), LogIndex(0));
            list.meta.apply(Change::Delete(GroupId(2)));
            log.write_down(&mut list);
            assert!(!list.is_due(true));
        }
        store.shutdown();
        let (store, log) = open(&disk);
        let groups: Vec<u32> = log.read(|meta| meta.streams().map(|s| s.group.0).collect());
        assert_eq!((groups, log.next_group()), (vec![2, 3], 4));
        store.shutdown();
    }

    #[test]
    fn list_is_saved_when_it_pins_the_journal() {
        let disk = SimDisk::default();
        let (store, log) = open(&disk);
        let mut list = log.list.lock();
        assert!(!list.is_due(true));
        list.land(LogIndex(1));
        assert!(list.is_due(true) && !list.is_due(false));
        list.changes = CHANGES_MAX;
        assert!(list.is_due(false));
        store.shutdown();
    }
}
