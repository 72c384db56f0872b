//! Connects a consumer with its `natterjack.*` settings; `natterjack-ordering` describes the design. A consumer
//! without settings has no tracker, and runs none of this.

mod dead_letters;
mod expiry;
mod locks;
mod order;
mod rebuild;
mod redrive;
mod refilter;
mod retries;
mod workers;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::extensions::{ConsumerSettings, ConsumerStatus};
use natterjack_ordering::Barrier;
use natterjack_store::MsgStore;

pub(crate) use self::rebuild::Rebuild;
use super::{Consumer, Consumers};
use crate::clock::Now;
use crate::consumer::Names;
use crate::effect::Effects;
use crate::effect::Level;

impl Consumer {
    /// Reads the settings from the configuration.
    pub(super) fn load_settings(&mut self) {
        let (settings, held) = (
            ConsumerSettings::effective(&self.config),
            self.state.held.as_deref(),
        );
        if self.tracker.is_some() || held.is_some() || self.state.extras.is_some() || !settings.is_empty() {
            let dead = held.into_iter().flat_map(|held| held.dead().keys().copied());
            let given_up = settings.dead_letter.iter().flat_map(|_| self.state.given_up());
            let letters = dead.chain(given_up).collect();
            self.tracker.get_or_insert_default().configure(settings, &letters);
        }
    }

    /// Derives the tracker anew from the durable state. Returns the number of skipped messages.
    pub(super) fn reload_tracker(&mut self, store: &mut dyn MsgStore) -> u64 {
        self.load_settings();
        let cursor = self.cursor();
        let Some(tracker) = &mut self.tracker else {
            return 0;
        };
        tracker.drop_lanes();
        if let Some(rebuild) = &mut self.rebuild {
            rebuild.refilter = None;
        }
        for due in [&mut tracker.resumed, &mut tracker.isolated, &mut tracker.ignored] {
            due.retain(|sseq| self.state.pending.contains(*sseq));
        }
        let held = self.state.held.as_ref();
        tracker.waiting = held.map_or(0, |held| held.count_waiting(&self.filters, cursor, store));
        let redriven = self
            .state
            .extras()
            .redriven
            .keys()
            .filter(|number| self.state.is_skipped(**number));
        tracker.waiting = tracker.waiting.saturating_add(redriven.count() as u64);
        tracker.waiting
    }

    /// Logs `text` after the name of this consumer.
    pub(crate) fn log(&self, level: Level, text: &str, fx: &mut dyn Effects) {
        let Names { account, stream, .. } = &*self.names;
        fx.log(
            level,
            &format!("Consumer '{account} > {stream} > {}' {text}", self.name),
        );
    }

    pub(super) fn status(&self, now: Now) -> Option<ConsumerStatus> {
        let tracker = self
            .tracker
            .as_ref()
            .filter(|tracker| !tracker.settings.is_empty())?;
        let (held, delayed) = (self.state.held.as_deref(), self.state.pending.delayed());
        let mut status = tracker.status(held, delayed, now.mono_ns, GoTime(now.wall_ns));
        let extras = self.state.extras();
        if let Some(ordering) = &mut status.ordering {
            ordering.first_waiting_seq = self.state.original(ordering.first_waiting_seq);
            (ordering.blocked, ordering.blocked_keys) = (extras.blocks.len() as u64, self.blocked_keys());
        }
        if let Some(letters) = &mut status.dead_letters {
            letters.domain = String::from_utf8_lossy(&extras.domain).into_owned();
            letters.waiting = letters
                .waiting
                .saturating_add(self.state.given_up().count() as u64);
            letters.redriven = extras.redriven.len() as u64;
        }
        if let Some(workers) = &mut status.workers {
            workers.superseded = extras.holds.len() as u64;
        }
        Some(status)
    }
}

impl Consumers {
    /// The state of a consumer's `natterjack.*` settings; `None` if it has none. Only the server that serves it knows the
    /// keys and the counters.
    #[must_use]
    pub fn status(&self, id: u32, now: Now) -> Option<ConsumerStatus> {
        self.get(id)?.status(now)
    }

    /// Sends the reply to an ack that is committed, or passes a barrier to its consumer.
    pub(crate) fn confirm_ack(&mut self, reply: &[u8], fx: &mut dyn Effects) {
        if let Some((id, number)) = super::outgoing::Outgoing::parse_barrier(reply) {
            return self.outgoing.confirm(id, number, fx);
        }
        let Some((id, number)) = Barrier::parse(reply) else {
            fx.send(reply, None, &[], &[]);
            return;
        };
        let Some(consumer) = self.local_mut(id) else {
            return;
        };
        if let Some(tracker) = &mut consumer.tracker {
            tracker.confirm(number);
        }
        // The consumer's turn also updates its timers.
        if !std::mem::replace(&mut consumer.queued, true) {
            self.runnable.push_back(id);
        }
    }

    /// Takes a queued consumer off the queue. Returns the reply subject of its barrier, if one is due.
    pub(crate) fn take_barrier(&mut self, id: u32, now: Now) -> Option<Vec<u8>> {
        let tracker = self.local_mut(id)?.tracker.as_mut()?;
        tracker.is_queued = false;
        let reply = tracker.barrier.take(id, now.mono_ns);
        self.reschedule(id, now);
        reply
    }
}
