//! Handover of waiting pull requests when another server starts to serve a consumer.
//!
//! Pull requests live in memory and are never logged. The driver transports them, in one of two ways:
//!
//! - Orderly handover: the old server pauses deliveries, commits its changes, and passes the requests to
//!   [`Effects::hand_over_pulls`]. The successor continues them with [`Consumers::adopt_pulls`]. If there is no
//!   successor, they end with `409 Leadership Change`.
//! - Crash: the successor has only the copies from [`Consumers::waiting_pulls`] that were sent to it earlier. These lag
//!   behind the deliveries, so continuing them could send a client more messages than it asked for.
//!   [`Consumers::recover_pulls`] therefore ends most of them with a status, and the clients pull again.
//!
//! A pause has a deadline, so deliveries resume if a handover never completes.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::worker;

use crate::clock::Now;
use crate::codec::{put, put_bytes, take, take_bytes, take_text};
use crate::consumer::pull::{WaitingPull, send_status};
use crate::consumer::{Consumers, LEADERSHIP_CHANGE};
use crate::effect::Effects;

/// The waiting pull requests of one consumer, detached from the server that received them.
#[derive(Debug, Clone, Default)]
pub struct WaitingPulls(pub(crate) Vec<WaitingPull>);

impl WaitingPulls {
    /// Encodes the requests for another server. Times are relative to `now`, since monotonic clocks differ.
    #[must_use]
    pub fn encode(&self, now: Now) -> Vec<u8> {
        let mut out = Vec::new();
        for pull in &self.0 {
            put_bytes(&mut out, &pull.reply);
            put_bytes(&mut out, pull.id.as_bytes());
            let numbers = [
                pull.remaining,
                pull.implicit_batch,
                pull.bytes,
                u64::from(pull.bytes_limited),
                pull.expires.map_or(0, |at| at.saturating_sub(now.mono_ns).max(1)),
                u64::from(pull.no_wait),
                pull.delivered,
                pull.heartbeat,
                pull.next_heartbeat.saturating_sub(now.mono_ns),
                pull.min_pending,
                pull.min_ack_pending,
                pull.priority.cast_unsigned(),
                u64::from(pull.grouped),
            ];
            for number in numbers {
                put(&mut out, number);
            }
        }
        out
    }

    /// Reads what [`Self::encode`] wrote; `None` if it is malformed.
    #[must_use]
    pub fn decode(mut bytes: &[u8], now: Now) -> Option<Self> {
        let (bytes, mut pulls) = (&mut bytes, Vec::new());
        let after = |delay: u64| now.mono_ns.saturating_add(delay);
        while !bytes.is_empty() {
            let reply = take_bytes(bytes)?;
            pulls.push(WaitingPull {
                reply: reply.to_vec(),
                worker: worker::id(reply),
                id: take_text(bytes)?,
                remaining: take(bytes).filter(|left| *left > 0)?,
                implicit_batch: take(bytes)?,
                bytes: take(bytes)?,
                bytes_limited: take(bytes)? != 0,
                expires: Some(take(bytes)?).filter(|delay| *delay > 0).map(after),
                no_wait: take(bytes)? != 0,
                cold_until: None,
                delivered: take(bytes)?,
                heartbeat: take(bytes)?,
                next_heartbeat: after(take(bytes)?),
                min_pending: take(bytes)?,
                min_ack_pending: take(bytes)?,
                priority: take(bytes)?.cast_signed(),
                grouped: take(bytes)? != 0,
            });
        }
        Some(Self(pulls))
    }

    /// Drops requests that have expired or whose client is gone. Returns whether any is left.
    pub fn retain_live(&mut self, now: Now, fx: &dyn Effects) -> bool {
        self.0
            .retain(|pull| !pull.is_expired(now) && fx.has_interest(&pull.reply, None));
        !self.0.is_empty()
    }

    /// Ends the requests with `409 Leadership Change`, once for each reply subject: nats.go refills its whole buffer at
    /// every such status.
    pub fn end(self, fx: &mut dyn Effects) {
        // nats.js `consume`, which always asks for heartbeats, pulls again after a 408 but not after a 409.
        self.end_with_timeouts(fx, |pull| pull.heartbeat > 0);
    }

    fn end_with_timeouts(mut self, fx: &mut dyn Effects, gets_408: impl Fn(&WaitingPull) -> bool) {
        self.0.sort_by(|a, b| a.reply.cmp(&b.reply));
        self.0.dedup_by(|next, first| {
            let is_same = next.reply == first.reply;
            if is_same {
                first.remaining = first.remaining.saturating_add(next.remaining);
                first.bytes = first.bytes.saturating_add(next.bytes);
            }
            is_same
        });
        for pull in self.0 {
            send_status(fx, &pull.reply, LEADERSHIP_CHANGE, &pull.pending_headers());
            if gets_408(&pull) {
                let nothing = "Nats-Pending-Messages: 0\r\nNats-Pending-Bytes: 0\r\n";
                send_status(fx, &pull.reply, "408 Request Timeout", nothing);
            }
        }
    }
}

