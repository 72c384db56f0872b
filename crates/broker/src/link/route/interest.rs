//! Interest of an account's clients on this server, as announced to other servers: each subject once, each queue group with the
//! number of its members.

use std::sync::Arc;

use arc_swap::ArcSwap;
use natterjack_auth::Permissions;
use natterjack_auth::access::{Action, Party, decide};
use parking_lot::Mutex;

use super::link::Route;
use crate::link::api_interest::{API, STREAM_REQUESTS};
use crate::link::interest::{Counts, InterestKey, is_propagated};
use crate::router::sub::{Sub, Target};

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
    fn may_announce(&self, key: &InterestKey) -> bool {
        decide(
            Party::Route,
            Some(&self.permissions.load()),
            Action::Announce,
            &key.subject,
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

    fn change(&self, sub: &Sub, change: impl Fn(usize) -> usize) {
        if !is_propagated(sub, self.is_system) {
            return;
        }
        let mut key = InterestKey::of(sub);
        if let Target::Leaf(remote) = &sub.target {
            key.origin = Some(remote.leaf.remote_cluster.as_bytes().into());
        }
        let is_plain = key.queue.is_none() && key.origin.as_deref().is_none_or(<[u8]>::is_empty);
        if *key.subject == *API && is_plain && !matches!(sub.target, Target::Service(_)) {
            for subject in STREAM_REQUESTS {
                self.change_count(&InterestKey::plain(subject), &change);
            }
        }
        self.change_count(&key, change);
    }

    fn change_count(&self, key: &InterestKey, change: impl FnOnce(usize) -> usize) {
        let mut state = self.state.lock();
        let State { counts, routes } = &mut *state;
        let change = counts.change(key, change);
        if change.must_announce(key) && self.may_announce(key) {
            // Sent under the lock: other servers get changes in their order, and before any message that depends on them.
            for route in routes {
                route.announce(&self.account, key, change.after);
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
        for (key, count) in counts.iter().filter(|(key, _)| self.may_announce(key)) {
            route.announce(&self.account, key, count);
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
