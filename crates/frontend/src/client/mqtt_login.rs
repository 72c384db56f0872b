//! Connects an MQTT client to the core: it shares the login, permissions, mappings and counters of NATS clients. The
//! MQTT task reads and writes the packets.

use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::Verdict;
use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_broker::mqtt::capture::AckReply;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::{Role, Routed};
use natterjack_broker::router::sub::Sub;
use natterjack_net::clock;
use natterjack_net::socket::write::{Backlog, Queued};
use natterjack_proto::{Connect, ServerError};
use tokio::time::timeout;

use super::handshake::{starts_tls, upgrade_to_tls};
use super::login::Cause;
use super::session::Session;

/// Longest pause of a producer for one slow receiver.
const STALL_MAX: Duration = Duration::from_millis(10);
/// Timeout for CONNECT on a server without authentication.
const CONNECT_TIMEOUT_NS: u64 = 120_000_000_000;

/// The core session of an MQTT client.
#[derive(Debug)]
pub struct MqttLogin {
    session: Session,
}

impl MqttLogin {
    /// Sets up a client that must log in before the login timeout.
    pub fn new(broker: &Arc<Broker>, conn: &Arc<Conn>) -> Self {
        let account = Arc::clone(&conn.state.lock().account);
        let mut session = Session::new(broker, conn, Dispatcher::new(broker, &account));
        let timeout_ns = match session.config.mqtt.auth_timeout_ns {
            0 if session.config.requires_auth() || session.config.mqtt.has_own_login() => {
                session.config.auth_timeout_ns()
            }
            0 => CONNECT_TIMEOUT_NS,
            configured => configured,
        };
        session.auth_deadline = Some(clock::mono().saturating_add(timeout_ns));
        Self { session }
    }

    /// The configuration this client uses.
    pub fn config(&self) -> &Arc<ActiveConfig> {
        &self.session.config
    }

    /// The dispatcher that routes the client's messages.
    pub const fn dispatcher(&mut self) -> &mut Dispatcher {
        &mut self.session.dispatcher
    }

    /// Maximum payload that the client may publish, bytes.
    pub fn max_payload(&self) -> usize {
        self.session.max_payload()
    }

    /// Queues bytes for the client.
    pub fn send(&mut self, bytes: &[u8]) {
        let session = &mut self.session;
        if session.conn.outbound.queue_protocol(bytes) == Queued::Claimed {
            session.dispatcher.schedule_flush(&session.conn);
        }
    }

    /// Authenticates the client. On failure, closes the connection and returns `false`.
    pub async fn log_in(&mut self, connect: Connect) -> bool {
        self.session.log_in(connect, Cause::Connect);
        self.session.await_pending_login().await;
        self.session.connected && !self.session.conn.is_closed()
    }

    /// Runs the TLS handshake, if configured. A WebSocket connection has already had its own.
    pub async fn tls_handshake(&mut self) {
        let (config, conn) = (Arc::clone(&self.session.config), Arc::clone(&self.session.conn));
        if let (Some(endpoint), Some(stream), None) =
            (&config.tls.mqtt, conn.io.socket(), conn.io.websocket())
            && (!config.tls.encryption.allow_non_tls || starts_tls(&stream, b"", endpoint).await)
        {
            upgrade_to_tls(&conn, endpoint, &stream, b"", true).await;
        }
    }

    /// Checks the permission to publish to `subject`, and returns the message's role. Logs a violation.
    pub fn check_publish(&mut self, subject: &[u8]) -> Option<Role> {
        let checked = self.session.check_mqtt_publish(subject);
        checked.map_err(|error| self.session.send_error(&error)).ok()
    }

    /// Whether a PUBLISH of `len` bytes has to wait for a rate limit. If so, the next call must be for the same one.
    #[inline]
    pub fn must_wait(&mut self, len: usize) -> bool {
        let Session { quota, conn, .. } = &mut self.session;
        // MQTT acknowledges with packets of its own, so no topic is exempt from the rate as `$JS.ACK.` is.
        quota
            .as_mut()
            .is_some_and(|quota| quota.must_wait(conn, b"", len))
    }

