//! The operators that a server trusts, and the accounts that they have issued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use natterjack_subject::transform::Mapping;
use natterjack_subject::transform::account::AccountFunctions;
use serde::Deserialize;

use super::account::AccountClaims;
use super::rules::permissions;
use super::token::{Body, Claims, decode};
use super::{Admission, JwtError, UserClaims, check};
use crate::permissions::Permissions;

/// Claims of an operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OperatorClaims {
    /// Other keys that may issue accounts.
    pub signing_keys: Vec<String>,
    /// The system account.
    pub system_account: String,
    /// URL of the account server, without `/accounts/` and the key.
    pub account_server_url: String,
    /// The minimum server version.
    pub assert_server_version: String,
    /// Whether the operator and its accounts must issue JWTs with signing keys, never with their identity keys.
    pub strict_signing_key_usage: bool,
}

impl Body for OperatorClaims {
    const KIND: &'static str = "operator";
    const ISSUERS: &'static str = "O";
}

/// Parses `major.minor.update`; an empty string is 0.0.0.
fn version(text: &str) -> Option<[u64; 3]> {
    if text.is_empty() {
        return Some([0; 3]);
    }
    let mut numbers = text.split('.').map(str::parse);
    let mut next = || numbers.next()?.ok();
    let version = [next()?, next()?, next()?];
    numbers.next().is_none().then_some(version)
}

impl Claims<OperatorClaims> {
    /// Checks that the server version `own` satisfies `assert_server_version`.
    ///
    /// # Errors
    /// If it does not, with nats-server's error text.
    pub fn check_version(&self, own: &str) -> Result<(), String> {
        let (operator, required) = (&self.subject, &self.body.assert_server_version);
        let Some(min) = version(required) else {
            return Err(format!(
                "operator {operator} expects version {required} got error instead: asserted server version must be of \
                 the form <major>.<minor>.<update>"
            ));
        };
        let own = version(own).unwrap_or_default();
        let parts = ["major", "minor", "update"].into_iter().zip(min).zip(own);
        for ((part, min), own) in parts {
            if min > own {
                return Err(format!(
                    "operator {operator} expected {part} version {min} > server {part} version {own}"
                ));
            }
            if min < own {
                break;
            }
        }
        Ok(())
    }
}

impl Claims<AccountClaims> {
    /// Returns all validation errors.
    #[must_use]
    pub fn issues(&self) -> Vec<String> {
        check::issues(&self.subject, &self.body)
    }

    /// Replaces the account functions in the exports and imports. As in nats-server, an entry with an invalid one is left out.
    fn expand_functions(&mut self) {
        let own = AccountFunctions::of(&self.subject);
        self.body
            .exports
            .retain_mut(|export| own.expand_all([&mut export.subject]).is_ok());
        self.body.imports.retain_mut(|import| {
            let subjects = [&mut import.subject, &mut import.local_subject, &mut import.to];
            own.importing_from(&import.account).expand_all(subjects).is_ok()
        });
    }

    /// Errors of the mappings that cannot be applied. The account works without them.
    #[must_use]
    pub fn mapping_errors(&self) -> Vec<String> {
        let mappings = self.body.mappings.iter();
        mappings
            .filter_map(|(source, to)| check::mapping(&self.subject, source, to).err())
            .collect()
    }
}

/// An account whose JWT was issued by a trusted operator.
#[derive(Debug, PartialEq)]
#[non_exhaustive]
pub struct Tenant {
    /// The account JWT.
    pub token: String,
    /// The decoded claims.
    pub claims: Claims<AccountClaims>,
    /// Permissions of users whose JWTs have none.
    pub default_permissions: Option<Arc<Permissions>>,
    /// Whether only signing keys may issue users.
    pub(super) is_strict: bool,
}

impl Tenant {
    /// The account's valid subject mappings.
    #[must_use]
    pub fn mappings(&self) -> Vec<Mapping> {
        let mappings = &self.claims.body.mappings;
        mappings
            .iter()
            .filter_map(|(source, destinations)| {
                check::mapping(&self.claims.subject, source, destinations).ok()
            })
            .collect()
    }

    /// Whether the account has an auth callout.
    #[must_use]
    pub fn has_callout(&self) -> bool {
        !self.claims.body.callout.auth_users.is_empty()
    }

    /// Whether `key` may issue users and activations for this account.
    pub(super) fn has_issuer(&self, key: &str) -> bool {
        let is_own = key == self.claims.subject && !self.is_strict;
        is_own || self.claims.body.signing_keys.contains_key(key)
    }
}

/// Operators and accounts that a server trusts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Trust {
    operators: Vec<Claims<OperatorClaims>>,
    /// The operators' encoded JWTs.
    operator_tokens: Vec<String>,
    /// Keys that may issue accounts.
    keys: BTreeSet<String>,
    /// The subset of `keys` whose accounts must use signing keys.
    strict: BTreeSet<String>,
    /// If not empty, the only accounts that may connect.
    pinned: BTreeSet<String>,
    /// The default JWT for clients that present none (`default_sentinel`).
    pub(super) sentinel: Option<String>,
    pub(super) tenants: BTreeMap<String, Arc<Tenant>>,
    /// Used for logins to the system account while its JWT is missing.
    pub(super) provisional: Option<Arc<Tenant>>,
    /// Key of the system account, which has built-in exports.
    pub(super) system_account: String,
}

impl Trust {
    /// Trusts `operators`.
    #[must_use]
    pub fn in_operators(operators: Vec<Claims<OperatorClaims>>) -> Self {
        let mut trust = Self::default();
        for operator in &operators {
            let signing = &operator.body.signing_keys;
            trust.keys.extend(signing.iter().cloned());
            if operator.body.strict_signing_key_usage {
                trust.strict.extend(signing.iter().cloned());
            } else {
                trust.keys.insert(operator.subject.clone());
            }
        }
        trust.operators = operators;
        trust
    }