impl Consumers {
    /// Copies the waiting requests of a consumer; `None` unless it is served here.
    #[must_use]
    pub fn waiting_pulls(&self, id: u32) -> Option<WaitingPulls> {
        let consumer = self.get(id).filter(|consumer| !consumer.is_remote)?;
        Some(WaitingPulls(consumer.waiting.iter().cloned().collect()))
    }

    /// Whether a request with this reply subject waits at a consumer.
    #[must_use]
    pub fn has_pull(&self, id: u32, reply: &[u8]) -> bool {
        self.get(id)
            .is_some_and(|consumer| consumer.waiting.iter().any(|pull| pull.reply == reply))
    }

    /// Whether a request for one message may be served again although a crashed server may already have served it. That
    /// is safe only if a surplus message, which the client ignores, will be redelivered.
    #[must_use]
    pub fn may_repeat_pull(&self, id: u32, reply: &[u8]) -> bool {
        let redelivers =
            |config: &ConsumerConfig| config.ack_policy == AckPolicy::Explicit && config.max_deliver <= 0;
        self.config(id).is_some_and(redelivers) && !self.has_pull(id, reply)
    }

    /// Handles the copies of a crashed server's requests, so that the official clients continue at once:
    ///
    /// - nats-py's `fetch` of one message ignores every status, so such requests continue if that is
    ///   [safe](Self::may_repeat_pull). Its `fetch` of several messages ends at a second status.
    /// - An ordered consumer of nats.js resets itself on a repeated delivery, and then stalls if it had a request open.
    ///   So it gets a message instead of the 408, and pulls after that.
    pub fn recover_pulls(&mut self, id: u32, pulls: WaitingPulls, now: Now, fx: &mut dyn Effects) {
        let is_single =
            |pull: &WaitingPull| pull.remaining == 1 && pull.delivered == 0 && pull.heartbeat == 0;
        let continues = |pull: &WaitingPull| is_single(pull) && self.may_repeat_pull(id, &pull.reply);
        let (mut continued, ended): (Vec<_>, Vec<_>) = pulls.0.into_iter().partition(continues);
        let is_ordered = self.config(id).is_some_and(|config| {
            config.ack_policy == AckPolicy::None && config.durable_name.is_empty() && config.num_replicas == 1
        });
        let gets_message = |pull: &WaitingPull| is_ordered && pull.heartbeat > 0;
        // An ordered consumer has one client. `implicit_batch` keeps that message out of later statuses.
        let last = ended.iter().rfind(|pull| gets_message(pull)).cloned();
        continued.extend(last.map(|pull| WaitingPull {
            remaining: 1,
            implicit_batch: 1,
            bytes: 0,
            bytes_limited: false,
            ..pull
        }));
        self.adopt_pulls(id, WaitingPulls(continued), now);
        WaitingPulls(ended).end_with_timeouts(fx, |pull| !gets_message(pull));
    }

    /// Continues the requests of the consumer's previous server, ahead of newer ones of the same priority.
    pub fn adopt_pulls(&mut self, id: u32, pulls: WaitingPulls, now: Now) {
        let Some(consumer) = self.local_mut(id) else {
            return;
        };
        for pull in pulls.0.into_iter().rev() {
            consumer.waiting.push_front(pull);
        }
        consumer.sort_pulls();
        consumer.idle_since = Some(now.mono_ns);
        consumer.runnable = true;
        self.reschedule(id, now);
    }

    /// Pauses a consumer's deliveries until `until_ns`, monotonic, and marks its unlogged changes as urgent.
    pub fn pause_deliveries(&mut self, id: u32, until_ns: u64, now: Now) {
        if let Some(consumer) = self.local_mut(id) {
            consumer.hold_until = consumer.hold_until.max(until_ns);
            consumer.urgent |= !consumer.deltas.is_empty();
            self.reschedule(id, now);
        }
    }

    /// Ends the pause of a consumer that [`Self::pause_deliveries`] began with the same `until_ns`.
    pub fn resume_deliveries(&mut self, id: u32, until_ns: u64, now: Now) {
        if let Some(consumer) = self.local_mut(id).filter(|c| c.hold_until == until_ns) {
            consumer.hold_until = 0;
            consumer.runnable = true;
            self.reschedule(id, now);
        }
    }
}
