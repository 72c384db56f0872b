//! Session teardown, shared by NATS and MQTT clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_broker::conn::CloseReason;
use natterjack_broker::router::sub::Sub;
use tokio::time::timeout;

use super::session::Session;
use super::task::drain;

/// Longest time to flush the backlog of a closing connection.
const LINGER: Duration = Duration::from_millis(500);

impl Session {
    /// Removes the connection's subscriptions and its count from the account, and flushes the backlog if the client
    /// still reads. Returns the close reason and the removed subscriptions.
    pub(crate) async fn close_and_flush(&mut self) -> (CloseReason, Vec<Arc<Sub>>) {
        let conn = Arc::clone(&self.conn);
        let subs: Vec<_> = {
            let mut state = conn.state.lock();
            state.subs.drain().map(|(_, sub)| sub).collect()
        };
        self.dispatcher.account.unsubscribe_all(&subs);
        subs.iter().for_each(|sub| conn.trace_unsubscribed(&sub.sid));
        self.flush();
        if self.connected {
            self.dispatcher.account.clients.fetch_sub(1, Ordering::Relaxed);
        }
        let reason = conn.state.lock().reason.unwrap_or(CloseReason::ClientClosed);
        if !reason.is_slow() && !matches!(reason, CloseReason::WriteError | CloseReason::ReadError) {
            let _timed_out = timeout(LINGER, drain(&conn)).await;
        }
        (reason, subs)
    }
}
