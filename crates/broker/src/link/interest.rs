//! Counts subscriptions by subject and queue group, and announces them to other servers. Routes, gateways and leaf
//! nodes each decide which subscriptions count, and with what weight.

use std::collections::HashMap;

use natterjack_proto::route::Sender;

use super::send_protocol;
use crate::conn::Conn;
use crate::login::callout;
use crate::router::imports::ImportTarget;
use crate::router::lines;
use crate::router::sub::{Sub, Target};

/// Prefix of system subjects, whose services are local to a server by default.
const SYS_PREFIX: &[u8] = b"$SYS.";

/// System requests that every server answers for itself, and events that every server receives.
const CLUSTER_WIDE_PREFIXES: [&[u8]; 5] = [
    b"$SYS.SERVER.",
    b"$SYS.REQ.SERVER.",
    b"$SYS.REQ.ACCOUNT.",
    b"$SYS.REQ.CLAIMS.",
    b"$SYS.ACCOUNT.",
];

/// Subscriptions with the same key are announced as one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct InterestKey {
    /// The cluster of the leaf node that the subscribers are behind. Only routes announce it.
    pub(super) origin: Option<Box<[u8]>>,
    pub(super) subject: Box<[u8]>,
    pub(super) queue: Option<Box<[u8]>>,
}

impl InterestKey {
    /// The key of `sub`, without an origin.
    pub(super) fn of(sub: &Sub) -> Self {
        Self {
            origin: None,
            subject: sub.subject.clone(),
            queue: sub.queue.clone(),
        }
    }

    /// The key of plain subscriptions to `subject`.
    pub(super) fn plain(subject: impl Into<Box<[u8]>>) -> Self {
        Self {
            origin: None,
            subject: subject.into(),
            queue: None,
        }
    }
}

/// A count before and after a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    before: usize,
    pub(super) after: usize,
}

impl Change {
    /// Whether the first subscriber came or the last one left.
    pub(super) const fn is_first_or_last(self) -> bool {
        (self.before == 0) != (self.after == 0)
    }

    /// Whether a route or leaf node is sent this change of `key`. They need the size of a queue group.
    pub(super) const fn must_announce(self, key: &InterestKey) -> bool {
        if key.queue.is_some() {
            self.before != self.after
        } else {
            self.is_first_or_last()
        }
    }
}

/// Subscription counts by key.
#[derive(Debug, Default)]
pub(super) struct Counts(HashMap<InterestKey, usize>);

impl Counts {
    /// Applies `change` to the count of `key`.
    pub(super) fn change(&mut self, key: &InterestKey, change: impl FnOnce(usize) -> usize) -> Change {
        let before = self.0.get(key).copied().unwrap_or(0);
        let after = change(before);
        if after == 0 {
            self.0.remove(key);
        } else if let Some(count) = self.0.get_mut(key) {
            *count = after;
        } else {
            self.0.insert(key.clone(), after);
        }
        Change { before, after }
    }

    /// The keys that have subscribers, with their counts.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&InterestKey, usize)> {
        self.0.iter().map(|(key, count)| (key, *count))
    }
}

/// Sends `RS+` or `LS+` for `key`, or `RS-` or `LS-` if `count` is 0. The origin is taken from `sender`.
pub(super) fn announce(conn: &Conn, sender: Sender<'_>, key: &InterestKey, count: usize) {
    let (subject, queue) = (&*key.subject, key.queue.as_deref());
    // The margin fits the verb, an account key and a short queue name.
    let mut line = Vec::with_capacity(subject.len() + 96);
    match lines::interest(&mut line, sender, subject, queue, count) {
        Ok(()) => send_protocol(conn, &line),
        Err(refusal) => refusal.log(conn, &line),
    }
}

/// Whether the local subscription `sub` is announced to other servers.
pub(crate) fn is_propagated(sub: &Sub, is_system: bool) -> bool {
    match &sub.target {
        // The servers of a cluster that is itself a leaf node each have a connection to the hub.
        Target::Leaf(remote) => !remote.leaf.is_spoke,
        Target::Client(_) | Target::Mqtt(_) | Target::Import(ImportTarget::Response) => true,
        // Streams and their API serve the clients of all servers.
        Target::Service(_) if !sub.subject.starts_with(SYS_PREFIX) => true,
        // The auth callout service may be a client of another server.
        Target::Service(_) if sub.subject.starts_with(callout::INBOX.as_bytes()) => true,
        Target::Service(_) => {
            is_system
                && CLUSTER_WIDE_PREFIXES
                    .iter()
                    .any(|prefix| sub.subject.starts_with(prefix))
        }
        Target::Import(ImportTarget::Stream(imported)) => is_propagated(&imported.sub, is_system),
        // Each server handles service imports itself.
        Target::Route(_) | Target::Gateway(_) | Target::Import(ImportTarget::Request(_)) => false,
    }
}
