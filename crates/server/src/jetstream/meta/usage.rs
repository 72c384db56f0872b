//! Cluster-wide usage of accounts, for account infos and storage limits. Streams with a local replica count against the
//! limits immediately, other streams after up to [`SYNC_INTERVAL`].

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_jetstream::allowance::Used;
use natterjack_jetstream::consumer;
use natterjack_jetstream::meta::Assigned;
use natterjack_jetstream::usage::Charge;
use natterjack_jsapi::account::{AccountInfo, ApiStats};
use natterjack_jsapi::versioning::API_LEVEL;
use tokio::time::timeout;

use super::super::JetStream;
use super::super::account::JsAccount;
use super::super::stream_task::StreamTask;
use super::Uses;
use super::group::MetaGroup;
use super::requests::{self, AccountUsage, AccountsUsage};
use crate::clock;

/// Interval at which the sizes of remote streams are fetched.
const AGAIN: Duration = Duration::from_secs(1);
/// How long a monitoring endpoint waits for another server.
const MONITORING_TIMEOUT: Duration = Duration::from_secs(1);

fn is_limited(account: &JsAccount) -> bool {
    account.is_enabled() && account.environment.load().allowances.limits_bytes()
}

/// Counts a stream's consumers by replica count, where that differs from the stream's.
fn other_tiers(task: &mut StreamTask) -> BTreeMap<i64, u64> {
    let stream = task.group.stream().config();
    let (retention, all) = (stream.retention, stream.num_replicas.max(1));
    let consumers = task.group.consumers();
    let mut counts = BTreeMap::new();
    for config in consumers.list().filter_map(|(_, id)| consumers.config(id)) {
        *counts
            .entry(consumer::replicas(config, retention, all))
            .or_default() += 1;
    }
    counts.remove(&all);
    counts
}

impl MetaGroup {
    /// Usage of the streams of `account` that this server leads, without `other_tiers`.
    fn totals(&self, account: &JsAccount) -> Uses {
        let groups: Vec<u64> = self.read(|registry| {
            let own = registry.of_account(&account.account.name);
            own.map(|assigned| assigned.group).collect()
        });
        let led = groups.into_iter().filter_map(|group| {
            let stream = self.held.get(group).filter(super::held::Replica::leads)?.stream;
            let bytes = stream.state.lock().bytes;
            let consumers = stream.consumers.read().len() as u64;
            Some((group, bytes, consumers))
        });
        Uses {
            streams: led.collect(),
            api: (
                account.api_total.load(Ordering::Relaxed),
                account.api_errors.load(Ordering::Relaxed),
            ),
            other_tiers: Vec::new(),
        }
    }

    /// Usage of the streams that this server leads for the account `name`.
    pub(super) async fn uses(&self, jetstream: &JetStream, name: &str) -> Uses {
        let Some(account) = jetstream.account(name) else {
            return Uses::default();
        };
        let mut uses = self.totals(&account);
        if !account.environment.load().allowances.has_tiers() {
            return uses;
        }
        for (group, ..) in uses.streams.iter().filter(|(.., consumers)| *consumers > 0) {
            if let Some(replica) = self.held.get(*group)
                && let Some(counts) = replica.stream.ask(other_tiers).await
            {
                let counts = counts
                    .into_iter()
                    .map(|(replicas, count)| (*group, replicas, count));
                uses.other_tiers.extend(counts);
            }
        }
        uses
    }

    /// The same for several accounts, without consumer tiers, which monitoring does not show.
    pub(super) fn uses_of_all(&self, jetstream: &JetStream, names: &[String]) -> Vec<Uses> {
        let uses = |name: &String| jetstream.account(name).map(|account| self.totals(&account));
        names.iter().map(|name| uses(name).unwrap_or_default()).collect()
    }

    /// The usage of `account` on all servers, and its limits.
    pub(crate) async fn account_info(&self, account: &JsAccount) -> AccountInfo {
        let question = AccountUsage {
            account: account.account.name.to_string(),
        };
        let peers = self.peers.all();
        let asked = peers.iter().map(|peer| self.ask(peer.id, &question));
        let uses: Vec<Uses> = join_all(asked).await.into_iter().flatten().collect();
        self.sum(account, &uses.iter().collect::<Vec<_>>())
    }

    /// The same for a monitoring endpoint: sends one request per server, with a short timeout.
    pub(crate) async fn account_infos(&self, accounts: &[Arc<JsAccount>]) -> Vec<AccountInfo> {
        let question = AccountsUsage {
            accounts: accounts.iter().map(|one| one.account.name.to_string()).collect(),
        };
        let peers = self.peers.all();
        let online = peers.iter().filter(|peer| peer.is_online && !accounts.is_empty());
        let asked = online.map(|peer| timeout(MONITORING_TIMEOUT, self.ask(peer.id, &question)));
        let replies: Vec<Vec<Uses>> = join_all(asked).await.into_iter().flatten().flatten().collect();
        let info = |(n, account): (usize, &Arc<JsAccount>)| {
            let uses: Vec<&Uses> = replies.iter().filter_map(|reply| reply.get(n)).collect();
            self.sum(account, &uses)
        };
        accounts.iter().enumerate().map(info).collect()
    }

