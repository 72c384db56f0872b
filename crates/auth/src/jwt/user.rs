//! Claims of a user JWT, which are also the template of a scoped signing key.

use serde::{Deserialize, Deserializer};

use super::rules::SubjectClaims;
use super::token::Body;

/// Permission to answer requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ResponseClaims {
    /// Maximum responses per request.
    pub max: i64,
    /// How long a request may be answered, in nanoseconds.
    #[serde(rename = "ttl")]
    pub expires_ns: i64,
}

/// A daily time range in which a user may be connected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Hours {
    /// Start time, `HH:MM:SS`.
    pub start: String,
    /// End time, which may be on the next day.
    pub end: String,
}

/// The permissions and limits of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UserClaims {
    /// Publish permissions.
    #[serde(rename = "pub")]
    pub publish: SubjectClaims,
    /// Subscribe permissions.
    #[serde(rename = "sub")]
    pub subscribe: SubjectClaims,
    /// Response permissions.
    #[serde(rename = "resp")]
    pub responses: Option<ResponseClaims>,
    /// Allowed source networks, such as `10.0.0.0/8`; empty allows any.
    #[serde(rename = "src", deserialize_with = "networks")]
    pub sources: Vec<String>,
    /// Allowed connect times; empty allows any.
    pub times: Vec<Hours>,
    /// Time zone of `times`; empty means the server's.
    #[serde(rename = "times_location")]
    pub time_zone: String,
    /// Maximum subscriptions per connection; negative is unlimited.
    #[serde(rename = "subs")]
    pub max_subscriptions: i64,
    /// Not enforced.
    pub data: i64,
    /// Maximum size of a message's headers and payload, in bytes; negative is unlimited.
    #[serde(rename = "payload")]
    pub max_payload: i64,
    /// Whether the JWT alone is enough to log in, without a signature.
    pub bearer_token: bool,
    /// Whether the user must connect through a trusted proxy.
    pub proxy_required: bool,
    /// Allowed connection types; empty allows any.
    #[serde(rename = "allowed_connection_types")]
    pub connection_types: Vec<String>,
    /// The account, if the JWT was issued by one of its signing keys.
    pub issuer_account: String,
}

impl UserClaims {
    /// Whether the claims have no permissions or limits, as required of users issued by a scoped signing key.
    #[must_use]
    pub fn fits_scope(&self) -> bool {
        let empty = Self {
            issuer_account: self.issuer_account.clone(),
            ..Self::default()
        };
        *self == empty
    }
}

impl Body for UserClaims {
    const KIND: &'static str = "user";
    const ISSUERS: &'static str = "A";
}

/// Deserializes networks from a list or a comma-separated string.
fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Networks {
        List(Vec<String>),
        Text(String),
    }
    Ok(match Networks::deserialize(deserializer)? {
        Networks::List(list) => list,
        Networks::Text(text) => text
            .split(',')
            .map(|one| one.trim().to_owned())
            .filter(|one| !one.is_empty())
            .collect(),
    })
}
