//! Promotion of the longest surviving copy of a group that has lost its quorum for good.
//!
//! The promoted member appends an entry that makes it the only voter. Lost members may have committed entries that it lacks, so
//! their logs must never meet its own: the entry begins a new *epoch*, the upper half of the term. A member refuses calls from an
//! earlier epoch without revealing its term. One that a leader of a later epoch calls is superseded, and its owner replaces it by
//! an empty one. The entry alone decides a promotion, so a crash leaves it either done or not begun.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use natterjack_store::seeded;
use openraft::AsyncRuntime;
use tokio::sync::oneshot;

use super::wire::Call;
use super::{Body, LogStorage, Member, Members, Position, Record, ServerId, Vote};

/// The epoch of a term; 0 until the group's first promotion.
#[must_use]
pub const fn epoch_of(term: u64) -> u64 {
    term >> u32::BITS
}

#[derive(Debug, Default)]
pub(super) struct Fence {
    /// A later epoch that is known to include this member's committed entries.
    accepted: AtomicU64,
    is_superseded: AtomicBool,
}

impl Fence {
    /// Raises the stored vote to the epoch of the log.
    pub(super) fn open(server: ServerId, storage: &dyn LogStorage) -> Self {
        let extent = storage.extent();
        let term = extent.last.map_or(0, |last| last.term);
        if epoch_of(term) > extent.vote.map_or(0, |vote| epoch_of(vote.term)) {
            let committed = false;
            storage.vote(
                Vote {
                    term,
                    server,
                    committed,
                },
                Box::new(|_| ()),
            );
        }
        Self::default()
    }
}

#[doc(hidden)]
impl<Rt: AsyncRuntime> Member<Rt> {
    /// The epoch of this member's vote.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.reporter.vote().map_or(0, |vote| epoch_of(vote.term))
    }

    /// Whether this member's log can continue in `epoch`.
    #[must_use]
    pub fn may_follow(&self, epoch: u64) -> bool {
        let own = self.epoch();
        let is_prefix = || epoch == self.fence.accepted.load(Ordering::Relaxed) || self.last().is_none();
        epoch == own || (epoch > own && is_prefix())
    }

    /// Declares that `epoch` began from a log at least as long as this one.
    pub fn accept_epoch(&self, epoch: u64) {
        self.fence.accepted.store(epoch, Ordering::Relaxed);
    }

    /// Whether the group has continued from another copy, which may lack entries of this one.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.fence.is_superseded.load(Ordering::Relaxed)
    }

    /// Makes this stopped member, whose log ends with `last`, the only voter from its next start on.
    ///
    /// # Errors
    /// When the log ends elsewhere, or cannot be written.
    pub async fn promote(&self, last: Position, epoch: u64) -> io::Result<()> {
        if self.last() != Some(last) || epoch <= self.epoch() {
            return Err(io::Error::other("the log has changed"));
        }
        let at = Position {
            term: epoch << u32::BITS,
            index: last.index.next(),
        };
        let body = Body::Members(Members::voting([self.me]));
        let (sender, written) = oneshot::channel();
        let done = Box::new(move |outcome| drop(sender.send(outcome)));
        self.doubt.storage.append(vec![Record { at, body }], done);
        written.await.map_err(io::Error::other)?
    }

    pub(super) fn check_epoch(&self, call: &Call) -> io::Result<()> {
        let epoch = call.sender().map(|(_, term)| epoch_of(term));
        let Some(epoch) = epoch.filter(|epoch| !self.may_follow(*epoch) && !seeded::has("epochs-mixed"))
        else {
            return Ok(());
        };
        if epoch > self.epoch() && matches!(call, Call::Append(_) | Call::Lacks(_)) {
            self.fence.is_superseded.store(true, Ordering::Relaxed);
        }
        Err(io::Error::other("the member belongs to another epoch"))
    }
}
