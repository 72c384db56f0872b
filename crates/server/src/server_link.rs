//! A connection to another server: socket, parser and keepalive, for routes and leaf nodes alike. Does not act on operations.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use natterjack_config::cluster::Compression;
use natterjack_proto::route::{self, Forwarded, Interest, RouteOp, RouteParser, Sender};
use natterjack_proto::{Step, encode};
use tokio::io::{Interest as Readiness, Ready};
use tokio::time::timeout;

use crate::clock;
use crate::conn::io::s2::Level;
use crate::conn::keepalive::{Due, Keepalive};
use crate::conn::write::{Flushed, LINE_END, Parts, Queued, SHARE_BYTES_MIN};
use crate::conn::{CloseReason, Conn, held};
use crate::login::revalidate::Watch;
use crate::router::lane::{Count, Lane};
use crate::router::message::{Routed, Via};

/// Room for one read, bytes.
const READ_BYTES: usize = 64 * 1024;
/// Room for a read during the handshake, bytes.
const HANDSHAKE_READ_BYTES: usize = 256;
/// Longest line of another server's handshake, bytes.
const EARLY_BYTES_MAX: usize = 1024 * 1024;
/// Reads in a row before other tasks get a turn.
const READS_MAX: usize = 16;
/// Queued bytes are given this long to leave when a connection ends.
const LINGER: Duration = Duration::from_millis(200);
/// Prefix of replies that acknowledge a delivery of a stream.
const ACK: &[u8] = b"$JS.ACK.";
/// Round trip times from which `s2_auto` compresses harder, nanoseconds.
const AUTO_NS: [i64; 3] = [10_000_000, 50_000_000, 100_000_000];

/// How hard a connection is compressed in `mode` when an answer takes so long; `None` when it is not compressed.
pub(crate) fn level(mode: Compression, round_trip_ns: i64) -> Option<Level> {
    Some(match mode {
        Compression::Off | Compression::Accept => return None,
        Compression::Uncompressed => Level::Uncompressed,
        Compression::Fast => Level::Fast,
        Compression::Better => Level::Better,
        Compression::Best => Level::Best,
        Compression::Auto => match AUTO_NS.iter().filter(|from| round_trip_ns >= **from).count() {
            0 => Level::Uncompressed,
            1 => Level::Fast,
            2 => Level::Better,
            _ => Level::Best,
        },
    })
}

/// Why a connection to another server is ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refused {
    /// Text for the other server.
    pub(crate) text: Option<String>,
    pub(crate) reason: CloseReason,
}

impl Refused {
    /// Ends the connection and says why.
    pub(crate) fn saying(text: impl Into<String>, reason: CloseReason) -> Self {
        Self {
            text: Some(text.into()),
            reason,
        }
    }

    /// Ends the connection without a word.
    pub(crate) const fn silently(reason: CloseReason) -> Self {
        Self { text: None, reason }
    }
}

impl From<Refused> for io::Error {
    fn from(refused: Refused) -> Self {
        Self::other(refused.text.unwrap_or_else(|| refused.reason.text().to_owned()))
    }
}

/// A line of a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Heard {
    /// `INFO`, its JSON.
    Info(Vec<u8>),
    /// `CONNECT`, its JSON.
    Connect(Vec<u8>),
    /// `-ERR`, its text without quotes.
    Error(String),
    /// Another operation, which no handshake has.
    Other,
}

/// The task's side of a connection to another server.
#[derive(Debug)]
pub(crate) struct ServerLink {
    pub(crate) conn: Arc<Conn>,
    pub(crate) parser: RouteParser,
    pub(crate) keepalive: Keepalive,
    /// When the handshake must be over, monotonic nanoseconds; none once it is.
    pub(crate) deadline: Option<u64>,
    pub(crate) received: Count,
    /// Compression that both servers agreed on, once they have.
    pub(crate) compression: Option<Compression>,
    /// The connection is compressed from the next byte on.
    pub(crate) compresses: Option<Level>,
    /// Longest beginning of a line that is kept during the handshake, bytes.
    pub(crate) early_max: usize,
    /// The first line that is compressed.
    pub(crate) greeting: Vec<u8>,
    /// Revalidates the connection after its login.
    pub(crate) watch: Option<Watch>,
    buffer: BytesMut,
    missing: usize,
}

/// Acts on what another server says.
pub(crate) trait Speaker: Send {
    /// Its connection.
    fn link(&mut self) -> &mut ServerLink;

