//! The `INFO` and `CONNECT` that servers exchange on a route. Field names are nats-server's; unknown ones are ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::json_line::{self, is_default};

/// What a server does with a third server's `INFO` that was forwarded to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gossip {
    /// Connect, and forward the `INFO` received on the new route.
    #[default]
    Default,
    /// Connect, but do not forward.
    Disabled,
    /// Connect and forward, even where the default would not.
    Override,
}

impl Gossip {
    /// The value on the wire.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Default => 0,
            Self::Disabled => 1,
            Self::Override => 2,
        }
    }

    /// The mode for a wire value.
    #[must_use]
    pub const fn from_code(code: u8) -> Self {
        match code {
            1 => Self::Disabled,
            2 => Self::Override,
            _ => Self::Default,
        }
    }
}

/// The command in a gateway `INFO` that does not describe the sending server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayCommand {
    /// Announces the addresses of another cluster.
    Gossip,
    /// The subscriptions of an account follow; from now on it is in interest-only mode.
    InterestBegins,
    /// The other server has sent all its interest in the account.
    InterestComplete,
}

impl GatewayCommand {
    /// The value on the wire.
    #[must_use]
    pub const fn code(self) -> i64 {
        match self {
            Self::Gossip => 1,
            Self::InterestBegins => 2,
            Self::InterestComplete => 3,
        }
    }

    /// The command for a wire value.
    #[must_use]
    pub const fn from_code(code: i64) -> Option<Self> {
        match code {
            1 => Some(Self::Gossip),
            2 => Some(Self::InterestBegins),
            3 => Some(Self::InterestComplete),
            _ => None,
        }
    }
}

/// Allowed and denied subjects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubjectPermission {
    /// Allowed subjects; empty allows all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// Denied subjects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<String>,
}

/// A server's description of itself, or of a third one, for another server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the wire format has that many flags"
)]
pub struct RouteInfo {
    /// Public server key, `N…`.
    pub server_id: String,
    /// Name, unique in the cluster.
    pub server_name: String,
    /// Version.
    pub version: String,
    /// Version of the protocol between servers.
    pub proto: i32,
    /// Language and compiler version.
    pub go: String,
    /// Host of the route listener.
    pub host: String,
    /// Port for routes.
    pub port: u16,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether a route must present the cluster's user and password.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_required: bool,
    /// Whether routes use TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    /// Largest headers plus payload of its clients, bytes.
    pub max_payload: i64,
    /// Whether JetStream is on.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// Its address for other servers: `nats-route://host:port/`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ip: String,
    /// Bytes to sign.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nonce: String,
    /// Name of its cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Whether that name was generated at start-up, in which case a configured name overrides it.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_dynamic: bool,
    /// JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// Addresses for its clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub connect_urls: Vec<String>,
    /// Addresses for its WebSocket clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ws_connect_urls: Vec<String>,
    /// Addresses for its leaf nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leafnode_urls: Vec<String>,
    /// Whether it is in lame duck mode.
    #[serde(skip_serializing_if = "is_default")]
    pub ldm: bool,
    /// How it compresses routes: `off`, `accept`, `s2_fast`…
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compression: String,
    /// Subjects that it imports: those for which it announces its interest to other servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<SubjectPermission>,
    /// Subjects that it exports: those for which it accepts interest from other servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub export: Option<SubjectPermission>,
    /// Whether it supports `LS+` with the leaf node's origin cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// Whether it also supports the origin cluster in `LS-`.
    #[serde(skip_serializing_if = "is_default")]
    pub lnocu: bool,
    /// Its number of pooled routes to each other server; 0 means a single route without pooling.
    #[serde(skip_serializing_if = "is_default")]
    pub route_pool_size: i64,
    /// Index of this route in the pool.
    #[serde(skip_serializing_if = "is_default")]
    pub route_pool_idx: i64,
    /// The account that this route is dedicated to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub route_account: String,
    /// [`Gossip`] as a number.
    #[serde(skip_serializing_if = "is_default")]
    pub gossip_mode: i64,
    /// Name of the cluster that the `INFO` describes, on gateway connections and in gateway gossip.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    /// Addresses of that cluster's gateways.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateway_urls: Vec<String>,
    /// Address of the server's own gateway.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway_url: String,
    /// [`GatewayCommand`] as a number.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_cmd: i64,
    /// The account that a command is for, in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway_cmd_payload: String,
    /// Whether it supports the `_GR_.` reply prefix.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_nrp: bool,
    /// Whether it sends its interest in all accounts at the start (interest-only mode).
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_iom: bool,
    /// The `host:port` of its raft listener. Only Natterjack sends it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nj_raft: String,
    /// Whether it accepts raft channels on its route and gateway ports, requested by [`RouteConnect::nj_raft_name`].
    /// Only Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_raft_channels: bool,
    /// Addresses like [`Self::nj_raft`] of its cluster's other servers, by server name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nj_peers: BTreeMap<String, String>,
    /// Whether, of two simultaneously opened routes, it keeps the one opened by the server with the smaller ID. Only
    /// Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_first: bool,
    /// Accounts for which it wants a dedicated route. Only Natterjack sends it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nj_accounts: Vec<String>,
    /// Whether it traces messages that come from other servers. Only Natterjack sends it; on nats-server, `proto` says so.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_trace: bool,
    /// Whether its interest in `$JS.API.>` excludes pulls and direct gets, which it announces separately. Only Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_api_interest: bool,
    /// Whether it enforces the grants in a request's `Natterjack-Caller` header. Only Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_grants: bool,
    /// Whether it reads and removes the header `Natterjack-Requester` of an API request. Only Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_requester: bool,
}

