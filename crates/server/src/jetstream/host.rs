//! JetStream's interface to the server that it runs in: identity, configuration, routing and other servers.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use natterjack_config::Options;

use super::timings::Timings;
use crate::account::{Account, Accounts};
use crate::active_config::ActiveConfig;
use crate::peers::Peers;
use crate::route::Cluster;
use crate::router::dispatcher::Dispatcher;

/// The server that JetStream runs in.
pub(crate) trait Host: Debug + Send + Sync {
    fn name(&self) -> &str;

    /// The server's public key.
    fn id(&self) -> &str;

    /// The options at start-up.
    fn options(&self) -> &Options;

    /// The current configuration, including reloads.
    fn active_config(&self) -> Arc<ActiveConfig>;

    fn accounts(&self) -> &Accounts;

    /// Fetches the account `name` from the resolver if it is not loaded. Completes on success or failure.
    fn fetch_account(self: Arc<Self>, name: String) -> BoxFuture<'static, ()>;

    fn system_account(&self) -> &str;

    fn cluster(&self) -> Option<&Arc<Cluster>>;

    /// Whether the server is a leaf node configured to join its hub's meta group.
    fn extends_hub(&self) -> bool;

    /// Names of all clusters that can share streams, including this one. Empty without gateways.
    fn clusters(&self) -> BTreeSet<String>;

    /// Whether a gateway leads to a foreign cluster: one with a separate meta group, such as a nats-server cluster.
    fn has_foreign_clusters(&self) -> bool;

    /// The transport to the other JetStream servers, if there are any.
    fn peers(&self) -> Option<&Arc<Peers>>;

    /// Creates a dispatcher that publishes in `account`.
    fn dispatcher(self: Arc<Self>, account: &Arc<Account>) -> Dispatcher;

    /// Disables JetStream until the next start. Does not wait for the shutdown, which also ends the caller's task.
    fn disable_jetstream(self: Arc<Self>);

    /// Histograms for JetStream metrics.
    fn timings(&self) -> &Timings;

    /// Whether the system account has interest in `subject`.
    fn has_system_interest(&self, subject: &[u8]) -> bool;

    /// Publishes `json` in the system account.
    fn publish_system(self: Arc<Self>, subject: &[u8], json: &[u8]);
}

/// Publishes an advisory in the system account. Calls `json` only if `subject` has interest.
pub(super) fn publish_advisory(host: &Arc<dyn Host>, subject: &str, json: impl FnOnce() -> Vec<u8>) {
    if host.has_system_interest(subject.as_bytes()) {
        Arc::clone(host).publish_system(subject.as_bytes(), &json());
    }
}
