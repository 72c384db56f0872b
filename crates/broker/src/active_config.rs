//! The active configuration: an immutable snapshot of options and users, which a reload replaces. Also creates and
//! updates the configured accounts.

pub mod activation;
pub mod tls_renewal;

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use natterjack_auth::users::Users;
use natterjack_config::{Options, options};
use natterjack_net::tls::{ClientTls, Endpoint};

use crate::account::domain::mappings;
use crate::account::{Account, AccountLimits, Accounts, GLOBAL_ACCOUNT, SYSTEM_ACCOUNT};
use crate::conn::{Conn, Kind};
use crate::login::listeners::ListenerUsers;
use crate::operator::StoreError;

/// Why a reload is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    #[error("config reload not supported for {name}: old={old}, new={new}")]
    Unsupported {
        name: &'static str,
        old: String,
        new: String,
    },
    #[error("{0}")]
    LeafNodes(String),
    #[error(transparent)]
    Preload(#[from] StoreError),
}

/// The active options, to which it dereferences, and everything derived from them. A task keeps its snapshot until it
/// switches to a newer one.
#[derive(Debug)]
pub struct ActiveConfig {
    pub options: Options,
    /// The users of each listener, built on first use.
    listeners: OnceLock<Arc<ListenerUsers>>,
    /// Whether this is the copy of the configuration with the `websocket` block's overrides applied.
    is_for_websockets: bool,
    /// TLS settings of the client listeners.
    pub tls: Arc<ClientTls>,
    /// The variant of this configuration for WebSocket clients, built on first use.
    websocket: OnceLock<Arc<Self>>,
    /// `false` in the tools that only open a store.
    pub serves_clients: bool,
}

impl Deref for ActiveConfig {
    type Target = Options;

    fn deref(&self) -> &Options {
        &self.options
    }
}

impl ActiveConfig {
    /// The configuration of a broker that serves no clients.
    pub fn new(options: Options) -> Self {
        Self {
            options,
            listeners: OnceLock::new(),
            is_for_websockets: false,
            tls: Arc::default(),
            websocket: OnceLock::new(),
            serves_clients: false,
        }
    }

    /// The configuration of a server, with the loaded certificates of its client listeners.
    pub fn serving(options: Options, tls: ClientTls) -> Self {
        Self {
            tls: Arc::new(tls),
            serves_clients: true,
            ..Self::new(options)
        }
    }

    /// Returns a copy with different options.
    pub fn with_options(&self, options: Options) -> Self {
        Self {
            tls: Arc::clone(&self.tls),
            serves_clients: self.serves_clients,
            ..Self::new(options)
        }
    }

    /// The configuration for WebSocket clients, with that listener's authentication, TLS and timeouts.
    pub fn for_websockets(&self) -> Option<&Arc<Self>> {
        let port = self.tls.websocket.as_ref()?;
        Some(self.websocket.get_or_init(|| {
            let (websocket, mut options) = (&port.options, self.options.clone());
            options.authorization.timeout_ns = match websocket.auth_timeout_ns {
                0 => self.auth_timeout_ns(),
                ns => ns,
            };
            options.authorization.is_configured |= websocket.has_own_logins();
            if websocket.ping_interval_ns > 0 {
                options.limits.ping_interval_ns = websocket.ping_interval_ns;
            }
            Arc::new(Self {
                listeners: Arc::clone(self.listeners()).into(),
                is_for_websockets: true,
                tls: Arc::clone(&port.clients),
                ..Self::new(options)
            })
        }))
    }

    /// The users of each listener.
    pub fn listeners(&self) -> &Arc<ListenerUsers> {
        self.listeners.get_or_init(|| Arc::new(ListenerUsers::new(self)))
    }

    /// The users of NATS clients.
    pub fn users(&self) -> &Arc<Users> {
        let listeners = self.listeners();
        if self.is_for_websockets {
            &listeners.websocket
        } else {
            &listeners.client
        }
    }

    /// Whether credentials are needed at all.
    pub fn requires_auth(&self) -> bool {
        let has_service = self.logins.callout.is_some() || !self.logins.oidc.is_empty();
        self.trust.is_some() || has_service || self.users().requires_auth()
    }

    /// The longest control line of a client, bytes. An OIDC token with groups exceeds `max_control_line`, so the CONNECT
    /// that logs in may be longer.
    pub fn max_control_line(&self, is_logged_in: bool) -> usize {
        let limits = &self.options.limits;
        if is_logged_in || self.logins.oidc.is_empty() {
            return limits.max_control_line_bytes;
        }
        limits.max_control_line_bytes.max(limits.pre_auth_bytes_max)
    }

    /// Whether INFO must contain a nonce for clients to sign.
    pub fn requires_nonce(&self) -> bool {
        self.trust.is_some() || !self.logins.proxies.trusted.is_empty() || self.users().requires_nonce()
    }

