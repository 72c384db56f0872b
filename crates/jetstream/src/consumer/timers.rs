//! Timers of a consumer: redeliveries, expired requests, heartbeats, ends of pauses, inactivity.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_subject::{Filter, is_subset};

use super::machine::Consumer;
use super::persistence::delta::Change;
use super::persistence::state::SequencePair;
use crate::clock::Now;
use crate::effect::Effects;

/// Redelivery timers fire this much late, so that close ones are coalesced, nanoseconds.
const SLACK_NS: u64 = 1_000_000;

impl Consumer {
    /// Runs due timers. Returns whether the consumer was inactive for too long and is to be deleted.
    pub(crate) fn on_tick(&mut self, now: Now, fx: &mut dyn Effects) -> bool {
        if let Some(until) = self.paused_until
            && until.0 <= now.wall_ns
        {
            self.paused_until = None;
            self.runnable = true;
            self.advise_pause(now, fx);
        }
        if let Some(workers) = self.workers_mut()
            && workers.grows_at.take_if(|at| *at <= now.mono_ns).is_some()
        {
            self.runnable = true;
        }
        if self.next_due <= now.mono_ns {
            self.queue_due_redeliveries(now, fx);
        }
        // As on nats-server, a due heartbeat or expiry also ends `no_wait` requests that got messages, even of a
        // consumer at its limit.
        let is_timed = self.pull_deadline().is_some_and(|at| at <= now.mono_ns);
        let is_held = self.hold_until > now.mono_ns || self.cold.is_some();
        self.retry_cold(now);
        if self.hold_until > 0 && self.hold_until <= now.mono_ns {
            self.hold_until = 0;
            self.runnable = true;
        }
        self.end_requests(now, is_timed && !is_held, fx);
        self.pull_heartbeats(now, fx);
        self.push_heartbeat(now, fx);
        self.pin_deadline(now, fx);
        self.is_inactive(now, fx)
    }

    /// Replaces the configuration, and applies the new ack wait to messages that are already pending.
    pub(crate) fn replace_config(&mut self, config: ConsumerConfig, now: Now) {
        let known: Vec<(u64, u64)> = self.state.pending.iter().map(|p| (p.sseq, p.due_ns)).collect();
        let counts = known.iter().map(|(sseq, _)| self.state.count(*sseq));
        let counts: Vec<u64> = counts.collect();
        let waiters = |c: &Self| counts.iter().map(|n| c.ack_wait_ns(*n)).collect::<Vec<u64>>();
        let before = waiters(self);
        self.config = config;
        self.load_settings();
        if self
            .tracker
            .as_ref()
            .is_some_and(|tracker| tracker.needs_workers() != tracker.workers.is_some())
        {
            self.rebuild_workers(now);
        }
        if !self.state.extras().holds.is_empty() {
            // Superseded deliveries end with the new ack wait too.
            self.next_due = 0;
        }
        let after = waiters(self);
        for ((sseq, due), (old, new)) in known.into_iter().zip(before.into_iter().zip(after)) {
            // Dead letters and messages that wait for room have no timer.
            if old != new && (due != u64::MAX || old == u64::MAX) {
                self.set_due(sseq, due.saturating_sub(old).saturating_add(new));
            }
        }
    }

    /// Queues messages whose ack wait has expired for redelivery, in ascending order.
    fn queue_due_redeliveries(&mut self, now: Now, fx: &mut dyn Effects) {
        let mut next = self.extend_ack_waits(now);
        self.count_ack_waits_as_activity(now.mono_ns);
        let mut due: Vec<u64> = Vec::new();
        for pending in self.state.pending.iter() {
            if pending.due_ns <= now.mono_ns {
                due.push(pending.sseq);
            } else {
                next = next.min(pending.due_ns);
            }
        }
        let once = self.config.max_deliver == 1;
        for sseq in due {
            if self.tracker.is_some() && self.on_due(now, sseq, fx) {
                next = next.min(
                    self.state
                        .pending
                        .get(sseq)
                        .map_or(u64::MAX, |pending| pending.due_ns),
                );
                continue;
            }
            let count = self.state.count(sseq);
            if once && !self.redeliver_set.contains(&sseq) && self.charged(sseq) > 0 {
                // As in nats-server, `max_deliver: 1` is enforced here; higher limits are enforced when a client pulls.
                self.runnable |= self.is_at_limit();
                self.on_max_deliver(now, sseq, count, fx);
                continue;
            }
            self.queue_redelivery(sseq);
            let next_attempt = now
                .mono_ns
                .saturating_add(self.ack_wait_ns(self.state.count(sseq).saturating_add(1)));
            if let Some(pending) = self.state.pending.get_mut(sseq) {
                pending.due_ns = next_attempt;
                next = next.min(next_attempt);
            }
        }
        self.next_due = next;
    }

    fn inactive_at(&self) -> Option<u64> {
        let threshold = self.config.inactive_threshold.as_u64();
        if threshold == 0 {
            return None;
        }
        Some(self.idle_since?.saturating_add(threshold))
    }

    /// A worker may be busy with a message until its ack wait ends, so a pull consumer is not idle before that. Counts the
    /// waits that end by `up_to`, except of messages that are queued for redelivery and so have no worker.
    fn count_ack_waits_as_activity(&mut self, up_to: u64) {
        if self.is_push() || self.config.inactive_threshold.as_u64() == 0 {
            return;
        }
        let in_work = self
            .state
            .pending
            .iter()
            .filter(|p| !self.redeliver_set.contains(&p.sseq));
        let last_due = in_work.map(|p| p.due_ns).filter(|due| *due <= up_to).max();
        self.idle_since = self.idle_since.map(|since| since.max(last_due.unwrap_or(0)));
    }

