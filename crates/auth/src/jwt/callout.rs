//! Auth callout: an external service authenticates clients. This module builds the request and verifies the response,
//! with nats-server's rules and error texts. It does no I/O.
//!
//! Each [`Exchange`] generates a random user nkey. Both the response and the user JWT inside it must have that key as
//! their subject, so a response cannot be replayed for another login. The response must name this server as its
//! audience, and must be signed by the service's issuer or encrypted with the service's curve key.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::account::is_revoked;
use super::login::{apply_scope, check, check_connection_limits};
use super::rules::permissions;
use super::token::{Body, Claims, decode};
use super::trust::Tenant;
use super::user::UserClaims;
use super::{Expiry, Moment, Presented, Refusal, encode};
use crate::authenticate::GLOBAL_ACCOUNT;
use crate::nkey::{self, ServerKeys};
use crate::{Identity, Permissions, Rule, User};

/// Subject of the requests, in the service's account.
pub const SUBJECT: &str = "$SYS.REQ.USER.AUTH";
/// Header that carries the server's public curve key if the request is encrypted.
pub const XKEY_HEADER: &str = "Nats-Server-Xkey";
/// Audience of the requests.
const AUDIENCE: &str = "nats-authorization-request";

/// The auth callout settings from the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Callout {
    /// Public key (`A…`) that signs the responses.
    pub issuer: String,
    /// The account in which the service subscribes.
    pub account: String,
    /// Users, by name or nkey, that bypass the callout. The service is one of them.
    pub auth_users: BTreeSet<String>,
    /// The service's public curve key, if requests to it are encrypted.
    pub xkey: Option<String>,
    /// Accounts whose users go through the callout; empty means all.
    pub allowed_accounts: BTreeSet<String>,
}

/// Who authenticates a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decider {
    /// The configured users.
    Directory,
    /// The callout service.
    Service,
    /// The configured users first, and the callout service if that fails.
    DirectoryFirst,
}

impl Callout {
    /// Returns who authenticates a client that claims to be `user`. `None` is a user that is not configured.
    #[must_use]
    pub fn decider(&self, user: Option<&User>) -> Decider {
        let Some(user) = user else {
            return Decider::Service;
        };
        let accounts = &self.allowed_accounts;
        if self.auth_users.contains(user.nkey.as_ref().unwrap_or(&user.name)) {
            Decider::Directory
        } else if user.account == GLOBAL_ACCOUNT || accounts.is_empty() || accounts.contains(&user.account) {
            Decider::Service
        } else {
            Decider::DirectoryFirst
        }
    }

    /// Denies `identity` publishing callout requests, if it is in the service's account. As in nats-server, nothing is
    /// denied if `allowed_accounts` lists only other accounts.
    #[must_use]
    pub fn restrict_identity(&self, mut identity: Identity) -> Identity {
        let decides = self.allowed_accounts.is_empty() || self.allowed_accounts.contains(&self.account);
        if decides && identity.account == self.account {
            identity.permissions = Some(Arc::new(deny_callout_requests(identity.permissions.as_deref())));
        }
        identity
    }
}

/// Returns `permissions` with publishing callout requests denied. Only servers may send those.
#[must_use]
pub fn deny_callout_requests(permissions: Option<&Permissions>) -> Permissions {
    let mut permissions = permissions.cloned().unwrap_or_default();
    permissions.publish.deny.extend(Rule::parse(SUBJECT));
    permissions
}

/// Returns `permissions` with all access to callout requests and responses denied. They contain other users'
/// credentials.
pub(crate) fn deny_callout_traffic(permissions: Option<&Permissions>) -> Permissions {
    let mut permissions = permissions.cloned().unwrap_or_default();
    for rules in [&mut permissions.publish, &mut permissions.subscribe] {
        rules
            .deny
            .extend([SUBJECT, "$SYS._INBOX.>"].into_iter().flat_map(Rule::parse));
    }
    permissions
}

/// An auth callout service.
#[derive(Debug, Clone, PartialEq)]
pub enum Service {
    /// The service from the configuration file.
    Configured(Arc<Callout>),
    /// The service from an account JWT, in operator mode.
    OfAccount(Arc<Tenant>),
}

impl Service {
    /// The account in which the service subscribes.
    #[must_use]
    pub fn account(&self) -> &str {
        match self {
            Self::Configured(callout) => &callout.account,
            Self::OfAccount(tenant) => &tenant.claims.subject,
        }
    }

    /// The account or key that must issue the responses.
    fn issuer(&self) -> &str {
        match self {
            Self::Configured(callout) => &callout.issuer,
            Self::OfAccount(tenant) => &tenant.claims.subject,
        }
    }

