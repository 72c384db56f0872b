//! The shared handle of an outbound gateway connection, through which other tasks send messages.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use natterjack_proto::route::Sender;
use natterjack_subject::{is_literal, matches};
use parking_lot::RwLock;

use crate::conn::Conn;
use crate::conn::write::Queued;
use crate::router::message::Routed;
use crate::server_link;

/// Most no-interest subjects remembered per account of a gateway in optimistic mode.
const UNWANTED_MAX: usize = 10_000;

/// An outbound gateway connection after its handshake.
#[derive(Debug)]
pub(crate) struct Gateway {
    /// Socket, outbound queue and counters.
    pub(crate) conn: Arc<Conn>,
    /// Name of the other cluster.
    pub(crate) cluster: String,
    /// Hash of the cluster name, as used in `_GR_` reply subjects.
    pub(crate) hash: Box<[u8]>,
    /// The other server's name.
    pub(crate) remote_name: String,
    /// Number of the other cluster's subscriptions.
    pub(crate) subscriptions: AtomicU64,
}

/// A subscription that represents the interest of another cluster.
#[derive(Debug)]
pub(crate) struct GatewaySub {
    /// The connection that carries its messages.
    pub(crate) gateway: Arc<Gateway>,
    /// Set in optimistic mode, where the cluster gets all messages of the account except on these subjects.
    pub(crate) unwanted: Option<Unwanted>,
}

/// Subjects in which a cluster in optimistic mode has no interest. Old nats-server versions start in that mode.
#[derive(Debug, Default)]
pub(crate) struct Unwanted(RwLock<HashSet<Box<[u8]>>>);

impl Unwanted {
    /// Records that the cluster has no interest in `subject`. Beyond the limit, messages are sent needlessly.
    pub(crate) fn add(&self, subject: &[u8]) {
        let mut unwanted = self.0.write();
        if unwanted.len() < UNWANTED_MAX {
            unwanted.insert(subject.into());
        }
    }

    /// Removes the subjects that match `filter`, in which the cluster now has interest.
    pub(crate) fn remove(&self, filter: &[u8]) {
        let mut unwanted = self.0.write();
        if is_literal(filter) {
            unwanted.remove(filter);
        } else {
            unwanted.retain(|subject| !matches(subject, filter));
        }
    }

    fn contains(&self, subject: &[u8]) -> bool {
        self.0.read().contains(subject)
    }
}

impl GatewaySub {
    /// Whether `message`, which is routed on `to`, is to be sent to the other cluster.
    pub(crate) fn takes(&self, to: &[u8], message: &Routed<'_>) -> bool {
        message.is_for_gateways()
            && self
                .unwanted
                .as_ref()
                .is_none_or(|unwanted| !unwanted.contains(to))
    }
}

impl Gateway {
    /// Queues `message` as [`server_link::forward`] does.
    pub(crate) fn pass_on(
        &self,
        account: &str,
        to: &[u8],
        queues: &[u8],
        message: &Routed<'_>,
    ) -> (Queued, bool) {
        let sender = Sender::Clients(Some(account.as_bytes()));
        server_link::pass_on(&self.conn, sender, to, queues, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_servers_send_excluded_subjects() {
        let unwanted = Unwanted::default();
        unwanted.add(b"a.b");
        unwanted.add(b"a.c");
        unwanted.add(b"x");
        assert!(unwanted.contains(b"a.b") && !unwanted.contains(b"a"));
        unwanted.remove(b"x");
        unwanted.remove(b"a.*");
        assert_eq!(unwanted.0.read().len(), 0);
    }
}
