//! Follows the deliveries that workers hold: who gets the next one, when its ack wait starts, and what its failure costs.

use std::collections::BTreeSet;

use natterjack_jsapi::ack::{AckKind, AckSubject};
use natterjack_jsapi::extensions::worker;
use natterjack_ordering::{Failure, Workers};
use natterjack_store::seeded;

use crate::clock::Now;
use crate::consumer::persistence::delta::Change;
use crate::consumer::pull::send_status;
use crate::consumer::replication::owner::LEADERSHIP_CHANGE;
use crate::consumer::{Consumer, Consumers};
use crate::effect::Effects;

/// After so many excused deliveries a message goes alone. A worker that handles its messages in parallel may be crashing
/// on one that is never the first, and so is never charged.
const EXCUSED_MAX: u64 = 2;

impl Consumer {
    pub(crate) fn workers(&self) -> Option<&Workers> {
        self.tracker.as_ref()?.workers.as_ref()
    }

    pub(crate) fn workers_mut(&mut self) -> Option<&mut Workers> {
        self.tracker.as_mut()?.workers.as_mut()
    }

    /// Derives the workers from the durable state. Their ack waits start again.
    pub(crate) fn rebuild_workers(&mut self, now: Now) -> Option<()> {
        let tracker = self.tracker.as_mut()?;
        tracker.workers = tracker.needs_workers().then(Workers::default);
        for sseq in std::mem::take(&mut tracker.isolated) {
            self.queue_redelivery(sseq);
        }
        let is_out = |sseq| !self.state.is_dead(sseq) && !self.redeliver_set.contains(&sseq);
        let pending = self
            .state
            .pending
            .iter()
            .filter(|p| p.delayed_until == 0 && is_out(p.sseq));
        let holds = self.state.extras().holds.iter();
        let mut deliveries: Vec<_> = pending
            .map(|p| {
                (
                    p.last_cseq,
                    p.worker,
                    p.sseq,
                    self.must_be_alone(p.sseq, self.state.count(p.sseq)),
                )
            })
            .chain(holds.map(|(cseq, hold)| (*cseq, hold.worker, 0, false)))
            .collect();
        deliveries.sort_unstable();
        let workers = self.workers_mut()?;
        for (cseq, worker, sseq, is_alone) in deliveries {
            workers.add(worker, cseq, sseq, is_alone && worker != 0, now.mono_ns);
        }
        self.next_due = 0;
        Some(())
    }

    /// Whether a worker holds the latest delivery of `sseq`.
    pub(super) fn is_out(&self, sseq: u64) -> bool {
        let held = self.workers().zip(self.state.pending.get(sseq));
        held.is_some_and(|(workers, p)| workers.holds(p.worker, p.last_cseq) && !self.is_held(p.last_cseq))
    }

    /// Deliveries of `sseq` that count against `max_deliver`.
    pub(crate) fn charged(&self, sseq: u64) -> u64 {
        self.state.count(sseq).saturating_sub(self.state.excused(sseq))
    }

    /// Whether delivery `count` of `sseq` needs a worker that holds nothing else, so that a crash is attributable to it. A
    /// message that a live worker has ignored is exempt: it would idle the next one for a whole ack wait.
    pub(crate) fn must_be_alone(&self, sseq: u64, count: u64) -> bool {
        let Some(tracker) = self.tracker.as_ref().filter(|tracker| tracker.workers.is_some()) else {
            return false;
        };
        let Ok(max @ 1..) = u64::try_from(self.config.max_deliver) else {
            return false;
        };
        let excused = if count > 1 { self.state.excused(sseq) } else { 0 };
        (count.saturating_sub(excused) >= max || excused >= EXCUSED_MAX) && !tracker.ignored.contains(&sseq)
    }

    /// The worker with the fewest deliveries among those that wait, and that number.
    fn least_busy(&self) -> Option<(usize, u64)> {
        let with_count = |worker| Some((self.workers()?.count(worker), worker));
        if self.is_push() {
            return with_count(worker::id(self.config.deliver_subject.as_bytes()));
        }
        let eligible = (0..self.waiting.len()).filter(|at| self.is_eligible(*at));
        eligible
            .filter_map(|at| with_count(self.waiting[at].worker))
            .min()
    }

    /// The worker that gets nothing more, so that it becomes idle for an isolated message.
    pub(crate) fn reserved_worker(&self) -> Option<u64> {
        self.tracker.as_ref()?.isolated.first()?;
        self.least_busy().map(|(_, worker)| worker)
    }

    /// Takes the first due message aside if it must be alone and no worker is idle. Returns whether it did.
    pub(crate) fn isolate(&mut self, sseq: u64, count: u64) -> bool {
        let has_to_wait =
            self.must_be_alone(sseq, count) && self.least_busy().is_none_or(|(held, _)| held > 0);
        if has_to_wait {
            self.pop_redelivery();
            self.tracker.get_or_insert_default().isolated.insert(sseq);
            self.workers_mut()
                .into_iter()
                .for_each(|workers| workers.is_limiting = true);
        }
        has_to_wait
    }

