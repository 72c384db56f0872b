//! Selects the next message and delivers it. Redeliveries go first; new messages wait while `max_ack_pending` is
//! reached.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use natterjack_jsapi::GoTime;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::extensions::redrive::REDRIVEN_HEADER;
use natterjack_store::{LoadError, Message, MsgStore, Seq};

use super::machine::Consumer;
use super::persistence::delta::Change;
use crate::clock::Now;
use crate::effect::{Delivery, Effects, SendResult};

/// Replay does not wait for gaps between messages that are shorter than this, nanoseconds.
const REPLAY_GAP_NS: u64 = 1_000_000;
/// Retry delay after a receiver applied backpressure, nanoseconds.
const FULL_RECEIVER_RETRY_NS: u64 = 2_000_000;

/// Longest wait for the repair of a damaged message, nanoseconds. Other replicas may have lost it too.
const REPAIR_WAIT_NS: u64 = 60_000_000_000;
/// Delay before a damaged message is read again, nanoseconds.
const REPAIR_POLL_NS: u64 = 250_000_000;

/// An empty header block.
const NO_HEADERS: &[u8] = b"NATS/1.0\r\n\r\n";

/// The message to deliver next, with its delivery count.
pub(super) struct NextMessage {
    pub(super) message: Message,
    pub(super) count: u64,
}

/// A wait for the repair of damaged messages. All that are known at its start share it, so that a lost segment does not
/// cost one wait per message.
#[derive(Debug)]
pub(crate) struct RepairWait {
    /// When the messages are skipped, monotonic.
    until: u64,
    seqs: BTreeSet<Seq>,
}

impl RepairWait {
    pub(super) const fn restart(&mut self, now: Now) {
        self.until = now.mono_ns.saturating_add(REPAIR_WAIT_NS);
    }
}

/// Why a consumer stops delivering for now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// Nothing can be delivered until the next event.
    Idle,
    /// The consumer has used its share of this round.
    Budget,
}

/// Remaining messages and bytes of a delivery. The last message may exceed `bytes`.
#[derive(Debug)]
pub(crate) struct Budget {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

impl Budget {
    pub(super) const fn is_spent(&self) -> bool {
        self.messages == 0 || self.bytes == 0
    }
}

/// Buffers reused by all deliveries.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    reply: Vec<u8>,
    extra: Vec<u8>,
}

/// The size of a delivery, as it counts against rate limits and a pull's `max_bytes`.
fn delivery_size(message: &Message, scratch: &Scratch, headers_only: bool) -> u64 {
    let body = if headers_only {
        // With `headers_only`, the added headers count towards the size.
        let stored = message.headers().len().max(NO_HEADERS.len());
        stored.saturating_add(scratch.extra.len())
    } else {
        message.body().len()
    };
    (message.subject().len().saturating_add(scratch.reply.len())).saturating_add(body) as u64
}

impl Consumer {
    /// Delivers messages until `budget` is spent. Also returns the messages that count as acknowledged once delivered
    /// (`ack_policy: none`).
    pub(crate) fn deliver(
        &mut self,
        now: Now,
        store: &dyn MsgStore,
        fx: &mut dyn Effects,
        scratch: &mut Scratch,
        budget: &mut Budget,
    ) -> (StopReason, Vec<(u64, u64)>) {
        let mut released = Vec::new();
        self.cold = None;
        if self.is_remote {
            return (StopReason::Idle, released);
        }
        if self.tracker.is_some() {
            self.prepare_lanes(now, store);
        }
        loop {
            if budget.is_spent() {
                return (StopReason::Budget, released);
            }
            let ready = if self.is_push() {
                self.active && !self.flow.is_full()
            } else {
                !self.waiting.is_empty()
            };
            let paused = self.is_paused(now);
            if paused && !self.is_push() {
                // Requests with `no_wait` end here: the stream has no message for them.
                self.end_requests(now, true, fx);
            }
            if self.hold_until > now.mono_ns {
                return (StopReason::Idle, released);
            }
            if !ready || paused {
                self.replaying &= self.state.next_sseq <= self.replay_end;
                return (StopReason::Idle, released);
            }
            let Some(next) = self.next_message(now, store, fx) else {
                if self.cold.is_some() {
                    self.limit_cold_pulls(now);
                    return (StopReason::Idle, released);
                }
                let held = self.hold_until > now.mono_ns;
                if !held && self.lanes().is_some_and(|lanes| lanes.steps == 0) {
                    // Skipping has used up this turn.
                    budget.messages = 0;
                    continue;
                }
                if !self.is_push() && !self.is_at_limit() && !held {
                    self.end_requests(now, true, fx);
                }
                self.replaying &= held || self.state.next_sseq <= self.replay_end;
                return (StopReason::Idle, released);
            };
            let seq = next.message.seq().0;
            if self.tracker.is_some() && self.pass_expired(&next) {
                budget.messages = budget.messages.saturating_sub(1);
                continue;
            }
            if !self.send_message(now, &next, fx, scratch) {
                return (StopReason::Idle, released);
            }
            budget.messages = budget.messages.saturating_sub(1);
            budget.bytes = budget.bytes.saturating_sub(next.message.body().len());
            if !self.acks() {
                released.push((seq, seq));
            }
        }
    }

