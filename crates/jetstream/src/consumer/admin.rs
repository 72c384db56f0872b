//! Administrative operations on a consumer: pause, unpin, reset, and its replica count.

use std::ops::ControlFlow;

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_jsapi::{GoTime, versioning};
use natterjack_store::{MsgStore, Seq};

use super::Consumers;
use super::persistence::delta;
use super::start::LastPerSubject;
use crate::clock::Now;
use crate::command::push_range;
use crate::effect::Effects;

/// Writes `pause_until` into a configuration, with the API level that a server needs to honour it.
pub(super) fn set_pause(config: &mut ConsumerConfig, until: Option<GoTime>) {
    if config.pause_until != until {
        config.pause_until = until;
        let level = versioning::consumer_level(config);
        versioning::set_stored(&mut config.metadata, level);
    }
}

/// Adjusts a consumer's explicit replica count to its stream: at most the stream's, and equal to it if acks remove
/// messages.
pub(crate) fn clamp_replicas(config: &mut ConsumerConfig, stream: &StreamConfig) {
    let stream_replicas = stream.num_replicas.max(1);
    let must_match = config.num_replicas > 0 && stream.retention != Retention::Limits;
    if must_match || config.num_replicas > stream_replicas {
        config.num_replicas = stream_replicas;
    }
}

/// Whether a consumer has a single replica on a replicated stream: by configuration, or because it is ephemeral.
pub(super) fn has_one_replica(config: &ConsumerConfig, retention: Retention) -> bool {
    match config.num_replicas {
        0 => config.durable_name.is_empty() && retention == Retention::Limits,
        wanted => wanted == 1,
    }
}

/// Effective replica count of a consumer on a stream with `stream_replicas` replicas.
#[must_use]
pub fn replicas(config: &ConsumerConfig, retention: Retention, stream_replicas: i64) -> i64 {
    match config.num_replicas {
        _ if has_one_replica(config, retention) => 1,
        ..=0 => stream_replicas,
        wanted => wanted.min(stream_replicas),
    }
}

impl Consumers {
    /// Adjusts the consumers' replica counts to a new stream configuration.
    pub(crate) fn clamp_replicas(&mut self, stream: &StreamConfig) {
        for consumer in self.slots.values_mut() {
            clamp_replicas(&mut consumer.config, stream);
        }
    }

    /// Starts the inactive thresholds again, since no client could use the consumers so far.
    pub(crate) fn restart_inactivity(&mut self, now: Now) {
        for consumer in self.slots.values_mut() {
            consumer.idle_since = consumer.idle_since.map(|_| now.mono_ns);
        }
    }

    /// Pauses a consumer until `until`, or resumes it.
    pub fn apply_pause(&mut self, id: u32, until: Option<GoTime>, now: Now, fx: &mut dyn Effects) {
        let Some(consumer) = self.get_mut(id) else { return };
        if consumer.config.pause_until == until {
            return;
        }
        set_pause(&mut consumer.config, until);
        consumer.paused_until = until.filter(|t| t.0 > now.wall_ns);
        consumer.runnable = true;
        consumer.advise_pause(now, fx);
        self.reschedule(id, now);
    }

    /// Publishes the pause advisory of a paused consumer.
    pub fn advise_paused(&self, id: u32, now: Now, fx: &mut dyn Effects) {
        if let Some(consumer) = self.get(id).filter(|c| c.is_paused(now)) {
            consumer.advise_pause(now, fx);
        }
    }

    /// Unpins the pinned client of a consumer's priority group.
    pub fn unpin(&mut self, id: u32, now: Now, fx: &mut dyn Effects) {
        if let Some(consumer) = self.local_mut(id) {
            consumer.unpin(now, "admin", fx);
        }
        self.reschedule(id, now);
    }

