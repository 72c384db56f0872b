//! The existing stream configs and limits that a new config is validated against. They are indexed, so that validation
//! does not slow down with thousands of streams.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use natterjack_broker::preempt;
use natterjack_jetstream::Environment;
use natterjack_jetstream::stream::{Context, Streams};
use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_jsapi::extensions::tier::{StreamPolicy, TierSettings};
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_subject::sublist::{MatchSet, Sublist, Subscriber};
use parking_lot::Mutex;

use super::JsAccount;

/// One of a stream's subjects.
#[derive(Debug, Clone)]
struct StreamSubject {
    group: u64,
    /// Position in the stream's subject list.
    index: usize,
    subject: Box<[u8]>,
    /// The name of the stream, if it answers publishers.
    acknowledged_by: Option<Arc<str>>,
}

impl Subscriber for StreamSubject {
    type Id = (u64, usize);

    fn id(&self) -> Self::Id {
        (self.group, self.index)
    }

    fn subject(&self) -> &[u8] {
        &self.subject
    }

    fn queue(&self) -> Option<&[u8]> {
        None
    }
}

fn subjects(group: u64, config: &StreamConfig) -> impl Iterator<Item = StreamSubject> {
    let name: Option<Arc<str>> =
        (!config.no_ack && !is_incoming(config)).then(|| config.name.as_str().into());
    config
        .subjects
        .iter()
        .enumerate()
        .map(move |(index, subject)| StreamSubject {
            group,
            index,
            subject: subject.as_bytes().into(),
            acknowledged_by: name.clone(),
        })
}

/// A stream's group and config.
type Entry = (u64, Arc<StreamConfig>);

/// A change of a stream's config that the trie has yet to follow.
#[derive(Debug)]
struct Change {
    indexed: Option<Entry>,
    current: Option<Entry>,
}

/// The subjects of all streams. Only a lookup updates the trie, since that can take long, and configs are
/// recorded under locks that other accounts need.
#[derive(Debug)]
struct Subjects {
    trie: preempt::RwLock<Sublist<StreamSubject>>,
    /// By stream name.
    changes: Mutex<HashMap<String, Change>>,
}

impl Default for Subjects {
    fn default() -> Self {
        Self {
            trie: preempt::RwLock::new(Sublist::with_cache(false)),
            changes: Mutex::default(),
        }
    }
}

impl Subjects {
    fn record(&self, name: &str, before: Option<Entry>, current: Option<Entry>) {
        let mut changes = self.changes.lock();
        let indexed = changes.remove(name).map_or(before, |change| change.indexed);
        if indexed.is_some() || current.is_some() {
            changes.insert(name.to_owned(), Change { indexed, current });
        }
    }

    fn apply_changes(&self, trie: &mut Sublist<StreamSubject>) {
        let changes = std::mem::take(&mut *self.changes.lock());
        for (group, config) in changes.values().filter_map(|change| change.indexed.as_ref()) {
            for entry in subjects(*group, config) {
                trie.remove(&entry);
            }
        }
        for (group, config) in changes.values().filter_map(|change| change.current.as_ref()) {
            for entry in subjects(*group, config) {
                // Old configs may have invalid subjects. Those overlap with nothing.
                let _invalid = trie.insert(entry);
            }
        }
    }

    fn acknowledging_stream(&self, subject: &[u8]) -> Option<Arc<str>> {
        let has_changes = !self.changes.lock().is_empty();
        if has_changes {
            self.apply_changes(&mut self.trie.write());
        }
        let mut found = MatchSet::default();
        self.trie.read().match_into(subject, &mut found);
        found.plain.into_iter().find_map(|entry| entry.acknowledged_by)
    }

    /// Whether one of `wanted` overlaps with a subject of a stream whose group is not `except`.
    fn overlaps(&self, wanted: &[String], except: Option<u64>) -> bool {
        let mut trie = self.trie.write();
        self.apply_changes(&mut trie);
        wanted.iter().any(|subject| {
            let mut found = false;
            trie.overlapping(subject.as_bytes(), &mut |entry| {
                found |= Some(entry.group) != except
            });
            found
        })
    }
}

/// The stream configs of an account, indexed by name and by subject, and the storage that they reserve. A clone is
/// cheap, and serves to validate without holding a lock.
#[derive(Debug, Default, Clone)]
pub(crate) struct ConfigIndex {
    streams: Arc<HashMap<String, Entry>>,
    /// Shared with clones, which therefore see later changes of subjects.
    subjects: Arc<Subjects>,
    /// Bytes reserved through `max_bytes`: by file streams, then by memory streams.
    reserved: [i128; 2],
}

impl ConfigIndex {
    /// Inserts or replaces a stream's config.
    pub(crate) fn insert(&mut self, group: u64, config: Arc<StreamConfig>) {
        self.reserved[storage_index(config.storage)] += i128::from(config.max_bytes.max(0));
        let (name, entry) = (config.name.clone(), (group, config));
        let before = Arc::make_mut(&mut self.streams).insert(name.clone(), entry.clone());
        self.on_replaced(&name, before, Some(entry));
    }

    pub(crate) fn remove(&mut self, name: &str) {
        let before = Arc::make_mut(&mut self.streams).remove(name);
        self.on_replaced(name, before, None);
    }

    fn on_replaced(&mut self, name: &str, before: Option<Entry>, current: Option<Entry>) {
        if let Some((_, config)) = &before {
            self.reserved[storage_index(config.storage)] -= i128::from(config.max_bytes.max(0));
        }
        self.subjects.record(name, before, current);
    }

