//! The cluster id: a random number that distinguishes one bootstrap from another. A group's id is the index of the meta
//! entry that created it, so two bootstraps use the same ids for different streams, and their servers must never
//! exchange entries.
//!
//! A meta leader that finds no cluster id commits one before any other entry, which also migrates existing clusters. It
//! is stored as a template of the account with the empty name.
//! The id is odd if the cluster had streams before, and even otherwise.

use std::io;

use natterjack_jetstream::meta::TemplateOf;
use natterjack_jsapi::request::Template;
use natterjack_raft::member::{Body, LogStorage};
use natterjack_store::{EntryBody, LogIndex, seeded};

use crate::registry::{Entry, Registry};

/// Placeholder for a server that has neither a cluster id nor streams, or whose version has no cluster ids.
pub const UNKNOWN: u64 = 0;
/// Placeholder for a store with streams that predate cluster ids. It cannot belong to a cluster that got its id before
/// its first stream.
const UNMIGRATED: u64 = 1;

/// The entry that gives a cluster its id, if `registry` has none.
pub(crate) fn missing_entry(registry: &Registry, random: u64) -> Option<Entry> {
    of(registry).is_none().then(|| {
        let id = (random.max(2) & !1) | u64::from(*registry != Registry::default());
        let template = Template {
            name: format!("{id:016x}"),
            ..Template::default()
        };
        Entry::CreateTemplate(Box::new(TemplateOf {
            account: String::new(),
            template,
        }))
    })
}

/// The id in the meta state.
pub(crate) fn of(registry: &Registry) -> Option<u64> {
    let record = registry
        .templates()
        .next()
        .filter(|record| record.account.is_empty())?;
    u64::from_str_radix(&record.template.name, 16).ok()
}

/// The cluster id of a store at startup, from its `snapshot` and the `log` after it.
pub(crate) fn stored(snapshot: &Registry, log: &dyn LogStorage) -> io::Result<u64> {
    if let Some(id) = of(snapshot) {
        return Ok(id);
    }
    let records = log.read(LogIndex(0)..LogIndex(u64::MAX), usize::MAX)?.into_iter();
    let entries = records.filter_map(|record| match record.body {
        Body::Entry(EntryBody::Command(bytes)) => Entry::decode(&bytes),
        _ => None,
    });
    Ok(in_entries(entries, snapshot.streams().next().is_some()))
}

/// An id in the log counts once a stream follows it: until then it may not be committed, and there is nothing to protect.
fn in_entries(entries: impl Iterator<Item = Entry>, mut has_streams: bool) -> u64 {
    let mut replayed = Registry::default();
    for entry in entries {
        match (matches!(entry, Entry::Create(_)), of(&replayed)) {
            (true, Some(id)) => return id,
            (true, None) => has_streams = true,
            (false, _) => _ = replayed.apply(0, entry),
        }
    }
    if has_streams { UNMIGRATED } else { UNKNOWN }
}

/// Whether servers with these ids are known to belong to different clusters.
#[must_use]
pub fn conflict(one: u64, other: u64) -> bool {
    match (one.min(other), one.max(other)) {
        _ if seeded::has("cluster-id-ignored") => false,
        (UNKNOWN, _) => false,
        (UNMIGRATED, id) => id % 2 == 0,
        _ => one != other,
    }
}

#[cfg(test)]
mod tests {
    use crate::registry::Assigned;
    use natterjack_jsapi::GoTime;
    use natterjack_jsapi::stream::StreamConfig;

    use super::*;

    fn stream() -> Entry {
        Entry::Create(Box::new(Assigned::new(
            "A",
            GoTime(1),
            StreamConfig::default(),
            &[1],
        )))
    }

    /// The id that `registry` gets, after a round trip through the log and a snapshot.
    fn committed(mut registry: Registry) -> u64 {
        let entry = missing_entry(&registry, u64::MAX).unwrap();
        registry.apply(9, Entry::decode(&entry.encode()).unwrap());
        assert_eq!(missing_entry(&registry, 7), None);
        of(&Registry::decode(&registry.encode()).unwrap()).unwrap()
    }

    #[test]
    fn a_store_from_before_ids_joins_only_a_migrated_cluster() {
        let mut old = Registry::default();
        old.apply(3, stream());
        let (new, migrated) = (committed(Registry::default()), committed(old));
        let store = in_entries([stream()].into_iter(), false);
        assert!(conflict(store, new) && conflict(new, migrated));
        assert!(!conflict(migrated, store) && !conflict(store, store) && !conflict(UNKNOWN, new));
    }

    #[test]
    fn an_id_without_a_snapshot_counts_once_a_stream_follows() {
        let id = missing_entry(&Registry::default(), 42).unwrap();
        assert_eq!(in_entries([id.clone()].into_iter(), false), UNKNOWN);
        assert_eq!(in_entries([id, stream()].into_iter(), false), 42);
    }
}
