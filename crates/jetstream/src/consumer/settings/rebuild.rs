//! Rebuilds the lanes of an ordered consumer from its pending and skipped messages. Header keys need their bodies, which
//! may be offloaded and need not fit into the cache together, so the keys that were read are kept between attempts.

use std::collections::BTreeMap;

use natterjack_jsapi::extensions::OrderBy;
use natterjack_ordering::{Held, Lanes, Lock};
use natterjack_store::{Cold, LoadError, Meta, MsgStore, Seq};

use super::refilter::Refilter;
use crate::clock::Now;
use crate::consumer::Consumer;

/// The ordering key of a message, if it has one.
type Key = Option<Box<[u8]>>;

/// What the attempts so far have found under `order`.
#[derive(Debug, Default)]
pub(crate) struct Rebuild {
    pub(super) order: Option<OrderBy>,
    pub(super) refilter: Option<Refilter>,
    header_keys: BTreeMap<u64, Key>,
    /// The message at which the last attempt has stopped.
    awaited: Option<Seq>,
}

impl Rebuild {
    pub(super) fn new(order: Option<OrderBy>) -> Self {
        Self {
            order,
            ..Self::default()
        }
    }

    /// Reads the facts and the key of the pending or skipped message `number`.
    pub(super) fn read(
        &mut self,
        consumer: &Consumer,
        lanes: &mut Lanes,
        store: &dyn MsgStore,
        number: u64,
    ) -> Result<Result<(Meta, Key), LoadError>, Cold> {
        if !matches!(self.order, Some(OrderBy::Header(_))) {
            return Ok(consumer.meta(store, number).map(|meta| {
                let key = lanes.key_for(meta.subject(), &[]);
                (meta, key)
            }));
        }
        // The number of a redriven message may be used again.
        if let Some(key) = self.header_keys.get(&number)
            && !consumer.state.is_redriven(number)
        {
            return Ok(consumer.meta(store, number).map(|meta| (meta, key.clone())));
        }
        Ok(consumer.try_load(store, number)?.map(|message| {
            let key = lanes.key_for(message.subject(), message.headers());
            self.header_keys.insert(number, key.clone());
            (message.into(), key)
        }))
    }
}

impl Consumer {
    /// Builds the lanes. Returns `None` while a message is repaired or fetched.
    pub(super) fn rebuild_lanes(&mut self, now: Now, store: &dyn MsgStore) -> Option<()> {
        let order = &self.tracker.as_ref()?.settings.order_by;
        let earlier = self.rebuild.take().filter(|rebuild| rebuild.order == *order);
        let mut rebuild = earlier.unwrap_or_else(|| Box::new(Rebuild::new(order.clone())));
        let built = self
            .follow_filters(&mut rebuild, store)
            .and_then(|()| self.build_lanes(&mut rebuild, now, store));
        if let Err(cold) = built {
            rebuild.awaited = Some(cold.seq);
            self.rebuild = Some(rebuild);
            return self.wait_for(now, cold);
        }
        self.lanes().map(drop)
    }

    /// Reads the keys of the pending and the skipped messages. Builds nothing while one waits for its repair.
    fn build_lanes(&mut self, rebuild: &mut Rebuild, now: Now, store: &dyn MsgStore) -> Result<(), Cold> {
        let held = self.state.held.as_deref();
        let mut lanes = Lanes::new(rebuild.order.clone(), held.into_iter().flat_map(Held::tails));
        // Every publish may cause an attempt, so fail fast.
        if let Some(Seq(seq)) = rebuild.awaited
            && (self.state.pending.contains(seq) || self.state.is_skipped(seq))
        {
            let _read_again_below = rebuild.read(self, &mut lanes, store, seq)?;
        }
        let (mut damaged, mut dropped) = (Vec::new(), Vec::new());
        for pending in self.state.pending.iter() {
            match rebuild.read(self, &mut lanes, store, pending.sseq)? {
                Ok((_, key)) => lanes.lock_key(pending.sseq, key.as_deref()),
                Err(error) => damaged.extend((error == LoadError::Lost).then_some(Seq(pending.sseq))),
            }
        }
        for sseq in held.into_iter().flat_map(Held::skipped).copied() {
            match rebuild.read(self, &mut lanes, store, sseq)? {
                Ok((meta, key)) if self.state.is_redriven(sseq) || self.filters.matches(meta.subject()) => {
                    lanes.enqueue_key(sseq, key.as_deref());
                }
                read => dropped.push((sseq, matches!(read, Err(LoadError::Lost)))),
            }
        }
        let lost = dropped.iter().filter(|(_, is_lost)| *is_lost);
        damaged.extend(lost.map(|(sseq, _)| Seq(*sseq)));
        if self.awaits_repair(now, store, &damaged) {
            return Ok(());
        }
        let extras = self.state.extras();
        for hold in extras.holds.values() {
            lanes.add_lock(Lock::Hold, &hold.key, 1);
        }
        for (sseq, key) in &extras.blocks {
            lanes.add_lock(Lock::Block(*sseq), key, 1);
        }
        self.tracker.get_or_insert_default().lanes = Some(lanes);
        for (sseq, is_lost) in dropped {
            self.on_skipped_removed(sseq, is_lost);
        }
        Ok(())
    }
}
