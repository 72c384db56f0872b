//! Handles published messages and sends pub acks.

mod held;

use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX};
use natterjack_jsapi::extensions::dead_letter::is_dead_letter;
use natterjack_jsapi::pub_ack::{self, PubAck};
use natterjack_jsapi::stream::Retention;
use natterjack_jsapi::{ApiError, GoTime, errors, headers};
use natterjack_store::{Seq, seeded};
use natterjack_subject::names::nuid;

pub(super) use self::held::Held;
use super::fast::flow_ack;
use super::{AckDetail, PendingAck, StreamGroup, Waiters};
use crate::clock::Now;
use crate::consumer::Consumers;
use crate::effect::{Effects, Stored};
use crate::stream::{
    AbandonReason, BatchOutcome, BufferedMessage, Incoming, Verdict, fast, value, without_server_claims,
};

/// The codes of a wrong last message id and a wrong last sequence.
const CONFLICTS: [u16; 3] = [10070, 10071, 10164];

/// The refusal of a message that expected another last one. It is a read: a deposed leader's may be wrong.
#[derive(Debug)]
pub struct Conflict {
    /// The publisher's reply subject.
    pub reply: Vec<u8>,
    /// The pub ack with the error.
    pub response: Vec<u8>,
}

/// Returns a predicate for whether retention keeps messages on a subject.
pub(super) fn interest_in(
    retention: Retention,
    consumers: &mut Consumers,
) -> impl FnMut(&[u8]) -> bool + use<'_> {
    move |subject| retention != Retention::Interest || consumers.interest_in(subject)
}

impl StreamGroup {
    /// Size of the open atomic batches, which the next published message may commit.
    #[must_use]
    pub const fn open_batch_bytes(&self) -> usize {
        self.stream.atomic_batches.bytes()
    }

    /// Handles a published message. Rejections are answered at once, everything else when it is durable. Returns the
    /// verdict, or `None` for a message that is [held](Self::hold) or belongs to an atomic or fast batch.
    pub fn publish(&mut self, now: Now, message: &Incoming<'_>, fx: &mut dyn Effects) -> Option<Verdict> {
        if let Some(held) = &mut self.held {
            held.push(message);
            return None;
        }
        if self.batch_is_full() {
            self.close_batch();
        }
        if self.batch.is_empty() {
            self.open_waiters.received_ns = fx.received_ns();
        }
        let cleaned = match message.headers {
            [] => None,
            block => {
                let kept = self.stream.without_origin_directives(message);
                without_server_claims(kept.as_deref().unwrap_or(block)).or(kept)
            }
        };
        let message = &Incoming {
            headers: cleaned.as_deref().unwrap_or(message.headers),
            ..*message
        };
        if fast::is_fast_batch(message)
            && let Some(reply) = message.reply
        {
            self.publish_fast(now, message, reply, fx);
            return None;
        }
        if !message.headers.is_empty()
            && let Some(id) = value(message.headers, headers::BATCH_ID)
        {
            self.publish_batched(now, id, message, fx);
            return None;
        }
        // A dead letter must not vanish, and its sender repeats it until it gets an ack.
        let config = &self.stream.config;
        let is_letter = (config.no_ack || config.retention == Retention::Interest)
            && message.reply.is_some()
            && is_dead_letter(message.headers);
        let verdict = if is_letter && !self.destination(now, message.subject).1 {
            Verdict::Refused(errors::stream_store_failed(
                "no consumer has interest in the dead letter",
            ))
        } else {
            self.decide(now, message)
        };
        if let Verdict::Refused(error) = &verdict {
            self.report_refusal(error, fx);
        }
        let reply = message.reply.filter(|_| !self.stream.config.no_ack || is_letter);
        // MQTT subscribers receive a retained message before it is stored; one that comes too late for that must find it.
        if reply.is_none() || message.subject.starts_with(b"$MQTT.rmsgs.") {
            self.last_awaited = self.stream.overlay.last_seq;
        }
        let Some(reply) = reply else { return Some(verdict) };
        match &verdict {
            Verdict::Stored(seq) | Verdict::Skipped(seq) => {
                self.open_waiters.ack(reply, *seq, AckDetail::None)
            }
            Verdict::Counted(seq, value) => {
                self.open_waiters
                    .ack(reply, *seq, AckDetail::Value(value.as_str().into()))
            }
            Verdict::Duplicate(seq) => self.ack_after_all(reply, *seq, AckDetail::Duplicate, fx),
            Verdict::Refused(error) => self.refuse_publish(reply, error, fx),
        }
        Some(verdict)
    }

