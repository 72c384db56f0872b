//! Claims of an account's token.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::rules::RuleClaims;
use super::token::Body;
use super::user::UserClaims;
use crate::account::{Kind, Responses};

/// Streams that an account may have; -1 is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JetStreamLimits {
    /// Memory, bytes; 0 is none.
    #[serde(rename = "mem_storage")]
    pub memory: i64,
    /// Disk, bytes; 0 is none.
    #[serde(rename = "disk_storage")]
    pub disk: i64,
    /// Streams.
    pub streams: i64,
    /// Consumers.
    #[serde(rename = "consumer")]
    pub consumers: i64,
    /// Unacknowledged messages of a consumer; 0 is unlimited.
    pub max_ack_pending: i64,
    /// Bytes of one memory stream; 0 is unlimited.
    #[serde(rename = "mem_max_stream_bytes")]
    pub memory_max_stream: i64,
    /// Bytes of one file stream; 0 is unlimited.
    #[serde(rename = "disk_max_stream_bytes")]
    pub disk_max_stream: i64,
    /// Streams must set `max_bytes`.
    pub max_bytes_required: bool,
}

impl JetStreamLimits {
    /// Whether they leave any room.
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
    /// Subscriptions of a connection.
    #[serde(rename = "subs")]
    pub subscriptions: i64,
    /// Headers plus payload of a message, bytes.
    pub payload: i64,
    /// Not enforced.
    pub data: i64,
    /// Imports.
    pub imports: i64,
    /// Exports.
    pub exports: i64,
    /// Whether exports may have wildcards.
    pub wildcards: bool,
    /// Whether users must sign.
    pub disallow_bearer: bool,
    /// Connections at a time.
    #[serde(rename = "conn")]
    pub connections: i64,
    /// Leaf nodes at a time.
    #[serde(rename = "leaf")]
    pub leaf_nodes: i64,
    /// Streams, all together.
    #[serde(flatten)]
    pub jetstream: JetStreamLimits,
    /// Streams by their number of copies, such as `R3`.
    #[serde(rename = "tiered_limits")]
    pub tiers: BTreeMap<String, JetStreamLimits>,
}

/// A signing key with a template: its users have the template's rights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Scope {
    /// The key.
    pub key: String,
    /// Name of the kind.
    pub role: String,
    /// Rights of these users.
    #[serde(deserialize_with = "template")]
    pub template: UserClaims,
}

/// A subject offered to other accounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ExportClaims {
    /// The subject.
    pub subject: String,
    /// Stream or service.
    #[serde(rename = "type", deserialize_with = "kind")]
    pub kind: Option<Kind>,
    /// Whether importers need a token of the exporter.
    #[serde(rename = "token_req")]
    pub needs_token: bool,
    /// Importers whose tokens are revoked if issued up to a second; `*` is all.
    pub revocations: BTreeMap<String, i64>,
    /// Answers to a request.
    #[serde(rename = "response_type", deserialize_with = "responses")]
    pub responses: Option<Responses>,
    /// How long answers may take, nanoseconds; 0 is the default.
    #[serde(rename = "response_threshold")]
    pub threshold_ns: i64,
    /// Measures how long answers take.
    #[serde(rename = "service_latency")]
    pub latency: Option<LatencyClaims>,
    /// Which token of an imported subject must be the importer's key, from 1; 0 is none.
    #[serde(rename = "account_token_position")]
    pub token_position: usize,
    /// Whether traces of messages go on in this account.
    pub allow_trace: bool,
    /// Free text.
    pub description: String,
    /// URL of further information.
    pub info_url: String,
}

/// Where the latency of a service is published.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LatencyClaims {
    /// Share of requests that is measured, percent; 0 leaves it to their headers.
    #[serde(deserialize_with = "sampling")]
    pub sampling: u8,
    /// Subject of the results.
    pub results: String,
}