    /// Acknowledges the messages up to `sseq` on behalf of a mirror or source, and returns them as ranges. Includes
    /// messages whose deliveries were not logged because of a crash.
    pub(crate) fn ack_copied(
        &mut self,
        id: u32,
        sseq: u64,
        store: &mut dyn MsgStore,
        now: Now,
    ) -> Vec<(u64, u64)> {
        let mut copied = Vec::new();
        let Some(consumer) = self.get_mut(id) else {
            return copied;
        };
        let state = &consumer.state;
        // A sequence beyond the end of the stream refers to an earlier stream of the same name.
        let is_in_range = state.floor.stream < sseq && sseq <= store.state().last_seq.0;
        if consumer.config.ack_policy != AckPolicy::FlowControl || !is_in_range {
            return copied;
        }
        store.scan_meta(
            &consumer.filters,
            Seq(state.floor.stream.saturating_add(1)),
            &mut |passing| {
                let seq = passing.seq().0;
                if seq > sseq {
                    return ControlFlow::Break(());
                }
                if seq >= state.next_sseq || state.pending.contains(seq) {
                    push_range(&mut copied, seq);
                }
                ControlFlow::Continue(())
            },
        );
        let cseq = state.floor.consumer;
        consumer.change(delta::Change::Next {
            sseq: sseq.saturating_add(1),
        });
        consumer.change(delta::Change::AckAll { sseq, cseq });
        consumer.urgent = true;
        consumer.recount(store);
        self.reschedule(id, now);
        copied
    }

    /// Resets a consumer to `next` and records the change for the log.
    pub fn reset(&mut self, id: u32, next: u64, store: &mut dyn MsgStore, now: Now) {
        if let Some(consumer) = self.get_mut(id) {
            if consumer.config.ack_policy == AckPolicy::FlowControl {
                let pending = consumer.state.pending.iter().map(|p| p.sseq);
                // After a filter update, `next` says nothing about subjects that no longer match.
                let filters = &consumer.filters;
                let is_wanted = |seq: &u64| store.meta(Seq(*seq)).is_ok_and(|m| filters.matches(m.subject()));
                let copied = pending.take_while(|seq| *seq < next).filter(is_wanted);
                consumer.unconfirmed_copies.extend(copied);
                consumer.unconfirmed_copies.retain(|seq| *seq < next);
            }
            consumer.change(delta::Change::Reset { next });
            consumer.urgent = true;
            if consumer.is_remote {
                // A new epoch makes the remote owner reload the state too.
                consumer.change(consumer.state.owner.next_epoch());
            }
        }
        self.clear_after_reset(id, store, now);
    }

    /// Applies a committed reset to `next`.
    pub(crate) fn apply_reset(&mut self, id: u32, next: u64, store: &mut dyn MsgStore, now: Now) {
        if let Some(consumer) = self.get_mut(id) {
            let policy = consumer.config.ack_policy;
            consumer.state.apply(policy, delta::Change::Reset { next });
            // Unlogged changes from before the reset are obsolete.
            consumer.deltas.clear();
        }
        self.clear_after_reset(id, store, now);
    }

    fn clear_after_reset(&mut self, id: u32, store: &mut dyn MsgStore, now: Now) {
        let Some(consumer) = self.get_mut(id) else { return };
        consumer.last_delivered_wall = None;
        consumer.last_acked_wall = None;
        // A reset is the remedy for messages that were given up, so it ends their finding.
        consumer.ack_counts.last_given_up_ns = 0;
        consumer.last_list = LastPerSubject::default();
        consumer.overwritten = super::overwritten::Overwritten::default();
        consumer.held_pending = None;
        consumer.redeliver.clear();
        consumer.redeliver_set.clear();
        if !consumer.is_remote
            && consumer
                .tracker
                .as_ref()
                .is_some_and(|tracker| tracker.settings.dead_letter.is_some())
        {
            consumer.change(delta::Change::Round {
                n: super::machine::wall_ns(now),
            });
        }
        consumer.recount(store);
        consumer.restart_ack_waits(now);
        consumer.runnable = true;
        self.reschedule(id, now);
    }
}
