//! The task of one MQTT client: reads packets, handles them in order, and sends the client its messages.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Buf as _, BytesMut};
use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::mqtt::trace;
use natterjack_mqtt::{Packet, PacketError, Parser, Refused, Step, encode, packet};
use natterjack_net::clock;
use natterjack_net::socket::write::{Backlog, Flushed};
use natterjack_net::timer::Timer;
use tokio::io::{Interest, Ready};

use super::inbox::{Inbox, Items, OwnedMessage};
use super::qos2_cache::Qos2Message;
use super::session::Session;
use super::streams::api::ApiError;
use super::{Mqtt, MqttClients};
use crate::client::handshake::{starts_tls, upgrade_to_tls};
use crate::mqtt::login::MqttLogin;

/// Buffer space reserved for a read, in bytes.
const READ_BYTES: usize = 16 * 1024;
/// Buffer space for a client whose reads fill [`READ_BYTES`].
const READ_BYTES_MAX: usize = 64 * 1024;
/// Buffer space before the client is authenticated.
const PRE_AUTH_READ_BYTES: usize = 128;
/// Most consecutive reads before yielding to other tasks.
const READS_MAX: usize = 16;
/// Most pending stores per client. At the limit, nothing more is read from its socket.
const PENDING_STORES_MAX: usize = 2_048;

/// What to do once a message is stored.
#[derive(Debug)]
pub(super) enum AfterStore {
    /// Send an acknowledgement with this packet type and identifier.
    SendAck(u8, u16),
    /// Send PUBREC for a QoS 2 message, and cache the copy of it, if there was room for one.
    SendPubRec(u16, Option<Box<Qos2Message>>),
    /// Delete the released QoS 2 message at this sequence, which the other streams now have, then send PUBCOMP.
    DeleteReleased(u16, u64),
    /// The PUBREL is stored: acknowledge its message to the consumer, on this subject.
    AckDelivery(Box<[u8]>),
    /// Nothing: the caller is waiting for the result.
    Nothing,
}

/// A message whose stream writes are not all acknowledged yet.
#[derive(Debug)]
pub(super) struct PendingStore {
    /// Ids of the requests that have no response yet.
    pub(super) requests: Vec<u64>,
    pub(super) error: Option<ApiError>,
    /// Stream sequence in the last response.
    pub(super) sequence: u64,
    /// When the store times out, in monotonic nanoseconds.
    pub(super) deadline: u64,
    pub(super) then: AfterStore,
}

/// The state of an MQTT client connection.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) broker: Arc<Broker>,
    pub(super) mqtt: Arc<Mqtt>,
    pub(super) conn: Arc<Conn>,
    pub(super) login: MqttLogin,
    pub(super) clients: Option<Arc<MqttClients>>,
    /// Hash of the server's name.
    pub(super) origin: String,
    pub(super) session: Option<Session>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) inbox_batch: Items,
    /// Consumer deliveries that have not been sent to the client yet.
    pub(super) deliveries: VecDeque<(u32, OwnedMessage)>,
    /// The client's messages that are being stored, in publish order, which is also the order of their
    /// acknowledgements.
    pub(super) pending_stores: VecDeque<PendingStore>,
    /// Number of requests sent, which is the id of the latest.
    pub(super) last_request_id: u64,
    /// Id of the request that the task is waiting for, and its response.
    pub(super) awaited_request: Option<u64>,
    pub(super) response: Option<OwnedMessage>,
    input: BytesMut,
    /// Reused buffer for the headers and payload of the next message.
    pub(super) body: Vec<u8>,
    /// Time of the client's last packet, monotonic nanoseconds.
    last_received_ns: u64,
    /// The keep-alive timeout, in nanoseconds; 0 disables it.
    pub(super) keep_alive_timeout_ns: u64,
}

/// What woke a client's task.
enum Event {
    Socket(std::io::Result<Ready>),
    Inbox,
    Woken,
}

