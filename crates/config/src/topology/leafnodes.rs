//! Leaf node configuration: the listener and its logins, and the remotes (hubs) that this server connects to.

use std::collections::BTreeSet;

use natterjack_auth::{GLOBAL_ACCOUNT, User};

use crate::check::StartError;
use crate::options::{Options, Secret};
pub use crate::reload::Hubs;
use crate::reload::leafnode_changes;
use crate::security::tls::Tls;
use crate::topology::cluster::{Compression, RouteUrl};
use crate::topology::link::{Pings, RttThresholds, WritePolicy};

const SECOND_NS: u64 = 1_000_000_000;
/// The default authentication timeout, in nanoseconds.
pub(crate) const AUTH_TIMEOUT_NS: u64 = 2 * SECOND_NS;
/// The port for remote URLs without one.
const DEFAULT_PORT: u16 = 7422;
/// The path at which hubs accept leaf nodes over WebSocket.
const WEBSOCKET_PATH: &str = "leafnode";
/// The lowest allowed value of `min_version`.
pub(crate) const MIN_VERSION: [u64; 3] = [2, 8, 0];

/// The `leafnodes` block: the listener and the remotes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeafNodes {
    /// Listen address for leaf nodes.
    pub host: String,
    /// Port; 0 disables the listener, -1 picks a free one.
    pub port: i32,
    /// Advertised host and port of leaf nodes.
    pub advertise: String,
    /// Whether this server's address is withheld from leaf nodes.
    pub no_advertise: bool,
    /// The only user that leaf nodes log in as.
    pub user: Option<User>,
    /// Account of leaf nodes without credentials.
    pub account: String,
    /// Users that leaf nodes log in as. If this is empty and `user` is unset, the client users apply.
    pub users: Vec<User>,
    /// Whether `user` and all `users` must come through a trusted proxy.
    pub proxy_required: bool,
    /// Names of the `users` who must come through a trusted proxy.
    pub proxied_users: BTreeSet<String>,
    /// Authentication timeout, in nanoseconds.
    pub auth_timeout_ns: u64,
    /// TLS for accepted leaf node connections.
    pub tls: Option<Tls>,
    /// Delay before reconnecting to a hub, in nanoseconds.
    pub reconnect_ns: u64,
    /// Timeout for connecting to a hub, in nanoseconds.
    pub dial_timeout_ns: u64,
    /// The minimum version of leaf nodes; empty allows any.
    pub min_version: String,
    /// Compression as configured: `off`, `accept`, `s2_auto`…
    pub compression: String,
    /// The round-trip times at which `s2_auto` changes its level on accepted connections.
    pub rtt_thresholds: RttThresholds,
    /// When a stalled connection is closed, in both directions.
    pub write_policy: WritePolicy,
    /// When a silent connection is closed.
    pub pings: Pings,
    /// Whether interest is not propagated between leaf nodes.
    pub isolate: bool,
    /// Hubs that this server is a leaf node of.
    pub remotes: Vec<Remote>,
}

impl Default for LeafNodes {
    fn default() -> Self {
        Self {
            host: "0.0.0.0".into(),
            port: 0,
            advertise: String::new(),
            no_advertise: false,
            user: None,
            account: String::new(),
            users: Vec::new(),
            proxy_required: false,
            proxied_users: BTreeSet::new(),
            auth_timeout_ns: AUTH_TIMEOUT_NS,
            tls: None,
            reconnect_ns: SECOND_NS,
            dial_timeout_ns: 5 * SECOND_NS,
            min_version: String::new(),
            compression: "s2_auto".into(),
            rtt_thresholds: RttThresholds::default(),
            write_policy: WritePolicy::default(),
            pings: Pings::default(),
            isolate: false,
            remotes: Vec::new(),
        }
    }
}

