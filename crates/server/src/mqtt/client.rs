//! The task of one client: reads packets, acts on them in their order, and sends its messages.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use natterjack_mqtt::{Packet, PacketError, Parser, Refused, Step, encode, packet};
use tokio::io::{Interest, Ready};
use tokio::time::timeout;

use super::api::Failure;
use super::inbox::{Inbox, KeptMessage, Pile};
use super::received::Received;
use super::session::Session;
use super::{Hub, trace};
use crate::clock;
use crate::conn::greeting::{begins_handshake, secure};
use crate::conn::guest::Guest;
use crate::conn::write::{Backlog, Flushed};
use crate::conn::{CloseReason, Conn};
use crate::live::Live;
use crate::server::Server;

/// Room made for a read, bytes.
const READ_BYTES: usize = 16 * 1024;
/// The same for a client that fills it, bytes.
const READ_BYTES_MAX: usize = 64 * 1024;
/// The same before the client has logged in.
const EARLY_READ_BYTES: usize = 128;
/// Reads in a row before other tasks get a turn.
const READS_MAX: usize = 16;
/// Messages whose storage may be awaited at a time; beyond it nothing more is read from the client.
const STORES_MAX: usize = 2_048;

/// Next step once a message is stored.
#[derive(Debug)]
pub(super) enum Then {
    /// The client gets this kind of packet.
    Answer(u8, u16),
    /// The client gets a PUBREC for its message with QoS 2, and the message waits here too if there is room.
    Receive(u16, Option<Box<Received>>),
    /// The released message of this sequence, which others have now, is deleted; then the client gets a PUBCOMP.
    Forget(u16, u64),
    /// The message that the release is for is acknowledged.
    Acknowledge(Box<[u8]>),
    /// Nothing: a task waits for it.
    Nothing,
}

/// A message on its way into streams.
#[derive(Debug)]
pub(super) struct Store {
    /// Requests without an answer.
    pub(super) requests: Vec<u64>,
    pub(super) failure: Option<Failure>,
    /// Sequence in the last answer.
    pub(super) sequence: u64,
    /// Time at which it is given up, monotonic nanoseconds.
    pub(super) until: u64,
    pub(super) then: Then,
}

/// A client and its state.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) server: Arc<Server>,
    pub(super) conn: Arc<Conn>,
    pub(super) guest: Guest,
    pub(super) hub: Option<Arc<Hub>>,
    /// Hash of the server's name.
    pub(super) origin: String,
    pub(super) session: Option<Session>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) mail: Pile,
    /// Messages of consumers that the client has not been sent.
    pub(super) messages: VecDeque<(u32, KeptMessage)>,
    /// Messages of the client that are being stored, in its order: so they are answered.
    pub(super) stores: VecDeque<Store>,
    /// Requests so far.
    pub(super) requests: u64,
    /// The request whose answer is waited for, and the answer.
    pub(super) awaited: Option<u64>,
    pub(super) answer: Option<KeptMessage>,
    input: BytesMut,
    /// Room for headers and payload of the next message.
    pub(super) body: Vec<u8>,
    /// Time of the client's last packet, monotonic nanoseconds.
    heard: u64,
    /// How long it may be silent, nanoseconds; 0 for ever.
    pub(super) silence_max: u64,
}

/// Something that a client's task wakes for.
enum Event {
    Socket(std::io::Result<Ready>),
    Mail,
    Woken,
}

/// Serves one client until it ends.
pub(super) async fn serve(server: Arc<Server>, conn: Arc<Conn>) {
    let mut client = Client::new(&server, &conn);
    Box::pin(encrypt(Arc::clone(client.guest.live()), Arc::clone(&conn))).await;
    client.run().await;
    Box::pin(client.finish()).await;
}

impl Client {
    fn new(server: &Arc<Server>, conn: &Arc<Conn>) -> Self {
        let mqtt = server.mqtt.get();
        Self {
            server: Arc::clone(server),
            conn: Arc::clone(conn),
            guest: Guest::new(server, conn),
            hub: None,
            origin: mqtt.map(|mqtt| mqtt.hash.clone()).unwrap_or_default(),
            session: None,
            inbox: Arc::new(Inbox::new(usize::MAX)),
            mail: Pile::default(),
            messages: VecDeque::new(),
            stores: VecDeque::new(),
            requests: 0,
            awaited: None,
            answer: None,
            input: BytesMut::new(),
            body: Vec::new(),
            heard: clock::mono(),
            silence_max: 0,
        }
    }

    async fn run(&mut self) {
        let conn = Arc::clone(&self.conn);
        while !conn.is_closed() {
            let wait = Duration::from_nanos(self.deadline().saturating_sub(clock::mono()));
            let reads = self.stores.len() < STORES_MAX;
            let event = timeout(wait, next_event(&conn, &self.inbox, reads)).await;
            // First, so that no packet that was sent after a reload is handled with the former permissions.
            if self.guest.refresh().await {
                self.review_consumers();
            }
            match event {
                Ok(Event::Socket(Ok(ready))) => self.on_ready(ready).await,
                Ok(Event::Socket(Err(_))) => conn.close(CloseReason::ReadError),
                Ok(Event::Mail) => self.take_mail(),
                Ok(Event::Woken) | Err(_) => {}
            }
            self.after_round().await;
            if conn.is_evicted.load(Ordering::Acquire) && !conn.is_closed() {
                Box::pin(self.on_ready(Ready::READABLE)).await;
                conn.close(CloseReason::DuplicateClientId);
            }
        }
        let has_write_failed = conn.facts.lock().reason == Some(CloseReason::WriteError);
        if has_write_failed && self.session.is_some() {
            Box::pin(self.drain()).await;
        }
    }

