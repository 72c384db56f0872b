//! Accounts that are added after start-up, by a reload or by the resolver. Opens their stored streams, and fetches the
//! accounts that JetStream needs although no client has logged in to them on this server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_jetstream::meta::Assignment;
use tokio::time::timeout;

use super::JetStream;
use super::meta::{MetaGroup, requests};
use crate::account::Account;
use crate::clock;
use crate::spawn::aside;

/// Interval of the checks for missing accounts, and the first retry delay after a failed fetch. That delay doubles up
/// to [`RETRY_DELAY_MAX`].
const AGAIN: Duration = Duration::from_millis(500);
const AGAIN_MAX: Duration = Duration::from_secs(300);
/// How long a login waits for the other servers to fetch its account.
const SHARE_MAX: Duration = Duration::from_secs(1);

impl JetStream {
    /// Adds an account at run time, and opens its stored streams. [`Self::reconfigure`] applies its limits afterwards.
    pub(crate) fn adopt(self: &Arc<Self>, account: Arc<Account>) {
        let name = Arc::clone(&account.name);
        if self.account(&name).is_some() {
            return;
        }
        let account = self.bring_up(account, None);
        if let Some(group) = self.group() {
            group.read(|registry| {
                registry
                    .of_account(&name)
                    .for_each(|assigned| self.note(assigned))
            });
        } else if !self.is_clustered() {
            let stored: Vec<Assignment> = self.meta.read(|meta| {
                let own = meta.streams().filter(|stream| *stream.account == *name);
                own.cloned().collect()
            });
            for assignment in &stored {
                if let Err(why) = aside(true, || self.restore_stream(&account, assignment)) {
                    tracing::error!(
                        "Stream '{name} > {}' cannot be opened: {why}",
                        assignment.config.name
                    );
                }
            }
        }
        self.open_api(account);
    }

    /// Names of the accounts that have JetStream enabled.
    pub(super) fn enabled_accounts(&self) -> Vec<String> {
        let enabled = self.accounts().into_iter().filter(|account| account.is_enabled());
        enabled.map(|account| account.account.name.to_string()).collect()
    }

    /// Asks the other servers to fetch the account `name`, since any of them may have to handle its first request.
    pub(crate) async fn share_account(&self, name: &str) {
        let Some(group) = self.group() else { return };
        let question = requests::FetchAccount {
            account: name.to_owned(),
        };
        let others = group
            .peers
            .there()
            .into_iter()
            .filter(|id| *id != group.peers.me());
        let _late = timeout(SHARE_MAX, join_all(others.map(|id| group.ask(id, &question)))).await;
    }

    /// Accounts with a stream that is stored on this server or assigned to it.
    fn needed_accounts(&self) -> BTreeSet<String> {
        let mut needed: BTreeSet<String> = self
            .meta
            .read(|meta| meta.streams().map(|s| s.account.clone()).collect());
        if let Some(group) = self.group() {
            let me = group.peers.me();
            group.read(|registry| {
                let held = registry
                    .streams()
                    .filter(|assigned| assigned.members.contains(&me));
                needed.extend(held.map(|assigned| assigned.account.clone()));
            });
        }
        needed
    }
}

/// Accounts that have JetStream enabled on any online server.
async fn accounts_of_all(group: &MetaGroup) -> BTreeSet<String> {
    let servers = group.peers.there().into_iter();
    let asked = servers.map(|id| group.ask(id, &requests::Accounts));
    join_all(asked).await.into_iter().flatten().flatten().collect()
}

/// Fetches missing accounts until JetStream shuts down. A new meta leader also needs the accounts of all other servers.
pub(super) async fn fetch_needed(jetstream: Weak<JetStream>) {
    // For each missing account: the time of the next attempt, and the delay after that attempt.
    let mut tries: BTreeMap<String, (Instant, Duration)> = BTreeMap::new();
    let mut of_others = None;
    loop {
        let Some(jetstream) = jetstream.upgrade() else {
            return;
        };
        match jetstream.group().filter(|group| group.leads()) {
            Some(group) if of_others.is_none() => of_others = Some(accounts_of_all(group).await),
            Some(_) => {}
            None => of_others = None,
        }
        let mut missing = jetstream.needed_accounts();
        missing.extend(of_others.iter().flatten().cloned());
        missing.retain(|name| jetstream.account(name).is_none());
        tries.retain(|name, _| missing.contains(name));
        let now = Instant::now();
        missing.retain(|name| {
            let (at, pause) = tries.entry(name.clone()).or_insert((now, AGAIN));
            let is_due = *at <= now;
            if is_due {
                (*at, *pause) = (now + *pause, (*pause * 2).min(AGAIN_MAX));
            }
            is_due
        });
        join_all(
            missing
                .into_iter()
                .map(|name| Arc::clone(&jetstream.host).fetch_account(name)),
        )
        .await;
        drop(jetstream);
        clock::pause(AGAIN).await;
    }
}
