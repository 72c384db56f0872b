//! The meta state: the stream assignments of a cluster. This is the state machine of the meta group; it depends only on
//! the log, so it is the same on every member.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod deletions;
mod durables;
mod entry;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use natterjack_jetstream::codec::{put, put_bytes, take, take_bytes, take_text};
use natterjack_jetstream::meta::{Meta, TemplateOf, put_template, take_template};
use natterjack_jsapi::request::Template;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{GoTime, json};
use natterjack_store::GroupId;
use natterjack_subject::names::name_hash;

pub use deletions::{Deletion, VoterSets};
pub(crate) use durables::before_promotion;
pub use entry::{Applied, Entry};

/// Format version, well above those of the local catalog.
const VERSION: u8 = 64;
/// Local group id of the meta group's log, which is stored next to the local catalog's.
pub const CLUSTER_GROUP: GroupId = GroupId(0);
/// Maximum number of deleted streams that are remembered.
const DELETED_MAX: usize = 10_000;
/// Length of the hash in a raft group name.
const NAME_CHARS: usize = 8;

/// A stream assignment: a clustered stream and its servers.
#[derive(Debug, Clone, PartialEq)]
pub struct Assigned {
    /// Group id: the index of the meta log entry that created the stream. Never reused.
    pub group: u64,
    /// Account it belongs to.
    pub account: String,
    /// Creation time.
    pub created: GoTime,
    /// Current configuration.
    pub config: StreamConfig,
    /// Index of the entry that set this configuration.
    pub version: u64,
    /// The template that created the stream; empty for none.
    pub template: String,
    /// The servers that have a replica.
    pub members: BTreeSet<u64>,
    /// The preferred leader; 0 for any.
    pub preferred: u64,
    /// Index of the entry that selected these servers.
    pub placed: u64,
}

impl Assigned {
    /// Creates the assignment for a new stream. The first of `members` is the preferred leader.
    #[must_use]
    pub fn new(account: &str, created: GoTime, config: StreamConfig, members: &[u64]) -> Self {
        Self {
            group: 0,
            account: account.to_owned(),
            created,
            config,
            version: 0,
            template: String::new(),
            members: members.iter().copied().collect(),
            preferred: members.first().copied().unwrap_or_default(),
            placed: 0,
        }
    }

    /// Whether `server` bootstraps the stream's raft group: it is the preferred leader of the original placement.
    #[must_use]
    pub const fn is_bootstrapped_by(&self, server: u64) -> bool {
        self.placed == self.group && self.preferred == server
    }

    /// Builds the entry that places the stream on `members`, the first of which is the preferred leader.
    #[must_use]
    pub fn placed_on(&self, members: &[u64]) -> Entry {
        Entry::Place {
            group: self.group,
            members: members.iter().copied().collect(),
            preferred: members.first().copied().unwrap_or_default(),
        }
    }

    /// The raft group's name in nats-server's format: replica count, storage type and a hash.
    #[must_use]
    pub fn raft_group(&self) -> String {
        let storage = match self.config.storage {
            natterjack_jsapi::stream::Storage::File => 'F',
            natterjack_jsapi::stream::Storage::Memory => 'M',
        };
        let replicas = self.members.len();
        let hash = name_hash(&format!("{}.{replicas}", self.group), NAME_CHARS);
        format!("S-R{replicas}{storage}-{hash}")
    }

    fn put(&self, out: &mut Vec<u8>) {
        put(out, self.group);
        put_bytes(out, self.account.as_bytes());
        put(out, self.created.0.cast_unsigned());
        put_bytes(out, &json::to_vec(&self.config));
        put(out, self.version);
        put_bytes(out, self.template.as_bytes());
        put_members(out, &self.members, self.preferred);
        put(out, self.placed);
    }

    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let (group, account) = (take(bytes)?, take_text(bytes)?);
        let created = GoTime(take(bytes)?.cast_signed());
        let config = json::from_slice(take_bytes(bytes)?).ok()?;
        let (version, template) = (take(bytes)?, take_text(bytes)?);
        let (members, preferred) = take_members(bytes)?;
        Some(Self {
            group,
            account,
            created,
            config,
            version,
            template,
            members,
            preferred,
            placed: take(bytes)?,
        })
    }
}

