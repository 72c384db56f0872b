//! Deprecated aliases for items that were renamed after their release.

use std::sync::Arc;

use natterjack_auth::jwt::Trust;

use crate::security::operator::Resolver;
use crate::{HttpUrl, Settings};

impl HttpUrl {
    /// Former name of [`Self::redacted`].
    #[deprecated(note = "renamed to `redacted`")]
    #[must_use]
    pub fn shown(&self, key: &str) -> String {
        self.redacted(key)
    }
}

impl Resolver {
    /// Former name of [`Self::is_dynamic`].
    #[deprecated(note = "renamed to `is_dynamic`")]
    #[must_use]
    pub const fn is_growing(&self) -> bool {
        self.is_dynamic()
    }
}

impl Settings {
    /// Former name of [`Self::apply_trust`].
    #[deprecated(note = "renamed to `apply_trust`")]
    pub fn take_on(&mut self, trust: Arc<Trust>, now_s: i64) {
        self.apply_trust(trust, now_s);
    }
}
