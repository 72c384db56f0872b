//! The random id that tells one bootstrap of a cluster from another. Groups are numbered by their position in the meta log, so
//! two bootstraps use the same numbers for different streams, and their servers must never exchange entries.
//!
//! The first meta leader that finds no id commits one, which also migrates existing clusters. It is stored as a template of the
//! account with the empty name: earlier versions keep that in their snapshots, whereas they would stop at a new kind of entry.

use natterjack_jetstream::meta::{Entry, Registry, TemplateOf};
use natterjack_jsapi::request::Template;

/// Stands for the id of a server that has none yet, or whose version knows none.
pub const UNKNOWN: u64 = 0;

/// The entry that gives a cluster its `id`.
#[must_use]
pub fn entry(id: u64) -> Entry {
    let template = Template {
        name: format!("{id:016x}"),
        ..Template::default()
    };
    let account = String::new();
    Entry::CreateTemplate(Box::new(TemplateOf { account, template }))
}

/// The id in the meta state, or [`UNKNOWN`].
#[must_use]
pub fn of(registry: &Registry) -> u64 {
    let record = registry.templates().find(|record| record.account.is_empty());
    let id = record.and_then(|record| u64::from_str_radix(&record.template.name, 16).ok());
    id.unwrap_or(UNKNOWN)
}

/// Whether servers with these ids are known to belong to different clusters.
#[must_use]
pub const fn conflict(one: u64, other: u64) -> bool {
    one != other && one != UNKNOWN && other != UNKNOWN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_survives_the_log_and_a_snapshot() {
        let mut registry = Registry::default();
        assert_eq!(of(&registry), UNKNOWN);
        registry.apply(3, Entry::decode(&entry(u64::MAX - 1).encode()).unwrap());
        assert_eq!(of(&Registry::decode(&registry.encode()).unwrap()), u64::MAX - 1);
    }

    #[test]
    fn a_server_without_an_id_may_join() {
        assert!(conflict(1, 2));
        assert!(!conflict(1, 1) && !conflict(UNKNOWN, 1) && !conflict(1, UNKNOWN));
    }
}
