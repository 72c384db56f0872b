//! Operator mode: its configuration, and the conversion of account JWTs to options. Does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use natterjack_auth::account::Links;
use natterjack_auth::jwt::{Claims, JetStreamLimits, OperatorClaims, Tenant, Trust};
use natterjack_auth::nkey;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;

use crate::check::StartError;
use crate::http_url::HttpUrl;
use crate::options::{Account, AccountJetStream, MessageTrace, Options};
use crate::security::tls::Tls;
use crate::table::operator::check_sentinel;

/// A string from the configuration file, with its position.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The text.
    pub text: String,
    /// Its position, `file:line:column`.
    pub place: String,
}

/// The account resolver: where account JWTs come from.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolver {
    /// In the configuration only.
    Memory,
    /// In a directory, which is updated by requests to the system account.
    Full(Folder),
    /// In a directory that caches the accounts in use; others are fetched from servers that have them.
    Cache(Folder),
    /// On an account server.
    Url(HttpUrl),
}

impl Resolver {
    /// The directory of JWTs, if there is one.
    #[must_use]
    pub const fn folder(&self) -> Option<&Folder> {
        match self {
            Self::Full(folder) | Self::Cache(folder) => Some(folder),
            Self::Memory | Self::Url(_) => None,
        }
    }

    /// Whether accounts can be fetched or pushed at run time.
    #[must_use]
    pub const fn is_dynamic(&self) -> bool {
        !matches!(self, Self::Memory)
    }
}

/// A resolver directory, with a file `<key>.jwt` for each account.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Folder {
    /// The path.
    pub dir: String,
    /// Maximum number of accounts.
    pub limit: Option<usize>,
    /// Whether accounts may be deleted by request.
    pub allow_delete: bool,
    /// Whether the files of deleted accounts are removed rather than renamed.
    pub hard_delete: bool,
    /// Interval for syncing missed JWTs from the other servers of the cluster, in nanoseconds.
    pub interval_ns: u64,
    /// How long a fetched JWT is cached, in nanoseconds; 0 is for ever.
    pub ttl_ns: u64,
    /// Timeout for lookups from other servers, in nanoseconds.
    pub timeout_ns: u64,
}

/// The default timeout for fetching an account, in nanoseconds.
pub const FETCH_TIMEOUT_NS: u64 = 1_900_000_000;

impl Default for Folder {
    fn default() -> Self {
        Self {
            dir: String::new(),
            limit: None,
            allow_delete: false,
            hard_delete: false,
            interval_ns: 60_000_000_000,
            ttl_ns: 0,
            timeout_ns: FETCH_TIMEOUT_NS,
        }
    }
}

/// The trusted operators and the account resolver.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OperatorMode {
    /// Operator JWTs, or the paths of files that contain them.
    pub operators: Vec<Written>,
    /// Operator keys, as an alternative to JWTs.
    pub trusted_keys: Vec<String>,
    /// The account resolver.
    pub resolver: Option<Resolver>,
    /// TLS for an account server.
    pub tls: Option<Tls>,
    /// Preloaded account JWTs, by account key.
    pub preload: BTreeMap<String, String>,
    /// If not empty, the only accounts whose users may connect.
    pub pinned_accounts: Vec<String>,
    /// The default JWT for clients that present none.
    pub default_sentinel: Option<String>,
}

impl OperatorMode {
    /// Whether any operator is trusted.
    #[must_use]
    pub const fn is_on(&self) -> bool {
        !self.operators.is_empty() || !self.trusted_keys.is_empty()
    }
}

fn fail<T>(text: impl Into<String>) -> Result<T, StartError> {
    Err(StartError(text.into()))
}