    /// Acts on one operation; `shared` is the body of a large message.
    ///
    /// # Errors
    /// The connection ends.
    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused>;

    /// Its ways into accounts, by which it hands messages on.
    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> + Send;
}

impl ServerLink {
    pub(crate) fn new(conn: Arc<Conn>, keepalive: Keepalive, deadline: u64) -> Self {
        Self {
            conn,
            parser: RouteParser::default(),
            keepalive,
            deadline: Some(deadline),
            received: Count::default(),
            compression: None,
            compresses: None,
            greeting: Vec::new(),
            early_max: EARLY_BYTES_MAX,
            watch: None,
            buffer: BytesMut::new(),
            missing: 0,
        }
    }

    pub(crate) fn say(&self, line: &[u8]) {
        say(&self.conn, line);
    }

    pub(crate) fn flush(&self) {
        if self.conn.outbound.flush(&self.conn.io) == Flushed::Failed {
            self.conn.close(CloseReason::WriteError);
        }
    }

    pub(crate) fn refuse(&self, refused: Refused) {
        if let Some(text) = refused.text {
            tracing::error!("{} - {text}", self.conn.label());
            self.say(format!("-ERR '{text}'\r\n").as_bytes());
        }
        self.conn.close(refused.reason);
    }

    /// Answers signs of life and measures the round trip.
    pub(crate) fn on_pong(&mut self) {
        if let Some(ns) = self.keepalive.on_pong(clock::mono()) {
            let ns = i64::try_from(ns.max(1)).unwrap_or(i64::MAX);
            self.conn.round_trip_ns.store(ns, Ordering::Relaxed);
            let level = self.compression.and_then(|mode| level(mode, ns));
            if let (Some(s2), Some(level)) = (self.conn.io.s2(), level) {
                s2.set_level(level);
            }
        }
    }

    /// Compresses the connection from now on in `mode`; `greeting` is the first compressed line. Gives whether `mode`
    /// compresses at all.
    pub(crate) fn compress(&mut self, mode: Compression, greeting: Vec<u8>) -> bool {
        self.compression = Some(mode);
        self.compresses = level(mode, 0);
        let is_compressed = self.compresses.is_some();
        if is_compressed {
            self.greeting = greeting;
            let mut buffer = std::mem::take(&mut self.buffer);
            self.begin_compression(&mut buffer);
        }
        is_compressed
    }

    /// Compresses the connection if that was agreed on by the line just read: what is left in `buffer` is compressed too.
    fn begin_compression(&mut self, buffer: &mut BytesMut) {
        let Some(level) = self.compresses.take() else {
            return;
        };
        self.conn.io.compress(level, &buffer.split());
        let greeting = std::mem::take(&mut self.greeting);
        if !greeting.is_empty() {
            self.say(&greeting);
            self.flush();
        }
    }

    fn on_time(&mut self) {
        let now = clock::mono();
        if self.deadline.is_some_and(|at| at <= now) {
            self.refuse(Refused::saying(
                "Authentication Timeout",
                CloseReason::AuthenticationTimeout,
            ));
        }
        match self.keepalive.on_time(now) {
            Due::Nothing => {}
            Due::Ping => {
                self.say(encode::PING);
                self.flush();
            }
            Due::Stale => self.refuse(Refused::saying("Stale Connection", CloseReason::StaleConnection)),
        }
    }

    fn resume_writing(&self, ready: Ready) {
        if ready.is_writable()
            && self.conn.outbound.blocked_since().is_some()
            && self.conn.outbound.resume(&self.conn.io) == Flushed::Failed
        {
            self.conn.close(CloseReason::WriteError);
        }
    }

