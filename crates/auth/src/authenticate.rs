//! Authenticates credentials against the configured users. `listener.rs` adds certificates, JWTs and auth callouts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::permissions::Permissions;
use crate::{password, users};

/// The default account, for users that are not assigned to another.
pub const GLOBAL_ACCOUNT: &str = "$G";
/// The system account.
pub const SYSTEM_ACCOUNT: &str = "$SYS";

/// A configured user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    /// User name; empty for an nkey user.
    pub name: String,
    /// Public key (`U…`) of a user that authenticates with an nkey signature instead of a password.
    pub nkey: Option<String>,
    /// Password or bcrypt hash.
    pub password: String,
    /// Account the user belongs to.
    pub account: String,
    /// Permissions; `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
    /// Allowed connection types, in upper case; empty allows all.
    pub connection_types: Vec<String>,
}

/// The users and credentials that may connect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directory {
    /// Users by name.
    pub users: HashMap<String, User>,
    /// Users by public key.
    pub nkeys: HashMap<String, User>,
    /// The authorization token.
    pub token: Option<String>,
    /// The user that connections without credentials log in as.
    pub no_auth_user: Option<String>,
    /// Permissions of connections without a user (by token, or without any authorization).
    pub default_permissions: Option<Arc<Permissions>>,
}

/// Credentials that a client presents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Credentials<'a> {
    /// User name.
    pub user: Option<&'a str>,
    /// Password.
    pub password: Option<&'a str>,
    /// Token.
    pub token: Option<&'a str>,
    /// Public key.
    pub nkey: Option<&'a str>,
    /// Signature of the nonce by that key, base64.
    pub signature: Option<&'a str>,
    /// The nonce that the server sent in `INFO`.
    pub nonce: &'a str,
    /// Whether any other kind (JWT) was presented.
    pub other: bool,
}

impl Credentials<'_> {
    /// Whether nothing was presented.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.user.is_none()
            && self.password.is_none()
            && self.token.is_none()
            && self.nkey.is_none()
            && !self.other
    }
}

/// A client's user, account and permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// User name or public key; `None` for a connection without a user.
    pub user: Option<String>,
    /// Account.
    pub account: String,
    /// Permissions; `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
}

/// The outcome of [`Directory::login`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Login {
    /// The client is authenticated.
    Admitted(Identity),
    /// These credentials are refused.
    Refused,
    /// The password must be checked against a hash. That is slow, so run it on a blocking thread.
    Password(PasswordCheck),
}

/// A password to be checked against a bcrypt hash, with the identity it proves.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordCheck {
    hash: String,
    presented: String,
    identity: Identity,
}

impl std::fmt::Debug for PasswordCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordCheck")
            .field("user", &self.identity.user)
            .finish_non_exhaustive()
    }
}

impl PasswordCheck {
    /// Returns the client's identity if the password is correct. Takes from a millisecond to seconds of CPU time,
    /// depending on the bcrypt cost.
    #[must_use]
    pub fn run(&self) -> Option<Identity> {
        password::matches(&self.hash, &self.presented).then(|| self.identity.clone())
    }

    /// Returns the identity without hashing, if the earlier successful check `proven` had the same password and hash.
    #[must_use]
    pub fn answered_by(&self, proven: &Self) -> Option<Identity> {
        (self.hash == proven.hash && self.presented == proven.presented).then(|| self.identity.clone())
    }
}

impl Directory {
    /// Whether credentials are needed at all.
    #[must_use]
    pub fn requires_auth(&self) -> bool {
        self.token.is_some() || !self.users.is_empty() || !self.nkeys.is_empty()
    }

    /// Whether clients need a nonce to sign.
    #[must_use]
    pub fn requires_nonce(&self) -> bool {
        !self.nkeys.is_empty()
    }

    fn anonymous(&self) -> Option<&User> {
        let name = self.no_auth_user.as_ref()?;
        self.users.get(name).or_else(|| self.nkeys.get(name))
    }

    /// Whether a client may skip its credentials.
    #[must_use]
    pub fn allows_anonymous(&self) -> bool {
        self.anonymous().is_some()
    }

    /// The user called `name`.
    #[must_use]
    pub fn user(&self, name: Option<&str>) -> Option<&User> {
        self.users.get(name?)
    }

