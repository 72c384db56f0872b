//! Counts the servers that respond to system account requests, so that tools know how many responses to wait for.
//! Routes give the size of the local cluster; servers behind gateways and leaf nodes are discovered from their periodic
//! STATSZ reports.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::account::Account;
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// A server is no longer counted after three missed STATSZ reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(35);
const SERVERS_MAX: usize = 16_384;
/// The length of a server's public key.
const ID_BYTES: usize = 56;

#[derive(Debug, Default)]
pub struct ActiveServers {
    /// When each server without a route to this one last reported, by its id.
    last_seen: Mutex<HashMap<String, Instant>>,
    /// Signals a new server, which should get this one's statistics without waiting for the next period.
    pub new_server: Notify,
}

/// The number of servers, this one included.
pub fn count(broker: &Broker) -> usize {
    let cluster = broker.cluster.get();
    let last_seen = broker.active_servers.last_seen.lock().clone();
    let is_unrouted = |id: &str| !cluster.is_some_and(|cluster| cluster.has_route_to(id));
    let unrouted = last_seen
        .iter()
        .filter(|(id, at)| at.elapsed() < REPORT_TIMEOUT && is_unrouted(id));
    1 + cluster.map_or(0, |cluster| cluster.remotes()) + unrouted.count()
}

/// Subscribes to the reports of other servers. Skipped without gateways and leaf nodes, to save that traffic.
pub(super) fn subscribe(broker: &Broker, system: &Account) {
    let leafnodes = &broker.config.load().leafnodes;
    if broker.gateways.get().is_some() || leafnodes.port != 0 || !leafnodes.remotes.is_empty() {
        for subject in ["$SYS.SERVER.*.STATSZ", "$SYS.SERVER.*.SHUTDOWN"] {
            system.subscribe(&Sub::service(subject.as_bytes(), Arc::new(ReportHandler)));
        }
    }
}

#[derive(Debug)]
struct ReportHandler;

impl Service for ReportHandler {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let (broker, subject) = (&dispatcher.broker, String::from_utf8_lossy(message.subject));
        let id = subject.split('.').nth(2).unwrap_or_default();
        let is_routed = broker
            .cluster
            .get()
            .is_some_and(|cluster| cluster.has_route_to(id));
        let mut last_seen = broker.active_servers.last_seen.lock();
        if subject.ends_with("SHUTDOWN") || is_routed || id == broker.id || id.len() != ID_BYTES {
            last_seen.remove(id);
        } else if let Some(at) = last_seen.get_mut(id) {
            *at = Instant::now();
        } else {
            last_seen.retain(|_, at| at.elapsed() < REPORT_TIMEOUT);
            if last_seen.len() < SERVERS_MAX {
                last_seen.insert(id.to_owned(), Instant::now());
                broker.active_servers.new_server.notify_one();
            }
        }
        true
    }
}