    /// Reads once; gives whether there may be more.
    fn read(&mut self, room: usize) -> io::Result<bool> {
        self.buffer.reserve(self.missing.max(room));
        let room = self.buffer.capacity() - self.buffer.len();
        match self.conn.io.try_read_buf(&mut self.buffer)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            n => {
                self.keepalive.on_bytes(clock::mono());
                Ok(n == room)
            }
        }
    }

    /// Whether received bytes wait to be parsed.
    pub(crate) fn has_unread(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Takes the received bytes that wait to be parsed.
    pub(crate) fn take_unread(&mut self) -> Bytes {
        std::mem::take(&mut self.buffer).freeze()
    }

    /// Hands the connection to another protocol, with its revalidation and its unread bytes.
    pub(crate) fn detach(&mut self) -> Self {
        let rest = Self::new(Arc::clone(&self.conn), self.keepalive.clone(), 0);
        std::mem::replace(self, rest)
    }

    /// Waits for the next line of a handshake, until `deadline`; answers signs of life meanwhile.
    ///
    /// # Errors
    /// The connection ended, broke the protocol, or `late` when nothing came in time.
    pub(crate) async fn hear(&mut self, deadline: u64, late: &Refused) -> Result<Heard, Refused> {
        let conn = Arc::clone(&self.conn);
        loop {
            while let Some(heard) = self.take_line()? {
                if let Some(heard) = heard {
                    return Ok(heard);
                }
            }
            self.flush();
            if conn.is_closed() {
                return Err(Refused::silently(CloseReason::ClientClosed));
            }
            if self.buffer.len() > self.early_max {
                return Err(Refused::saying(
                    "maximum control line exceeded",
                    CloseReason::MaxControlLineExceeded,
                ));
            }
            let wait = Duration::from_nanos(deadline.saturating_sub(clock::mono()));
            let Ok(ready) = timeout(wait, ready(&conn)).await else {
                return Err(late.clone());
            };
            match ready {
                Some(Ok(ready)) => self.resume_writing(ready),
                Some(Err(_)) => return Err(Refused::silently(CloseReason::ReadError)),
                None => continue,
            }
            match self.read(HANDSHAKE_READ_BYTES) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(Refused::silently(CloseReason::ClientClosed));
                }
                Err(_) => return Err(Refused::silently(CloseReason::ReadError)),
            }
        }
    }

    /// Takes one operation off what was read: none when it is not whole yet, and none inside when it was a sign of life.
    fn take_line(&mut self) -> Result<Option<Option<Heard>>, Refused> {
        if self.buffer.is_empty() {
            return Ok(None);
        }
        let (heard, len) = match self.parser.parse(&self.buffer) {
            Step::Incomplete { .. } => return Ok(None),
            Step::Fail(error) => {
                tracing::error!("{} - {error}", self.conn.label());
                return Err(Refused::silently(CloseReason::ProtocolViolation));
            }
            Step::Op { op, len } => {
                let heard = match op {
                    RouteOp::Info { json } => Some(Heard::Info(json.to_vec())),
                    RouteOp::Connect { json } => Some(Heard::Connect(json.to_vec())),
                    RouteOp::Err { text } => Some(Heard::Error(unquoted(text))),
                    RouteOp::Ping => {
                        say(&self.conn, encode::PONG);
                        None
                    }
                    RouteOp::Pong | RouteOp::Ok => None,
                    _ => Some(Heard::Other),
                };
                (heard, len)
            }
        };
        self.buffer.advance(len);
        Ok(Some(heard))
    }

    /// Adds newly received bytes and messages to the counters of the connection.
    fn count(&mut self) {
        let count = std::mem::take(&mut self.received);
        if count.messages > 0 {
            self.conn
                .received_messages
                .fetch_add(count.messages, Ordering::Relaxed);
            self.conn.received_bytes.fetch_add(count.bytes, Ordering::Relaxed);
        }
        self.conn
            .last_activity_ns
            .store(clock::wall().0, Ordering::Relaxed);
    }

    /// Lets queued bytes go out and shuts the socket.
    pub(crate) async fn finish(&self) {
        let written = async {
            while self.conn.outbound.flush(&self.conn.io) == Flushed::Blocked {
                if self.conn.io.ready(Readiness::WRITABLE).await.is_err() {
                    return;
                }
                self.conn.outbound.resume(&self.conn.io);
            }
        };
        let _late = timeout(LINGER, written).await;
        let reason = self.conn.facts.lock().reason;
        self.conn.say_goodbye(reason.unwrap_or(CloseReason::ClientClosed));
        self.conn.io.shutdown();
        self.conn.outbound.discard();
    }
}

/// Waits until the socket can be read, or written where bytes wait for that; gives nothing when a task has queued more.
async fn ready(conn: &Conn) -> Option<io::Result<Ready>> {
    let interest = if conn.outbound.blocked_since().is_some() {
        Readiness::READABLE | Readiness::WRITABLE
    } else {
        Readiness::READABLE
    };
    tokio::select! {
        ready = conn.io.ready(interest) => Some(ready),
        () = conn.outbound.wake.notified() => None,
    }
}

