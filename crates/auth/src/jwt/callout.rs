//! Auth callout: a service decides who a client is. Makes the server's request to it and judges the answer, by nats-server's rules
//! and in its words. Sends nothing, and waits for nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::account::is_revoked;
use super::login::{check, place_and_time, scoped};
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
/// Header with the server's public curve key, where the request is sealed.
pub const XKEY_HEADER: &str = "Nats-Server-Xkey";
/// Audience of the requests.
const AUDIENCE: &str = "nats-authorization-request";

/// A service that the configuration names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Callout {
    /// Public key `A…` that signs its answers.
    pub issuer: String,
    /// Account in which it listens.
    pub account: String,
    /// Users, by name or key, about whom the configuration decides. The service is one of them.
    pub auth_users: BTreeSet<String>,
    /// The service's public curve key, if requests to it are encrypted.
    pub xkey: Option<String>,
    /// Accounts about whose users it decides; none is all.
    pub allowed_accounts: BTreeSet<String>,
}

/// The party that decides about a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decider {
    /// The configuration.
    Directory,
    /// The service.
    Service,
    /// The configuration may let the client in; else the service decides.
    DirectoryFirst,
}

impl Callout {
    /// The party that decides about a client that claims to be `user`; `None` stands for a user that the configuration does not
    /// know.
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

    /// `identity` without the right to ask the service, where it belongs to the service's account. As in nats-server that
    /// account keeps the right where the service decides about other accounts only.
    #[must_use]
    pub fn kept_from_asking(&self, mut identity: Identity) -> Identity {
        let decides = self.allowed_accounts.is_empty() || self.allowed_accounts.contains(&self.account);
        if decides && identity.account == self.account {
            identity.permissions = Some(Arc::new(without_asking(identity.permissions.as_deref())));
        }
        identity
    }
}

/// `permissions` without the right to ask the service, which only servers have.
#[must_use]
pub fn without_asking(permissions: Option<&Permissions>) -> Permissions {
    let mut permissions = permissions.cloned().unwrap_or_default();
    permissions.publish.deny.extend(Rule::parse(SUBJECT));
    permissions
}

/// `permissions` without access to the requests and answers of the service, which hold other users' credentials.
pub(crate) fn without_overhearing(permissions: Option<&Permissions>) -> Permissions {
    let mut permissions = permissions.cloned().unwrap_or_default();
    for rules in [&mut permissions.publish, &mut permissions.subscribe] {
        rules
            .deny
            .extend([SUBJECT, "$SYS._INBOX.>"].into_iter().flat_map(Rule::parse));
    }
    permissions
}

/// The service that decides.
#[derive(Debug, Clone, PartialEq)]
pub enum Service {
    /// That of the configuration.
    Configured(Arc<Callout>),
    /// The service of an account whose operator is trusted.
    OfAccount(Arc<Tenant>),
}

impl Service {
    /// The account in which it listens.
    #[must_use]
    pub fn account(&self) -> &str {
        match self {
            Self::Configured(callout) => &callout.account,
            Self::OfAccount(tenant) => &tenant.claims.subject,
        }
    }

    /// The account or key that the answers must come from.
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

    /// Whether `key` signs its answers.
    fn has_signer(&self, key: &str) -> bool {
        match self {
            Self::Configured(callout) => callout.issuer == key,
            Self::OfAccount(tenant) => tenant.claims.subject == key || tenant.has_issuer(key),
        }
    }

    /// Whether it may put users into `account`, which is another one.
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

/// An account that a client may be put into.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Home {
    /// Permissions of users that have none of their own.
    pub default_permissions: Option<Arc<Permissions>>,
    /// Its claims, where it came by token.
    pub tenant: Option<Arc<Tenant>>,
}

/// The service's answer for a client that may come in.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Approval {
    /// Account and permissions; the user only where the service has named one.
    pub identity: Identity,
    /// The signing key that issued the client's new token, or else its account.
    pub issuer: String,
    /// Time at which the client has to leave.
    pub expires: Option<Expiry>,
    /// The service that was asked.
    service: Service,
    /// The client's account at the time of the answer.
    home: Home,
    /// The JWT that the service issued, to check it again when the account changes.
    token: Box<Claims<UserClaims>>,
    /// End of the time of day in which the client may be connected; 0 without one.
    until_s: i64,
}

impl Approval {
    /// Whether it still counts where `service` decides and the client's account is `home` now.
    #[must_use]
    pub fn stands(&self, service: &Service, home: Option<&Home>) -> bool {
        self.service == *service && home == Some(&self.home)
    }

