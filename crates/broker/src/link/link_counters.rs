//! Counts routes, gateways and leaf nodes that were closed as slow or stale.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use serde_json::{Value, json};

use crate::conn::{CloseReason, Conn, Kind};

#[derive(Debug, Default)]
pub struct LinkCounters {
    pub slow: ByKind,
    pub stale: ByKind,
}

#[derive(Debug, Default)]
pub struct ByKind {
    routes: AtomicU64,
    gateways: AtomicU64,
    leafs: AtomicU64,
}

impl LinkCounters {
    pub fn on_closed(&self, conn: &Conn) {
        let reason = conn.state.lock().reason;
        let counters = match reason {
            Some(reason) if reason.is_slow() => &self.slow,
            Some(CloseReason::StaleConnection) => &self.stale,
            _ => return,
        };
        let counter = match conn.kind() {
            Kind::Route => &counters.routes,
            Kind::Gateway => &counters.gateways,
            Kind::Leaf => &counters.leafs,
            Kind::Client | Kind::Mqtt => return,
        };
        counter.fetch_add(1, Relaxed);
    }
}

impl ByKind {
    /// Adds the count of `clients`, and returns the total with its JSON breakdown by connection kind.
    pub fn report(&self, clients: u64) -> (u64, Value) {
        let [routes, gateways, leafs] = [&self.routes, &self.gateways, &self.leafs].map(|n| n.load(Relaxed));
        let by_kind = json!({"clients": clients, "routes": routes, "gateways": gateways, "leafs": leafs});
        (clients + routes + gateways + leafs, by_kind)
    }
}
