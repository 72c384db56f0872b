//! Authentication of all kinds of connections.
//!
//! `natterjack_auth::listener` makes the decision without I/O. [`Login::run`] calls it in a loop, and performs the step
//! that it returns:
//!
//! - `Check`: verifies a bcrypt password on a worker thread, and retries with the result.
//! - an auth callout: sends the request, and retries with the approval.
//! - an OIDC token with an unknown key: waits for a fetch of the provider's keys, and retries.
//! - a denial because the JWT's account is unknown: fetches that account once, and retries.
//! - a grant or any other denial: ends the login.
//!
//! Each iteration reads the active configuration again, so a result is never based on a configuration that was replaced
//! during a wait. A connection is revalidated by running its login again (`revalidate.rs`).

pub(crate) mod callout;
pub mod limits;
pub(crate) mod listeners;
pub mod oidc;
pub(crate) mod password_checks;
pub mod quota;
pub(crate) mod revalidate;
pub(crate) mod state;
pub mod unauthenticated;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_auth::Credentials;
use natterjack_auth::certificate::BY_SHORT_SUBJECT;
use natterjack_auth::jwt::callout::{Approval, Service};
use natterjack_auth::jwt::{Admission, Moment, Refusal, UserClaims, decode};
use natterjack_auth::limits::Limits;
use natterjack_auth::listener::{Attempt, Denial, Evidence, Grant, Listener, Step};
use natterjack_auth::oidc::{Issuers, Refusal as OidcRefusal};
use natterjack_auth::proxy::ProxyStatus;
use natterjack_net::clock;
use natterjack_net::tls::Endpoint;
use natterjack_proto::{Connect, ServerError};
use tokio::time::timeout;

use crate::account::Account;
use crate::active_config::ActiveConfig;
use crate::broker::Broker;
use crate::conn::{CloseReason, Conn, Kind, log_text};
use crate::login::callout::authorize::{CalloutClient, target_account};
use crate::{operator, system};
use listeners::ListenerSettings;

/// The maximum number of JWKS fetches that a login waits for. The first may predate the token's signing key.
const KEY_WAITS_MAX: usize = 2;

/// A connection with the credentials that it presented.
#[derive(Debug)]
pub struct Login {
    broker: Arc<Broker>,
    conn: Arc<Conn>,
    pub presented: Connect,
    /// The nonce that the connection was asked to sign.
    nonce: String,
    pub evidence: Evidence,
    /// Whether the connection is already logged in with these credentials.
    pub is_revalidation: bool,
}

/// A successful login.
#[derive(Debug)]
pub struct Admitted {
    pub grant: Grant,
    pub account: Arc<Account>,
    /// The user's `limits`. They count over the connections with the same account and `grant.identity.user`.
    pub limits: Limits,
}

/// A failed login, and how to close its connection.
#[derive(Debug)]
pub struct Denied {
    /// The error to send to the other side, if any.
    pub error: Option<ServerError>,
    pub reason: CloseReason,
    /// The auth callout account to notify, and the reason to report there.
    callout: Option<(String, String)>,
}

impl Denied {
    const fn new(error: Option<ServerError>, reason: CloseReason) -> Self {
        Self {
            error,
            reason,
            callout: None,
        }
    }

    pub(crate) const fn violation(reason: CloseReason) -> Self {
        Self::new(Some(ServerError::AuthorizationViolation), reason)
    }

    const fn timeout() -> Self {
        Self::new(
            Some(ServerError::AuthenticationTimeout),
            CloseReason::AuthenticationTimeout,
        )
    }

    /// Whether the credentials were rejected, as opposed to a login that expired or timed out.
    pub const fn is_violation(&self) -> bool {
        matches!(self.error, Some(ServerError::AuthorizationViolation))
    }

    /// Publishes an authentication error event in the auth callout's account, if there is one.
    pub fn notify_callout(&self, broker: &Arc<Broker>, conn: &Conn) {
        if let Some((account, reason)) = &self.callout {
            system::on_callout_auth_error(broker, conn, account, reason);
        }
    }
}

