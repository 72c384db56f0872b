//! Finds the changes that need a restart: in the blocks of a running server, and for `--test_reload` between two files.

use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_broker::operator;
use natterjack_config::cluster::Cluster;
use natterjack_config::{Gateways, Options, WebSocket, changes};

use super::{ReloadError, unsupported};

/// The cluster, WebSocket and gateway blocks that are in force.
pub(super) struct Links<'a> {
    cluster: Option<&'a Cluster>,
    websocket: Option<&'a WebSocket>,
    gateways: Option<&'a Gateways>,
}

impl<'a> Links<'a> {
    pub(super) fn of(broker: &'a Broker, config: &'a ActiveConfig) -> Self {
        Self {
            cluster: broker.cluster.get().map(|cluster| &cluster.options),
            websocket: config.tls.websocket.as_ref().map(|port| &port.options),
            gateways: broker.gateways.get().map(|gateways| &gateways.options),
        }
    }

    /// Rejects changes to these blocks that need a restart.
    pub(super) fn check(&self, updated: &Options) -> Result<(), ReloadError> {
        if !is_same_cluster(self.cluster, updated.cluster.clone()) {
            return Err(ReloadError::BlockChanged("cluster"));
        }
        if !is_same_websocket(self.websocket, updated.websocket.as_ref()) {
            return Err(ReloadError::BlockChanged("websocket"));
        }
        Gateways::check_reload(self.gateways, updated.gateways.as_ref()).map_err(unsupported)
    }
}

/// Checks that a server that was started with `previous` can reload `updated`.
pub(crate) fn between(previous: &Options, updated: &Options) -> Result<(), ReloadError> {
    let protections = &previous.logins.protections;
    protections
        .check_reload(&updated.logins.protections)
        .map_err(unsupported)?;
    let links = Links {
        cluster: previous.cluster.as_ref().filter(|cluster| cluster.port != 0),
        websocket: previous.websocket.as_ref(),
        gateways: previous.gateways.as_ref(),
    };
    links.check(updated)?;
    previous
        .leafnodes
        .changes(&updated.leafnodes)
        .map_err(unsupported)?;
    changes(previous, updated).map_err(unsupported)?;
    operator::check_unchanged(
        previous.trust.as_deref(),
        previous.operators.resolver.as_ref(),
        updated.trust.as_deref(),
        updated.operators.resolver.as_ref(),
    )
    .map_err(unsupported)?;
    previous.mqtt.changes(&updated.mqtt).map_err(unsupported)?;
    previous
        .encryption
        .changes(&updated.encryption)
        .map(drop)
        .map_err(unsupported)
}

/// Whether the cluster block is unchanged, apart from what `route::reload` applies. Certificates may change, and
/// apply to new routes. TLS cannot be turned on or off, since all servers must agree on it.
fn is_same_cluster(previous: Option<&Cluster>, mut updated: Option<Cluster>) -> bool {
    match (previous, &mut updated) {
        (None, None) => true,
        (None, Some(updated)) => updated.port == 0,
        (Some(previous), Some(updated)) if updated.tls.is_some() == previous.tls.is_some() => {
            updated.tls.clone_from(&previous.tls);
            updated.routes.clone_from(&previous.routes);
            updated.compression.clone_from(&previous.compression);
            updated.pool_size = previous.pool_size;
            updated.accounts.clone_from(&previous.accounts);
            updated.advertise.clone_from(&previous.advertise);
            updated.no_advertise = previous.no_advertise;
            updated.connect_retries = previous.connect_retries;
            updated.connect_backoff = previous.connect_backoff;
            updated.auth_timeout_ns = previous.auth_timeout_ns;
            (updated.write_deadline_ns, updated.write_retry) =
                (previous.write_deadline_ns, previous.write_retry);
            updated.rtt_thresholds = previous.rtt_thresholds;
            (updated.ping_interval_ns, updated.ping_max) = (previous.ping_interval_ns, previous.ping_max);
            updated.user.clone_from(&previous.user);
            updated.password.clone_from(&previous.password);
            (updated.import, updated.export) = (previous.import.clone(), previous.export.clone());
            updated == previous
        }
        _ => false,
    }
}

/// Whether the WebSocket block is unchanged, apart from its certificates.
fn is_same_websocket(previous: Option<&WebSocket>, updated: Option<&WebSocket>) -> bool {
    let without_certificates = |block: &WebSocket| {
        let mut block = block.clone();
        (block.tls.take().is_some(), block)
    };
    previous.map(without_certificates) == updated.map(without_certificates)
}
