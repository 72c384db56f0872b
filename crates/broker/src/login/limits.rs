//! Computes the limits and expiry of a login, for clients and leaf nodes. Callers enforce them.

use std::time::Duration;

use natterjack_auth::jwt::callout::Approval;
use natterjack_auth::jwt::{Admission, Expiry};
use natterjack_net::clock;
use natterjack_proto::ServerError;

use crate::account::Account;

/// Time until `expiry`; `None` once it has passed.
pub fn time_left(expiry: Expiry) -> Option<Duration> {
    let at_ns = expiry.at_s.saturating_mul(1_000_000_000);
    let left_ns = u64::try_from(at_ns.saturating_sub(clock::wall().0)).ok()?;
    Some(Duration::from_nanos(left_ns))
}

/// The error for a connection whose `expiry` has passed.
pub const fn expiry_error(expiry: Expiry) -> ServerError {
    if expiry.of_account {
        ServerError::AccountAuthenticationExpired
    } else {
        ServerError::UserAuthenticationExpired
    }
}

/// The limits in a user's JWT, whether the client has presented it or an auth callout has issued it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UserLimits {
    subscriptions: Option<u64>,
    payload_bytes: Option<u64>,
}

impl UserLimits {
    pub fn new(admission: Option<&Admission>, approval: Option<&Approval>) -> Self {
        let presented = admission.map(|jwt| (jwt.max_subscriptions, jwt.max_payload));
        let issued = approval.map(|jwt| (jwt.max_subscriptions, jwt.max_payload));
        let (subscriptions, payload_bytes) = issued.or(presented).unwrap_or_default();
        Self {
            subscriptions,
            payload_bytes,
        }
    }

    /// The lower of `limit` and the user's payload limit, bytes.
    pub fn cap_payload(self, limit: usize) -> usize {
        let own = self.payload_bytes.and_then(|bytes| usize::try_from(bytes).ok());
        own.map_or(limit, |own| own.min(limit))
    }
}

/// The lowest of the server's, the account's and the user's payload limits, bytes.
pub fn max_payload(server_limit: usize, account: &Account, user: Option<UserLimits>) -> usize {
    let account_limit = account.limits.lock().max_payload;
    let limit = account_limit.map_or(server_limit, |limit| limit.min(server_limit));
    user.map_or(limit, |user| user.cap_payload(limit))
}

/// The lowest of the server's, the account's and the user's subscription limits. A server limit of 0 is unlimited.
pub fn max_subscriptions(server_limit: u64, account: &Account, user: UserLimits) -> Option<u64> {
    let server_limit = Some(server_limit).filter(|max| *max > 0);
    let account_limit = account.limits.lock().max_subscriptions;
    [server_limit, account_limit, user.subscriptions]
        .into_iter()
        .flatten()
        .min()
}
