//! Logs with the same entry at a position have the same entries before it, and all members commit the same entry at an
//! index. Source: Raft, "Log Matching" and "State Machine Safety" (Ongaro and Ousterhout 2014, figure 3).
//!
//! Each entry is recorded with a hash of its content and the term of the previous entry. If those agree wherever the
//! entry is appended, the logs agree by induction.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use natterjack_raft::member::{Body, Payload, Position, Record};
use natterjack_store::{EntryBody, LogIndex};

use super::CheckResult;

#[derive(Debug)]
struct Seen {
    content: u64,
    /// The term of the previous entry, if known.
    before: Option<u64>,
}

/// The entries of all groups on all servers.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    appended: BTreeMap<(u64, Position), Seen>,
    committed: BTreeMap<(u64, LogIndex), u64>,
}

fn bytes(body: &EntryBody) -> &[u8] {
    match body {
        EntryBody::Messages(batch) => &batch.body,
        EntryBody::Command(bytes) => bytes,
    }
}

fn content(body: &Body) -> u64 {
    let mut hasher = DefaultHasher::new();
    match body {
        Body::Entry(entry) => bytes(entry).hash(&mut hasher),
        other @ (Body::Blank | Body::Members(_)) => format!("{other:?}").hash(&mut hasher),
    }
    hasher.finish()
}

impl Logs {
    /// Records that a member of `group` appends `entries` after the entry `before`.
    pub(crate) fn appended(
        &mut self,
        group: u64,
        before: Option<Position>,
        entries: &[Record],
    ) -> CheckResult {
        let mut term = before.map(|before| before.term);
        for Record { at, body } in entries {
            let content = content(body);
            let seen = self.appended.entry((group, *at)).or_insert(Seen {
                content,
                before: term,
            });
            if seen.content != content {
                return Err(format!("group {group}: two different entries are at {at:?}"));
            }
            if let (Some(one), Some(other)) = (seen.before, term)
                && one != other
            {
                return Err(format!(
                    "group {group}: {at:?} follows entries of terms {one} and {other}"
                ));
            }
            seen.before = seen.before.or(term);
            term = Some(at.term);
        }
        Ok(())
    }

    /// Records that a member of `group` learns that the entry at `at` is committed.
    pub(crate) fn committed(&mut self, group: u64, at: LogIndex, payload: &Payload) -> CheckResult {
        let mut hasher = DefaultHasher::new();
        match payload {
            Payload::Own(_, body) | Payload::Body(body) => bytes(body).hash(&mut hasher),
            Payload::Blank { term, .. } => term.hash(&mut hasher),
            Payload::Members(members) => format!("{members:?}").hash(&mut hasher),
        }
        let content = hasher.finish();
        if *self.committed.entry((group, at)).or_insert(content) == content {
            return Ok(());
        }
        Err(format!(
            "group {group}: two different entries are committed as {at}"
        ))
    }

    pub(crate) fn forget_after(&mut self, group: u64, kept: LogIndex) {
        self.committed
            .retain(|(other, at), _| *other != group || *at <= kept);
    }

    /// The number of committed entries in all groups.
    pub(crate) fn count(&self) -> usize {
        self.committed.len()
    }
}
