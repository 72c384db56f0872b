//! The handshake of a client connection: INFO, the PROXY header and TLS. Follows nats-server's `createClientEx`.
//!
//! Without TLS, the server only sends INFO. With TLS, the order is:
//!
//! 1. INFO in plain text, unless `handshake_first` is set. With a fallback delay, INFO comes first only if the client
//!    sends nothing within that delay.
//! 2. The PROXY protocol header, if enabled.
//! 3. The TLS handshake, subject to `connection_rate_limit`. With `allow_non_tls`, it is skipped unless the client's
//!    first byte starts a TLS record.
//! 4. INFO over TLS, if it was not sent in step 1.
//!
//! The authentication timeout restarts after these steps. CONNECT is handled in `connect.rs`.

use std::sync::Arc;
use std::time::Duration;

use natterjack_config::tls::Handshake;
use natterjack_proto::proxy_protocol::{self, Header};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::task::{Task, drain};
use super::{CloseReason, Conn};
use crate::clock;
use crate::live::Live;
use crate::tls::Endpoint;
use crate::unauthenticated::Slot;

/// Error for a client that connects when `connection_rate_limit` is reached.
const THROTTLED: &[u8] = b"-ERR 'Connection throttling is active. Please try again later.'\r\n";
/// First byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;
/// Timeout for the PROXY protocol header, as in nats-server.
const PROXY_MAX: Duration = Duration::from_secs(5);
/// Size of one read before a TLS handshake, bytes.
const EARLY_BYTES: usize = 1024;

impl Task {
    /// Sends INFO before or after the TLS handshake. The connection may be closed when it returns.
    pub(super) async fn begin(&mut self) {
        let conn = Arc::clone(&self.session.conn);
        tracing::debug!("{} - Client connection created", conn.label());
        let live = Arc::clone(&self.session.live);
        // A WebSocket client did its TLS handshake before the upgrade request.
        let is_plain = conn.io.websocket().is_none() && !conn.is_console;
        let endpoint = live.endpoint().filter(|_| is_plain);
        let (Some(endpoint), Some(stream)) = (endpoint, conn.io.socket()) else {
            self.greet(false);
            return;
        };
        let slot = self.session.slot.take();
        let slot = slot.unwrap_or_else(|| Slot::take(&self.session.server, conn.address.ip()));
        let closed = async {
            while !conn.is_closed() {
                conn.outbound.wake.notified().await;
            }
        };
        tokio::select! {
            () = self.begin_with(&live, endpoint, &stream) => {}
            () = closed => {}
        }
        // Bytes that were already read are the start of the client's first operations.
        if !self.carry.is_empty() {
            self.parse_carry();
            self.finish_round().await;
        }
        let session = &mut self.session;
        if let Some(deadline) = &mut session.auth_deadline {
            *deadline = clock::mono() + live.auth_timeout_ns();
        }
        if session.must_log_in() {
            session.slot = Some(slot);
        }
    }

    /// Sends INFO. `is_tls_first` is set if the TLS handshake preceded it.
    fn greet(&mut self, is_first: bool) {
        let session = &mut self.session;
        let mut hello = Vec::new();
        let mut info = session.server.info_for(&session.conn, false);
        info.nonce.clone_from(&session.nonce);
        info.tls_required |= is_first;
        info.encode(&mut hello);
        session.say(&hello);
        session.lane.flush();
    }

    async fn begin_with(&mut self, live: &Live, endpoint: &Endpoint, stream: &TcpStream) {
        let is_first = match endpoint.options.handshake {
            Handshake::AfterInfo => false,
            Handshake::First => true,
            Handshake::FirstWithin(ns) => first_byte(stream, ns).await.is_some(),
        };
        if !is_first {
            self.greet(false);
            // All of INFO must be written before the TLS handshake starts.
            drain(&self.session.conn).await;
        }
        let mut early = Vec::new();
        if self.proxy_header && !self.read_proxy_header(stream, &mut early).await {
            return;
        }
        let is_optional = live.tls.encryption.allow_non_tls && !is_first;
        if is_optional && !begins_handshake(stream, &early, endpoint).await {
            self.carry.extend_from_slice(&early);
            return;
        }
        let conn = Arc::clone(&self.session.conn);
        if !self.session.server.handshakes.allows(endpoint.options.rate_limit) {
            self.session.say(THROTTLED);
            conn.close(CloseReason::MaxConnectionsExceeded);
            return;
        }
        if secure(&conn, endpoint, stream, &early, is_first).await && is_first {
            self.greet(true);
        }
    }