impl RouteInfo {
    /// Whether a Natterjack server has sent this in the handshake of a route or gateway.
    #[must_use]
    pub fn is_natterjack(&self) -> bool {
        self.nj_trace || self.nj_first || !self.nj_raft.is_empty() || !self.nj_peers.is_empty()
    }

    /// An `INFO` with the server's id and name only.
    #[must_use]
    pub fn new(server_id: impl Into<String>, server_name: impl Into<String>) -> Self {
        Self {
            server_id: server_id.into(),
            server_name: server_name.into(),
            headers: true,
            ..Self::default()
        }
    }

    /// Appends `INFO {json} \r\n`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        json_line::append(out, b"INFO ", self, b" \r\n");
    }

    /// Parses the JSON of an `INFO`.
    ///
    /// # Errors
    /// If it is not a JSON object, or a field has the wrong type.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json)
    }
}

/// The `CONNECT` of a server that opens a route.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the wire format has that many flags"
)]
pub struct RouteConnect {
    /// Always true between servers.
    pub echo: bool,
    /// Always false between servers.
    pub verbose: bool,
    /// Always false between servers.
    pub pedantic: bool,
    /// The cluster's user.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The cluster's password.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pass: String,
    /// Whether it wants TLS.
    pub tls_required: bool,
    /// Whether it understands headers.
    pub headers: bool,
    /// The server's id.
    pub name: String,
    /// Name of its cluster.
    pub cluster: String,
    /// Whether the server generated that name at start-up.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_dynamic: bool,
    /// As in [`RouteInfo::lnoc`].
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// Language of a client. Servers leave it empty, so that a client at the wrong port is recognised.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lang: String,
    /// Name of the connecting cluster, between gateways.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    /// The server's name, if the connection is to carry raft traffic after its login. Only Natterjack sends it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nj_raft_name: String,
}

impl std::fmt::Debug for RouteConnect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Leaves the password out.
        f.debug_struct("RouteConnect")
            .field("name", &self.name)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl RouteConnect {
    /// The `CONNECT` of server `id` of `cluster`.
    #[must_use]
    pub fn new(id: impl Into<String>, cluster: impl Into<String>) -> Self {
        Self {
            echo: true,
            headers: true,
            lnoc: true,
            name: id.into(),
            cluster: cluster.into(),
            ..Self::default()
        }
    }

    /// Appends `CONNECT {json}\r\n`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        json_line::append(out, b"CONNECT ", self, b"\r\n");
    }

    /// Parses the JSON of a `CONNECT`.
    ///
    /// # Errors
    /// If it is not a JSON object, or a field has the wrong type.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sent by a nats-server 2.15.1 that opens the second connection of a pool.
    const CAPTURED: &str = r#"{"server_id":"NA","server_name":"B","version":"2.15.1","proto":3,"go":"go1.27.2","host":"127.0.0.1","port":16002,"headers":true,"max_payload":1048576,"nonce":"6o5m","cluster":"C","connect_urls":["127.0.0.1:14002"],"compression":"off","lnoc":true,"lnocu":true,"ln":true,"route_pool_size":3,"route_pool_idx":1}"#;

    #[test]
    fn reads_and_writes_the_bytes_of_nats_server() {
        let info = RouteInfo::parse(CAPTURED.as_bytes()).unwrap();
        assert_eq!((info.route_pool_size, info.route_pool_idx), (3, 1));
        let mut out = Vec::new();
        info.encode(&mut out);
        let ours = String::from_utf8(out).unwrap();
        assert_eq!(
            ours,
            format!("INFO {} \r\n", CAPTURED.replace("\"ln\":true,", ""))
        );
    }

    /// Sent by a nats-server 2.15.1 that listens for other clusters.
    const GATEWAY: &str = r#"{"server_id":"NA","server_name":"B1","version":"2.15.1","proto":3,"go":"","host":"127.0.0.1","port":24302,"headers":true,"max_payload":1048576,"gateway":"GB","gateway_urls":["127.0.0.1:24302"],"gateway_url":"127.0.0.1:24302","gateway_nrp":true,"gateway_iom":true}"#;

    #[test]
    fn gateways_send_the_addresses_of_their_cluster() {
        let info = RouteInfo::parse(GATEWAY.as_bytes()).unwrap();
        assert!(info.gateway == "GB" && info.gateway_iom);
        let mut out = Vec::new();
        info.encode(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("INFO {GATEWAY} \r\n"));
        for code in 0..5 {
            let command = GatewayCommand::from_code(code);
            assert_eq!(command.map(GatewayCommand::code), command.map(|_| code));
        }
    }

    #[test]
    fn connect_has_the_login_and_debug_hides_the_password() {
        let mut connect = RouteConnect::new("NA", "C");
        connect.user = "u".into();
        connect.pass = "secret".into();
        let mut out = Vec::new();
        connect.encode(&mut out);
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "CONNECT {\"echo\":true,\"verbose\":false,\"pedantic\":false,\"user\":\"u\",\"pass\":\"secret\",\"tls_required\":false,\
             \"headers\":true,\"name\":\"NA\",\"cluster\":\"C\",\"lnoc\":true}\r\n"
        );
        assert!(!format!("{connect:?}").contains("secret"));
    }
}
