//! The login decision for every listener: clients, WebSocket, MQTT, leaf nodes, routes and gateways.
//!
//! [`Listener::log_in`] never blocks. If a password hash must be checked, an auth callout made or keys fetched, it returns
//! that as the next [`Step`]; the caller adds the result to the connection's [`Evidence`] and calls again. Revalidating a
//! connection is the same call with the new configuration and the old evidence, so slow steps are repeated only if the
//! change invalidates their result.

use std::net::IpAddr;
use std::sync::Arc;

use crate::jwt::callout::{
    Approval, Callout, Decider, Service, TargetAccount, deny_callout_requests, deny_callout_traffic,
};
use crate::jwt::{Admission, Entry, Expiry, Moment, Presented, Refusal, Trust};
use crate::oidc::{self, Issuers, Proof, Token, TokenUser};
use crate::proxy::{Proxies, ProxyStatus};
use crate::users::Users;
use crate::{CertificateNames, Credentials, Identity, Login, PasswordCheck};

/// The authentication settings of one listener.
#[derive(Clone, Copy)]
pub struct Listener<'a> {
    /// The configured users.
    pub users: &'a Users,
    /// Trusted operators and accounts, in operator mode.
    pub trust: Option<&'a Trust>,
    /// The configured auth callout.
    pub callout: Option<&'a Arc<Callout>>,
    /// The OIDC providers, if any are configured.
    pub oidc: Option<&'a dyn Issuers>,
    /// Trusted proxies, and the users that must come through one.
    pub proxies: &'a Proxies,
    /// Looks up an account that an auth callout has chosen.
    pub target_account: &'a dyn Fn(&str) -> Option<TargetAccount>,
}

impl std::fmt::Debug for Listener<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}

/// Everything that a connection presents.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attempt<'a> {
    /// The connection type, as named in `allowed_connection_types`.
    pub kind: &'a str,
    /// The credentials from `CONNECT`.
    pub credentials: Credentials<'a>,
    /// The user JWT.
    pub jwt: Option<&'a str>,
    /// A proxy's signature of the nonce.
    pub proxy_signature: Option<&'a str>,
    /// The names in the client certificate, if TLS has verified one.
    pub certificate: Option<&'a CertificateNames>,
    /// The client's IP address.
    pub address: Option<IpAddr>,
}

impl Attempt<'_> {
    /// The parts of the attempt that JWT login needs.
    #[must_use]
    pub const fn presented(&self, evidence: &Evidence) -> Presented<'_> {
        Presented {
            token: self.jwt,
            signature: self.credentials.signature,
            nonce: self.credentials.nonce,
            kind: self.kind,
            address: self.address,
            is_proxied: evidence.proxy.is_trusted(),
        }
    }
}

/// Results of earlier steps for one set of credentials.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// Whether the connection comes through a trusted proxy.
    pub proxy: ProxyStatus,
    /// The user that `verify_and_map` found for the client certificate, and the certificate field that matched.
    pub certified: Option<(String, &'static str)>,
    /// The last check of a hashed password, and whether the password was right.
    pub password: Option<(PasswordCheck, bool)>,
    /// The verified auth callout response.
    pub approval: Option<Arc<Approval>>,
    /// The verified signature of an OIDC access token.
    proof: Option<Proof>,
    /// The verified user JWT, and whether it is a sentinel that only triggers an auth callout.
    token: Option<(Arc<Admission>, bool)>,
}

impl Evidence {
    /// Drops all results that do not carry over to other credentials. The password check stays, since it records its
    /// password.
    pub fn reset(&mut self) {
        *self = Self {
            password: self.password.take(),
            ..Self::default()
        };
    }
}

/// A successful login.
#[derive(Debug, Clone)]
pub struct Grant {
    /// User, account and permissions.
    pub identity: Identity,
    /// The verified user JWT, if the login was by JWT.
    pub admission: Option<Arc<Admission>>,
    /// The callout response, if the login was by auth callout.
    pub approval: Option<Arc<Approval>>,
    /// The user of the access token, if the login was by OIDC.
    pub oidc: Option<Box<TokenUser>>,
}

impl Grant {
    const fn new(identity: Identity) -> Self {
        Self {
            identity,
            admission: None,
            approval: None,
            oidc: None,
        }
    }

