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

use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::login::unauthenticated::Slot;
use natterjack_config::tls::Handshake;
use natterjack_net::clock;
use natterjack_net::tls::Endpoint;
use natterjack_proto::proxy_protocol::{self, Header};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::task::{Task, drain};

/// Error for a client that connects when `connection_rate_limit` is reached.
const THROTTLED: &[u8] = b"-ERR 'Connection throttling is active. Please try again later.'\r\n";
/// First byte of a TLS handshake.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;
/// Timeout for the PROXY protocol header, as in nats-server.
const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of one read before a TLS handshake, bytes.
const PRE_TLS_READ_BYTES: usize = 1024;

impl Task {
    /// Sends INFO before or after the TLS handshake. The connection may be closed when it returns.
    pub(super) async fn handshake(&mut self) {
        let conn = Arc::clone(&self.session.conn);
        natterjack_net::debug!("{} - Client connection created", conn.label());
        let config = Arc::clone(&self.session.config);
        // A WebSocket client did its TLS handshake before the upgrade request.
        let is_plain = conn.io.websocket().is_none() && !conn.is_console;
        let endpoint = config.client_tls().filter(|_| is_plain);
        let (Some(endpoint), Some(stream)) = (endpoint, conn.io.socket()) else {
            self.send_info(false);
            return;
        };
        let slot = self.session.pre_auth_slot.take();
        let slot = slot.unwrap_or_else(|| Slot::take(&self.session.broker, conn.address.ip()));
        let closed = async {
            while !conn.is_closed() {
                conn.outbound.wake.notified().await;
            }
        };
        tokio::select! {
            () = self.handshake_with_tls(&config, endpoint, &stream) => {}
            () = closed => {}
        }
        // Bytes that were already read are the start of the client's first operations.
        if !self.input.is_empty() {
            self.parse_buffered();
            self.finish_batch().await;
        }
        let session = &mut self.session;
        if let Some(deadline) = &mut session.auth_deadline {
            *deadline = clock::mono() + config.auth_timeout_ns();
        }
        if session.must_log_in() {
            session.pre_auth_slot = Some(slot);
        }
    }

    /// Sends INFO. `is_tls_first` is set if the TLS handshake preceded it.
    fn send_info(&mut self, is_tls_first: bool) {
        let session = &mut self.session;
        let mut line = Vec::new();
        let mut info = session.broker.info_for(&session.conn, false);
        info.nonce.clone_from(&session.nonce);
        info.tls_required |= is_tls_first;
        info.encode(&mut line);
        session.send(&line);
        session.dispatcher.flush();
    }

    async fn handshake_with_tls(&mut self, config: &ActiveConfig, endpoint: &Endpoint, stream: &TcpStream) {
        let is_tls_first = match endpoint.options.handshake {
            Handshake::AfterInfo => false,
            Handshake::First => true,
            Handshake::FirstWithin(ns) => peek_first_byte(stream, ns).await.is_some(),
        };
        if !is_tls_first {
            self.send_info(false);
            // All of INFO must be written before the TLS handshake starts.
            drain(&self.session.conn).await;
        }
        let mut buffered = Vec::new();
        if self.expects_proxy_header && !self.read_proxy_header(stream, &mut buffered).await {
            return;
        }
        let is_optional = config.tls.encryption.allow_non_tls && !is_tls_first;
        if is_optional && !starts_tls(stream, &buffered, endpoint).await {
            self.input.extend_from_slice(&buffered);
            return;
        }
        let conn = Arc::clone(&self.session.conn);
        if !self
            .session
            .broker
            .logins
            .tls_throttle
            .allows(endpoint.options.rate_limit)
        {
            self.session.send(THROTTLED);
            conn.close(CloseReason::MaxConnectionsExceeded);
            return;
        }
        if upgrade_to_tls(&conn, endpoint, stream, &buffered, is_tls_first).await && is_tls_first {
            self.send_info(true);
        }
    }

    /// Reads the PROXY protocol header, which precedes TLS. Leaves any bytes after it in `buffered`.
    async fn read_proxy_header(&mut self, stream: &TcpStream, buffered: &mut Vec<u8>) -> bool {
        let conn = Arc::clone(&self.session.conn);
        let header = async {
            loop {
                let header = proxy_protocol::parse(buffered);
                if buffered.is_empty() || header == Ok(Header::Incomplete) {
                    let mut buffer = [0; PRE_TLS_READ_BYTES];
                    match read(stream, &mut buffer).await {
                        Ok(n) if n > 0 => buffered.extend_from_slice(&buffer[..n]),
                        _ => return Ok(Header::Absent),
                    }
                    continue;
                }
                return header;
            }
        };
        let header = timeout(PROXY_HEADER_TIMEOUT, header)
            .await
            .unwrap_or(Ok(Header::Absent));
        let len = match header {
            Ok(Header::Local { len }) => len,
            Ok(Header::Proxied { source, len }) => {
                let _already_set = conn.proxied_address.set(source);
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
        buffered.drain(..len);
        self.expects_proxy_header = false;
        true
    }
}

/// Performs the TLS handshake, starting with the already read bytes `buffered`, and enables encryption. On failure,
/// closes the connection and returns `false`.
pub(crate) async fn upgrade_to_tls(
    conn: &Conn,
    endpoint: &Endpoint,
    stream: &TcpStream,
    buffered: &[u8],
    is_tls_first: bool,
) -> bool {
    let label = conn.label();
    natterjack_net::debug!("{label} - Starting TLS client connection handshake");
    let failure = match endpoint.accept(stream, buffered).await {
        Ok(session) => {
            conn.io.enable_tls(session, is_tls_first);
            natterjack_net::debug!("{label} - TLS handshake complete");
            if let Some(tls) = conn.io.tls() {
                let (version, cipher) = (tls.version, &tls.cipher);
                natterjack_net::debug!("{label} - TLS version {version}, cipher suite {cipher}");
            }
            return true;
        }
        Err(failure) => failure,
    };
    if let Some(detail) = failure.detail() {
        natterjack_net::debug!("{label} - {detail}");
    }
    let text = failure.text(stream.local_addr().ok(), conn.address);
    if failure.is_probe() {
        natterjack_net::debug!("{label} - TLS handshake error: {text}");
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
pub(crate) async fn starts_tls(stream: &TcpStream, buffered: &[u8], endpoint: &Endpoint) -> bool {
    if let Some(first) = buffered.first() {
        return *first == TLS_HANDSHAKE_RECORD;
    }
    peek_first_byte(stream, endpoint.options.timeout_ns()).await == Some(TLS_HANDSHAKE_RECORD)
}

/// Peeks at the first byte that the client sends within the given nanoseconds.
async fn peek_first_byte(stream: &TcpStream, timeout_ns: u64) -> Option<u8> {
    let mut first = [0];
    let peeked = timeout(Duration::from_nanos(timeout_ns), stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))).then_some(first[0])
}
