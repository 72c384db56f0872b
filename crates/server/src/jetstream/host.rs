//! The server as JetStream sees it: name, configuration, router, other servers. This folder uses nothing else of it.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use natterjack_config::Options;

use super::timings::Timings;
use crate::account::{Account, Accounts};
use crate::live::Live;
use crate::peers::Peers;
use crate::route::Cluster;
use crate::router::lane::Lane;

/// A server that JetStream runs in.
pub(crate) trait Host: Debug + Send + Sync {
    /// Its name.
    fn name(&self) -> &str;

    /// Its public key.
    fn id(&self) -> &str;

    /// Options at start.
    fn options(&self) -> &Options;

    /// Current configuration.
    fn live(&self) -> Arc<Live>;

    /// Its accounts.
    fn accounts(&self) -> &Accounts;

    /// Has the resolver fetch the account `name` if it is missing; ends when that is done or has failed.
    fn fetch_account(self: Arc<Self>, name: String) -> BoxFuture<'static, ()>;

    /// Name of the system account.
    fn system_account(&self) -> &str;

    /// Its cluster, if it belongs to one.
    fn cluster(&self) -> Option<&Arc<Cluster>>;

    /// Whether it is a leaf node that is configured to join the JetStream of its hub.
    fn extends_hub(&self) -> bool;

    /// Names of all clusters that can share streams, including this one; none without gateways.
    fn clusters(&self) -> BTreeSet<String>;

    /// Whether gateways lead to clusters that keep a list of streams of their own, as those of nats-server do.
    fn has_other_lists(&self) -> bool;

    /// The other servers with JetStream, if there are any.
    fn peers(&self) -> Option<&Arc<Peers>>;

    /// A lane into `account`.
    fn lane(self: Arc<Self>, account: &Arc<Account>) -> Lane;

    /// Turns JetStream off until the next start. Returns at once, since the caller's task ends with it.
    fn disable_jetstream(self: Arc<Self>);

    /// Histograms for JetStream metrics.
    fn timings(&self) -> &Timings;

    /// Whether the system account has interest in `subject`.
    fn is_heard(&self, subject: &[u8]) -> bool;

    /// Publishes `json` in the system account.
    fn publish(self: Arc<Self>, subject: &[u8], json: &[u8]);
}

/// Publishes an advisory in the system account, if it has interest.
pub(super) fn advise(host: &Arc<dyn Host>, subject: &str, json: impl FnOnce() -> Vec<u8>) {
    if host.is_heard(subject.as_bytes()) {
        Arc::clone(host).publish(subject.as_bytes(), &json());
    }
}
