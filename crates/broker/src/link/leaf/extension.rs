//! Decides whether this server extends the JetStream of its hub, which requires linked system accounts and equal
//! domains.
//!
//! The handshake of each link negotiates whether it carries the JetStream API: the hub offers that in its INFO, the
//! leaf node requests it in its CONNECT, and the hub's response confirms. The link of the system account decides for
//! the whole server, so the links of other accounts wait for it. Raft then runs in [tunnels](crate::peers::tunnel).
//!
//! A server that is configured to extend starts as `Undecided`, and becomes `Extending` or `Separate` with the hub's
//! response. `Separate` can still become `Extending`, but never the reverse. A voter of a meta group stays `Separate`.
//! The state is kept in memory only, and is decided again after a restart.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use natterjack_config::leafnodes::Remote;
use natterjack_proto::leaf::{LeafConnect, LeafInfo};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::account::Account;
use crate::broker::Broker;

/// How long the links of other accounts wait for that of the system account. A link that connects too early reconnects.
const DECISION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the meta group's membership to be loaded from the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
const STORE_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The hub has not been reached yet, so no meta group is bootstrapped here.
    Undecided,
    /// This server runs its own JetStream.
    Separate,
    /// This server extends the JetStream of these hub clusters.
    Extending(BTreeSet<String>),
}

/// Whether this server extends the JetStream of a hub.
#[derive(Debug)]
pub struct Extension {
    is_configured: bool,
    state: watch::Sender<State>,
}

/// Watches for hubs whose JetStream this server starts to extend.
pub(super) struct ExtensionWatch {
    before: State,
    state: watch::Receiver<State>,
}

impl ExtensionWatch {
    /// Completes when this server starts to extend the cluster of `hub`, if the link was opened too early to carry the
    /// JetStream API. Otherwise never completes.
    pub(super) async fn wait_until_outdated(mut self, hub: &LeafInfo) {
        let is_settled = hub.nj_extends || self.before.extends(&hub.cluster);
        if is_settled
            || self
                .state
                .wait_for(|state| state.extends(&hub.cluster))
                .await
                .is_err()
        {
            pending::<()>().await;
        }
    }
}

fn has_hint(broker: &Broker, hint: &str) -> bool {
    broker.options.jetstream.extension_hint.eq_ignore_ascii_case(hint)
}

/// Whether this server can be part of a JetStream cluster. A server without JetStream opts in with a domain or
/// `extension_hint`, and only forwards requests.
fn can_share(broker: &Broker) -> bool {
    let jetstream = &broker.options.jetstream;
    let has_members = if jetstream.enabled {
        broker
            .cluster
            .get()
            .is_some_and(|cluster| cluster.options.port != 0)
    } else {
        !jetstream.domain.is_empty()
    };
    // An empty default domain lets the API through to a separate JetStream, which would answer as well.
    let uses_default_domain = broker.options.default_domains.values().any(String::is_empty);
    (has_members || has_hint(broker, "will_extend")) && !uses_default_domain
}

/// Whether this server, as a hub, lets leaf nodes extend its JetStream.
pub(super) fn offers(broker: &Broker) -> bool {
    can_share(broker) && (broker.peers.get().is_some() || !broker.options.jetstream.enabled)
}

/// Whether the link that `connect` opens to this hub carries the JetStream API. The system account must have the
/// same name on both sides. Under any other name, the leaf node's clients use the streams of the hub's account.
pub(super) fn accepts(broker: &Broker, account: &Account, connect: &LeafConnect) -> bool {
    let is_system = |name: &str| name == broker.system_account();
    connect.nj_extends
        && offers(broker)
        && connect.domain == broker.options.jetstream.domain
        && is_system(&connect.remote_account) == is_system(&account.name)
}

/// Whether this server is a voter of a meta group, which it must not leave for the hub's. `None` until the store is
/// loaded.
fn is_voter(broker: &Broker) -> Option<bool> {
    broker
        .jetstream()
        .map_or(Some(false), |jetstream| jetstream.is_meta_voter())
}

