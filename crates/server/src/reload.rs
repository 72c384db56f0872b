//! Configuration reload. `natterjack-config` defines which options may change.
//!
//! A reload is all or nothing, and only one runs at a time. It first does everything that can fail: it parses the file,
//! loads certificates and OCSP staples, rejects changes that need a restart, and opens the new log destination. Only
//! then does it swap in the new [`ActiveConfig`], update routes and leaf nodes, and revalidate all connections.

pub(crate) mod check;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use natterjack_broker::active_config::activation::{activate, revalidate_connections};
use natterjack_broker::active_config::{ActiveConfig, auth_timeout_ns};
use natterjack_broker::broker::Broker;
use natterjack_broker::link::{leaf, route};
use natterjack_broker::login::oidc;
use natterjack_broker::{ocsp, operator};
use natterjack_config::options::Logging;
use natterjack_config::presentation::Presentation;
use natterjack_config::{Options, changes};
use natterjack_mqtt_server as mqtt;
use natterjack_net::tls::{ClientTls, LoadedTls};
use natterjack_net::{clock, log};

use self::check::Links;
use crate::configuration::ConfigError;
use crate::error::Cause;
use crate::process::ports;
use crate::server::Server;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    #[error("can only reload config when a file is provided using -c or --config")]
    NoFile,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("config reload not supported for {0}: a restart is required")]
    BlockChanged(&'static str),
    /// An option that needs a restart has changed.
    #[error(transparent)]
    Unsupported(Cause),
    /// A certificate's OCSP status or the log's destination cannot be used.
    #[error(transparent)]
    Resource(Cause),
}

fn unsupported(cause: impl Into<Cause>) -> ReloadError {
    ReloadError::Unsupported(cause.into())
}

fn resource(cause: impl Into<Cause>) -> ReloadError {
    ReloadError::Resource(cause.into())
}

/// Reloads the configuration from the flags and the file, and logs the outcome.
pub(crate) async fn reload(server: &Arc<Server>) -> Result<(), ReloadError> {
    let _guard = server.broker.reload_lock.lock().await;
    match apply(server).await {
        Ok(digest) => {
            tracing::info!("Reloaded server configuration ({digest})");
            Ok(())
        }
        Err(error) => {
            tracing::error!("Failed to reload server configuration: {error}");
            Err(error)
        }
    }
}

fn load(server: &Server) -> Result<(Options, LoadedTls), ReloadError> {
    if !server.config_source.has_file() {
        return Err(ReloadError::NoFile);
    }
    let (mut options, mut tls) = server.config_source.load()?;
    let previous = server.broker.config.load();
    previous
        .logins
        .protections
        .check_reload(&options.logins.protections)
        .map_err(unsupported)?;
    keep_bound_ports(server, &mut options, &mut tls);
    operator::retain_fetched_accounts(&server.broker, &mut options);
    Ok((options, tls))
}

/// The log lines for the changed settings of streams and consumers that nats-server does not have.
fn storage_changes(old: &Options, new: &Options) -> Vec<String> {
    let keys = [
        (
            "consumer_policies",
            old.consumer_policies != new.consumer_policies,
        ),
        (
            "store_verify_rate",
            old.store_verify_rate != new.store_verify_rate,
        ),
        ("tiers", old.tiers != new.tiers),
        ("stream_policies", old.stream_policies != new.stream_policies),
    ];
    let changed = keys.into_iter().filter(|(_, is_changed)| *is_changed);
    changed.map(|(key, _)| format!("Reloaded: {key}")).collect()
}

async fn apply(server: &Arc<Server>) -> Result<String, ReloadError> {
    let broker = &server.broker;
    let (mut updated, tls) = load(server)?;
    let staplers = ocsp::staple::enable(&updated, &tls).await;
    let staplers = staplers.map_err(resource)?;
    let previous = broker.config.load_full();
    Links::of(broker, &previous).check(&updated)?;
    let leafs = broker.leafnodes.get();
    let hubs = leafs.map(|leafs| leafs.changes(&updated.leafnodes)).transpose();
    let hubs = hubs.map_err(unsupported)?.unwrap_or_default();
    let mut lines = changes(&previous, &updated).map_err(unsupported)?;
    let resolver = updated.operators.resolver.as_ref();
    operator::check_reload(broker, updated.trust.as_deref(), resolver).map_err(unsupported)?;
    lines.extend(previous.mqtt.changes(&updated.mqtt).map_err(unsupported)?);
    lines.extend(tls_changes(&previous, &updated, &tls.clients)?);
    lines.extend(previous.logins.changes(&updated.logins));
    lines.extend(previous.presentation.changes(&updated.presentation));
    lines.extend(storage_changes(&previous, &updated));
    configure_log(updated.logging.clone(), updated.presentation.clone()).await?;
    let digest = updated.config_digest.clone();
    prepare_tls(broker, &tls);
    ocsp::staple::spawn_refresh_tasks(broker, staplers);
    broker.remote_tls.clear();
    if let Some(cluster) = broker.cluster.get() {
        route::reload_tls(cluster, tls.routes);
    }
    if let Some((gateways, block)) = broker.gateways.get().zip(updated.gateways.as_ref()) {
        gateways.tls.store(Arc::new(tls.gateways));
        *gateways.writes.lock() = block.write_policy;
    }
    let reloaded = broker.cluster.get().zip(updated.cluster.clone());
    if let Some(leafs) = broker.leafnodes.get() {
        leafs.tls.store(tls.leafnodes.map(Arc::new));
    }
    let (leafnodes, remarks) = (updated.leafnodes.clone(), std::mem::take(&mut updated.remarks));
    let config = ActiveConfig::serving(updated, tls.clients);
    config.log_login_warnings();
    let jetstream_toggled = previous.options.jetstream.enabled != config.options.jetstream.enabled;
    activate(broker, config);
    if let Some((cluster, updated)) = reloaded {
        route::reload(broker, cluster, &updated);
    }
    leaf::reload(broker, leafnodes, &hubs);
    lines.extend(hubs.lines);
    remarks.iter().for_each(|line| tracing::warn!("{line}"));
    server.config_time.store(Arc::new(clock::wall()));
    write_files(server, &previous);
    lines.iter().for_each(|line| tracing::info!("{line}"));
    if jetstream_toggled {
        server.jetstream_host.restart().await;
    }
    revalidate(server, &previous);
    Ok(digest)
}