/// Serves one client until its connection closes.
pub(super) async fn serve(broker: Arc<Broker>, mqtt: Arc<Mqtt>, conn: Arc<Conn>) {
    let mut client = Client::new(&broker, mqtt, &conn);
    Box::pin(tls_handshake(
        Arc::clone(client.login.config()),
        Arc::clone(&conn),
    ))
    .await;
    client.run().await;
    Box::pin(client.finish()).await;
}

impl Client {
    fn new(broker: &Arc<Broker>, mqtt: Arc<Mqtt>, conn: &Arc<Conn>) -> Self {
        Self {
            broker: Arc::clone(broker),
            conn: Arc::clone(conn),
            login: MqttLogin::new(broker, conn),
            clients: None,
            origin: mqtt.hash.clone(),
            mqtt,
            session: None,
            inbox: Arc::new(Inbox::new(usize::MAX)),
            inbox_batch: Items::default(),
            deliveries: VecDeque::new(),
            pending_stores: VecDeque::new(),
            last_request_id: 0,
            awaited_request: None,
            response: None,
            input: BytesMut::new(),
            body: Vec::new(),
            last_received_ns: clock::mono(),
            keep_alive_timeout_ns: 0,
        }
    }

    async fn run(&mut self) {
        let conn = Arc::clone(&self.conn);
        let mut timer = Timer::default();
        while !conn.is_closed() {
            let can_read = self.pending_stores.len() < PENDING_STORES_MAX;
            let event = timer
                .timeout(self.deadline(), pin!(next_event(&conn, &self.inbox, can_read)))
                .await;
            // Done first, so that no packet sent after a reload is handled with the old permissions.
            if self.login.refresh().await {
                self.detach_revoked_consumers();
            }
            match event {
                Some(Event::Socket(Ok(ready))) => self.on_ready(ready).await,
                Some(Event::Socket(Err(_))) => conn.close(CloseReason::ReadError),
                Some(Event::Inbox) => self.drain_inbox(),
                Some(Event::Woken) | None => {}
            }
            self.after_event().await;
            if conn.is_evicted.load(Ordering::Acquire) && !conn.is_closed() {
                Box::pin(self.on_ready(Ready::READABLE)).await;
                conn.close(CloseReason::DuplicateClientId);
            }
        }
        let has_write_failed = conn.state.lock().reason == Some(CloseReason::WriteError);
        if has_write_failed && self.session.is_some() {
            Box::pin(self.drain()).await;
        }
    }

    /// Handles the publishes and the DISCONNECT that arrived before a write failed. A client that closes without waiting
    /// for answers resets its connection, and the socket still holds its last packets.
    async fn drain(&mut self) {
        let mut input = std::mem::take(&mut self.input);
        let parser = Parser {
            max_payload: self.login.max_payload(),
        };
        while self.pending_stores.len() < PENDING_STORES_MAX {
            match parser.parse(&input) {
                Ok(Step::Packet { packet, len }) => {
                    match packet {
                        Packet::Publish(_) => self.on_packet(packet).await,
                        Packet::Disconnect => return self.on_packet(packet).await,
                        _ => {}
                    }
                    input.advance(len);
                }
                Ok(Step::Incomplete { .. }) => {
                    self.login.flush().await;
                    input.reserve(READ_BYTES);
                    if !matches!(self.conn.io.try_read_buf(&mut input), Ok(1..)) {
                        return;
                    }
                }
                Err(_) => return,
            }
        }
    }

    /// Runs after each event: completes pending stores, sends deliveries, flushes, and checks timers.
    async fn after_event(&mut self) {
        self.complete_stores();
        self.send_messages();
        self.login.flush().await;
        self.check_timers();
    }

    fn deadline(&self) -> u64 {
        let mut deadline = self.login.deadline();
        if self.keep_alive_timeout_ns > 0 {
            deadline = deadline.min(self.last_received_ns.saturating_add(self.keep_alive_timeout_ns));
        }
        if let Some(store) = self.pending_stores.front() {
            deadline = deadline.min(store.deadline);
        }
        deadline
    }