/// A remote: a hub that this server connects to.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own in the configuration"
)]
pub struct Remote {
    /// Addresses of its servers.
    pub urls: Vec<RouteUrl>,
    /// The local account that is bound to the connection.
    pub account: String,
    /// The credentials file to log in with.
    pub credentials: String,
    /// The nkey seed to log in with.
    pub nkey: Option<Secret>,
    /// TLS options. The URL or the hub can also require TLS.
    pub tls: Option<Tls>,
    /// Whether the other server is the leaf node although this one opens the connection.
    pub hub: bool,
    /// Subjects whose messages are not taken from the hub.
    pub deny_imports: Vec<String>,
    /// Subjects whose messages are not sent to the hub.
    pub deny_exports: Vec<String>,
    /// Whether URLs are tried in the configured order.
    pub no_randomize: bool,
    /// Whether the addresses of other servers that the hub sends are ignored.
    pub ignore_discovered: bool,
    /// Compression; empty is `s2_auto`.
    pub compression: String,
    /// The round-trip times at which `s2_auto` changes its level.
    pub rtt_thresholds: RttThresholds,
    /// How long the hub may take to send its `INFO`, nanoseconds.
    pub first_info_timeout_ns: u64,
    /// Connect timeout, in nanoseconds; 0 uses that of the `leafnodes` block.
    pub dial_timeout_ns: u64,
    /// Whether other leaf nodes' interest is withheld from the hub.
    pub isolate: bool,
    /// Whether the hub is asked not to send its other leaf nodes' interest.
    pub request_isolation: bool,
    /// Whether the remote is disabled.
    pub disabled: bool,
    /// Whether WebSocket compression is requested.
    pub ws_compression: bool,
    /// Whether unmasked WebSocket frames are requested.
    pub ws_no_masking: bool,
    /// The HTTP proxy to connect through.
    pub proxy: Option<Proxy>,
    /// How long the hub may be disconnected, in nanoseconds, before the leaders of the account's replicated streams
    /// move to other servers; `None` never moves them.
    pub migrate_after_ns: Option<u64>,
}

/// An HTTP proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proxy {
    /// Its host and port.
    pub address: String,
    /// User to present.
    pub user: String,
    /// Password to present.
    pub password: Option<Secret>,
    /// Connect timeout, in nanoseconds; 0 uses the remote's.
    pub timeout_ns: u64,
    /// TLS to the proxy itself, if its URL begins with `https://`.
    pub tls: Option<Tls>,
}

impl Proxy {
    /// Its host, which its certificate must name.
    #[must_use]
    pub fn host(&self) -> &str {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

impl Default for Remote {
    fn default() -> Self {
        Self {
            urls: Vec::new(),
            account: String::new(),
            credentials: String::new(),
            nkey: None,
            tls: None,
            hub: false,
            deny_imports: Vec::new(),
            deny_exports: Vec::new(),
            no_randomize: false,
            ignore_discovered: false,
            compression: String::new(),
            rtt_thresholds: RttThresholds::default(),
            first_info_timeout_ns: 3 * SECOND_NS,
            dial_timeout_ns: 0,
            isolate: false,
            request_isolation: false,
            disabled: false,
            ws_compression: false,
            ws_no_masking: false,
            proxy: None,
            migrate_after_ns: None,
        }
    }
}

impl Remote {
    /// The local account that is bound to the connection; the global account by default.
    #[must_use]
    pub fn local_account(&self) -> &str {
        if self.account.is_empty() {
            GLOBAL_ACCOUNT
        } else {
            &self.account
        }
    }

    /// Whether `other` connects the same account to the same URLs with the same login. This identifies a remote across
    /// reloads, and no two of a configuration may be the same.
    #[must_use]
    pub fn is_same_hub(&self, other: &Self) -> bool {
        self.urls == other.urls
            && self.local_account() == other.local_account()
            && (&self.credentials, &self.nkey) == (&other.credentials, &other.nkey)
    }

    /// Its URLs, without credentials.
    #[must_use]
    pub fn redacted_urls(&self) -> Vec<String> {
        self.urls.iter().map(Self::redacted_url).collect()
    }

    /// Describes the remote as nats-server's log does.
    #[must_use]
    pub fn named(&self) -> String {
        let urls = self.redacted_urls();
        let login = match (self.credentials.as_str(), &self.nkey) {
            ("", None) => String::new(),
            ("", Some(_)) => ", nkey=\"[REDACTED]\"".to_owned(),
            (file, _) => format!(", credentials={file:?}"),
        };
        format!("urls={urls:?}, account={:?}{login}", self.local_account())
    }

    /// Formats a URL without its credentials.
    fn redacted_url(url: &RouteUrl) -> String {
        let scheme = match (url.websocket.is_some(), url.tls) {
            (true, true) => "wss",
            (true, false) => "ws",
            (false, true) => "tls",
            (false, false) => "nats",
        };
        format!("{scheme}://{}", url.address())
    }

    /// Parses the URL of a hub.
    #[must_use]
    pub fn url(text: &str) -> Option<RouteUrl> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let plain = match scheme.to_ascii_lowercase().as_str() {
            "ws" => "nats",
            "wss" => "tls",
            _ => return RouteUrl::parse_with_port(text, DEFAULT_PORT),
        };
        let mut url = RouteUrl::parse_with_port(&format!("{plain}://{rest}"), DEFAULT_PORT)?;
        let path = rest.split(['?', '#']).next().unwrap_or_default();
        let base_path = path
            .split_once('/')
            .map_or("", |(_, path)| path.trim_matches('/'));
        let is_text = base_path.bytes().all(|byte| byte.is_ascii_graphic());
        url.websocket = is_text.then(|| match base_path {
            "" => format!("/{WEBSOCKET_PATH}"),
            base_path => format!("/{base_path}/{WEBSOCKET_PATH}"),
        });
        url.websocket.is_some().then_some(url)
    }

    /// Whether it is reached by WebSocket.
    #[must_use]
    pub fn is_by_websocket(&self) -> bool {
        self.urls.iter().any(|url| url.websocket.is_some())
    }
}

/// Parses a version such as `2.10.1`, ignoring any pre-release or build suffix.
#[must_use]
pub fn version(text: &str) -> Option<[u64; 3]> {
    let text = text.trim_start_matches('v');
    let text = text.split(['-', '+']).next()?;
    let mut parts = text.split('.').map(|part| part.parse().ok());
    let numbers = [parts.next()??, parts.next()??, parts.next()??];
    parts.next().is_none().then_some(numbers)
}

impl LeafNodes {
    /// The changes to the remotes in a reload to `new`.
    ///
    /// # Errors
    /// A log message for the first option that would need a restart.
    pub fn changes(&self, new: &Self) -> Result<Hubs, String> {
        leafnode_changes(self, new)
    }

