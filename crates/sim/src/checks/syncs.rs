//! A leader counts an entry for a member only after that member has synced it. A power cut rarely falls into the short
//! time in which breaking this rule loses a message.

use std::collections::BTreeMap;

use natterjack_raft::member::{Position, ServerId};
use natterjack_store::LogIndex;

use super::CheckResult;

/// The highest index that was ever durable, by group and server.
#[derive(Debug, Default)]
pub(crate) struct Syncs(BTreeMap<(u64, ServerId), LogIndex>);

impl Syncs {
    /// Records that the log of `server` is durable up to `last`.
    pub(crate) fn record(&mut self, group: u64, server: ServerId, last: Option<Position>) {
        let highest = self.0.entry((group, server)).or_default();
        *highest = last.map_or(*highest, |last| last.index.max(*highest));
    }

    /// Checks what the leader of `group` believes its members to have.
    pub(crate) fn check(&self, group: u64, matched: &BTreeMap<ServerId, Option<LogIndex>>) -> CheckResult {
        for (server, matched) in matched {
            let synced = self.0.get(&(group, *server)).copied();
            if *matched > synced {
                return Err(format!(
                    "group {group}: {server} acknowledges {matched:?} and has synced {synced:?}"
                ));
            }
        }
        Ok(())
    }
}
