//! The existing stream configs and limits that a new config is validated against. They are indexed, so that validation
//! does not slow down with thousands of streams.

use std::collections::HashMap;
use std::sync::Arc;

use natterjack_jetstream::Environment;
use natterjack_jetstream::stream::{Alone, Context, Streams};
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_subject::sublist::{Sublist, Subscriber};
use parking_lot::RwLockReadGuard;

/// One of a stream's subjects.
#[derive(Debug, Clone)]
struct OwnedSubject {
    group: u64,
    /// Position in the stream's subject list.
    place: usize,
    subject: Box<[u8]>,
}

impl Subscriber for OwnedSubject {
    type Id = (u64, usize);

    fn id(&self) -> Self::Id {
        (self.group, self.place)
    }

    fn subject(&self) -> &[u8] {
        &self.subject
    }

    fn queue(&self) -> Option<&[u8]> {
        None
    }
}

fn subjects(group: u64, config: &StreamConfig) -> impl Iterator<Item = OwnedSubject> {
    config
        .subjects
        .iter()
        .enumerate()
        .map(move |(place, subject)| OwnedSubject {
            group,
            place,
            subject: subject.as_bytes().into(),
        })
}

/// The stream configs of an account, indexed by name and by subject, and the storage that they reserve.
#[derive(Debug)]
pub(super) struct Directory {
    streams: HashMap<String, (u64, Arc<StreamConfig>)>,
    subjects: Sublist<OwnedSubject>,
    /// Bytes reserved through `max_bytes`: by file streams, then by memory streams.
    reserved: [i128; 2],
}

impl Default for Directory {
    fn default() -> Self {
        Self {
            streams: HashMap::new(),
            subjects: Sublist::with_cache(false),
            reserved: [0; 2],
        }
    }
}

impl Directory {
    /// Inserts or replaces a stream's config.
    pub(super) fn put(&mut self, group: u64, config: Arc<StreamConfig>) {
        self.remove(&config.name);
        for kept in subjects(group, &config) {
            // Old configs may have invalid subjects. Those overlap with nothing.
            let _invalid = self.subjects.insert(kept);
        }
        self.reserved[place_of(config.storage)] += i128::from(config.max_bytes.max(0));
        self.streams.insert(config.name.clone(), (group, config));
    }

    pub(super) fn remove(&mut self, name: &str) {
        let Some((group, config)) = self.streams.remove(name) else {
            return;
        };
        for kept in subjects(group, &config) {
            self.subjects.remove(&kept);
        }
        self.reserved[place_of(config.storage)] -= i128::from(config.max_bytes.max(0));
    }

    /// Bytes reserved by all streams with this storage type, other than the stream `except`.
    pub(super) fn reserved(&self, storage: Storage, except: &str) -> i128 {
        let own = self.streams.get(except).filter(|(_, own)| own.storage == storage);
        self.reserved[place_of(storage)] - own.map_or(0, |(_, own)| i128::from(own.max_bytes.max(0)))
    }
}

fn place_of(storage: Storage) -> usize {
    usize::from(storage == Storage::Memory)
}

impl Streams for Directory {
    fn config(&self, name: &str) -> Option<&StreamConfig> {
        self.streams.get(name).map(|(_, config)| &**config)
    }

    fn overlaps(&self, subjects: &[String], except: &str) -> bool {
        let except = self.streams.get(except).map(|(group, _)| *group);
        let mut found = false;
        for subject in subjects {
            self.subjects.overlapping(subject.as_bytes(), &mut |kept| {
                found |= Some(kept.group) != except;
            });
        }
        found
    }

    fn all(&self) -> Vec<&StreamConfig> {
        self.streams.values().map(|(_, config)| &**config).collect()
    }
}

/// A consistent view of an account's stream configs and limits. Holds a lock, so it must not live across an await.
#[derive(Debug)]
pub(super) struct Configs<'a> {
    pub(super) directory: RwLockReadGuard<'a, Directory>,
    /// Whether JetStream is enabled; otherwise its streams are hidden.
    pub(super) is_enabled: bool,
    pub(super) environment: Arc<Environment>,
}

impl Configs<'_> {
    /// The visible streams.
    pub(super) fn streams(&self) -> &dyn Streams {
        if self.is_enabled { &*self.directory } else { &Alone }
    }

    pub(super) fn get(&self, name: &str) -> Option<&StreamConfig> {
        self.streams().config(name)
    }

    /// The context for validating a config.
    pub(super) fn context(&self, pedantic: bool) -> Context<'_> {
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
    fn a_directory_follows_its_streams() {
        let mut directory = Directory::default();
        let overlaps =
            |directory: &Directory, subject: &str, except| directory.overlaps(&[subject.to_owned()], except);
        directory.put(2, config("A", &["a.>", "b"], 100));
        directory.put(3, config("B", &["c.*"], -1));
        assert!(overlaps(&directory, "*.x", "") && overlaps(&directory, "*.x", "A"));
        assert!(overlaps(&directory, "b", "B") && !overlaps(&directory, "b", "A"));
        assert!(!overlaps(&directory, "c.d.e", ""));
        assert_eq!(directory.reserved(Storage::File, ""), 100);
        assert_eq!(directory.reserved(Storage::File, "A"), 0);
        directory.put(2, config("A", &["b"], 7));
        assert!(!overlaps(&directory, "a.x", ""));
        assert_eq!(directory.reserved(Storage::File, "B"), 7);
        directory.remove("A");
        directory.remove("A");
        assert!(!overlaps(&directory, "b", "") && directory.config("A").is_none());
        assert_eq!(
            (directory.all().len(), directory.reserved(Storage::File, "")),
            (1, 0)
        );
    }
}
