//! The stream's part in the `natterjack.*` settings of its consumers: commit barriers, and the acks of dead letters.

use super::StreamGroup;
use crate::clock::Now;
use crate::effect::Effects;

impl StreamGroup {
    /// Sends the dead letters and starts the barriers that are due. Returns whether there were any.
    pub(super) fn run_trackers(&mut self, now: Now, fx: &mut dyn Effects) -> bool {
        let queued = std::mem::take(&mut self.consumers.due_trackers);
        for id in queued.iter().copied() {
            let (config, store, mut released) = (&self.stream.config, self.stream.store.as_ref(), Vec::new());
            self.consumers
                .send_dead_letters(id, now, config, store, fx, &mut released);
            released
                .into_iter()
                .for_each(|seq| self.release_messages(seq, seq));
            if let Some(barrier) = self.consumers.take_barrier(id, now) {
                self.confirm_when_committed(id, Some(&barrier), fx);
            }
        }
        !queued.is_empty()
    }

    /// Handles the payload of a reply to [`Effects::send_dead_letter`].
    #[doc(hidden)]
    pub fn on_dead_letter_reply(&mut self, consumer: u32, seq: u64, reply: &[u8], now: Now) {
        if self.consumers.on_dead_letter_reply(consumer, seq, reply, now) {
            self.release_messages(seq, seq);
        }
    }
}