/// Has `speaker` handle the other server's operations until the connection ends.
pub(crate) async fn converse(speaker: &mut impl Speaker) {
    let conn = Arc::clone(&speaker.link().conn);
    // A handshake may have read more than its own lines.
    parse(speaker);
    settle(speaker);
    while !conn.is_closed() {
        let link = speaker.link();
        let due = link.keepalive.deadline().min(link.deadline.unwrap_or(u64::MAX));
        let wait = Duration::from_nanos(due.saturating_sub(clock::mono()));
        match timeout(wait, ready(&conn)).await {
            Ok(Some(Ok(ready))) => on_ready(speaker, ready).await,
            Ok(Some(Err(_))) => conn.close(CloseReason::ReadError),
            // Interest was announced, or the socket blocked.
            Ok(None) => speaker.link().flush(),
            Err(_) => {}
        }
        speaker.link().on_time();
    }
}

async fn on_ready(speaker: &mut impl Speaker, ready: Ready) {
    speaker.link().resume_writing(ready);
    if !(ready.is_readable() || ready.is_read_closed()) {
        return;
    }
    for _ in 0..READS_MAX {
        let read = speaker.link().read(READ_BYTES);
        if read.is_ok() {
            parse(speaker);
        }
        settle(speaker);
        // A stream that is full holds the connection up, as it holds up its publishers. One that has stalled does not,
        // since all other traffic would stall with it.
        let gates: Vec<_> = speaker.lanes().filter_map(|lane| lane.gate.take()).collect();
        for gate in gates {
            let conn = Arc::clone(&speaker.link().conn);
            let gives_up = || {
                speaker.link().on_time();
                gate.may_be_passed()
            };
            held::wait_at(&conn, &gate, gives_up).await;
        }
        let conn = &speaker.link().conn;
        match read {
            Ok(true) if !conn.is_closed() => {}
            Ok(_) => return,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return conn.close(CloseReason::ClientClosed);
            }
            Err(_) => return conn.close(CloseReason::ReadError),
        }
    }
    tokio::task::yield_now().await;
}

fn parse(speaker: &mut impl Speaker) {
    let conn = Arc::clone(&speaker.link().conn);
    let mut buffer = std::mem::take(&mut speaker.link().buffer);
    speaker.link().missing = 0;
    while !buffer.is_empty() && !conn.is_closed() {
        let len = match speaker.link().parser.parse(&buffer) {
            Step::Op { op, len } if len < SHARE_BYTES_MIN => {
                on_op(speaker, &op, None);
                buffer.advance(len);
                speaker.link().begin_compression(&mut buffer);
                continue;
            }
            Step::Op { len, .. } => len,
            Step::Incomplete { needed } => {
                speaker.link().missing = needed.unwrap_or(0).saturating_sub(buffer.len());
                break;
            }
            Step::Fail(error) => {
                tracing::error!(
                    "{} - {} parser ERROR: {error}",
                    conn.label(),
                    conn.kind().parser_name()
                );
                conn.close(CloseReason::ProtocolViolation);
                break;
            }
        };
        // Large payloads are shared with those they go to, not copied.
        let whole = buffer.split_to(len).freeze();
        if let Step::Op { op, .. } = speaker.link().parser.parse(&whole) {
            let body = match &op {
                RouteOp::Message(message) => Some(whole.slice_ref(message.body)),
                _ => None,
            };
            on_op(speaker, &op, body.as_ref());
        }
        speaker.link().begin_compression(&mut buffer);
    }
    speaker.link().buffer = buffer;
}

fn on_op(speaker: &mut impl Speaker, op: &RouteOp<'_>, shared: Option<&Bytes>) {
    if let RouteOp::Message(message) = op {
        speaker.link().received.add(message.body.len());
    }
    if let Err(refused) = speaker.on_op(op, shared) {
        speaker.link().refuse(refused);
    }
}

fn settle(speaker: &mut impl Speaker) {
    speaker.link().count();
    for lane in speaker.lanes() {
        lane.flush();
        // Slow receivers are not waited for: all accounts share a route, and all clients of an account a leaf node.
        let _slow = lane.take_stalled();
    }
    speaker.link().flush();
}

/// An error of a connection attempt in the words that people look for in logs.
pub(crate) fn worded(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        _ => error.to_string(),
    }
}

