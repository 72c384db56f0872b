//! Permissions as they appear in JWT claims.

use serde::Deserialize;

use super::user::ResponseClaims;
use crate::permissions::{Permissions, ResponseRules, Rule, SubjectRules};

/// Allowed and denied subjects of one direction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SubjectClaims {
    /// Allowed subjects; empty allows all.
    pub allow: Vec<String>,
    /// Denied subjects.
    pub deny: Vec<String>,
}

/// Default permissions, for an account's users whose JWTs have none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RuleClaims {
    /// Publish permissions.
    #[serde(rename = "pub")]
    pub publish: SubjectClaims,
    /// Subscribe permissions.
    #[serde(rename = "sub")]
    pub subscribe: SubjectClaims,
    /// Response permissions.
    #[serde(rename = "resp")]
    pub responses: Option<ResponseClaims>,
}

/// Converts permission claims; returns `None` if they are empty.
pub(super) fn permissions(
    publish: &SubjectClaims,
    subscribe: &SubjectClaims,
    responses: Option<&ResponseClaims>,
) -> Option<Permissions> {
    let empty = SubjectClaims::default();
    if *publish == empty && *subscribe == empty && responses.is_none() {
        return None;
    }
    let mut permissions = Permissions {
        publish: subjects(publish, false),
        subscribe: subjects(subscribe, true),
        responses: responses.map(response_rules),
        ..Permissions::default()
    };
    // A user with response permissions may publish only responses and explicitly allowed subjects.
    if permissions.responses.is_some() && permissions.publish.allow.is_none() {
        permissions.publish.allow = Some(Vec::new());
    }
    Some(permissions)
}

/// Entries that can match nothing are left out. An `allow` list of only such entries allows nothing.
fn subjects(claims: &SubjectClaims, queues: bool) -> SubjectRules {
    let read = |list: &[String]| -> Vec<Rule> {
        let rules = list.iter().filter_map(|text| Rule::parse(text).ok());
        rules.filter(|rule| queues || rule.queue.is_none()).collect()
    };
    SubjectRules {
        allow: (!claims.allow.is_empty()).then(|| read(&claims.allow)),
        deny: read(&claims.deny),
    }
}

/// As in nats-server, 0 selects the default.
fn response_rules(claims: &ResponseClaims) -> ResponseRules {
    let default = ResponseRules::default();
    let or = |given: i64, default: i64| if given == 0 { default } else { given };
    ResponseRules {
        max: or(claims.max, default.max),
        expires_ns: or(claims.expires_ns, default.expires_ns),
    }
}
