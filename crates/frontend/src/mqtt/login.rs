//! Connects an MQTT client to the core: it shares the login, permissions, mappings and counters of NATS clients. The
//! MQTT task reads and writes the packets.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::Verdict;
use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn, log_text};
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::Sub;
use natterjack_net::socket::write::{Backlog, Queued};
use natterjack_net::{clock, log};
use natterjack_proto::{Connect, ServerError, encode};
use tokio::time::timeout;

use crate::client::login::Cause;
use crate::client::session::Session;
use crate::mqtt;

/// Longest pause of a producer for one slow receiver.
const STALL_MAX: Duration = Duration::from_millis(10);
/// Timeout for CONNECT on a server without authentication.
const CONNECT_TIMEOUT_NS: u64 = 120_000_000_000;

/// Whether a retry may succeed after the error in the `-ERR` line. MQTT clients give up after "not authorized".
fn is_transient(line: &[u8]) -> bool {
    [
        ServerError::AuthenticationTimeout,
        ServerError::MaximumAccountConnections,
    ]
    .iter()
    .any(|error| {
        let mut encoded = Vec::new();
        encode::err(&mut encoded, error);
        encoded == line
    })
}

impl Session {
    /// Translates a NATS protocol line for an MQTT client: a permanent login error becomes a CONNACK, and other lines
    /// are only traced.
    pub(crate) fn send_to_mqtt_client(&mut self, bytes: &[u8]) {
        if !self.connected && bytes.starts_with(b"-ERR") && !is_transient(bytes) {
            let connack = mqtt::not_authorized_connack(&self.conn);
            self.queue(&connack);
        } else if log::is_trace_enabled()
            && let Some(text) = log_text::sent(bytes)
        {
            natterjack_net::trace!("{} - ->> [{text}]", self.conn.label());
        }
    }

    /// Queues bytes without translation.
    fn queue(&mut self, bytes: &[u8]) {
        if self.conn.outbound.queue_protocol(bytes) == Queued::Claimed {
            let conn = Arc::clone(&self.conn);
            self.dispatcher.schedule_flush(&conn);
        }
    }
}

/// The core session of an MQTT client.
#[derive(Debug)]
pub(crate) struct MqttLogin {
    session: Session,
}

impl MqttLogin {
    /// Sets up a client that must log in before the login timeout.
    pub(super) fn new(broker: &Arc<Broker>, conn: &Arc<Conn>) -> Self {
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
    pub(super) fn config(&self) -> &Arc<ActiveConfig> {
        &self.session.config
    }

    /// The dispatcher that routes the client's messages.
    pub(super) const fn dispatcher(&mut self) -> &mut Dispatcher {
        &mut self.session.dispatcher
    }

    /// Maximum payload that the client may publish, bytes.
    pub(crate) fn max_payload(&self) -> usize {
        self.session.max_payload()
    }

    /// Queues bytes for the client.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.session.queue(bytes);
    }

    /// Authenticates the client. On failure, closes the connection and returns `false`.
    pub(crate) async fn log_in(&mut self, connect: Connect) -> bool {
        self.session.log_in(connect, Cause::Connect);
        self.session.await_pending_login().await;
        self.session.connected && !self.session.conn.is_closed()
    }

    /// Publishes a message from the client. Returns its subject after the account's mappings, or `None` if it was
    /// denied or a mapping dropped it.
    pub(super) fn publish<'a>(
        &mut self,
        subject: &'a [u8],
        headers_len: usize,
        body: &[u8],
    ) -> Option<Cow<'a, [u8]>> {
        let session = &mut self.session;
        session.received.add(body.len());
        let subject = session
            .dispatcher
            .apply_mappings(subject)
            .subject(subject.into())?;
        let checked = session.check_publish(&subject, None);
        let role = checked.map_err(|error| session.send_error(&error)).ok()?;
        let conn = Arc::clone(&session.conn);
        session.dispatcher.route(&Routed {
            subject: &subject,
            headers_len,
            body,
            from: Some(&conn),
            role,
            ..Routed::default()
        });
        Some(subject)
    }

    /// Whether the client may publish to `subject` once subject mappings are applied. Logs a permissions violation if not.
    pub(crate) fn check_publish(&mut self, subject: &[u8]) -> bool {
        let session = &mut self.session;
        let mapped = session.dispatcher.apply_mappings(subject).subject(subject.into());
        let checked = session.check_publish(mapped.as_deref().unwrap_or(subject), None);
        checked.map_err(|error| session.send_error(&error)).is_ok()
    }

    /// Checks the permission to subscribe to `subject`, without logging.
    pub(crate) fn subscribe_verdict(&self, subject: &[u8]) -> Verdict {
        self.session.subscribe_verdict(subject, None)
    }

    /// Whether the client may subscribe to `subject`; logs a refusal.
    pub(crate) fn check_sub(&mut self, subject: &[u8], sid: &[u8]) -> Option<Verdict> {
        self.session
            .check_sub(subject, None)
            .map_err(|error| self.session.send_sub_error(&error, sid))
            .ok()
    }

    /// Adds a subscription.
    pub(super) fn subscribe(&self, sub: &Arc<Sub>) {
        let mut state = self.session.conn.state.lock();
        state.subs.insert(sub.sid.clone(), Arc::clone(sub));
        drop(state);
        self.session.dispatcher.account.subscribe(sub);
    }

    /// When the next timer is due, monotonic nanoseconds.
    pub(crate) fn deadline(&self) -> u64 {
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
    pub(crate) fn on_timer(&mut self) {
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
    pub(crate) async fn refresh(&mut self) -> bool {
        let config = Arc::clone(&self.session.config);
        self.session.apply_config();
        self.session.await_pending_login().await;
        !Arc::ptr_eq(&config, &self.session.config)
    }

    /// Flushes queued messages, and waits if subscribers or streams cannot keep up.
    pub(crate) async fn flush(&mut self) {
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
    pub(crate) async fn finish(&mut self) {
        let (reason, subs) = self.session.close_and_flush().await;
        let conn = &self.session.conn;
        conn.send_close_frame(reason);
        conn.io.shutdown();
        self.session.broker.on_closed(conn, reason, subs);
        conn.outbound.discard();
    }
}