fn put_members(out: &mut Vec<u8>, members: &BTreeSet<u64>, preferred: u64) {
    put(out, members.len() as u64);
    for member in members {
        put(out, *member);
    }
    put(out, preferred);
}

fn take_members(bytes: &mut &[u8]) -> Option<(BTreeSet<u64>, u64)> {
    let mut members = BTreeSet::new();
    for _ in 0..take(bytes)? {
        members.insert(take(bytes)?);
    }
    Some((members, take(bytes)?))
}

/// The placement of a stream before its last move.
#[derive(Debug, Clone, PartialEq)]
pub struct Origin {
    /// The configuration at that time; only `placement` and `num_replicas` are set.
    pub config: StreamConfig,
    /// The servers that had a replica.
    pub members: BTreeSet<u64>,
    /// The preferred leader.
    pub preferred: u64,
}

impl Origin {
    fn of(assigned: &Assigned) -> Self {
        let config = StreamConfig {
            placement: assigned.config.placement.clone(),
            num_replicas: assigned.config.num_replicas,
            ..StreamConfig::default()
        };
        Self {
            config,
            members: assigned.members.clone(),
            preferred: assigned.preferred,
        }
    }
}

/// The streams assigned to one server, for placement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Number of streams.
    pub streams: usize,
    /// Number of streams with more than one replica.
    pub replicated: usize,
    /// Number of streams for which the server is the preferred leader.
    pub leads: usize,
}

/// The meta state: all stream assignments and templates of a cluster.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Registry {
    streams: BTreeMap<u64, Arc<Assigned>>,
    /// Groups by account and name.
    names: BTreeMap<(String, String), u64>,
    /// Templates by account and name.
    templates: BTreeMap<(String, String), TemplateOf>,
    /// Group id and creation time of deleted streams, oldest first, so that servers that were offline can remove their
    /// replicas.
    deleted: VecDeque<(u64, GoTime)>,
    /// Deleted streams that may still be served, by group.
    deletions: BTreeMap<u64, Arc<Deletion>>,
    /// Previous servers of moved streams, by group, so that a move can be cancelled.
    origins: BTreeMap<u64, Origin>,
    /// Tombstones of deleted consumers that their streams still have: the index of the deleting entry, by group and
    /// name.
    tombstones: BTreeMap<u64, BTreeMap<String, u64>>,
    durables: BTreeMap<u64, durables::Recorded>,
    /// Derived from `streams`.
    loads: BTreeMap<u64, Load>,
}

