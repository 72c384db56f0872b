//! The users of one listener, each with the one method by which it may authenticate.

use std::collections::HashSet;

use crate::authenticate::{check_secret, identity_for};
use crate::proxy::Proxies;
use crate::{CertificateNames, Credentials, Directory, Identity, Login, Permissions, User, nkey};

/// How a user authenticates. JWT users have no record here: the JWT is their record.
#[derive(Clone, Copy)]
pub(crate) enum Method<'a> {
    /// By name and password, which may be hashed or empty.
    Password(&'a str),
    /// By the listener's token, which may be hashed.
    Token(&'a str),
    /// By signing the nonce with this key.
    Nkey(&'a str),
    /// By a verified certificate. The user has no secret, so logging in by name alone must fail.
    Certificate,
}

/// How a record was found.
#[derive(Clone, Copy)]
pub(crate) enum Claim {
    /// By the name, key or token that the client sent.
    Credentials,
    /// By the names in its verified certificate.
    Certificate,
    /// The client sent nothing, and the configuration admits such clients as this user.
    Anonymous,
}

/// The user that a client claims to be.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    /// `None` for the holder of the token.
    pub(crate) user: Option<&'a User>,
    method: Method<'a>,
    claim: Claim,
}

impl Record<'_> {
    /// Whether [`Self::verify`] checks a secret in `credentials`. A user without a password is admitted by name alone,
    /// whatever else the client sends.
    pub(crate) const fn checks_secret(&self, credentials: &Credentials<'_>) -> bool {
        match (self.method, self.claim) {
            (_, Claim::Anonymous) | (Method::Certificate, _) => false,
            (Method::Password(_), _) => credentials.password.is_some(),
            (Method::Token(_), _) => credentials.token.is_some(),
            (Method::Nkey(_), _) => true,
        }
    }

    /// Checks the claim; `directory` is the one that the record was found in.
    pub(crate) fn verify(&self, directory: &Directory, credentials: &Credentials<'_>, kind: &str) -> Login {
        let identity = self.user.map_or_else(
            || Some(directory.default_identity()),
            |user| identity_for(user, kind),
        );
        let Some(identity) = identity else {
            return Login::Refused;
        };
        match (self.method, self.claim) {
            (_, Claim::Anonymous) => Login::Admitted(identity),
            (Method::Password(secret), _) => check_secret(secret, credentials.password, identity),
            (Method::Token(secret), _) => check_secret(secret, credentials.token, identity),
            (Method::Nkey(key), _) => {
                let signs = |signature| nkey::has_signed(key, credentials.nonce, signature);
                credentials
                    .signature
                    .is_some_and(signs)
                    .then_some(identity)
                    .into()
            }
            // As in nats-server, a password sent along with the certificate counts as wrong.
            (Method::Certificate, Claim::Certificate) => check_secret("", credentials.password, identity),
            (Method::Certificate, Claim::Credentials) => Login::Refused,
        }
    }
}

/// Finds the record that `credentials` name in `directory`. Users in `certified` authenticate by certificate.
pub(crate) fn find_record<'a>(
    directory: &'a Directory,
    certified: &HashSet<String>,
    credentials: &Credentials<'_>,
) -> Option<Record<'a>> {
    let user = directory.named(credentials);
    if let (Some(user), true) = (user, credentials.is_empty()) {
        return Some(record(user, certified, Claim::Anonymous));
    }
    let is_by_key = credentials.nkey.is_some() && !directory.nkeys.is_empty();
    match &directory.token {
        Some(token) if !is_by_key => Some(Record {
            user: None,
            method: Method::Token(token),
            claim: Claim::Credentials,
        }),
        _ if is_by_key => {
            let (key, user) = directory.nkeys.get_key_value(credentials.nkey?)?;
            Some(Record {
                user: Some(user),
                method: Method::Nkey(key),
                claim: Claim::Credentials,
            })
        }
        _ => Some(record(user?, certified, Claim::Credentials)),
    }
}

fn record<'a>(user: &'a User, certified: &HashSet<String>, claim: Claim) -> Record<'a> {
    let method = if certified.contains(&user.name) {
        Method::Certificate
    } else {
        Method::Password(&user.password)
    };
    Record {
        user: Some(user),
        method,
        claim,
    }
}

/// The certificate names that a route or gateway listener accepts.
#[derive(Debug, Clone, Default)]
pub struct KnownServers {
    /// The user that `verify_and_map` expects a certificate to name.
    pub user: Option<String>,
    /// Hosts of the configured URLs, for `verify_cert_and_check_known_urls`.
    pub hosts: Vec<String>,
}

impl KnownServers {
    pub(crate) fn accepts(&self, names: &CertificateNames) -> bool {
        let is_known = |name: &String| self.hosts.iter().any(|host| matches_host(name, host));
        names.dns.iter().any(is_known) || self.user.as_ref().is_some_and(|user| names.matches_user(user))
    }
}

