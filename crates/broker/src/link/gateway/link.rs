//! The shared handle of an outbound gateway connection, through which other tasks send messages.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use natterjack_net::socket::write::Queued;
use natterjack_proto::route::Sender;
use natterjack_subject::{is_literal, matches};
use parking_lot::RwLock;

use crate::conn::Conn;
use crate::link;
use crate::router::message::Routed;

/// Most no-interest subjects remembered per account of a gateway in optimistic mode.
const NO_INTEREST_MAX: usize = 10_000;

/// An outbound gateway connection after its handshake.
#[derive(Debug)]
pub struct Gateway {
    /// Socket, outbound queue and counters.
    pub conn: Arc<Conn>,
    /// Name of the other cluster.
    pub cluster: String,
    /// Hash of the cluster name, as used in `_GR_` reply subjects.
    pub(crate) hash: Box<[u8]>,
    /// The other server's name.
    pub(crate) remote_name: String,
    /// Whether its interest in `$JS.API.>` excludes pulls and direct gets; see [`link::api_interest`].
    pub(crate) splits_api_interest: bool,
    /// Number of the other cluster's subscriptions.
    pub subscriptions: AtomicU64,
}

/// A subscription that represents the interest of another cluster.
#[derive(Debug)]
pub struct GatewaySub {
    /// The connection that carries its messages.
    pub gateway: Arc<Gateway>,
    /// Set in optimistic mode, where the cluster gets all messages of the account except on these subjects.
    pub no_interest: Option<NoInterest>,
}

/// Subjects in which a cluster in optimistic mode has no interest. Old nats-server versions start in that mode.
#[derive(Debug, Default)]
pub struct NoInterest(RwLock<HashSet<Box<[u8]>>>);

impl NoInterest {
    /// Records that the cluster has no interest in `subject`. Beyond the limit, messages are sent needlessly.
    pub(crate) fn add(&self, subject: &[u8]) {
        let mut no_interest = self.0.write();
        if no_interest.len() < NO_INTEREST_MAX {
            no_interest.insert(subject.into());
        }
    }

    /// Removes the subjects that match `filter`, in which the cluster now has interest.
    pub(crate) fn remove(&self, filter: &[u8]) {
        let mut no_interest = self.0.write();
        if is_literal(filter) {
            no_interest.remove(filter);
        } else {
            no_interest.retain(|subject| !matches(subject, filter));
        }
    }

    fn contains(&self, subject: &[u8]) -> bool {
        self.0.read().contains(subject)
    }
}

impl GatewaySub {
    /// Whether `message`, which is routed on `to`, is to be sent to the other cluster.
    pub(crate) fn should_forward(&self, to: &[u8], message: &Routed<'_>) -> bool {
        message.is_for_gateways()
            && self
                .no_interest
                .as_ref()
                .is_none_or(|no_interest| !no_interest.contains(to))
    }
}

impl Gateway {
    /// Queues `message` as [`link::forward`] does.
    pub(crate) fn forward(
        &self,
        account: &str,
        to: &[u8],
        queues: &[u8],
        message: &Routed<'_>,
    ) -> (Queued, bool) {
        let sender = Sender::Clients(Some(account.as_bytes()));
        link::forward(&self.conn, sender, to, queues, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_interest_subjects_are_added_and_removed() {
        let no_interest = NoInterest::default();
        no_interest.add(b"a.b");
        no_interest.add(b"a.c");
        no_interest.add(b"x");
        assert!(no_interest.contains(b"a.b") && !no_interest.contains(b"a"));
        no_interest.remove(b"x");
        no_interest.remove(b"a.*");
        assert_eq!(no_interest.0.read().len(), 0);
    }
}
