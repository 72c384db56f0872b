//! Accepts NATS clients, and refuses those above the connection limit. MQTT clients share the setup of a connection.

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
pub async fn accept(broker: Arc<Broker>, listener: Listener) {
    listener
        .accept_all(|incoming| {
            let io = Io::tcp(incoming.stream);
            admit(&broker, io, incoming.address, incoming.uses_reserved_fd);
        })
        .await;
}

/// Serves a client at `address`, unless a connection limit is reached.
pub fn admit(broker: &Arc<Broker>, io: Io, address: SocketAddr, uses_reserved_fd: bool) {
    serve_or_refuse(broker, Arc::new(new_conn(broker, io, address)), uses_reserved_fd);
}

/// The connection of a NATS or MQTT client that has yet to log in.
pub fn new_conn(broker: &Broker, io: Io, address: SocketAddr) -> Conn {
    let limits = &broker.options.limits;
    Conn::new(
        broker.next_conn_id(),
        io,
        address,
        broker.global_account(),
        limits.max_pending_bytes,
        limits.write_retry,
    )
}

/// Spawns the `task` that serves `conn`. If it panics, only this connection is closed.
pub fn spawn_client(broker: &Arc<Broker>, conn: Arc<Conn>, task: impl Future<Output = ()> + Send + 'static) {
    let broker = Arc::clone(broker);
    spawn_isolated(task, move || {
        conn.clean_up_after_panic();
        broker.on_closed(&conn, CloseReason::ProtocolViolation, Vec::new());
    });
}

/// Serves `conn`, or rejects it if a connection limit is reached.
pub fn serve_or_refuse(broker: &Arc<Broker>, conn: Arc<Conn>, uses_reserved_fd: bool) {
    if broker.on_opened(&conn) && !uses_reserved_fd {
        return spawn_client(broker, Arc::clone(&conn), serve(Arc::clone(broker), conn));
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