/// Checks connections and retained messages against the new configuration.
fn revalidate(server: &Arc<Server>, previous: &Arc<ActiveConfig>) {
    oidc::refresh_keys(&server.broker);
    revalidate_connections(&server.broker);
    if let Some(mqtt) = server.mqtt.get() {
        mqtt::review_retained(&server.broker, mqtt, previous);
    }
}

/// Restores each configured port whose new value means the listener that is open: the port that -1 has picked, or -1.
fn keep_bound_ports(server: &Server, updated: &mut Options, tls: &mut LoadedTls) {
    let (broker, config) = (&server.broker, server.broker.config.load());
    let bound = |address: &OnceLock<SocketAddr>| address.get().map(|address| i64::from(address.port()));
    let keep = |new: &mut i32, old: i32, bound: Option<i64>| {
        if old != 0 && bound.is_some_and(|bound| *new == -1 || i64::from(*new) == bound) {
            *new = old;
        }
    };
    keep(&mut updated.port, config.options.port, bound(&broker.listening));
    let monitoring = bound(&server.monitoring);
    keep(&mut updated.http_port, config.options.http_port, monitoring);
    keep(
        &mut tls.clients.encryption.https_port,
        config.tls.encryption.https_port,
        monitoring,
    );
    let mqtt = mqtt::settings(broker, server.mqtt.get().map(Arc::as_ref));
    keep(&mut updated.mqtt.port, config.mqtt.port, mqtt["port"].as_i64());
    if let Some((new, old)) = updated.cluster.as_mut().zip(broker.cluster.get()) {
        keep(&mut new.port, old.options.port, bound(&old.listening));
    }
    if let Some((new, old)) = updated.gateways.as_mut().zip(broker.gateways.get()) {
        keep(&mut new.port, old.options.port, bound(&old.listening));
    }
    if let Some(old) = broker.leafnodes.get() {
        keep(
            &mut updated.leafnodes.port,
            old.options.port,
            bound(&old.listening),
        );
    }
    let loaded = tls.clients.websocket.iter_mut().map(|port| &mut port.options);
    if let Some(old) = &config.tls.websocket {
        for new in loaded.chain(&mut updated.websocket) {
            keep(&mut new.port, old.options.port, bound(&broker.websockets));
        }
    }
}

/// Opens the log's new destination, which may block.
async fn configure_log(logging: Logging, presentation: Presentation) -> Result<(), ReloadError> {
    let configured = tokio::task::spawn_blocking(move || log::configure(&logging, &presentation));
    configured.await.map_err(resource)?.map_err(resource)
}

/// Logs the warnings of `tls`, installs its OCSP verifiers, and applies the resolver's TLS block. Must be called before
/// listeners use `tls`.
pub(crate) fn prepare_tls(broker: &Arc<Broker>, tls: &LoadedTls) {
    tls.log_warnings();
    ocsp::peer::install_verifiers(broker, tls);
    broker.operator.resolver_tls.store(tls.resolver.clone());
}

/// Log lines for the TLS changes, which may also change the authentication timeout.
fn tls_changes(
    previous: &ActiveConfig,
    options: &Options,
    tls: &ClientTls,
) -> Result<Vec<String>, ReloadError> {
    let changes = previous.tls.encryption.changes(&tls.encryption);
    let mut lines = changes.map_err(unsupported)?;
    let timeout = auth_timeout_ns(options, tls);
    let is_configured = options.authorization.timeout_ns != previous.options.authorization.timeout_ns;
    if timeout != previous.auth_timeout_ns() && !is_configured {
        let seconds = Duration::from_nanos(timeout).as_secs_f64();
        lines.insert(0, format!("Reloaded: authorization timeout = {seconds}"));
    }
    Ok(lines)
}

/// Writes the PID file and the ports file if their configured locations have changed.
fn write_files(server: &Server, previous: &ActiveConfig) {
    let current = server.broker.config.load();
    let (old, new) = (&previous.options, &current.options);
    if old.pid_file != new.pid_file
        && let Some(path) = &new.pid_file
        && let Err(error) = ports::write_pid(path)
    {
        tracing::error!("Failed to write pidfile: {error}");
    }
    if old.ports_file_dir == new.ports_file_dir {
        return;
    }
    if let Some(folder) = &old.ports_file_dir {
        ports::remove_ports(folder);
    }
    if let Some(folder) = &new.ports_file_dir
        && let Err(error) = ports::write_ports(server, folder)
    {
        tracing::error!("{error}");
    }
}
