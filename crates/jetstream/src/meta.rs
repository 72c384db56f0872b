//! The catalog of one server's store ([`Meta`]): its standalone streams, templates and replicas.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use natterjack_jsapi::request::Template;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{GoTime, json};
use natterjack_store::GroupId;

use crate::codec::{put, put_bytes, take, take_bytes, take_text};

/// Version of the format.
const VERSION: u8 = 1;
/// Version of a catalog with templates.
const VERSION_TEMPLATES: u8 = 2;
/// Version of a catalog with replicas of clustered streams.
const VERSION_REPLICAS: u8 = 3;
/// Id of the meta group; streams have higher ones.
pub const META_GROUP: GroupId = GroupId(1);

/// A stream in the local catalog.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// Account it belongs to.
    pub account: String,
    /// The stream's group id, which is never reused.
    pub group: GroupId,
    /// Creation time.
    pub created: GoTime,
    /// The initial configuration; updates are in the stream's own log.
    pub config: StreamConfig,
    /// The template that created it; empty for none.
    pub template: String,
}

/// A template, which creates a stream for every subject that is published to.
#[derive(Debug, Clone, PartialEq)]
pub struct TemplateOf {
    /// Account it belongs to.
    pub account: String,
    /// The template.
    pub template: Template,
}

/// An entry in the log of the local catalog.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// Create a stream.
    Create(Box<Assignment>),
    /// Delete the stream of a group.
    Delete(GroupId),
    /// Create a template.
    CreateTemplate(Box<TemplateOf>),
    /// Delete the template of this account and name; its streams are deleted one by one.
    DeleteTemplate(String, String),
    /// This server has a replica of a cluster group, under this local id.
    Host(u64, GroupId),
    /// This server no longer has a replica of the group.
    Unhost(u64),
}

fn put_assignment(out: &mut Vec<u8>, assignment: &Assignment) {
    put_bytes(out, assignment.account.as_bytes());
    put(out, u64::from(assignment.group.0));
    put(out, assignment.created.0.cast_unsigned());
    put_bytes(out, &json::to_vec(&assignment.config));
}

fn take_assignment(bytes: &mut &[u8]) -> Option<Assignment> {
    Some(Assignment {
        account: take_text(bytes)?,
        group: take_group(bytes)?,
        created: GoTime(take(bytes)?.cast_signed()),
        config: json::from_slice(take_bytes(bytes)?).ok()?,
        template: String::new(),
    })
}

/// Appends a template, as the catalog and the meta state of a cluster store it.
pub fn put_template(out: &mut Vec<u8>, of: &TemplateOf) {
    put_bytes(out, of.account.as_bytes());
    put_bytes(out, &json::to_vec(&of.template));
}

/// Reads what [`put_template`] has written.
pub fn take_template(bytes: &mut &[u8]) -> Option<TemplateOf> {
    Some(TemplateOf {
        account: take_text(bytes)?,
        template: json::from_slice(take_bytes(bytes)?).ok()?,
    })
}

fn take_group(bytes: &mut &[u8]) -> Option<GroupId> {
    u32::try_from(take(bytes)?).ok().map(GroupId)
}

impl Change {
    /// Encodes the change.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Create(assignment) => {
                let from_template = !assignment.template.is_empty();
                out.push(if from_template { 5 } else { 1 });
                put_assignment(&mut out, assignment);
                if from_template {
                    put_bytes(&mut out, assignment.template.as_bytes());
                }
            }
            Self::Delete(group) => {
                out.push(2);
                put(&mut out, u64::from(group.0));
            }
            Self::CreateTemplate(of) => {
                out.push(3);
                put_template(&mut out, of);
            }
            Self::DeleteTemplate(account, name) => {
                out.push(4);
                put_bytes(&mut out, account.as_bytes());
                put_bytes(&mut out, name.as_bytes());
            }
            Self::Host(group, local) => {
                out.push(6);
                put(&mut out, *group);
                put(&mut out, u64::from(local.0));
            }
            Self::Unhost(group) => {
                out.push(7);
                put(&mut out, *group);
            }
        }
        Bytes::from(out)
    }

    /// Decodes a change; `None` if it is malformed or unknown.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (head, mut rest) = bytes.split_first_chunk::<2>()?;
        match head {
            [VERSION, 1] => Some(Self::Create(Box::new(take_assignment(&mut rest)?))),
            [VERSION, 2] => Some(Self::Delete(take_group(&mut rest)?)),
            [VERSION, 3] => Some(Self::CreateTemplate(Box::new(take_template(&mut rest)?))),
            [VERSION, 4] => Some(Self::DeleteTemplate(take_text(&mut rest)?, take_text(&mut rest)?)),
            [VERSION, 5] => {
                let mut assignment = take_assignment(&mut rest)?;
                assignment.template = take_text(&mut rest)?;
                Some(Self::Create(Box::new(assignment)))
            }
            [VERSION, 6] => Some(Self::Host(take(&mut rest)?, take_group(&mut rest)?)),
            [VERSION, 7] => Some(Self::Unhost(take(&mut rest)?)),
            _ => None,
        }
    }
}