    /// Validates the block before the server starts, with nats-server's error texts.
    pub(crate) fn check(&self, options: &Options, has_operators: bool) -> Result<(), StartError> {
        let fail = |text: String| Err(StartError(text));
        let has = |name: &str| {
            let system = match options.system_account.as_str() {
                "" => "$SYS",
                name => name,
            };
            name == GLOBAL_ACCOUNT || name == system || options.accounts.iter().any(|a| a.name == name)
        };
        if has_operators {
            if self.user.is_some() || !self.users.is_empty() {
                return fail("operator mode does not allow specifying users in leafnode config".into());
            }
            for remote in &self.remotes {
                if !natterjack_auth::nkey::is_account(&remote.account) {
                    return fail(
                        "operator mode requires account nkeys in remotes. \
                         Please add an `account` key to each remote in your `leafnodes` section, to assign it to an account. \
                         Each account value should be a 56 character public key, starting with the letter 'A'"
                            .into(),
                    );
                }
            }
        } else {
            let accounts = self.users.iter().chain(&self.user).map(|user| &user.account);
            if let Some(name) = accounts
                .chain([&self.account])
                .find(|name| !name.is_empty() && !has(name))
            {
                return fail(format!(
                    "cannot find local account {name:?} specified in leafnode authorization"
                ));
            }
            if let Some(remote) = self.remotes.iter().find(|remote| !has(remote.local_account())) {
                let name = &remote.account;
                return fail(format!(
                    "cannot find local account {name:?} specified in leafnode remote"
                ));
            }
        }
        let is_mixed = |remote: &&Remote| {
            remote.is_by_websocket() && remote.urls.iter().any(|url| url.websocket.is_none())
        };
        if let Some(mixed) = self.remotes.iter().find(is_mixed) {
            let redacted = mixed.urls.iter().map(Remote::redacted_url);
            let urls: Vec<_> = redacted.map(|url| format!("{url:?}")).collect();
            let urls = urls.join(" ");
            return fail(format!(
                "remote leaf node configuration cannot have a mix of websocket and non-websocket urls: [{urls}]"
            ));
        }
        if self.port > i32::from(u16::MAX) || self.port < -1 {
            return fail(format!("leafnodes: invalid port {}", self.port));
        }
        let modes = self.remotes.iter().map(|remote| &remote.compression);
        let mut modes = modes.chain([&self.compression]);
        if let Some(mode) = modes.find(|mode| Compression::parse(mode).is_none()) {
            return fail(format!("unsupported compression mode {mode:?}"));
        }
        self.check_duplicates()
    }

    fn check_duplicates(&self) -> Result<(), StartError> {
        for (at, remote) in self.remotes.iter().enumerate() {
            if self.remotes[..at].iter().any(|other| remote.is_same_hub(other)) {
                return Err(StartError(format!("duplicate remote {}", remote.named())));
            }
        }
        Ok(())
    }
}