    fn next_message(&mut self, now: Now, store: &dyn MsgStore, fx: &mut dyn Effects) -> Option<NextMessage> {
        if self.cold.is_some() {
            return None;
        }
        self.resume_isolated();
        while let Some(sseq) = self.redeliver.front().copied().or_else(|| self.resume_delayed()) {
            let count = self.state.count(sseq).max(1).saturating_add(1);
            let max = u64::try_from(self.config.max_deliver).unwrap_or(u64::MAX);
            if count.saturating_sub(self.state.excused(sseq)) > max {
                self.pop_redelivery();
                self.on_max_deliver(now, sseq, count.saturating_sub(1), fx);
                continue;
            }
            if self.isolate(sseq, count) {
                continue;
            }
            match self.try_load(store, sseq) {
                Ok(Ok(message)) => return Some(NextMessage { message, count }),
                Ok(Err(LoadError::Lost)) if self.awaits_repair(now, store, &[Seq(sseq)]) => return None,
                Ok(Err(_)) => {}
                Err(cold) => return self.wait_for(now, cold),
            }
            self.pop_redelivery();
            self.change(Change::Removed { sseq });
        }
        if self.is_at_limit() {
            return None;
        }
        if self.is_ordered() {
            return self
                .next_in_order(now, store)
                .map(|message| NextMessage { message, count: 1 });
        }
        self.next_new(now, store)
    }

    /// Pauses deliveries at the `damaged` messages while another replica may still supply them. Returns `false` if they
    /// have to be skipped.
    pub(super) fn awaits_repair(&mut self, now: Now, store: &dyn MsgStore, damaged: &[Seq]) -> bool {
        if !self.is_repairable || damaged.is_empty() {
            return false;
        }
        self.repair_wait
            .take_if(|wait| damaged.iter().any(|seq| !wait.seqs.contains(seq)));
        let wait = self.repair_wait.get_or_insert_with(|| {
            // The store finds damage on reading, and the other redeliveries may be in the same segment.
            for sseq in &self.redeliver {
                let _probed = store.meta(Seq(*sseq));
            }
            RepairWait {
                until: now.mono_ns.saturating_add(REPAIR_WAIT_NS),
                seqs: store
                    .lost(usize::MAX)
                    .into_iter()
                    .chain(damaged.iter().copied())
                    .collect(),
            }
        });
        if wait.until <= now.mono_ns {
            return false;
        }
        self.hold_until = now.mono_ns.saturating_add(REPAIR_POLL_NS);
        true
    }

    /// Like [`Self::awaits_repair`], after a search through `seqs`. It skips damaged messages, whose subjects may be
    /// unknown.
    pub(super) fn awaits_repair_of(&mut self, now: Now, store: &dyn MsgStore, seqs: &Range<u64>) -> bool {
        if !self.is_repairable || seqs.is_empty() {
            return false;
        }
        let mut damaged = store.lost(usize::MAX);
        damaged.retain(|seq| seqs.contains(&seq.0));
        self.awaits_repair(now, store, &damaged)
    }

    pub(crate) fn pop_redelivery(&mut self) {
        if let Some(sseq) = self.redeliver.pop_front() {
            self.redeliver_set.remove(&sseq);
        }
    }

    pub(crate) fn on_max_deliver(&mut self, now: Now, sseq: u64, count: u64, fx: &mut dyn Effects) {
        let is_pending = self.state.pending.contains(sseq);
        if is_pending {
            self.advise_max_deliver(now, sseq, count, fx);
        }
        if !self.mark_dead(sseq, None) {
            if is_pending {
                self.ack_counts.given_up = self.ack_counts.given_up.saturating_add(1);
                self.ack_counts.last_given_up_ns = now.wall_ns;
            }
            self.change(Change::MaxDeliverReached { sseq, count });
        }
        self.urgent = true;
    }

