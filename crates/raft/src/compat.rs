//! Deprecated items of earlier releases: former names, and `RaftGroup`, which [`Member`] has replaced.
#![allow(deprecated, reason = "implements the deprecated items")]

pub(crate) mod group;
mod log_store;
pub(crate) mod machine;
mod network;
mod saved;
#[cfg(feature = "jetstream")]
pub(crate) mod stream;
pub(crate) mod types;

use std::io;

use natterjack_store::MemberLog;
use openraft::AsyncRuntime;

use crate::member::{
    AppliedState, ChangeError, Elections, JournalLog, Liveness, Member, Members, NeedsSnapshot, ServerId,
    Status,
};

/// Former name of [`Channel`](crate::member::Channel).
#[deprecated(note = "renamed to `Channel`")]
pub use crate::member::Channel as Way;
/// Former name of [`ElectionAction`](crate::member::ElectionAction).
#[deprecated(note = "renamed to `ElectionAction`")]
pub use crate::member::ElectionAction as Act;
/// Former name of [`Payload`](crate::member::Payload).
#[deprecated(note = "renamed to `Payload`")]
pub use crate::member::Payload as What;
/// Former name of [`ProposalId`](crate::member::ProposalId).
#[deprecated(note = "renamed to `ProposalId`")]
pub use crate::member::ProposalId as Flight;

/// Former name of [`AppliedState`].
#[deprecated(note = "renamed to `AppliedState`")]
pub type Mark = AppliedState;

/// Former name of [`Liveness`].
#[deprecated(note = "renamed to `Liveness`")]
pub type Heard = Liveness;

/// Former name of [`NeedsSnapshot`].
#[deprecated(note = "renamed to `NeedsSnapshot`")]
pub type Lack = NeedsSnapshot;

impl AppliedState {
    /// Former name of [`Self::sole_voter`].
    #[deprecated(note = "renamed to `sole_voter`")]
    #[must_use]
    pub fn alone(me: ServerId, log: &MemberLog) -> Self {
        Self::sole_voter(me, log)
    }
}

impl Elections {
    /// Former name of [`Self::needs_fast_polling`].
    #[deprecated(note = "renamed to `needs_fast_polling`")]
    #[must_use]
    pub fn is_lively(&self) -> bool {
        self.needs_fast_polling()
    }

    /// Former name of [`Self::skip_round`].
    #[deprecated(note = "renamed to `skip_round`")]
    pub fn pass(&mut self, now: std::time::Duration) {
        self.skip_round(now);
    }
}

impl JournalLog {
    /// Former name of [`Self::start_recovery`].
    #[deprecated(note = "renamed to `start_recovery`")]
    pub fn doubt(&self) {
        self.start_recovery();
    }

    /// Former name of [`Self::detect_data_loss`].
    #[deprecated(note = "renamed to `detect_data_loss`")]
    pub fn recall(&self, applied_state: &AppliedState, was_member: bool) -> bool {
        self.detect_data_loss(applied_state, was_member)
    }
}

impl<Rt: AsyncRuntime> Member<Rt> {
    /// Former name of [`Self::bootstrap`].
    ///
    /// # Errors
    /// As [`Self::bootstrap`].
    #[deprecated(note = "renamed to `bootstrap`")]
    pub async fn form(&self, voters: &Members) -> io::Result<()> {
        self.bootstrap(voters).await
    }

    /// Former name of [`Self::change_members`].
    ///
    /// # Errors
    /// As [`Self::change_members`].
    #[deprecated(note = "renamed to `change_members`")]
    pub async fn change(&self, members: &Members) -> Result<(), ChangeError> {
        self.change_members(members).await
    }

    /// Former name of [`Self::transfer_leadership`].
    ///
    /// # Errors
    /// As [`Self::transfer_leadership`].
    #[deprecated(note = "renamed to `transfer_leadership`")]
    pub async fn transfer(&self, to: ServerId) -> Result<(), ChangeError> {
        self.transfer_leadership(to).await
    }

    /// Former name of [`Self::set_lazy_replication`].
    #[deprecated(note = "renamed to `set_lazy_replication`")]
    pub fn let_followers_lag(&self, may_lag: bool) {
        self.set_lazy_replication(may_lag);
    }

    /// Former name of [`Self::applied_state`].
    #[deprecated(note = "renamed to `applied_state`")]
    #[must_use]
    pub fn mark(&self) -> AppliedState {
        self.applied_state()
    }

    /// Former name of [`Self::force_purge`].
    #[deprecated(note = "renamed to `force_purge`")]
    pub fn let_go(&self, applied_state: AppliedState) {
        self.force_purge(applied_state);
    }

    /// Former name of [`Self::may_be_stale`].
    #[deprecated(note = "renamed to `may_be_stale`")]
    #[must_use]
    pub fn may_lack_news(&self, status: &Status) -> bool {
        self.may_be_stale(status)
    }

    /// Former name of [`Self::request_heartbeat`].
    #[deprecated(note = "renamed to `request_heartbeat`")]
    pub fn ask_leader(&self) {
        self.request_heartbeat();
    }

    /// Former name of [`Self::finish_recovery`].
    #[deprecated(note = "renamed to `finish_recovery`")]
    pub fn trust(&self) {
        self.finish_recovery();
    }

    /// Former name of [`Self::needs_snapshot`].
    #[deprecated(note = "renamed to `needs_snapshot`")]
    #[must_use]
    pub fn lacks(&self) -> Option<NeedsSnapshot> {
        self.needs_snapshot()
    }

    /// Former name of [`Self::is_recovering`].
    #[deprecated(note = "renamed to `is_recovering`")]
    #[must_use]
    pub fn doubts(&self) -> bool {
        self.is_recovering()
    }
}
