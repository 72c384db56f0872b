//! Configuration reload. `natterjack-config` defines which options may change.
//!
//! A reload is all or nothing, and only one runs at a time. It first does everything that can fail: it parses the file,
//! loads certificates and OCSP staples, rejects changes that need a restart, and opens the new log destination. Only
//! then does it swap in the new [`ActiveConfig`], update routes and leaf nodes, and revalidate all connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_auth::account::Links;
use natterjack_config::leafnodes::Hubs;
use natterjack_config::options::Logging;
use natterjack_config::presentation::Presentation;
use natterjack_config::{Gateways, Options, Settings, changes};
use natterjack_proto::{ServerError, encode};

use crate::account::{Account, remote_connections};
use crate::active_config::{self, ActiveConfig, auth_timeout_ns};
use crate::configuration::settings;
use crate::conn::{CloseReason, Conn};
use crate::host::restart_jetstream;
use crate::server::Broker;
use crate::tls::{ClientTls, LoadedTls};
use crate::{clock, leaf, log, login, mqtt, ocsp, operator, ports, route, system};

/// Reloads the configuration from the flags and the file, and logs the outcome.
///
/// # Errors
/// The reason that was logged.
pub(crate) async fn reload(broker: &Arc<Broker>) -> Result<(), String> {
    let _guard = broker.reload_lock.lock().await;
    match apply(broker).await {
        Ok(digest) => {
            tracing::info!("Reloaded server configuration ({digest})");
            Ok(())
        }
        Err(text) => {
            tracing::error!("Failed to reload server configuration: {text}");
            Err(text)
        }
    }
}

async fn apply(broker: &Arc<Broker>) -> Result<String, String> {
    let flags = broker.flags.get().cloned().unwrap_or_default();
    if flags.config.is_none() {
        return Err("can only reload config when a file is provided using -c or --config".into());
    }
    let mut updated = settings(&flags, false)?;
    operator::retain_fetched_accounts(broker, &mut updated);
    let tls = LoadedTls::new(&updated)?;
    let staplers = ocsp::staple::enable(&updated.options, &tls).await?;
    let cluster = updated.cluster.clone();
    check_links(broker, &mut updated)?;
    let gateway_block = updated.gateways.take();
    let leafnodes = updated.leafnodes.take().unwrap_or_default();
    let leafs = broker.leafnodes.get();
    let hubs = leafs.map_or_else(|| Ok(Hubs::default()), |leafs| leafs.changes(&leafnodes))?;
    let (links, trust, remarks) = (updated.links, updated.trust, updated.remarks);
    let (logins, presentation) = (updated.logins, updated.presentation);
    let resolver = updated.operators.resolver;
    let (mqtt, updated) = (updated.mqtt, updated.options);
    let previous = broker.config.load_full();
    let mut lines = changes(&previous.options, &updated).map_err(|e| e.to_string())?;
    operator::check_reload(broker, trust.as_deref(), resolver.as_ref())?;
    lines.extend(previous.mqtt.changes(&mqtt).map_err(|e| e.to_string())?);
    lines.extend(tls_changes(&previous, &updated, &tls.clients)?);
    lines.extend(previous.logins.changes(&logins));
    lines.extend(previous.presentation.changes(&presentation));
    configure_log(updated.logging.clone(), presentation.clone()).await?;
    let digest = updated.config_digest.clone();
    prepare_tls(broker, &tls);
    ocsp::staple::spawn_refresh_tasks(broker, staplers);
    broker.remote_tls.clear();
    if let Some(cluster) = broker.cluster.get() {
        route::reload_tls(broker, cluster, tls.routes);
    }
    if let Some((gateways, block)) = broker.gateways.get().zip(gateway_block) {
        gateways.tls.store(Arc::new(tls.gateways));
        *gateways.writes.lock() = block.write_policy;
    }
    let reloaded = broker.cluster.get().zip(cluster);
    if let Some(leafs) = broker.leafnodes.get() {
        leafs.tls.store(tls.leafnodes.map(Arc::new));
    }
    let config = ActiveConfig::new(updated)
        .with_tls(Arc::new(tls.clients))
        .with_logins(Arc::new(logins))
        .with_presentation(presentation)
        .with_trust(trust)
        .with_mqtt(mqtt)
        .with_leafnodes(Arc::new(leafnodes.clone()));
    config.log_login_warnings();
    let jetstream_toggled = previous.options.jetstream.enabled != config.options.jetstream.enabled;
    activate(broker, config, &links);
    if let Some((cluster, updated)) = reloaded {
        route::reload(broker, cluster, &updated);
    }
    leaf::reload(broker, leafnodes, &hubs);
    lines.extend(hubs.lines);
    remarks.iter().for_each(|line| tracing::warn!("{line}"));
    broker.config_time.store(Arc::new(clock::wall()));
    write_files(broker, &previous);
    for line in lines {
        tracing::info!("{line}");
    }
    if jetstream_toggled {
        restart_jetstream(broker).await;
    }
    revalidate_connections(broker);
    mqtt::review_retained(broker, &previous);
    Ok(digest)
}