impl Options {
    /// Rejects settings that conflict with operator mode.
    fn check_operator_conflicts(&self, operators: &[Claims<OperatorClaims>]) -> Result<(), StartError> {
        let mode = &self.operators;
        if operators.is_empty() {
            return Ok(());
        }
        if let Some(token) = &mode.default_sentinel {
            check_sentinel(token).map_err(|text| StartError(text.to_owned()))?;
        }
        if mode.resolver.is_none() {
            return fail("operators require an account resolver to be configured");
        }
        if !self.accounts.is_empty() {
            return fail("operators do not allow Accounts to be configured directly");
        }
        if !self.authorization.users.is_empty() {
            return fail("operators do not allow users to be configured directly");
        }
        if self.logins.callout.is_some() {
            return fail("operators do not allow authorization callouts to be configured directly");
        }
        if !mode.trusted_keys.is_empty() {
            return fail("conflicting options for 'TrustedKeys' and 'TrustedOperators'");
        }
        if self.no_auth_user.is_some() {
            return fail("no_auth_user not compatible with Trusted Operator");
        }
        if let (Some(Resolver::Url(_)), false) = (&mode.resolver, mode.preload.is_empty()) {
            return fail("resolver preloads only available for writeable resolver types MEM/DIR/CACHE_DIR");
        }
        let is_named = !self.system_account.is_empty() || !operators[0].body.system_account.is_empty();
        let has_folder = mode
            .resolver
            .as_ref()
            .is_some_and(|resolver| resolver.folder().is_some());
        if has_folder && !is_named {
            return fail(
                "using nats based account resolver - the system account needs to be specified in configuration or the \
                 operator jwt",
            );
        }
        let systems: Vec<_> = operators
            .iter()
            .map(|operator| operator.body.system_account.as_str())
            .collect();
        let system = self.system_account.as_str();
        if !system.is_empty() && systems.iter().any(|name| !name.is_empty()) && !systems.contains(&system) {
            return fail("system_account in config and operator JWT must be identical");
        }
        for operator in operators {
            operator.check_version(NATS_SERVER_VERSION).map_err(StartError)?;
        }
        let mut pinned = mode.pinned_accounts.iter();
        match pinned.find(|key| !nkey::is_account(key)) {
            Some(key) => fail(format!(
                "pinned account key {key:?} is not a valid public account nkey"
            )),
            None => Ok(()),
        }
    }

    /// Trusts the file's `operators`, and adds the preloaded accounts, validated at the Unix time `now_s`.
    /// [`Options::remarks`] lists what was ignored.
    ///
    /// # Errors
    /// [`StartError`] if another setting conflicts with operator mode, or the system account is missing.
    pub fn trust(&mut self, operators: Vec<Claims<OperatorClaims>>, now_s: i64) -> Result<(), StartError> {
        // `check` refuses keys that are not supported.
        if !self.unsupported.is_empty() {
            return Ok(());
        }
        if !self.operators.is_on() {
            return match &self.operators.default_sentinel {
                Some(_) => fail("default sentinel requires operators and accounts"),
                None => Ok(()),
            };
        }
        if let ([operator], None) = (operators.as_slice(), &self.operators.resolver) {
            let url = operator.body.account_server_url.as_str();
            let server = HttpUrl::parse(&format!("{url}/accounts"));
            self.operators.resolver = server.map(Resolver::Url);
        }
        self.check_operator_conflicts(&operators)?;
        if let ([operator], "") = (operators.as_slice(), self.system_account.as_str()) {
            self.system_account.clone_from(&operator.body.system_account);
        }
        let mut trust = if operators.is_empty() {
            Trust::in_keys(&self.operators.trusted_keys)
        } else {
            Trust::in_operators(operators)
        };
        if !self.operators.pinned_accounts.is_empty() {
            let system = Some(self.system_account.clone()).filter(|name| !name.is_empty());
            trust = trust.pinned(self.operators.pinned_accounts.iter().cloned().chain(system));
        }
        trust = trust
            .with_sentinel(self.operators.default_sentinel.clone())
            .with_system_account(&self.system_account);
        if self
            .operators
            .resolver
            .as_ref()
            .and_then(Resolver::folder)
            .is_some()
        {
            trust = trust.with_provisional_account(&self.system_account);
        }
        self.add_preloaded(&mut trust, now_s);
        let system = &self.system_account;
        let is_needed = !["", "$SYS", "$G"].contains(&system.as_str());
        let may_arrive_later = self.operators.resolver.as_ref().is_some_and(Resolver::is_dynamic);
        let is_valid = |tenant: &Arc<Tenant>| tenant.claims.time_error(now_s).is_none();
        if is_needed && !may_arrive_later && !trust.tenant(system).is_some_and(is_valid) {
            let reason = match self.operators.preload.get(system) {
                Some(_) => "account validation failed",
                None => "account missing",
            };
            return fail(format!("error resolving system account: {reason}"));
        }
        self.apply_trust(Arc::new(trust), now_s);
        Ok(())
    }

