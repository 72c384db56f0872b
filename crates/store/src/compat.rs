//! Deprecated names of released items.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use crate::{
    Completion, InlineCommitter, InlineWriter, Log, LogIndex, MemberLog, MessageRef, Store, Stray,
    UpkeepRequest,
};

/// Former name of [`IgnoreRemoved`](crate::IgnoreRemoved).
#[deprecated(note = "renamed to `IgnoreRemoved`")]
pub use crate::IgnoreRemoved as Unheard;
/// Former name of [`InlineCommitter`].
#[deprecated(note = "renamed to `InlineCommitter`")]
pub use crate::InlineCommitter as Borrower;
/// Former name of [`InlineWriter`].
#[deprecated(note = "renamed to `InlineWriter`")]
pub use crate::InlineWriter as Rounds;
/// Former name of [`UpkeepRequest`].
#[deprecated(note = "renamed to `UpkeepRequest`")]
pub use crate::UpkeepRequest as Calls;

/// Former name of [`Log`].
#[deprecated(note = "renamed to `Log`")]
pub type Group = Log;

/// Former name of [`MessageRef`].
#[deprecated(note = "renamed to `MessageRef`")]
pub type Passing<'a> = MessageRef<'a>;

impl Store {
    /// Former name of [`Store::enable_inline_commit`].
    #[deprecated(note = "renamed to `enable_inline_commit`")]
    #[must_use]
    pub fn lend_rounds(&self, committer: Box<dyn InlineCommitter>) -> InlineWriter {
        self.enable_inline_commit(committer)
    }

    /// Former name of [`Store::mark_repaired`].
    #[deprecated(note = "renamed to `mark_repaired`")]
    pub fn heal(&self, count: usize) {
        self.mark_repaired(count);
    }

    /// Former name of [`Store::take_warnings`].
    #[deprecated(note = "renamed to `take_warnings`")]
    #[must_use]
    pub fn take_troubles(&self) -> Vec<String> {
        self.take_warnings()
    }

    /// Former name of [`Store::take_notices`].
    #[deprecated(note = "renamed to `take_notices`")]
    #[must_use]
    pub fn take_remarks(&self) -> Vec<String> {
        self.take_notices()
    }

    /// Former name of [`Store::upkeep_request`].
    #[deprecated(note = "renamed to `upkeep_request`")]
    #[must_use]
    pub fn calls(&self) -> UpkeepRequest {
        self.upkeep_request()
    }

    /// Former name of [`Store::quarantine`].
    ///
    /// # Errors
    /// As [`Store::quarantine`].
    #[deprecated(note = "renamed to `quarantine`")]
    pub fn set_aside(&self, stray: &Stray, why: &str) -> io::Result<Option<PathBuf>> {
        self.quarantine(stray, why)
    }
}

impl MemberLog {
    /// Former name of [`MemberLog::save_vote`].
    #[deprecated(note = "renamed to `save_vote`")]
    pub fn keep_vote(&self, vote: Bytes, done: Completion) {
        self.save_vote(vote, done);
    }

    /// Former name of [`MemberLog::truncate`].
    #[deprecated(note = "renamed to `truncate`")]
    pub fn cut(&self, from: LogIndex) {
        self.truncate(from);
    }
}
