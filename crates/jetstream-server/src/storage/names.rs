//! Puts account and stream names into the store's reports. The store knows no names: it refers to a log as `group 8`, or
//! by a path with the folder `streams/00000008` or `groups/00000008`.

use std::collections::BTreeMap;
use std::path::{MAIN_SEPARATOR, Path};
use std::sync::Arc;
use std::{fmt, io};

use natterjack_cluster::driver::stream_of;
use natterjack_cluster::registry::{Assigned, CLUSTER_GROUP, Registry};
use natterjack_jetstream::meta::{Assignment, META_GROUP, Meta};
use natterjack_raft::member::AppliedState;
use natterjack_store::{Disk, Encryption, GroupId, fsck};

use super::strays;
use crate::JetStream;

/// Maximum number of names that are kept for reports.
const REMEMBERED_MAX: usize = 4096;
/// How the store introduces an id in decimal.
const GROUP_WORD: &str = "group ";

/// A stream's account and name, displayed as in nats-server's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamName {
    pub account: String,
    pub stream: String,
}

impl StreamName {
    pub(super) fn of(assignment: &Assignment) -> Self {
        Self {
            account: assignment.account.clone(),
            stream: assignment.config.name.clone(),
        }
    }

    fn of_assigned(assigned: &Assigned) -> Self {
        Self {
            account: assigned.account.clone(),
            stream: assigned.config.name.clone(),
        }
    }

    fn from_label(label: &[u8]) -> Option<Self> {
        strays::read_label(label).map(|(_, assignment)| Self::of(&assignment))
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{} > {}'", self.account, self.stream)
    }
}

/// The meta state in a checkpoint of the meta group; empty if there is none.
pub(crate) fn registry(meta_checkpoint: &[u8]) -> Registry {
    let state = AppliedState::decode(&meta_checkpoint.to_vec().into()).ok();
    state
        .and_then(|(state, _)| Registry::decode(&state))
        .unwrap_or_default()
}

/// Name of the folder of log `id`.
fn folder_name(id: GroupId) -> String {
    format!("{:08x}", id.0)
}

/// Where the names of one store's logs are recorded.
trait NameSource {
    /// The stream whose own log is `id`.
    fn stream(&self, id: GroupId) -> Option<StreamName>;

    /// If `id` is the log of a consumer's raft group, the id of that consumer's stream.
    fn stream_of_consumer(&self, id: GroupId) -> Option<GroupId>;

    /// The stream in a quarantined `folder`, whose id may since belong to another stream.
    fn quarantined(&self, folder: &str) -> Option<StreamName>;

    /// Says whose log `id` is.
    fn owner(&self, id: GroupId) -> Option<String> {
        if id == CLUSTER_GROUP {
            return Some("the meta group".to_owned());
        } else if id == META_GROUP {
            return Some("the catalog of streams".to_owned());
        }
        if let Some(name) = self.stream(id) {
            return Some(format!("stream {name}"));
        }
        let name = self.stream(self.stream_of_consumer(id)?)?;
        Some(format!("a consumer of stream {name}"))
    }

    /// Replaces each `group N` in a `report` on the store in `root`, and prefixes a report on a log's files with its owner.
    fn name_streams(&self, root: &Path, report: &str) -> String {
        let mut out = String::new();
        if let Some((id, folder)) = find_folder(root, report) {
            let owner = if folder == folder_name(id) {
                self.owner(id)
            } else {
                self.quarantined(folder).map(|name| format!("stream {name}"))
            };
            out = format!("{}: ", owner.as_deref().unwrap_or("an unknown stream"));
        }
        let mut rest = report;
        while let Some((before, id, after)) = find_group(rest) {
            let unknown = || format!("an unknown stream with the store id {}", folder_name(id));
            out.extend([before, &self.owner(id).unwrap_or_else(unknown)]);
            rest = after;
        }
        out + rest
    }
}