/// The local catalog: a server's streams, templates and replicas.
#[derive(Debug, Clone, PartialEq)]
pub struct Meta {
    streams: BTreeMap<u32, Assignment>,
    /// Templates by account and name.
    templates: BTreeMap<(String, String), TemplateOf>,
    /// Local ids of replicas, by cluster group.
    replicas: BTreeMap<u64, GroupId>,
    next: u32,
}

impl Default for Meta {
    fn default() -> Self {
        Self {
            streams: BTreeMap::new(),
            templates: BTreeMap::new(),
            replicas: BTreeMap::new(),
            next: META_GROUP.0 + 1,
        }
    }
}

impl Meta {
    /// Id for the next stream.
    #[must_use]
    pub const fn next_group(&self) -> GroupId {
        GroupId(self.next)
    }

    /// Streams, in order of creation.
    pub fn streams(&self) -> impl Iterator<Item = &Assignment> {
        self.streams.values()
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

    /// Names of existing streams that a template created, by time of creation.
    #[must_use]
    pub fn streams_of_template(&self, account: &str, name: &str) -> Vec<String> {
        let from_template = self
            .streams()
            .filter(|a| a.account == account && a.template == name);
        from_template.map(|a| a.config.name.clone()).collect()
    }

    /// Replicas on this server: cluster group and local id.
    pub fn replicas(&self) -> impl Iterator<Item = (u64, GroupId)> {
        self.replicas.iter().map(|(group, local)| (*group, *local))
    }

    /// Cluster groups among `groups` with a replica on this server.
    pub fn replicas_in(&self, groups: RangeInclusive<u64>) -> impl Iterator<Item = u64> {
        self.replicas.range(groups).map(|(group, _)| *group)
    }

    /// Local id of the replica of a cluster group.
    #[must_use]
    pub fn replica(&self, group: u64) -> Option<GroupId> {
        self.replicas.get(&group).copied()
    }

    /// Applies a committed change.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Create(assignment) => {
                self.next = self.next.max(assignment.group.0.saturating_add(1));
                self.streams.insert(assignment.group.0, *assignment);
            }
            Change::Delete(group) => {
                self.streams.remove(&group.0);
            }
            Change::CreateTemplate(of) => {
                let key = (of.account.clone(), of.template.name.clone());
                self.templates.insert(key, *of);
            }
            Change::DeleteTemplate(account, name) => {
                self.templates.remove(&(account, name));
            }
            Change::Host(group, local) => {
                self.next = self.next.max(local.0.saturating_add(1));
                self.replicas.insert(group, local);
            }
            Change::Unhost(group) => {
                self.replicas.remove(&group);
            }
        }
    }

    /// Encodes the catalog for a checkpoint.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Use the older format if there are no replicas, so that earlier versions can read it.
        let has_replicas = !self.replicas.is_empty();
        let mut out = vec![if has_replicas {
            VERSION_REPLICAS
        } else {
            VERSION_TEMPLATES
        }];
        put(&mut out, u64::from(self.next));
        put(&mut out, self.streams.len() as u64);
        for assignment in self.streams.values() {
            put_assignment(&mut out, assignment);
            put_bytes(&mut out, assignment.template.as_bytes());
        }
        put(&mut out, self.templates.len() as u64);
        for of in self.templates.values() {
            put_template(&mut out, of);
        }
        if has_replicas {
            put(&mut out, self.replicas.len() as u64);
            for (group, local) in self.replicas() {
                put(&mut out, group);
                put(&mut out, u64::from(local.0));
            }
        }
        out
    }

    /// Reads what [`Self::encode`] wrote.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&version, mut rest) = bytes.split_first()?;
        if !(VERSION..=VERSION_REPLICAS).contains(&version) {
            return None;
        }
        let has_templates = version >= VERSION_TEMPLATES;
        let mut meta = Self {
            next: take_group(&mut rest)?.0,
            ..Self::default()
        };
        for _ in 0..take(&mut rest)? {
            let mut assignment = take_assignment(&mut rest)?;
            if has_templates {
                assignment.template = take_text(&mut rest)?;
            }
            meta.streams.insert(assignment.group.0, assignment);
        }
        if has_templates {
            for _ in 0..take(&mut rest)? {
                let of = take_template(&mut rest)?;
                meta.apply(Change::CreateTemplate(Box::new(of)));
            }
        }
        if version == VERSION_REPLICAS {
            for _ in 0..take(&mut rest)? {
                meta.replicas.insert(take(&mut rest)?, take_group(&mut rest)?);
            }
        }
        Some(meta)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assignment(group: u32) -> Assignment {
        Assignment {
            account: "$G".into(),
            group: GroupId(group),
            created: GoTime(7),
            config: StreamConfig {
                name: format!("S{group}"),
                ..StreamConfig::default()
            },
            template: String::new(),
        }
    }

    #[test]
    fn templates_list_their_streams() {
        let mut meta = Meta::default();
        let of = TemplateOf {
            account: "$G".into(),
            template: Template {
                name: "t".into(),
                max_streams: 4,
                ..Template::default()
            },
        };
        let from_template = Assignment {
            template: "t".into(),
            ..assignment(2)
        };
        let changes = [
            Change::CreateTemplate(Box::new(of)),
            Change::Create(Box::new(from_template)),
            Change::Create(Box::new(assignment(3))),
        ];
        for change in changes {
            assert_eq!(Change::decode(&change.encode()), Some(change.clone()));
            meta.apply(change);
        }
        assert_eq!(meta.streams_of_template("$G", "t"), ["S2"]);
        assert_eq!(meta.template("$G", "t").map(|t| t.max_streams), Some(4));
        assert_eq!(Meta::decode(&meta.encode()), Some(meta.clone()));
        let gone = Change::DeleteTemplate("$G".into(), "t".into());
        meta.apply(Change::decode(&gone.encode()).unwrap());
        assert_eq!(meta.templates().count(), 0);
    }

    #[test]
    fn replicas_have_local_ids() {
        let mut meta = Meta::default();
        let before = meta.encode();
        let host = Change::Host(u64::MAX, GroupId(7));
        assert_eq!(Change::decode(&host.encode()), Some(host.clone()));
        meta.apply(host);
        assert_eq!(
            (meta.replica(u64::MAX), meta.next_group()),
            (Some(GroupId(7)), GroupId(8))
        );
        assert_eq!(Meta::decode(&meta.encode()), Some(meta.clone()));
        meta.apply(Change::decode(&Change::Unhost(u64::MAX).encode()).unwrap());
        assert_eq!(meta.replicas().count(), 0);
        assert_eq!(meta.encode()[0], before[0], "earlier versions read it again");
    }

    #[test]
    fn ids_are_never_used_twice() {
        let mut meta = Meta::default();
        for _ in 0..2 {
            let group = meta.next_group();
            let change = Change::Create(Box::new(assignment(group.0)));
            assert_eq!(Change::decode(&change.encode()), Some(change.clone()));
            meta.apply(change);
        }
        meta.apply(Change::decode(&Change::Delete(GroupId(3)).encode()).unwrap());
        assert_eq!(meta.streams().count(), 1);
        assert_eq!(meta.next_group(), GroupId(4));
        assert_eq!(Meta::decode(&meta.encode()), Some(meta));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _decoded = (Change::decode(&bytes), Meta::decode(&bytes));
        }
    }
}
