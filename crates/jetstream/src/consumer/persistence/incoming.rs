//! Gives a consumer of an incoming stream the unacknowledged messages of its original. These are ordinary changes in the
//! log, as if the consumer had delivered them.

use natterjack_jsapi::consumer::AckPolicy;
use natterjack_jsapi::extensions::incoming::ConsumerPosition;
use natterjack_store::{MsgStore, Seq};

use super::delta::Change;
use crate::clock::Now;
use crate::consumer::Consumers;

impl Consumers {
    /// Records the pending messages of `position` that the stream has, and passes over the others up to its `delivered`.
    pub(crate) fn adopt_pending(
        &mut self,
        id: u32,
        position: &ConsumerPosition,
        store: &mut dyn MsgStore,
        now: Now,
    ) {
        let Some(consumer) = self.get_mut(id) else { return };
        if !matches!(consumer.config.ack_policy, AckPolicy::Explicit | AckPolicy::All) {
            return;
        }
        for message in &position.pending {
            let (sseq, count) = (message.seq, message.deliveries.clamp(1, u32::MAX.into()));
            if sseq < consumer.state.next_sseq || store.meta(Seq(sseq)).is_err() {
                continue;
            }
            let cseq = consumer.state.next_cseq;
            consumer.change(Change::Deliver { sseq, cseq, count });
            // nats-server records a NAK's delay by moving the time of the delivery.
            let sent = u64::try_from(message.time.0).ok().filter(|sent| *sent > 0);
            if let Some(until) = sent.and_then(|sent| sent.checked_add(consumer.ack_wait_ns(count))) {
                consumer.change(Change::Delay { sseq, until });
            }
        }
        let next = position.delivered.min(Seq::LIMIT.0).saturating_add(1);
        if next > consumer.state.next_sseq {
            // Only a reset also moves the ack floor.
            consumer.change(match consumer.state.pending.is_empty() {
                true => Change::Reset { next },
                false => Change::Next { sseq: next },
            });
        }
        consumer.urgent = true;
        if consumer.is_remote {
            consumer.change(consumer.state.owner.next_epoch());
        }
        consumer.recount(store);
        consumer.restart_ack_waits(now);
        self.reschedule(id, now);
    }
}