/// Waits for `future` until `deadline`, monotonic nanoseconds.
async fn with_deadline<T>(deadline: Option<u64>, future: impl Future<Output = T>) -> Result<T, Denied> {
    let Some(deadline) = deadline else {
        return Ok(future.await);
    };
    let left = Duration::from_nanos(deadline.saturating_sub(clock::mono()));
    timeout(left, future).await.map_err(|_| Denied::timeout())
}

/// An empty field counts as absent, as in nats-server.
fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

impl Login {
    pub fn new(broker: &Arc<Broker>, conn: &Arc<Conn>, presented: Connect, nonce: &str) -> Self {
        Self {
            broker: Arc::clone(broker),
            conn: Arc::clone(conn),
            presented,
            nonce: nonce.to_owned(),
            evidence: Evidence::default(),
            is_revalidation: false,
        }
    }

    /// Authenticates the connection. `deadline` limits the waits for a password hash, an account JWT and a
    /// provider's keys; an auth callout has its own timeout. The result is valid for the configuration that is active on return.
    ///
    /// # Errors
    /// The login is denied; the cause has been logged.
    pub async fn run(&mut self, deadline: Option<u64>) -> Result<Admitted, Denied> {
        let (mut fetched, mut is_first) = (None, !self.is_revalidation);
        let mut key_waits = 0;
        loop {
            let stepped_ns = clock::mono();
            let step = self.step()?;
            if std::mem::take(&mut is_first) {
                self.log_certificate(&step);
            }
            match step {
                Step::Admit(grant) => return self.admit(grant),
                Step::CheckPassword(check) => {
                    let result = self.broker.logins.password_checks.submit(check.clone());
                    let identity = with_deadline(deadline, result)
                        .await?
                        .map_err(|_| Denied::timeout())?;
                    self.evidence.password = Some((check, identity.is_some()));
                }
                Step::Callout(service, token) => {
                    // Boxed, so that logins without a callout have a small future.
                    let approval = Box::pin(self.run_callout(service, token)).await?;
                    self.evidence.approval = Some(Arc::new(approval));
                }
                Step::FetchKeys(issuer) if key_waits < KEY_WAITS_MAX => {
                    key_waits += 1;
                    with_deadline(deadline, Box::pin(self.wait_for_keys(&issuer, stepped_ns)))
                        .await
                        .map_err(|_| self.deny_missing_key(&issuer, true))?;
                }
                Step::FetchKeys(issuer) => return Err(self.deny_missing_key(&issuer, false)),
                Step::Refuse(denial) => {
                    let missing = match &denial {
                        Denial::Token(refusal) if !self.is_revalidation => refusal.account(),
                        _ => None,
                    };
                    let missing = missing.filter(|account| fetched.as_deref() != Some(*account));
                    let Some(fetch) =
                        missing.and_then(|account| operator::fetch::for_login(&self.broker, account))
                    else {
                        return Err(self.deny(&denial));
                    };
                    fetched = missing.map(str::to_owned);
                    with_deadline(deadline, operator::wait_for_fetch(fetch)).await?;
                }
            }
        }
    }

    fn key_cache(&self, issuer: &str) -> Option<Arc<oidc::KeyCache>> {
        let providers = oidc::Providers {
            broker: &self.broker,
            config: &self.broker.config.load(),
        };
        providers.cache(issuer)
    }

    /// Denies a token whose key is not in the cache. The key may be valid, unless the provider has answered.
    fn deny_missing_key(&self, issuer: &str, has_timed_out: bool) -> Denied {
        let refusal = match self.key_cache(issuer) {
            Some(cache) if cache.keys().is_empty() => OidcRefusal::NoKeys,
            Some(cache) if !self.is_revalidation && (has_timed_out || cache.has_failed()) => {
                OidcRefusal::OutdatedKeys
            }
            _ => OidcRefusal::UnknownKey,
        };
        self.deny(&Denial::Oidc(refusal))
    }

    /// A revalidation causes no fetch: its key was withdrawn, unless a reload has named another source of keys.
    async fn wait_for_keys(&self, issuer: &str, missed_ns: u64) {
        match self.key_cache(issuer) {
            Some(cache) if self.is_revalidation => cache.first_fetch().await,
            Some(cache) => cache.fetch_for_login(missed_ns).await,
            None => {}
        }
    }

