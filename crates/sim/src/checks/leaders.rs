//! At most one member leads a group in a term. Source: Raft, "Election Safety" (Ongaro and Ousterhout 2014, figure 3).

use std::collections::BTreeMap;

use natterjack_raft::member::ServerId;

use super::CheckResult;

/// Leaders by group and term.
#[derive(Debug, Default)]
pub(crate) struct Leaders(BTreeMap<(u64, u64), ServerId>);

impl Leaders {
    /// Records that `server` leads `group` in `term`.
    pub(crate) fn leads(&mut self, group: u64, term: u64, server: ServerId) -> CheckResult {
        let first = *self.0.entry((group, term)).or_insert(server);
        if first == server {
            return Ok(());
        }
        Err(format!(
            "group {group}: {first} and {server} both lead in term {term}"
        ))
    }

    /// Forgets the terms that no disk knows any more, since an election cannot avoid them.
    pub(crate) fn keep_known(&mut self, is_known: impl Fn(u64, u64) -> bool) {
        self.0.retain(|(group, term), _| is_known(*group, *term));
    }

    /// The number of terms that had a leader.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }
}
