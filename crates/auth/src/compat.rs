//! Deprecated aliases for items that were renamed after their release.

use crate::jwt::callout::{Approval, Callout, Exchange, Service, TargetAccount, deny_callout_requests};
use crate::jwt::{Admission, Claims, Moment, Presented, Trust, extract_token};
use crate::nkey::ServerKeys;
use crate::proxy::{Proxies, ProxyStatus};
use crate::{CertificateNames, Identity, Permissions};

/// Former name of [`ProxyStatus`].
#[deprecated(note = "renamed to `ProxyStatus`")]
pub use crate::proxy::ProxyStatus as Passage;

/// Former name of [`Exchange`].
#[deprecated(note = "renamed to `Exchange`")]
pub type Question = Exchange;

/// Former name of [`TargetAccount`].
#[deprecated(note = "renamed to `TargetAccount`")]
pub type Home = TargetAccount;

/// Former name of [`deny_callout_requests`].
#[deprecated(note = "renamed to `deny_callout_requests`")]
#[must_use]
pub fn without_asking(permissions: Option<&Permissions>) -> Permissions {
    deny_callout_requests(permissions)
}

/// Former name of [`extract_token`].
#[deprecated(note = "renamed to `extract_token`")]
#[must_use]
pub fn in_text(text: &str) -> &str {
    extract_token(text)
}

impl Exchange {
    /// Former name of [`Self::verify_response`].
    ///
    /// # Errors
    /// As for [`Self::verify_response`].
    #[deprecated(note = "renamed to `verify_response`")]
    pub fn judge(
        &self,
        keys: &ServerKeys,
        answer: &[u8],
        client: &Presented<'_>,
        now: &Moment<'_>,
        find: &dyn Fn(&str) -> Option<TargetAccount>,
    ) -> Result<Approval, String> {
        self.verify_response(keys, answer, client, now, find)
    }
}

impl Approval {
    /// Former name of [`Self::is_current`].
    #[deprecated(note = "renamed to `is_current`")]
    #[must_use]
    pub fn stands(&self, service: &Service, target: Option<&TargetAccount>) -> bool {
        self.is_current(service, target)
    }
}

impl Callout {
    /// Former name of [`Self::restrict_identity`].
    #[deprecated(note = "renamed to `restrict_identity`")]
    #[must_use]
    pub fn kept_from_asking(&self, identity: Identity) -> Identity {
        self.restrict_identity(identity)
    }
}

impl<T> Claims<T> {
    /// Former name of [`Self::time_error`].
    #[deprecated(note = "renamed to `time_error`")]
    #[must_use]
    pub const fn untimely(&self, now_s: i64) -> Option<&'static str> {
        self.time_error(now_s)
    }
}

impl Trust {
    /// Former name of [`Self::is_current`].
    #[deprecated(note = "renamed to `is_current`")]
    #[must_use]
    pub fn stands_by(&self, known: &Admission) -> bool {
        self.is_current(known)
    }

    /// Former name of [`Self::remove_account`].
    #[deprecated(note = "renamed to `remove_account`")]
    pub fn dismiss(&mut self, key: &str) -> bool {
        self.remove_account(key)
    }
}

impl CertificateNames {
    /// Former name of [`Self::matches_user`].
    #[deprecated(note = "renamed to `matches_user`")]
    #[must_use]
    pub fn stands_for(&self, user: &str) -> bool {
        self.matches_user(user)
    }
}

impl Proxies {
    /// Former name of [`Self::status`].
    #[deprecated(note = "renamed to `status`")]
    #[must_use]
    pub fn passage(&self, nonce: &str, signature: Option<&str>) -> ProxyStatus {
        self.status(nonce, signature)
    }
}
