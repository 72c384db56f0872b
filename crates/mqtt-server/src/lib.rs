//! The MQTT side of the server: the listener, one task for each client, and the tasks of each account. They carry out
//! the rules of `natterjack-mqtt-session`, and use JetStream as any client does, by sending requests.
//!
//! ```text
//!   PUBLISH ─▶ task ─▶ Session ─▶ router ─▶ NATS subscribers, MQTT subscribers (QoS 0)
//!                         └─ QoS 1, 2 ─▶ $MQTT_msgs ─▶ consumer ─▶ inbox ─▶ Session ─▶ PUBLISH
//! ```
#![forbid(unsafe_code)]
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

mod account;
mod connection;
mod from_nats;
mod jetstream;
mod retained;
mod sweeper;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::CloseReason;
use natterjack_broker::mqtt::MqttHooks;
use natterjack_broker::preempt;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_config::Tls;
use natterjack_frontend::client::accept::{new_conn, spawn_client};
use natterjack_mqtt::message::Message;
use natterjack_net::format::seconds;
use natterjack_net::listen::{self, BindError, Listener};
use natterjack_net::socket::io::Io;
use parking_lot::Mutex;
use serde_json::{Value, json};

use account::MqttAccount;
pub use account::Stats;
pub use retained::review::review_retained;

/// Default timeout of the TLS handshake, in nanoseconds.
const TLS_TIMEOUT_NS: u64 = 2_000_000_000;

#[derive(Debug, thiserror::Error)]
#[error("Unable to listen for MQTT connections: {0}")]
pub struct ListenError(BindError);

/// The MQTT state of a running server.
#[derive(Debug)]
pub struct Mqtt {
    /// Address of the MQTT listener, if there is one.
    address: Option<SocketAddr>,
    /// The accounts that have used MQTT on this server.
    accounts: Mutex<HashMap<Arc<str>, Arc<MqttAccount>>>,
}

impl Mqtt {
    /// Returns the state of `account`, creating it on first use.
    fn account(&self, broker: &Broker, account: &Arc<Account>) -> Arc<MqttAccount> {
        let mut accounts = self.accounts.lock();
        let known = accounts
            .entry(Arc::clone(&account.name))
            .or_insert_with(|| MqttAccount::new(broker, account));
        // A reload may remove an account, and a later one add it again.
        if !Arc::ptr_eq(&known.account, account) {
            *known = MqttAccount::new(broker, account);
        }
        Arc::clone(known)
    }

    /// The groups and sessions of the accounts whose sweepers run here, as the console's rows. There are at most `max`.
    pub async fn list(&self, max: usize) -> Vec<Value> {
        let with_sweeper =
            |state: &Arc<MqttAccount>| Some((Arc::clone(&state.account.name), state.sweeper.lock().clone()?));
        let sweepers: Vec<_> = self.accounts.lock().values().filter_map(with_sweeper).collect();
        let mut rows = Vec::new();
        for (account, sweeper) in sweepers {
            for listed in sweeper.list(max - rows.len()).await {
                let mut row = json!(listed);
                row["account"] = (*account).into();
                rows.push(row);
            }
        }
        rows
    }

    /// The figures of each account that has used MQTT on this server, sorted by name.
    pub fn stats(&self) -> Vec<Stats> {
        let mut stats: Vec<Stats> = self
            .accounts
            .lock()
            .values()
            .map(|account| account.stats())
            .collect();
        stats.sort_by(|a, b| a.account.cmp(&b.account));
        stats
    }
}

impl MqttHooks for Mqtt {
    fn admit(self: Arc<Self>, broker: &Arc<Broker>, io: Io, address: SocketAddr, uses_reserved_fd: bool) {
        admit(broker, &self, io, address, uses_reserved_fd);
    }

    fn publish(
        &self,
        dispatcher: &mut Dispatcher,
        live: &Routed<'_>,
        message: &Message<'_>,
        user: Option<String>,
        reply: Option<&[u8]>,
    ) {
        let account = self.account(&dispatcher.broker, &dispatcher.account);
        from_nats::submit(&account, dispatcher, live, message, user, reply);
    }
}

