//! Graceful shutdown: waits for a running reload, closes MQTT clients, stops JetStream and makes its data durable, then
//! closes the other connections. A deadline exits the process if that hangs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::system;
use tokio::time::timeout;

use crate::process::ports;
use crate::server::Server;

/// How long to wait for connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a running reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Deadline for the whole shutdown. Kubernetes kills a pod after 30 s by default.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// The part of that deadline that is reserved for the final log line.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// Cancels the deadline when it is dropped.
pub(crate) type Deadline = [SyncSender<()>; 2];

/// Exits the process after [`SHUTDOWN_TIMEOUT`]. Uses dedicated threads, since a hung disk can block every runtime
/// worker and the log. The store then recovers as after a kill.
#[expect(clippy::exit, reason = "hung threads cannot be joined")]
pub(crate) fn set_deadline() -> Deadline {
    let after = |delay: Duration, action: fn()| {
        let (sender, cancelled) = sync_channel(0);
        let _ignored = std::thread::Builder::new().spawn(move || {
            if cancelled.recv_timeout(delay) == Err(RecvTimeoutError::Timeout) {
                action();
            }
        });
        sender
    };
    let log = after(SHUTDOWN_TIMEOUT.saturating_sub(LOG_TIMEOUT), || {
        tracing::error!(
            "Shutdown did not finish within {SHUTDOWN_TIMEOUT:?}, probably because the disk hangs: exiting"
        );
    });
    [log, after(SHUTDOWN_TIMEOUT, || std::process::exit(1))]
}

/// Waits for at most [`CLOSE_TIMEOUT`] until no open connection `is_awaited`.
async fn wait_until_closed(broker: &Broker, is_awaited: impl Fn(&Conn) -> bool) {
    let all_closed = async {
        while broker.connections().iter().any(|conn| is_awaited(conn)) {
            let _timed_out = timeout(Duration::from_millis(20), broker.last_conn_closed()).await;
        }
    };
    let _timed_out = timeout(CLOSE_TIMEOUT, all_closed).await;
}

/// Their wills need JetStream and the links to other servers.
async fn close_mqtt_clients(broker: &Broker) {
    for conn in broker.connections().iter().filter(|conn| conn.is_mqtt()) {
        conn.close(CloseReason::ServerShutdown);
    }
    wait_until_closed(broker, Conn::is_mqtt).await;
}

/// Shuts the server down gracefully.
pub(crate) async fn stop(server: &Arc<Server>) {
    let broker = &server.broker;
    tracing::info!("Initiating Shutdown...");
    broker.ready.store(false, Ordering::Release);
    // A running reload may be turning JetStream on or off. Holding the lock also prevents further reloads.
    let _reload_guard = timeout(RELOAD_TIMEOUT, broker.reload_lock.lock()).await;
    close_mqtt_clients(broker).await;
    server.jetstream_host.shut_down().await;
    system::on_shutdown(broker);
    for conn in broker.clients_and_links() {
        conn.close(CloseReason::ServerShutdown);
    }
    wait_until_closed(broker, |_| true).await;
    if let Some(folder) = &broker.config.load().options.ports_file_dir {
        ports::remove_ports(folder);
    }
    broker.ocsp.save();
    tracing::info!("Server Exiting..");
}
