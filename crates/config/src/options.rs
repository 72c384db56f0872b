//! The typed options of a server, with their defaults. Files and flags are parsed elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;

use natterjack_auth::account::Links;
use natterjack_auth::jwt::Trust;
use natterjack_auth::{Permissions, User};
use natterjack_jsapi::extensions::ConsumerPolicy;
use natterjack_jsapi::extensions::tier::StreamPolicy;
use natterjack_subject::transform::Mapping;

use crate::mqtt::Mqtt;
use crate::presentation::Presentation;
use crate::security::logins::Logins;
use crate::security::operator::OperatorMode;
use crate::security::tls::Encryption;
use crate::tier::TierOptions;
use crate::topology::cluster::Cluster;
use crate::topology::gateways::Gateways;
use crate::topology::leafnodes::LeafNodes;
use crate::websocket::WebSocket;

const SECOND_NS: u64 = 1_000_000_000;

/// Logging.
#[derive(Debug, Clone, PartialEq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own in the configuration"
)]
pub struct Logging {
    /// Log debug lines.
    pub debug: bool,
    /// Log protocol traffic.
    pub trace: bool,
    /// Log traffic of the system account too.
    pub trace_verbose: bool,
    /// Log headers only of traced messages.
    pub trace_headers: bool,
    /// Prefix each line with a timestamp.
    pub time: bool,
    /// Use UTC timestamps.
    pub time_utc: bool,
    /// File instead of standard error.
    pub file: Option<String>,
    /// Rotate beyond this size, bytes; 0 never.
    pub size_limit_bytes: u64,
    /// Rotated files kept; 0 keeps all.
    pub max_files: u64,
    /// Longest payload shown in traces, bytes; 0 shows all.
    pub max_traced_message_bytes: usize,
}

impl Default for Logging {
    fn default() -> Self {
        Self {
            debug: false,
            trace: false,
            trace_verbose: false,
            trace_headers: false,
            time: true,
            time_utc: false,
            file: None,
            size_limit_bytes: 0,
            max_files: 0,
            max_traced_message_bytes: 0,
        }
    }
}

/// Limits of client connections.
#[derive(Debug, Clone, PartialEq)]
pub struct Limits {
    /// Maximum client connections; 0 is unlimited.
    pub max_connections: u64,
    /// Maximum subscriptions per connection; 0 is unlimited.
    pub max_subscriptions: u64,
    /// Maximum tokens in a subscription's subject; 0 is unlimited.
    pub max_subscription_tokens: usize,
    /// Maximum length of a control line's arguments, in bytes.
    pub max_control_line_bytes: usize,
    /// Maximum size of a message's headers and payload, in bytes.
    pub max_payload_bytes: usize,
    /// Maximum bytes pending for a client before it is closed as a slow consumer.
    pub max_pending_bytes: usize,
    /// Longest time to write pending bytes, nanoseconds.
    pub write_deadline_ns: u64,
    /// Whether the write deadline restarts whenever the client accepts some data: `write_timeout: retry`.
    pub write_retry: bool,
    /// Ping interval, in nanoseconds.
    pub ping_interval_ns: u64,
    /// Maximum unanswered pings.
    pub ping_max: u32,
    /// Closed connections remembered for monitoring.
    pub max_closed_clients: usize,
    /// How long lame duck mode spreads disconnects, nanoseconds.
    pub lame_duck_duration_ns: u64,
    /// Grace period before lame duck mode starts closing clients, in nanoseconds.
    pub lame_duck_grace_ns: u64,
    /// Maximum bytes that an unauthenticated connection may send. Not in nats-server.
    pub pre_auth_bytes_max: usize,
    /// Maximum unauthenticated connections; 0 is unlimited. Not in nats-server.
    pub pre_auth_connections_max: u64,
    /// Maximum unauthenticated connections per IP address; 0 is unlimited. Not in nats-server.
    pub pre_auth_connections_per_address_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections: 65_536,
            max_subscriptions: 0,
            max_subscription_tokens: 0,
            max_control_line_bytes: 4_096,
            max_payload_bytes: 1024 * 1024,
            max_pending_bytes: 64 * 1024 * 1024,
            write_deadline_ns: 10 * SECOND_NS,
            write_retry: false,
            ping_interval_ns: 120 * SECOND_NS,
            ping_max: 2,
            max_closed_clients: 10_000,
            lame_duck_duration_ns: 120 * SECOND_NS,
            lame_duck_grace_ns: 10 * SECOND_NS,
            pre_auth_bytes_max: 16 * 1024,
            pre_auth_connections_max: 0,
            pre_auth_connections_per_address_max: 0,
        }
    }
}