/// Whether a certificate's DNS name, which may begin with `*.`, matches `host`.
fn matches_host(name: &str, host: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(rest) => host
            .split_once('.')
            .is_some_and(|(_, host)| host.eq_ignore_ascii_case(rest)),
        None => name.eq_ignore_ascii_case(host),
    }
}

/// The users of one listener.
#[derive(Debug, Clone, Default)]
pub struct Users {
    pub(crate) directory: Directory,
    /// Name of the `user` of an `authorization` block, as opposed to those in lists.
    single: Option<String>,
    /// Connection types on which the user is mapped from the certificate.
    mapped: Vec<&'static str>,
    /// Names of the users whose method is [`Method::Certificate`].
    certified: HashSet<String>,
    /// Set if other servers are authenticated by certificate alone.
    pub(crate) servers: Option<KnownServers>,
}

impl Users {
    /// The users of `directory`. `single` is the `user` of an `authorization` block, as opposed to those in a `users`
    /// list.
    ///
    /// `mapped` lists the connection types, across all listeners that share these users, on which the user is mapped
    /// from the certificate. A user without a password who may use one of those types needs its certificate on every
    /// listener, unless it is the `no_auth_user`. As in nats-server, nothing is mapped without a `users` list.
    #[must_use]
    pub fn new(directory: Directory, single: Option<&str>, mut mapped: Vec<&'static str>) -> Self {
        if directory.users.keys().all(|name| Some(name.as_str()) == single) {
            mapped.clear();
        }
        let is_certified = |user: &&User| {
            user.password.is_empty()
                && directory.no_auth_user.as_ref() != Some(&user.name)
                && mapped.iter().any(|kind| identity_for(user, kind).is_some())
        };
        let certified = directory.users.values().filter(is_certified);
        Self {
            certified: certified.map(|user| user.name.clone()).collect(),
            directory,
            single: single.map(str::to_owned),
            mapped,
            servers: None,
        }
    }

    /// For a listener that authenticates other servers by certificate alone.
    #[must_use]
    pub fn servers(servers: KnownServers) -> Self {
        Self {
            servers: Some(servers),
            ..Self::default()
        }
    }

    /// Whether credentials are needed at all.
    #[must_use]
    pub fn requires_auth(&self) -> bool {
        self.directory.requires_auth()
    }

    /// Whether clients need a nonce to sign.
    #[must_use]
    pub fn requires_nonce(&self) -> bool {
        self.directory.requires_nonce()
    }

    /// Whether there is a `no_auth_user`.
    #[must_use]
    pub fn allows_anonymous(&self) -> bool {
        self.directory.allows_anonymous()
    }

    /// Permissions of connections without a user.
    #[must_use]
    pub fn default_permissions(&self) -> Option<std::sync::Arc<Permissions>> {
        self.directory.default_permissions.clone()
    }

    /// The user with this name or public key.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&User> {
        let directory = &self.directory;
        directory.users.get(name).or_else(|| directory.nkeys.get(name))
    }

    /// The users that have a name.
    pub fn named(&self) -> impl Iterator<Item = &User> {
        self.directory.users.values()
    }

    /// Whether the connection's user is mapped from its certificate. As in nats-server, an nkey takes precedence.
    pub(crate) fn maps_certificate(&self, credentials: &Credentials<'_>, kind: &str) -> bool {
        let directory = &self.directory;
        self.mapped.contains(&kind) && (credentials.nkey.is_none() || directory.nkeys.is_empty())
    }

    /// The record that a verified certificate maps to, and the kind of name that matched.
    pub(crate) fn by_certificate(
        &self,
        names: &CertificateNames,
        kind: &str,
    ) -> Option<(Record<'_>, &'static str)> {
        let (user, by) = self.directory.user_of_certificate(names, kind)?;
        Some((record(user, &self.certified, Claim::Certificate), by))
    }

    /// The record that `credentials` name.
    pub(crate) fn by_credentials(&self, credentials: &Credentials<'_>) -> Option<Record<'_>> {
        find_record(&self.directory, &self.certified, credentials)
    }

    /// Whether a client that claims to be `user` must come through a trusted proxy.
    pub(crate) fn needs_proxy(&self, proxies: &Proxies, user: Option<&User>) -> bool {
        let listed = user.filter(|user| self.single.as_ref() != Some(&user.name));
        let has_no_list = self.single.is_some() || self.directory.token.is_some();
        (listed.is_some() || has_no_list) && proxies.are_required(listed)
    }

    /// The identity of connections without a user.
    pub(crate) fn default_identity(&self) -> Identity {
        self.directory.default_identity()
    }
}
