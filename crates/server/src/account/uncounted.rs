//! Sublist entries that nats-server does not have, and that are therefore excluded from subscription counts.

use std::collections::HashSet;

use parking_lot::Mutex;

use crate::router::across::Across;
use crate::router::sub::{Sub, Target};

/// Prefix and suffix of the wildcard subscriptions that a stream holds for all its consumers, even if it has none.
const OF_ALL_CONSUMERS: [(&[u8], &[u8]); 4] = [
    (b"$JS.ACK.", b".*.*.*.*.*.*"),
    (b"$JS.ACK.", b".*.*.*.*.*.*.>"),
    (b"$JS.FC.", b".*.*"),
    (b"$JS.API.CONSUMER.MSG.NEXT.", b".*"),
];

fn is_of_stream(subject: &[u8]) -> bool {
    let mut forms = OF_ALL_CONSUMERS.iter();
    forms.any(|(prefix, suffix)| subject.starts_with(prefix) && subject.ends_with(suffix))
}

/// Whether a route's interest in `subject` is counted. nats-server imports the JetStream API into each account, and
/// does not send imports to routes.
pub(crate) fn is_counted_on_route(subject: &[u8]) -> bool {
    !is_of_stream(subject) && subject != b"$JS.API.>"
}

/// Whether `sub` counts as a subscription in monitoring.
pub(crate) fn is_counted(sub: &Sub) -> bool {
    match &sub.target {
        Target::Client(_) | Target::Mqtt(_) | Target::Across(Across::Answer) => true,
        // nats-server tracks gateway interest separately; /gatewayz shows it.
        Target::Gateway(_) => false,
        Target::Across(Across::Request(service)) => !service.replaces_jetstream,
        Target::Across(Across::Stream(imported)) => is_counted(&imported.sub),
        Target::Service(_) | Target::Leaf(_) => !is_of_stream(&sub.subject),
        Target::Route(_) => is_counted_on_route(&sub.subject),
    }
}

/// The ids of an account's uncounted subscriptions. A set, since a subscription may be removed twice.
#[derive(Debug, Default)]
pub(super) struct Uncounted(Mutex<HashSet<u64>>);

impl Uncounted {
    pub(super) fn joined(&self, sub: &Sub) {
        if !is_counted(sub) {
            self.0.lock().insert(sub.id);
        }
    }

    pub(super) fn left(&self, sub: &Sub) {
        if !is_counted(sub) {
            self.0.lock().remove(&sub.id);
        }
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }
}
