//! A client connection as other tasks see it: its output, subscriptions and permissions. Its own task is in `task.rs`; nothing
//! here waits.

mod chunks;
pub(crate) mod close;
mod connect;
#[cfg(test)]
mod counts;
mod departure;
pub(crate) mod greeting;
pub(crate) mod guest;
pub(crate) mod held;
pub(crate) mod io;
pub(crate) mod keepalive;
mod limits;
mod login;
mod parts;
mod publish;
mod read;
mod refresh;
mod session;
mod spare;
mod subscribe;
mod task;
mod trace;
pub(crate) mod write;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use natterjack_auth::Permissions;
use natterjack_auth::access::{Action, Party, decide};
use natterjack_auth::jwt::Admission;
use natterjack_auth::jwt::callout::Approval;
use natterjack_jsapi::GoTime;
use natterjack_proto::{Connect, Info};
use parking_lot::Mutex;

pub(crate) use close::CloseReason;
pub(crate) use connect::named_by;
use io::Io;
pub(crate) use publish::say_no_responders;
pub(crate) use task::serve;
use write::{Flushed, Outbound, Parts, Queued};

use crate::account::Account;
use crate::router::sub::Sub;
use crate::{clock, log};

/// Requests remembered for permission to answer them.
const REQUESTS_MAX: usize = 4096;
/// Subscriptions that a connection keeps room for once it has had them.
const SUBS_KEPT: usize = 1024;
/// Room for each subscription beyond which it is given back.
const SUBS_SPARSE: usize = 8;

/// Facts about a connection that monitoring and other tasks look at.
#[derive(Debug)]
pub(crate) struct Facts {
    /// Its CONNECT.
    pub(crate) connect: Connect,
    /// Its account.
    pub(crate) account: Arc<Account>,
    /// Its user.
    pub(crate) user: Option<String>,
    /// Its rights by token, where it came by one.
    pub(crate) admission: Option<Arc<Admission>>,
    /// Its rights by a service, where one has decided.
    pub(crate) approval: Option<Arc<Approval>>,
    /// Key of the trusted proxy that it comes through.
    pub(crate) proxy: Option<String>,
    /// Its permissions.
    pub(crate) permissions: Option<Arc<Permissions>>,
    /// Its subscriptions, by the client's ids.
    pub(crate) subs: HashMap<Box<[u8]>, Arc<Sub>>,
    requests: HashMap<Box<[u8]>, (Instant, i64)>,
    /// Why it ended.
    pub(crate) reason: Option<CloseReason>,
    /// When it ended.
    pub(crate) stopped: Option<GoTime>,
}

impl Facts {
    /// The client's token, unless it is enough to log in as the client.
    pub(crate) fn token(&self) -> Option<String> {
        let is_signed = self
            .admission
            .as_ref()
            .is_some_and(|admission| !admission.is_bearer);
        self.connect.jwt.clone().filter(|_| is_signed)
    }

    /// The key that issued the client's token; for a client with a key of its own the account.
    pub(crate) fn issuer(&self) -> Option<String> {
        let token = self.admission.as_ref().map(|admission| admission.issuer.clone());
        let service = || self.approval.as_ref().map(|approval| approval.issuer.clone());
        let has_key = self.user.is_some() && self.user == self.connect.nkey;
        token
            .or_else(service)
            .or_else(|| has_key.then(|| self.account.name.to_string()))
    }
}

/// Kinds of connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A client.
    Client,
    /// Another server of the cluster.
    Route,
    /// A client that speaks MQTT.
    Mqtt,
    /// A leaf node, or the hub of this one.
    Leaf,
    /// Another cluster.
    Gateway,
}

impl Kind {
    /// Name of the parser for such a connection in log lines.
    pub(crate) const fn parser_name(self) -> &'static str {
        match self {
            Self::Client | Self::Mqtt => "Client",
            Self::Route => "Router",
            Self::Leaf => "Leafnode",
            Self::Gateway => "Gateway",
        }
    }
}

