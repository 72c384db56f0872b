//! Sublist entries that nats-server does not have, and that are therefore excluded from subscription counts.

use std::collections::HashSet;

use parking_lot::Mutex;

use crate::router::imports::ImportTarget;
use crate::router::sub::{Sub, Target};

/// Prefix and suffix of the wildcard subscriptions that a stream holds for all its consumers, even if it has none.
const CONSUMER_WILDCARDS: [(&[u8], &[u8]); 4] = [
    (b"$JS.ACK.", b".*.*.*.*.*.*"),
    (b"$JS.ACK.", b".*.*.*.*.*.*.>"),
    (b"$JS.FC.", b".*.*"),
    (b"$JS.API.CONSUMER.MSG.NEXT.", b".*"),
];

fn is_consumer_wildcard(subject: &[u8]) -> bool {
    let mut forms = CONSUMER_WILDCARDS.iter();
    forms.any(|(prefix, suffix)| subject.starts_with(prefix) && subject.ends_with(suffix))
}

/// Whether a route's interest in `subject` is counted. nats-server imports the JetStream API into each account, and
/// does not send imports to routes.
pub(crate) fn is_counted_on_route(subject: &[u8]) -> bool {
    !is_consumer_wildcard(subject) && subject != b"$JS.API.>"
}

/// Whether `sub` counts as a subscription in monitoring.
pub fn is_counted(sub: &Sub) -> bool {
    match &sub.target {
        Target::Client(_) | Target::Mqtt(_) | Target::Import(ImportTarget::Response) => true,
        // nats-server tracks gateway interest separately; /gatewayz shows it.
        Target::Gateway(_) => false,
        Target::Import(ImportTarget::Request(service)) => !service.replaces_jetstream,
        Target::Import(ImportTarget::Stream(imported)) => is_counted(&imported.sub),
        Target::Service(_) | Target::Leaf(_) => !is_consumer_wildcard(&sub.subject),
        Target::Route(_) => is_counted_on_route(&sub.subject),
    }
}

/// The ids of an account's uncounted subscriptions. A set, since a subscription may be removed twice.
#[derive(Debug, Default)]
pub(super) struct UncountedSubs(Mutex<HashSet<u64>>);

impl UncountedSubs {
    pub(super) fn on_subscribe(&self, sub: &Sub) {
        if !is_counted(sub) {
            self.0.lock().insert(sub.id);
        }
    }

    pub(super) fn on_unsubscribe(&self, sub: &Sub) {
        if !is_counted(sub) {
            self.0.lock().remove(&sub.id);
        }
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }
}
