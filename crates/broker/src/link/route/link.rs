//! The shared handle of a route, through which other tasks send messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use natterjack_auth::Permissions;
use natterjack_auth::access::{Action, Party, decide};
use natterjack_net::socket::write::Queued;
use natterjack_proto::route::Sender;

use super::members::Slot;
use crate::conn::Conn;
use crate::link;
use crate::link::interest::{InterestKey, announce};
use crate::router::message::{Routed, Via};

/// A route after its handshake.
#[derive(Debug)]
pub struct Route {
    /// Socket, outbound queue and counters.
    pub conn: Arc<Conn>,
    /// The other server's id.
    pub remote_id: String,
    /// Hash of `remote_id`, as used in gateway reply subjects.
    pub(crate) hash: Box<[u8]>,
    /// The other server's name.
    pub remote_name: String,
    /// Which accounts it carries.
    pub slot: Slot,
    /// Whether this server opened it.
    pub is_solicited: bool,
    /// Whether the configuration names the other server.
    pub is_configured: bool,
    /// Whether the other server's interest in `$JS.API.>` excludes pulls and direct gets, which it announces separately.
    pub(crate) splits_api_interest: bool,
    /// Number of the other server's subscriptions over it.
    pub subscriptions: AtomicU64,
    /// The cluster's permissions, if it has any. A reload that changes them closes the route.
    pub(super) permissions: Option<Arc<Permissions>>,
}

/// A subscription of another server.
#[derive(Debug)]
pub struct RemoteSub {
    /// The route that carries its messages.
    pub route: Arc<Route>,
    /// Number of queue group members on the remote server.
    pub(crate) weight: AtomicUsize,
    /// Cluster of the leaf node that the subscriber is behind, if any. Such a queue group member is chosen last.
    pub origin: Option<Box<[u8]>>,
}

impl RemoteSub {
    /// Weight in the choice of a queue member.
    pub(crate) fn weight(&self) -> usize {
        if self.origin.is_some() {
            0
        } else {
            self.weight.load(Ordering::Relaxed)
        }
    }
}

impl Route {
    /// Whether the cluster's permissions allow `action` on this route.
    #[inline]
    pub(crate) fn allows(&self, action: Action, subject: &[u8], queue: Option<&[u8]>) -> bool {
        let permissions = self.permissions.as_deref();
        permissions.is_none() || decide(Party::Route, permissions, action, subject, queue).is_allowed()
    }

    /// The account argument of protocol lines, which a dedicated route omits.
    fn account_arg<'a>(&self, account: &'a str) -> Option<&'a [u8]> {
        (!matches!(self.slot, Slot::Account(_))).then_some(account.as_bytes())
    }

    /// Sends the other server the number of subscriptions for `key` in `account`.
    pub(super) fn announce(&self, account: &str, key: &InterestKey, count: usize) {
        let account = self.account_arg(account);
        let sender = match key.origin.as_deref() {
            Some(cluster) => Sender::LeafNode { cluster, account },
            None => Sender::Clients(account),
        };
        announce(&self.conn, sender, key, count);
    }

    /// Queues `message` as [`link::forward`] does, with the cluster of the leaf node that it came from.
    pub(crate) fn forward(
        &self,
        account: &str,
        to: &[u8],
        queues: &[u8],
        message: &Routed<'_>,
    ) -> (Queued, bool) {
        let account = self.account_arg(account);
        let sender = match message.via {
            Via::Leaf(leaf) if !leaf.remote_cluster.is_empty() && message.import_path.is_none() => {
                Sender::LeafNode {
                    cluster: leaf.remote_cluster.as_bytes(),
                    account,
                }
            }
            _ => Sender::Clients(account),
        };
        link::forward(&self.conn, sender, to, queues, message)
    }
}
