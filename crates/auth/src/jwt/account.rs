//! Claims of an account JWT.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::rules::RuleClaims;
use super::token::Body;
use super::user::UserClaims;
use crate::account::{Kind, Responses};

/// JetStream limits of an account; -1 is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JetStreamLimits {
    /// Memory storage in bytes; 0 allows none.
    #[serde(rename = "mem_storage")]
    pub memory: i64,
    /// Disk storage in bytes; 0 allows none.
    #[serde(rename = "disk_storage")]
    pub disk: i64,
    /// Maximum number of streams.
    pub streams: i64,
    /// Maximum number of consumers.
    #[serde(rename = "consumer")]
    pub consumers: i64,
    /// Maximum unacknowledged messages per consumer; 0 is unlimited.
    pub max_ack_pending: i64,
    /// Maximum bytes per memory stream; 0 is unlimited.
    #[serde(rename = "mem_max_stream_bytes")]
    pub memory_max_stream: i64,
    /// Maximum bytes per file stream; 0 is unlimited.
    #[serde(rename = "disk_max_stream_bytes")]
    pub disk_max_stream: i64,
    /// Streams must set `max_bytes`.
    pub max_bytes_required: bool,
}

impl JetStreamLimits {
    /// Whether the limits allow any storage, which enables JetStream.
    #[must_use]
    pub const fn is_on(&self) -> bool {
        self.memory != 0 || self.disk != 0
    }
}

/// Limits that the operator sets for an account; -1 is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum subscriptions per connection.
    #[serde(rename = "subs")]
    pub subscriptions: i64,
    /// Maximum size of a message's headers and payload, in bytes.
    pub payload: i64,
    /// Not enforced.
    pub data: i64,
    /// Maximum number of imports.
    pub imports: i64,
    /// Maximum number of exports.
    pub exports: i64,
    /// Whether exports may have wildcards.
    pub wildcards: bool,
    /// Whether bearer tokens are refused, so that users must sign the nonce.
    pub disallow_bearer: bool,
    /// Maximum concurrent connections.
    #[serde(rename = "conn")]
    pub connections: i64,
    /// Maximum concurrent leaf node connections.
    #[serde(rename = "leaf")]
    pub leaf_nodes: i64,
    /// JetStream limits for the account as a whole.
    #[serde(flatten)]
    pub jetstream: JetStreamLimits,
    /// JetStream limits per replication tier, such as `R3`.
    #[serde(rename = "tiered_limits")]
    pub tiers: BTreeMap<String, JetStreamLimits>,
}

/// A scoped signing key. Users that it issues get their permissions and limits from its template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Scope {
    /// The public signing key.
    pub key: String,
    /// The role name.
    pub role: String,
    /// Permissions and limits of the users that this key issues.
    #[serde(deserialize_with = "template")]
    pub template: UserClaims,
}

/// An export in an account JWT.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ExportClaims {
    /// The subject.
    pub subject: String,
    /// Stream or service.
    #[serde(rename = "type", deserialize_with = "kind")]
    pub kind: Option<Kind>,
    /// Whether importers need an activation token.
    #[serde(rename = "token_req")]
    pub needs_token: bool,
    /// Activation tokens issued at or before a Unix time are revoked, by importer; `*` means all importers.
    pub revocations: BTreeMap<String, i64>,
    /// The response type.
    #[serde(rename = "response_type", deserialize_with = "responses")]
    pub responses: Option<Responses>,
    /// Response threshold in nanoseconds; 0 means the default.
    #[serde(rename = "response_threshold")]
    pub threshold_ns: i64,
    /// Latency tracking.
    #[serde(rename = "service_latency")]
    pub latency: Option<LatencyClaims>,
    /// The token of an imported subject that must be the importer's key, counted from 1; 0 means none.
    #[serde(rename = "account_token_position")]
    pub token_position: usize,
    /// Whether message traces continue into this account.
    pub allow_trace: bool,
    /// Free text.
    pub description: String,
    /// URL of further information.
    pub info_url: String,
}

/// Latency tracking of a service export.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LatencyClaims {
    /// Percentage of requests that are sampled; 0 lets the request headers decide.
    #[serde(deserialize_with = "sampling")]
    pub sampling: u8,
    /// Subject of the results.
    pub results: String,
}

/// An import in an account JWT.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ImportClaims {
    /// The subject in the exporting account. For a service with `to` set, the local subject instead.
    pub subject: String,
    /// The exporting account.
    pub account: String,
    /// The activation token.
    pub token: String,
    /// For a stream, the local prefix; for a service, the exporter's subject. Superseded by `local_subject`.
    pub to: String,
    /// The subject in the importing account.
    pub local_subject: String,
    /// Stream or service.
    #[serde(rename = "type", deserialize_with = "kind")]
    pub kind: Option<Kind>,
    /// Whether the requester's connection info is shared with the service.
    pub share: bool,
    /// Whether message traces continue into this account.
    pub allow_trace: bool,
}

impl ImportClaims {
    /// The subject in the exporting account.
    pub(super) fn exported_subject(&self) -> &str {
        if self.kind == Some(Kind::Service) && !self.to.is_empty() {
            &self.to
        } else {
            &self.subject
        }
    }
}