/// Users and tokens outside of accounts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Authorization {
    /// Whether the file has the block at all.
    pub is_configured: bool,
    /// The single user.
    pub user: Option<String>,
    /// The single user's password.
    pub password: Option<String>,
    /// The token.
    pub token: Option<String>,
    /// How long a client may take to authenticate, nanoseconds; 0 is the default.
    pub timeout_ns: u64,
    /// Users.
    pub users: Vec<User>,
    /// Permissions of users that have none.
    pub default_permissions: Option<Arc<Permissions>>,
}

/// JetStream limits of an account; -1 is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccountJetStream {
    /// Memory, bytes.
    pub max_memory_bytes: i64,
    /// Disk, bytes.
    pub max_store_bytes: i64,
    /// Streams.
    pub max_streams: i64,
    /// Consumers.
    pub max_consumers: i64,
    /// Streams must set `max_bytes`.
    pub max_bytes_required: bool,
    /// Maximum bytes per memory stream.
    pub memory_max_stream_bytes: i64,
    /// Maximum bytes per file stream.
    pub disk_max_stream_bytes: i64,
    /// Maximum unacknowledged messages per consumer.
    pub max_ack_pending: i64,
}

impl Default for AccountJetStream {
    fn default() -> Self {
        Self {
            max_memory_bytes: -1,
            max_store_bytes: -1,
            max_streams: -1,
            max_consumers: -1,
            max_bytes_required: false,
            memory_max_stream_bytes: -1,
            disk_max_stream_bytes: -1,
            max_ack_pending: -1,
        }
    }
}

/// Where an account's messages are traced to when their `traceparent` asks for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageTrace {
    /// The subject traces go to.
    pub dest: String,
    /// Percentage of those messages that are traced.
    pub sampling: u8,
}

/// One account.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Account {
    /// Name.
    pub name: String,
    /// Users; each carries the account's name.
    pub users: Vec<User>,
    /// JetStream, if enabled for it.
    pub jetstream: Option<AccountJetStream>,
    /// Permissions of users that have none.
    pub default_permissions: Option<Arc<Permissions>>,
    /// Subject mappings.
    pub mappings: Vec<Mapping>,
    /// Where messages are traced to.
    pub trace: Option<MessageTrace>,
    /// Maximum concurrent connections.
    pub max_connections: Option<u64>,
    /// Maximum concurrent leaf node connections.
    pub max_leaf_nodes: Option<u64>,
    /// Maximum subscriptions per connection.
    pub max_subscriptions: Option<u64>,
    /// Maximum size of a message's headers and payload, in bytes.
    pub max_payload_bytes: Option<usize>,
}

/// When written data is synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Sync {
    /// Before it is acknowledged, with group commit. This is the default.
    #[default]
    Always,
    /// At this interval in nanoseconds, as nats-server does by default.
    Interval(u64),
}

/// A string that is redacted in debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    #[must_use]
    pub const fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the secret string.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// Cipher for data at rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Cipher {
    /// ChaCha20-Poly1305.
    #[default]
    ChaCha,
    /// AES-GCM.
    Aes,
}

/// JetStream of the server.
#[derive(Debug, Clone, PartialEq)]
pub struct JetStream {
    /// Whether JetStream is enabled.
    pub enabled: bool,
    /// Refuse unknown JSON fields in requests.
    pub strict: bool,
    /// The directory in which `jetstream/` is created.
    pub store_dir: Option<String>,
    /// Memory for streams, bytes; `None` is three quarters of the machine's.
    pub max_memory_bytes: Option<u64>,
    /// Disk for streams, bytes; `None` is three quarters of the free space.
    pub max_store_bytes: Option<u64>,
    /// When data is synced to disk.
    pub sync: Sync,
    /// Domain.
    pub domain: String,
    /// Key for encryption at rest. An empty key counts as unset.
    pub key: Option<Secret>,
    /// The previous encryption key, for key rotation.
    pub previous_key: Option<Secret>,
    /// How data is encrypted.
    pub cipher: Cipher,
    /// Memory for indexes, in bytes; `None` is a fraction of the machine's. Not in nats-server.
    pub memory_budget_bytes: Option<u64>,
    /// Maximum unacknowledged messages per consumer; 0 is unlimited.
    pub max_ack_pending: i64,
    /// Maximum replicated streams and consumers on the server; 0 is unlimited. A standalone server has none.
    pub max_ha_assets: i64,
    /// Largest pull batch; 0 is unlimited.
    pub max_request_batch: i64,
    /// Longest duplicate window, nanoseconds; 0 is unlimited.
    pub max_duplicate_window_ns: u64,
    /// Maximum consumers of a stream that sets no limit itself.
    pub default_max_consumers: i64,
    /// Maximum messages waiting to be stored per stream; more are refused. If unset, publishers get backpressure
    /// instead.
    pub max_buffered_messages: Option<usize>,
    /// Like `max_buffered_messages`, in bytes.
    pub max_buffered_bytes: Option<usize>,
    /// Maximum queued API requests; beyond that, all are dropped. If unset, requesters get backpressure instead.
    pub request_queue_limit: Option<usize>,
    /// Maximum queued info requests; defaults to `request_queue_limit`.
    pub info_queue_limit: Option<usize>,
    /// Maximum atomic batches in flight per stream.
    pub max_batch_inflight_per_stream: Option<usize>,
    /// Maximum atomic batches in flight on the server.
    pub max_batch_inflight_total: Option<usize>,
    /// Maximum messages per atomic batch.
    pub max_batch_size: usize,
    /// Inactivity timeout of an atomic batch, in nanoseconds.
    pub batch_timeout_ns: u64,
    /// Prefix of a server tag that must differ between the replicas of a stream.
    pub unique_tag: String,
    /// Whether a leaf node extends its hub's JetStream: `will_extend` or `no_extend`.
    pub extension_hint: String,
    /// Maximum bytes in flight to replicas that are catching up; 0 is the default. Accepted, but has no effect.
    pub max_catchup_bytes: i64,
    /// Maximum concurrent file operations. Accepted, but has no effect: a few threads do all file I/O.
    pub concurrent_io_max: i64,
}