    /// Checks a trace-only message without storing it. If [`Self::publish`] would refuse it or find a duplicate, answers
    /// the publisher in the same way and returns that verdict.
    pub fn dry_run(&mut self, now: Now, message: &Incoming<'_>, fx: &mut dyn Effects) -> Option<Verdict> {
        let (subject, has_interest) = self.destination(now, message.subject);
        let transformed = Incoming {
            subject: &subject,
            ..*message
        };
        let verdict = self
            .stream
            .admit(now, &transformed, &mut |_| has_interest)
            .err()?;
        match (&verdict, message.reply.filter(|_| !self.stream.config.no_ack)) {
            (Verdict::Duplicate(seq), Some(reply)) => {
                self.ack_after_all(reply, *seq, AckDetail::Duplicate, fx)
            }
            (Verdict::Refused(error), Some(reply)) => self.refuse_publish(reply, error, fx),
            _ => {}
        }
        Some(verdict)
    }

    /// Decides on a single message or one of a fast batch.
    pub(super) fn decide(&mut self, now: Now, message: &Incoming<'_>) -> Verdict {
        let mut interest = interest_in(self.stream.config.retention, &mut self.consumers);
        self.stream.decide(now, message, &mut self.batch, &mut interest)
    }

    /// Subject under which a message on `subject` is stored, and whether there is interest in it.
    pub fn destination(&mut self, now: Now, subject: &[u8]) -> (Vec<u8>, bool) {
        let stored = self.stream.stored_subject(now, subject);
        let stored = stored.unwrap_or_else(|| subject.to_vec());
        let interest = self.has_interest(&stored);
        (stored, interest)
    }

    /// Whether retention keeps messages on `subject`.
    pub(super) fn has_interest(&mut self, subject: &[u8]) -> bool {
        interest_in(self.stream.config.retention, &mut self.consumers)(subject)
    }

    /// Reports a rejection to the log and to monitoring, whether or not the publisher waits for a reply.
    pub(super) fn report_refusal(&self, error: &ApiError, fx: &mut dyn Effects) {
        if [errors::ACCOUNT_RESOURCES_EXCEEDED, errors::INSUFFICIENT_RESOURCES].contains(error) {
            fx.out_of_room(error, self.stream.config.storage);
        }
        fx.refused(error);
    }

    pub(super) fn refuse_publish(&mut self, reply: &[u8], error: &ApiError, fx: &mut dyn Effects) {
        self.json.clear();
        pub_ack::refused(&mut self.json, &self.names.stream, error);
        let is_conflict = CONFLICTS.contains(&error.err_code);
        // A conflict may reveal a message in flight, which the client's next read must not miss.
        if is_conflict && !seeded::has("conflict-unconfirmed") {
            self.last_awaited = self.stream.overlay.last_seq;
        }
        match &mut self.conflicts {
            Some(conflicts) if is_conflict => conflicts.push(Conflict {
                reply: reply.to_vec(),
                response: self.json.clone(),
            }),
            _ => _ = fx.send(reply, None, &[], &self.json),
        }
    }

    /// From now on keeps each [`Conflict`] for [`Self::take_conflicts`], instead of sending it.
    pub fn keep_conflicts(&mut self) {
        self.conflicts.get_or_insert_default();
    }