    /// Breaks with the next message of `last_per_subject`, or with `None` while that is repaired or fetched.
    pub(super) fn next_listed(&mut self, now: Now, store: &dyn MsgStore) -> ControlFlow<Option<Message>> {
        while let Some(sseq) = self.last_list.seqs.front().copied() {
            match self.try_load(store, sseq) {
                Ok(Ok(message)) => return ControlFlow::Break(Some(message)),
                Ok(Err(LoadError::Lost)) if self.awaits_repair(now, store, &[Seq(sseq)]) => {
                    return ControlFlow::Break(None);
                }
                Ok(Err(_)) => {}
                Err(cold) => {
                    super::cold::prefetch(store, self.last_list.seqs.iter().copied().map(Seq));
                    return ControlFlow::Break(self.wait_for(now, cold));
                }
            }
            self.last_list.seqs.pop_front();
            self.num_pending = self.num_pending.saturating_sub(1);
        }
        ControlFlow::Continue(())
    }

    /// Records that no message after the cursor matches.
    pub(super) fn reach_end(&mut self, store: &dyn MsgStore) {
        let stream = store.state();
        self.no_match_before = stream.last_seq.0.saturating_add(1);
        // As on nats-server, only a replicated consumer records the sequences that it has skipped.
        if self.is_replicated && self.state.next_sseq < self.no_match_before && stream.lost_msgs == 0 {
            self.change(Change::Next {
                sseq: self.no_match_before,
            });
        }
        self.num_pending = 0;
        if let Some(tracker) = &mut self.tracker {
            // Reset the count once no skipped message is left: damaged ones are dropped without decrementing it.
            let has_waiting = self
                .state
                .held
                .as_ref()
                .is_some_and(|held| held.first_waiting().is_some());
            tracker.waiting = tracker.waiting.saturating_mul(u64::from(has_waiting));
            self.num_pending = tracker.waiting;
        }
    }

    fn next_new(&mut self, now: Now, store: &dyn MsgStore) -> Option<NextMessage> {
        if let ControlFlow::Break(evicted) = self.next_overwritten(now, store) {
            return evicted.map(|message| NextMessage { message, count: 1 });
        }
        if let ControlFlow::Break(listed) = self.next_listed(now, store) {
            return listed.map(|message| NextMessage { message, count: 1 });
        }
        let from = self.scan_start();
        let found = match store.try_next(&self.filters, Seq(from)) {
            Ok(found) => found,
            Err(cold) if self.awaits_repair_of(now, store, &(from..cold.seq.0)) => return None,
            Err(cold) => return self.wait_for_next(now, store, cold),
        };
        let skipped = from..found.as_ref().map_or(u64::MAX, |message| message.seq().0);
        if self.awaits_repair_of(now, store, &skipped) {
            return None;
        }
        let Some(message) = found else {
            self.reach_end(store);
            return None;
        };
        if self.replaying
            && let Some(before) = self.replay_from
        {
            let gap = u64::try_from(message.ts_ns().saturating_sub(before)).unwrap_or(0);
            self.replay_from = None;
            if gap > REPLAY_GAP_NS {
                self.hold_until = now.mono_ns.saturating_add(gap);
                self.held_pending = Some(self.num_pending.saturating_sub(1));
                return None;
            }
        }
        Some(NextMessage { message, count: 1 })
    }

    /// Writes the ack subject of a delivery to `out`.
    fn write_reply(&self, next: &NextMessage, pending: u64, out: &mut Vec<u8>) {
        out.clear();
        let ack = AckSubject {
            domain: None,
            account: None,
            stream: &[],
            consumer: &[],
            delivered: next.count,
            stream_seq: self.state.original(next.message.seq().0),
            consumer_seq: self.state.next_cseq,
            timestamp_ns: next.message.ts_ns(),
            pending,
        };
        ack.encode_behind(&self.ack_prefix, out);
    }

    /// The pending count for the reply subject of the next delivery.
    fn take_pending_count(&mut self, is_first_delivery: bool) -> u64 {
        if is_first_delivery {
            let remaining = self.num_pending.saturating_sub(1);
            self.held_pending
                .take()
                .map_or(remaining, |then| then.min(remaining))
        } else {
            self.num_pending
        }
    }

