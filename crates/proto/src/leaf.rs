//! The `INFO` and `CONNECT` of the leaf node handshake. Field names are nats-server's; unknown ones are ignored.
//!
//! The hub sends `INFO`, the leaf node replies with `CONNECT`, and the hub sends a second `INFO` with the account and
//! permissions. Later operations are those of [`crate::route`], with [`crate::route::Scope::LeafNode`].

use serde::{Deserialize, Serialize};

use crate::json_line::{self, is_default};
use crate::route::SubjectPermission;

/// A hub's `INFO`: sent before the leaf node's `CONNECT`, and again afterwards with its account and permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the wire format has that many flags"
)]
pub struct LeafInfo {
    /// Public server key, `N…`.
    pub server_id: String,
    /// Name.
    pub server_name: String,
    /// Version.
    pub version: String,
    /// Version of the protocol between servers.
    pub proto: i32,
    /// Short commit hash.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub git_commit: String,
    /// Language and compiler version.
    pub go: String,
    /// Host of the leaf node listener.
    pub host: String,
    /// Port for leaf nodes.
    pub port: u16,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether credentials may be needed.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_required: bool,
    /// Whether a TLS handshake follows.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    /// Whether the leaf node must present a client certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    /// Largest headers plus payload, bytes.
    pub max_payload: i64,
    /// Whether JetStream is on.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// The address at which other leaf nodes can reach the hub.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ip: String,
    /// The ID of the connection; only a route listener omits it.
    #[serde(skip_serializing_if = "is_default")]
    pub client_id: u64,
    /// Bytes to sign.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nonce: String,
    /// Name of its cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// WebSocket addresses of its cluster's servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ws_connect_urls: Vec<String>,
    /// Whether this is the response to `CONNECT`.
    #[serde(skip_serializing_if = "is_default")]
    pub connect_info: bool,
    /// How it compresses the connection: `off`, `accept`, `s2_fast`…
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compression: String,
    /// Account that the leaf node is bound to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remote_account: String,
    /// Whether that is the system account.
    #[serde(skip_serializing_if = "is_default")]
    pub acc_is_sys: bool,
    /// JetStream API level.
    #[serde(skip_serializing_if = "is_default")]
    pub api_lvl: u64,
    /// Subjects whose messages the leaf node may receive from the hub.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<SubjectPermission>,
    /// Subjects on which the leaf node may send messages to the hub.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub export: Option<SubjectPermission>,
    /// Set by Natterjack if `import` has entries with queue groups: the hub accepts interest that only such an entry
    /// allows.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_queue_permissions: bool,
    /// Set by Natterjack if leaf nodes can extend its JetStream; in the response to `CONNECT`, if this leaf node does.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_extends: bool,
    /// Whether it enforces the grants in a request's `Natterjack-Caller` header. Only Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_grants: bool,
    /// Whether it answers `CONNECT` with another `INFO`.
    #[serde(skip_serializing_if = "is_default")]
    pub info_on_connect: bool,
    /// Addresses of the leaf node listeners in its cluster. Only a leaf node listener sends them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leafnode_urls: Option<Vec<String>>,
    /// Name of the cluster, if the connection reached a gateway listener.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
}

impl LeafInfo {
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

    /// Whether a leaf node listener sent this. With `no_advertise`, nats-server sends no `leafnode_urls`.
    #[must_use]
    pub const fn is_of_leafnode_port(&self) -> bool {
        self.client_id != 0 && (self.leafnode_urls.is_some() || self.info_on_connect)
    }
}

/// The `CONNECT` of a server that connects as a leaf node.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the wire format has that many flags"
)]
pub struct LeafConnect {
    /// Version of the server.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Public user key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nkey: String,
    /// User JWT.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub jwt: String,
    /// Signature over the nonce.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sig: String,
    /// A trusted proxy's signature over the nonce.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub proxy_sig: String,
    /// User name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Password.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pass: String,
    /// Token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_token: String,
    /// The server's id.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub server_id: String,
    /// JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// The server's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether it acts as the hub although it opens the connection.
    #[serde(skip_serializing_if = "is_default")]
    pub is_hub: bool,
    /// Name of its cluster, or its own name if it has no cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Whether it understands headers.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: bool,
    /// Whether JetStream is on.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// Subjects on which the hub must not send it messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny_pub: Vec<String>,
    /// Whether the hub should withhold the interest of other leaf nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub isolate: bool,
    /// Its compression mode; empty if it does not support compression.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compress_mode: String,
    /// The leaf node's local account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remote_account: String,
    /// Version of the protocol between servers.
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: u64,
    /// Language of a client. Servers leave it empty, so that a client at the wrong port is recognised.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lang: String,
    /// Name of the cluster, if a gateway connected to the wrong port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    /// Set by Natterjack to join the hub's JetStream.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_extends: bool,
    /// Whether it enforces the grants in a request's `Natterjack-Caller` header. Only Natterjack sends it.
    #[serde(skip_serializing_if = "is_default")]
    pub nj_grants: bool,
}

impl std::fmt::Debug for LeafConnect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Leaves the secrets out.
        f.debug_struct("LeafConnect")
            .field("name", &self.name)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl LeafConnect {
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

    /// The response of nats-server 2.15.1 to a user with permissions.
    const INFO: &str = r#"{"server_id":"NA","server_name":"hub","version":"2.15.1","proto":3,"git_commit":"b2fd3ef","go":"go1.27.2","host":"127.0.0.1","port":31003,"headers":true,"auth_required":true,"max_payload":1048576,"jetstream":true,"ip":"127.0.0.1:31003","client_id":8,"domain":"H","connect_info":true,"remote_account":"A","api_lvl":5,"import":{"allow":["s.>"],"deny":["s.x"]},"export":{"allow":["p.>"]},"info_on_connect":true,"leafnode_urls":["127.0.0.1:31003"]}"#;
    /// The `CONNECT` of nats-server 2.15.1 as a leaf node.
    const CONNECT: &str = r#"{"version":"2.15.1","user":"u","pass":"p","server_id":"NB","domain":"L","name":"leaf","cluster":"leaf","headers":true,"jetstream":true,"deny_pub":["di.>"],"compress_mode":"off","remote_account":"A","protocol":3}"#;

    #[test]
    fn reads_and_writes_the_bytes_of_nats_server() {
        let info = LeafInfo::parse(INFO.as_bytes()).unwrap();
        assert!(info.is_of_leafnode_port());
        let mut out = Vec::new();
        info.encode(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("INFO {INFO} \r\n"));
        let connect = LeafConnect::parse(CONNECT.as_bytes()).unwrap();
        let mut out = Vec::new();
        connect.encode(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("CONNECT {CONNECT}\r\n"));
        assert!(!format!("{connect:?}").contains("pass"));
    }

    #[test]
    fn client_ports_are_not_mistaken_for_leaf_node_ports() {
        let info = LeafInfo::parse(br#"{"server_id":"NA","client_id":5}"#).unwrap();
        assert!(!info.is_of_leafnode_port());
        let unadvertised = LeafInfo::parse(br#"{"client_id":5,"info_on_connect":true}"#).unwrap();
        assert!(unadvertised.is_of_leafnode_port());
    }
}
