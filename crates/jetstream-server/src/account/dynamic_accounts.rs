//! Accounts that are added after start-up, by a reload or by the resolver. Opens their stored streams, and fetches the
//! accounts that JetStream needs although no client has logged in to them on this server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_broker::account::Account;
use natterjack_broker::operator;
use natterjack_jetstream::meta::Assignment;
use natterjack_net::spawn::run_blocking;
use tokio::time::timeout;

use crate::JetStream;
use crate::meta::requests;
use crate::reconcile::node::ClusterNode;

/// Interval of the checks for missing accounts, and the first retry delay after a failed fetch. That delay doubles up
/// to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// How long a login waits for the other servers to fetch its account.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(1);

impl JetStream {
    /// Adds an account at run time, and opens its stored streams. [`Self::reconfigure`] applies its limits afterwards.
    pub fn adopt_account(self: &Arc<Self>, account: Arc<Account>) {
        let name = Arc::clone(&account.name);
        if self.account(&name).is_some() {
            return;
        }
        let account = self.add_account(account, None);
        if let Some(node) = self.cluster_node() {
            node.meta.read(|registry| {
                registry
                    .of_account(&name)
                    .for_each(|assigned| self.record_assignment(assigned))
            });
        } else if !self.is_clustered() {
            let stored: Vec<Assignment> = self.catalog.read(|catalog| {
                let in_account = catalog.streams().filter(|stream| *stream.account == *name);
                in_account.cloned().collect()
            });
            for assignment in &stored {
                if let Err(why) = run_blocking(true, || self.recover_stream(&account, assignment)) {
                    tracing::error!(
                        "Stream '{name} > {}' cannot be opened: {why}",
                        assignment.config.name
                    );
                }
            }
        }
        self.start_api(account);
    }

    /// Names of the accounts that have JetStream enabled.
    pub(crate) fn enabled_accounts(&self) -> Vec<String> {
        let enabled = self.accounts().into_iter().filter(|account| account.is_enabled());
        enabled.map(|account| account.account.name.to_string()).collect()
    }

    /// Asks the other servers to fetch the account `name`, since any of them may have to handle its first request.
    pub async fn prefetch_account_on_peers(&self, name: &str) {
        let Some(node) = self.cluster_node() else { return };
        let request = requests::FetchAccount {
            account: name.to_owned(),
        };
        let others = node
            .peers
            .online_servers()
            .into_iter()
            .filter(|id| *id != node.peers.me());
        let _timed_out = timeout(
            PREFETCH_TIMEOUT,
            join_all(others.map(|id| node.send_request(id, &request))),
        )
        .await;
    }

    /// Accounts with a stream that is stored on this server or assigned to it.
    fn needed_accounts(&self) -> BTreeSet<String> {
        let mut needed: BTreeSet<String> = self
            .catalog
            .read(|catalog| catalog.streams().map(|s| s.account.clone()).collect());
        if let Some(node) = self.cluster_node() {
            let me = node.peers.me();
            node.meta.read(|registry| {
                let local = registry
                    .streams()
                    .filter(|assigned| assigned.members.contains(&me));
                needed.extend(local.map(|assigned| assigned.account.clone()));
            });
        }
        needed
    }
}

/// Accounts that have JetStream enabled on any online server.
async fn cluster_accounts(node: &ClusterNode) -> BTreeSet<String> {
    let servers = node.peers.online_servers().into_iter();
    let calls = servers.map(|id| node.send_request(id, &requests::Accounts));
    join_all(calls).await.into_iter().flatten().flatten().collect()
}

/// Fetches missing accounts until JetStream shuts down. A new meta leader also needs the accounts of all other servers.
pub(crate) async fn fetch_loop(jetstream: Weak<JetStream>) {
    // For each missing account: the time of the next attempt, and the delay after that attempt.
    let mut retries: BTreeMap<String, (Instant, Duration)> = BTreeMap::new();
    let mut cluster_wide = None;
    loop {
        let Some(jetstream) = jetstream.upgrade() else {
            return;
        };
        match jetstream.cluster_node().filter(|node| node.meta.is_leader()) {
            Some(node) if cluster_wide.is_none() => cluster_wide = Some(cluster_accounts(node).await),
            Some(_) => {}
            None => cluster_wide = None,
        }
        let mut missing = jetstream.needed_accounts();
        missing.extend(cluster_wide.iter().flatten().cloned());
        missing.retain(|name| jetstream.account(name).is_none());
        retries.retain(|name, _| missing.contains(name));
        let now = Instant::now();
        missing.retain(|name| {
            let (retry_at, delay) = retries.entry(name.clone()).or_insert((now, RETRY_DELAY));
            let is_due = *retry_at <= now;
            if is_due {
                (*retry_at, *delay) = (now + *delay, (*delay * 2).min(RETRY_DELAY_MAX));
            }
            is_due
        });
        join_all(
            missing
                .iter()
                .map(|name| operator::ensure_account(&jetstream.host.broker, name)),
        )
        .await;
        drop(jetstream);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