    /// Checks the issued JWT against `service` and the client's account, `home`, as they are now.
    pub(crate) fn renewed(
        &self,
        service: &Service,
        home: Option<Home>,
        now: &Moment<'_>,
    ) -> Result<Self, Refusal> {
        let account = &self.identity.account;
        let home = home.ok_or_else(|| Refusal::Account(account.clone()))?;
        if account != service.account() && !service.may_use(account) {
            return Err(Refusal::Issuer);
        }
        let rights = rights(&self.token, account, &home, now)?;
        let own = permissions(&rights.publish, &rights.subscribe, rights.responses.as_ref());
        let mut renewed = Self {
            service: service.clone(),
            home,
            ..self.clone()
        };
        renewed.grant(own);
        Ok(renewed)
    }

    /// Sets permissions and expiry from the JWT's `own` permissions and the account.
    fn grant(&mut self, own: Option<Permissions>) {
        let home = &self.home;
        self.identity.permissions = own.map(Arc::new).or_else(|| home.default_permissions.clone());
        let account_s = home.tenant.as_ref().map_or(0, |tenant| tenant.claims.expires_s);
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

/// The rights of `user` in `account`, which is `home`: its own, or those of its signing key's template.
fn rights(
    user: &Claims<UserClaims>,
    account: &str,
    home: &Home,
    now: &Moment<'_>,
) -> Result<UserClaims, Refusal> {
    let Some(tenant) = &home.tenant else {
        return Ok(user.body.clone());
    };
    if !tenant.has_issuer(&user.issuer) {
        return Err(Refusal::Issuer);
    }
    let rights = match tenant.claims.body.signing_keys.get(&user.issuer) {
        Some(Some(scope)) => scoped(user, tenant, scope)?,
        _ => user.body.clone(),
    };
    if !tenant.claims.is_in_force(now.unix_s) {
        return Err(Refusal::AccountExpired(account.to_owned()));
    }
    if is_revoked(&tenant.claims.body.revocations, &user.subject, user.issued_s) {
        return Err(Refusal::Revoked);
    }
    Ok(rights)
}

/// A request as it is sent.
#[derive(Debug)]
pub struct Request {
    /// The server's public curve key for [`XKEY_HEADER`], where the text is sealed.
    pub xkey: Option<String>,
    /// The text.
    pub body: Vec<u8>,
}

/// The answer of a service.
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

/// A question about one client.
#[derive(Debug)]
pub struct Question {
    service: Service,
    /// Public key that stands for the client in request and answer, so that no answer serves twice.
    user: String,
}

/// `text` with a capital letter.
fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    letters
        .next()
        .map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

impl Question {
    /// Prepares to ask `service`, with random bytes.
    ///
    /// # Errors
    /// When the library refuses the entropy.
    pub fn new(service: Service, entropy: [u8; 32]) -> Result<Self, nkeys::error::Error> {
        Ok(Self {
            service,
            user: nkey::user_key(entropy)?,
        })
    }

    /// The service that it is for.
    #[must_use]
    pub const fn service(&self) -> &Service {
        &self.service
    }

    /// The request. `about` has `server_id`, `client_info`, `connect_opts` and, with TLS, `client_tls`; `now_s` and `expires_s` are
    /// seconds since 1970, `entropy` is used where the request is sealed.
    ///
    /// # Errors
    /// When the keys refuse to sign or seal.
    pub fn request(
        &self,
        keys: &ServerKeys,
        mut about: Map<String, Value>,
        now_s: i64,
        expires_s: i64,
        entropy: [u8; 24],
    ) -> Result<Request, nkeys::error::Error> {
        let xkey = self.service.xkey().map(|_| keys.xkey());
        if let (Some(server), Some(xkey)) = (about.get_mut("server_id"), &xkey) {
            server["xkey"] = xkey.clone().into();
        }
        about.insert("user_nkey".into(), self.user.clone().into());
        about.insert("type".into(), "authorization_request".into());
        about.insert("version".into(), 2.into());
        let claims = json!({"aud": AUDIENCE, "sub": self.service.issuer(), "iat": now_s, "exp": expires_s, "nats": about});
        let Value::Object(claims) = claims else {
            unreachable!("claims are an object");
        };
        let mut body = encode(keys.pair(), claims)?.into_bytes();
        if let Some(to) = self.service.xkey() {
            body = keys.seal(&body, to, entropy)?;
        }
        Ok(Request { xkey, body })
    }

    /// Checks the service's `answer`. Uses only the address and connection type of `client`; `find` looks up accounts.
    ///
    /// # Errors
    /// Why the client may not come in, for the log.
    pub fn judge(
        &self,
        keys: &ServerKeys,
        answer: &[u8],
        client: &Presented<'_>,
        now: &Moment<'_>,
        find: &dyn Fn(&str) -> Option<Home>,
    ) -> Result<Approval, String> {
        let account = self.service.account();
        let token = self.open(keys, answer, now)?;
        let user: Claims<UserClaims> = decode(&token).map_err(|error| sentence(&error.to_string()))?;
        let invalid = |refusal| match refusal {
            Refusal::Invalid(text) => format!("Error validating user JWT: {text}"),
            other => format!("Error validating user JWT: {other}"),
        };
        check(&user, now).map_err(invalid)?;
        if user.subject != self.user {
            let (wanted, got) = (&self.user, &user.subject);
            return Err(format!(
                "Expected authorized user of {wanted:?} but got {got:?} on account {account:?}"
            ));
        }
        let (name, home) = self.home(&user, find)?;
        let body = rights(&user, &name, &home, now).map_err(|refusal| match refusal {
            Refusal::Issuer => format!("User JWT issuer {:?} is not known", user.issuer),
            other => other.to_string(),
        })?;
        if body.proxy_required && !client.is_proxied {
            return Err(sentence(&Refusal::Proxy.to_string()));
        }
        let left_s = place_and_time(&body, client, now).map_err(|refusal| match refusal {
            Refusal::Times => {
                format!("Authorized user on account {account:?} outside of valid connect times")
            }
            Refusal::Kind => format!("Authorized user on account {account:?} using invalid connection type"),
            other => other.to_string(),
        })?;
        let own = permissions(&body.publish, &body.subscribe, body.responses.as_ref());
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
            service: self.service.clone(),
            home,
            token: Box::new(user),
            until_s: left_s.map_or(0, |left| now.unix_s + i64::from(left)),
        };
        approval.grant(own);
        Ok(approval)
    }

    /// The client's new token in `answer`.
    fn open(&self, keys: &ServerKeys, answer: &[u8], now: &Moment<'_>) -> Result<String, String> {
        let account = self.service.account();
        if answer.is_empty() {
            return Err(format!(
                "Auth callout violation: \"no reason supplied\" on account {account:?}"
            ));
        }
        // The service may answer without encryption although the server has encrypted its request.
        let sealer = self.service.xkey().filter(|_| !answer.starts_with(b"eyJ"));
        let opened = sealer.map(|from| keys.open(answer, from)).transpose();
        let opened = opened.map_err(|error| {
            format!("Error decrypting auth callout response on account {account:?}: {error}")
        })?;
        let text = String::from_utf8_lossy(opened.as_deref().unwrap_or(answer));
        let response: Claims<Response> = decode(&text).map_err(|error| sentence(&error.to_string()))?;
        let fail = |text: &str| Err(text.to_owned());
        if let Some(issue) = issue(&response).or_else(|| response.untimely(now.unix_s)) {
            return Err(format!("Authorization response had validation errors: {issue}"));
        }
        if response.subject != self.user {
            return fail("Auth callout violation: auth callout response is not for expected user");
        }
        if response.audience != keys.id() {
            return fail("Auth callout violation: auth callout response is not for server");
        }
        // Only the owner of that key could have encrypted it.
        if opened.is_none() {
            let named = &response.body.issuer_account;
            if matches!(self.service, Service::OfAccount(_)) && !named.is_empty() && named != account {
                return Err(format!(
                    "Auth callout response issuer account {named:?} is not the callout account"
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

    /// The account that `user` is put into.
    fn home(
        &self,
        user: &Claims<UserClaims>,
        find: &dyn Fn(&str) -> Option<Home>,
    ) -> Result<(String, Home), String> {
        let (account, named) = (self.service.account(), &user.body.issuer_account);
        let is_configured = matches!(self.service, Service::Configured(_));
        if is_configured && !named.is_empty() {
            return Err(format!(
                "Error non operator mode account {account:?}: attempted to use issuer_account"
            ));
        }
        let issuer = if named.is_empty() { &user.issuer } else { named };
        let wanted = self.service.issuer();
        if issuer != wanted && is_configured {
            return Err(format!(
                "Wrong issuer for auth callout response on account {account:?}, expected {wanted:?} got {issuer:?}"
            ));
        }
        if issuer != wanted && !self.service.may_use(issuer) {
            let issuer = &user.issuer;
            return Err(format!(
                "Account {issuer:?} not permitted as valid account option for auth callout for account {account:?}"
            ));
        }
        let name = if is_configured { &user.audience } else { issuer };
        let home = find(name).ok_or_else(|| {
            format!(
                "No valid account {name:?} for auth callout response on account {account:?}: account missing"
            )
        })?;
        Ok((name.clone(), home))
    }
}

/// Finds the first impossible claim in `response`.
fn issue(response: &Claims<Response>) -> Option<&'static str> {
    let (jwt, error) = (&response.body.jwt, &response.body.error);
    let named = &response.body.issuer_account;
    if !nkey::is_user(&response.subject) {
        Some("Subject must be a user public key")
    } else if !nkey::is_server(&response.audience) {
        Some("Audience must be a server public key")
    } else if jwt.is_empty() && error.is_empty() {
        Some("Error or Jwt is required")
    } else if !jwt.is_empty() && !error.is_empty() {
        Some("Only Error or Jwt can be set")
    } else if !named.is_empty() && !nkey::is_account(named) {
        Some("issuer_account is not an account public key")
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
