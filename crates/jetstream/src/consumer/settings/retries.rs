//! Delayed retries that do not count against `max_ack_pending`, and the timers of consumers with settings.

use crate::clock::Now;
use crate::consumer::Consumer;
use crate::consumer::machine::wall_ns;
use crate::effect::Effects;

impl Consumer {
    fn exempts_delayed(&self) -> bool {
        self.tracker
            .as_ref()
            .is_some_and(|tracker| tracker.settings.max_delayed.is_some())
    }

    /// Pending messages that do not count against `max_ack_pending`.
    pub(crate) fn uncounted(&self) -> usize {
        let tracker = self.tracker.as_ref();
        tracker.map_or(0, |tracker| {
            tracker.uncounted(self.state.pending.delayed(), self.state.dead_count())
        })
    }

    /// How long a worker is taken to be busy with the `count`-th delivery. A backoff step is both an ack wait and a
    /// delay, so the part beyond the first step counts as the delay.
    pub(crate) fn working_time_ns(&self, count: u64) -> u64 {
        let wait = self.ack_wait_ns(count);
        if self.exempts_delayed() {
            wait.min(self.ack_wait_ns(1))
        } else {
            wait
        }
    }

    /// Handles the timer of a pending message. Returns `false` if it is to be redelivered as usual.
    pub(crate) fn on_due(&mut self, now: Now, sseq: u64, fx: &mut dyn Effects) -> bool {
        self.fail_delivery(now, sseq, true);
        let Some(pending) = self.state.pending.get(sseq).copied() else {
            return true;
        };
        if self.state.is_dead(sseq) {
            self.set_due(sseq, u64::MAX);
            return true;
        }
        let may_wait = !self.is_queued_again(sseq);
        let backoff_end = pending
            .sent_ns
            .saturating_add(self.ack_wait_ns(self.state.count(sseq)));
        if may_wait && self.exempts_delayed() && pending.delayed_until == 0 && backoff_end > now.mono_ns {
            self.set_due(sseq, backoff_end);
            self.record_delay(
                sseq,
                wall_ns(now).saturating_add(backoff_end.saturating_sub(now.mono_ns)),
            );
        } else if self.mark_dead_if_exhausted(now, sseq, fx) {
            return true;
        } else if may_wait && self.exempts_delayed() && pending.delayed_until != 0 {
            self.set_due(sseq, u64::MAX);
            self.tracker.get_or_insert_default().resumed.insert(sseq);
        } else {
            return false;
        }
        self.runnable = true;
        true
    }

    /// Queues the redelivery of a message whose delay has ended, if the workers have room for it.
    pub(crate) fn resume_delayed(&mut self) -> Option<u64> {
        let tracker = self
            .tracker
            .as_mut()
            .filter(|tracker| !tracker.resumed.is_empty())?;
        let idle = self
            .state
            .pending
            .delayed()
            .saturating_add(self.state.dead_count());
        let max = usize::try_from(self.config.max_ack_pending).unwrap_or(0);
        (max == 0 || self.state.pending.len() < max.saturating_add(idle)).then_some(())?;
        let sseq = tracker.resumed.pop_first()?;
        self.record_delay(sseq, 0);
        self.queue_redelivery(sseq);
        Some(sseq)
    }

    pub(crate) fn cancel_resumption(&mut self, sseq: u64) {
        if let Some(tracker) = &mut self.tracker {
            tracker.resumed.remove(&sseq);
            tracker.isolated.remove(&sseq);
        }
    }

    /// Whether `sseq` waits only for a worker.
    pub(crate) fn is_queued_again(&self, sseq: u64) -> bool {
        self.redeliver_set.contains(&sseq)
            || self
                .tracker
                .as_ref()
                .is_some_and(|tracker| tracker.isolated.contains(&sseq))
    }

    /// Number of messages that are due for redelivery.
    pub(crate) fn due_count(&self) -> usize {
        self.redeliver
            .len()
            .saturating_add(self.tracker.as_ref().map_or(0, |tracker| {
                tracker.resumed.len().saturating_add(tracker.isolated.len())
            }))
    }
}
