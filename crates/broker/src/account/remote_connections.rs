//! An account's connections on other servers, which also count against its limits. Each server reports its counts in
//! the system account, on every change and every 30 s.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;

use super::Account;
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// A report expires at this age, when its server has missed three reports.
const REPORT_AGE_MAX: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionCounts {
    pub clients: u64,
    pub(crate) leaf_nodes: u64,
}

/// The fields of an `account_connections` event that limits need.
#[derive(Debug, Deserialize)]
struct Report {
    server: Reporter,
    conns: u64,
    #[serde(default)]
    leafnodes: u64,
}

#[derive(Debug, Deserialize)]
struct Reporter {
    id: String,
    #[serde(default)]
    cluster: String,
}

/// The latest report of each server, by server id.
#[derive(Debug, Default)]
pub struct RemoteConnections {
    reports: Mutex<HashMap<String, (Report, Instant)>>,
    is_subscribed: AtomicBool,
}

impl RemoteConnections {
    /// Sums the reports of servers that are still connected, so that clients of a failed server can reconnect to
    /// another one immediately.
    pub fn count(&self, broker: &Broker) -> ConnectionCounts {
        let mut sum = ConnectionCounts::default();
        if !self.is_subscribed.load(Ordering::Relaxed) {
            return sum;
        }
        let local_cluster = broker.cluster_name();
        let is_online = |from: &Reporter| match (broker.cluster.get(), broker.gateways.get()) {
            (Some(cluster), _) if from.cluster == local_cluster => cluster.has_route_to(&from.id),
            (_, Some(gateways)) => gateways.outbound().iter().any(|to| *to.cluster == *from.cluster),
            _ => false,
        };
        for (report, at) in self.reports.lock().values() {
            if at.elapsed() < REPORT_AGE_MAX && is_online(&report.server) {
                sum.clients = sum.clients.saturating_add(report.conns);
                sum.leaf_nodes = sum.leaf_nodes.saturating_add(report.leafnodes);
            }
        }
        sum
    }
}

/// Receives the reports for one account.
#[derive(Debug)]
struct ReportHandler(Arc<Account>);

impl Service for ReportHandler {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        if let Ok(report) = serde_json::from_slice::<Report>(message.payload()) {
            let mut reports = self.0.remote_connections.reports.lock();
            reports.retain(|_, (_, at)| at.elapsed() < REPORT_AGE_MAX);
            reports.insert(report.server.id.clone(), (report, Instant::now()));
        }
        true
    }
}

/// Subscribes to the reports for accounts with connection limits. Other accounts cause no traffic between servers.
pub fn subscribe_to_reports(broker: &Broker) {
    let is_standalone = broker.cluster.get().is_none() && broker.gateways.get().is_none();
    let Some(system) = broker
        .accounts
        .get(broker.system_account())
        .filter(|_| !is_standalone)
    else {
        return;
    };
    for account in broker.accounts.all() {
        let limits = account.limits.lock().clone();
        let is_limited = limits.max_connections.is_some() || limits.max_leaf_nodes.is_some();
        if is_limited
            && !account
                .remote_connections
                .is_subscribed
                .swap(true, Ordering::Relaxed)
        {
            let subject = format!("$SYS.ACCOUNT.{}.SERVER.CONNS", account.name);
            system.subscribe(&Sub::service(
                subject.as_bytes(),
                Arc::new(ReportHandler(account)),
            ));
        }
    }
}
