//! Lame duck mode: notifies clients that the server is about to stop, then disconnects them gradually so that they do
//! not overload the other servers. The server exits after the last client.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::system;
use tokio::time::{Instant, timeout_at};

use crate::server::Server;

/// Maximum pause between closing two connections.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Minimum pause; below it, connections are closed in batches.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Returns the batch size and the pause that spread `count` connections over `span`.
fn pace(count: usize, span: Duration) -> (usize, Duration) {
    let pause = span / u32::try_from(count.max(1)).unwrap_or(u32::MAX);
    if pause >= PAUSE_MIN {
        return (1, pause.min(PAUSE_MAX));
    }
    let pauses = usize::try_from(span.as_millis()).unwrap_or(usize::MAX).max(1);
    (count.div_ceil(pauses), PAUSE_MIN)
}

/// Notifies clients, and returns once all have left or were closed. The caller must have stopped accepting new ones.
pub(crate) async fn run(server: &Arc<Server>) {
    let broker = &server.broker;
    tracing::info!("Entering lame duck mode, stop accepting new clients");
    broker.lame_duck.store(true, Ordering::Release);
    broker.ready.store(false, Ordering::Release);
    server.jetstream_host.enter_lame_duck_mode().await;
    system::on_lame_duck(broker);
    if let Some(cluster) = broker.cluster.get() {
        cluster.announce_lame_duck(broker);
    }
    notify_clients(broker);
    let limits = &broker.options.limits;
    let grace = Duration::from_nanos(limits.lame_duck_grace_ns);
    if wait_until_empty(broker, Instant::now() + grace).await {
        return;
    }
    tracing::info!("Closing existing clients");
    let span = Duration::from_nanos(limits.lame_duck_duration_ns).saturating_sub(grace);
    let conns = broker.connections();
    let (batch, pause) = pace(conns.len(), span);
    for chunk in conns.chunks(batch) {
        for conn in chunk {
            conn.close(CloseReason::ServerShutdown);
        }
        // Jitter prevents servers that entered lame duck mode together from closing connections in lockstep.
        let delay = pause.mul_f64(f64::midpoint(1.0, rand::random::<f64>()));
        if wait_until_empty(broker, Instant::now() + delay).await {
            return;
        }
    }
}

/// Waits until no connection is left. Returns `false` if `deadline` passes first.
async fn wait_until_empty(broker: &Broker, deadline: Instant) -> bool {
    loop {
        let emptied = broker.last_conn_closed();
        if broker.connection_count() == 0 {
            return true;
        }
        if timeout_at(deadline, emptied).await.is_err() {
            return broker.connection_count() == 0;
        }
    }
}

/// Sends the lame duck INFO to every client that accepts asynchronous INFO.
fn notify_clients(broker: &Broker) {
    for conn in broker.connections() {
        if conn.accepts_async_info.load(Ordering::Relaxed) {
            notify_client(broker, &conn);
        }
    }
}

/// Sends one client an INFO with `ldm` set, which asks it to reconnect to another server.
pub(crate) fn notify_client(broker: &Broker, conn: &Conn) {
    let mut info = broker.info_for(conn, false);
    info.ldm = true;
    conn.send_async_info(&info);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_clients_are_closed_in_batches() {
        assert_eq!(pace(0, Duration::from_secs(30)), (1, PAUSE_MAX));
        assert_eq!(pace(10, Duration::from_secs(110)), (1, PAUSE_MAX));
        assert_eq!(
            pace(300, Duration::from_secs(30)),
            (1, Duration::from_millis(100))
        );
        assert_eq!(pace(60_000, Duration::from_secs(30)), (2, PAUSE_MIN));
        assert_eq!(pace(10, Duration::ZERO), (10, PAUSE_MIN));
    }
}