impl Registry {
    /// Streams, in order of creation.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<Assigned>> {
        self.streams.values()
    }

    /// The streams of an account, by name.
    pub fn of_account<'a>(&'a self, account: &'a str) -> impl Iterator<Item = &'a Arc<Assigned>> {
        let from = (account.to_owned(), String::new());
        let own = self
            .names
            .range(from..)
            .take_while(move |(key, _)| key.0 == account);
        own.filter_map(|(_, group)| self.streams.get(group))
    }

    /// The stream of a group.
    #[must_use]
    pub fn group(&self, group: u64) -> Option<&Arc<Assigned>> {
        self.streams.get(&group)
    }

    /// A stream by account and name.
    #[must_use]
    pub fn stream(&self, account: &str, name: &str) -> Option<&Arc<Assigned>> {
        let group = self.names.get(&(account.to_owned(), name.to_owned()))?;
        self.streams.get(group)
    }

    /// Templates, by account and name.
    pub fn templates(&self) -> impl Iterator<Item = &TemplateOf> {
        self.templates.values()
    }

    /// A template by account and name.
    #[must_use]
    pub fn template(&self, account: &str, name: &str) -> Option<&Template> {
        let key = (account.to_owned(), name.to_owned());
        self.templates.get(&key).map(|of| &of.template)
    }

    /// Whether the stream of `group`, created at `created`, was deleted. False for a stream that was never assigned.
    #[must_use]
    pub fn is_gone(&self, group: u64, created: GoTime) -> bool {
        self.deleted.contains(&(group, created))
    }

    /// Whether a stream that was created at `created` is known to have been deleted.
    #[must_use]
    pub fn was_deleted(&self, created: GoTime) -> bool {
        self.deleted.iter().any(|(_, removed)| *removed == created)
    }

    /// Previous servers of a group's stream.
    #[must_use]
    pub fn origin(&self, group: u64) -> Option<&Origin> {
        self.origins.get(&group)
    }

    /// Tombstones of the deleted consumers that a stream may still have, each with the index of its entry; `None` if
    /// there are none.
    #[must_use]
    pub fn tombstones(&self, group: u64) -> Option<&BTreeMap<String, u64>> {
        self.tombstones.get(&group)
    }

    /// Load of each server.
    #[must_use]
    pub fn loads(&self) -> BTreeMap<u64, Load> {
        self.loads.clone()
    }

    /// Adds a stream to the loads of its servers, or with -1 subtracts it.
    fn count_load(&mut self, assigned: &Assigned, sign: isize) {
        for member in &assigned.members {
            let load = self.loads.entry(*member).or_default();
            for (count, applies) in [
                (&mut load.streams, true),
                (&mut load.replicated, assigned.members.len() > 1),
                (&mut load.leads, assigned.preferred == *member),
            ] {
                *count = count.saturating_add_signed(if applies { sign } else { 0 });
            }
            if load.streams == 0 {
                self.loads.remove(member);
            }
        }
    }

    /// Applies the log entry at `index`.
    pub fn apply(&mut self, index: u64, entry: Entry) -> Applied {
        match entry {
            Entry::Create(assigned) => self.create(index, *assigned),
            Entry::Configure { group, seen, config } => self.change(group, |assigned| {
                let fits = assigned.version == seen && assigned.config.name == config.name;
                if fits {
                    assigned.config = *config;
                    assigned.version = index;
                }
                fits
            }),
            Entry::Place {
                group,
                members,
                preferred,
            } => {
                let before = self.streams.get(&group).filter(|a| a.members != members);
                if let Some(origin) = before.map(|assigned| Origin::of(assigned)) {
                    self.origins.insert(group, origin);
                }
                self.change(group, |assigned| {
                    (assigned.members, assigned.preferred) = (members, preferred);
                    assigned.placed = index;
                    true
                })
            }
            Entry::Return { group } => {
                let Some(origin) = self.origins.remove(&group) else {
                    return Applied::Void;
                };
                self.change(group, |assigned| {
                    (assigned.members, assigned.preferred) = (origin.members, origin.preferred);
                    assigned.config.placement = origin.config.placement;
                    assigned.config.num_replicas = origin.config.num_replicas;
                    (assigned.placed, assigned.version) = (index, index);
                    true
                })
            }
            Entry::Delete { group } => self.delete(group).map_or(Applied::Void, |_| Applied::Done),
            Entry::BeginDeletion { group, voters } => self.begin_deletion(index, group, voters),
            Entry::EndDeletions { groups } => self.end_deletions(&groups),
            Entry::Recreate {
                group,
                placed,
                members,
                preferred,
            } => self.recreate(index, group, placed, members, preferred),
            Entry::Durables { group, changes } => self.record_durables(index, group, changes),
            Entry::AddTombstone { group, consumer } => self.add_tombstone(index, group, consumer),
            Entry::DropTombstones { group, upto } => self.clear_tombstones(group, upto),
            Entry::CreateTemplate(of) => {
                let key = (of.account.clone(), of.template.name.clone());
                self.templates.insert(key, *of);
                Applied::Done
            }
            Entry::DeleteTemplate { account, name } => match self.templates.remove(&(account, name)) {
                Some(_) => Applied::Done,
                None => Applied::Void,
            },
        }
    }

    fn create(&mut self, index: u64, mut assigned: Assigned) -> Applied {
        let key = (assigned.account.clone(), assigned.config.name.clone());
        if self.names.contains_key(&key) || self.streams.contains_key(&index) {
            return Applied::Void;
        }
        (assigned.group, assigned.version, assigned.placed) = (index, index, index);
        self.insert(assigned);
        Applied::Done
    }

    fn remove(&mut self, group: u64) -> Option<Arc<Assigned>> {
        let removed = self.streams.remove(&group)?;
        self.count_load(&removed, -1);
        self.names
            .remove(&(removed.account.clone(), removed.config.name.clone()));
        self.origins.remove(&group);
        self.tombstones.remove(&group);
        self.durables.remove(&group);
        Some(removed)
    }

    fn recreate(
        &mut self,
        index: u64,
        group: u64,
        placed: u64,
        members: BTreeSet<u64>,
        preferred: u64,
    ) -> Applied {
        let Some(old) = self.group(group).filter(|old| old.placed == placed) else {
            return Applied::Void;
        };
        let next = Assigned {
            members,
            preferred,
            ..Assigned::clone(old)
        };
        let mut durables = self.durables.remove(&group).unwrap_or_default();
        durables.retain(|name, _| {
            self.tombstones(group)
                .is_none_or(|deleted| !deleted.contains_key(name))
        });
        if !durables.is_empty() {
            self.durables.insert(index, durables);
        }
        self.remove(group);
        self.create(index, next)
    }

    fn add_tombstone(&mut self, index: u64, group: u64, consumer: String) -> Applied {
        let has_tombstone = self
            .tombstones(group)
            .is_some_and(|tombstones| tombstones.contains_key(&consumer));
        if has_tombstone || !self.streams.contains_key(&group) {
            return Applied::Void;
        }
        self.tombstones.entry(group).or_default().insert(consumer, index);
        Applied::Done
    }

    fn clear_tombstones(&mut self, group: u64, upto: u64) -> Applied {
        let mut tombstones = self.tombstones.remove(&group).unwrap_or_default();
        tombstones.retain(|_, index| *index > upto);
        if !tombstones.is_empty() {
            self.tombstones.insert(group, tombstones);
        }
        Applied::Done
    }

    fn insert(&mut self, assigned: Assigned) {
        let key = (assigned.account.clone(), assigned.config.name.clone());
        self.names.insert(key, assigned.group);
        self.count_load(&assigned, 1);
        self.streams.insert(assigned.group, Arc::new(assigned));
    }

    fn change(&mut self, group: u64, change: impl FnOnce(&mut Assigned) -> bool) -> Applied {
        let Some(mut assigned) = self.streams.remove(&group) else {
            return Applied::Void;
        };
        self.count_load(&assigned, -1);
        let is_done = change(Arc::make_mut(&mut assigned));
        self.count_load(&assigned, 1);
        self.streams.insert(group, assigned);
        if is_done { Applied::Done } else { Applied::Void }
    }

    /// Encodes the state for a checkpoint.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put(&mut out, self.streams.len() as u64);
        for assigned in self.streams.values() {
            assigned.put(&mut out);
        }
        put(&mut out, self.templates.len() as u64);
        for of in self.templates.values() {
            put_template(&mut out, of);
        }
        put(&mut out, self.deleted.len() as u64);
        for (group, created) in &self.deleted {
            put(&mut out, *group);
            put(&mut out, created.0.cast_unsigned());
        }
        put(&mut out, self.origins.len() as u64);
        for (group, origin) in &self.origins {
            put(&mut out, *group);
            put_bytes(&mut out, &json::to_vec(&origin.config));
            put_members(&mut out, &origin.members, origin.preferred);
        }
        for (group, tombstones) in &self.tombstones {
            for (consumer, index) in tombstones {
                put(&mut out, *group);
                put(&mut out, *index);
                put_bytes(&mut out, consumer.as_bytes());
            }
        }
        self.put_durables(&mut out);
        self.put_deletions(&mut out);
        out
    }

    /// Reads what [`Self::encode`] wrote, or the catalog of a standalone server. A catalog does not name its server, so
    /// its streams have no members.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&version, mut rest) = bytes.split_first()?;
        if version != VERSION {
            return Meta::decode(bytes).map(|meta| Self::from_standalone(&meta));
        }
        let mut registry = Self::default();
        for _ in 0..take(&mut rest)? {
            registry.insert(Assigned::take(&mut rest)?);
        }
        for _ in 0..take(&mut rest)? {
            let of = take_template(&mut rest)?;
            registry.apply(0, Entry::CreateTemplate(Box::new(of)));
        }
        // Snapshots of earlier versions end here.
        for _ in 0..take(&mut rest).unwrap_or(0) {
            let removed = (take(&mut rest)?, GoTime(take(&mut rest)?.cast_signed()));
            registry.deleted.push_back(removed);
        }
        for _ in 0..take(&mut rest).unwrap_or(0) {
            let group = take(&mut rest)?;
            let config = json::from_slice(take_bytes(&mut rest)?).ok()?;
            let (members, preferred) = take_members(&mut rest)?;
            let origin = Origin {
                config,
                members,
                preferred,
            };
            registry.origins.insert(group, origin);
        }
        while let Some(group) = take(&mut rest) {
            let (index, text) = (take(&mut rest)?, take_text(&mut rest)?);
            if group == deletions::GROUP {
                registry.restore_deletion(&text)?;
            } else {
                registry.apply(index, durables::entry(group, text)?);
            }
        }
        Some(registry)
    }

    /// Converts the catalog of a standalone server, keeping its group ids.
    fn from_standalone(meta: &Meta) -> Self {
        let mut registry = Self::default();
        for old in meta.streams() {
            let mut assigned = Assigned::new(&old.account, old.created, old.config.clone(), &[]);
            assigned.template.clone_from(&old.template);
            registry.create(u64::from(old.group.0), assigned);
        }
        for of in meta.templates() {
            registry.apply(0, Entry::CreateTemplate(Box::new(of.clone())));
        }
        registry
    }
}