    /// When the connection expires.
    #[must_use]
    pub fn expires(&self) -> Option<Expiry> {
        if let Some(user) = &self.oidc {
            return Some(user.expires);
        }
        let approved = || self.approval.as_ref()?.expires;
        self.admission
            .as_ref()
            .map_or_else(approved, |token| token.expires)
    }
}

/// Reason to refuse a login.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The user is unknown, or has not proven its identity.
    #[error("credentials not valid")]
    Credentials,
    /// The user must be mapped from a client certificate, but none was presented.
    #[error("User required in cert, no TLS connection state")]
    NoCertificate,
    /// The certificate maps to no user.
    #[error("User in cert, not found")]
    UnknownCertificate,
    /// The proxy signature is not from a trusted proxy.
    #[error("proxy is not trusted")]
    UntrustedProxy,
    /// The user must come through a trusted proxy.
    #[error("proxy connection required")]
    ProxyRequired,
    /// The template that the JWT's permissions come from has changed.
    #[error("User JWT signing key scope has changed")]
    ScopeChanged,
    /// The JWT, or the one that the auth callout issued, is not valid.
    #[error("{0}")]
    Token(Refusal),
    /// The OIDC access token is not valid.
    #[error("OIDC token refused: {0}")]
    Oidc(oidc::Refusal),
}

/// The next step of a login.
#[derive(Debug, Clone)]
pub enum Step {
    /// The connection is admitted.
    Admit(Grant),
    /// The connection is refused.
    Refuse(Denial),
    /// Run this slow check, store the result in [`Evidence::password`], and call again.
    CheckPassword(PasswordCheck),
    /// Call this service, store its approval in [`Evidence::approval`], and call again. In operator mode the request
    /// describes the client's own JWT.
    Callout(Service, Option<Arc<Admission>>),
    /// The token of this OIDC issuer names an unknown key. Fetch the issuer's keys and call again, or else refuse.
    FetchKeys(String),
}

