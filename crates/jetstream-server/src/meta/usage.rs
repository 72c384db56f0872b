//! Cluster-wide usage of accounts, for account infos and storage limits. Streams with a local replica count against the
//! limits immediately, other streams after up to [`SYNC_INTERVAL`].

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_cluster::registry::Assigned;
use natterjack_jetstream::allowance::Used;
use natterjack_jetstream::usage::Charge;
use natterjack_jsapi::account::{AccountInfo, ApiStats};
use natterjack_jsapi::versioning::API_LEVEL;
use tokio::time::timeout;

use super::super::JetStream;
use super::super::account::JsAccount;
use super::UsageReport;
use super::requests::{self, AccountUsage, AccountsUsage};
use crate::reconcile::node::ClusterNode;
use crate::stream::requests::Query;

/// Interval at which the sizes of remote streams are fetched.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long a monitoring endpoint waits for another server.
const MONITORING_TIMEOUT: Duration = Duration::from_secs(1);

fn has_storage_limits(account: &JsAccount) -> bool {
    account.is_enabled() && account.environment.load().allowances.limits_bytes()
}

/// Reports the usage of this server's streams, and sums the reports of all servers.
#[derive(Clone, Copy)]
pub struct UsageReports<'a> {
    pub(crate) node: &'a ClusterNode,
}

impl UsageReports<'_> {
    /// Usage of the streams of `account` that this server leads, without `other_tiers`.
    fn led_usage(self, account: &JsAccount) -> UsageReport {
        let groups: Vec<u64> = self.node.meta.read(|registry| {
            let in_account = registry.of_account(&account.account.name);
            in_account.map(|assigned| assigned.group).collect()
        });
        let led = groups.into_iter().filter_map(|group| {
            let stream = self
                .node
                .local_replicas
                .get(group)
                .filter(crate::reconcile::local_replicas::OpenReplica::leads)?
                .stream;
            let bytes = stream.local_bytes();
            let consumers = stream.consumers.read().len() as u64;
            Some((group, bytes, consumers))
        });
        UsageReport {
            streams: led.collect(),
            api: (
                account.api_total.load(Ordering::Relaxed),
                account.api_errors.load(Ordering::Relaxed),
            ),
            other_tiers: Vec::new(),
        }
    }

    /// Usage of the streams that this server leads for the account `name`.
    pub(super) async fn account_usage(self, jetstream: &JetStream, name: &str) -> UsageReport {
        let Some(account) = jetstream.account(name) else {
            return UsageReport::default();
        };
        let mut usage = self.led_usage(&account);
        if !account.environment.load().allowances.has_tiers() {
            return usage;
        }
        for (group, ..) in usage.streams.iter().filter(|(.., consumers)| *consumers > 0) {
            if let Some(replica) = self.node.local_replicas.get(*group)
                && let Some(counts) = replica.stream.ask(Query::OtherTiers).await
            {
                let counts = counts
                    .into_iter()
                    .map(|(replicas, count)| (*group, replicas, count));
                usage.other_tiers.extend(counts);
            }
        }
        usage
    }

    /// The same for several accounts, without consumer tiers, which monitoring does not show.
    pub(super) fn accounts_usage(self, jetstream: &JetStream, names: &[String]) -> Vec<UsageReport> {
        let usage = |name: &String| jetstream.account(name).map(|account| self.led_usage(&account));
        names.iter().map(|name| usage(name).unwrap_or_default()).collect()
    }

    /// The usage of `account` on all servers, and its limits.
    pub(crate) async fn account_info(self, account: &JsAccount) -> AccountInfo {
        let request = AccountUsage {
            account: account.account.name.to_string(),
        };
        let peers = self.node.peers.all();
        let calls = peers.iter().map(|peer| self.node.send_request(peer.id, &request));
        let usage: Vec<UsageReport> = join_all(calls).await.into_iter().flatten().collect();
        self.sum_usage(account, &usage.iter().collect::<Vec<_>>())
    }

    /// The same for a monitoring endpoint: sends one request per server, with a short timeout.
    pub async fn account_infos(self, accounts: &[Arc<JsAccount>]) -> Vec<AccountInfo> {
        let request = AccountsUsage {
            accounts: accounts.iter().map(|one| one.account.name.to_string()).collect(),
        };
        let peers = self.node.peers.all();
        let online = peers.iter().filter(|peer| peer.is_online && !accounts.is_empty());
        let calls = online.map(|peer| timeout(MONITORING_TIMEOUT, self.node.send_request(peer.id, &request)));
        let replies: Vec<Vec<UsageReport>> = join_all(calls).await.into_iter().flatten().flatten().collect();
        let info = |(n, account): (usize, &Arc<JsAccount>)| {
            let usage: Vec<&UsageReport> = replies.iter().filter_map(|reply| reply.get(n)).collect();
            self.sum_usage(account, &usage)
        };
        accounts.iter().enumerate().map(info).collect()
    }

    /// Bytes and consumers of a stream whose leader did not reply, as far as this server knows them.
    fn last_known_usage(self, group: u64) -> (u64, u64) {
        let bytes = self
            .node
            .local_replicas
            .get(group)
            .map_or(0, |replica| replica.stream.local_bytes());
        let deleted = self
            .node
            .meta
            .read(|registry| registry.tombstones(group).map_or(0, BTreeMap::len));
        (
            bytes,
            self.node
                .consumer_names
                .count(group)
                .saturating_sub(deleted as u64),
        )
    }

    fn sum_usage(self, account: &JsAccount, usage: &[&UsageReport]) -> AccountInfo {
        let led: BTreeMap<u64, (u64, u64)> = usage
            .iter()
            .flat_map(|usage| &usage.streams)
            .map(|(group, bytes, consumers)| (*group, (*bytes, *consumers)))
            .collect();
        let streams: BTreeMap<u64, Arc<Assigned>> = self.node.meta.read(|registry| {
            let in_account = registry.of_account(&account.account.name);
            in_account
                .map(|assigned| (assigned.group, Arc::clone(assigned)))
                .collect()
        });
        let configs = account.configs();
        let reserving: Vec<_> = streams.values().map(|a| configs.reserving(&a.config)).collect();
        let used = streams.iter().zip(&reserving).map(|((group, assigned), config)| {
            let (bytes, consumers) = led
                .get(group)
                .copied()
                .unwrap_or_else(|| self.last_known_usage(*group));
            Used {
                config,
                // Each replica counts.
                bytes: bytes * assigned.members.len() as u64,
                consumers,
            }
        });
        let environment = account.environment.load();
        let allowances = &environment.allowances;
        let mut info = allowances.info(used);
        for (group, replicas, count) in usage.iter().flat_map(|usage| &usage.other_tiers) {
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
                total: usage.iter().map(|usage| usage.api.0).sum(),
                errors: usage.iter().map(|usage| usage.api.1).sum(),
                ..ApiStats::default()
            },
            ..info
        }
    }

    /// Group ids and sizes of the streams that this server leads for accounts with storage limits.
    pub(super) fn led_stream_sizes(self) -> Vec<(u64, u64)> {
        let replicas = self.node.local_replicas.all().into_iter();
        let led = replicas.filter(|(_, replica)| has_storage_limits(&replica.account) && replica.leads());
        led.map(|(group, replica)| (group, replica.stream.local_bytes()))
            .collect()
    }

    /// The streams without a local replica, for accounts with storage limits.
    fn remote_limited_streams(self, jetstream: &JetStream) -> Vec<(Arc<JsAccount>, Arc<Assigned>)> {
        let mut found = Vec::new();
        for account in jetstream.accounts().into_iter().filter(|a| has_storage_limits(a)) {
            self.node.meta.read(|registry| {
                let in_account = registry.of_account(&account.account.name);
                found.extend(in_account.map(|assigned| (Arc::clone(&account), Arc::clone(assigned))));
            });
        }
        found.retain(|(_, assigned)| self.node.local_replicas.get(assigned.group).is_none());
        found
    }
}