    /// Handles the publishes and the DISCONNECT that arrived before a write failed. A client that closes without waiting
    /// for answers resets its connection, and the socket still holds its last packets.
    async fn drain(&mut self) {
        let mut input = std::mem::take(&mut self.input);
        let parser = Parser {
            max_payload: self.guest.max_payload(),
        };
        while self.stores.len() < STORES_MAX {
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
                    self.guest.settle().await;
                    input.reserve(READ_BYTES);
                    if !matches!(self.conn.io.try_read_buf(&mut input), Ok(1..)) {
                        return;
                    }
                }
                Err(_) => return,
            }
        }
    }

    /// Does the work that the last event made possible.
    async fn after_round(&mut self) {
        self.finish_stores();
        self.send_messages();
        self.guest.settle().await;
        self.on_time();
    }

    fn deadline(&self) -> u64 {
        let mut deadline = self.guest.deadline();
        if self.silence_max > 0 {
            deadline = deadline.min(self.heard.saturating_add(self.silence_max));
        }
        if let Some(store) = self.stores.front() {
            deadline = deadline.min(store.until);
        }
        deadline
    }

    fn on_time(&mut self) {
        self.guest.on_time();
        let silence = clock::mono().saturating_sub(self.heard);
        if self.silence_max > 0 && silence >= self.silence_max {
            // nats-server waits by a deadline of its reads, and says so.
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
        let mut room = 0;
        for _ in 0..READS_MAX {
            let usual = if self.session.is_none() {
                EARLY_READ_BYTES
            } else {
                READ_BYTES
            };
            self.input.reserve(room.max(usual));
            match conn.io.try_read_buf(&mut self.input) {
                Ok(0) => return conn.close(CloseReason::ClientClosed),
                Ok(read) => {
                    if read >= READ_BYTES {
                        room = READ_BYTES_MAX;
                    }
                    self.heard = clock::mono();
                    self.on_input().await;
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(_) => return conn.close(CloseReason::ReadError),
            }
            if conn.is_closed() || self.stores.len() >= STORES_MAX {
                break;
            }
        }
        if self.input.is_empty() {
            // A waiting client holds no memory for its next packet.
            self.input = BytesMut::new();
        }
        tokio::task::yield_now().await;
    }

    /// Acts on the packets that have come as a whole.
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

    /// Checks that a client begins with CONNECT, and keeps to the size limit before login.
    fn check_first<'a>(&self, input: &[u8]) -> Result<Parser, Refused<'a>> {
        let mut max_payload = self.guest.max_payload();
        if self.session.is_none() {
            packet::check_first(input)?;
            max_payload = max_payload.min(self.guest.live().options.limits.pre_auth_bytes_max);
        }
        Ok(Parser { max_payload })
    }

    /// Refuses a CONNECT that is larger than `max_payload` as soon as its length is known.
    fn check_connect_size<'a>(&self, step: Step<'a>) -> Result<Step<'a>, Refused<'a>> {
        if self.session.is_none()
            && let Step::Packet { len: size, .. } | Step::Incomplete { needed: Some(size) } = step
            && size > self.guest.max_payload()
        {
            let max = self.guest.max_payload();
            return Err(PacketError::TooLarge { size, max }.into());
        }
        Ok(step)
    }

    /// Ends the connection of a client that sent something wrong.
    pub(super) fn refuse(&mut self, refused: &Refused<'_>) {
        let conn = Arc::clone(&self.conn);
        if let Some(id) = refused.id {
            conn.identify(format!(" - {}", natterjack_proto::quote::quote(id)));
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

    /// Tells the client the reason of a refused CONNECT.
    pub(super) fn refuse_connect(&mut self, code: u8) {
        let mut out = Vec::new();
        encode::connack(&mut out, false, code);
        trace::connack(&self.conn, false, code);
        self.guest.send(&out);
    }

    async fn on_packet(&mut self, packet: Packet<'_>) {
        match packet {
            // Rare packets keep their state elsewhere: there would be room for it in the task of each client.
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
                self.guest.send(encode::PONG);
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

    /// Whether the client reads so slowly that its messages should wait here.
    pub(super) fn is_slow(&self) -> bool {
        self.conn.outbound.backlog() != Backlog::Small
    }
}

/// Does the handshake, where the configuration asks for one. That of a WebSocket is over.
async fn encrypt(live: Arc<Live>, conn: Arc<Conn>) {
    if conn.io.websocket().is_some() {
        return;
    }
    if let (Some(endpoint), Some(stream)) = (&live.tls.mqtt, conn.io.socket()) {
        if live.tls.encryption.allow_non_tls && !begins_handshake(&stream, b"", endpoint).await {
            return;
        }
        secure(&conn, endpoint, &stream, b"", true).await;
    }
}

/// Waits for the next event; with `reads` also for packets of the client.
async fn next_event(conn: &Conn, inbox: &Inbox, reads: bool) -> Event {
    let is_blocked = conn.outbound.blocked_since().is_some();
    let interest = match (reads, is_blocked) {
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
        () = inbox.arrived() => Event::Mail,
        () = conn.outbound.wake.notified() => Event::Woken,
    }
}