impl Listener<'_> {
    /// Returns the next step for `attempt`, given the results in `evidence`.
    pub fn log_in(&self, attempt: &Attempt<'_>, evidence: &mut Evidence, now: &Moment<'_>) -> Step {
        evidence.proxy = self
            .proxies
            .status(attempt.credentials.nonce, attempt.proxy_signature);
        if evidence.proxy == ProxyStatus::Untrusted {
            return Step::Refuse(Denial::UntrustedProxy);
        }
        match (self.trust, &self.users.servers) {
            (Some(trust), _) => self.by_token(trust, attempt, evidence, now),
            (None, None) => match self.by_oidc(attempt, evidence, now) {
                Some(step) => step,
                None => match self.by_users(attempt, evidence) {
                    Step::Refuse(Denial::Credentials) => Step::Refuse(self.explain_refusal(attempt)),
                    step => step,
                },
            },
            (None, Some(servers)) => match attempt.certificate {
                Some(names) if servers.accepts(names) => {
                    Step::Admit(Grant::new(self.users.default_identity()))
                }
                Some(_) => Step::Refuse(Denial::UnknownCertificate),
                None => Step::Refuse(Denial::NoCertificate),
            },
        }
    }

    /// Whether the `grant` for `attempt` rests on a password, token, signature or JWT of the client's. Not so for the
    /// `no_auth_user`, the `default_sentinel`, a user without a password, or a certificate.
    #[must_use]
    pub fn has_verified_secret(&self, attempt: &Attempt<'_>, grant: &Grant) -> bool {
        let (users, credentials) = (self.users, &attempt.credentials);
        match self.trust {
            _ if grant.approval.is_some() || grant.oidc.is_some() => true,
            // The default sentinel stands in for a JWT that is missing or malformed.
            Some(trust) => trust.token_of(attempt.jwt) == attempt.jwt,
            None if users.servers.is_some() || users.maps_certificate(credentials, attempt.kind) => false,
            None => users
                .by_credentials(credentials)
                .is_some_and(|record| record.checks_secret(credentials)),
        }
    }

    /// Decides the login if its token or password is a JWT from a configured OIDC issuer. No other method is tried then.
    fn by_oidc(&self, attempt: &Attempt<'_>, evidence: &mut Evidence, now: &Moment<'_>) -> Option<Step> {
        let refuse = |refusal| Step::Refuse(Denial::Oidc(refusal));
        let found = self.oidc.and_then(|issuers| {
            let secrets = [attempt.credentials.token, attempt.credentials.password];
            let mut tokens = secrets.into_iter().flatten().filter_map(Token::parse);
            tokens.find_map(|token| Some((issuers, issuers.find(token.issuer()?)?, token)))
        });
        let Some((issuers, (provider, keys), token)) = found else {
            // A reload has removed the provider that admitted this connection.
            return evidence
                .proof
                .as_ref()
                .map(|_| refuse(oidc::Refusal::UnknownIssuer));
        };
        evidence.certified = None;
        if attempt.kind.starts_with("LEAFNODE") {
            return Some(refuse(oidc::Refusal::LeafNode));
        }
        if !evidence.proxy.is_trusted() && self.proxies.are_required(None) {
            return Some(Step::Refuse(Denial::ProxyRequired));
        }
        let verify = |signature: &oidc::Signature<'_>| issuers.verify(signature);
        let user = match provider.admit(&token, &keys, &verify, &mut evidence.proof, now.unix_s) {
            Ok(user) => user,
            Err(oidc::Refusal::UnknownKey) => return Some(Step::FetchKeys(provider.issuer.clone())),
            Err(refusal) => return Some(refuse(refusal)),
        };
        let mut identity = user.identity.clone();
        if self
            .callout
            .is_some_and(|callout| callout.account == identity.account)
        {
            identity.permissions = Some(Arc::new(deny_callout_traffic(identity.permissions.as_deref())));
        }
        Some(Step::Admit(Grant {
            oidc: Some(Box::new(user)),
            ..Grant::new(identity)
        }))
    }

    /// The denial for credentials that no method accepts. If they look like an OIDC token, the denial says why no
    /// provider has handled it.
    fn explain_refusal(&self, attempt: &Attempt<'_>) -> Denial {
        let credentials = &attempt.credentials;
        let is_jwt = |secret| Token::parse(secret).is_some();
        if self.oidc.is_none() {
            Denial::Credentials
        } else if credentials
            .token
            .into_iter()
            .chain(credentials.password)
            .any(is_jwt)
        {
            Denial::Oidc(oidc::Refusal::UnknownIssuer)
        } else if credentials.token.is_some() && self.users.by_credentials(credentials).is_none() {
            Denial::Oidc(oidc::Refusal::NotSigned)
        } else {
            Denial::Credentials
        }
    }

    fn by_users(&self, attempt: &Attempt<'_>, evidence: &mut Evidence) -> Step {
        let (users, credentials) = (self.users, &attempt.credentials);
        evidence.certified = None;
        let record = if users.maps_certificate(credentials, attempt.kind) {
            let names = attempt.certificate.ok_or(Denial::NoCertificate);
            let found = names.and_then(|names| {
                users
                    .by_certificate(names, attempt.kind)
                    .ok_or(Denial::UnknownCertificate)
            });
            found.map(|(record, by)| {
                evidence.certified = record.user.map(|user| (user.name.clone(), by));
                record
            })
        } else {
            users.by_credentials(credentials).ok_or(Denial::Credentials)
        };
        let user = record.as_ref().ok().and_then(|record| record.user);
        let decider = match self.callout.map(|callout| callout.decider(user)) {
            // As in nats-server, `allowed_accounts` exempts no leaf node.
            Some(Decider::DirectoryFirst) if attempt.kind.starts_with("LEAFNODE") => Decider::Service,
            decider => decider.unwrap_or(Decider::Directory),
        };
        if !evidence.proxy.is_trusted() && users.needs_proxy(self.proxies, user) {
            // nats-server still calls the service, so that it sees every attempt.
            return match self.callout {
                Some(callout) if decider == Decider::Service && evidence.approval.is_none() => {
                    Step::Callout(Service::Configured(Arc::clone(callout)), None)
                }
                _ => Step::Refuse(Denial::ProxyRequired),
            };
        }
        let login = match &record {
            _ if decider == Decider::Service => Login::Refused,
            _ if !users.requires_auth() && self.oidc.is_none() => Login::Admitted(users.default_identity()),
            Ok(record) => record.verify(&users.directory, credentials, attempt.kind),
            Err(_) => Login::Refused,
        };
        let identity = match login {
            Login::Admitted(identity) => Some(identity),
            Login::Refused => None,
            Login::Password(check) => {
                let known = evidence.password.as_ref();
                match known.and_then(|(done, is_right)| Some((check.answered_by(done)?, *is_right))) {
                    Some((identity, is_right)) => is_right.then_some(identity),
                    None => return Step::CheckPassword(check),
                }
            }
        };
        match (identity, self.callout) {
            (Some(identity), Some(callout)) => Step::Admit(Grant::new(callout.restrict_identity(identity))),
            (Some(identity), None) => Step::Admit(Grant::new(identity)),
            (None, Some(callout)) if decider != Decider::Directory => self.by_callout(callout, evidence),
            (None, _) => Step::Refuse(record.err().unwrap_or(Denial::Credentials)),
        }
    }

    /// An approval from the configured service stays valid until the service or the account's defaults change.
    fn by_callout(&self, callout: &Arc<Callout>, evidence: &Evidence) -> Step {
        let service = Service::Configured(Arc::clone(callout));
        match &evidence.approval {
            Some(approval)
                if approval.is_current(
                    &service,
                    (self.target_account)(&approval.identity.account).as_ref(),
                ) =>
            {
                approved(approval, &service)
            }
            _ => Step::Callout(service, None),
        }
    }

    fn by_token(
        &self,
        trust: &Trust,
        attempt: &Attempt<'_>,
        evidence: &mut Evidence,
        now: &Moment<'_>,
    ) -> Step {
        let (admission, is_sentinel) = match verify_jwt(trust, attempt, evidence, now) {
            Ok(token) => evidence.token.insert(token).clone(),
            Err(denial) => return Step::Refuse(denial),
        };
        if !is_sentinel {
            return Step::Admit(Grant {
                identity: admission.identity.clone(),
                admission: Some(admission),
                approval: None,
                oidc: None,
            });
        }
        let service = Service::OfAccount(Arc::clone(&admission.tenant));
        let Some(approval) = &mut evidence.approval else {
            return Step::Callout(service, Some(admission));
        };
        // Revalidate the JWT that the callout issued instead of calling out again: a new JWT would have a new user key, and
        // so escape a revocation.
        let target = (self.target_account)(&approval.identity.account);
        if !approval.is_current(&service, target.as_ref()) {
            match approval.revalidate(&service, target, now) {
                Ok(renewed) => *approval = Arc::new(renewed),
                Err(refusal) => return Step::Refuse(Denial::Token(refusal)),
            }
        }
        approved(approval, &service)
    }
}