    fn step(&mut self) -> Result<Step, Denied> {
        let config = self.broker.config_for(&self.conn);
        let settings = ListenerSettings::for_conn(&self.broker, &config, &self.conn);
        let peer = self.conn.io.tls().map(|tls| tls.peer.as_ref());
        let endpoint = settings.endpoint();
        if let (Some(endpoint), Some(peer)) = (endpoint, peer)
            && !endpoint.passes_pins(peer)
        {
            return Err(revalidate::deny_unpinned(&self.conn));
        }
        let is_verified = endpoint.is_some_and(|tls| tls.options.verifies_presented());
        let presented = &self.presented;
        let attempt = Attempt {
            kind: self.conn.connection_type(),
            credentials: Credentials {
                user: non_empty(&presented.user),
                password: non_empty(&presented.pass),
                token: non_empty(&presented.auth_token),
                nkey: non_empty(&presented.nkey),
                signature: non_empty(&presented.sig),
                nonce: &self.nonce,
                other: non_empty(&presented.jwt).is_some(),
            },
            jwt: presented.jwt.as_deref(),
            proxy_signature: non_empty(&presented.proxy_sig),
            certificate: peer.flatten().filter(|_| is_verified).map(|peer| &peer.names),
            address: Some(self.conn.client_address().ip()),
        };
        let providers = oidc::Providers {
            broker: &self.broker,
            config: &config,
        };
        let has_providers = settings.uses_server_auth && !config.logins.oidc.is_empty();
        let listener = Listener {
            oidc: has_providers.then_some(&providers as &dyn Issuers),
            users: &settings.users,
            trust: config.trust.as_deref().filter(|_| settings.uses_server_auth),
            callout: config
                .logins
                .callout
                .as_ref()
                .filter(|_| settings.uses_server_auth),
            proxies: &settings.proxies,
            target_account: &|name| target_account(&config, name),
        };
        let now = Moment::at(clock::unix_s(), &clock::second_of_day);
        let step = listener.log_in(&attempt, &mut self.evidence, &now);
        if endpoint.is_some_and(|endpoint| self.escapes_name_constraint(endpoint)) {
            self.evidence.certified = None;
            return Ok(Step::Refuse(Denial::UnknownCertificate));
        }
        // Whoever reaches the monitoring port can use the console, even where the client port is closed to them.
        if let Step::Admit(grant) = &step
            && self.conn.is_console
            && !listener.has_verified_secret(&attempt, grant)
        {
            return Err(Denied::violation(CloseReason::AuthenticationFailure));
        }
        if let ProxyStatus::Trusted(key) = &self.evidence.proxy {
            self.conn.state.lock().proxy = Some(key.clone());
        }
        Ok(step)
    }

    /// Whether the certificate was mapped to a user by a short form of its subject, which lacks an attribute that its CA
    /// is confined by. Otherwise a CA for `DC=team` could issue `DC=team, CN=admin` to log in as `CN=admin`.
    fn escapes_name_constraint(&self, endpoint: &Endpoint) -> bool {
        let (Some((_, BY_SHORT_SUBJECT)), Some(tls)) = (&self.evidence.certified, self.conn.io.tls()) else {
            return false;
        };
        tls.peer
            .as_ref()
            .is_some_and(|peer| peer.names.has_long_subject())
            && endpoint.requires_long_subject(&tls.certificates())
    }

    fn admit(&self, mut grant: Grant) -> Result<Admitted, Denied> {
        let identity = &mut grant.identity;
        if grant.approval.is_some() && identity.user.is_none() {
            identity.user = user_name(&self.credentials(), None);
        } else if identity.user.is_none()
            && let Some(account) = listeners::default_account(&self.broker, &self.conn)
        {
            identity.account = account;
        }
        // Old clients may name an account in CONNECT, which current nats-server versions reject.
        let names_account = !self.presented.account.is_empty() || self.presented.new_account;
        let limits = self.limits_of(&grant);
        let permissions = grant.identity.permissions.as_deref();
        let needs_client =
            limits.consumers.is_some() || permissions.is_some_and(|own| own.grants.is_private());
        if needs_client && self.conn.kind() == Kind::Leaf {
            let label = self.conn.label();
            tracing::error!(
                "{label} - A leaf node's user cannot have grants, a private inbox or limits.consumers"
            );
            return Err(Denied::violation(CloseReason::AuthenticationFailure));
        }
        match self.broker.accounts.get_configured(&grant.identity.account) {
            Some(account) if !names_account => Ok(Admitted {
                limits,
                grant,
                account,
            }),
            _ => Err(Denied::violation(CloseReason::AuthenticationFailure)),
        }
    }

