//! Counts connections that still have to log in, in total and by address. Callers enforce the limits.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use natterjack_config::options::Limits;
use parking_lot::Mutex;

use crate::server::Server;

/// Listeners that share one count. Routes and gateways are counted separately, so that a flood of clients cannot
/// partition a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Ports {
    /// Clients, WebSocket, MQTT and leaf nodes.
    Clients,
    Routes,
    Gateways,
}

/// Number of unauthenticated connections, by address. Bounded by the number of connections.
#[derive(Debug, Default)]
pub(crate) struct Unauthenticated {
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
    pub(crate) fn fits(&self, address: IpAddr, limits: &Limits) -> bool {
        self.clients.lock().fits(address, limits)
    }

    const fn of(&self, ports: Ports) -> &Mutex<Counts> {
        match ports {
            Ports::Clients => &self.clients,
            Ports::Routes => &self.routes,
            Ports::Gateways => &self.gateways,
        }
    }
}

impl Counts {
    fn fits(&self, address: IpAddr, limits: &Limits) -> bool {
        let below = |held: u64, most: u64| most == 0 || held < most;
        let held = self.by_address.get(&address).copied().unwrap_or(0);
        below(self.all, limits.pre_auth_connections_max)
            && below(held, limits.pre_auth_connections_per_address_max)
    }
}

/// Counts one unauthenticated connection until it is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    server: Arc<Server>,
    ports: Ports,
    address: IpAddr,
}

impl Slot {
    /// Counts a client from `address`.
    pub(crate) fn take(server: &Arc<Server>, address: IpAddr) -> Self {
        Self::count(server, Ports::Clients, address)
    }

    /// Counts a connection from `address` in `group`, if it is within the limits.
    pub(crate) fn try_take(server: &Arc<Server>, ports: Ports, address: IpAddr) -> Option<Self> {
        let live = server.live.load();
        let fits = server
            .unauthenticated
            .of(ports)
            .lock()
            .fits(address, &live.options.limits);
        fits.then(|| Self::count(server, ports, address))
    }

    fn count(server: &Arc<Server>, ports: Ports, address: IpAddr) -> Self {
        let mut counts = server.unauthenticated.of(ports).lock();
        counts.all += 1;
        *counts.by_address.entry(address).or_default() += 1;
        drop(counts);
        Self {
            server: Arc::clone(server),
            ports,
            address,
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.server.unauthenticated.of(self.ports).lock();
        counts.all -= 1;
        if let Some(held) = counts.by_address.get_mut(&self.address) {
            *held -= 1;
            if *held == 0 {
                counts.by_address.remove(&self.address);
            }
        }
    }
}