    /// Bytes and consumers of a stream whose leader did not reply, as far as this server knows them.
    fn last_known(&self, group: u64) -> (u64, u64) {
        let bytes = self
            .held
            .get(group)
            .map_or(0, |replica| replica.stream.state.lock().bytes);
        let deleted = self.read(|registry| registry.doomed(group).map_or(0, BTreeMap::len));
        (
            bytes,
            self.consumer_names.count(group).saturating_sub(deleted as u64),
        )
    }

    fn sum(&self, account: &JsAccount, uses: &[&Uses]) -> AccountInfo {
        let led: BTreeMap<u64, (u64, u64)> = uses
            .iter()
            .flat_map(|uses| &uses.streams)
            .map(|(group, bytes, consumers)| (*group, (*bytes, *consumers)))
            .collect();
        let streams: BTreeMap<u64, Arc<Assigned>> = self.read(|registry| {
            let own = registry.of_account(&account.account.name);
            own.map(|assigned| (assigned.group, Arc::clone(assigned)))
                .collect()
        });
        let used = streams.iter().map(|(group, assigned)| {
            let (bytes, consumers) = led.get(group).copied().unwrap_or_else(|| self.last_known(*group));
            Used {
                config: &assigned.config,
                // Each replica counts.
                bytes: bytes * assigned.members.len() as u64,
                consumers,
            }
        });
        let environment = account.environment.load();
        let allowances = &environment.allowances;
        let mut info = allowances.info(used);
        for (group, replicas, count) in uses.iter().flat_map(|uses| &uses.other_tiers) {
            let tier = streams
                .get(group)
                .map(|assigned| allowances.tier(assigned.config.num_replicas));
            if let Some(tier) = tier.and_then(|tier| info.tiers.get_mut(&tier)) {
                let moved = tier.consumers.min(*count);
                tier.consumers -= moved;
                info.tiers
                    .entry(allowances.tier(*replicas))
                    .or_default()
                    .consumers += moved;
            }
        }
        AccountInfo {
            domain: environment.domain.clone(),
            api: ApiStats {
                level: API_LEVEL,
                total: uses.iter().map(|uses| uses.api.0).sum(),
                errors: uses.iter().map(|uses| uses.api.1).sum(),
                ..ApiStats::default()
            },
            ..info
        }
    }

    /// Group ids and sizes of the streams that this server leads for accounts with storage limits.
    pub(super) fn sizes(&self) -> Vec<(u64, u64)> {
        let held = self.held.all().into_iter();
        let led = held.filter(|(_, replica)| is_limited(&replica.account) && replica.leads());
        led.map(|(group, replica)| (group, replica.stream.state.lock().bytes))
            .collect()
    }

    /// The streams without a local replica, for accounts with storage limits.
    fn elsewhere(&self, jetstream: &JetStream) -> Vec<(Arc<JsAccount>, Arc<Assigned>)> {
        let mut found = Vec::new();
        for account in jetstream.accounts().into_iter().filter(|a| is_limited(a)) {
            self.read(|registry| {
                let own = registry.of_account(&account.account.name);
                found.extend(own.map(|assigned| (Arc::clone(&account), Arc::clone(assigned))));
            });
        }
        found.retain(|(_, assigned)| self.held.get(assigned.group).is_none());
        found
    }
}

/// Charges the sizes of remote streams to their accounts until JetStream shuts down.
pub(super) async fn share(group: Weak<MetaGroup>, jetstream: Weak<JetStream>) {
    // Size and charge of each stream. A stream without a leader keeps its last known size.
    let mut counted: HashMap<u64, (u64, Charge)> = HashMap::new();
    loop {
        clock::pause(AGAIN).await;
        let (Some(group), Some(jetstream)) = (group.upgrade(), jetstream.upgrade()) else {
            return;
        };
        let streams = group.elsewhere(&jetstream);
        let mut servers: Vec<u64> = streams
            .iter()
            .flat_map(|(_, a)| a.members.iter().copied())
            .collect();
        servers.sort_unstable();
        servers.dedup();
        let asked = servers.iter().map(|id| group.ask(*id, &requests::StreamSizes));
        let sizes: HashMap<u64, u64> = join_all(asked).await.into_iter().flatten().flatten().collect();
        let mut before = std::mem::take(&mut counted);
        for (account, assigned) in streams {
            let last = before.remove(&assigned.group).map(|(bytes, _)| bytes);
            let bytes = sizes.get(&assigned.group).copied().or(last).unwrap_or(0);
            let mut charge = account.charge_beside(Vec::new(), &assigned.config);
            charge.set(bytes);
            counted.insert(assigned.group, (bytes, charge));
        }
    }
}