/// Text of an `-ERR` without the quotes around it.
pub(crate) fn unquoted(text: &[u8]) -> String {
    String::from_utf8_lossy(text).trim().trim_matches('\'').to_owned()
}

/// Queues protocol bytes; the connection's own task writes them.
pub(crate) fn say(conn: &Conn, bytes: &[u8]) {
    if crate::log::traces() {
        let text = crate::log::client::redacted(&String::from_utf8_lossy(bytes.trim_ascii_end()));
        tracing::trace!("{} - ->> [{text}]", conn.label());
    }
    if conn.outbound.queue_protocol(bytes) == Queued::Claimed {
        conn.outbound.wake.notify_one();
    }
}

thread_local! {
    /// Buffer for the line before a message.
    static HEAD: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Queues `message` for those who listen on `to` behind `conn`, and for one member of each of `queues`, whose names are each
/// followed by a blank. Gives whether the caller must flush, and whether producers should wait.
pub(crate) fn pass_on(
    conn: &Conn,
    sender: Sender<'_>,
    to: &[u8],
    queues: &[u8],
    message: &Routed<'_>,
) -> (Queued, bool) {
    let mut head = HEAD.take();
    head.clear();
    // A consumer delivers messages to one subject that were stored under another: the reply carries both.
    let reply = message.far_reply.or(message.reply);
    let packed = reply
        .filter(|reply| *to != *message.subject && reply.starts_with(ACK))
        .map(|reply| [reply, b"@", message.subject].concat());
    let reply = packed.as_deref().or(reply).filter(|reply| !reply.is_empty());
    let headers = (message.headers_len > 0).then_some(message.headers_len);
    route::message_head(&mut head, sender, to, reply, queues, headers, message.body.len());
    let queued = conn.outbound.queue_message(&Parts {
        head: &head,
        sid: b"",
        tail: b"",
        body: message.body,
        end: LINE_END,
        shared: message.shared,
    });
    HEAD.set(head);
    queued
}

/// A message of another server as the router takes it: with the subject that receivers see.
pub(crate) fn routed<'a>(message: &Forwarded<'a>, shared: Option<&'a Bytes>, via: Via<'a>) -> Routed<'a> {
    let (reply, subject) = match message.reply.and_then(unpacked) {
        Some((reply, subject)) => (Some(reply), subject),
        None => (message.reply, message.subject),
    };
    Routed {
        subject,
        reply,
        headers_len: message.headers_len,
        body: message.body,
        shared,
        groups: Some(message.queues),
        via,
        ..Routed::default()
    }
}

/// A line of interest without its weight.
pub(crate) fn line_of(interest: &Interest<'_>) -> Box<[u8]> {
    let queue = interest.queue.unwrap_or_default();
    let origin = interest.origin.unwrap_or_default();
    let parts = [origin, interest.account, interest.subject, queue];
    parts.join(&b' ').into()
}

/// Splits what [`pass_on`] has packed: the reply, and the subject that the receiver sees.
fn unpacked(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    // Names may contain `@`. The ninth token of an ack subject comes after them in both of its forms.
    let numbers = reply
        .starts_with(ACK)
        .then(|| memchr::memchr_iter(b'.', reply).nth(7))??;
    let at = numbers + memchr::memchr(b'@', &reply[numbers..])?;
    Some((&reply[..at], &reply[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_of_streams_carry_two_subjects() {
        assert_eq!(
            unpacked(b"$JS.ACK.S.c.1.1.1.9.0@orders.eu"),
            Some((&b"$JS.ACK.S.c.1.1.1.9.0"[..], &b"orders.eu"[..]))
        );
        assert_eq!(unpacked(b"$JS.ACK.S.c.1.1.1.9.0"), None);
        assert_eq!(unpacked(b"_INBOX.a@b"), None);
    }

    #[test]
    fn names_and_subjects_may_contain_the_separator() {
        for ack in [
            "$JS.ACK.S@1.ann@org.1.1.1.9.0",
            "$JS.ACK.d@1.hash.S@1.ann@org.1.1.1.9.0",
        ] {
            let packed = format!("{ack}@mail.bob@org");
            assert_eq!(
                unpacked(packed.as_bytes()),
                Some((ack.as_bytes(), &b"mail.bob@org"[..]))
            );
            assert_eq!(unpacked(ack.as_bytes()), None);
        }
    }
}