    fn check_timers(&mut self) {
        self.login.on_timer();
        let idle_ns = clock::mono().saturating_sub(self.last_received_ns);
        if self.keep_alive_timeout_ns > 0 && idle_ns >= self.keep_alive_timeout_ns {
            // nats-server enforces keep-alive with a read deadline, and reports a read error.
            self.conn.close(CloseReason::ReadError);
        }
    }

    async fn on_ready(&mut self, ready: Ready) {
        let conn = Arc::clone(&self.conn);
        if ready.is_writable()
            && conn.outbound.blocked_since().is_some()
            && conn.outbound.resume(&conn.io) == Flushed::Failed
        {
            conn.close(CloseReason::WriteError);
        }
        if !(ready.is_readable() || ready.is_read_closed()) {
            return;
        }
        let mut space = 0;
        for _ in 0..READS_MAX {
            let min_space = if self.session.is_none() {
                PRE_AUTH_READ_BYTES
            } else {
                READ_BYTES
            };
            self.input.reserve(space.max(min_space));
            match conn.io.try_read_buf(&mut self.input) {
                Ok(0) => return conn.close(CloseReason::ClientClosed),
                Ok(read) => {
                    if read >= READ_BYTES {
                        space = READ_BYTES_MAX;
                    }
                    self.last_received_ns = clock::mono();
                    self.on_input().await;
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(_) => return conn.close(CloseReason::ReadError),
            }
            if conn.is_closed() || self.pending_stores.len() >= PENDING_STORES_MAX {
                break;
            }
        }
        if self.input.is_empty() {
            // An idle client holds no read buffer.
            self.input = BytesMut::new();
        }
        tokio::task::yield_now().await;
    }

    /// Handles all complete packets in the input buffer.
    async fn on_input(&mut self) {
        let mut input = std::mem::take(&mut self.input);
        while !input.is_empty() && !self.conn.is_closed() {
            let step = self.check_first(&input).and_then(|parser| parser.parse(&input));
            let step = step.and_then(|step| self.check_connect_size(step));
            let len = match step {
                Ok(Step::Packet { packet, len }) => {
                    self.on_packet(packet).await;
                    len
                }
                Ok(Step::Incomplete { needed }) => {
                    let missing = needed.unwrap_or(0).saturating_sub(input.len());
                    input.reserve(missing);
                    break;
                }
                Err(refused) => {
                    self.refuse(&refused);
                    break;
                }
            };
            input.advance(len);
        }
        self.input = input;
    }

    /// Checks that a client starts with CONNECT, and returns a parser whose size limit is lower before authentication.
    fn check_first<'a>(&self, input: &[u8]) -> Result<Parser, Refused<'a>> {
        let mut max_payload = self.login.max_payload();
        if self.session.is_none() {
            packet::check_first(input)?;
            max_payload = max_payload.min(self.login.config().options.limits.pre_auth_bytes_max);
        }
        Ok(Parser { max_payload })
    }

    /// Refuses a CONNECT that is larger than `max_payload` as soon as its length is known.
    fn check_connect_size<'a>(&self, step: Step<'a>) -> Result<Step<'a>, Refused<'a>> {
        if self.session.is_none()
            && let Step::Packet { len: size, .. } | Step::Incomplete { needed: Some(size) } = step
            && size > self.login.max_payload()
        {
            let max = self.login.max_payload();
            return Err(PacketError::TooLarge { size, max }.into());
        }
        Ok(step)
    }