    /// Counts a will of `bytes` against the user's rates, and waits for its turn. Returns `false` if that is too far off.
    pub async fn charge_will(&mut self, bytes: usize) -> bool {
        let Some(quota) = &self.session.quota else {
            return true;
        };
        let wait = quota.charge_will(&self.session.conn, bytes);
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            tokio::time::sleep(wait).await;
        }
        wait.is_some()
    }

    /// When the PUBLISH that waits is to be checked again, monotonic nanoseconds.
    pub fn rate_due_ns(&self) -> u64 {
        self.session.rate_due_ns()
    }

    /// Routes a message as the client's. `ack` is its reply subject if a stream captures it.
    pub fn route(&mut self, message: &Routed<'_>, ack: Option<AckReply<'_>>) {
        let session = &mut self.session;
        session.received.add(message.body.len());
        let from = Some(&session.conn);
        session
            .dispatcher
            .route_with_ack(&Routed { from, ..*message }, ack);
    }

    /// Checks the permission to subscribe to `subject`, without logging.
    pub fn subscribe_verdict(&self, subject: &[u8]) -> Verdict {
        self.session.subscribe_verdict(subject, None)
    }

    /// Checks the permissions and limits for a subscription. Logs a refusal.
    pub fn check_sub(
        &mut self,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
    ) -> Result<Verdict, ServerError> {
        let checked = self.session.check_sub(subject, queue);
        checked.inspect_err(|error| self.session.send_sub_error(error, sid))
    }

    /// Adds a subscription.
    pub fn subscribe(&self, sub: &Arc<Sub>) {
        let mut state = self.session.conn.state.lock();
        state.subs.insert(sub.sid.clone(), Arc::clone(sub));
        drop(state);
        self.session.dispatcher.account.subscribe(sub);
    }

    /// When the next timer is due, monotonic nanoseconds.
    pub fn deadline(&self) -> u64 {
        let session = &self.session;
        let mut deadline = session.auth_deadline.unwrap_or(u64::MAX);
        if let Some(end) = session.login_expiry {
            deadline = deadline.min(end.at);
        }
        if let Some(since) = session.conn.outbound.blocked_since() {
            let waited = u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX);
            let limit = session.config.options.limits.write_deadline_ns;
            deadline = deadline.min(clock::mono().saturating_add(limit.saturating_sub(waited)));
        }
        deadline
    }

    /// Closes the connection on an authentication timeout, an expired JWT or a missed write deadline.
    pub fn on_timer(&mut self) {
        let session = &mut self.session;
        let now = clock::mono();
        if session.auth_deadline.is_some_and(|at| at <= now) {
            session.close_with_error(
                Some(&ServerError::AuthenticationTimeout),
                CloseReason::AuthenticationTimeout,
            );
        }
        session.close_if_expired(now);
        let limit = u128::from(session.config.options.limits.write_deadline_ns);
        let blocked = session.conn.outbound.blocked_since();
        if blocked.is_some_and(|since| since.elapsed().as_nanos() > limit) {
            session.conn.close(CloseReason::SlowConsumerWriteDeadline);
        }
    }

    /// Applies the active configuration, and returns whether it has changed. A client whose account changes is
    /// disconnected, and may reconnect.
    pub async fn refresh(&mut self) -> bool {
        let config = Arc::clone(&self.session.config);
        self.session.apply_config();
        self.session.await_pending_login().await;
        !Arc::ptr_eq(&config, &self.session.config)
    }

    /// Flushes queued messages, and waits if subscribers or streams cannot keep up.
    pub async fn flush(&mut self) {
        self.session.flush();
        if let Some(slow) = self.session.dispatcher.take_stalled()
            && !Arc::ptr_eq(&slow, &self.session.conn)
            && !self.session.config.options.no_fast_producer_stall
        {
            // Register before checking the backlog, so that no notification is missed.
            let drained = slow.outbound.drained.notified();
            if slow.outbound.backlog() == Backlog::Stalled {
                let _timed_out = timeout(STALL_MAX, drained).await;
            }
        }
        self.session.wait_for_backpressure().await;
    }

    /// Removes the connection from its account and the server.
    pub async fn finish(&mut self) {
        let (reason, subs) = self.session.close_and_flush().await;
        let conn = &self.session.conn;
        conn.send_close_frame(reason);
        conn.io.shutdown();
        self.session.broker.on_closed(conn, reason, subs);
        conn.outbound.discard();
    }
}
