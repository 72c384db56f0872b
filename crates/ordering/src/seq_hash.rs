//! A hash of stream sequences that keeps neighbours together in a table. Deliveries and acks come in runs, which then
//! share cache lines.

use std::hash::{BuildHasher, Hasher};

/// Sequences that differ only in this many lowest bits get adjacent buckets.
const RUN_BITS: u32 = 3;
/// 2^64 divided by the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct SeqHashing(u64);

impl BuildHasher for SeqHashing {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        Self::default()
    }
}

impl Hasher for SeqHashing {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, seq: u64) {
        self.0 = self.0.rotate_left(8) ^ seq;
    }

    /// The table picks the bucket by the lowest bits, and tells neighbours apart by the highest.
    fn finish(&self) -> u64 {
        let run = (self.0 >> RUN_BITS).wrapping_mul(MULTIPLIER) >> 32;
        let within = self.0 % (1 << RUN_BITS);
        self.0.wrapping_mul(MULTIPLIER) >> 57 << 57 | run << RUN_BITS | within
    }
}