    fn xkey(&self) -> Option<&str> {
        match self {
            Self::Configured(callout) => callout.xkey.as_deref(),
            Self::OfAccount(tenant) => Some(tenant.claims.body.callout.xkey.as_str()),
        }
        .filter(|key| !key.is_empty())
    }

    /// Whether `key` may sign the service's responses.
    fn has_signer(&self, key: &str) -> bool {
        match self {
            Self::Configured(callout) => callout.issuer == key,
            Self::OfAccount(tenant) => tenant.claims.subject == key || tenant.has_issuer(key),
        }
    }

    /// Whether the service may place users in `account`, which is not its own.
    fn may_use(&self, account: &str) -> bool {
        match self {
            Self::Configured(_) => false,
            Self::OfAccount(tenant) => {
                let allowed = &tenant.claims.body.callout.allowed_accounts;
                allowed.iter().any(|known| known == "*" || known == account)
            }
        }
    }
}

/// The account that a callout places a client in.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TargetAccount {
    /// Permissions of users that have none of their own.
    pub default_permissions: Option<Arc<Permissions>>,
    /// The account's JWT, in operator mode.
    pub tenant: Option<Arc<Tenant>>,
}

/// A verified callout response that accepts the client.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Approval {
    /// Account and permissions. The user is set only if the service named one.
    pub identity: Identity,
    /// The signing key that issued the client's new JWT, or else its account.
    pub issuer: String,
    /// When the connection expires.
    pub expires: Option<Expiry>,
    /// Maximum subscriptions on the connection.
    pub max_subscriptions: Option<u64>,
    /// Maximum size of a message's headers and payload, in bytes.
    pub max_payload: Option<u64>,
    /// The service that responded.
    service: Service,
    /// The state of the client's account when the response was verified.
    target: TargetAccount,
    /// The JWT that the service issued, to check it again when the account changes.
    token: Box<Claims<UserClaims>>,
    /// Unix time at which the client's connect time window ends; 0 if it has none.
    until_s: i64,
}

impl Approval {
    /// Whether neither the callout `service` nor the client's account, `target`, has changed since this approval.
    #[must_use]
    pub fn is_current(&self, service: &Service, target: Option<&TargetAccount>) -> bool {
        self.service == *service && target == Some(&self.target)
    }

    /// Revalidates the issued JWT against the current `service` and the client's current account, `target`.
    pub(crate) fn revalidate(
        &self,
        service: &Service,
        target: Option<TargetAccount>,
        now: &Moment<'_>,
    ) -> Result<Self, Refusal> {
        let account = &self.identity.account;
        let target = target.ok_or_else(|| Refusal::Account(account.clone()))?;
        if account != service.account() && !service.may_use(account) {
            return Err(Refusal::Issuer);
        }
        let rights = effective_claims(&self.token, account, &target, now)?;
        let mut renewed = Self {
            service: service.clone(),
            target,
            ..self.clone()
        };
        renewed.grant(&rights);
        Ok(renewed)
    }

    /// Sets the permissions, the limits and the expiry from the JWT's `rights` and the account.
    fn grant(&mut self, rights: &UserClaims) {
        // An omitted limit reads as 0. Services that omit them work with nats-server 2.15.1, which ignores these limits.
        let limit = |value: i64| u64::try_from(value).ok().filter(|value| *value > 0);
        self.max_subscriptions = limit(rights.max_subscriptions);
        self.max_payload = limit(rights.max_payload);
        let own = permissions(&rights.publish, &rights.subscribe, rights.responses.as_ref());
        let target = &self.target;
        self.identity.permissions = own.map(Arc::new).or_else(|| target.default_permissions.clone());
        let account_s = target.tenant.as_ref().map_or(0, |tenant| tenant.claims.expires_s);
        let ends = [
            (self.token.expires_s, false),
            (self.until_s, false),
            (account_s, true),
        ];
        let ends = ends.into_iter().filter(|(at_s, _)| *at_s > 0);
        self.expires = ends
            .map(|(at_s, of_account)| Expiry { at_s, of_account })
            .min_by_key(|expiry| expiry.at_s);
    }
}

/// Validates `user` against its account and returns its permissions and limits: its own, or its signing key's template.
fn effective_claims(
    user: &Claims<UserClaims>,
    account: &str,
    target: &TargetAccount,
    now: &Moment<'_>,
) -> Result<UserClaims, Refusal> {
    let Some(tenant) = &target.tenant else {
        return Ok(user.body.clone());
    };
    if !tenant.has_issuer(&user.issuer) {
        return Err(Refusal::Issuer);
    }
    let rights = match tenant.claims.body.signing_keys.get(&user.issuer) {
        Some(Some(scope)) => apply_scope(user, tenant, scope)?,
        _ => user.body.clone(),
    };
    if !tenant.claims.is_valid_at(now.unix_s) {
        return Err(Refusal::AccountExpired(account.to_owned()));
    }
    if is_revoked(&tenant.claims.body.revocations, &user.subject, user.issued_s) {
        return Err(Refusal::Revoked);
    }
    Ok(rights)
}

