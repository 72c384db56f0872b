//! Protects a persistent session from users with fewer permissions than its owner.
//!
//! MQTT lets any user of an account connect with any client id, and a device keeps its session when its credentials are
//! replaced. But a user who could not have created one of the session's subscriptions must not remove it, or
//! acknowledge its messages.

use natterjack_auth::Verdict;
use natterjack_mqtt::record;
use serde::{Deserialize, Serialize};

use super::client::Client;
use super::session::covered_subjects;

/// The user that a session belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    user: String,
    /// The user's denied subscribe subjects. Another user with the same list loses the owner nothing by discarding such
    /// messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    denied: Vec<String>,
}

/// The stored session record. nats-server ignores the owner, and its records have none.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(flatten)]
    pub(super) session: record::Session,
    #[serde(default, rename = "nj_owner", skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<Owner>,
}

impl Client {
    /// This client as the owner of a session; `None` without a user.
    pub(super) fn as_owner(&self) -> Option<Owner> {
        let state = self.conn.state.lock();
        let denied = state.permissions.iter().flat_map(|own| &own.subscribe.deny);
        let denied = denied.map(|rule| String::from_utf8_lossy(rule.subject.as_bytes()).into_owned());
        Some(Owner {
            user: state.user.clone()?,
            denied: denied.collect(),
        })
    }

    /// Whether the subscription to `subject` in a session of `owner` belongs to another user, and exceeds this client's
    /// permissions.
    pub(super) fn is_protected(&self, owner: Option<&Owner>, subject: &str) -> bool {
        let own = self.as_owner().unwrap_or_default();
        let exceeds_permissions = |verdict| match (verdict, owner) {
            (Verdict::Allowed, _) => false,
            (Verdict::Filtered, owner) => owner.is_some_and(|owner| owner.denied != own.denied),
            _ => true,
        };
        owner.is_none_or(|owner| owner.user != own.user)
            && (covered_subjects(subject).iter())
                .any(|(subject, _)| exceeds_permissions(self.login.subscribe_verdict(subject.as_bytes())))
    }

    /// Whether `record` has a subscription that this client must not change.
    pub(super) fn has_protected(&self, record: &Record) -> bool {
        let mut subjects = record.session.subs.keys();
        !record.session.clean && subjects.any(|subject| self.is_protected(record.owner.as_ref(), subject))
    }

    /// Whether the client's session has a subscription to `subject` that the client must not change.
    pub(super) fn is_off_limits(&self, subject: &str) -> bool {
        self.session.as_ref().is_some_and(|session| {
            session.record.subs.contains_key(subject) && self.is_protected(session.owner.as_ref(), subject)
        })
    }
}
