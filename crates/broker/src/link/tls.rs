//! The TLS handshake of routes, gateways and leaf nodes, with nats-server's log lines.

use std::fmt::Display;

use natterjack_net::tls::{Endpoint, Failure};
use tokio::net::TcpStream;

use super::Refused;
use crate::conn::{CloseReason, Conn, Kind};

/// Runs the handshake on `stream`, the socket of `conn`, and logs a failure. `host` is the expected name on the
/// dialling side. `is_first` marks a leaf node connection whose handshake precedes INFO.
pub(super) async fn handshake(
    conn: &Conn,
    stream: &TcpStream,
    endpoint: &Endpoint,
    host: Option<&str>,
    is_first: bool,
) -> Result<(), Failure> {
    let (label, protocol) = (conn.label(), protocol(conn));
    let side = if host.is_some() { "client" } else { "server" };
    natterjack_net::debug!("{label} - Starting TLS {protocol} {side} handshake");
    let result = match host {
        Some(host) => endpoint.connect_raw(conn.io.raw(stream), host).await,
        None => endpoint.accept(stream, &[]).await,
    };
    let session = result.inspect_err(|failure| {
        if let Some(detail) = failure.detail().filter(|_| conn.kind() != Kind::Leaf) {
            natterjack_net::debug!("{label} - {detail}");
        }
        log_error(conn, failure.text(stream.local_addr().ok(), conn.address));
    })?;
    conn.io.enable_tls(session, is_first);
    Ok(())
}

/// Logs why the handshake on `conn` failed or could not start.
pub(super) fn log_error(conn: &Conn, reason: impl Display) {
    tracing::error!(
        "{} - TLS {} handshake error: {reason}",
        conn.label(),
        protocol(conn)
    );
}

/// Closes a connection whose handshake failed.
pub(super) const FAILED: Refused = Refused::silent(CloseReason::TlsHandshakeFailure);

fn protocol(conn: &Conn) -> &'static str {
    match conn.kind() {
        Kind::Route => "route",
        Kind::Gateway => "gateway",
        _ => "leafnode",
    }
}