/// An encoded callout request.
#[derive(Debug)]
pub struct Request {
    /// The server's public curve key for [`XKEY_HEADER`], if the body is encrypted.
    pub xkey: Option<String>,
    /// The request JWT, possibly encrypted.
    pub body: Vec<u8>,
}

/// The claims of a callout response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Response {
    jwt: String,
    error: String,
    issuer_account: String,
}

impl Body for Response {
    const KIND: &'static str = "authorization_response";
    const ISSUERS: &'static str = "A";
}

/// One callout request and its response, for one client.
#[derive(Debug)]
pub struct Exchange {
    service: Service,
    /// A random user key that identifies the client in the request and the response, so that responses cannot be
    /// replayed.
    user: String,
}

/// Capitalizes the first letter of `text`.
fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    letters
        .next()
        .map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

impl Exchange {
    /// Starts an exchange with `service`, deriving the one-time user key from `entropy`.
    ///
    /// # Errors
    /// If `nkeys` rejects the entropy.
    pub fn new(service: Service, entropy: [u8; 32]) -> Result<Self, nkeys::error::Error> {
        Ok(Self {
            service,
            user: nkey::user_key(entropy)?,
        })
    }

    /// The service being called.
    #[must_use]
    pub const fn service(&self) -> &Service {
        &self.service
    }

    /// Builds the request. `fields` has `server_id`, `client_info`, `connect_opts` and, with TLS, `client_tls`. `now_s`
    /// and `expires_s` are Unix times. `entropy` is the nonce if the request is encrypted.
    ///
    /// # Errors
    /// If signing or encryption fails.
    pub fn request(
        &self,
        keys: &ServerKeys,
        mut fields: Map<String, Value>,
        now_s: i64,
        expires_s: i64,
        entropy: [u8; 24],
    ) -> Result<Request, nkeys::error::Error> {
        let xkey = self.service.xkey().map(|_| keys.xkey());
        if let (Some(server), Some(xkey)) = (fields.get_mut("server_id"), &xkey) {
            server["xkey"] = xkey.clone().into();
        }
        fields.insert("user_nkey".into(), self.user.clone().into());
        fields.insert("type".into(), "authorization_request".into());
        fields.insert("version".into(), 2.into());
        let claims = json!({"aud": AUDIENCE, "sub": self.service.issuer(), "iat": now_s, "exp": expires_s, "nats": fields});
        let Value::Object(claims) = claims else {
            unreachable!("claims are an object");
        };
        let mut body = encode(keys.pair(), claims)?.into_bytes();
        if let Some(to) = self.service.xkey() {
            body = keys.seal(&body, to, entropy)?;
        }
        Ok(Request { xkey, body })
    }

    /// Verifies the service's response. Uses only the address, connection type and proxy status of `client`; `find`
    /// looks up accounts.
    ///
    /// # Errors
    /// The reason for refusing the client, for the log.
    pub fn verify_response(
        &self,
        keys: &ServerKeys,
        answer: &[u8],
        client: &Presented<'_>,
        now: &Moment<'_>,
        find: &dyn Fn(&str) -> Option<TargetAccount>,
    ) -> Result<Approval, String> {
        let account = self.service.account();
        let token = self.open_response(keys, answer, now)?;
        let user: Claims<UserClaims> = decode(&token).map_err(|error| capitalize(&error.to_string()))?;
        let invalid = |refusal| match refusal {
            Refusal::Invalid(text) => format!("Error validating user JWT: {text}"),
            other => format!("Error validating user JWT: {other}"),
        };
        check(&user, now).map_err(invalid)?;
        if user.subject != self.user {
            let (expected, got) = (&self.user, &user.subject);
            return Err(format!(
                "Expected authorized user of {expected:?} but got {got:?} on account {account:?}"
            ));
        }
        let (name, target) = self.target_account(&user, find)?;
        let body = effective_claims(&user, &name, &target, now).map_err(|refusal| match refusal {
            Refusal::Issuer => format!("User JWT issuer {:?} is not known", user.issuer),
            other => other.to_string(),
        })?;
        if body.proxy_required && !client.is_proxied {
            return Err(capitalize(&Refusal::Proxy.to_string()));
        }
        let left_s = check_connection_limits(&body, client, now).map_err(|refusal| match refusal {
            Refusal::Times => {
                format!("Authorized user on account {account:?} outside of valid connect times")
            }
            Refusal::Kind => format!("Authorized user on account {account:?} using invalid connection type"),
            other => other.to_string(),
        })?;
        let issuer = if user.body.issuer_account.is_empty() {
            &name
        } else {
            &user.issuer
        }
        .clone();
        let mut approval = Approval {
            identity: Identity {
                user: Some(user.name.clone()).filter(|name| !name.is_empty()),
                account: name,
                permissions: None,
            },
            issuer,
            expires: None,
            max_subscriptions: None,
            max_payload: None,
            service: self.service.clone(),
            target,
            token: Box::new(user),
            until_s: left_s.map_or(0, |left| now.unix_s + i64::from(left)),
        };
        approval.grant(&body);
        Ok(approval)
    }

