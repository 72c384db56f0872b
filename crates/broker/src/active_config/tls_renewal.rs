//! Picks up changed certificate, key and CA files without a signal. Never reads the configuration file.
//!
//! The files' content is polled, which also sees a swapped symlink and works on network file systems. Each `tls` block is
//! renewed on its own, and only when its files are usable together.

use std::sync::{Arc, Weak};
use std::time::Duration;

use natterjack_config::Tls;
use natterjack_net::clock;
use natterjack_net::files::FileError;
use natterjack_net::tls::changes::{Attempt, Fingerprint, fingerprint, paths, read_regular};
use natterjack_net::tls::{Endpoint, LoadError, Outdated, WebSocketPort, pem};
use parking_lot::Mutex;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::sleep;

use crate::broker::Broker;
use crate::ocsp;
use crate::ocsp::staple::{StapleError, Stapler};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The `tls` blocks of leaf node remotes that were dialled since the last reload.
#[derive(Debug, Default)]
pub struct Remotes(Mutex<Vec<Arc<Endpoint>>>);

impl Remotes {
    /// Makes each remote read its files again when it next connects.
    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Returns the TLS endpoint of a leaf node remote, which is loaded on first use and renewed from then on.
///
/// # Errors
/// A file cannot be used; the text names the file and the cause.
pub(crate) fn remote(broker: &Arc<Broker>, tls: &Tls) -> Result<Arc<Endpoint>, LoadError> {
    let mut remotes = broker.remote_tls.0.lock();
    if let Some(known) = remotes.iter().find(|known| known.options == *tls) {
        return Ok(Arc::clone(known));
    }
    let endpoint = Arc::new(Endpoint::for_outbound(tls)?);
    ocsp::peer::install_verifier(broker, "Leafnode", &endpoint);
    remotes.push(Arc::clone(&endpoint));
    Ok(endpoint)
}

/// Watches the files of all `tls` blocks until the server is gone.
pub fn start(broker: &Arc<Broker>) {
    let broker: Weak<Broker> = Arc::downgrade(broker);
    tokio::spawn(async move {
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(broker) = broker.upgrade() else { return };
            poll_all(&broker).await;
        }
    });
}

/// Why changed files cannot be used.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{path} has an incomplete PEM block")]
    IncompletePem { path: String },
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Outdated(#[from] Outdated),
    #[error(transparent)]
    Staple(#[from] StapleError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// What a block is used for, which determines its OCSP handling.
#[derive(Debug, Clone, Copy)]
enum Role {
    /// With nats-server's name for the kind of connection.
    Port(&'static str),
    Remote,
    Resolver,
}

async fn poll_all(broker: &Arc<Broker>) {
    let clients = Arc::clone(&broker.config.load().tls);
    let websocket = clients.websocket.as_ref().and_then(WebSocketPort::endpoint);
    for endpoint in [clients.endpoint.as_ref(), clients.mqtt.as_ref(), websocket]
        .into_iter()
        .flatten()
    {
        poll(broker, Role::Port("Client"), endpoint).await;
    }
    let mut others = Vec::new();
    let mut add = |role, endpoint: Option<Arc<Endpoint>>| others.extend(endpoint.map(|one| (role, one)));
    add(
        Role::Port("Router"),
        broker.cluster.get().and_then(|cluster| cluster.tls.load_full()),
    );
    add(
        Role::Port("Leafnode"),
        broker.leafnodes.get().and_then(|leafs| leafs.tls.load_full()),
    );
    add(Role::Resolver, broker.operator.resolver_tls.load_full());
    if let Some(gateways) = broker.gateways.get().map(|gateways| gateways.tls.load_full()) {
        let all = gateways.default.iter().chain(gateways.by_cluster.values());
        others.extend(all.map(|one| (Role::Port("Gateway"), Arc::clone(one))));
    }
    others.extend(
        broker
            .remote_tls
            .0
            .lock()
            .iter()
            .map(|one| (Role::Remote, Arc::clone(one))),
    );
    for (role, endpoint) in others {
        poll(broker, role, &endpoint).await;
    }
}

async fn poll(broker: &Arc<Broker>, role: Role, endpoint: &Endpoint) {
    let tls = endpoint.options.clone();
    let Ok(current) = spawn_blocking(move || fingerprint(&tls)).await else {
        return;
    };
    let loaded = endpoint.material().fingerprint;
    let Some(attempt) = endpoint.changes.lock().poll(loaded, current) else {
        return;
    };
    let files = paths(&endpoint.options).collect::<Vec<_>>().join(", ");
    match renew(broker, role, endpoint, current).await {
        Ok(true) => tracing::info!("Reloaded changed TLS files ({files})"),
        Err(reason) if attempt == Attempt::First => {
            tracing::error!("Changed TLS files cannot be used, keeping the previous ones: {reason}");
        }
        Ok(false) | Err(_) => {}
    }
}

/// Loads the files, unless they change meanwhile.
fn load(tls: &Tls, is_for_servers: bool, expected: Fingerprint) -> Result<Option<Endpoint>, RenewError> {
    for path in paths(tls) {
        // At start-up such a block is skipped, but here that would drop a CA or intermediate that is in use.
        if pem::is_incomplete(&read_regular(path)?) {
            return Err(RenewError::IncompletePem {
                path: path.to_owned(),
            });
        }
    }
    let renewed = Endpoint::new(tls, is_for_servers)?;
    Ok((renewed.material().fingerprint == expected && fingerprint(tls) == expected).then_some(renewed))
}

/// Loads and applies the changed files. Returns `false` if they changed again while loading.
async fn renew(
    broker: &Arc<Broker>,
    role: Role,
    endpoint: &Endpoint,
    expected: Fingerprint,
) -> Result<bool, RenewError> {
    let (tls, is_for_servers) = (endpoint.options.clone(), endpoint.material().client.is_some());
    let loaded = spawn_blocking(move || load(&tls, is_for_servers, expected)).await;
    let Some(renewed) = loaded?? else {
        return Ok(false);
    };
    renewed
        .material()
        .check_replaces(&endpoint.material(), &endpoint.options, clock::unix_s())?;
    let mut staple = None;
    match role {
        Role::Port(kind) => {
            let config = broker.config.load_full();
            staple = Stapler::new(&config.tls.encryption.ocsp, &config.options, kind, &renewed).await?;
            ocsp::peer::install_verifier(broker, kind, &renewed);
        }
        Role::Remote => ocsp::peer::install_verifier(broker, "Leafnode", &renewed),
        Role::Resolver => {}
    }
    renewed.log_warnings();
    endpoint.material.store(renewed.material());
    ocsp::staple::spawn_refresh_tasks(broker, staple.into_iter().collect());
    Ok(true)
}