impl Default for JetStream {
    fn default() -> Self {
        Self {
            enabled: false,
            strict: true,
            store_dir: None,
            max_memory_bytes: None,
            max_store_bytes: None,
            sync: Sync::Always,
            domain: String::new(),
            key: None,
            previous_key: None,
            cipher: Cipher::default(),
            memory_budget_bytes: None,
            max_ack_pending: 0,
            max_ha_assets: 0,
            max_request_batch: 0,
            max_duplicate_window_ns: 0,
            default_max_consumers: 1_000,
            max_buffered_messages: None,
            max_buffered_bytes: None,
            request_queue_limit: None,
            info_queue_limit: None,
            max_batch_inflight_per_stream: None,
            max_batch_inflight_total: None,
            max_batch_size: 1_000,
            batch_timeout_ns: 10 * SECOND_NS,
            unique_tag: String::new(),
            extension_hint: String::new(),
            max_catchup_bytes: 0,
            concurrent_io_max: 4_096,
        }
    }
}

/// A recognized key whose feature is not supported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unsupported {
    /// The key, with its section.
    pub key: String,
    /// Its position, `file:line:column`.
    pub place: String,
}

/// All options of a server.
#[derive(Debug, Clone, PartialEq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own in the configuration"
)]
pub struct Options {
    /// Name; the id if empty.
    pub server_name: String,
    /// Listen address.
    pub host: String,
    /// Listen port; -1 picks a free one.
    pub port: i32,
    /// The address advertised to clients.
    pub client_advertise: String,
    /// Monitoring address; the listen address if empty.
    pub http_host: String,
    /// Monitoring port; 0 is off, -1 picks a free one.
    pub http_port: i32,
    /// Prefix of monitoring paths.
    pub http_base_path: String,
    /// Logging.
    pub logging: Logging,
    /// File for the process id.
    pub pid_file: Option<String>,
    /// Directory for the ports file.
    pub ports_file_dir: Option<String>,
    /// Limits.
    pub limits: Limits,
    /// Do not offer headers.
    pub no_header_support: bool,
    /// Do not cache routing results.
    pub no_sublist_cache: bool,
    /// Expect a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Do not slow producers down.
    pub no_fast_producer_stall: bool,
    /// Users and tokens that may connect.
    pub authorization: Authorization,
    /// Accounts.
    pub accounts: Vec<Account>,
    /// Mappings of the global account.
    pub mappings: Vec<Mapping>,
    /// The user that connections without credentials log in as.
    pub no_auth_user: Option<String>,
    /// Name of the system account; empty is the built-in one.
    pub system_account: String,
    /// No system account.
    pub no_system_account: bool,
    /// JetStream.
    pub jetstream: JetStream,
    /// The default JetStream domain of each account, to which its API requests are routed.
    pub default_domains: BTreeMap<String, String>,
    /// The top-level `store_dir`.
    pub store_dir: Option<String>,
    /// Tags.
    pub tags: Vec<String>,
    /// Metadata.
    pub metadata: BTreeMap<String, String>,
    /// Feature flags set in the configuration.
    pub feature_flags: BTreeMap<String, bool>,
    /// The cluster, if the server belongs to one.
    pub cluster: Option<Cluster>,
    /// The WebSocket listener, if there is one.
    pub websocket: Option<WebSocket>,
    /// The MQTT listener.
    pub mqtt: Mqtt,
    /// The gateway to other clusters, if there is one.
    pub gateways: Option<Gateways>,
    /// The leaf node listener and remotes.
    pub leafnodes: LeafNodes,
    /// Exports and imports of the accounts.
    pub links: Links,
    /// Encryption of connections from clients and to the monitoring port.
    pub encryption: Encryption,
    /// The auth callout, trusted proxies and admission limits.
    pub logins: Logins,
    /// Log format, syslog and web console settings.
    pub presentation: Presentation,
    /// Settings for the consumers that match, in the order of the file.
    pub consumer_policies: Vec<ConsumerPolicy>,
    /// The buckets that streams can be saved to, in the order of their names.
    pub tiers: Vec<TierOptions>,
    /// Tier settings for the streams that match, in the order of the file.
    pub stream_policies: Vec<StreamPolicy>,
    /// Bytes per second that the background verification of stored messages may read; `None` is the default.
    pub store_verify_rate: Option<u64>,
    /// The operators and the account resolver.
    pub operators: OperatorMode,
    /// The trusted operators and accounts, once [`Options::trust`] has been called with the operator JWTs.
    pub trust: Option<Arc<Trust>>,
    /// Log lines about settings and account JWTs that are partly ignored.
    pub remarks: Vec<String>,
    /// Keys for features that the server lacks. [`check`](crate::check) refuses them.
    pub unsupported: Vec<Unsupported>,
    /// The configuration file, if any.
    pub config_file: Option<String>,
    /// Its digest.
    pub config_digest: String,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            server_name: String::new(),
            host: "0.0.0.0".into(),
            port: 4222,
            client_advertise: String::new(),
            http_host: String::new(),
            http_port: 0,
            http_base_path: "/".into(),
            logging: Logging::default(),
            pid_file: None,
            ports_file_dir: None,
            limits: Limits::default(),
            no_header_support: false,
            no_sublist_cache: false,
            proxy_protocol: false,
            no_fast_producer_stall: false,
            authorization: Authorization::default(),
            accounts: Vec::new(),
            mappings: Vec::new(),
            no_auth_user: None,
            system_account: String::new(),
            no_system_account: false,
            jetstream: JetStream::default(),
            default_domains: BTreeMap::new(),
            store_dir: None,
            tags: Vec::new(),
            metadata: BTreeMap::new(),
            feature_flags: BTreeMap::new(),
            cluster: None,
            websocket: None,
            mqtt: Mqtt::default(),
            gateways: None,
            leafnodes: LeafNodes::default(),
            links: Links::default(),
            encryption: Encryption::default(),
            logins: Logins::default(),
            presentation: Presentation::default(),
            consumer_policies: Vec::new(),
            tiers: Vec::new(),
            stream_policies: Vec::new(),
            store_verify_rate: None,
            operators: OperatorMode::default(),
            trust: None,
            remarks: Vec::new(),
            unsupported: Vec::new(),
            config_file: None,
            config_digest: String::new(),
        }
    }
}

