//! Counts connections that still have to log in, in total and by address. Callers enforce the limits.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use natterjack_config::options::Limits;
use parking_lot::Mutex;

use crate::broker::Broker;

/// Listeners that share one count. Routes and gateways are counted separately, so that a flood of clients cannot
/// partition a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ListenerGroup {
    /// Clients, WebSocket, MQTT and leaf nodes.
    Clients,
    Routes,
    Gateways,
}

/// Number of unauthenticated connections, by address. Bounded by the number of connections.
#[derive(Debug, Default)]
pub struct Unauthenticated {
    clients: Mutex<Counts>,
    routes: Mutex<Counts>,
    gateways: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    all: u64,
    by_address: HashMap<IpAddr, u64>,
}

impl Unauthenticated {
    /// Whether one more client from `address` is within `limits`.
    pub fn has_capacity(&self, address: IpAddr, limits: &Limits) -> bool {
        self.clients.lock().has_capacity(address, limits)
    }

    const fn counts(&self, group: ListenerGroup) -> &Mutex<Counts> {
        match group {
            ListenerGroup::Clients => &self.clients,
            ListenerGroup::Routes => &self.routes,
            ListenerGroup::Gateways => &self.gateways,
        }
    }
}

impl Counts {
    fn has_capacity(&self, address: IpAddr, limits: &Limits) -> bool {
        let below = |count: u64, max: u64| max == 0 || count < max;
        let count = self.by_address.get(&address).copied().unwrap_or(0);
        below(self.all, limits.pre_auth_connections_max)
            && below(count, limits.pre_auth_connections_per_address_max)
    }
}

/// Counts one unauthenticated connection until it is dropped.
#[derive(Debug)]
pub struct Slot {
    broker: Arc<Broker>,
    group: ListenerGroup,
    address: IpAddr,
}

impl Slot {
    /// Counts a client from `address`.
    pub fn take(broker: &Arc<Broker>, address: IpAddr) -> Self {
        Self::count(broker, ListenerGroup::Clients, address)
    }

    /// Counts a connection from `address` in `group`, if it is within the limits.
    pub(crate) fn try_take(broker: &Arc<Broker>, group: ListenerGroup, address: IpAddr) -> Option<Self> {
        let config = broker.config.load();
        let has_capacity = broker
            .logins
            .unauthenticated
            .counts(group)
            .lock()
            .has_capacity(address, &config.options.limits);
        has_capacity.then(|| Self::count(broker, group, address))
    }

    fn count(broker: &Arc<Broker>, group: ListenerGroup, address: IpAddr) -> Self {
        let mut counts = broker.logins.unauthenticated.counts(group).lock();
        counts.all += 1;
        *counts.by_address.entry(address).or_default() += 1;
        drop(counts);
        Self {
            broker: Arc::clone(broker),
            group,
            address,
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.broker.logins.unauthenticated.counts(self.group).lock();
        counts.all -= 1;
        if let Some(count) = counts.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.by_address.remove(&self.address);
            }
        }
    }
}