#[cfg(test)]
mod tests {
    use natterjack_store::GroupId;
    use proptest::prelude::*;

    use natterjack_jetstream::meta::{Assignment, Change};

    use super::*;

    fn config(name: &str, replicas: i64) -> StreamConfig {
        StreamConfig {
            name: name.into(),
            num_replicas: replicas,
            ..StreamConfig::default()
        }
    }

    fn create(name: &str, members: &[u64]) -> Entry {
        let config = config(name, members.len().try_into().unwrap());
        Entry::Create(Box::new(Assigned::new("A", GoTime(7), config, members)))
    }

    #[test]
    fn the_group_id_is_the_index_of_the_create_entry() {
        let mut registry = Registry::default();
        assert_eq!(registry.apply(4, create("S", &[3, 1, 2])), Applied::Done);
        assert_eq!(
            registry.apply(5, create("S", &[1])),
            Applied::Void,
            "the name is taken"
        );
        let stream = registry.stream("A", "S").unwrap();
        assert_eq!((stream.group, stream.version, stream.preferred), (4, 4, 3));
        assert!(
            stream.raft_group().starts_with("S-R3F-"),
            "{}",
            stream.raft_group()
        );
        assert_eq!(registry.apply(6, Entry::Delete { group: 4 }), Applied::Done);
        assert_eq!(registry.apply(7, Entry::Delete { group: 4 }), Applied::Void);
        assert_eq!(registry.apply(8, create("S", &[1])), Applied::Done);
        assert_eq!(registry.stream("A", "S").unwrap().group, 8);
    }

