//! Whether this server joins the JetStream of its hub, as it does when their system accounts are linked and their domains equal.
//!
//! The handshake of each link settles whether it carries the JetStream API: the hub offers that in its INFO, the leaf node asks
//! in its CONNECT, and the hub's answer confirms. The link of the system account decides for the whole server, so the links of
//! other accounts wait for it. Raft then runs in [tunnels](crate::peers::tunnel).

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use natterjack_config::leafnodes::Remote;
use natterjack_proto::leaf::{LeafConnect, LeafInfo};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::account::Account;
use crate::clock;
use crate::server::Server;

/// Longest wait of other accounts' links for the link of the system account. Those that connect before it reconnect.
const DECISION_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the stored members of the meta group.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
const STORE_POLL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The hub has not been reached yet, so no meta group is bootstrapped here.
    Undecided,
    /// This server keeps its own JetStream.
    Separate,
    /// This server extends the JetStream of these hub clusters.
    Extending(BTreeSet<String>),
}

/// This server's part in its hub's JetStream.
#[derive(Debug)]
pub(crate) struct Extension {
    is_configured: bool,
    state: watch::Sender<State>,
}

/// Watches for hubs that this server joins from now on.
pub(super) struct Joins {
    before: State,
    state: watch::Receiver<State>,
}

impl Joins {
    /// Ends when this server joins the cluster of `hub`, if the link to it was opened too early to carry the JetStream API.
    pub(super) async fn outdates(mut self, hub: &LeafInfo) {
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

fn has_hint(server: &Server, hint: &str) -> bool {
    server.options.jetstream.extension_hint.eq_ignore_ascii_case(hint)
}

/// Whether `server` can be part of a JetStream cluster. One without JetStream says so by a domain or the hint, and only forwards.
fn can_share(server: &Server) -> bool {
    let jetstream = &server.options.jetstream;
    let has_members = if jetstream.enabled {
        server
            .cluster
            .get()
            .is_some_and(|cluster| cluster.options.port != 0)
    } else {
        !jetstream.domain.is_empty()
    };
    // An empty default domain lets the API through to a separate JetStream, which would answer as well.
    let uses_default_domain = server.options.default_domains.values().any(String::is_empty);
    (has_members || has_hint(server, "will_extend")) && !uses_default_domain
}

/// Whether this server, as a hub, lets leaf nodes join its JetStream.
pub(super) fn offers(server: &Server) -> bool {
    can_share(server) && (server.peers.get().is_some() || !server.options.jetstream.enabled)
}

/// Whether the link that `connect` opens to this hub carries the JetStream API. Streams belong to accounts by name, so both sides
/// must call the account alike.
pub(super) fn accepts(server: &Server, account: &Account, connect: &LeafConnect) -> bool {
    connect.nj_extends
        && offers(server)
        && connect.domain == server.options.jetstream.domain
        && *connect.remote_account == *account.name
}

/// Whether this server votes in a meta group, which it must not leave for the hub's. `None` until its store is read.
fn is_voter(server: &Server) -> Option<bool> {
    let Some(jetstream) = server.jetstream() else {
        return Some(false);
    };
    let group = jetstream.group()?;
    let status = group.status();
    let is_read = status.doubts || !status.members.all().is_empty();
    is_read.then(|| status.members.is_voter(group.peers.me()))
}

impl Extension {
    pub(super) fn new(server: &Server, remotes: &[Remote]) -> Self {
        let links_system = remotes
            .iter()
            .any(|remote| !remote.disabled && remote.local_account() == server.system_account());
        let is_configured = links_system && can_share(server) && !has_hint(server, "no_extend");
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

    /// Whether the configuration lets this server join a hub.
    pub(crate) const fn is_configured(&self) -> bool {
        self.is_configured
    }

    /// Whether this server has joined a hub.
    pub(crate) fn is_extending(&self) -> bool {
        matches!(*self.state.borrow(), State::Extending(_))
    }

    /// Whether this server has joined a hub, or still may.
    pub(crate) fn may_extend(&self) -> bool {
        *self.state.borrow() != State::Separate
    }

    /// Waits until the handshake with `remote` can tell whether to extend.
    pub(super) async fn await_decision(&self, server: &Server, remote: &Remote) {
        if *self.state.borrow() != State::Undecided {
            return;
        }
        if remote.local_account() != server.system_account() {
            let mut state = self.state.subscribe();
            let _late = timeout(
                DECISION_TIMEOUT,
                state.wait_for(|state| *state != State::Undecided),
            )
            .await;
            return;
        }
        let store_is_read = async {
            while is_voter(server).is_none() {
                clock::pause(STORE_POLL).await;
            }
        };
        let _late = timeout(STORE_TIMEOUT, store_is_read).await;
        if is_voter(server) == Some(true) {
            self.state.send_replace(State::Separate);
        } else if server.jetstream().is_some() {
            tracing::info!(
                "JetStream waits for the hub of the system account; \"extension_hint: no_extend\" starts it without the hub"
            );
        }
    }

    /// Whether to ask the hub that sent `offer` for the JetStream API of `account`.
    pub(super) fn requests(&self, server: &Server, account: &Account, offer: &LeafInfo) -> bool {
        if !self.is_configured || !offer.nj_extends || offer.domain != server.options.jetstream.domain {
            return false;
        }
        if *account.name != *server.system_account() {
            return self.state.borrow().extends(&offer.cluster);
        }
        let is_voter = is_voter(server) == Some(true);
        if is_voter {
            tracing::warn!(
                "JetStream not extended: the store belongs to a cluster of its own. Set \"extension_hint: no_extend\" to keep \
                 it so, also when a server gets a new disk"
            );
        }
        !is_voter
    }

    /// Takes the decision from a hub's `answer` on a link of the system account.
    pub(super) fn decide(&self, server: &Server, answer: &LeafInfo) {
        let has_changed = self.state.send_if_modified(|state| {
            let next = state.after(answer.nj_extends.then_some(&answer.cluster));
            std::mem::replace(state, next.clone()) != next
        });
        if has_changed && !self.may_extend() && has_hint(server, "will_extend") {
            tracing::error!(
                "JetStream cannot follow \"extension_hint: will_extend\": the hub must be a Natterjack cluster with the same \
                 domain and the same name for the system account"
            );
        }
    }

    /// Starts watching for hubs that this server joins.
    pub(super) fn watch(&self) -> Joins {
        Joins {
            before: self.state.borrow().clone(),
            state: self.state.subscribe(),
        }
    }
}

impl State {
    fn extends(&self, cluster: &str) -> bool {
        matches!(self, Self::Extending(hubs) if hubs.contains(cluster))
    }

    /// The state after a hub's answer; `accepted_by` is its cluster if it lets this server join.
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