/// Verifies the JWT of `attempt`, unless its account is unchanged since the last check.
fn verify_jwt(
    trust: &Trust,
    attempt: &Attempt<'_>,
    evidence: &Evidence,
    now: &Moment<'_>,
) -> Result<(Arc<Admission>, bool), Denial> {
    let known = evidence.token.as_ref();
    if let Some(token) = known.filter(|(known, _)| trust.is_current(known)) {
        return Ok(token.clone());
    }
    let entry = trust
        .enter(&attempt.presented(evidence), now)
        .map_err(|refusal| match refusal {
            Refusal::Proxy => Denial::ProxyRequired,
            refusal => Denial::Token(refusal),
        });
    match entry? {
        Entry::Callout(admission) => Ok((Arc::new(admission), true)),
        Entry::Admitted(admission) if known.is_some_and(|(known, _)| !known.has_same_scope(&admission)) => {
            Err(Denial::ScopeChanged)
        }
        Entry::Admitted(mut admission) => {
            if admission.tenant.has_callout() {
                deny_requests(&mut admission.identity);
            }
            Ok((Arc::new(admission), false))
        }
    }
}

fn approved(approval: &Arc<Approval>, service: &Service) -> Step {
    let mut identity = approval.identity.clone();
    if identity.account == service.account() {
        identity.permissions = Some(Arc::new(deny_callout_traffic(identity.permissions.as_deref())));
    }
    Step::Admit(Grant {
        identity,
        admission: None,
        approval: Some(Arc::clone(approval)),
        oidc: None,
    })
}

/// Only servers may send requests to the auth callout.
fn deny_requests(identity: &mut Identity) {
    identity.permissions = Some(Arc::new(deny_callout_requests(identity.permissions.as_deref())));
}

#[cfg(test)]
mod tests;
