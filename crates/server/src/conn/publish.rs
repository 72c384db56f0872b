//! Publishing: checks a message and hands it to the router.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_auth::Verdict;
use natterjack_auth::access::{Action, decide};
use natterjack_proto::{Publish, ServerError};
use natterjack_subject::is_valid_publish;

use super::Conn;
use super::session::Session;
use crate::router::lane::{Lane, Mapped};
use crate::router::message::{Routed, no_responders};
use crate::router::sub::Target;

impl Session {
    pub(super) fn on_publish(&mut self, publish: &Publish<'_>, shared: Option<&Bytes>) {
        self.count.add(publish.body.len());
        if self.connect.pedantic && !is_valid_publish(publish.subject) {
            self.refuse(&ServerError::InvalidPublishSubject);
        }
        let conn = Arc::clone(&self.conn);
        let mut message = Routed {
            subject: publish.subject,
            reply: publish.reply,
            headers_len: publish.headers().len(),
            body: publish.body,
            shared,
            from: Some(&conn),
            ..Routed::default()
        };
        let mapped = match self.lane.mapped(publish.subject) {
            Mapped::Unchanged => None,
            Mapped::To(subject) => Some(subject),
            Mapped::Dropped => return self.say_ok(),
        };
        let mut changed = None;
        if message.headers_len > 0 && self.lane.may_be_traced(message.headers()) {
            match self.trace_publish(&message, mapped.as_deref()) {
                ControlFlow::Continue(rewritten) => changed = rewritten,
                ControlFlow::Break(()) => return,
            }
        }
        message.subject = mapped.as_deref().unwrap_or(publish.subject);
        if let Some(changed) = &changed {
            message = changed.apply(&message);
        }
        if let Err(error) = self.check_publish(message.subject, message.reply) {
            self.refuse(&error);
            if let Some(trace) = self.lane.trace.take() {
                trace.report.ingress_error(&error.text());
                trace.send(&mut self.lane);
            }
            return;
        }
        self.say_ok();
        if self.lane.account.answers.are_timed_elsewhere(message.subject) {
            self.lane.name_responder(message.subject, &conn);
        }
        let taken = self.lane.route(&message);
        let trace = self.lane.trace.take();
        if !taken
            && self.connect.no_responders
            && let Some(reply) = publish.reply
        {
            say_no_responders(&mut self.lane, &conn, reply, message.subject);
        }
        if let Some(trace) = trace {
            trace.send(&mut self.lane);
        }
    }

    /// Checks whether the client may publish to `subject` with the reply subject `reply`.
    pub(super) fn check_publish(&mut self, subject: &[u8], reply: Option<&[u8]>) -> Result<(), ServerError> {
        if !self.may_publish(subject) {
            return Err(ServerError::PublishDenied {
                subject: subject.to_vec(),
            });
        }
        let permissions = self.permissions.as_deref();
        match reply {
            Some(reply) if !decide(self.party, permissions, Action::Reply, reply, None).is_allowed() => {
                Err(ServerError::PublishReplyDenied {
                    reply: reply.to_vec(),
                })
            }
            _ => Ok(()),
        }
    }

    fn may_publish(&mut self, subject: &[u8]) -> bool {
        let party = self.party;
        let ask = |permissions| decide(party, permissions, Action::Publish, subject, None);
        let verdict = match (&self.permissions, self.permitted.get(subject)) {
            (None, _) => ask(None),
            (_, Some(verdict)) => *verdict,
            (Some(permissions), None) => {
                let verdict = ask(Some(permissions));
                self.remember(subject, verdict)
            }
        };
        verdict.is_allowed() || (verdict == Verdict::Denied && self.conn.may_answer(subject))
    }
}

/// Sends a 503 no-responders status, only to the publisher's own subscription on `reply`.
pub(crate) fn say_no_responders(lane: &mut Lane, publisher: &Arc<Conn>, reply: &[u8], subject: &[u8]) {
    let block = no_responders(subject);
    let found = lane.matches(reply);
    let own = found
        .plain
        .iter()
        .find(|s| matches!(&s.0.target, Target::Client(conn) if Arc::ptr_eq(conn, publisher)));
    let Some(own) = own.map(|s| Arc::clone(&s.0)) else {
        return;
    };
    let message = Routed {
        subject: reply,
        headers_len: block.len(),
        body: &block,
        ..Routed::default()
    };
    lane.route_to_one(&own, &message);
}