    /// Sends a message to the next pull request or to the deliver subject. Returns `false` if it was not sent.
    fn send_message(
        &mut self,
        now: Now,
        next: &NextMessage,
        fx: &mut dyn Effects,
        scratch: &mut Scratch,
    ) -> bool {
        let message = &next.message;
        let is_first_delivery = next.count == 1;
        let pending = self.take_pending_count(is_first_delivery);
        self.write_reply(next, pending, &mut scratch.reply);
        let headers_only = self.config.headers_only;
        scratch.extra.clear();
        if headers_only {
            let size = message.payload().len().to_string();
            crate::stream::push_header(&mut scratch.extra, "Nats-Msg-Size", size.as_bytes());
        }
        if self.state.is_redriven(message.seq().0) {
            crate::stream::push_header(&mut scratch.extra, REDRIVEN_HEADER, b"true");
        }
        let size = delivery_size(message, scratch, headers_only);
        let is_alone = self.must_be_alone(message.seq().0, next.count);
        let request = if self.is_push() {
            if !self.subscriber_has_room(now, is_alone) {
                return false;
            }
            if self.is_over_rate(now, size) {
                // Freeze the pending count at the time the message starts to wait.
                self.held_pending = is_first_delivery.then_some(pending);
                return false;
            }
            None
        } else {
            let requests = self.waiting.len();
            let Some(at) = self.pick_request(now, size, is_alone, fx) else {
                // The idle worker may be gone, and then other messages go first.
                self.runnable |= is_alone && self.waiting.len() < requests;
                // Requests with `no_wait` do not wait to become eligible either.
                self.end_requests(now, true, fx);
                return false;
            };
            if let Some(pin) = self.pin_for(now, at, fx) {
                crate::stream::push_header(&mut scratch.extra, "Nats-Pin-Id", pin.as_bytes());
            }
            Some(at)
        };
        let to = request.map_or(self.config.deliver_subject.as_bytes(), |at| {
            &self.waiting[at].reply
        });
        if !fx.has_room(to) {
            self.hold_until = now.mono_ns.saturating_add(FULL_RECEIVER_RETRY_NS);
            self.is_rate_charged = self.config.rate_limit_bps > 0;
            return false;
        }
        let group = Some(self.config.deliver_group.as_bytes()).filter(|g| !g.is_empty());
        let delivery = Delivery {
            to,
            group,
            message,
            reply: &scratch.reply,
            extra_headers: &scratch.extra,
            headers_only,
        };
        let result = fx.deliver(&delivery);
        if result == SendResult::NoInterest {
            match request {
                Some(at) => {
                    self.waiting.remove(at);
                    self.runnable = true;
                }
                None => self.on_interest(now, false),
            }
            return false;
        }
        if is_first_delivery {
            fx.sent_first(message.ts_ns());
        }
        self.record_delivery(now, next, request, size, fx);
        true
    }

    /// Makes `next` pending under the next consumer sequence.
    pub(super) fn take_message(&mut self, next: &NextMessage) {
        let sseq = next.message.seq().0;
        let cseq = self.state.next_cseq;
        if next.count == 1 {
            self.num_pending = self.num_pending.saturating_sub(1);
            if self.last_list.seqs.front() == Some(&sseq) {
                self.last_list.seqs.pop_front();
            }
            self.overwritten.forget(sseq);
            if self.tracker.is_some() {
                self.lock_key(&next.message);
            }
        } else {
            self.pop_redelivery();
        }
        self.change(Change::Deliver {
            sseq,
            cseq,
            count: next.count,
        });
    }

    fn record_delivery(
        &mut self,
        now: Now,
        next: &NextMessage,
        request: Option<usize>,
        size: u64,
        fx: &mut dyn Effects,
    ) {
        let (sseq, cseq) = (next.message.seq().0, self.state.next_cseq);
        let is_alone = self.must_be_alone(sseq, next.count);
        self.take_message(next);
        if self.tracker.is_some() {
            self.record_sent(now, sseq, cseq, request, is_alone);
        }
        self.last_delivered_wall = Some(GoTime(now.wall_ns));
        if self.acks() {
            let due = now.mono_ns.saturating_add(self.working_time_ns(next.count));
            self.set_due(sseq, due);
            self.set_sent(sseq, now);
        }
        if self.replaying {
            self.replay_from = Some(next.message.ts_ns());
        }
        match request {
            Some(at) => {
                self.idle_since = Some(now.mono_ns);
                self.charge_request(now, at, size, fx);
            }
            None => self.record_pushed(now, size, fx),
        }
    }
}