    /// Makes an isolated message the next one, if a worker is idle.
    pub(crate) fn resume_isolated(&mut self) -> Option<()> {
        self.tracker.as_ref()?.isolated.first()?;
        self.least_busy().filter(|(held, _)| *held == 0)?;
        let sseq = self.tracker.as_mut()?.isolated.pop_first()?;
        self.redeliver_set.insert(sseq);
        self.redeliver.push_front(sseq);
        Some(())
    }

    fn has_room(
        &mut self,
        now: Now,
        worker: u64,
        request_end: u64,
        is_alone: bool,
        reserved: Option<u64>,
    ) -> bool {
        let ack_wait_ns = self.ack_wait_ns(1);
        let Some(workers) = self.workers_mut() else {
            return true;
        };
        let has_room = if is_alone {
            workers.count(worker) == 0
        } else {
            reserved != Some(worker) && workers.has_room(worker, now.mono_ns, ack_wait_ns, request_end)
        };
        workers.is_limiting |= !has_room;
        has_room
    }

    /// Whether the worker of request `at` may get another message.
    pub(crate) fn request_has_room(
        &mut self,
        now: Now,
        at: usize,
        is_alone: bool,
        reserved: Option<u64>,
    ) -> bool {
        let request = &mut self.waiting[at];
        let end = if request.no_wait {
            0
        } else {
            request.expires.unwrap_or(u64::MAX)
        };
        let worker = request.worker;
        if reserved == Some(worker) && request.delivered > 0 {
            // Otherwise a worker that collects a batch does not start on it.
            request.expires = request.expires.map(|_| now.mono_ns);
        }
        self.has_room(now, worker, end, is_alone, reserved)
    }

    /// Whether the deliver subject may get another message.
    pub(crate) fn subscriber_has_room(&mut self, now: Now, is_alone: bool) -> bool {
        self.workers().is_none() || {
            let worker = worker::id(self.config.deliver_subject.as_bytes());
            self.has_room(now, worker, u64::MAX, is_alone, self.reserved_worker())
        }
    }

    /// Records who gets delivery `cseq`: the sender of `request`, or else the deliver subject.
    pub(crate) fn record_sent(
        &mut self,
        now: Now,
        sseq: u64,
        cseq: u64,
        request: Option<usize>,
        is_alone: bool,
    ) -> Option<()> {
        self.workers()?;
        let collecting_ns = self.ack_wait_ns(1) / 2;
        let tracker = self.tracker.as_mut()?;
        let workers = tracker.workers.as_mut()?;
        let worker = match request.and_then(|at| self.waiting.get_mut(at)) {
            Some(request) => {
                // A worker that collects a batch starts on it only when its request ends.
                let end = now
                    .mono_ns
                    .saturating_add(if is_alone { 0 } else { collecting_ns });
                request.expires = request.expires.map(|expires| expires.min(end));
                request.worker
            }
            None => worker::id(self.config.deliver_subject.as_bytes()),
        };
        workers.add(worker, cseq, sseq, is_alone, now.mono_ns);
        tracker.ignored.remove(&sseq);
        self.change(Change::Sent { sseq, cseq, worker });
        Some(())
    }

    /// Passes an answer to the worker that holds delivery `cseq`. Returns `None` if it does not.
    fn note_answer(&mut self, now: Now, worker: u64, cseq: u64, is_progress: bool) -> Option<()> {
        let ack_wait_ns = self.ack_wait_ns(1);
        let workers = self.workers_mut()?;
        if is_progress {
            return workers.progress(worker, cseq, now.mono_ns);
        }
        workers.answer(worker, cseq, now.mono_ns, ack_wait_ns)?;
        self.runnable |= std::mem::take(&mut workers.is_limiting);
        Some(())
    }

    /// Applies an answer to the delivery that it names. Returns whether it also counts for the message.
    pub(crate) fn on_answer(&mut self, now: Now, ack: &AckSubject<'_>, kind: &AckKind<'_>) -> bool {
        if self.workers().is_none() || matches!(kind, AckKind::Unknown) {
            return true;
        }
        let (sseq, cseq, is_progress) = (
            ack.stream_seq,
            ack.consumer_seq,
            matches!(kind, AckKind::Progress),
        );
        let holder = self.state.extras().holds.get(&cseq).map(|hold| hold.worker);
        if let Some(worker) = holder {
            self.note_answer(now, worker, cseq, is_progress);
            if !is_progress {
                self.release(cseq);
            }
        }
        let Some(pending) = self.state.pending.get(sseq).copied() else {
            return true;
        };
        let is_late =
            cseq < pending.last_cseq || (pending.worker == 0 && ack.delivered < self.state.count(sseq));
        let is_late = is_late && !seeded::has("late-answers-count");
        let is_known = holder.is_some()
            || (!is_late
                && self
                    .note_answer(now, pending.worker, pending.last_cseq, is_progress)
                    .is_some());
        if is_progress && !is_known {
            self.hold_expired(now, sseq, cseq);
        }
        match kind {
            _ if !is_late => true,
            AckKind::Ack | AckKind::Next(_) => true,
            AckKind::Term(_) => !self.is_out(sseq),
            _ => false,
        }
    }

