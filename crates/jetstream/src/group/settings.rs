//! The stream's part in the `natterjack.*` settings of its consumers: commit barriers, dead letters and redrives.

use super::StreamGroup;
use crate::clock::Now;
use crate::effect::Effects;
use natterjack_jsapi::extensions::redrive::Redrive;
use natterjack_store::Due;

/// Interval at which expired messages are checked while they wait for their dead letters, nanoseconds.
const KEPT_POLL_NS: u64 = 250_000_000;
/// Expired messages that a sweep reads, and that it removes.
const SWEEP_READS_MAX: usize = 500_000;
const SWEEP_REMOVALS_MAX: usize = 100_000;
/// Pause after a sweep for each message that it has read, nanoseconds.
const SWEEP_PAUSE_NS: u64 = 20_000;

impl StreamGroup {
    /// Handles a redrive request for consumer `id`, and returns the state of its dead letter.
    ///
    /// # Errors
    /// Why the consumer cannot take the message.
    pub fn redrive(&mut self, id: u32, request: &Redrive, now: Now) -> Result<&'static str, &'static str> {
        self.consumers
            .redrive(id, request, self.stream.store.as_ref(), now)
    }

    /// Sends an empty message to `reply` once the changes of consumer `id` so far are committed.
    pub fn confirm_changes(&mut self, id: u32, reply: &[u8], fx: &mut dyn Effects) {
        self.confirm_when_committed(id, Some(reply), fx);
    }

    /// Returns those of the oldest `max` or so expired messages that may be removed, and starts the dead letters of the others.
    pub(super) fn take_expired(&mut self, now: Now, max: usize) -> Vec<Due> {
        let (due_at, kept_before) = self.kept_expired.unwrap_or_default();
        if due_at > now.mono_ns {
            return Vec::new();
        }
        let mut due = self
            .stream
            .expired(now.wall_ns, max.saturating_add(kept_before.min(max)));
        if due.is_empty() && self.kept_expired.is_none() {
            return due;
        }
        let kept = self.consumers.on_expired(&due, self.stream.store.as_ref(), now);
        // A follower waits for the leader to remove them.
        let is_waiting = !kept.is_empty() || (self.is_following() && !due.is_empty());
        self.kept_expired = is_waiting.then(|| (now.mono_ns.saturating_add(KEPT_POLL_NS), kept.len()));
        due.retain(|due| !kept.contains(&due.seq.0));
        due.truncate(max);
        if due.is_empty() && kept.len() >= max && self.expiry_sweep_at <= now.mono_ns && !self.is_following()
        {
            return self.sweep_expired(now);
        }
        due
    }

    /// Returns the expired messages that may be removed, but lie behind many that wait for their dead letters.
    fn sweep_expired(&mut self, now: Now) -> Vec<Due> {
        let mut due = self.stream.expired(now.wall_ns, SWEEP_READS_MAX);
        let pause_ns = SWEEP_PAUSE_NS.saturating_mul(due.len() as u64);
        self.expiry_sweep_at = now.mono_ns.saturating_add(pause_ns);
        let kept = self.consumers.kept_among(&due, self.stream.store.as_ref());
        due.retain(|due| !kept.contains(&due.seq.0));
        due.truncate(SWEEP_REMOVALS_MAX);
        due
    }

    /// When [`Self::take_expired`] is due, monotonic.
    pub(super) fn expiry_deadline_ns(&mut self, now: Now) -> Option<u64> {
        if let Some((due_at, _)) = self.kept_expired {
            return Some(due_at);
        }
        Some(now.mono_at(self.stream.next_expiry_ns()?))
    }

    /// Sends the dead letters and starts the barriers that are due. Returns whether there were any.
    pub(super) fn run_trackers(&mut self, now: Now, fx: &mut dyn Effects) -> bool {
        let queued = std::mem::take(&mut self.consumers.due_trackers);
        for id in queued.iter().copied() {
            let (config, store) = (&self.stream.config, self.stream.store.as_ref());
            self.consumers.send_dead_letters(id, now, config, store, fx);
            if let Some(barrier) = self.consumers.take_barrier(id, now) {
                self.confirm_when_committed(id, Some(&barrier), fx);
            }
        }
        !queued.is_empty()
    }

    /// Handles the payload of a reply to [`Effects::send_dead_letter`].
    pub fn on_dead_letter_reply(&mut self, consumer: u32, seq: u64, reply: &[u8], now: Now) {
        if self.consumers.on_dead_letter_reply(consumer, seq, reply, now) {
            self.release_messages(seq, seq);
        }
    }
}
