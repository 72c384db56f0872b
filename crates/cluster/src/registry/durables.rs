//! Records the configurations of the durable consumers of R1 streams, so that they survive the loss of the replica's
//! disk.
//!
//! Entries and snapshots store them as a consumer tombstone of group 0, which no stream has.
//! The tombstone's text is the real group id, then one line per consumer: the name and, unless it was
//! deleted, a space and the JSON.

use std::collections::BTreeMap;

use natterjack_jetstream::codec::{put, put_bytes};

use super::{Applied, Entry, Registry};

const NO_GROUP: u64 = 0;
/// A name that no consumer can have. Its record precedes a recreation, and so tells the new replicas of it in a form that
/// every version keeps. The first leader removes it, like the record of any consumer that the stream lacks.
const RECREATED: &str = "*";
/// Another such name. Its record precedes each promotion and stays, so that a replica which has missed one finds out.
const PROMOTED: &str = "*promoted";
/// The placeholder configuration of both records. It must not parse as a consumer's, or the leader would create that
/// consumer. An empty string would parse.
const NO_CONFIG: &str = "recreated";

/// Configurations by name, each with the index of the entry that recorded it.
pub(super) type Recorded = BTreeMap<String, (u64, String)>;

pub(super) fn as_tombstone(group: u64, changes: &[(String, Option<String>)]) -> Entry {
    let mut text = group.to_string();
    for (name, config) in changes {
        text.extend(["\n", name]);
        text.extend(config.iter().flat_map(|config| [" ", config]));
    }
    Entry::AddTombstone {
        group: NO_GROUP,
        consumer: text,
    }
}

/// Decodes a stored tombstone, which is either a real one or an [`Entry::Durables`].
pub(super) fn entry(group: u64, text: String) -> Option<Entry> {
    if group != NO_GROUP {
        return Some(Entry::AddTombstone {
            group,
            consumer: text,
        });
    }
    let change = |line: &str| match line.split_once(' ') {
        Some((name, config)) => (name.to_owned(), Some(config.to_owned())),
        None => (line.to_owned(), None),
    };
    let mut lines = text.split('\n');
    Some(Entry::Durables {
        group: lines.next()?.parse().ok()?,
        changes: lines.map(change).collect(),
    })
}

/// The changes to record before a replica is promoted, see [`Registry::promoted_epoch`].
pub(crate) fn before_promotion() -> Vec<(String, Option<String>)> {
    vec![(PROMOTED.to_owned(), Some(NO_CONFIG.to_owned()))]
}

impl Entry {
    /// The entry to commit before the stream of `group` is recreated, see [`Registry::is_recreated`].
    pub(crate) fn before_recreation(group: u64) -> Self {
        Self::Durables {
            group,
            changes: vec![(RECREATED.to_owned(), Some(NO_CONFIG.to_owned()))],
        }
    }
}

impl Registry {
    fn recorded_at(&self, group: u64, name: &str) -> Option<u64> {
        Some(self.durables.get(&group)?.get(name)?.0)
    }

    /// Whether `group` replaces one that has lost all replicas. It may stop being true once the group has a leader.
    pub(crate) fn is_recreated(&self, group: u64) -> bool {
        self.recorded_at(group, RECREATED)
            .is_some_and(|index| index < group)
    }

    /// The lowest epoch that the latest promotion in `group` can have begun, or 0 if there was none.
    pub(crate) fn promoted_epoch(&self, group: u64) -> u64 {
        let index = self.recorded_at(group, PROMOTED);
        index.filter(|index| *index > group).unwrap_or(0)
    }

    /// Recorded consumers of a stream by name, with entry index and JSON. An index below `group` is from before a recreation.
    pub fn durables(&self, group: u64) -> impl Iterator<Item = (&String, &(u64, String))> {
        let recorded = self.durables.get(&group).into_iter().flatten();
        recorded.filter(|(name, _)| *name != PROMOTED)
    }

    pub(super) fn record_durables(
        &mut self,
        index: u64,
        group: u64,
        changes: Vec<(String, Option<String>)>,
    ) -> Applied {
        if !self.streams.contains_key(&group) {
            return Applied::Void;
        }
        let recorded = self.durables.entry(group).or_default();
        for (name, config) in changes {
            match config {
                Some(config) => recorded.insert(name, (index, config)),
                None => recorded.remove(&name),
            };
        }
        if recorded.is_empty() {
            self.durables.remove(&group);
        }
        Applied::Done
    }

    pub(super) fn put_durables(&self, out: &mut Vec<u8>) {
        for (group, recorded) in &self.durables {
            for (name, (index, config)) in recorded {
                put(out, NO_GROUP);
                put(out, *index);
                put_bytes(out, format!("{group}\n{name} {config}").as_bytes());
            }
        }
    }
}