/// A destination of a subject mapping.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WeightedSubject {
    /// The subject.
    pub subject: String,
    /// Percentage of messages; 0 means 100.
    pub weight: u8,
    /// The cluster in which this destination applies; empty means any.
    pub cluster: String,
}

impl WeightedSubject {
    pub(super) const fn percent(&self) -> u8 {
        if self.weight == 0 { 100 } else { self.weight }
    }
}

/// Destination of traces for messages whose `traceparent` asks for one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TraceClaims {
    /// The subject.
    pub dest: String,
    /// Percentage of these messages that are traced; 0 means 100.
    pub sampling: i64,
}

/// The auth callout settings of an account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CalloutClaims {
    /// Users that bypass the callout, including the service itself. Empty disables the callout.
    pub auth_users: Vec<String>,
    /// Other accounts that the service may place users in; `*` means all.
    pub allowed_accounts: Vec<String>,
    /// The service's public curve key, if requests to it are encrypted.
    pub xkey: String,
}

/// The account-specific claims of an account JWT.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AccountClaims {
    /// The account's imports.
    pub imports: Vec<ImportClaims>,
    /// The account's exports.
    pub exports: Vec<ExportClaims>,
    /// Limits that the operator sets.
    pub limits: Limits,
    /// Signing keys that may issue users, each with its scope if it has one.
    #[serde(deserialize_with = "signing_keys")]
    pub signing_keys: BTreeMap<String, Option<Arc<Scope>>>,
    /// User JWTs issued at or before a Unix time are revoked, by user key; `*` means all users.
    pub revocations: BTreeMap<String, i64>,
    /// Permissions of users whose JWTs have none.
    pub default_permissions: RuleClaims,
    /// Subject mappings, by source subject.
    pub mappings: BTreeMap<String, Vec<WeightedSubject>>,
    /// The destination of message traces.
    pub trace: Option<TraceClaims>,
    /// The auth callout settings.
    #[serde(rename = "authorization")]
    pub callout: CalloutClaims,
    /// Free text.
    pub description: String,
    /// URL of further information.
    pub info_url: String,
    /// The account that nats-server uses for replication: `system` or `owner`. Only validated.
    pub cluster_traffic: String,
}

impl Body for AccountClaims {
    const KIND: &'static str = "account";
    const ISSUERS: &'static str = "AO";
}

/// Whether `revocations` cover a JWT issued to `subject` at `issued_s`. The key `*` matches every subject.
pub(super) fn is_revoked(revocations: &BTreeMap<String, i64>, subject: &str, issued_s: i64) -> bool {
    let mut until = ["*", subject].into_iter().filter_map(|key| revocations.get(key));
    until.any(|until| *until >= issued_s)
}

/// The claims of an activation token, which permits an import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Activation {
    pub(super) subject: String,
    #[serde(deserialize_with = "kind")]
    pub(super) kind: Option<Kind>,
    pub(super) issuer_account: String,
}

impl Body for Activation {
    const KIND: &'static str = "activation";
    const ISSUERS: &'static str = "AO";
}

fn kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Kind>, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "stream" => Ok(Some(Kind::Stream)),
        "service" => Ok(Some(Kind::Service)),
        other => Err(D::Error::custom(format!("unknown export type {other:?}"))),
    }
}

fn responses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Responses>, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "" => Ok(None),
        "Singleton" => Ok(Some(Responses::Single)),
        "Stream" => Ok(Some(Responses::Stream)),
        "Chunked" => Ok(Some(Responses::Chunked)),
        other => Err(D::Error::custom(format!(
            "invalid response type for service: {other:?}"
        ))),
    }
}

/// Deserializes a percentage, or `headers` as 0.
fn sampling<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u8, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) if text.eq_ignore_ascii_case("headers") => Ok(0),
        value => value
            .as_u64()
            .and_then(|n| u8::try_from(n).ok())
            .filter(|n| *n <= 100)
            .ok_or_else(|| D::Error::custom("sampling percentage needs to be between 1-100")),
    }
}

/// Deserializes a scope's template. Omitted limits are unlimited.
fn template<'de, D: Deserializer<'de>>(deserializer: D) -> Result<UserClaims, D::Error> {
    let mut map = Map::deserialize(deserializer)?;
    for name in ["subs", "data", "payload"] {
        map.entry(name).or_insert_with(|| (-1).into());
    }
    serde_json::from_value(map.into()).map_err(D::Error::custom)
}

/// Deserializes a list of plain and scoped signing keys.
fn signing_keys<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Option<Arc<Scope>>>, D::Error> {
    let keys = Vec::<Value>::deserialize(deserializer)?;
    keys.into_iter()
        .filter(|key| key.is_string() || key.is_object())
        .map(|key| match key {
            Value::String(key) => Ok((key, None)),
            Value::Object(scope) if scope.get("kind").is_some_and(|kind| kind == "user_scope") => {
                let scope: Scope = serde_json::from_value(scope.into()).map_err(D::Error::custom)?;
                Ok((scope.key.clone(), Some(Arc::new(scope))))
            }
            _ => Err(D::Error::custom("unknown signing key scope")),
        })
        .collect()
}
