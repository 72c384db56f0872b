//! Subscribing and unsubscribing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::Verdict;
use natterjack_auth::access::{Action, decide};
use natterjack_broker::router::sub::Sub;
use natterjack_proto::ServerError;
use natterjack_subject::{is_valid_subject, token_count};

use super::session::Session;

impl Session {
    pub(super) fn on_sub(&mut self, subject: &[u8], queue: Option<&[u8]>, sid: &[u8]) {
        let filtered = match self.check_sub(subject, queue) {
            Ok(verdict) => verdict == Verdict::Filtered,
            Err(error) => return self.send_sub_error(&error, sid),
        };
        let sub = Sub::client(&self.conn, subject, queue, sid, filtered);
        let is_new = {
            let mut state = self.conn.state.lock();
            // A duplicate sid is ignored.
            let is_new = !state.subs.contains_key(sid);
            if is_new {
                state.subs.insert(sid.into(), Arc::clone(&sub));
            }
            is_new
        };
        if is_new {
            self.dispatcher.account.subscribe(&sub);
        }
        self.send_ok();
    }

    /// Decides whether the client may subscribe, with nats-server's order of checks.
    pub(crate) fn check_sub(&self, subject: &[u8], queue: Option<&[u8]>) -> Result<Verdict, ServerError> {
        let verdict = self.subscribe_verdict(subject, queue);
        if !verdict.is_allowed() {
            return Err(ServerError::SubscribeDenied {
                subject: subject.to_vec(),
                queue: queue.map(<[u8]>::to_vec),
            });
        }
        let limits = &self.broker.options.limits;
        if limits.max_subscription_tokens > 0 && token_count(subject) > limits.max_subscription_tokens {
            return Err(ServerError::SubscribeTooManyTokens {
                subject: subject.to_vec(),
            });
        }
        let count = self.conn.state.lock().subs.len() as u64;
        if self.max_subscriptions().is_some_and(|max| count >= max) {
            return Err(ServerError::MaximumSubscriptions);
        }
        if !is_valid_subject(subject) {
            return Err(ServerError::InvalidSubject);
        }
        Ok(verdict)
    }

    /// Checks only the client's subscribe permissions.
    pub(crate) fn subscribe_verdict(&self, subject: &[u8], queue: Option<&[u8]>) -> Verdict {
        decide(
            self.party,
            self.permissions.as_deref(),
            Action::Subscribe,
            subject,
            queue,
        )
    }

    pub(super) fn on_unsub(&mut self, sid: &[u8], max: Option<u64>) {
        let found = self.conn.state.lock().subs.get(sid).cloned();
        if let Some(sub) = found {
            sub.max.store(max.unwrap_or(0), Ordering::Relaxed);
            if max.unwrap_or(0) == 0 || sub.is_exhausted() {
                self.conn.remove_sub(&sub);
            }
        }
        self.send_ok();
    }
}