/// A subject taken from another account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ImportClaims {
    /// The subject there; for a service with `to` the one here.
    pub subject: String,
    /// The exporting account.
    pub account: String,
    /// The exporter's permission.
    pub token: String,
    /// For a stream the prefix here, for a service the subject there. Replaced by `local_subject`.
    pub to: String,
    /// The subject here.
    pub local_subject: String,
    /// Stream or service.
    #[serde(rename = "type", deserialize_with = "kind")]
    pub kind: Option<Kind>,
    /// Whether the service learns who asks.
    pub share: bool,
    /// Whether traces of messages go on in this account.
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

/// A subject that messages are mapped to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WeightedSubject {
    /// The subject.
    pub subject: String,
    /// Share of messages, percent; 0 is all.
    pub weight: u8,
    /// The cluster in which it counts; empty is any.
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
    /// Share of these messages, percent; 0 is all.
    pub sampling: i64,
}

/// Service that decides about logins instead of the server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CalloutClaims {
    /// Users about whom the server decides, among them the service; without any there is no service.
    pub auth_users: Vec<String>,
    /// Other accounts that the service may put users into; `*` is all.
    pub allowed_accounts: Vec<String>,
    /// The service's public curve key, if requests to it are encrypted.
    pub xkey: String,
}

/// Claims of an account beside the common ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AccountClaims {
    /// Subjects it takes.
    pub imports: Vec<ImportClaims>,
    /// Subjects it offers.
    pub exports: Vec<ExportClaims>,
    /// Limits that the operator sets.
    pub limits: Limits,
    /// Other keys that may issue users, some only of one kind.
    #[serde(deserialize_with = "signing_keys")]
    pub signing_keys: BTreeMap<String, Option<Arc<Scope>>>,
    /// Users whose tokens are revoked if issued up to a second; `*` is all.
    pub revocations: BTreeMap<String, i64>,
    /// Permissions of users whose tokens have none.
    pub default_permissions: RuleClaims,
    /// Subjects that messages are mapped to.
    pub mappings: BTreeMap<String, Vec<WeightedSubject>>,
    /// Where messages are traced to.
    pub trace: Option<TraceClaims>,
    /// Service that decides about logins.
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

/// Whether `revocations` revoke a token that `subject` got at the second `issued_s`; `*` stands for everybody.
pub(super) fn is_revoked(revocations: &BTreeMap<String, i64>, subject: &str, issued_s: i64) -> bool {
    let mut until = ["*", subject].into_iter().filter_map(|key| revocations.get(key));
    until.any(|until| *until >= issued_s)
}

/// A permission to import a subject.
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

fn kind<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Kind>, D::Error> {
    match String::deserialize(from)?.as_str() {
        "stream" => Ok(Some(Kind::Stream)),
        "service" => Ok(Some(Kind::Service)),
        other => Err(D::Error::custom(format!("unknown export type {other:?}"))),
    }
}

fn responses<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Responses>, D::Error> {
    match String::deserialize(from)?.as_str() {
        "" => Ok(None),
        "Singleton" => Ok(Some(Responses::Single)),
        "Stream" => Ok(Some(Responses::Stream)),
        "Chunked" => Ok(Some(Responses::Chunked)),
        other => Err(D::Error::custom(format!(
            "invalid response type for service: {other:?}"
        ))),
    }
}

/// Percent, or `headers`.
fn sampling<'de, D: Deserializer<'de>>(from: D) -> Result<u8, D::Error> {
    match Value::deserialize(from)? {
        Value::String(text) if text.eq_ignore_ascii_case("headers") => Ok(0),
        value => value
            .as_u64()
            .and_then(|n| u8::try_from(n).ok())
            .filter(|n| *n <= 100)
            .ok_or_else(|| D::Error::custom("sampling percentage needs to be between 1-100")),
    }
}

/// Rights of a kind of users, which are unlimited where nothing is said.
fn template<'de, D: Deserializer<'de>>(from: D) -> Result<UserClaims, D::Error> {
    let mut map = Map::deserialize(from)?;
    for name in ["subs", "data", "payload"] {
        map.entry(name).or_insert_with(|| (-1).into());
    }
    serde_json::from_value(map.into()).map_err(D::Error::custom)
}

/// Keys by themselves, and those with a template.
fn signing_keys<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, Option<Arc<Scope>>>, D::Error> {
    let keys = Vec::<Value>::deserialize(from)?;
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
