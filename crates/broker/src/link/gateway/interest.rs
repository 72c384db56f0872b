//! Interest of an account in this cluster, as announced to other clusters: each subject and queue group once, for
//! subscribers on all its servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use natterjack_net::clock;
use natterjack_proto::route::{GatewayCommand, RouteInfo, Sender};
use parking_lot::Mutex;

use crate::account::{Account, Traffic};
use crate::conn::Conn;
use crate::link::api_interest::{API, API_IS_WATCHED};
use crate::link::interest::{Counts, InterestKey, announce, is_propagated};
use crate::link::send_protocol;
use crate::router::sub::{Sub, SubRef, Target};

/// How long other clusters may not yet know of a new subscription, in nanoseconds.
const RECENT_NS: u64 = 2_000_000_000;

#[derive(Debug, Default)]
struct State {
    counts: Counts,
    /// Inbound gateway connections, over which interest is announced.
    links: Vec<Arc<Conn>>,
}

/// Interest and traffic of an account between clusters.
#[derive(Debug)]
pub struct Interest {
    account: Arc<str>,
    /// Name of this cluster.
    cluster: Arc<str>,
    is_system: bool,
    state: Mutex<State>,
    /// Time of the most recent subscription.
    subscribed_ns: AtomicU64,
    /// Traffic sent to other clusters.
    pub sent: Traffic,
    /// Traffic received from other clusters.
    pub received: Traffic,
}

impl Interest {
    pub(super) fn new(account: &Arc<str>, cluster: &Arc<str>, is_system: bool) -> Self {
        Self {
            account: Arc::clone(account),
            cluster: Arc::clone(cluster),
            is_system,
            state: Mutex::default(),
            subscribed_ns: AtomicU64::new(0),
            sent: Traffic::default(),
            received: Traffic::default(),
        }
    }

    /// Whether `sub` is announced to other clusters. Each server announces the interest of its whole cluster.
    fn is_announced(&self, sub: &Sub) -> bool {
        matches!(sub.target, Target::Route(_)) || is_propagated(sub, self.is_system)
    }

    /// Adds a subscription.
    pub(crate) fn on_subscribe(&self, sub: &Sub) {
        if self.is_announced(sub) {
            self.subscribed_ns.store(sub.since_ns, Ordering::Release);
            self.change(sub, |count| count + 1);
        }
    }

    /// Removes a subscription.
    pub(crate) fn on_unsubscribe(&self, sub: &Sub) {
        if self.is_announced(sub) {
            self.change(sub, |count| count.saturating_sub(1));
        }
    }

    fn change(&self, sub: &Sub, change: impl Fn(usize) -> usize) {
        let is_own_api = match &sub.target {
            Target::Service(_) => true,
            Target::Route(remote) => remote.origin.is_none() && remote.route.splits_api_interest,
            _ => false,
        };
        if *sub.subject == *API && !is_own_api {
            self.change_count(&InterestKey::plain(API_IS_WATCHED), &change);
        }
        self.change_count(&InterestKey::of(sub), change);
    }

    fn change_count(&self, key: &InterestKey, change: impl FnOnce(usize) -> usize) {
        let mut state = self.state.lock();
        let change = state.counts.change(key, change);
        if change.is_first_or_last() {
            // Sent under the lock, which keeps changes in order.
            for conn in &state.links {
                self.announce(conn, key, change.after);
            }
        }
    }

    /// Other clusters learn only whether a queue group has members, not how many.
    fn announce(&self, conn: &Conn, key: &InterestKey, count: usize) {
        announce(
            conn,
            Sender::Clients(Some(self.account.as_bytes())),
            key,
            count.min(1),
        );
    }

    fn send_command(&self, conn: &Conn, command: GatewayCommand) {
        let mut info = RouteInfo::default();
        info.gateway = self.cluster.to_string();
        info.gateway_cmd = command.code();
        info.gateway_cmd_payload = BASE64_STANDARD.encode(self.account.as_bytes());
        let mut line = Vec::new();
        info.encode(&mut line);
        send_protocol(conn, &line);
    }

    /// Sends the account's complete interest over `conn`, and every later change. This puts the account in
    /// interest-only mode.
    pub(super) fn attach(&self, conn: &Arc<Conn>) {
        let mut state = self.state.lock();
        self.send_command(conn, GatewayCommand::InterestBegins);
        for (key, count) in state.counts.iter() {
            self.announce(conn, key, count);
        }
        self.send_command(conn, GatewayCommand::InterestComplete);
        state.links.push(Arc::clone(conn));
    }

    /// Stops announcing interest over `conn`.
    pub(super) fn detach(&self, conn: &Arc<Conn>) {
        self.state.lock().links.retain(|other| !Arc::ptr_eq(other, conn));
    }

    /// Whether the subscription for `reply` is so recent that other clusters may not know of it yet.
    pub(crate) fn is_recent(&self, account: &Account, reply: &[u8]) -> bool {
        let now = clock::mono();
        let is_recent = |since: u64| now.saturating_sub(since) < RECENT_NS;
        is_recent(self.subscribed_ns.load(Ordering::Acquire)) && {
            let found = account.sublist.read().matches(reply);
            let queues = found.queues.iter().flat_map(|queue| &queue.members);
            let mut all = found.plain.iter().chain(queues);
            all.any(|SubRef(sub)| self.is_announced(sub) && is_recent(sub.since_ns))
        }
    }
}