/// Opens the log's new destination, which may block.
async fn configure_log(logging: Logging, presentation: Presentation) -> Result<(), String> {
    let configured = tokio::task::spawn_blocking(move || log::configure(&logging, &presentation));
    configured.await.map_err(|e| e.to_string())?
}

/// Logs the warnings of `tls`, installs its OCSP verifiers, and applies the resolver's TLS block. Must be called before
/// listeners use `tls`.
pub(crate) fn prepare_tls(broker: &Arc<Broker>, tls: &LoadedTls) {
    tls.log_warnings();
    ocsp::peer::install_verifiers(broker, tls);
    broker.resolver_tls.store(tls.resolver.clone());
}

/// Rejects changes to the cluster, WebSocket and gateway blocks that need a restart.
fn check_links(broker: &Broker, updated: &mut Settings) -> Result<(), String> {
    if !is_same_cluster(broker, updated) {
        return Err("config reload not supported for cluster: a restart is required".into());
    }
    if !is_same_websocket(broker, updated) {
        return Err("config reload not supported for websocket: a restart is required".into());
    }
    let previous = broker.gateways.get().map(|gateways| &gateways.options);
    Gateways::check_reload(previous, updated.gateways.as_ref()).map_err(|e| e.to_string())
}

/// Makes `updated` the active configuration, and applies its accounts, exports and imports. [`revalidate_connections`]
/// then applies it to open connections.
pub(crate) fn activate(broker: &Arc<Broker>, updated: ActiveConfig, links: &Links) {
    let previous = broker.config.load_full();
    let configured = updated.options.accounts.iter();
    let configured: Vec<_> = configured
        .map(|account| ensure_account(broker, &account.name))
        .collect();
    active_config::update_accounts(&broker.accounts, &updated.options);
    active_config::set_leaf_node_limits(&broker.accounts, &updated);
    remote_connections::subscribe_to_reports(broker);
    let is_new = |account: &Arc<Account>| account.is_placeholder.swap(false, Ordering::AcqRel);
    let added: Vec<_> = configured.into_iter().filter(is_new).collect();
    if let Some(trust) = &updated.trust {
        broker.accounts.set_tags_from_jwts(trust);
    }
    let jetstream_toggled = previous.options.jetstream.enabled != updated.options.jetstream.enabled;
    broker.config.store(Arc::new(updated));
    broker.accounts.apply_imports(links);
    if let Some(jetstream) = broker.jetstream().filter(|_| !jetstream_toggled) {
        added
            .into_iter()
            .for_each(|account| jetstream.adopt_account(account));
        jetstream.reconfigure();
    }
    broker.accounts_changed.notify_waiters();
}

/// Returns the account `name`. If it is new, creates a placeholder and registers it with routes and gateways; it stays
/// a placeholder until the active configuration names it.
pub(crate) fn ensure_account(broker: &Broker, name: &str) -> Arc<Account> {
    let _guard = broker.accounts.add_lock.lock();
    if let Some(known) = broker.accounts.get(name) {
        return known;
    }
    let account = Account::new(name, !broker.options.no_sublist_cache);
    account.is_placeholder.store(true, Ordering::Release);
    let account = broker.accounts.add(account);
    if let Some(cluster) = broker.cluster.get() {
        cluster.register_account(broker, &account);
    }
    if let Some(gateways) = broker.gateways.get() {
        gateways.register_account(broker, &account);
    }
    system::subscribe(broker, &account);
    account
}