    /// Reads the PROXY protocol header, which precedes TLS. Leaves any bytes after it in `buffered`.
    async fn read_proxy_header(&mut self, stream: &TcpStream, early: &mut Vec<u8>) -> bool {
        let conn = Arc::clone(&self.session.conn);
        let header = async {
            loop {
                let header = proxy_protocol::parse(early);
                if early.is_empty() || header == Ok(Header::Incomplete) {
                    let mut buffer = [0; EARLY_BYTES];
                    match read(stream, &mut buffer).await {
                        Ok(n) if n > 0 => early.extend_from_slice(&buffer[..n]),
                        _ => return Ok(Header::Absent),
                    }
                    continue;
                }
                return header;
            }
        };
        let header = timeout(PROXY_MAX, header).await.unwrap_or(Ok(Header::Absent));
        let len = match header {
            Ok(Header::Local { len }) => len,
            Ok(Header::Proxied { source, len }) => {
                let _only_once = conn.proxied.set(source);
                len
            }
            Ok(Header::Incomplete | Header::Absent) => 0,
            Err(error) => {
                let address = conn.address;
                tracing::warn!("Error reading PROXY protocol header from {address}: {error}");
                conn.close(CloseReason::ProtocolViolation);
                return false;
            }
        };
        early.drain(..len);
        self.proxy_header = false;
        true
    }
}

/// Performs the TLS handshake, starting with the already read bytes `buffered`, and enables encryption. On failure,
/// closes the connection and returns `false`.
pub(crate) async fn secure(
    conn: &Conn,
    endpoint: &Endpoint,
    stream: &TcpStream,
    early: &[u8],
    is_first: bool,
) -> bool {
    let label = conn.label();
    tracing::debug!("{label} - Starting TLS client connection handshake");
    let failure = match endpoint.accept(stream, early).await {
        Ok(session) => {
            conn.io.encrypt(session, is_first);
            tracing::debug!("{label} - TLS handshake complete");
            if let Some(tls) = conn.io.tls() {
                let (version, cipher) = (tls.version, &tls.cipher);
                tracing::debug!("{label} - TLS version {version}, cipher suite {cipher}");
            }
            return true;
        }
        Err(failure) => failure,
    };
    if let Some(detail) = failure.detail() {
        tracing::debug!("{label} - {detail}");
    }
    let text = failure.text(stream.local_addr().ok(), conn.address);
    if failure.is_probe() {
        tracing::debug!("{label} - TLS handshake error: {text}");
    } else {
        tracing::error!("{label} - TLS handshake error: {text}");
    }
    conn.close(CloseReason::TlsHandshakeFailure);
    false
}

async fn read(stream: &TcpStream, buffer: &mut [u8]) -> std::io::Result<usize> {
    loop {
        stream.readable().await?;
        match stream.try_read(buffer) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            read => return read,
        }
    }
}

/// Whether a client for which TLS is optional starts a handshake. A client that sends nothing does not.
pub(crate) async fn begins_handshake(stream: &TcpStream, early: &[u8], endpoint: &Endpoint) -> bool {
    if let Some(first) = early.first() {
        return *first == HANDSHAKE;
    }
    first_byte(stream, endpoint.options.timeout_ns()).await == Some(HANDSHAKE)
}

/// Peeks at the first byte that the client sends within the given nanoseconds.
async fn first_byte(stream: &TcpStream, within_ns: u64) -> Option<u8> {
    let mut first = [0];
    let peeked = timeout(Duration::from_nanos(within_ns), stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))).then_some(first[0])
}