    /// Closes the connection after an invalid packet.
    pub(super) fn refuse(&mut self, refused: &Refused<'_>) {
        let conn = Arc::clone(&self.conn);
        if let Some(id) = refused.id {
            conn.set_log_identity(format!(" - {}", natterjack_proto::quote::quote(id)));
        }
        if let Some(code) = refused.error.return_code().filter(|_| self.session.is_none()) {
            self.refuse_connect(code);
        }
        tracing::error!("{} - {}", conn.label(), refused.error);
        conn.close(match refused.error {
            PacketError::TooLarge { .. } => CloseReason::MaxPayloadExceeded,
            _ => CloseReason::ProtocolViolation,
        });
    }

    /// Sends a CONNACK that rejects the connection with `code`.
    pub(super) fn refuse_connect(&mut self, code: u8) {
        let mut out = Vec::new();
        encode::connack(&mut out, false, code);
        trace::connack(&self.conn, false, code);
        self.login.send(&out);
    }

    async fn on_packet(&mut self, packet: Packet<'_>) {
        match packet {
            // Futures of rare packets are boxed, or they would enlarge every client's task.
            Packet::Connect(connect) if self.session.is_none() => Box::pin(self.on_connect(&connect)).await,
            Packet::Connect(_) => self.refuse(&PacketError::SecondConnect.into()),
            Packet::Publish(publish) => self.on_publish(&publish),
            Packet::PubAck(id) => {
                trace::received(&self.conn, || format!("PUBACK pi={id}"));
                self.on_puback(id);
            }
            Packet::PubRec(id) => {
                trace::received(&self.conn, || format!("PUBREC pi={id}"));
                self.on_pubrec(id);
            }
            Packet::PubRel(id) => {
                trace::received(&self.conn, || format!("PUBREL pi={id}"));
                Box::pin(self.on_pubrel(id)).await;
            }
            Packet::PubComp(id) => {
                trace::received(&self.conn, || format!("PUBCOMP pi={id}"));
                self.on_pubcomp(id);
            }
            Packet::Subscribe { id, filters } => Box::pin(self.on_subscribe(id, &filters)).await,
            Packet::Unsubscribe { id, filters } => Box::pin(self.on_unsubscribe(id, &filters)).await,
            Packet::Ping => {
                trace::received(&self.conn, || "PINGREQ".into());
                trace::sent(&self.conn, || "PINGRESP".into());
                self.login.send(encode::PONG);
            }
            Packet::Disconnect => {
                trace::received(&self.conn, || "DISCONNECT".into());
                if let Some(session) = &mut self.session {
                    session.will = None;
                }
                self.conn.close(CloseReason::ClientClosed);
            }
        }
    }

    /// Whether the client has an outbound backlog, so that its deliveries should stay queued.
    pub(super) fn is_slow(&self) -> bool {
        self.conn.outbound.backlog() != Backlog::Small
    }
}

/// Runs the TLS handshake, if configured. A WebSocket connection has already had its own.
async fn tls_handshake(config: Arc<ActiveConfig>, conn: Arc<Conn>) {
    if conn.io.websocket().is_some() {
        return;
    }
    if let (Some(endpoint), Some(stream)) = (&config.tls.mqtt, conn.io.socket()) {
        if config.tls.encryption.allow_non_tls && !starts_tls(&stream, b"", endpoint).await {
            return;
        }
        upgrade_to_tls(&conn, endpoint, &stream, b"", true).await;
    }
}

/// Waits for the next event. The socket is polled for input only if `can_read`.
async fn next_event(conn: &Conn, inbox: &Inbox, can_read: bool) -> Event {
    let is_blocked = conn.outbound.blocked_since().is_some();
    let interest = match (can_read, is_blocked) {
        (true, true) => Some(Interest::READABLE | Interest::WRITABLE),
        (true, false) => Some(Interest::READABLE),
        (false, true) => Some(Interest::WRITABLE),
        (false, false) => None,
    };
    let socket = async {
        match interest {
            Some(interest) => conn.io.ready(interest).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        ready = socket => Event::Socket(ready),
        () = inbox.wait_for_items() => Event::Inbox,
        () = conn.outbound.wake.notified() => Event::Woken,
    }
}