    /// The `max_bytes` of all streams with this storage type, other than the stream `except`. Tiered streams reserve less.
    pub(super) fn reserved(&self, storage: Storage, except: &str) -> i128 {
        let excluded = self
            .streams
            .get(except)
            .filter(|(_, excluded)| excluded.storage == storage);
        self.reserved[storage_index(storage)]
            - excluded.map_or(0, |(_, excluded)| i128::from(excluded.max_bytes.max(0)))
    }
}

impl JsAccount {
    /// The name of the stream that captures `subject` and answers its publishers.
    pub(crate) fn acknowledging_stream(&self, subject: &[u8]) -> Option<Arc<str>> {
        let index = if self.jetstream.is_clustered() {
            &self.assigned_configs
        } else {
            &self.local_configs
        };
        let subjects = Arc::clone(&index.read().subjects);
        subjects
            .acknowledging_stream(subject)
            .filter(|_| self.is_enabled())
    }
}

fn storage_index(storage: Storage) -> usize {
    usize::from(storage == Storage::Memory)
}

impl Streams for ConfigIndex {
    fn config(&self, name: &str) -> Option<&StreamConfig> {
        self.streams.get(name).map(|(_, config)| &**config)
    }

    fn overlaps(&self, subjects: &[String], except: &str) -> bool {
        let except = self.streams.get(except).map(|(group, _)| *group);
        self.subjects.overlaps(subjects, except)
    }

    fn all(&self) -> Vec<&StreamConfig> {
        self.streams.values().map(|(_, config)| &**config).collect()
    }
}

/// A view of an account's stream configs and limits.
#[derive(Debug)]
pub(crate) struct Configs {
    pub(crate) index: Box<ConfigIndex>,
    /// Whether JetStream is enabled; otherwise its streams are hidden.
    pub(super) is_enabled: bool,
    pub(crate) environment: Arc<Environment>,
    pub(super) account: Arc<str>,
    pub(super) policies: Vec<StreamPolicy>,
}

impl Streams for Configs {
    fn config(&self, name: &str) -> Option<&StreamConfig> {
        self.index.config(name).filter(|_| self.is_enabled)
    }

    fn overlaps(&self, subjects: &[String], except: &str) -> bool {
        self.is_enabled && self.index.overlaps(subjects, except)
    }

    fn all(&self) -> Vec<&StreamConfig> {
        if self.is_enabled {
            self.index.all()
        } else {
            Vec::new()
        }
    }

    fn tier_settings(&self, config: &StreamConfig) -> TierSettings {
        TierSettings::effective(config, &self.account, &self.policies, &TierSettings::default())
    }
}

impl Configs {
    /// The visible streams.
    pub(crate) fn streams(&self) -> &dyn Streams {
        self
    }

    /// `config`, with what the stream reserves as its `max_bytes`.
    pub(crate) fn reserving<'a>(&self, config: &'a StreamConfig) -> Cow<'a, StreamConfig> {
        let (mut reserving, reserved) = (Cow::Borrowed(config), self.reserved_bytes(config));
        if reserved != config.max_bytes {
            reserving.to_mut().max_bytes = reserved;
        }
        reserving
    }

    pub(crate) fn get(&self, name: &str) -> Option<&StreamConfig> {
        self.streams().config(name)
    }

    /// The context for validating a config.
    pub(crate) fn context(&self, pedantic: bool) -> Context<'_> {
        Context {
            environment: &self.environment,
            streams: self.streams(),
            pedantic,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(name: &str, subjects: &[&str], max_bytes: i64) -> Arc<StreamConfig> {
        Arc::new(StreamConfig {
            name: name.into(),
            subjects: subjects.iter().map(|s| (*s).to_owned()).collect(),
            max_bytes,
            ..StreamConfig::default()
        })
    }

    #[test]
    fn the_index_tracks_inserts_updates_and_removals() {
        let mut index = ConfigIndex::default();
        let overlaps =
            |index: &ConfigIndex, subject: &str, except| index.overlaps(&[subject.to_owned()], except);
        index.insert(2, config("A", &["a.>", "b"], 100));
        index.insert(3, config("B", &["c.*"], -1));
        assert!(overlaps(&index, "*.x", "") && overlaps(&index, "*.x", "A"));
        assert!(overlaps(&index, "b", "B") && !overlaps(&index, "b", "A"));
        assert!(!overlaps(&index, "c.d.e", ""));
        assert_eq!(index.reserved(Storage::File, ""), 100);
        assert_eq!(index.reserved(Storage::File, "A"), 0);
        index.insert(2, config("A", &["b"], 7));
        assert!(!overlaps(&index, "a.x", ""));
        assert_eq!(index.reserved(Storage::File, "B"), 7);
        index.remove("A");
        index.remove("A");
        assert!(!overlaps(&index, "b", "") && index.config("A").is_none());
        assert_eq!((index.all().len(), index.reserved(Storage::File, "")), (1, 0));
    }

    #[test]
    fn recording_a_config_does_not_index_its_subjects() {
        let mut index = ConfigIndex::default();
        let view = index.clone();
        index.insert(2, config("A", &["a"], 0));
        index.insert(3, config("B", &["b"], 0));
        index.remove("B");
        assert!(index.subjects.trie.read().is_empty() && view.config("A").is_none());
        assert_eq!(index.subjects.changes.lock().len(), 1);
        assert!(index.overlaps(&["*".to_owned()], "") && !index.overlaps(&["*".to_owned()], "A"));
    }
}