impl Options {
    /// Names an unnamed cluster after its gateway.
    pub(crate) fn name_cluster(&mut self) {
        if let (Some(cluster), Some(gateways)) = (&mut self.cluster, &self.gateways)
            && cluster.name.is_empty()
        {
            cluster.name.clone_from(&gateways.name);
        }
    }

    /// How long a client may take to authenticate, nanoseconds.
    #[must_use]
    pub const fn auth_timeout_ns(&self) -> u64 {
        if self.authorization.timeout_ns == 0 {
            2 * SECOND_NS
        } else {
            self.authorization.timeout_ns
        }
    }

    /// Whether the system account is the only configured account and there is no authorization. As in nats-server, any
    /// client may then connect to the global account.
    #[must_use]
    pub fn names_only_the_system_account(&self) -> bool {
        let auth = &self.authorization;
        let has_auth = auth.is_configured || auth.user.is_some() || auth.token.is_some();
        let system = match self.system_account.as_str() {
            "" => "$SYS",
            name => name,
        };
        let only = self.accounts.len() == 1 && self.accounts[0].name == system;
        only && !has_auth && self.no_auth_user.is_none() && !self.no_system_account
    }

    /// The storage directory: the `store_dir` of the `jetstream` block, or else the top-level one.
    #[must_use]
    pub fn storage(&self) -> Option<&str> {
        self.jetstream.store_dir.as_deref().or(self.store_dir.as_deref())
    }
}