    /// Logs settings that lock clients out: the connection limit, and auth callout errors in nats-server's wording.
    pub fn log_login_warnings(&self) {
        if self.logins.refuses_clients {
            tracing::warn!("No client can connect: max_connections is 0 or negative");
        }
        let Some(callout) = &self.logins.callout else {
            return;
        };
        let account = callout.account.as_str();
        let is_known = [GLOBAL_ACCOUNT, SYSTEM_ACCOUNT].contains(&account)
            || self.options.accounts.iter().any(|known| known.name == account);
        if !is_known {
            tracing::error!("Authorization callout account {account:?} not valid");
        }
        for user in &callout.auth_users {
            if self.users().get(user).is_none() {
                tracing::error!("Authorization callout user {user:?} not valid: <nil>");
            }
        }
    }

    /// TLS settings of the client listener, if any.
    pub fn client_tls(&self) -> Option<&Endpoint> {
        self.tls.endpoint.as_ref()
    }

    /// TLS settings of the client, WebSocket or MQTT listener that accepted `conn`, if any.
    pub fn tls_for(&self, conn: &Conn) -> Option<&Endpoint> {
        match conn.kind() {
            Kind::Client => self.client_tls(),
            _ if conn.io.websocket().is_some() => self.tls.websocket.as_ref()?.endpoint(),
            Kind::Mqtt => self.tls.mqtt.as_ref(),
            Kind::Leaf | Kind::Route | Kind::Gateway => None,
        }
    }

    /// How long a client may take to log in, nanoseconds.
    pub fn auth_timeout_ns(&self) -> u64 {
        auth_timeout_ns(&self.options, &self.tls)
    }

    /// Maximum number of concurrent client connections.
    pub fn max_connections(&self) -> Option<usize> {
        let max = usize::try_from(self.options.limits.max_connections).ok()?;
        (max > 0 || self.logins.refuses_clients).then_some(max)
    }

    /// Whether a client must log in.
    pub fn requires_login(&self) -> bool {
        self.requires_auth() && !self.users().allows_anonymous()
    }

    /// Whether INFO sets `auth_required`. As in nats-server, it does if only the system account has users, although
    /// clients need not log in.
    pub(crate) fn advertises_auth_required(&self) -> bool {
        self.requires_login() || self.options.names_only_the_system_account()
    }
}

/// The authentication timeout, nanoseconds. With TLS, it defaults to the handshake timeout plus one second.
pub fn auth_timeout_ns(options: &Options, tls: &ClientTls) -> u64 {
    match &tls.encryption.tls {
        Some(tls) if options.authorization.timeout_ns == 0 => tls.auth_timeout_ns(),
        _ => options.auth_timeout_ns(),
    }
}

const fn limits(configured: &options::Account) -> AccountLimits {
    AccountLimits {
        max_connections: configured.max_connections,
        max_leaf_nodes: configured.max_leaf_nodes,
        max_subscriptions: configured.max_subscriptions,
        max_payload: configured.max_payload_bytes,
    }
}

/// Creates the accounts of `options`. Also returns the global account.
pub(crate) fn create_accounts(options: &Options) -> (Accounts, Arc<Account>) {
    let cache = !options.no_sublist_cache;
    let accounts = Accounts::default();
    let global = accounts.add(Account::new(GLOBAL_ACCOUNT, cache));
    if !options.no_system_account {
        let system = match options.system_account.as_str() {
            "" => SYSTEM_ACCOUNT,
            name => name,
        };
        accounts.add(Account::new(system, cache));
    }
    update_accounts(&accounts, options);
    (accounts, global)
}

/// Updates `accounts` to match `options`. An account that is no longer configured remains without users, so that its
/// subscriptions and streams can be wound down.
fn update_accounts(accounts: &Accounts, options: &Options) {
    let domain = &options.jetstream.domain;
    if let Some(global) = accounts.get(GLOBAL_ACCOUNT) {
        let default_domain = options.default_domains.get(GLOBAL_ACCOUNT);
        global.set_mappings(mappings(&options.mappings, domain, default_domain));
    }
    for configured in &options.accounts {
        let new = || accounts.add(Account::new(&configured.name, !options.no_sublist_cache));
        let account = accounts.get(&configured.name).unwrap_or_else(new);
        let default_domain = options.default_domains.get(&configured.name);
        account.set_mappings(mappings(&configured.mappings, domain, default_domain));
        account.trace.store(configured.trace.clone().map(Arc::new));
        *account.limits.lock() = limits(configured);
    }
    for account in accounts.all() {
        let subjects = options.logins.sender_subjects.get(&*account.name);
        account.sender_header.set(subjects.map(Vec::as_slice));
    }
}

#[cfg(test)]
mod tests {
    use natterjack_net::tls::LoadedTls;

    use super::*;

    #[test]
    fn the_mqtt_rules_apply_to_websocket_clients() {
        let text =
            "websocket { port: 1, no_tls: true }\nmqtt { port: 2, from_nats: [ { subject: a, qos: 1 } ] }";
        let loaded =
            natterjack_config::load(text, "a.conf", &mut natterjack_conf::NoSource, Options::default());
        let options = loaded.unwrap().options;
        let tls = LoadedTls::new(&options).unwrap();
        let config = ActiveConfig::serving(options, tls.clients);
        assert_eq!(config.for_websockets().unwrap().mqtt.from_nats.len(), 1);
    }
}
