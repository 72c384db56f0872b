//! The limits that follow from a client's login: expiry, payload size and subscriptions.

use natterjack_auth::jwt::Expiry;
use natterjack_proto::ServerError;

use super::CloseReason;
use super::session::Session;
use crate::clock;
use crate::login::limits::{expired, max_payload, max_subscriptions, time_left};

/// When a client's login expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LoginEnd {
    /// Monotonic nanoseconds.
    pub(super) at: u64,
    expiry: Expiry,
}

impl LoginEnd {
    /// Converts `expiry` to the monotonic clock.
    pub(super) fn at(expiry: Expiry) -> Self {
        let left_ns = time_left(expiry).and_then(|left| u64::try_from(left.as_nanos()).ok());
        Self {
            at: clock::mono().saturating_add(left_ns.unwrap_or(0)),
            expiry,
        }
    }
}

impl Session {
    /// Closes the connection if the user's or the account's JWT has expired.
    pub(super) fn close_if_expired(&mut self, now: u64) {
        if let Some(end) = self.login_end.take_if(|end| end.at <= now) {
            self.end(Some(&expired(end.expiry)), CloseReason::AuthenticationExpired);
        }
    }

    /// Applies the user's and the account's limits. A client at or above its subscription limit is disconnected, as in
    /// nats-server.
    pub(super) fn keep_to_limits(&mut self) {
        if self.conn.is_closed() {
            return;
        }
        self.parser.max_payload = Some(self.max_payload());
        let held = self.conn.facts.lock().subs.len() as u64;
        if self.max_subscriptions().is_some_and(|most| held >= most) {
            self.end(
                Some(&ServerError::MaximumSubscriptions),
                CloseReason::MaxSubscriptionsExceeded,
            );
        }
    }

    /// Maximum payload that the client may publish, bytes.
    pub(super) fn max_payload(&self) -> usize {
        let server = self.live.options.limits.max_payload_bytes;
        let account = &self.lane.account;
        if self.admission.is_none() {
            return account.limits.lock().max_payload.unwrap_or(server);
        }
        max_payload(server, account, self.admission.as_deref())
    }

    /// Maximum number of subscriptions that the client may have.
    pub(super) fn max_subscriptions(&self) -> Option<u64> {
        let server = self.server.options.limits.max_subscriptions;
        max_subscriptions(server, &self.lane.account, self.admission.as_deref())
    }
}