    /// Starts each ack wait when the worker can have reached the delivery, and ends the superseded deliveries whose wait
    /// is over. Returns when the next of these ends.
    pub(crate) fn extend_ack_waits(&mut self, now: Now) -> u64 {
        let starts: Vec<_> = self.workers().into_iter().flat_map(Workers::starts).collect();
        let mut next = u64::MAX;
        for (cseq, sseq, start) in starts {
            if self.is_held(cseq) {
                match start.saturating_add(self.ack_wait_ns(1)) {
                    end if end <= now.mono_ns => self.end_hold(cseq),
                    end => next = next.min(end),
                }
                continue;
            }
            let end = start.saturating_add(self.working_time_ns(self.state.count(sseq)));
            if let Some(pending) = self
                .state
                .pending
                .get_mut(sseq)
                .filter(|_| !seeded::has("buffer-time-counts"))
            {
                pending.due_ns = pending.due_ns.max(end);
            }
        }
        next
    }

    /// Ends the unanswered delivery of `sseq`, and excuses it if another message may be to blame.
    pub(super) fn fail_delivery(&mut self, now: Now, sseq: u64, may_be_alive: bool) -> Option<()> {
        let pending = self
            .state
            .pending
            .get(sseq)
            .copied()
            .filter(|_| self.is_out(sseq))?;
        let recently = now.mono_ns.saturating_sub(self.ack_wait_ns(1) / 2);
        // Behind a deliver subject, another process may have taken the place of the one that got the message.
        let alive_since = if may_be_alive && !self.is_push() {
            recently
        } else {
            u64::MAX
        };
        let failure = self
            .workers_mut()?
            .fail(pending.worker, pending.last_cseq, alive_since)?;
        self.runnable = true;
        let max = u64::try_from(self.config.max_deliver)
            .ok()
            .filter(|max| *max > 0)?;
        if failure == Failure::NotBegun || (failure == Failure::Shared && self.charged(sseq) >= max) {
            let count = u64::from(pending.excused).saturating_add(1);
            self.change(Change::Excused { sseq, count });
        } else if failure == Failure::Ignored {
            self.tracker.as_mut()?.ignored.insert(sseq);
        }
        Some(())
    }

    /// Makes the deliveries of a worker whose connection has closed due, if the consumer's settings ask for that.
    pub(crate) fn on_worker_left(&mut self, now: Now, worker: u64) {
        if !self
            .tracker
            .as_ref()
            .is_some_and(|tracker| tracker.redelivers_on_disconnect())
            || worker == 0
        {
            return;
        }
        self.waiting.retain(|request| request.worker != worker);
        for (cseq, sseq) in self
            .workers()
            .map(|workers| workers.held_by(worker))
            .unwrap_or_default()
        {
            if self.is_held(cseq) {
                self.end_hold(cseq);
            } else {
                self.fail_delivery(now, sseq, false);
                self.set_due(sseq, now.mono_ns);
            }
        }
    }
}

impl Consumers {
    /// Handles the payload of a notice that the pulls of some workers are revoked. The status makes their clients pull again,
    /// which is checked against the current grants.
    pub fn on_pulls_revoked(&mut self, id: u32, now: Now, notice: &[u8], fx: &mut dyn Effects) {
        let workers: BTreeSet<u64> = notice
            .as_chunks()
            .0
            .iter()
            .map(|id| u64::from_le_bytes(*id))
            .collect();
        if let Some(consumer) = self.local_mut(id) {
            consumer.waiting.retain(|pull| {
                let is_revoked = workers.contains(&pull.worker);
                if is_revoked {
                    send_status(fx, &pull.reply, LEADERSHIP_CHANGE, &pull.pending_headers());
                }
                !is_revoked
            });
        }
        self.reschedule(id, now);
    }

    /// Handles the payload of a notice that the connection of some workers has closed.
    pub fn on_workers_left(&mut self, id: u32, now: Now, notice: &[u8]) {
        if let Some(consumer) = self.local_mut(id) {
            for worker in notice.as_chunks().0 {
                consumer.on_worker_left(now, u64::from_le_bytes(*worker));
            }
        }
        self.reschedule(id, now);
    }
}