    /// Whether the consumer is past its inactive threshold. A waiting request keeps it active as long as its client is
    /// connected, and so do unfinished dead letters.
    fn is_inactive(&mut self, now: Now, fx: &dyn Effects) -> bool {
        let is_over = |consumer: &Self| consumer.inactive_at().is_some_and(|at| at <= now.mono_ns);
        if is_over(self) {
            self.count_ack_waits_as_activity(u64::MAX - 1);
        }
        if !is_over(self) {
            return false;
        }
        self.drop_pulls_without_interest(now, fx);
        let is_active = !self.waiting.is_empty() || self.has_unfinished_letters();
        if is_active {
            self.idle_since = Some(now.mono_ns);
        }
        !is_active
    }

    /// When the next timer is due.
    pub(crate) fn deadline(&self, now: Now) -> Option<u64> {
        if self.is_remote {
            return None;
        }
        let due = Some(self.next_due)
            .filter(|n| *n != u64::MAX)
            .map(|n| n.saturating_add(SLACK_NS));
        // An expired hold stays due, since only the timer makes the consumer runnable again.
        let hold = Some(self.hold_until).filter(|h| *h > 0);
        let pause = self.paused_until.map(|t| {
            let left = u64::try_from(t.0.saturating_sub(now.wall_ns)).unwrap_or(0);
            now.mono_ns.saturating_add(left)
        });
        let heartbeat = (self.is_push() && self.active && self.config.idle_heartbeat.0 > 0)
            .then_some(self.flow.next_heartbeat);
        let pin = self.pin.expires_at();
        [
            due,
            hold,
            self.cold.map(|wait| wait.retry_at),
            pause,
            heartbeat,
            pin,
            self.pull_deadline(),
            self.inactive_at(),
            self.tracker.as_ref().and_then(|tracker| tracker.deadline()),
            self.workers().and_then(|workers| workers.grows_at),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles the removal of message `sseq` on `subject` from the stream.
    pub(crate) fn on_removed(
        &mut self,
        now: Now,
        sseq: u64,
        subject: &[u8],
        quiet: bool,
        fx: &mut dyn Effects,
    ) {
        if self.tracker.is_some() {
            self.forget_expired(sseq);
        }
        if self.overwritten.on_removed(sseq) {
            return;
        }
        if let Ok(at) = self.last_list.seqs.binary_search(&sseq) {
            self.last_list.seqs.remove(at);
            self.num_pending = self.num_pending.saturating_sub(1);
            return;
        }
        if sseq >= self.cursor() {
            if self.filters.matches(subject) {
                self.num_pending = self.num_pending.saturating_sub(1);
            }
            return;
        }
        let Some(pending) = self.state.pending.get(sseq).copied() else {
            if self.is_skipped(sseq, subject) {
                return self.on_skipped_removed(sseq, self.filters.matches(subject));
            }
            if self.state.redelivered.contains_key(&sseq) {
                self.change(Change::Removed { sseq });
            }
            return;
        };
        let count = self.state.count(sseq);
        self.change(Change::Removed { sseq });
        self.cancel_redelivery(sseq);
        self.runnable = true;
        self.last_acked_wall = Some(natterjack_jsapi::GoTime(now.wall_ns));
        if !quiet {
            // nats-server reports the number of redeliveries here, and 1 for a message without any.
            let count = count.saturating_sub(1).max(1);
            let delivery = SequencePair {
                consumer: pending.cseq,
                stream: sseq,
            };
            self.advise_term(now, delivery, count, "Unacknowledged message was deleted", fx);
        }
    }

    /// Skips to `from`, because all matching messages before it were removed. Stops at a pending message from before a
    /// filter update, which may still be stored and acknowledged; nats-server forgets such a message.
    pub(crate) fn skip_to_keeping_pending(&mut self, from: u64, now: Now) {
        let waiting = self.state.pending.first().map(|p| p.sseq);
        let exhausted = self.state.redelivered.keys().next().copied();
        let known = waiting.into_iter().chain(exhausted).min();
        self.skip_to(known.map_or(from, |sseq| from.min(sseq)), now);
    }

    /// Skips to `from` and drops the pending messages before it, which were removed from the stream.
    pub(crate) fn skip_to(&mut self, from: u64, now: Now) {
        let waiting = self.state.pending.len();
        self.change(Change::Purged { first: from });
        if self.state.pending.len() < waiting {
            self.last_acked_wall = Some(natterjack_jsapi::GoTime(now.wall_ns));
            self.runnable = true;
        }
        self.redeliver.retain(|s| *s >= from);
        self.redeliver_set = self.redeliver_set.split_off(&from);
        self.last_list.seqs.retain(|s| *s >= from);
    }

    /// Whether the consumer's filters are all subsets of `filter`.
    pub(crate) fn filters_within(&self, filter: &Filter) -> bool {
        let mut own = self.filters.filters().iter();
        filter.is_all() || (!self.filters.is_all() && own.all(|f| is_subset(f.as_bytes(), filter.as_bytes())))
    }

    /// Whether the consumer matches every subject that `filter` matches.
    pub(crate) fn filters_cover(&self, filter: &Filter) -> bool {
        let mut own = self.filters.filters().iter();
        self.filters.is_all() || own.any(|f| is_subset(filter.as_bytes(), f.as_bytes()))
    }
}