impl Extension {
    pub(super) fn new(broker: &Broker, remotes: &[Remote]) -> Self {
        let links_system = remotes
            .iter()
            .any(|remote| !remote.disabled && remote.local_account() == broker.system_account());
        let is_configured = links_system && can_share(broker) && !has_hint(broker, "no_extend");
        let state = if is_configured {
            State::Undecided
        } else {
            State::Separate
        };
        Self {
            is_configured,
            state: watch::Sender::new(state),
        }
    }

    /// Whether the configuration lets this server extend a hub's JetStream.
    pub const fn is_configured(&self) -> bool {
        self.is_configured
    }

    /// Whether this server extends a hub's JetStream.
    pub fn is_extending(&self) -> bool {
        matches!(*self.state.borrow(), State::Extending(_))
    }

    /// Whether this server extends a hub's JetStream, or has not decided yet.
    pub fn may_extend(&self) -> bool {
        *self.state.borrow() != State::Separate
    }

    /// Waits until it is known whether the handshake with `remote` should request the extension.
    pub(super) async fn await_decision(&self, broker: &Broker, remote: &Remote) {
        if *self.state.borrow() != State::Undecided {
            return;
        }
        if remote.local_account() != broker.system_account() {
            let mut state = self.state.subscribe();
            let _timed_out = timeout(
                DECISION_TIMEOUT,
                state.wait_for(|state| *state != State::Undecided),
            )
            .await;
            return;
        }
        let store_loaded = async {
            while is_voter(broker).is_none() {
                sleep(STORE_POLL_INTERVAL).await;
            }
        };
        let _timed_out = timeout(STORE_TIMEOUT, store_loaded).await;
        if is_voter(broker) == Some(true) {
            self.state.send_replace(State::Separate);
        } else if broker.has_jetstream() {
            tracing::info!(
                "JetStream waits for the hub of the system account; \"extension_hint: no_extend\" starts it without the hub"
            );
        }
    }

    /// Whether to request the JetStream API of `account` from the hub that sent `offer`.
    pub(super) fn requests(&self, broker: &Broker, account: &Account, offer: &LeafInfo) -> bool {
        if !self.is_configured || !offer.nj_extends || offer.domain != broker.options.jetstream.domain {
            return false;
        }
        if *account.name != *broker.system_account() {
            return self.state.borrow().extends(&offer.cluster);
        }
        let is_voter = is_voter(broker) == Some(true);
        if is_voter {
            tracing::warn!(
                "JetStream not extended: the store belongs to a cluster of its own. Set \"extension_hint: no_extend\" to keep \
                 it so, also when a server gets a new disk"
            );
        }
        !is_voter
    }

    /// Updates the state from a hub's `response` on a link of the system account.
    pub(super) fn decide(&self, broker: &Broker, response: &LeafInfo) {
        let has_changed = self.state.send_if_modified(|state| {
            let next = state.after(response.nj_extends.then_some(&response.cluster));
            std::mem::replace(state, next.clone()) != next
        });
        if has_changed && !self.may_extend() && has_hint(broker, "will_extend") {
            tracing::error!(
                "JetStream cannot follow \"extension_hint: will_extend\": the hub must be a Natterjack cluster with the same \
                 domain and the same name for the system account"
            );
        }
    }

    /// Starts watching for hubs whose JetStream this server extends.
    pub(super) fn watch(&self) -> ExtensionWatch {
        ExtensionWatch {
            before: self.state.borrow().clone(),
            state: self.state.subscribe(),
        }
    }
}

impl State {
    fn extends(&self, cluster: &str) -> bool {
        matches!(self, Self::Extending(hubs) if hubs.contains(cluster))
    }

    /// The state after a hub's response; `accepted_by` is the hub's cluster if it accepted the extension.
    fn after(&self, accepted_by: Option<&String>) -> Self {
        match (self, accepted_by) {
            (Self::Extending(hubs), _) => Self::Extending(hubs.iter().chain(accepted_by).cloned().collect()),
            (_, Some(hub)) => Self::Extending([hub.clone()].into()),
            (_, None) => Self::Separate,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hub_of_another_domain_does_not_end_an_extension() {
        let hub = "HUB".to_owned();
        assert_eq!(State::Undecided.after(None), State::Separate);
        for before in [State::Undecided, State::Separate] {
            let state = before.after(Some(&hub)).after(None);
            assert!(state.extends("HUB") && !state.extends("OTHER"));
        }
    }
}