    /// Trusts operators that sign with one of `keys`.
    #[must_use]
    pub fn in_keys(keys: &[String]) -> Self {
        Self {
            keys: keys.iter().cloned().collect(),
            ..Self::default()
        }
    }

    /// Lets only these accounts connect.
    #[must_use]
    pub fn pinned(mut self, accounts: impl IntoIterator<Item = String>) -> Self {
        self.pinned = accounts.into_iter().collect();
        self
    }

    /// Sets the default JWT for clients that present none.
    #[must_use]
    pub fn with_sentinel(mut self, token: Option<String>) -> Self {
        self.sentinel = token;
        self
    }

    /// Sets the system account.
    #[must_use]
    pub fn with_system_account(mut self, key: &str) -> Self {
        key.clone_into(&mut self.system_account);
        self
    }

    /// Accepts users signed by the account `key` itself until its JWT is known, so that they can make the first push.
    #[must_use]
    pub fn with_provisional_account(mut self, key: &str) -> Self {
        let mut claims = Claims::<AccountClaims>::default();
        key.clone_into(&mut claims.subject);
        let limits = &mut claims.body.limits;
        (limits.subscriptions, limits.payload, limits.data) = (-1, -1, -1);
        (limits.connections, limits.leaf_nodes) = (-1, -1);
        self.provisional = Some(Arc::new(Tenant {
            token: String::new(),
            claims,
            default_permissions: None,
            is_strict: false,
        }));
        self
    }

    /// The JWT to use for a client that presents `token`. The sentinel replaces anything that is not a user JWT.
    #[must_use]
    pub fn token_of<'a>(&'a self, token: Option<&'a str>) -> Option<&'a str> {
        match &self.sentinel {
            Some(sentinel) if token.is_none_or(|token| decode::<UserClaims>(token).is_err()) => {
                Some(sentinel)
            }
            _ => token.filter(|token| !token.is_empty()),
        }
    }

    /// Whether the earlier login `known` is still valid, because its account is unchanged and may still connect.
    #[must_use]
    pub fn is_current(&self, known: &Admission) -> bool {
        let account = &known.identity.account;
        let is_same = |tenant: &Arc<Tenant>| Arc::ptr_eq(tenant, &known.tenant) || *tenant == known.tenant;
        self.allows_account(account) && self.tenant(account).is_some_and(is_same)
    }

    /// The operators that are known by JWT, not just by key.
    #[must_use]
    pub fn operators(&self) -> &[Claims<OperatorClaims>] {
        &self.operators
    }

    /// The operators' encoded JWTs, if they were recorded.
    #[must_use]
    pub fn operator_tokens(&self) -> &[String] {
        &self.operator_tokens
    }

    /// Records the operators' encoded JWTs, for monitoring.
    pub fn note_operator_tokens(&mut self, tokens: Vec<String>) {
        self.operator_tokens = tokens;
    }

    /// Whether `other` trusts the same operators.
    #[must_use]
    pub fn has_same_operators(&self, other: &Self) -> bool {
        (&self.operators, &self.keys) == (&other.operators, &other.keys)
    }

    /// Whether `key` may issue accounts.
    #[must_use]
    pub fn has_issuer(&self, key: &str) -> bool {
        self.keys.contains(key)
    }

    /// Whether the list of pinned accounts lets users of `account` connect.
    pub(super) fn allows_account(&self, account: &str) -> bool {
        self.pinned.is_empty() || self.pinned.contains(account)
    }

    /// The account `key`.
    #[must_use]
    pub fn tenant(&self, key: &str) -> Option<&Arc<Tenant>> {
        self.tenants.get(key)
    }

    /// All accounts, ordered by key.
    pub fn tenants(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.tenants.values()
    }

    /// Decodes and validates an account JWT, which a trusted operator must have issued. Expiry is checked at each login
    /// instead.
    ///
    /// # Errors
    /// All errors, with nats-server's texts.
    pub fn read(&self, token: &str) -> Result<Tenant, Vec<String>> {
        let one = |error: &str| vec![error.to_owned()];
        let mut claims: Claims<AccountClaims> =
            decode(token).map_err(|error: JwtError| one(&error.to_string()))?;
        if !self.has_issuer(&claims.issuer) {
            return Err(one("Account JWT not signed by trusted operator"));
        }
        let issues = claims.issues();
        if !issues.is_empty() {
            return Err(issues);
        }
        claims.expand_functions();
        let rules = &claims.body.default_permissions;
        let default = permissions(&rules.publish, &rules.subscribe, rules.responses.as_ref());
        Ok(Tenant {
            token: token.to_owned(),
            default_permissions: default.map(Arc::new),
            is_strict: self.strict.contains(&claims.issuer),
            claims,
        })
    }

    /// Adds or replaces the account `key` with the JWT `token`.
    ///
    /// # Errors
    /// As for [`Trust::read`]. Any previous version of the account is removed even then.
    pub fn admit(&mut self, key: &str, token: &str) -> Result<(), Vec<String>> {
        self.tenants.remove(key);
        self.provisional.take_if(|tenant| tenant.claims.subject == key);
        let tenant = self.read(token)?;
        if tenant.claims.subject != key {
            return Err(vec!["subject does not match jwt content".to_owned()]);
        }
        self.tenants.insert(key.to_owned(), Arc::new(tenant));
        Ok(())
    }

    /// Removes the account `key`. Returns `false` if it was not known.
    pub fn remove_account(&mut self, key: &str) -> bool {
        self.tenants.remove(key).is_some()
    }
}
