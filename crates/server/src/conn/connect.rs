//! CONNECT: parses its options and moves the client into its account. `login.rs` checks the credentials.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::Identity;
use natterjack_auth::access::Party;
use natterjack_proto::{Connect, ServerError};

use super::CloseReason;
use super::login::Cause;
use super::session::Session;
use crate::account::{Account, Accounts};
use crate::router::lane::Lane;
use crate::{clock, log, system};

/// Shown in place of a token.
const REDACTED: &str = "[REDACTED]";

/// The user name to report for `connect`: its nkey, its user, the JWT's public `key`, or a redacted token.
pub(crate) fn named_by(connect: &Connect, key: Option<String>) -> Option<String> {
    let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let token = given(&connect.auth_token).map(|_| REDACTED.to_owned());
    given(&connect.nkey)
        .or_else(|| given(&connect.user))
        .or(key)
        .or(token)
}
/// The highest supported client protocol version.
const PROTOCOL_MAX: i64 = 1;

impl Session {
    pub(super) fn on_connect(&mut self, json: &[u8]) {
        let parsed = if self.connected {
            self.connect.clone().updated(json)
        } else {
            Connect::parse(json)
        };
        if self.conn.round_trip_ns.load(Ordering::Relaxed) == 0 {
            // The first round trip is that of INFO and CONNECT.
            let ns = (clock::wall().0 - self.conn.started.0).max(1);
            self.conn.round_trip_ns.store(ns, Ordering::Relaxed);
        }
        let connect = match parsed {
            Ok(mut connect) => {
                if let Some(websocket) = self.conn.io.websocket() {
                    websocket.complete(&mut connect);
                }
                connect
            }
            Err(error) => {
                tracing::error!("{} - {error}", self.conn.label());
                self.conn.close(CloseReason::ProtocolViolation);
                return;
            }
        };
        self.log_in(connect, Cause::Connect);
    }

    /// Applies the user and permissions of `identity` to the connection.
    pub(super) fn permit(&mut self, identity: Identity) {
        self.party = Party::client(identity.account == self.server.system_account());
        self.permissions = identity.permissions;
        self.permitted.clear();
        self.conn.permit(identity.user, self.permissions.clone());
    }

    /// Rejects a login: logs it, notifies the client and the system account, and closes the connection for `reason`.
    pub(super) fn refuse_credentials(&mut self, connect: &Connect, reason: CloseReason) {
        let who = log::client::credentials(connect);
        tracing::error!("{} - authentication error{who}", self.conn.label());
        {
            let mut facts = self.conn.facts.lock();
            facts.connect = connect.clone();
            facts.user = named_by(connect, None);
        }
        self.refuse(&ServerError::AuthorizationViolation);
        self.conn.close(reason);
        if !self.conn.joined.load(Ordering::Relaxed) {
            system::on_refused(&self.server, &self.conn, reason);
        }
    }

    /// Moves the connection to `account`. Returns `false` if the connection is closed instead, for example at the
    /// account's connection limit.
    pub(super) fn join(&mut self, account: &Arc<Account>) -> bool {
        let moved = !Arc::ptr_eq(account, &self.lane.account);
        if self.connected && !moved {
            return true;
        }
        if self.connected && self.conn.is_mqtt() {
            // The MQTT session and will message belong to the old account, and must end there.
            self.conn.close(CloseReason::AuthenticationFailure);
            return false;
        }
        let most = account.limits.lock().max_connections;
        let held = u64::try_from(account.clients.load(Ordering::Relaxed)).unwrap_or(0);
        let elsewhere = || account.elsewhere.count(&self.server).clients;
        if most.is_some_and(|most| held.saturating_add(elsewhere()) >= most) {
            self.end(
                Some(&ServerError::MaximumAccountConnections),
                CloseReason::MaxAccountConnectionsExceeded,
            );
            return false;
        }
        if moved {
            let subs: Vec<_> = {
                let mut facts = self.conn.facts.lock();
                facts.account = Arc::clone(account);
                facts.subs.drain().map(|(_, sub)| sub).collect()
            };
            self.lane.account.unsubscribe_all(&subs);
            self.lane.flush();
            let before = std::mem::replace(&mut self.lane, Lane::new(&self.server, account)).account;
            if self.connected {
                before.clients.fetch_sub(1, Ordering::Relaxed);
                system::on_moved(&self.server, &before);
            }
        }
        Accounts::client_joined(account);
        if self.connected {
            system::on_moved(&self.server, account);
        }
        if let Some(most) = account.limits.lock().max_payload {
            self.parser.max_payload = Some(most);
        }
        true
    }

    /// Marks the client as logged in: cancels the authentication timeout, and publishes the connect event the first
    /// time.
    pub(super) fn enter(&mut self) {
        self.connected = true;
        self.auth_deadline = None;
        self.slot = None;
        if !self.conn.joined.swap(true, Ordering::Relaxed) {
            self.keepalive.on_login(clock::mono(), rand::random());
            system::on_connected(&self.server, &self.conn);
        }
    }

    /// Applies the options of `connect` after the login. Monitoring shows `reported` instead of `connect`.
    pub(super) fn accept(&mut self, connect: Connect, shown: Connect) {
        self.conn.facts.lock().connect = shown;
        self.connected = true;
        self.connect = connect;
        if !(0..=PROTOCOL_MAX).contains(&self.connect.protocol) {
            self.end(
                Some(&ServerError::InvalidClientProtocol),
                CloseReason::BadClientProtocolVersion,
            );
            return;
        }
        let headers = self.connect.headers && !self.server.options.no_header_support;
        self.parser.headers = headers;
        self.conn.headers.store(headers, Ordering::Relaxed);
        self.conn.echo.store(self.connect.echo, Ordering::Relaxed);
        self.conn
            .no_responders
            .store(self.connect.no_responders, Ordering::Relaxed);
        if self.connect.no_responders && !headers {
            self.end(
                Some(&ServerError::NoRespondersRequiresHeaders),
                CloseReason::NoRespondersRequiresHeaders,
            );
            return;
        }
        self.enter();
        self.say_ok();
    }
}