/// Closes the clients above a limit, and revalidates all other connections.
pub(crate) fn revalidate_connections(broker: &Broker) {
    close_excess_connections(broker);
    login::revalidate::all(broker);
}

/// Log lines for the TLS changes, which may also change the authentication timeout.
fn tls_changes(previous: &ActiveConfig, options: &Options, tls: &ClientTls) -> Result<Vec<String>, String> {
    let changes = previous.tls.encryption.changes(&tls.encryption);
    let mut lines = changes.map_err(|e| e.to_string())?;
    let timeout = auth_timeout_ns(options, tls);
    let is_configured = options.authorization.timeout_ns != previous.options.authorization.timeout_ns;
    if timeout != previous.auth_timeout_ns() && !is_configured {
        let seconds = Duration::from_nanos(timeout).as_secs_f64();
        lines.insert(0, format!("Reloaded: authorization timeout = {seconds}"));
    }
    Ok(lines)
}

/// Whether the cluster block is unchanged, apart from what [`route::reload`] applies. Certificates may change, and
/// apply to new routes. TLS cannot be turned on or off, since all servers must agree on it.
fn is_same_cluster(broker: &Broker, updated: &mut Settings) -> bool {
    match (broker.cluster.get(), &mut updated.cluster) {
        (None, None) => true,
        (None, Some(updated)) => updated.port == 0,
        (Some(cluster), Some(updated)) if updated.tls.is_some() == cluster.options.tls.is_some() => {
            let previous = &cluster.options;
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
            *updated == cluster.options
        }
        _ => false,
    }
}

/// Whether the WebSocket block is unchanged, apart from its certificates.
fn is_same_websocket(broker: &Broker, updated: &Settings) -> bool {
    let config = broker.config.load();
    match (&config.tls.websocket, &updated.websocket) {
        (None, None) => true,
        (Some(port), Some(updated)) if updated.tls.is_some() == port.options.tls.is_some() => {
            let mut updated = updated.clone();
            updated.tls.clone_from(&port.options.tls);
            updated == port.options
        }
        _ => false,
    }
}

/// Writes the PID file and the ports file if their configured locations have changed.
fn write_files(broker: &Broker, previous: &ActiveConfig) {
    let current = broker.config.load();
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
        && let Err(error) = ports::write_ports(broker, folder)
    {
        tracing::error!("{error}");
    }
}

/// Closes the newest connections that exceed the server's or an account's connection limit.
fn close_excess_connections(broker: &Broker) {
    let mut conns = broker.connections();
    if let Some(max) = broker.config.load().max_connections() {
        for conn in conns.drain(max.min(conns.len())..) {
            let reason = CloseReason::MaxConnectionsExceeded;
            close_with_error(&conn, &ServerError::MaximumConnections, reason);
        }
    }
    let mut counts: HashMap<*const Account, u64> = HashMap::new();
    for conn in conns
        .iter()
        .filter(|conn| conn.is_logged_in.load(Ordering::Relaxed))
    {
        let account = Arc::clone(&conn.state.lock().account);
        let Some(max) = account.limits.lock().max_connections else {
            continue;
        };
        let counts = counts.entry(Arc::as_ptr(&account)).or_default();
        *counts += 1;
        if *counts > max {
            let reason = CloseReason::MaxAccountConnectionsExceeded;
            close_with_error(conn, &ServerError::MaximumAccountConnections, reason);
        }
    }
}

/// Sends `error` to a NATS client, and closes the connection.
pub(crate) fn close_with_error(conn: &Conn, error: &ServerError, reason: CloseReason) {
    if !conn.is_mqtt() {
        let mut line = Vec::new();
        encode::err(&mut line, error);
        let _ignored = conn.outbound.queue_protocol(&line);
    }
    conn.close(reason);
}