    /// Adds the accounts of `resolver_preload` to `trust`, with remarks on those that are not valid.
    fn add_preloaded(&mut self, trust: &mut Trust, now_s: i64) {
        for (key, token) in &self.operators.preload {
            let admitted = trust.admit(key, token).and_then(|()| {
                let claims = trust.tenant(key).map(|tenant| &tenant.claims);
                let skipped = claims.into_iter().flat_map(Claims::mapping_errors);
                self.remarks.extend(
                    skipped.map(|error| format!("Error adding subject mapping for account [{key}]: {error}")),
                );
                match claims.and_then(|claims| claims.time_error(now_s)) {
                    Some(reason) => Err(vec![reason.to_owned()]),
                    None => Ok(()),
                }
            });
            if let Err(issues) = admitted {
                self.remarks
                    .push(format!("Account [{key}] has validation issues:"));
                self.remarks
                    .extend(issues.into_iter().map(|issue| format!("  - {issue}")));
            }
        }
    }

    /// Replaces the configured accounts with those of `trust`.
    pub fn apply_trust(&mut self, trust: Arc<Trust>, now_s: i64) {
        let drafts = trust.drafts(now_s);
        let (links, errors) = Links::gather(&drafts.drafts);
        self.remarks.extend(drafts.refused);
        self.remarks.extend(errors);
        self.links = links;
        self.accounts = trust.tenants().map(|tenant| account(tenant)).collect();
        // The system account's JWT may arrive later.
        let system = &self.system_account;
        if !system.is_empty() && trust.tenant(system).is_none() {
            self.accounts.push(Account {
                name: system.clone(),
                ..Account::default()
            });
        }
        self.trust = Some(trust);
    }
}

/// Converts `tenant` to an account as if it were configured in the file. It has no users, since those come as JWTs.
fn account(tenant: &Tenant) -> Account {
    let claims = &tenant.claims.body;
    let limits = &claims.limits;
    let unsigned = |limit: i64| u64::try_from(limit).ok();
    let streams = match limits.tiers.values().find(|tier| tier.is_on()) {
        Some(tier) => Some(jetstream(tier)),
        // Tiers replace the flat limits.
        None => (limits.tiers.is_empty() && limits.jetstream.is_on()).then(|| jetstream(&limits.jetstream)),
    };
    Account {
        name: tenant.claims.subject.clone(),
        users: Vec::new(),
        jetstream: streams,
        default_permissions: tenant.default_permissions.clone(),
        mappings: tenant.mappings(),
        trace: claims.trace.as_ref().map(|trace| MessageTrace {
            dest: trace.dest.clone(),
            sampling: u8::try_from(trace.sampling)
                .ok()
                .filter(|share| *share > 0)
                .unwrap_or(100),
        }),
        max_connections: unsigned(limits.connections),
        max_leaf_nodes: unsigned(limits.leaf_nodes),
        max_subscriptions: unsigned(limits.subscriptions),
        max_payload_bytes: usize::try_from(limits.payload).ok(),
    }
}

/// Converts the JetStream limits of an account JWT to options.
#[must_use]
pub fn jetstream(limits: &JetStreamLimits) -> AccountJetStream {
    // For these, 0 is no limit.
    let positive = |limit: i64| if limit > 0 { limit } else { -1 };
    AccountJetStream {
        max_memory_bytes: limits.memory,
        max_store_bytes: limits.disk,
        max_streams: limits.streams,
        max_consumers: limits.consumers,
        max_bytes_required: limits.max_bytes_required,
        memory_max_stream_bytes: positive(limits.memory_max_stream),
        disk_max_stream_bytes: positive(limits.disk_max_stream),
        max_ack_pending: positive(limits.max_ack_pending),
    }
}
