//! MQTT 3.1.1 clients. The codec and protocol rules are in `natterjack_mqtt`; this module has the tasks and the
//! JetStream streams. Each client has one task, which owns its session. Consumer deliveries and JetStream responses
//! reach the task through its inbox; QoS 0 messages bypass it and go straight to the socket.
//!
//! ```text
//!   PUBLISH ─▶ Client ─▶ MqttLogin::publish ─▶ Dispatcher::route ─▶ Target::Client, Target::Mqtt (QoS 0)
//!                 └─ QoS 1, 2 ─▶ stream $MQTT_msgs ─▶ a consumer of each subscription ─▶ Inbox ─▶ Client ─▶ PUBLISH
//! ```

mod client;
mod clients;
mod connect;
mod disconnect;
mod error;
mod inbox;
mod login;
mod outgoing;
mod owner;
mod publish;
mod qos2_cache;
mod retained;
mod session;
mod streams;
mod subscribe;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::mqtt::trace;
use natterjack_broker::preempt;
use natterjack_config::Tls;
use natterjack_mqtt::encode;
use natterjack_net::format::seconds;
use natterjack_net::listen::{self, Incoming, Listener};
use natterjack_net::socket::io::Io;
use natterjack_net::spawn::spawn_isolated;
use natterjack_subject::names::name_hash;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::ListenError;
use clients::MqttClients;
pub use retained::review::review_retained;

/// Length of the hashes of client ids and server names.
const HASH_LEN: usize = 8;
/// Default timeout of the TLS handshake, in nanoseconds.
const TLS_TIMEOUT_NS: u64 = 2_000_000_000;

/// The MQTT state of a running server.
#[derive(Debug)]
pub struct Mqtt {
    /// Address of the MQTT listener.
    pub(crate) address: SocketAddr,
    /// Hash of the server's name, which marks the origin of records and requests.
    hash: String,
    /// The state of each account that has had MQTT clients.
    accounts: Mutex<HashMap<Arc<str>, Arc<MqttClients>>>,
}

impl Mqtt {
    /// Returns the state of `account`, creating it on first use. `prefix` is that of its session subjects.
    fn clients(&self, account: &Arc<Account>, prefix: &str) -> Arc<MqttClients> {
        let mut accounts = self.accounts.lock();
        let clients = accounts.entry(Arc::clone(&account.name)).or_insert_with(|| {
            let clients = Arc::new(MqttClients::default());
            clients::subscribe(&clients, account, &self.hash, prefix);
            clients
        });
        Arc::clone(clients)
    }
}

/// Starts the MQTT listener, if one is configured.
///
/// # Errors
/// The listener cannot bind.
pub fn start(broker: &Arc<Broker>) -> Result<Option<Arc<Mqtt>>, ListenError> {
    let config = broker.config.load_full();
    let options = &config.mqtt;
    if options.port == 0 {
        return Ok(None);
    }
    let (host, port) = (&options.host, options.port);
    let listener = listen::bind("MQTT", host, port).map_err(ListenError::Mqtt)?;
    let scheme = if options.tls.is_some() { "tls" } else { "mqtt" };
    let address = listen::join_host_port(host, listener.address.port());
    tracing::info!("Listening for MQTT clients on {scheme}://{address}");
    let mqtt = Arc::new(Mqtt {
        address: listener.address,
        hash: name_hash(&broker.name, HASH_LEN),
        accounts: Mutex::default(),
    });
    tokio::spawn(accept(Arc::clone(broker), Arc::clone(&mqtt), listener));
    Ok(Some(mqtt))
}

async fn accept(broker: Arc<Broker>, mqtt: Arc<Mqtt>, mut listener: Listener) {
    loop {
        let Incoming {
            stream,
            address,
            uses_reserved_fd,
        } = listener.next().await;
        let _unsupported = stream.set_nodelay(true);
        admit(&broker, &mqtt, Io::tcp(stream), address, uses_reserved_fd);
        if uses_reserved_fd {
            listener.back_off_for_reserved_fd().await;
        }
    }
}

/// Serves a client at `address`, unless the connection limit is reached or the server is in lame duck mode.
pub(crate) fn admit(
    broker: &Arc<Broker>,
    mqtt: &Arc<Mqtt>,
    io: Io,
    address: SocketAddr,
    uses_reserved_fd: bool,
) {
    let limits = &broker.options.limits;
    let conn = Conn::new(
        broker.next_conn_id(),
        io,
        address,
        broker.global_account(),
        limits.max_pending_bytes,
        limits.write_retry,
    );
    let conn = Arc::new(conn.into_mqtt());
    natterjack_net::debug!("{} - Client connection created", conn.label());
    let is_lame_duck = broker.lame_duck.load(Ordering::Relaxed);
    if broker.on_opened(&conn) && !uses_reserved_fd && !is_lame_duck {
        let (owner, failed_conn) = (Arc::clone(broker), Arc::clone(&conn));
        let (broker, mqtt) = (Arc::clone(broker), Arc::clone(mqtt));
        spawn_isolated(
            async move { preempt::watched(pin!(client::serve(broker, mqtt, conn))).await },
            move || {
                failed_conn.clean_up_after_panic();
                owner.on_closed(&failed_conn, CloseReason::ProtocolViolation, Vec::new());
            },
        );
        return;
    }
    tracing::error!("{} - maximum connections exceeded", conn.label());
    conn.close(CloseReason::MaxConnectionsExceeded);
    conn.io.shutdown();
    broker.on_closed(&conn, CloseReason::MaxConnectionsExceeded, Vec::new());
}

/// The `mqtt` section of `/varz`. Settings at their defaults are omitted.
pub fn settings(broker: &Broker, mqtt: Option<&Mqtt>) -> Value {
    let Some(mqtt) = mqtt else {
        return json!({});
    };
    let config = broker.config.load();
    let (options, default) = (&config.mqtt, natterjack_config::mqtt::Mqtt::default());
    let timeout_ns = options.tls.as_ref().map_or(TLS_TIMEOUT_NS, Tls::timeout_ns);
    let mut settings = json!({
        "host": options.host,
        "port": mqtt.address.port(),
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

/// The CONNACK for a failed authentication.
pub(crate) fn not_authorized_connack(conn: &Conn) -> Vec<u8> {
    let mut out = Vec::new();
    encode::connack(&mut out, false, encode::NOT_AUTHORIZED);
    trace::connack(conn, false, encode::NOT_AUTHORIZED);
    out
}