/// One connection.
#[derive(Debug)]
pub(crate) struct Conn {
    /// Its kind.
    kind: Kind,
    /// Whether the console opened it for its user: the server itself is at the other end.
    pub(crate) is_console: bool,
    /// Number, from 1.
    pub(crate) id: u64,
    /// The socket.
    pub(crate) io: Io,
    /// Its backlog.
    pub(crate) outbound: Outbound,
    /// Where it comes from.
    pub(crate) address: SocketAddr,
    /// The client's address, as reported by a proxy.
    pub(crate) proxied: OnceLock<SocketAddr>,
    /// The client id of one that speaks MQTT.
    pub(crate) mqtt_id: OnceLock<String>,
    /// Set on an MQTT session takeover. This connection then processes the packets already received, and closes.
    pub(crate) is_evicted: AtomicBool,
    /// When it came.
    pub(crate) started: GoTime,
    /// Facts.
    pub(crate) facts: Mutex<Facts>,
    /// Identity at the end of its lines in the log: empty until its login.
    identity: Mutex<String>,
    echo: AtomicBool,
    no_responders: AtomicBool,
    headers: AtomicBool,
    answers: AtomicBool,
    closed: AtomicBool,
    /// Whether it belongs to an account by its own CONNECT.
    pub(crate) joined: AtomicBool,
    /// Whether the client takes INFO at any time.
    pub(crate) informed: AtomicBool,
    /// Whether the other server traces messages, and so does not deliver trace-only ones.
    pub(crate) supports_tracing: AtomicBool,
    /// Messages received.
    pub(crate) received_messages: AtomicU64,
    /// Bytes received.
    pub(crate) received_bytes: AtomicU64,
    /// When it last sent or was sent something, wall clock nanoseconds.
    pub(crate) last_activity_ns: AtomicI64,
    /// Round trip, nanoseconds; 0 unknown.
    pub(crate) round_trip_ns: AtomicI64,
    /// Times its producers were made to wait.
    pub(crate) stalls: AtomicU64,
}

impl Conn {
    pub(crate) fn new(
        id: u64,
        io: Io,
        address: SocketAddr,
        account: Arc<Account>,
        pending_max: usize,
        write_retry: bool,
    ) -> Self {
        let started = clock::wall();
        Self {
            kind: Kind::Client,
            is_console: false,
            id,
            io,
            outbound: Outbound::new(pending_max, write_retry),
            address,
            proxied: OnceLock::new(),
            mqtt_id: OnceLock::new(),
            is_evicted: AtomicBool::new(false),
            started,
            facts: Mutex::new(Facts {
                connect: Connect::default(),
                account,
                user: None,
                admission: None,
                approval: None,
                proxy: None,
                permissions: None,
                subs: HashMap::new(),
                requests: HashMap::new(),
                reason: None,
                stopped: None,
            }),
            identity: Mutex::default(),
            echo: AtomicBool::new(true),
            no_responders: AtomicBool::new(false),
            headers: AtomicBool::new(false),
            answers: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            joined: AtomicBool::new(false),
            informed: AtomicBool::new(false),
            supports_tracing: AtomicBool::new(false),
            received_messages: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            last_activity_ns: AtomicI64::new(started.0),
            round_trip_ns: AtomicI64::new(0),
            stalls: AtomicU64::new(0),
        }
    }

    /// The same as a connection to another server.
    pub(crate) fn of_server(mut self, kind: Kind) -> Self {
        self.kind = kind;
        self
    }

    /// The same as a connection of the console, whose user is checked like any client. It stays within the process, so nothing
    /// is encrypted.
    pub(crate) const fn of_console(mut self) -> Self {
        self.is_console = true;
        self
    }

    /// Records the result of the handshake with another server.
    pub(crate) fn set_supports_tracing(&self, supports: bool) {
        self.supports_tracing.store(supports, Ordering::Relaxed);
    }

    /// Its kind.
    pub(crate) const fn kind(&self) -> Kind {
        self.kind
    }

    /// The same as a client that speaks MQTT.
    pub(crate) fn of_mqtt(mut self) -> Self {
        self.kind = Kind::Mqtt;
        self
    }

    /// Whether it speaks MQTT.
    pub(crate) fn is_mqtt(&self) -> bool {
        self.kind == Kind::Mqtt
    }

    /// Whether it is a client that speaks NATS by a WebSocket.
    pub(crate) fn is_nats_by_websocket(&self) -> bool {
        self.kind == Kind::Client && self.io.websocket().is_some()
    }