    /// The conflicts since the last call. The caller sends them once it has confirmed that it still leads.
    pub fn take_conflicts(&mut self) -> Vec<Conflict> {
        self.conflicts.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn publish_batched(&mut self, now: Now, id: &[u8], message: &Incoming<'_>, fx: &mut dyn Effects) {
        let outcome = if let Err(error) = self.stream.check_writable() {
            BatchOutcome::Refused(error, None)
        } else {
            match self.stream.check_size(message) {
                Ok(()) if !self.stream.config.allow_atomic => {
                    BatchOutcome::Refused(errors::ATOMIC_PUBLISH_DISABLED, None)
                }
                Ok(()) => {
                    let renamed = self.stream.stored_subject(now, message.subject);
                    let subject = renamed.as_deref().unwrap_or(message.subject);
                    let buffered = BufferedMessage::new(subject, message.headers, message.payload);
                    self.stream
                        .atomic_batches
                        .push(now, id, buffered, &self.stream.batch_limits)
                }
                Err(error) => BatchOutcome::Refused(error, None),
            }
        };
        let reply = message.reply.filter(|_| !self.stream.config.no_ack);
        match outcome {
            BatchOutcome::Buffered => {
                if let Some(reply) = reply {
                    fx.send(reply, None, &[], &[]);
                }
            }
            BatchOutcome::Commit(messages) => self.commit_batch(now, id, &messages, reply, fx),
            BatchOutcome::Refused(error, abandoned) => {
                if let Some(why) = abandoned {
                    self.advise_abandoned(now, id, why, fx);
                }
                if let Some(reply) = reply {
                    self.refuse_publish(reply, &error, fx);
                }
            }
        }
    }

    fn commit_batch(
        &mut self,
        now: Now,
        id: &[u8],
        messages: &[BufferedMessage],
        reply: Option<&[u8]>,
        fx: &mut dyn Effects,
    ) {
        let retention = self.stream.config.retention;
        let done = self.stream.commit_batch(
            now,
            messages,
            &mut self.batch,
            &mut interest_in(retention, &mut self.consumers),
        );
        if let Err(error) = &done {
            self.report_refusal(error, fx);
        }
        let Some(reply) = reply else {
            self.last_awaited = self.stream.overlay.last_seq;
            return;
        };
        match done {
            Ok(seq) => {
                let id = String::from_utf8_lossy(id).into_owned();
                let detail = AckDetail::Batch(id.into(), messages.len() as u64);
                self.open_waiters.ack(reply, seq, detail);
            }
            Err(error) => self.refuse_publish(reply, &error, fx),
        }
    }

    /// Publishes the advisory for an abandoned batch, in the stream's account and in the system account.
    fn advise_abandoned(&self, now: Now, id: &[u8], why: AbandonReason, fx: &mut dyn Effects) {
        let names = &self.names;
        let subject = format!("{ADVISORY_PREFIX}STREAM.BATCH_ABANDONED.{}", names.stream);
        let (own, system) = (
            fx.wants_advisory(subject.as_bytes()),
            fx.wants_system_advisory(subject.as_bytes()),
        );
        if !own && !system {
            return;
        }
        let event_id = nuid(&mut || fx.random());
        let encode_event = |account: Option<&str>| {
            advisory::event("stream_batch_abandoned", &event_id, GoTime(now.wall_ns), |o| {
                if let Some(account) = account {
                    o.text("account", account);
                }
                o.text("stream", &names.stream);
                o.omit("domain", &names.domain);
                o.text("batch", &String::from_utf8_lossy(id));
                o.text("reason", why.reason());
            })
        };
        if own {
            // nats-server sends this one with an empty reply subject.
            fx.publish(subject.as_bytes(), Some(b""), &[], &encode_event(None));
        }
        if system {
            fx.system_advisory(subject.as_bytes(), &encode_event(Some(&names.account)));
        }
    }

    /// Abandons batches that have timed out.
    pub(super) fn expire_batches(&mut self, now: Now, fx: &mut dyn Effects) {
        for id in self.stream.atomic_batches.expire(now, &self.stream.batch_limits) {
            self.advise_abandoned(now, &id, AbandonReason::Timeout, fx);
        }
        self.stream.fast_batches.expire(now, &self.stream.batch_limits);
    }

    /// Sends an ack to `reply` once all messages accepted so far are durable. That covers the original of a duplicate,
    /// and all messages of a batch.
    pub(super) fn ack_after_all(&mut self, reply: &[u8], seq: Seq, detail: AckDetail, fx: &mut dyn Effects) {
        if !self.batch.is_empty() {
            self.open_waiters.ack(reply, seq, detail);
        } else if let Some((_, waiters)) = self.closed.back_mut() {
            waiters.ack(reply, seq, detail);
        } else if let Some((_, _, waiters)) = self.in_flight.back_mut() {
            waiters.ack(reply, seq, detail);
        } else {
            self.send_ack(reply, seq, &detail, fx);
        }
    }

    fn send_ack(&mut self, reply: &[u8], seq: Seq, detail: &AckDetail, fx: &mut dyn Effects) {
        if let AckDetail::Flow(every) = detail {
            fx.send(reply, None, &[], &flow_ack(seq.0, *every));
            return;
        }
        self.json.clear();
        let mut ack = PubAck {
            stream: &self.names.stream,
            domain: &self.names.domain,
            seq: seq.0,
            ..PubAck::default()
        };
        match detail {
            AckDetail::None | AckDetail::Flow(_) => {}
            AckDetail::Duplicate => ack.duplicate = true,
            AckDetail::Value(value) => ack.value = Some(value),
            AckDetail::Batch(id, count) => ack.batch = Some((id, *count)),
            AckDetail::DuplicateBatch(id) => {
                ack.duplicate = true;
                ack.batch = Some((id, 1));
            }
        }
        ack.encode(&mut self.json);
        fx.send(reply, None, &[], &self.json);
    }

    /// Sends the pub acks of a committed entry.
    pub(super) fn send_acks(&mut self, waiters: &Waiters, fx: &mut dyn Effects) {
        let mut start = 0;
        for ack in &waiters.acks {
            self.send_ack(&waiters.replies[start..ack.reply_end], ack.seq, &ack.detail, fx);
            start = ack.reply_end;
        }
    }
}

impl Waiters {
    pub(super) const fn timing(&self) -> Stored {
        Stored {
            acks: self.acks.len() as u64,
            received_ns: self.received_ns,
            proposed_ns: self.proposed_ns,
        }
    }

    pub(super) fn ack(&mut self, reply: &[u8], seq: Seq, detail: AckDetail) {
        self.replies.extend_from_slice(reply);
        self.acks.push(PendingAck {
            reply_end: self.replies.len(),
            seq,
            detail,
        });
    }
}
