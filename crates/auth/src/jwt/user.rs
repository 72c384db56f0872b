//! Claims of a user's token, and of an account's template for users.

use serde::{Deserialize, Deserializer};

use super::rules::SubjectClaims;
use super::token::Body;

/// Permission to answer requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ResponseClaims {
    /// Replies to one request.
    pub max: i64,
    /// How long it may be answered, nanoseconds.
    #[serde(rename = "ttl")]
    pub expires_ns: i64,
}

/// Hours of the day in which a user may be connected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Hours {
    /// From this time, `HH:MM:SS`.
    pub start: String,
    /// To this time, which may be on the next day.
    pub end: String,
}

/// Rights of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UserClaims {
    /// Publishing.
    #[serde(rename = "pub")]
    pub publish: SubjectClaims,
    /// Subscribing.
    #[serde(rename = "sub")]
    pub subscribe: SubjectClaims,
    /// Answering.
    #[serde(rename = "resp")]
    pub responses: Option<ResponseClaims>,
    /// Networks it may come from, such as `10.0.0.0/8`; none is any.
    #[serde(rename = "src", deserialize_with = "networks")]
    pub sources: Vec<String>,
    /// When it may be connected; none is always.
    pub times: Vec<Hours>,
    /// Time zone of these hours; empty is that of the server.
    #[serde(rename = "times_location")]
    pub time_zone: String,
    /// Subscriptions of a connection; negative is unlimited.
    #[serde(rename = "subs")]
    pub max_subscriptions: i64,
    /// Not enforced.
    pub data: i64,
    /// Headers plus payload of a message, bytes; negative is unlimited.
    #[serde(rename = "payload")]
    pub max_payload: i64,
    /// Whether the token alone is enough to log in, without a signature.
    pub bearer_token: bool,
    /// Whether it must come through a trusted proxy.
    pub proxy_required: bool,
    /// Kinds of connection; none is any.
    #[serde(rename = "allowed_connection_types")]
    pub connection_types: Vec<String>,
    /// The account, where one of its signing keys has issued the token.
    pub issuer_account: String,
}

impl UserClaims {
    /// Whether a scoped signing key may have issued them: they have no permissions or limits.
    #[must_use]
    pub fn fits_scope(&self) -> bool {
        let nothing = Self {
            issuer_account: self.issuer_account.clone(),
            ..Self::default()
        };
        *self == nothing
    }
}

impl Body for UserClaims {
    const KIND: &'static str = "user";
    const ISSUERS: &'static str = "A";
}

/// Networks as a list, or in one text with commas.
fn networks<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Networks {
        List(Vec<String>),
        Text(String),
    }
    Ok(match Networks::deserialize(from)? {
        Networks::List(list) => list,
        Networks::Text(text) => text
            .split(',')
            .map(|one| one.trim().to_owned())
            .filter(|one| !one.is_empty())
            .collect(),
    })
}