/// Starts the MQTT listener, if one is configured. Any server may come to lead a session stream, so the sweepers run
/// without one too.
///
/// # Errors
/// The listener cannot bind.
pub fn start(broker: &Arc<Broker>) -> Result<Arc<Mqtt>, ListenError> {
    let config = broker.config.load_full();
    let options = &config.mqtt;
    let listener = (options.port != 0).then(|| listen::bind("MQTT", &options.host, options.port));
    let listener = listener.transpose().map_err(ListenError)?;
    let mqtt = Arc::new(Mqtt {
        address: listener.as_ref().map(|listener| listener.address),
        accounts: Mutex::default(),
    });
    if let Some(listener) = listener {
        let scheme = if options.tls.is_some() { "tls" } else { "mqtt" };
        let address = listen::join_host_port(&options.host, listener.address.port());
        tracing::info!("Listening for MQTT clients on {scheme}://{address}");
        let _already_set = broker.mqtt.set(Arc::clone(&mqtt) as Arc<dyn MqttHooks>);
        tokio::spawn(accept(Arc::clone(broker), Arc::clone(&mqtt), listener));
    }
    tokio::spawn(sweeper::supervise(Arc::clone(broker), Arc::clone(&mqtt)));
    Ok(mqtt)
}

async fn accept(broker: Arc<Broker>, mqtt: Arc<Mqtt>, listener: Listener) {
    listener
        .accept_all(|incoming| {
            let io = Io::tcp(incoming.stream);
            admit(&broker, &mqtt, io, incoming.address, incoming.uses_reserved_fd);
        })
        .await;
}

/// Serves a client at `address`, unless the connection limit is reached or the server is in lame duck mode.
fn admit(broker: &Arc<Broker>, mqtt: &Arc<Mqtt>, io: Io, address: SocketAddr, uses_reserved_fd: bool) {
    let conn = Arc::new(new_conn(broker, io, address).into_mqtt());
    natterjack_net::debug!("{} - Client connection created", conn.label());
    let is_lame_duck = broker.lame_duck.load(Ordering::Relaxed);
    if broker.on_opened(&conn) && !uses_reserved_fd && !is_lame_duck {
        let (owner, mqtt, served) = (Arc::clone(broker), Arc::clone(mqtt), Arc::clone(&conn));
        let task = async move { preempt::watched(pin!(connection::serve(owner, mqtt, served))).await };
        return spawn_client(broker, conn, task);
    }
    tracing::error!("{} - maximum connections exceeded", conn.label());
    conn.close(CloseReason::MaxConnectionsExceeded);
    conn.io.shutdown();
    broker.on_closed(&conn, CloseReason::MaxConnectionsExceeded, Vec::new());
}

/// The `mqtt` section of `/varz`. Settings at their defaults are omitted.
pub fn settings(broker: &Broker, mqtt: Option<&Mqtt>) -> Value {
    let Some(address) = mqtt.and_then(|mqtt| mqtt.address) else {
        return json!({});
    };
    let config = broker.config.load();
    let (options, default) = (&config.mqtt, natterjack_config::mqtt::Mqtt::default());
    let timeout_ns = options.tls.as_ref().map_or(TLS_TIMEOUT_NS, Tls::timeout_ns);
    let mut settings = json!({
        "host": options.host,
        "port": address.port(),
        "tls_timeout": seconds(timeout_ns),
    });
    let others = [
        (
            "no_auth_user",
            json!(options.no_auth_user),
            options.no_auth_user.is_some(),
        ),
        (
            "auth_timeout",
            seconds(options.auth_timeout_ns),
            options.auth_timeout_ns > 0,
        ),
        (
            "tls_ocsp_peer_verify",
            true.into(),
            options.tls.as_ref().is_some_and(|tls| tls.ocsp_peer.verify),
        ),
        ("js_domain", json!(options.domain), !options.domain.is_empty()),
        (
            "ack_wait",
            json!(options.ack_wait_ns),
            options.ack_wait_ns != default.ack_wait_ns,
        ),
        (
            "max_ack_pending",
            json!(options.max_ack_pending),
            options.max_ack_pending != default.max_ack_pending,
        ),
    ];
    for (key, value, _) in others.into_iter().filter(|(_, _, is_set)| *is_set) {
        settings[key] = value;
    }
    settings
}
