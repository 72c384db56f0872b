//! The calls from core NATS into JetStream, which is built on top of it.

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use natterjack_jsapi::GoTime;

use crate::account::Account;

/// A stream whose leader can change, as far as the router needs to know it.
#[derive(Debug)]
pub struct ReplicatedStream {
    /// Id of the stream's raft group.
    pub group: u64,
    pub name: String,
    /// Subjects on which publishes wait for a leader. None for a `no_ack` stream: it records traffic that is meant for
    /// other subscribers.
    pub subjects: Vec<String>,
}

/// A stream that this server leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LedStream {
    /// Tells it from an earlier stream of the same name.
    pub created: GoTime,
    pub last_sequence: u64,
    pub allows_direct: bool,
}

/// Implemented by JetStream, and registered with the broker while JetStream is enabled.
pub trait JetStreamHooks: Debug + Send + Sync {
    /// Whether servers of `cluster` belong to this server's meta group.
    fn shares_meta_group(&self, cluster: &str) -> bool;

    /// Whether this server is a voter of a meta group. `None` until the store is loaded.
    fn is_meta_voter(&self) -> Option<bool>;

    /// Asks the other JetStream servers to fetch the account too, and waits for them.
    fn on_account_fetched<'a>(&'a self, name: &'a str) -> BoxFuture<'a, ()>;

    /// Applies the broker's new configuration, which brought the accounts `added`.
    fn on_config_changed(self: Arc<Self>, added: Vec<Arc<Account>>);

    /// The stream `name`, if another server can take over as its leader.
    fn replicated_stream(&self, account: &str, name: &str) -> Option<Arc<ReplicatedStream>>;

    /// The stream that captures `subject`, if another server can take over as its leader.
    fn replicated_stream_for(&self, account: &str, subject: &[u8]) -> Option<Arc<ReplicatedStream>>;

    /// The name of the stream that captures `subject` and acknowledges its messages, whether or not it is online.
    fn acknowledging_stream(&self, account: &str, subject: &[u8]) -> Option<Arc<str>>;

    /// Whether this server knows all streams that existed when it started. A cluster member must catch up first.
    fn knows_earlier_streams(&self) -> bool;

    /// Whether the stream with the raft group `group` still exists, is replicated, and has a quorum online.
    fn expects_leader(&self, group: u64) -> bool;

    /// The stream `name` of `account`, if this server leads it and it is in service.
    fn led_stream(&self, account: &str, name: &str) -> Option<LedStream>;
}
