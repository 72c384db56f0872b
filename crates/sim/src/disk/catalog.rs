//! The groups and imported streams that a server stores. The server's real catalog is not simulated; this one is
//! durable immediately.

use std::collections::BTreeMap;
use std::io;

use natterjack_cluster::driver::{is_stream, stream_of};
use natterjack_cluster::meta::META;
use natterjack_jetstream::meta::Assignment;
use natterjack_jetstream::{Now, Silent, StreamGroup};
use natterjack_jsapi::GoTime;
use natterjack_raft::member::Position;
use natterjack_store::{
    BatchBuilder, Committed, EntryBody, GroupId, LogIndex, NewRecord, Seq, Store, StreamOptions,
};

use super::ServerDisk;
use crate::streams::{ACCOUNT, Spec, names};
use crate::variant::Variant;

#[derive(Debug, Clone, Default)]
pub(super) struct Catalog {
    /// The store's local id for each group, with the id and creation time of its stream.
    groups: BTreeMap<u64, (GroupId, u64, GoTime)>,
    /// The last synced entry of each group.
    durable: BTreeMap<u64, Position>,
    /// Streams that wait for their import, with their last sequence.
    imports: Vec<(Assignment, u64)>,
    removed: Vec<GroupId>,
    count: u32,
}

impl Catalog {
    /// Releases the journal entries of removed groups, which would otherwise pin its files forever.
    pub(super) fn release_removed(&self, store: &Store) {
        self.removed.iter().for_each(|id| store.remove_group(*id));
    }
}

impl ServerDisk {
    pub(crate) fn stream_options(&self) -> StreamOptions {
        // A journal file is linked only into a segment of at least half its size.
        let kib = if self.variant == Variant::Linked { 64 } else { 16 };
        StreamOptions {
            segment_bytes: kib * 1024,
            ..StreamOptions::default()
        }
    }

    /// Whether this disk has the log of a replica or consumer of `stream`.
    pub(crate) fn has_logs_of(&self, stream: u64) -> bool {
        self.state
            .lock()
            .catalog
            .groups
            .values()
            .any(|(_, of, _)| *of == stream)
    }

    /// Groups of streams with a replica.
    pub(crate) fn replicas(&self) -> Vec<u64> {
        self.state
            .lock()
            .catalog
            .groups
            .keys()
            .copied()
            .filter(|group| is_stream(*group))
            .collect()
    }

    /// The consumer groups of `stream` that have a log on this disk.
    pub(crate) fn consumer_logs(&self, stream: u64) -> Vec<u64> {
        self.state
            .lock()
            .catalog
            .groups
            .keys()
            .copied()
            .filter(|group| stream_of(*group) == Some(stream))
            .collect()
    }

    pub(crate) fn lookup(&self, group: u64) -> Option<(GroupId, u64, GoTime)> {
        self.state.lock().catalog.groups.get(&group).copied()
    }

    pub(crate) fn next_id(&self) -> GroupId {
        let catalog = &mut self.state.lock().catalog;
        catalog.count += 1;
        GroupId(catalog.count)
    }

    pub(crate) fn record(&self, group: u64, local: GroupId, stream: u64, created: GoTime) {
        self.state
            .lock()
            .catalog
            .groups
            .insert(group, (local, stream, created));
    }

    /// Removes a group, and those of its consumers.
    pub(crate) fn remove(&self, group: u64) {
        self.consumer_logs(group)
            .into_iter()
            .for_each(|log| self.remove(log));
        let mut state = self.state.lock();
        let Some((local, ..)) = state.catalog.groups.remove(&group) else {
            return;
        };
        state.catalog.durable.remove(&group);
        state.catalog.imports.retain(|(import, _)| import.group != local);
        state.catalog.removed.push(local);
        let store = state.store.clone();
        drop(state);
        store.inspect(|store| store.remove_group(local));
    }

    pub(crate) fn durable(&self, group: u64) -> Option<Position> {
        self.state.lock().catalog.durable.get(&group).copied()
    }

    pub(crate) fn set_durable(&self, group: u64, at: Option<Position>) {
        let catalog = &mut self.state.lock().catalog;
        if let Some(at) = at.filter(|_| group == META || catalog.groups.contains_key(&group)) {
            catalog.durable.insert(group, at);
        }
    }

    pub(crate) fn imports(&self) -> Vec<(Assignment, u64)> {
        self.state.lock().catalog.imports.clone()
    }

    pub(crate) fn finish_import(&self, local: GroupId) {
        self.state
            .lock()
            .catalog
            .imports
            .retain(|(import, _)| import.group != local);
    }

    /// Writes a stream with these messages into the store of a stopped server, as `natterjack import` does.
    pub(crate) fn import(&self, spec: &Spec, ids: &[String], now: Now) -> io::Result<()> {
        let (store, local, config, created) = (self.store()?, self.next_id(), spec.config(), GoTime(1));
        let (_log, messages) = store.create_stream(local, &self.stream_options())?;
        let mut group = StreamGroup::new(config.clone(), created, messages, names(&config));
        let (mut batch, subject, index) = (BatchBuilder::default(), format!("s{}.old", spec.id), LogIndex(1));
        for (seq, id) in (1..).zip(ids) {
            batch.push(&NewRecord {
                seq: Seq(seq),
                ts_ns: 1,
                subject: subject.as_bytes(),
                payload: id.as_bytes(),
                ..NewRecord::default()
            });
        }
        group.replay(
            &Committed {
                index,
                body: EntryBody::Messages(batch.finish()),
            },
            now,
            &mut Silent,
        );
        let state = group.checkpoint();
        group.store().checkpoint(index, state.into());
        store.flush();
        self.kill();
        let stream = Assignment {
            account: ACCOUNT.into(),
            group: local,
            created,
            config,
            template: String::new(),
        };
        self.state.lock().catalog.imports.push((stream, ids.len() as u64));
        Ok(())
    }
}
