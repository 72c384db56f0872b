//! Computes the limits and expiry of a login, for clients and leaf nodes. Callers enforce them.

use std::time::Duration;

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

/// The lowest of the server's, the account's and the JWT's payload limits, bytes.
pub fn max_payload(server_limit: usize, account: &Account, token: Option<&Admission>) -> usize {
    let account_limit = account.limits.lock().max_payload;
    let jwt_limit = token.and_then(|token| usize::try_from(token.max_payload?).ok());
    account_limit
        .into_iter()
        .chain(jwt_limit)
        .fold(server_limit, usize::min)
}

/// The lowest of the server's, the account's and the JWT's subscription limits. A server limit of 0 is unlimited.
pub fn max_subscriptions(server_limit: u64, account: &Account, token: Option<&Admission>) -> Option<u64> {
    let server_limit = Some(server_limit).filter(|max| *max > 0);
    let account_limit = account.limits.lock().max_subscriptions;
    let jwt_limit = token.and_then(|token| token.max_subscriptions);
    [server_limit, account_limit, jwt_limit]
        .into_iter()
        .flatten()
        .min()
}
