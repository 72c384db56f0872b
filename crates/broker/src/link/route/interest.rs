//! Interest of an account's clients on this server, as announced to other servers: each subject once, each queue group with the
//! number of its members.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use natterjack_auth::Permissions;
use natterjack_auth::access::{Action, Party, decide};
use parking_lot::Mutex;

use super::link::{ORIGIN_SEPARATOR, Route};
use crate::login::callout;
use crate::router::imports::ImportTarget;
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

/// Subscription counts by `subject` or `subject queue`.
#[derive(Debug, Default)]
pub(crate) struct Counts(HashMap<Box<[u8]>, usize>);

impl Counts {
    /// Applies `change` to the count of `key`. Returns the count before and after.
    pub(crate) fn change(&mut self, key: &[u8], change: impl FnOnce(usize) -> usize) -> (usize, usize) {
        let before = self.0.get(key).copied().unwrap_or(0);
        let after = change(before);
        if after == 0 {
            self.0.remove(key);
        } else if let Some(count) = self.0.get_mut(key) {
            *count = after;
        } else {
            self.0.insert(key.into(), after);
        }
        (before, after)
    }

    /// The keys that have subscribers.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.keys().map(|key| &**key)
    }
}

#[derive(Debug, Default)]
struct State {
    counts: Counts,
    /// Connections to other servers that carry this account.
    routes: Vec<Arc<Route>>,
}

/// The interest of one account.
#[derive(Debug)]
pub struct Interest {
    account: Arc<str>,
    /// Whether it is the system account.
    is_system: bool,
    /// Subjects that may be announced.
    permissions: Arc<ArcSwap<Permissions>>,
    state: Mutex<State>,
}

/// The interest key of `sub` in the form that [`Route::announce`] expects, with the origin cluster of a leaf node.
fn route_key(sub: &Sub) -> Box<[u8]> {
    match &sub.target {
        Target::Leaf(remote) => {
            let cluster = remote.leaf.remote_cluster.as_bytes();
            [cluster, &[ORIGIN_SEPARATOR], &subject_key(sub)].concat().into()
        }
        _ => subject_key(sub),
    }
}

/// Returns `subject` or `subject queue`, which is unambiguous since subjects contain no spaces.
pub fn subject_key(sub: &Sub) -> Box<[u8]> {
    match &sub.queue {
        None => sub.subject.clone(),
        Some(queue) => [&sub.subject[..], b" ", queue].concat().into(),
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

impl Interest {
    pub fn new(account: &Arc<str>, is_system: bool, permissions: &Arc<ArcSwap<Permissions>>) -> Self {
        Self {
            account: Arc::clone(account),
            is_system,
            permissions: Arc::clone(permissions),
            state: Mutex::default(),
        }
    }

    /// Whether the route permissions allow announcing `key`.
    fn may_announce(&self, key: &[u8]) -> bool {
        let line = key
            .rsplit(|byte| *byte == ORIGIN_SEPARATOR)
            .next()
            .unwrap_or_default();
        let subject = line.split(|byte| *byte == b' ').next().unwrap_or_default();
        decide(
            Party::Route,
            Some(&self.permissions.load()),
            Action::Announce,
            subject,
            None,
        )
        .is_allowed()
    }

    /// Adds a local subscription.
    pub(crate) fn on_subscribe(&self, sub: &Sub) {
        self.change(sub, |count| count + 1);
    }

    /// Removes a local subscription.
    pub(crate) fn on_unsubscribe(&self, sub: &Sub) {
        self.change(sub, |count| count.saturating_sub(1));
    }

    fn change(&self, sub: &Sub, change: impl FnOnce(usize) -> usize) {
        if !is_propagated(sub, self.is_system) {
            return;
        }
        let key = route_key(sub);
        let mut state = self.state.lock();
        let State { counts, routes } = &mut *state;
        let (before, after) = counts.change(&key, change);
        let changed = if sub.queue.is_some() {
            before != after
        } else {
            (before == 0) != (after == 0)
        };
        if changed && self.may_announce(&key) {
            // Sent under the lock: other servers get changes in their order, and before any message that depends on them.
            for route in routes {
                route.announce(&self.account, &key, after);
            }
        }
    }

    /// Sends the account's complete interest over `route`, and every later change.
    pub(crate) fn attach(&self, route: &Arc<Route>) {
        let mut state = self.state.lock();
        self.announce_all(&state.counts, route);
        state.routes.push(Arc::clone(route));
    }

    /// Sends the complete interest to the server `id` again.
    pub(super) fn resend(&self, id: &str) {
        let state = self.state.lock();
        for route in state.routes.iter().filter(|route| route.remote_id == id) {
            self.announce_all(&state.counts, route);
        }
    }

    fn announce_all(&self, counts: &Counts, route: &Route) {
        for (key, count) in counts.0.iter().filter(|(key, _)| self.may_announce(key)) {
            route.announce(&self.account, key, *count);
        }
    }

    /// The route to the server whose hash in gateway reply subjects is `hash`.
    pub(crate) fn route_to(&self, hash: &[u8]) -> Option<Arc<Route>> {
        let state = self.state.lock();
        state.routes.iter().find(|route| *route.hash == *hash).cloned()
    }

    /// Stops announcing interest over `route`.
    pub(crate) fn detach(&self, route: &Arc<Route>) {
        self.state
            .lock()
            .routes
            .retain(|other| !Arc::ptr_eq(other, route));
    }
}
