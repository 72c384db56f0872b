//! Interest of an account in this cluster, as announced to other clusters: each subject and queue group once, for
//! subscribers on all its servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use natterjack_proto::route::{self, GatewayCommand, RouteInfo, Sender};
use parking_lot::Mutex;

use crate::account::{Account, Traffic};
use crate::clock;
use crate::conn::Conn;
use crate::route::interest::{Counts, concerns_others, line};
use crate::router::sub::{Sub, SubRef, Target};
use crate::server_link::say;

/// How long other clusters may not yet know of a new subscription, in nanoseconds.
const YOUNG_NS: u64 = 2_000_000_000;

/// Prefix of JetStream API requests, and the requests under it that a single stream answers.
const API: &[u8] = b"$JS.API.";
const OF_STREAMS: [&[u8]; 2] = [b"CONSUMER.MSG.NEXT.", b"DIRECT.GET."];

/// Whether a request on `subject` is for the meta group.
pub(crate) fn asks_cluster(subject: &[u8]) -> bool {
    let call = subject.strip_prefix(API);
    call.is_some_and(|call| !OF_STREAMS.iter().any(|of_stream| call.starts_with(of_stream)))
}

#[derive(Debug, Default)]
struct State {
    counts: Counts,
    /// Inbound gateway connections, over which interest is announced.
    links: Vec<Arc<Conn>>,
}

/// Interest and traffic of an account between clusters.
#[derive(Debug)]
pub(crate) struct Interest {
    account: Arc<str>,
    /// Name of this cluster.
    cluster: Arc<str>,
    is_system: bool,
    state: Mutex<State>,
    /// Time of the most recent subscription.
    subscribed_ns: AtomicU64,
    /// Traffic sent to other clusters.
    pub(crate) sent: Traffic,
    /// Traffic received from other clusters.
    pub(crate) received: Traffic,
}

/// Sends RS+ or RS- for `key`, which is `subject` or `subject queue`.
fn announce(conn: &Conn, account: &str, line: &[u8], is_wanted: bool) {
    let mut out = Vec::with_capacity(line.len() + account.len() + 16);
    let (subject, queue) = match memchr::memchr(b' ', line) {
        Some(blank) => (&line[..blank], Some(&line[blank + 1..])),
        None => (line, None),
    };
    let sender = Sender::Clients(Some(account.as_bytes()));
    if is_wanted {
        route::sub(&mut out, sender, subject, queue.map(|queue| (queue, 1)));
    } else {
        route::unsub(&mut out, sender, subject, queue);
    }
    say(conn, &out);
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
    fn concerns(&self, sub: &Sub) -> bool {
        matches!(sub.target, Target::Route(_)) || concerns_others(sub, self.is_system)
    }

    /// Adds a subscription.
    pub(crate) fn joined(&self, sub: &Sub) {
        if self.concerns(sub) {
            self.subscribed_ns.store(sub.since_ns, Ordering::Release);
            self.change(sub, |count| count + 1);
        }
    }

    /// Removes a subscription.
    pub(crate) fn left(&self, sub: &Sub) {
        if self.concerns(sub) {
            self.change(sub, |count| count.saturating_sub(1));
        }
    }

    fn change(&self, sub: &Sub, change: impl FnOnce(usize) -> usize) {
        let key = line(sub);
        let mut state = self.state.lock();
        let (before, after) = state.counts.change(&key, change);
        if (before == 0) != (after == 0) {
            // Sent under the lock, which keeps changes in order.
            for conn in &state.links {
                announce(conn, &self.account, &key, after > 0);
            }
        }
    }

    fn command(&self, conn: &Conn, command: GatewayCommand) {
        let mut info = RouteInfo::default();
        info.gateway = self.cluster.to_string();
        info.gateway_cmd = command.code();
        info.gateway_cmd_payload = BASE64_STANDARD.encode(self.account.as_bytes());
        let mut line = Vec::new();
        info.encode(&mut line);
        say(conn, &line);
    }

    /// Sends the account's complete interest over `conn`, and every later change. This puts the account in
    /// interest-only mode.
    pub(super) fn attach(&self, conn: &Arc<Conn>) {
        let mut state = self.state.lock();
        self.command(conn, GatewayCommand::InterestBegins);
        for line in state.counts.lines() {
            announce(conn, &self.account, line, true);
        }
        self.command(conn, GatewayCommand::InterestComplete);
        state.links.push(Arc::clone(conn));
    }

    /// Stops announcing interest over `conn`.
    pub(super) fn detach(&self, conn: &Arc<Conn>) {
        self.state.lock().links.retain(|held| !Arc::ptr_eq(held, conn));
    }

    /// Whether the subscription for `reply` is so recent that other clusters may not know of it yet.
    pub(crate) fn is_young(&self, account: &Account, reply: &[u8]) -> bool {
        let now = clock::mono();
        let is_young = |since: u64| now.saturating_sub(since) < YOUNG_NS;
        is_young(self.subscribed_ns.load(Ordering::Acquire)) && {
            let found = account.sublist.read().matches(reply);
            let queues = found.queues.iter().flat_map(|queue| &queue.members);
            let mut all = found.plain.iter().chain(queues);
            all.any(|SubRef(sub)| self.concerns(sub) && is_young(sub.since_ns))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_requests_are_for_one_stream() {
        for subject in ["$JS.API.INFO", "$JS.API.STREAM.CREATE.*", "$JS.API.>"] {
            assert!(asks_cluster(subject.as_bytes()), "{subject}");
        }
        for subject in [
            "$JS.API.CONSUMER.MSG.NEXT.S.*",
            "$JS.API.DIRECT.GET.S",
            "$JS.ACK.S.>",
            "a",
            ">",
        ] {
            assert!(!asks_cluster(subject.as_bytes()), "{subject}");
        }
    }
}