    /// Decrypts and validates a response, and returns the user JWT in it.
    fn open_response(&self, keys: &ServerKeys, answer: &[u8], now: &Moment<'_>) -> Result<String, String> {
        let account = self.service.account();
        if answer.is_empty() {
            return Err(format!(
                "Auth callout violation: \"no reason supplied\" on account {account:?}"
            ));
        }
        // The response may be unencrypted even though the request was encrypted.
        let service_xkey = self.service.xkey().filter(|_| !answer.starts_with(b"eyJ"));
        let decrypted = service_xkey.map(|from| keys.open(answer, from)).transpose();
        let decrypted = decrypted.map_err(|error| {
            format!("Error decrypting auth callout response on account {account:?}: {error}")
        })?;
        let text = String::from_utf8_lossy(decrypted.as_deref().unwrap_or(answer));
        let response: Claims<Response> = decode(&text).map_err(|error| capitalize(&error.to_string()))?;
        let fail = |text: &str| Err(text.to_owned());
        if let Some(issue) = validation_error(&response).or_else(|| response.time_error(now.unix_s)) {
            return Err(format!("Authorization response had validation errors: {issue}"));
        }
        if response.subject != self.user {
            return fail("Auth callout violation: auth callout response is not for expected user");
        }
        if response.audience != keys.id() {
            return fail("Auth callout violation: auth callout response is not for server");
        }
        // An encrypted response needs no issuer check: only the owner of the curve key could have produced it.
        if decrypted.is_none() {
            let issuer_account = &response.body.issuer_account;
            if matches!(self.service, Service::OfAccount(_))
                && !issuer_account.is_empty()
                && issuer_account != account
            {
                return Err(format!(
                    "Auth callout response issuer account {issuer_account:?} is not the callout account"
                ));
            }
            if !self.service.has_signer(&response.issuer) {
                return fail("Auth callout signing key is unknown");
            }
        }
        if !response.body.error.is_empty() {
            return Err(format!(
                "Auth callout service returned an error: {}",
                response.body.error
            ));
        }
        Ok(response.body.jwt)
    }

    /// Resolves the account that `user` is placed in.
    fn target_account(
        &self,
        user: &Claims<UserClaims>,
        find: &dyn Fn(&str) -> Option<TargetAccount>,
    ) -> Result<(String, TargetAccount), String> {
        let (account, issuer_account) = (self.service.account(), &user.body.issuer_account);
        let is_configured = matches!(self.service, Service::Configured(_));
        if is_configured && !issuer_account.is_empty() {
            return Err(format!(
                "Error non operator mode account {account:?}: attempted to use issuer_account"
            ));
        }
        let issuer = if issuer_account.is_empty() {
            &user.issuer
        } else {
            issuer_account
        };
        let expected = self.service.issuer();
        if issuer != expected && is_configured {
            return Err(format!(
                "Wrong issuer for auth callout response on account {account:?}, expected {expected:?} got {issuer:?}"
            ));
        }
        if issuer != expected && !self.service.may_use(issuer) {
            let issuer = &user.issuer;
            return Err(format!(
                "Account {issuer:?} not permitted as valid account option for auth callout for account {account:?}"
            ));
        }
        let name = if is_configured { &user.audience } else { issuer };
        let target = find(name).ok_or_else(|| {
            format!(
                "No valid account {name:?} for auth callout response on account {account:?}: account missing"
            )
        })?;
        Ok((name.clone(), target))
    }
}

/// Returns the first validation error of `response`.
fn validation_error(response: &Claims<Response>) -> Option<&'static str> {
    let (jwt, error) = (&response.body.jwt, &response.body.error);
    let issuer_account = &response.body.issuer_account;
    if !nkey::is_user(&response.subject) {
        Some("Subject must be a user public key")
    } else if !nkey::is_server(&response.audience) {
        Some("Audience must be a server public key")
    } else if jwt.is_empty() && error.is_empty() {
        Some("Error or Jwt is required")
    } else if !jwt.is_empty() && !error.is_empty() {
        Some("Only Error or Jwt can be set")
    } else if !issuer_account.is_empty() && !nkey::is_account(issuer_account) {
        Some("issuer_account is not an account public key")
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