    #[test]
    fn first_of_two_concurrent_changes_wins() {
        let mut registry = Registry::default();
        registry.apply(1, create("S", &[1]));
        let change = |age| Entry::Configure {
            group: 1,
            seen: 1,
            config: Box::new(StreamConfig {
                max_msgs: age,
                ..config("S", 1)
            }),
        };
        assert_eq!(registry.apply(2, change(10)), Applied::Done);
        assert_eq!(registry.apply(3, change(20)), Applied::Void);
        let stream = registry.group(1).unwrap();
        assert_eq!((stream.config.max_msgs, stream.version), (10, 2));
    }

    #[test]
    fn clearing_tombstones_keeps_later_ones() {
        let mut registry = Registry::default();
        registry.apply(1, create("S", &[1]));
        let tombstone = |group, name: &str| Entry::AddTombstone {
            group,
            consumer: name.into(),
        };
        let entries = (2..).zip([
            tombstone(1, "a"),
            tombstone(1, "a"),
            tombstone(9, "a"),
            tombstone(1, "b"),
        ]);
        let outcomes: Vec<Applied> = entries.map(|(at, entry)| registry.apply(at, entry)).collect();
        assert_eq!(
            outcomes,
            [Applied::Done, Applied::Void, Applied::Void, Applied::Done]
        );
        registry.apply(6, Entry::DropTombstones { group: 1, upto: 2 });
        assert_eq!(registry.tombstones(1), Some(&[("b".to_owned(), 5)].into()));
        registry.apply(7, Entry::Delete { group: 1 });
        assert_eq!(registry.tombstones(1), None);
    }

