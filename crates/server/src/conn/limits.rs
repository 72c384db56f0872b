//! Login by token in operator mode. `natterjack_auth::jwt` decides who may log in, and for how long.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::jwt::callout::Service;
use natterjack_auth::jwt::{Admission, Entry, Expiry, Moment, Presented, Refusal, Trust};
use natterjack_proto::{Connect, ServerError};

use super::CloseReason;
use super::login::{Asked, Cause, PendingLogin};
use super::session::Session;
use crate::admission::{deny_callout_subject, expired, max_payload, max_subscriptions, time_left};
use crate::operator::Fetched;
use crate::{clock, operator};

/// End of a client's login.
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
    /// Logs the client in by the token in `connect`. The login is over when this returns.
    pub(super) fn log_in_by_token(&mut self, trust: &Trust, connect: Connect, cause: Cause) {
        let known = self.admission.as_ref();
        if cause == Cause::Reload && known.is_some_and(|known| trust.stands_by(known)) {
            return;
        }
        let client = Presented {
            token: connect.jwt.as_deref(),
            signature: connect.sig.as_deref(),
            nonce: &self.nonce,
            kind: self.conn.connection_type(),
            address: Some(self.conn.client().ip()),
            is_proxied: self.passage.is_trusted(),
        };
        match trust.enter(&client, &Moment::at(clock::unix_s(), &clock::second_of_day)) {
            Ok(Entry::Callout(admission)) => {
                let service = Service::OfAccount(Arc::clone(&admission.tenant));
                self.ask_service(service, Some(&admission), connect, cause);
            }
            Ok(Entry::Admitted(admission)) => {
                let admission = deny_callout_subject(admission);
                let other = |known: &Arc<Admission>| !known.has_same_scope(&admission);
                if cause == Cause::Reload && known.is_some_and(other) {
                    return self.conn.close(CloseReason::AuthenticationFailure);
                }
                self.login_end = admission.expires.map(LoginEnd::at);
                let identity = admission.identity.clone();
                self.admission = Some(Arc::new(admission));
                self.conn.facts.lock().admission.clone_from(&self.admission);
                self.finish_login(connect, cause, Some(identity));
                self.keep_to_limits();
            }
            Ok(_) => self.finish_login(connect, cause, None),
            Err(refusal) => self.refuse_token(&refusal, connect, cause),
        }
    }

    fn refuse_token(&mut self, refusal: &Refusal, connect: Connect, cause: Cause) {
        let missing = refusal.account().filter(|_| cause != Cause::Reload);
        if let Some(fetch) = missing.and_then(|account| self.fetch(account)) {
            self.login = Some(Box::new(PendingLogin::new(connect, cause, Asked::Account(fetch))));
            return;
        }
        if matches!(refusal, Refusal::Pinned(_)) {
            let counters = &self.lane.server.counters;
            counters.unpinned.fetch_add(1, Ordering::Relaxed);
        }
        let label = self.conn.label();
        match refusal {
            Refusal::Source(_) | Refusal::Times => tracing::error!("{label} - {refusal}"),
            _ => tracing::debug!("{label} - {refusal}"),
        }
        match (cause, refusal) {
            (Cause::Reload, Refusal::Revoked) => self.end(
                Some(&ServerError::UserAuthenticationRevoked),
                CloseReason::CredentialsRevoked,
            ),
            (Cause::Reload, Refusal::AccountExpired(_)) => self.end(
                Some(&ServerError::AccountAuthenticationExpired),
                CloseReason::AuthenticationExpired,
            ),
            (Cause::Reload, Refusal::Issuer) => self.conn.close(CloseReason::AuthenticationFailure),
            (_, Refusal::Proxy) => self.refuse_credentials(&connect, CloseReason::ProxyRequired),
            _ => self.finish_login(connect, cause, None),
        }
    }

    /// Requests the token of `account`, once per client.
    pub(super) fn fetch(&mut self, account: &str) -> Option<Fetched> {
        if self.fetched.as_deref() == Some(account) {
            return None;
        }
        self.fetched = Some(account.to_owned());
        operator::fetch(&self.server, account)
    }

    /// Closes the connection of a client whose user or account token has expired.
    pub(super) fn close_if_expired(&mut self, now: u64) {
        if let Some(end) = self.login_end.take_if(|end| end.at <= now) {
            self.end(Some(&expired(end.expiry)), CloseReason::AuthenticationExpired);
        }
    }

    /// Applies the limits of user and account; a client that has as many subscriptions as it may have is disconnected, as in
    /// nats-server.
    fn keep_to_limits(&mut self) {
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

    /// Largest message the client may publish, bytes.
    pub(super) fn max_payload(&self) -> usize {
        let server = self.live.options.limits.max_payload_bytes;
        let account = &self.lane.account;
        if self.admission.is_none() {
            return account.limits.lock().max_payload.unwrap_or(server);
        }
        max_payload(server, account, self.admission.as_deref())
    }

    /// Most subscriptions the client may have.
    pub(super) fn max_subscriptions(&self) -> Option<u64> {
        let server = self.server.options.limits.max_subscriptions;
        max_subscriptions(server, &self.lane.account, self.admission.as_deref())
    }
}
