//! Entries of the meta group's log, and their bytes.

use std::collections::BTreeSet;

use bytes::Bytes;
use natterjack_jsapi::json;
use natterjack_jsapi::stream::StreamConfig;

use super::super::{TemplateOf, put_template, take_template, take_text};
use super::{Assigned, VERSION, durables, put_members, take_members};
use crate::consumer::{put, put_bytes, take, take_bytes};

/// An entry of the meta group's log.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Entry {
    /// A stream is made. Void when its account has one of that name.
    Create(Box<Assigned>),
    /// A stream gets another configuration. Void unless it still has the version `seen`.
    Configure {
        /// Its group.
        group: u64,
        /// The version that was looked at.
        seen: u64,
        /// The new one.
        config: Box<StreamConfig>,
    },
    /// A stream is held by other servers from here on.
    Place {
        /// Its group.
        group: u64,
        /// The servers.
        members: BTreeSet<u64>,
        /// Which is to lead.
        preferred: u64,
    },
    /// A stream gets back the servers and copies it had before its last move. Void when it was not moved.
    Return {
        /// Its group.
        group: u64,
    },
    /// A stream goes.
    Delete {
        /// Its group.
        group: u64,
    },
    /// A consumer is deleted while its stream has no leader; the next leader carries that out.
    Doom {
        /// Group of its stream.
        group: u64,
        /// Its name.
        consumer: String,
    },
    /// A stream's leader has deleted the consumers that entries up to `upto` doomed.
    Bury {
        /// Its group.
        group: u64,
        /// The last of these entries.
        upto: u64,
    },
    /// A template is made.
    CreateTemplate(Box<TemplateOf>),
    /// A template goes; its streams go one by one.
    DeleteTemplate {
        /// Its account.
        account: String,
        /// Its name.
        name: String,
    },
    /// A stream of which no server has a copy gets a new group, so that a copy that turns up later is never mixed with it.
    #[doc(hidden)]
    Recreate {
        /// Its old group.
        group: u64,
        /// Void unless this is still [`Assigned::placed`].
        placed: u64,
        /// Its servers.
        members: BTreeSet<u64>,
        /// The one that forms the group.
        preferred: u64,
    },
    /// Durable consumers of a stream with one replica have changed.
    #[doc(hidden)]
    Durables {
        /// Its group.
        group: u64,
        /// Names with their configurations as JSON; none for a deleted consumer.
        changes: Vec<(String, Option<String>)>,
    },
}

/// Outcome of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Applied {
    /// The entry took effect.
    Done,
    /// The entry's precondition did not hold, so it changed nothing.
    Void,
}

impl Entry {
    /// The group it changes, if there is one already.
    #[must_use]
    pub const fn group(&self) -> Option<u64> {
        match self {
            Self::Configure { group, .. }
            | Self::Place { group, .. }
            | Self::Return { group }
            | Self::Doom { group, .. }
            | Self::Bury { group, .. }
            | Self::Recreate { group, .. }
            | Self::Durables { group, .. }
            | Self::Delete { group } => Some(*group),
            Self::Create(_) | Self::CreateTemplate(_) | Self::DeleteTemplate { .. } => None,
        }
    }

    /// The entry as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Create(assigned) => {
                out.push(1);
                assigned.put(&mut out);
            }
            Self::Configure { group, seen, config } => {
                out.push(2);
                put(&mut out, *group);
                put(&mut out, *seen);
                put_bytes(&mut out, &json::to_vec(&**config));
            }
            Self::Place {
                group,
                members,
                preferred,
            } => {
                out.push(3);
                put(&mut out, *group);
                put_members(&mut out, members, *preferred);
            }
            Self::Delete { group } => {
                out.push(4);
                put(&mut out, *group);
            }
            Self::CreateTemplate(of) => {
                out.push(5);
                put_template(&mut out, of);
            }
            Self::DeleteTemplate { account, name } => {
                out.push(6);
                put_bytes(&mut out, account.as_bytes());
                put_bytes(&mut out, name.as_bytes());
            }
            Self::Return { group } => {
                out.push(7);
                put(&mut out, *group);
            }
            Self::Doom { group, consumer } => {
                out.push(8);
                put(&mut out, *group);
                put_bytes(&mut out, consumer.as_bytes());
            }
            Self::Durables { group, changes } => return durables::as_tombstone(*group, changes).encode(),
            Self::Recreate {
                group,
                placed,
                members,
                preferred,
            } => {
                out.push(10);
                put(&mut out, *group);
                put(&mut out, *placed);
                put_members(&mut out, members, *preferred);
            }
            Self::Bury { group, upto } => {
                out.push(9);
                put(&mut out, *group);
                put(&mut out, *upto);
            }
        }
        Bytes::from(out)
    }

    /// The entry in `bytes`, if they are one.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (head, mut rest) = bytes.split_first_chunk::<2>()?;
        let rest = &mut rest;
        Some(match head {
            [VERSION, 1] => Self::Create(Box::new(Assigned::take(rest)?)),
            [VERSION, 2] => Self::Configure {
                group: take(rest)?,
                seen: take(rest)?,
                config: Box::new(json::from_slice(take_bytes(rest)?).ok()?),
            },
            [VERSION, 3] => {
                let group = take(rest)?;
                let (members, preferred) = take_members(rest)?;
                Self::Place {
                    group,
                    members,
                    preferred,
                }
            }
            [VERSION, 4] => Self::Delete { group: take(rest)? },
            [VERSION, 5] => Self::CreateTemplate(Box::new(take_template(rest)?)),
            [VERSION, 6] => Self::DeleteTemplate {
                account: take_text(rest)?,
                name: take_text(rest)?,
            },
            [VERSION, 7] => Self::Return { group: take(rest)? },
            [VERSION, 8] => durables::entry(take(rest)?, take_text(rest)?)?,
            [VERSION, 9] => Self::Bury {
                group: take(rest)?,
                upto: take(rest)?,
            },
            [VERSION, 10] => {
                let (group, placed) = (take(rest)?, take(rest)?);
                let (members, preferred) = take_members(rest)?;
                Self::Recreate {
                    group,
                    placed,
                    members,
                    preferred,
                }
            }
            _ => return None,
        })
    }
}