    #[test]
    fn loads_count_members_and_leaders() {
        let mut registry = Registry::default();
        registry.apply(1, create("S", &[1, 2, 3]));
        registry.apply(2, create("T", &[2]));
        let loads = registry.loads();
        let load = |streams, replicated, leads| Load {
            streams,
            replicated,
            leads,
        };
        assert_eq!((loads[&1], loads[&2]), (load(1, 1, 1), load(2, 1, 1)));
        assert_eq!(registry.of_account("A").count(), 2);
        assert_eq!(registry.of_account("B").count(), 0);
        registry.apply(3, registry.group(1).unwrap().placed_on(&[3]));
        assert_eq!(registry.loads(), [(2, load(1, 0, 1)), (3, load(1, 0, 1))].into());
    }

    #[test]
    fn a_standalone_catalog_is_decoded() {
        let mut meta = Meta::default();
        let old = Assignment {
            account: "A".into(),
            group: GroupId(5),
            created: GoTime(7),
            config: config("S", 1),
            template: "t".into(),
        };
        meta.apply(Change::Create(Box::new(old)));
        let registry = Registry::decode(&meta.encode()).unwrap();
        let stream = registry.stream("A", "S").unwrap();
        assert_eq!(
            (stream.group, &*stream.template, stream.members.len()),
            (5, "t", 0)
        );
    }

    fn entries() -> impl Strategy<Value = Vec<Entry>> {
        let name = prop_oneof![Just("S"), Just("T"), Just("U")];
        let members = proptest::collection::btree_set(1u64..6, 1..4);
        let entry =
            (0..13, name, members, 1u64..12, 1u64..12).prop_map(|(kind, name, members, group, seen)| {
                let template = Template {
                    name: name.into(),
                    ..Template::default()
                };
                match kind {
                    0 | 1 => create(name, &members.into_iter().collect::<Vec<_>>()),
                    2 => Entry::Configure {
                        group,
                        seen,
                        config: Box::new(config(name, 1)),
                    },
                    3 => Entry::Place {
                        group,
                        preferred: members.first().copied().unwrap_or_default(),
                        members,
                    },
                    4 => Entry::Delete { group },
                    5 => Entry::Return { group },
                    6 => Entry::AddTombstone {
                        group,
                        consumer: name.into(),
                    },
                    8 => Entry::Recreate {
                        group,
                        placed: group,
                        members,
                        preferred: 1,
                    },
                    9 => Entry::Durables {
                        group,
                        changes: vec![(name.into(), (seen > 3).then(|| "{ }".into()))],
                    },
                    7 => Entry::DropTombstones { group, upto: seen },
                    10 => Entry::BeginDeletion {
                        group,
                        voters: VoterSets([members].into()),
                    },
                    11 => Entry::EndDeletions {
                        groups: vec![group, seen],
                    },
                    _ => Entry::CreateTemplate(Box::new(TemplateOf {
                        account: "A".into(),
                        template,
                    })),
                }
            });
        proptest::collection::vec(entry, 0..40)
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _decoded = (Entry::decode(&bytes), Registry::decode(&bytes));
        }

        #[test]
        fn a_checkpoint_anywhere_changes_nothing(entries in entries(), at in 0usize..40) {
            let (mut whole, mut cut) = (Registry::default(), Registry::default());
            for (index, entry) in (1u64..).zip(&entries) {
                let read = Entry::decode(&entry.encode()).unwrap();
                prop_assert_eq!(&read, entry);
                if index == at as u64 {
                    cut = Registry::decode(&cut.encode()).unwrap();
                }
                prop_assert_eq!(whole.apply(index, entry.clone()), cut.apply(index, read));
            }
            prop_assert_eq!(&whole, &cut);
            for stream in whole.streams() {
                let named = whole.stream(&stream.account, &stream.config.name).unwrap();
                prop_assert_eq!(named.group, stream.group);
            }
            prop_assert_eq!(whole.streams().count(), whole.of_account("A").count());
        }
    }
}
