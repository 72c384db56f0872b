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

use crate::account::{Account, elsewhere};
use crate::configuration::settings;
use crate::conn::{CloseReason, Conn};
use crate::host::restart_jetstream;
use crate::live::{self, Live, auth_timeout_ns};
use crate::server::Server;
use crate::tls::{Clients, Loaded};
use crate::{clock, leaf, log, login, mqtt, ocsp, operator, ports, route, system};

/// Reloads the configuration from the flags and the file, and logs the outcome.
///
/// # Errors
/// The reason that was logged.
pub(crate) async fn reload(server: &Arc<Server>) -> Result<(), String> {
    let _one_at_a_time = server.reloading.lock().await;
    match apply(server).await {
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

async fn apply(server: &Arc<Server>) -> Result<String, String> {
    let flags = server.flags.get().cloned().unwrap_or_default();
    if flags.config.is_none() {
        return Err("can only reload config when a file is provided using -c or --config".into());
    }
    let mut fresh = settings(&flags, false)?;
    operator::carry_over(server, &mut fresh);
    let tls = Loaded::new(&fresh)?;
    let watches = ocsp::staple::enable(&fresh.options, &tls).await?;
    let cluster = fresh.cluster.clone();
    check_links(server, &mut fresh)?;
    let gateway_block = fresh.gateways.take();
    let leafnodes = fresh.leafnodes.take().unwrap_or_default();
    let leafs = server.leafnodes.get();
    let hubs = leafs.map_or_else(|| Ok(Hubs::default()), |leafs| leafs.changes(&leafnodes))?;
    let (links, trust, remarks) = (fresh.links, fresh.trust, fresh.remarks);
    let (logins, presentation) = (fresh.logins, fresh.presentation);
    let resolver = fresh.operators.resolver;
    let (mqtt, fresh) = (fresh.mqtt, fresh.options);
    let before = server.live.load_full();
    let mut lines = changes(&before.options, &fresh).map_err(|e| e.to_string())?;
    operator::check_reload(server, trust.as_deref(), resolver.as_ref())?;
    lines.extend(before.mqtt.changes(&mqtt).map_err(|e| e.to_string())?);
    lines.extend(encryption(&before, &fresh, &tls.clients)?);
    lines.extend(before.logins.changes(&logins));
    lines.extend(before.presentation.changes(&presentation));
    configure_log(fresh.logging.clone(), presentation.clone()).await?;
    let digest = fresh.config_digest.clone();
    prepare_tls(server, &tls);
    ocsp::staple::watch(server, watches);
    server.remote_tls.clear();
    if let Some(cluster) = server.cluster.get() {
        route::reload_tls(server, cluster, tls.routes);
    }
    if let Some((gateways, block)) = server.gateways.get().zip(gateway_block) {
        gateways.tls.store(Arc::new(tls.gateways));
        *gateways.writes.lock() = block.writes;
    }
    let reloaded = server.cluster.get().zip(cluster);
    if let Some(leafs) = server.leafnodes.get() {
        leafs.tls.store(tls.leafnodes.map(Arc::new));
    }
    let live = Live::new(fresh)
        .with_tls(Arc::new(tls.clients))
        .with_logins(Arc::new(logins))
        .with_presentation(presentation)
        .with_trust(trust)
        .with_mqtt(mqtt)
        .with_leafnodes(Arc::new(leafnodes.clone()));
    live.check_logins();
    let switched = before.options.jetstream.enabled != live.options.jetstream.enabled;
    put_in_force(server, live, &links);
    if let Some((cluster, fresh)) = reloaded {
        route::reload(server, cluster, &fresh);
    }
    leaf::follow(server, leafnodes, &hubs);
    lines.extend(hubs.lines);
    remarks.iter().for_each(|line| tracing::warn!("{line}"));
    server.configured.store(Arc::new(clock::wall()));
    write_files(server, &before);
    for line in lines {
        tracing::info!("{line}");
    }
    if switched {
        restart_jetstream(server).await;
    }
    tell_everybody(server);
    mqtt::review_retained(server, &before);
    Ok(digest)
}

/// Opens the log's new destination, which may block.
async fn configure_log(logging: Logging, presentation: Presentation) -> Result<(), String> {
    let configured = tokio::task::spawn_blocking(move || log::configure(&logging, &presentation));
    configured.await.map_err(|e| e.to_string())?
}

/// Logs the warnings of `tls`, installs its OCSP verifiers, and applies the resolver's TLS block. Must be called before
/// listeners use `tls`.
pub(crate) fn prepare_tls(server: &Arc<Server>, tls: &Loaded) {
    tls.warn();
    ocsp::peer::protect_all(server, tls);
    server.resolver_tls.store(tls.resolver.clone());
}

/// Rejects changes to the cluster, WebSocket and gateway blocks that need a restart.
fn check_links(server: &Server, fresh: &mut Settings) -> Result<(), String> {
    if !is_same_cluster(server, fresh) {
        return Err("config reload not supported for cluster: a restart is required".into());
    }
    if !is_same_websocket(server, fresh) {
        return Err("config reload not supported for websocket: a restart is required".into());
    }
    let before = server.gateways.get().map(|gateways| &gateways.options);
    Gateways::check_reload(before, fresh.gateways.as_ref()).map_err(|e| e.to_string())
}

/// Makes `updated` the active configuration, and applies its accounts, exports and imports. [`revalidate_connections`]
/// then applies it to open connections.
pub(crate) fn put_in_force(server: &Arc<Server>, fresh: Live, links: &Links) {
    let before = server.live.load_full();
    let configured = fresh.options.accounts.iter();
    let configured: Vec<_> = configured
        .map(|account| introduce(server, &account.name))
        .collect();
    live::update(&server.accounts, &fresh.options);
    live::limit_leaf_nodes(&server.accounts, &fresh);
    elsewhere::follow(server);
    let is_new = |account: &Arc<Account>| account.is_placeholder.swap(false, Ordering::AcqRel);
    let came: Vec<_> = configured.into_iter().filter(is_new).collect();
    if let Some(trust) = &fresh.trust {
        server.accounts.name_by(trust);
    }
    let switched = before.options.jetstream.enabled != fresh.options.jetstream.enabled;
    server.live.store(Arc::new(fresh));
    server.accounts.link(links);
    if let Some(jetstream) = server.jetstream().filter(|_| !switched) {
        came.into_iter().for_each(|account| jetstream.adopt(account));
        jetstream.reconfigure();
    }
    server.accounts_changed.notify_waiters();
}

/// Returns the account `name`. If it is new, creates a placeholder and registers it with routes and gateways; it stays
/// a placeholder until the active configuration names it.
pub(crate) fn introduce(server: &Server, name: &str) -> Arc<Account> {
    let _one_at_a_time = server.accounts.adding.lock();
    if let Some(known) = server.accounts.get(name) {
        return known;
    }
    let account = Account::new(name, !server.options.no_sublist_cache);
    account.is_placeholder.store(true, Ordering::Release);
    let account = server.accounts.add(account);
    if let Some(cluster) = server.cluster.get() {
        cluster.adopt(server, &account);
    }
    if let Some(gateways) = server.gateways.get() {
        gateways.adopt(server, &account);
    }
    system::serve(server, &account);
    account
}

/// Closes the clients above a limit, and revalidates all other connections.
pub(crate) fn tell_everybody(server: &Server) {
    send_surplus_away(server);
    login::revalidate::all(server);
}

/// Log lines for the TLS changes, which may also change the authentication timeout.
fn encryption(before: &Live, options: &Options, tls: &Clients) -> Result<Vec<String>, String> {
    let changes = before.tls.encryption.changes(&tls.encryption);
    let mut lines = changes.map_err(|e| e.to_string())?;
    let timeout = auth_timeout_ns(options, tls);
    let is_configured = options.authorization.timeout_ns != before.options.authorization.timeout_ns;
    if timeout != before.auth_timeout_ns() && !is_configured {
        let seconds = Duration::from_nanos(timeout).as_secs_f64();
        lines.insert(0, format!("Reloaded: authorization timeout = {seconds}"));
    }
    Ok(lines)
}

/// Whether the cluster block is unchanged, apart from what [`route::reload`] applies. Certificates may change, and
/// apply to new routes. TLS cannot be turned on or off, since all servers must agree on it.
fn is_same_cluster(server: &Server, fresh: &mut Settings) -> bool {
    match (server.cluster.get(), &mut fresh.cluster) {
        (None, None) => true,
        (None, Some(fresh)) => fresh.port == 0,
        (Some(cluster), Some(fresh)) if fresh.tls.is_some() == cluster.options.tls.is_some() => {
            let before = &cluster.options;
            fresh.tls.clone_from(&before.tls);
            fresh.routes.clone_from(&before.routes);
            fresh.compression.clone_from(&before.compression);
            fresh.pool_size = before.pool_size;
            fresh.accounts.clone_from(&before.accounts);
            fresh.advertise.clone_from(&before.advertise);
            fresh.no_advertise = before.no_advertise;
            fresh.connect_retries = before.connect_retries;
            fresh.connect_backoff = before.connect_backoff;
            fresh.auth_timeout_ns = before.auth_timeout_ns;
            (fresh.write_deadline_ns, fresh.write_retry) = (before.write_deadline_ns, before.write_retry);
            fresh.rtt_thresholds = before.rtt_thresholds;
            (fresh.ping_interval_ns, fresh.ping_max) = (before.ping_interval_ns, before.ping_max);
            fresh.user.clone_from(&before.user);
            fresh.password.clone_from(&before.password);
            (fresh.import, fresh.export) = (before.import.clone(), before.export.clone());
            *fresh == cluster.options
        }
        _ => false,
    }
}

/// Whether the WebSocket block is unchanged, apart from its certificates.
fn is_same_websocket(server: &Server, fresh: &Settings) -> bool {
    let live = server.live.load();
    match (&live.tls.websocket, &fresh.websocket) {
        (None, None) => true,
        (Some(port), Some(fresh)) if fresh.tls.is_some() == port.options.tls.is_some() => {
            let mut fresh = fresh.clone();
            fresh.tls.clone_from(&port.options.tls);
            fresh == port.options
        }
        _ => false,
    }
}

/// Writes the PID file and the ports file if their configured locations have changed.
fn write_files(server: &Server, before: &Live) {
    let now = server.live.load();
    let (old, new) = (&before.options, &now.options);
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

/// Closes the newest connections that exceed the server's or an account's connection limit.
fn send_surplus_away(server: &Server) {
    let mut conns = server.connections();
    if let Some(most) = server.live.load().max_connections() {
        for conn in conns.drain(most.min(conns.len())..) {
            let reason = CloseReason::MaxConnectionsExceeded;
            send_away(&conn, &ServerError::MaximumConnections, reason);
        }
    }
    let mut held: HashMap<*const Account, u64> = HashMap::new();
    for conn in conns.iter().filter(|conn| conn.joined.load(Ordering::Relaxed)) {
        let account = Arc::clone(&conn.facts.lock().account);
        let Some(most) = account.limits.lock().max_connections else {
            continue;
        };
        let held = held.entry(Arc::as_ptr(&account)).or_default();
        *held += 1;
        if *held > most {
            let reason = CloseReason::MaxAccountConnectionsExceeded;
            send_away(conn, &ServerError::MaximumAccountConnections, reason);
        }
    }
}

/// Sends `error` to a NATS client, and closes the connection.
pub(crate) fn send_away(conn: &Conn, error: &ServerError, reason: CloseReason) {
    if !conn.is_mqtt() {
        let mut said = Vec::new();
        encode::err(&mut said, error);
        let _gone_already = conn.outbound.queue_protocol(&said);
    }
    conn.close(reason);
}
