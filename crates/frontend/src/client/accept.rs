//! Accepts NATS clients, and refuses those above the connection limit.

use std::net::SocketAddr;
use std::sync::Arc;

use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_net::listen::Listener;
use natterjack_net::socket::io::Io;
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::{ServerError, encode};

use crate::client::task::serve;

/// Accepts clients until the task is aborted.
pub async fn accept(broker: Arc<Broker>, mut listener: Listener) {
    loop {
        let incoming = listener.next().await;
        let io = Io::tcp(incoming.stream);
        admit(&broker, io, incoming.address, incoming.uses_reserved_fd);
        if incoming.uses_reserved_fd {
            listener.back_off_for_reserved_fd().await;
        }
    }
}

/// Serves a client at `address`, unless a connection limit is reached.
pub fn admit(broker: &Arc<Broker>, io: Io, address: SocketAddr, uses_reserved_fd: bool) {
    let limits = &broker.options.limits;
    let conn = Conn::new(
        broker.next_conn_id(),
        io,
        address,
        broker.global_account(),
        limits.max_pending_bytes,
        limits.write_retry,
    );
    serve_or_refuse(broker, Arc::new(conn), uses_reserved_fd);
}

/// Serves `conn`, or rejects it if a connection limit is reached.
pub fn serve_or_refuse(broker: &Arc<Broker>, conn: Arc<Conn>, uses_reserved_fd: bool) {
    if broker.on_opened(&conn) && !uses_reserved_fd {
        let (owner, failed) = (Arc::clone(broker), Arc::clone(&conn));
        spawn_isolated(serve(Arc::clone(broker), conn), move || {
            failed.clean_up_after_panic();
            owner.on_closed(&failed, CloseReason::ProtocolViolation, Vec::new());
        });
        return;
    }
    let label = conn.label();
    natterjack_net::debug!("{label} - Client connection created");
    let text = ServerError::MaximumConnections.text();
    natterjack_net::trace!("{label} - ->> [-ERR {text}]");
    tracing::error!("{label} - {text}");
    let mut out = Vec::new();
    broker.info_for(&conn, false).encode(&mut out);
    encode::err(&mut out, &ServerError::MaximumConnections);
    let _ignored = conn.io.try_write(&out);
    conn.close(CloseReason::MaxConnectionsExceeded);
    conn.send_close_frame(CloseReason::MaxConnectionsExceeded);
    conn.io.shutdown();
    broker.on_closed(&conn, CloseReason::MaxConnectionsExceeded, Vec::new());
}