    /// The user that `credentials` name. Verifies nothing.
    #[must_use]
    pub fn named(&self, credentials: &Credentials<'_>) -> Option<&User> {
        match credentials.nkey {
            _ if credentials.is_empty() => self.anonymous(),
            Some(key) if !self.nkeys.is_empty() => self.nkeys.get(key),
            _ => credentials.user.and_then(|name| self.users.get(name)),
        }
    }

    /// Logs in a client without credentials as the `no_auth_user`, if there is one and it allows the connection type
    /// `kind`.
    #[must_use]
    pub fn login_as_no_auth_user(&self, kind: &str) -> Option<Identity> {
        identity_for(self.anonymous()?, kind)
    }

    /// Authenticates `credentials` on a connection of type `kind` (`STANDARD`, `WEBSOCKET`…); `None` means refused.
    /// Checks hashed passwords inline, which is slow, so servers should use [`Directory::login`].
    #[must_use]
    pub fn authenticate(&self, credentials: &Credentials<'_>, kind: &str) -> Option<Identity> {
        match self.login(credentials, kind) {
            Login::Admitted(identity) => Some(identity),
            Login::Refused => None,
            Login::Password(check) => check.run(),
        }
    }

    /// Authenticates `credentials` on a connection of type `kind`, but leaves checking a hashed password to the caller.
    #[must_use]
    pub fn login(&self, credentials: &Credentials<'_>, kind: &str) -> Login {
        if !self.requires_auth() {
            return Login::Admitted(self.default_identity());
        }
        let record = users::find_record(self, &HashSet::new(), credentials);
        record.map_or(Login::Refused, |record| record.verify(self, credentials, kind))
    }

    pub(crate) fn default_identity(&self) -> Identity {
        Identity {
            user: None,
            account: GLOBAL_ACCOUNT.into(),
            permissions: self.default_permissions.clone(),
        }
    }
}

impl From<Option<Identity>> for Login {
    fn from(identity: Option<Identity>) -> Self {
        identity.map_or(Self::Refused, Self::Admitted)
    }
}

/// Compares a plain-text secret immediately; returns a `PasswordCheck` for a hashed one.
pub(crate) fn check_secret(configured: &str, presented: Option<&str>, identity: Identity) -> Login {
    let presented = presented.unwrap_or_default();
    if password::is_bcrypt(configured) {
        return Login::Password(PasswordCheck {
            hash: configured.to_owned(),
            presented: presented.to_owned(),
            identity,
        });
    }
    password::matches(configured, presented)
        .then_some(identity)
        .into()
}