/// Finds the first folder of a log below `root` in `text`. Returns its id, and its name with any quarantine suffix.
fn find_folder<'a>(root: &Path, text: &'a str) -> Option<(GroupId, &'a str)> {
    ["streams", "groups"].into_iter().find_map(|kind| {
        let (_, rest) = text.split_once(&format!("{}{MAIN_SEPARATOR}", root.join(kind).display()))?;
        let folder = rest.split([MAIN_SEPARATOR, ':', ';', ',', ' ']).next()?;
        let id = u32::from_str_radix(folder.split('.').next()?, 16).ok()?;
        Some((GroupId(id), folder))
    })
}

/// Splits `text` around its first `group N`. A folder of that name in a path does not count.
fn find_group(text: &str) -> Option<(&str, GroupId, &str)> {
    text.match_indices(GROUP_WORD).find_map(|(at, _)| {
        let (before, rest) = text.split_at(at);
        let rest = rest.strip_prefix(GROUP_WORD)?;
        let after = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let id = rest.strip_suffix(after)?.parse().ok()?;
        let is_word =
            (before.is_empty() || before.ends_with([' ', '('])) && after.starts_with([':', ',', ' ']);
        is_word.then_some((before, GroupId(id), after))
    })
}

/// The raft group whose local log is `id`.
fn raft_group(catalog: &Meta, id: GroupId) -> Option<u64> {
    let found = catalog.replicas().find(|(_, local)| *local == id);
    found.map(|(group, _)| group)
}

fn standalone_name(catalog: &Meta, id: GroupId) -> Option<StreamName> {
    catalog
        .streams()
        .find(|stream| stream.group == id)
        .map(StreamName::of)
}

fn stream_of_consumer(catalog: &Meta, id: GroupId) -> Option<GroupId> {
    catalog.replica(stream_of(raft_group(catalog, id)?)?)
}

impl JetStream {
    /// Returns a `report` of the store with the names of the streams that it is about.
    pub fn name_streams(&self, report: &str) -> String {
        NameSource::name_streams(self, &self.folder, report)
    }

    /// Looks up the stream with the store id `id`. The label comes last, since it is read from disk.
    pub(crate) fn find_name(&self, id: GroupId) -> Option<StreamName> {
        let assigned = || {
            let group = self.catalog.read(|catalog| raft_group(catalog, id))?;
            Some(StreamName::of_assigned(&*self.meta_group()?.assigned(group)?))
        };
        self.catalog
            .read(|catalog| standalone_name(catalog, id))
            .or_else(assigned)
            .or_else(|| StreamName::from_label(&self.store.label(id)?))
    }

    /// Keeps a name for reports that are shown after the stream has gone.
    pub(super) fn remember_name(&self, id: GroupId, name: &StreamName) {
        let mut names = self.reported_names.lock();
        if names.len() < REMEMBERED_MAX {
            names.insert(id, name.clone());
        }
    }
}

impl NameSource for JetStream {
    fn stream(&self, id: GroupId) -> Option<StreamName> {
        let remembered = self.reported_names.lock().get(&id).cloned();
        remembered.or_else(|| self.find_name(id).inspect(|name| self.remember_name(id, name)))
    }

    fn stream_of_consumer(&self, id: GroupId) -> Option<GroupId> {
        self.catalog.read(|catalog| stream_of_consumer(catalog, id))
    }

    fn quarantined(&self, _folder: &str) -> Option<StreamName> {
        // A running store reports a folder under its original name when it quarantines it, and never again.
        None
    }
}

/// The names in the store of a stopped server.
#[derive(Debug, Default)]
pub struct StoredNames {
    catalog: Meta,
    registry: Registry,
    /// The streams that the labels name, by folder.
    labels: BTreeMap<String, StreamName>,
}