/// Charges the sizes of remote streams to their accounts until JetStream shuts down.
pub(crate) async fn sync_loop(node: Weak<ClusterNode>, jetstream: Weak<JetStream>) {
    // Size and charge of each stream. A stream without a leader keeps its last known size.
    let mut counted: HashMap<u64, (u64, Charge)> = HashMap::new();
    loop {
        tokio::time::sleep(SYNC_INTERVAL).await;
        let (Some(node), Some(jetstream)) = (node.upgrade(), jetstream.upgrade()) else {
            return;
        };
        let streams = node.usage().remote_limited_streams(&jetstream);
        let mut servers: Vec<u64> = streams
            .iter()
            .flat_map(|(_, a)| a.members.iter().copied())
            .collect();
        servers.sort_unstable();
        servers.dedup();
        let calls = servers
            .iter()
            .map(|id| node.send_request(*id, &requests::StreamSizes));
        let sizes: HashMap<u64, u64> = join_all(calls).await.into_iter().flatten().flatten().collect();
        let mut previous = std::mem::take(&mut counted);
        for (account, assigned) in streams {
            let last = previous.remove(&assigned.group).map(|(bytes, _)| bytes);
            let bytes = sizes.get(&assigned.group).copied().or(last).unwrap_or(0);
            let mut charge = account.charge_with(Vec::new(), &assigned.config);
            charge.set(bytes);
            counted.insert(assigned.group, (bytes, charge));
        }
    }
}