    /// The `limits` of the user that `grant` admits.
    fn limits_of(&self, grant: &Grant) -> Limits {
        if let Some(user) = &grant.oidc {
            return user.limits;
        }
        let config = self.broker.config_for(&self.conn);
        let user = grant.identity.user.as_ref();
        let Some(limits) = user.and_then(|user| config.logins.user_limits.get(user)) else {
            return Limits::default();
        };
        // The user of a JWT, a callout or a listener's own list only shares its name with the configured one.
        let is_configured = grant.admission.is_none()
            && grant.approval.is_none()
            && ListenerSettings::for_conn(&self.broker, &config, &self.conn).uses_server_auth;
        if is_configured { *limits } else { Limits::default() }
    }

    /// Logs how the certificate was mapped to a user, if the first `step` has tried that.
    fn log_certificate(&self, step: &Step) {
        let certified = self.evidence.certified.as_ref();
        if certified.is_none() && !matches!(step, Step::Refuse(Denial::UnknownCertificate)) {
            return;
        }
        let label = self.conn.label();
        let peer = self.conn.io.tls().and_then(|tls| tls.peer.as_ref());
        if peer.is_some_and(|peer| peer.chain.len() > 1) {
            natterjack_net::debug!("{label} - Multiple peer certificates found, selecting first");
        }
        let Some((user, source)) = certified else { return };
        natterjack_net::debug!("{label} - Using {source} for auth [{user:?}]");
        if let Some(sent) = non_empty(&self.presented.user).filter(|sent| sent != user) {
            tracing::warn!("User {sent:?} found in connect proto, but user required from cert");
        }
    }

    /// The presented CONNECT, with the user that the certificate maps to.
    pub fn credentials(&self) -> Connect {
        let mut connect = self.presented.clone();
        if let Some((user, _)) = &self.evidence.certified {
            connect.user = Some(user.clone());
        }
        connect
    }

    /// The CONNECT as monitoring and the log show it after `grant`: OIDC and an auth callout replace the credentials.
    pub fn reported_connect(&self, grant: &Grant) -> Connect {
        let mut connect = self.credentials();
        if grant.oidc.is_some() {
            connect.user.clone_from(&grant.identity.user);
            (connect.pass, connect.auth_token) = (None, None);
            (connect.nkey, connect.jwt) = (None, None);
        }
        if let Some(approval) = &grant.approval {
            connect.jwt = None;
            if let Some(name) = &approval.identity.user {
                connect.user = Some(name.clone());
                (connect.nkey, connect.auth_token) = (None, None);
            }
        }
        connect
    }

    /// Sends one auth callout request. If the response names an unknown account, fetches that account and validates the
    /// response again.
    async fn run_callout(&self, service: Service, token: Option<Arc<Admission>>) -> Result<Approval, Denied> {
        let auth_failure = || Denied::violation(CloseReason::AuthenticationFailure);
        let callout = self.with_callout_client(|client| {
            client.send_request(service, token.as_deref(), &self.credentials())
        });
        let mut callout = callout.ok_or_else(auth_failure)?;
        let response = callout.response().await;
        let validate =
            || self.with_callout_client(|client| client.validate_response(&callout, response.as_deref()));
        let mut result = validate();
        let missing = result
            .as_ref()
            .err()
            .and_then(|rejection| rejection.missing_account.as_deref());
        if let Some(fetch) = missing.and_then(|account| operator::fetch(&self.broker, account)) {
            operator::wait_for_fetch(fetch).await;
            result = validate();
        }
        result.map_err(|rejection| {
            if !rejection.text.is_empty() {
                tracing::warn!("{}", rejection.text);
            }
            Denied {
                callout: Some((callout.question.service().account().to_owned(), rejection.text)),
                ..auth_failure()
            }
        })
    }

