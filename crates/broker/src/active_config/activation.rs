//! Applies a new configuration to accounts and open connections, after a reload or a changed account JWT.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_proto::{ServerError, encode};

use crate::account::{Account, remote_connections};
use crate::active_config::{self, ActiveConfig};
use crate::broker::Broker;
use crate::conn::{CloseReason, Conn};
use crate::{login, system};

/// Makes `updated` the active configuration, and applies its accounts, exports and imports. [`revalidate_connections`]
/// then applies it to open connections.
pub fn activate(broker: &Arc<Broker>, updated: ActiveConfig) {
    let previous = broker.config.load_full();
    let configured = updated.options.accounts.iter();
    let configured: Vec<_> = configured
        .map(|account| ensure_account(broker, &account.name))
        .collect();
    active_config::update_accounts(&broker.accounts, &updated.options);
    remote_connections::subscribe_to_reports(broker);
    let is_new = |account: &Arc<Account>| account.is_placeholder.swap(false, Ordering::AcqRel);
    let added: Vec<_> = configured.into_iter().filter(is_new).collect();
    if let Some(trust) = &updated.trust {
        broker.accounts.set_tags_from_jwts(trust);
    }
    let jetstream_toggled = previous.options.jetstream.enabled != updated.options.jetstream.enabled;
    let updated = Arc::new(updated);
    broker.config.store(Arc::clone(&updated));
    broker.accounts.apply_imports(&updated.links);
    if let Some(jetstream) = broker.jetstream().filter(|_| !jetstream_toggled) {
        jetstream.on_config_changed(added);
    }
    broker.operator.accounts_changed.notify_waiters();
}

/// Returns the account `name`. If it is new, creates a placeholder and registers it with routes and gateways; it stays
/// a placeholder until the active configuration names it.
pub fn ensure_account(broker: &Broker, name: &str) -> Arc<Account> {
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
pub fn revalidate_connections(broker: &Broker) {
    close_excess_connections(broker);
    login::revalidate::all(broker);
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
pub fn close_with_error(conn: &Conn, error: &ServerError, reason: CloseReason) {
    if !conn.is_mqtt() {
        let mut line = Vec::new();
        encode::err(&mut line, error);
        let _ignored = conn.outbound.queue_protocol(&line);
    }
    conn.close(reason);
}
