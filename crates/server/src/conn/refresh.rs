//! Applies a changed configuration to one client: updates its limits, and revalidates its login and subscriptions.

use std::sync::atomic::Ordering;

use natterjack_auth::Verdict;
use natterjack_proto::{Connect, ServerError};

use super::CloseReason;
use super::login::Cause;
use super::session::Session;
use crate::{clock, log};

impl Session {
    /// Applies the active configuration, if it has changed.
    pub(super) fn refresh(&mut self) {
        if self.conn.is_closed() || self.server.is_live_for(&self.conn, &self.live) {
            return;
        }
        self.live = self.server.live_for(&self.conn);
        let limits = &self.live.options.limits;
        let now = clock::mono();
        self.keepalive
            .adjust(now, limits.ping_interval_ns, limits.ping_max);
        self.parser.max_control_line = limits.max_control_line_bytes;
        self.parser.max_payload = Some(self.max_payload());
        if self.login.is_some() {
            // The pending login reads the configuration again before it finishes.
        } else if self.connected {
            self.log_in(self.connect.clone(), Cause::Reload);
        } else if !self.is_pinned() {
            self.conn.close(CloseReason::TlsHandshakeFailure);
        } else if self.live.requires_auth() && !self.conn.facts.lock().subs.is_empty() {
            // The client skipped CONNECT while no authentication was required, and would keep receiving messages until
            // the timeout.
            self.log_in(Connect::default(), Cause::Silence);
        } else if self.live.requires_auth() || self.conn.is_mqtt() {
            self.auth_deadline
                .get_or_insert_with(|| now + self.live.auth_timeout_ns());
        } else {
            self.auth_deadline = None;
            self.permissions = self.live.users().default_permissions();
            self.permitted.clear();
            self.conn.permit(None, self.permissions.clone());
            self.review_subscriptions();
        }
        self.lane.flush();
    }

    /// Whether `pinned_certs` allow a client that has not logged in, which a server without users still serves.
    fn is_pinned(&self) -> bool {
        let tls = self.live.endpoint_of(&self.conn).zip(self.conn.io.tls());
        tls.is_none_or(|(endpoint, tls)| endpoint.accepts(tls.peer.as_ref()))
    }

    /// Removes subscriptions that the permissions no longer allow.
    pub(super) fn review_subscriptions(&mut self) {
        let subs: Vec<_> = self.conn.facts.lock().subs.values().cloned().collect();
        for sub in subs {
            if sub.is_own() {
                continue;
            }
            let verdict = self.verdict(&sub.subject, sub.queue.as_deref());
            sub.filtered
                .store(verdict == Verdict::Filtered, Ordering::Relaxed);
            if !verdict.is_allowed() {
                self.conn.drop_sub(&sub);
                let (subject, sid) = (sub.subject.clone(), sub.sid.clone());
                self.refuse(&match sub.queue.clone() {
                    Some(queue) => ServerError::QueueSubscriptionRevoked { subject, queue, sid },
                    None => ServerError::SubscriptionRevoked {
                        subject: subject.into(),
                        sid: sid.into(),
                    },
                });
                let queue = sub.queue.as_deref().map(String::from_utf8_lossy);
                let queue = queue.map_or_else(String::new, |queue| format!(" using queue {queue:?}"));
                tracing::info!(
                    "Removed sub {:?}{queue} (sid {:?}) for {} - not authorized",
                    String::from_utf8_lossy(&sub.subject),
                    String::from_utf8_lossy(&sub.sid),
                    log::client::user(&self.conn.facts.lock())
                );
            }
        }
    }
}