    fn with_callout_client<T>(&self, action: impl FnOnce(&CalloutClient<'_>) -> T) -> T {
        let config = self.broker.config_for(&self.conn);
        let settings = ListenerSettings::for_conn(&self.broker, &config, &self.conn);
        action(&CalloutClient {
            broker: &self.broker,
            config: &config,
            conn: &self.conn,
            nonce: &self.nonce,
            endpoint: settings.endpoint(),
            is_proxied: self.evidence.proxy.is_trusted(),
        })
    }

    /// Logs `denial`, and chooses the error for it.
    fn deny(&self, denial: &Denial) -> Denied {
        let label = self.conn.label();
        match denial {
            Denial::Credentials => {}
            Denial::Oidc(_) => tracing::error!("{label} - {denial}"),
            Denial::Token(Refusal::Source(_) | Refusal::Times) => tracing::error!("{label} - {denial}"),
            _ => natterjack_net::debug!("{label} - {denial}"),
        }
        if matches!(denial, Denial::Token(Refusal::Pinned(_))) {
            self.broker
                .counters
                .pinned_account_failures
                .fetch_add(1, Ordering::Relaxed);
        }
        let mut denied = match (denial, self.is_revalidation) {
            (Denial::UntrustedProxy, _) => return Denied::violation(CloseReason::ProxyNotTrusted),
            (Denial::ProxyRequired, _) => Denied::violation(CloseReason::ProxyRequired),
            (Denial::Token(Refusal::Revoked), true) => Denied::new(
                Some(ServerError::UserAuthenticationRevoked),
                CloseReason::CredentialsRevoked,
            ),
            (Denial::Token(Refusal::AccountExpired(_)), true) => Denied::new(
                Some(ServerError::AccountAuthenticationExpired),
                CloseReason::AuthenticationExpired,
            ),
            // The token may be valid. Clients stop reconnecting after two authentication errors, so none is sent.
            (Denial::Oidc(OidcRefusal::NoKeys | OidcRefusal::OutdatedKeys), _) => {
                Denied::new(None, CloseReason::AuthenticationTimeout)
            }
            (Denial::Oidc(OidcRefusal::Expired), true) => Denied::new(
                Some(ServerError::UserAuthenticationExpired),
                CloseReason::AuthenticationExpired,
            ),
            (Denial::Token(Refusal::Issuer) | Denial::ScopeChanged, true) => {
                Denied::new(None, CloseReason::AuthenticationFailure)
            }
            _ => Denied::violation(CloseReason::AuthenticationFailure),
        };
        let config = self.broker.config_for(&self.conn);
        if let Some(account) = self.callout_account(&config) {
            let reason = match denial {
                Denial::ProxyRequired => "Proxy connection required",
                _ => denied.reason.text(),
            };
            denied.callout = Some((account, reason.to_owned()));
        }
        denied
    }

    /// The account of the configured auth callout, if this connection's listener uses it.
    fn callout_account(&self, config: &ActiveConfig) -> Option<String> {
        let callout = config.logins.callout.as_ref()?;
        let is_used = ListenerSettings::for_conn(&self.broker, config, &self.conn).uses_server_auth;
        is_used.then(|| callout.account.clone())
    }
}

/// Shown in place of a token.
const REDACTED: &str = "[REDACTED]";

/// The user name to report for `connect`: its nkey, its user, the JWT's public `key`, or a redacted token.
pub fn user_name(connect: &Connect, key: Option<String>) -> Option<String> {
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let token = non_empty(&connect.auth_token).map(|_| REDACTED.to_owned());
    non_empty(&connect.nkey)
        .or_else(|| non_empty(&connect.user).map(|name| log_text::user_name(&name).to_owned()))
        .or(key)
        .or(token)
}

/// The user JWT in `password`, if it is one. MQTT has no other field for it.
pub fn jwt_in_password(password: Option<&str>) -> Option<&str> {
    password.filter(|text| decode::<UserClaims>(text).is_ok())
}
