//! Direct-mapped cache of recently read blocks of runs, shared by all streams of a store. Each block has one possible
//! slot, and evicts the block that is there.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Identifies a block: number of its run, offset in the run's file.
pub(super) type Key = (u64, u64);

type Slot = Mutex<Option<(Key, Arc<[u8]>)>>;

/// Cache of verified blocks.
#[derive(Debug)]
pub(crate) struct BlockCache {
    slots: Box<[Slot]>,
    /// Size of all cached blocks, and its limit, bytes.
    bytes: AtomicUsize,
    bytes_max: usize,
    runs: AtomicU64,
}

impl BlockCache {
    /// Creates a cache of `bytes`, with at least one slot.
    pub(crate) fn new(bytes: usize) -> Self {
        let slots = (bytes / super::run::BLOCK_BYTES).max(1);
        Self {
            slots: (0..slots).map(|_| Mutex::default()).collect(),
            bytes: AtomicUsize::new(0),
            bytes_max: bytes,
            runs: AtomicU64::new(1),
        }
    }

    /// Returns a cache id that is unique among this store's runs.
    pub(super) fn next_run(&self) -> u64 {
        self.runs.fetch_add(1, Ordering::Relaxed)
    }

    fn slot(&self, key: Key) -> &Slot {
        let mixed = (key.0.rotate_left(40) ^ key.1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let slot = (u128::from(mixed) * self.slots.len() as u128) >> 64;
        &self.slots[usize::try_from(slot).unwrap_or(0)]
    }

    pub(super) fn get(&self, key: Key) -> Option<Arc<[u8]>> {
        let slot = self.slot(key).lock();
        slot.as_ref()
            .filter(|(found, _)| *found == key)
            .map(|(_, block)| Arc::clone(block))
    }

    pub(super) fn put(&self, key: Key, block: Arc<[u8]>) {
        let mut slot = self.slot(key).lock();
        let len = block.len();
        let before = slot.replace((key, block)).map_or(0, |(_, old)| old.len());
        let bytes = self.bytes.fetch_add(len.wrapping_sub(before), Ordering::Relaxed);
        // Blocks with long subjects are larger than average, so enforce the limit on the total.
        if bytes.wrapping_add(len).wrapping_sub(before) > self.bytes_max {
            *slot = None;
            self.bytes.fetch_sub(len, Ordering::Relaxed);
        }
    }

    /// Total size of the cached blocks, bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}