    /// Its name in log lines.
    pub(crate) fn label(&self) -> String {
        let websocket = self.io.websocket();
        let kind = match self.kind {
            Kind::Client if websocket.is_some() => "wid",
            Kind::Client => "cid",
            Kind::Route => "rid",
            Kind::Mqtt if websocket.is_some() => "mid_ws",
            Kind::Mqtt => "mid",
            Kind::Leaf if websocket.is_some() => "lid_ws",
            Kind::Leaf => "lid",
            Kind::Gateway => "gid",
        };
        let forwarded = match websocket.and_then(|websocket| websocket.forwarded) {
            Some(IpAddr::V6(ip)) => format!("[{ip}]/"),
            Some(ip) => format!("{ip}/"),
            None => String::new(),
        };
        let (address, id) = (self.address, self.id);
        format!("{forwarded}{address} - {kind}:{id}{}", self.identity.lock())
    }

    /// The kind of connection, as users' `allowed_connection_types` name it.
    pub(crate) fn connection_type(&self) -> &'static str {
        match (self.kind, self.io.websocket().is_some()) {
            (Kind::Client, false) => "STANDARD",
            (Kind::Client, true) => "WEBSOCKET",
            (Kind::Mqtt, false) => "MQTT",
            (Kind::Mqtt, true) => "MQTT_WS",
            (Kind::Leaf, false) => "LEAFNODE",
            (Kind::Leaf, true) => "LEAFNODE_WS",
            (Kind::Route, _) => "ROUTE",
            (Kind::Gateway, _) => "GATEWAY",
        }
    }

    /// The same as monitoring and events name it.
    pub(crate) fn client_type(&self) -> &'static str {
        if self.is_mqtt() {
            "mqtt"
        } else if self.io.websocket().is_some() {
            "websocket"
        } else {
            "nats"
        }
    }

    /// Sends a WebSocket client the reason why its connection ends; for others the server writes it elsewhere.
    pub(crate) fn say_goodbye(&self, reason: CloseReason) {
        self.io.say_goodbye(reason.websocket_code(), reason.text());
    }

    /// Sets the identity at the end of its log lines.
    pub(crate) fn identify(&self, identity: String) {
        *self.identity.lock() = identity;
    }

    /// Address of the client, as far as it is known.
    pub(crate) fn client(&self) -> SocketAddr {
        let address = self.proxied.get().unwrap_or(&self.address);
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    /// Whether it hears its own messages.
    pub(crate) fn echo(&self) -> bool {
        self.echo.load(Ordering::Relaxed)
    }

    /// Whether it wants a 503 for a request that nobody takes.
    pub(crate) fn wants_no_responders(&self) -> bool {
        self.no_responders.load(Ordering::Relaxed)
    }

    /// Whether it understands headers.
    pub(crate) fn headers(&self) -> bool {
        self.headers.load(Ordering::Relaxed)
    }

    /// Sets whether the remote server supports message headers.
    pub(crate) fn set_headers(&self, headers: bool) {
        self.headers.store(headers, Ordering::Relaxed);
    }

    /// Whether it has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// Closes the connection: its task writes queued bytes and ends. The first reason counts.
    pub(crate) fn close(&self, reason: CloseReason) {
        {
            let mut facts = self.facts.lock();
            if facts.reason.is_some() {
                return;
            }
            facts.reason = Some(reason);
            facts.stopped = Some(clock::wall());
        }
        self.closed.store(true, Ordering::Release);
        self.outbound.close();
    }

    /// Logs the limit that a connection exceeded, if it was closed as a slow consumer.
    pub(crate) fn log_if_slow(&self, max_pending: usize, write_deadline: std::time::Duration) {
        let reason = self.facts.lock().reason;
        let exceeded = match reason {
            Some(CloseReason::SlowConsumerPendingBytes) => format!("MaxPending of {max_pending} Exceeded"),
            Some(CloseReason::SlowConsumerWriteDeadline) => {
                let deadline =
                    natterjack_jsapi::Nanos(i64::try_from(write_deadline.as_nanos()).unwrap_or(i64::MAX));
                let (chunks, bytes) = self.outbound.waiting();
                format!("WriteDeadline of {deadline} exceeded with {chunks} chunks of {bytes} total bytes.")
            }
            _ => return,
        };
        tracing::info!("{} - Slow Consumer Detected: {exceeded}", self.label());
    }

    /// Takes on what `user` may do.
    pub(crate) fn permit(&self, user: Option<String>, permissions: Option<Arc<Permissions>>) {
        let answers = permissions.as_ref().is_some_and(|p| p.responses.is_some());
        self.answers.store(answers, Ordering::Relaxed);
        let mut facts = self.facts.lock();
        (facts.user, facts.permissions) = (user, permissions);
    }

    /// Whether a message that is routed on `to` and shown as `subject` may reach the client's subscription in `queue`. The two
    /// differ for a consumer's delivery; denying either hides it.
    pub(crate) fn may_receive(&self, to: &[u8], subject: &[u8], queue: Option<&[u8]>) -> bool {
        let facts = self.facts.lock();
        let permissions = facts.permissions.as_deref();
        let allows =
            |subject| decide(Party::Client, permissions, Action::Deliver, subject, queue).is_allowed();
        allows(to) && (to == subject || allows(subject))
    }

    /// Notes a request that was delivered to it, which it may answer.
    pub(crate) fn note_request(&self, reply: &[u8]) {
        if !self.answers.load(Ordering::Relaxed) {
            return;
        }
        let mut facts = self.facts.lock();
        let Some(rules) = facts.permissions.as_ref().and_then(|p| p.responses) else {
            return;
        };
        let now = Instant::now();
        if facts.requests.len() >= REQUESTS_MAX {
            let expires = u128::from(rules.expires_ns.unsigned_abs());
            facts
                .requests
                .retain(|_, (at, _)| rules.expires_ns < 0 || now.duration_since(*at).as_nanos() < expires);
        }
        if facts.requests.len() < REQUESTS_MAX {
            facts.requests.insert(reply.into(), (now, rules.max));
        }
    }

    /// Whether it may publish on `subject` as the answer to a request; uses that permission up.
    pub(crate) fn may_answer(&self, subject: &[u8]) -> bool {
        if !self.answers.load(Ordering::Relaxed) {
            return false;
        }
        let mut facts = self.facts.lock();
        let Some(rules) = facts.permissions.as_ref().and_then(|p| p.responses) else {
            return false;
        };
        let Some((at, left)) = facts.requests.get_mut(subject) else {
            return false;
        };
        let late =
            rules.expires_ns >= 0 && at.elapsed().as_nanos() > u128::from(rules.expires_ns.unsigned_abs());
        if late || *left == 0 {
            facts.requests.remove(subject);
            return false;
        }
        *left -= 1;
        true
    }

    /// Takes one of its subscriptions away.
    pub(crate) fn drop_sub(&self, sub: &Arc<Sub>) {
        let account = {
            let mut facts = self.facts.lock();
            if facts.subs.get(&sub.sid).is_some_and(|s| s.id == sub.id) {
                facts.subs.remove(&sub.sid);
                let held = facts.subs.len();
                if facts.subs.capacity() / SUBS_SPARSE > held.max(SUBS_KEPT) {
                    facts.subs.shrink_to(held.max(SUBS_KEPT));
                }
            }
            Arc::clone(&facts.account)
        };
        account.unsubscribe(sub);
        self.trace_unsubscribed(&sub.sid);
    }

    /// Removes it from its account and the server after its task has failed.
    pub(crate) fn abandon(&self) {
        self.close(CloseReason::ProtocolViolation);
        let (account, subs) = {
            let mut facts = self.facts.lock();
            let subs: Vec<_> = facts.subs.drain().map(|(_, sub)| sub).collect();
            (Arc::clone(&facts.account), subs)
        };
        account.unsubscribe_all(&subs);
        self.io.shutdown();
        self.outbound.discard();
    }

    /// Sends it an INFO that it did not ask for.
    pub(crate) fn inform(&self, info: &Info) {
        let mut out = Vec::new();
        info.encode(&mut out);
        let claimed = self.outbound.queue_protocol(&out) == Queued::Claimed;
        if claimed && self.outbound.flush(&self.io) == Flushed::Failed {
            self.close(CloseReason::WriteError);
        }
    }

    /// Logs a message that is sent, when traffic is logged.
    pub(crate) fn trace_out(&self, parts: &Parts<'_>, headers_len: usize) {
        if log::traces() {
            let line = [parts.head, parts.sid, parts.tail].concat();
            let text = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
            let label = self.label();
            tracing::trace!("{label} - ->> [{text}]");
            let (headers, payload) = parts.body.split_at(headers_len);
            if let Some(payload) = log::payload(headers, payload) {
                tracing::trace!("{label} - ->> {payload}");
            }
        }
    }

    /// Logs the end of a subscription, when traffic is logged.
    pub(crate) fn trace_unsubscribed(&self, sid: &[u8]) {
        if log::traces() {
            tracing::trace!("{} - <-> [DELSUB {}]", self.label(), String::from_utf8_lossy(sid));
        }
    }
}
