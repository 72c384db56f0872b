//! The shared handle of a connection between a leaf node and its hub, through which other tasks send messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use natterjack_config::cluster::Compression;
use natterjack_config::leafnodes::Remote;
use natterjack_config::link::RttThresholds;
use natterjack_jsapi::extensions::dead_letter::is_dead_letter;
use natterjack_net::log;
use natterjack_net::socket::write::Queued;
use natterjack_proto::route::Sender;
use natterjack_proto::sender;
use natterjack_text::go::quote;
use parking_lot::Mutex;

use super::rules::Rules;
use crate::account::Account;
use crate::conn::{CloseReason, Conn};
use crate::link::interest::{InterestKey, announce};
use crate::link::{self, current_level};
use crate::router::message::{Routed, Via};
use crate::router::sender::Checked;

/// Prefixes of reply subjects that only servers generate. The other servers of a leaf node's cluster may have no return
/// path for them.
const SERVER_REPLY_PREFIXES: [&[u8]; 4] = [b"$JS.ACK.", b"_R_.", b"_GR_.", b"$GR."];

/// A connection to a leaf node or to a hub, after its handshake.
#[derive(Debug)]
pub struct Leaf {
    /// Socket, outbound queue and counters.
    pub conn: Arc<Conn>,
    /// The local account that it connects.
    pub account: Arc<Account>,
    /// The other server's name.
    pub remote_name: String,
    /// The other server's cluster; its server name if it has no cluster, and empty if it sent neither.
    pub(crate) remote_cluster: String,
    /// The remote account, if the other server named it.
    pub(crate) remote_account: String,
    /// Whether this server is the leaf node and the other one the hub. The server that dials chooses this, so it decides
    /// how messages are routed, but never what the other server may do.
    pub is_spoke: bool,
    /// Whether this server hides the interest of other leaf nodes from the other server.
    pub is_isolated: bool,
    /// The largest message that the other server has said it accepts, bytes.
    pub(super) max_payload: Option<usize>,
    /// The remote that this server dialled; `None` if it accepted the connection.
    pub(super) remote: Option<Remote>,
    /// This server's compression setting, which a reload may change.
    pub(super) compression: Mutex<Compression>,
    /// Subjects whose messages may cross the connection.
    pub(crate) rules: Rules,
    /// Number of the other server's subscriptions over this connection.
    pub subscriptions: AtomicU64,
}

/// A subscription of the other server.
#[derive(Debug)]
pub struct LeafSub {
    /// The connection that carries its messages.
    pub leaf: Arc<Leaf>,
    /// Members of its queue group on the other server.
    pub(crate) weight: AtomicUsize,
}

impl Leaf {
    /// Whether the other server is a hub that this one has dialled. Only such a server is exempt from limits.
    pub(super) const fn is_dialled_hub(&self) -> bool {
        self.is_spoke && self.remote.is_some()
    }

    /// Whether `message`, which is routed on `to`, is to be sent to the remote subscribers in `queue`. No message
    /// returns to the server or cluster it came from. A hub gets only the messages of this server and its leaf nodes,
    /// since the other servers of the cluster have their own connections.
    pub(crate) fn should_forward(&self, to: &[u8], queue: Option<&[u8]>, message: &Routed<'_>) -> bool {
        let is_eligible = match message.via {
            Via::Local | Via::Gateway => true,
            Via::Route { .. } => {
                !self.is_spoke || SERVER_REPLY_PREFIXES.iter().any(|prefix| to.starts_with(prefix))
            }
            Via::Leaf(from) => !std::ptr::eq(&**from, self),
        };
        is_eligible
            && !message.is_from_leaf_cluster(Some(self.remote_cluster.as_bytes()))
            && self.rules.may_send(to, queue)
    }

    /// Applies a reloaded compression `mode`. Turning compression on or off closes the connection, since it needs a new
    /// handshake.
    pub(super) fn set_compression(&self, mode: Compression, thresholds: &RttThresholds) {
        let before = std::mem::replace(&mut *self.compression.lock(), mode);
        if before == mode || self.conn.io.websocket().is_some() {
            return;
        }
        match (self.conn.io.s2(), current_level(&self.conn, mode, thresholds)) {
            (Some(s2), Some(level)) => s2.set_level(level),
            (None, _) if mode == Compression::Off => {}
            _ => self.conn.close(CloseReason::ClientClosed),
        }
    }

    /// Sends the other server the number of subscriptions for `key`.
    pub(super) fn announce(&self, key: &InterestKey, count: usize) {
        announce(&self.conn, Sender::Leaf, key, count);
    }

    /// Logs that a dead letter is dropped. Its consumer sends it again and again, so it must not close the connection.
    #[cold]
    pub(super) fn log_large_dead_letter(&self, subject: &[u8]) {
        let text = format!(
            "{} - Dropped a dead letter on {}, which exceeds the hub's max_payload. Its original stays",
            self.conn.label(),
            quote(subject)
        );
        if log::passes_rate_limit(&text) {
            tracing::warn!("{text}");
        }
    }

    /// Queues `message` as [`link::forward`] does.
    pub(crate) fn forward(&self, to: &[u8], queues: &[u8], message: &Routed<'_>) -> (Queued, bool) {
        if self.max_payload.is_some_and(|max| message.body.len() > max) {
            return self.forward_oversized(to, queues, message);
        }
        self.forward_unchanged(to, queues, message)
    }

    #[cold]
    fn forward_oversized(&self, to: &[u8], queues: &[u8], message: &Routed<'_>) -> (Queued, bool) {
        // A hub that counts the sender header would close the connection.
        let unnamed = (sender::exempt_bytes(message.headers()) > 0).then(|| Checked::new(message, b""));
        let message = &unnamed
            .as_ref()
            .map_or(*message, |unnamed| unnamed.apply(message));
        if self.max_payload.is_some_and(|max| message.body.len() > max) && is_dead_letter(message.headers()) {
            self.log_large_dead_letter(to);
            return (Queued::AlreadyClaimed, false);
        }
        self.forward_unchanged(to, queues, message)
    }

    #[inline]
    fn forward_unchanged(&self, to: &[u8], queues: &[u8], message: &Routed<'_>) -> (Queued, bool) {
        if let Some(reply) = message.reply.filter(|_| self.rules.may_respond()) {
            self.conn.allow_reply(reply);
        }
        self.account.leafs.sent.add_one(message.body.len());
        link::forward(&self.conn, Sender::Leaf, to, queues, message)
    }
}