impl StoredNames {
    /// Reads the labels in `root`. `meta_checkpoint` is the meta group's last checkpoint, which names the replicas that have
    /// no label.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(
        disk: &Arc<dyn Disk>,
        root: &Path,
        encryption: Option<&Encryption>,
        catalog: Meta,
        meta_checkpoint: &[u8],
    ) -> io::Result<Self> {
        let labels = fsck::labels(disk, root, encryption)?.into_iter();
        Ok(Self {
            catalog,
            registry: registry(meta_checkpoint),
            labels: labels
                .filter_map(|(folder, label)| Some((folder, StreamName::from_label(&label)?)))
                .collect(),
        })
    }

    /// Returns a `report` on the store in `root` with the names of the streams that it is about.
    pub fn name_streams(&self, root: &Path, report: &str) -> String {
        NameSource::name_streams(self, root, report)
    }

    /// The stream with the store id `id`, or else a quarantined stream that had this id.
    pub fn find(&self, id: GroupId) -> Option<StreamName> {
        let assigned = || {
            Some(StreamName::of_assigned(
                self.registry.group(raft_group(&self.catalog, id)?)?,
            ))
        };
        let labelled = || {
            let name = folder_name(id);
            let (folder, stream) = self.labels.range(name.clone()..).next()?;
            folder.starts_with(&name).then(|| stream.clone())
        };
        standalone_name(&self.catalog, id)
            .or_else(assigned)
            .or_else(labelled)
    }
}

impl NameSource for StoredNames {
    fn stream(&self, id: GroupId) -> Option<StreamName> {
        self.find(id)
    }

    fn stream_of_consumer(&self, id: GroupId) -> Option<GroupId> {
        stream_of_consumer(&self.catalog, id)
    }

    fn quarantined(&self, folder: &str) -> Option<StreamName> {
        self.labels.get(folder).cloned()
    }
}

#[cfg(test)]
mod tests {
    use natterjack_cluster::driver::consumer_group_number;
    use natterjack_jetstream::meta::Change;

    use super::*;

    #[test]
    fn reports_name_the_owner_of_a_log() {
        let name = |stream: &str| StreamName {
            account: "A".into(),
            stream: stream.into(),
        };
        let mut names = StoredNames::default();
        names.labels.insert("0000001a".into(), name("NEW"));
        names.labels.insert("0000001a.unnamed".into(), name("OLD"));
        names.catalog.apply(Change::Host(7, GroupId(26)));
        names
            .catalog
            .apply(Change::Host(consumer_group_number(7, 1), GroupId(27)));
        // The root looks like both ways to refer to a log.
        let root = "/streams/00000001/my group 1/js";
        for (report, expected) in [
            (
                "group 26: message 7 is damaged",
                "stream 'A > NEW': message 7 is damaged",
            ),
            (
                "at 4 (group 26, index 2) is corrupt",
                "at 4 (stream 'A > NEW', index 2) is corrupt",
            ),
            ("entry 3 of group 0 is lost", "entry 3 of the meta group is lost"),
            ("group 27: failed", "a consumer of stream 'A > NEW': failed"),
            (
                "group 9: failed",
                "an unknown stream with the store id 00000009: failed",
            ),
            (
                "@/streams/0000001a/1.dat: bad",
                "stream 'A > NEW': @/streams/0000001a/1.dat: bad",
            ),
            (
                "@/streams/0000001a: bad",
                "stream 'A > NEW': @/streams/0000001a: bad",
            ),
            (
                "@/streams/0000001a.unnamed: x",
                "stream 'A > OLD': @/streams/0000001a.unnamed: x",
            ),
            (
                "@/streams/00000009: bad",
                "an unknown stream: @/streams/00000009: bad",
            ),
            (
                "@/groups/00000001/C: bad",
                "the catalog of streams: @/groups/00000001/C: bad",
            ),
            ("@/journal: the group is gone", "@/journal: the group is gone"),
        ] {
            let named = names.name_streams(Path::new(root), &report.replace('@', root));
            assert_eq!(named, expected.replace('@', root));
        }
    }
}