/// The identity of `user`, if it may use the connection type `kind`.
pub(crate) fn identity_for(user: &User, kind: &str) -> Option<Identity> {
    if !user.connection_types.is_empty()
        && !user.connection_types.iter().any(|t| t.eq_ignore_ascii_case(kind))
    {
        return None;
    }
    Some(Identity {
        user: user.nkey.clone().or_else(|| Some(user.name.clone())),
        account: user.account.clone(),
        permissions: user.permissions.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, password: &str, account: &str) -> (String, User) {
        let user = User {
            name: name.into(),
            password: password.into(),
            account: account.into(),
            ..User::default()
        };
        (name.into(), user)
    }

    fn with(user: &'static str, password: &'static str) -> Credentials<'static> {
        Credentials {
            user: Some(user),
            password: Some(password),
            ..Credentials::default()
        }
    }

    #[test]
    fn an_empty_directory_accepts_any_client() {
        let identity = Directory::default()
            .authenticate(&with("x", "y"), "STANDARD")
            .unwrap();
        assert_eq!((identity.user, identity.account.as_str()), (None, "$G"));
    }

    #[test]
    fn tokens() {
        let directory = Directory {
            token: Some("t".into()),
            ..Directory::default()
        };
        let token = |t| Credentials {
            token: Some(t),
            ..Credentials::default()
        };
        assert!(directory.authenticate(&token("t"), "STANDARD").is_some());
        assert!(directory.authenticate(&token("x"), "STANDARD").is_none());
        assert!(
            directory
                .authenticate(&Credentials::default(), "STANDARD")
                .is_none()
        );
    }

    #[test]
    fn only_hashed_passwords_are_deferred() {
        let hash = bcrypt::hash("ph", 4).unwrap();
        let mut limited = user("w", &hash, "$G");
        limited.1.connection_types = vec!["WEBSOCKET".into()];
        let directory = Directory {
            users: [user("a", "pa", "$G"), user("h", &hash, "H"), limited].into(),
            ..Directory::default()
        };
        let login = |user, password| directory.login(&with(user, password), "STANDARD");
        assert!(matches!(login("a", "pa"), Login::Admitted(_)));
        assert_eq!(login("a", "px"), Login::Refused);
        assert_eq!(login("x", "ph"), Login::Refused);
        assert_eq!(login("w", "ph"), Login::Refused, "no check for a refused kind");
        let (Login::Password(right), Login::Password(wrong)) = (login("h", "ph"), login("h", "px")) else {
            panic!("a hashed password was not left to the caller");
        };
        assert_eq!(right.run().unwrap().account, "H");
        assert_eq!((wrong.run(), wrong.answered_by(&right)), (None, None));
        assert_eq!(right.answered_by(&right).unwrap().account, "H");
        assert!(!format!("{right:?}").contains("ph\""), "{right:?}");
    }

    #[test]
    fn users() {
        let mut directory = Directory {
            users: [user("a", "pa", "$G"), user("b", "pb", "B")].into(),
            ..Directory::default()
        };
        assert_eq!(
            directory
                .authenticate(&with("b", "pb"), "STANDARD")
                .unwrap()
                .account,
            "B"
        );
        assert!(directory.authenticate(&with("b", "pa"), "STANDARD").is_none());
        assert!(directory.authenticate(&with("c", "pa"), "STANDARD").is_none());
        assert!(
            directory
                .authenticate(&Credentials::default(), "STANDARD")
                .is_none()
        );
        directory.no_auth_user = Some("a".into());
        assert_eq!(
            directory
                .authenticate(&Credentials::default(), "STANDARD")
                .unwrap()
                .user
                .as_deref(),
            Some("a")
        );
        // Wrong credentials are refused even though clients without credentials are accepted.
        assert!(directory.authenticate(&with("a", "nope"), "STANDARD").is_none());
        assert!(
            directory
                .authenticate(
                    &Credentials {
                        other: true,
                        ..Credentials::default()
                    },
                    "STANDARD"
                )
                .is_none()
        );
    }

    #[test]
    fn keys() {
        let pair = nkeys::KeyPair::new_from_raw(nkeys::KeyPairType::User, [7; 32]).unwrap();
        let key = pair.public_key();
        let user = User {
            nkey: Some(key.clone()),
            account: "K".into(),
            ..User::default()
        };
        let directory = Directory {
            nkeys: [(key.clone(), user)].into(),
            ..Directory::default()
        };
        let signature = data_encoding::BASE64URL_NOPAD.encode(&pair.sign(b"nonce").unwrap());
        let authenticate = |key, signature, nonce| {
            let credentials = Credentials {
                nkey: Some(key),
                signature,
                nonce,
                ..Credentials::default()
            };
            directory.authenticate(&credentials, "STANDARD")
        };
        let identity = authenticate(&key, Some(&signature), "nonce").unwrap();
        assert_eq!(
            (identity.user.as_deref(), identity.account.as_str()),
            (Some(key.as_str()), "K")
        );
        assert!(authenticate(&key, Some(&signature), "other").is_none());
        assert!(authenticate(&key, Some("AAAA"), "nonce").is_none());
        assert!(authenticate(&key, None, "nonce").is_none());
        assert!(authenticate("UNKNOWN", Some(&signature), "nonce").is_none());
        assert!(
            directory
                .authenticate(&Credentials::default(), "STANDARD")
                .is_none()
        );
        assert!(directory.requires_nonce() && directory.requires_auth());
    }

    #[test]
    fn connection_types() {
        let mut entry = user("a", "pa", "$G");
        entry.1.connection_types = vec!["WEBSOCKET".into()];
        let directory = Directory {
            users: [entry].into(),
            no_auth_user: Some("a".into()),
            ..Directory::default()
        };
        assert!(directory.authenticate(&with("a", "pa"), "STANDARD").is_none());
        assert!(
            directory
                .authenticate(&Credentials::default(), "STANDARD")
                .is_none()
        );
        assert!(directory.authenticate(&with("a", "pa"), "WEBSOCKET").is_some());
    }
}
