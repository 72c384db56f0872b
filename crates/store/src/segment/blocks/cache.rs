//! Cache of recently read blocks, decompressed and decrypted, so that a scan decodes each block once and not once per
//! message. Bounded, and shared by all streams of a store.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

/// Number of shards, each with its own lock.
const SHARDS: usize = 16;
/// Capacity of a shard, bytes; larger blocks are not cached.
const SHARD_BYTES_MAX: usize = 1024 * 1024;

/// Segment and offset of a block.
type Key = (u64, u64);

#[derive(Debug, Default)]
struct Shard {
    /// Blocks, most recently used first.
    blocks: VecDeque<(Key, Bytes)>,
    bytes: usize,
}

/// A sharded LRU cache of decoded blocks.
#[derive(Debug, Default)]
pub(crate) struct BlockCache {
    shards: [Mutex<Shard>; SHARDS],
}

impl BlockCache {
    fn shard(&self, key: Key) -> &Mutex<Shard> {
        &self.shards[usize::try_from(key.0 % SHARDS as u64).unwrap_or(0)]
    }

    /// The block at offset `key.1` of segment `key.0`.
    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        let mut shard = self.shard(key).lock();
        let position = shard.blocks.iter().position(|(k, _)| *k == key)?;
        if position > 0
            && let Some(found) = shard.blocks.remove(position)
        {
            shard.blocks.push_front(found);
        }
        shard.blocks.front().map(|(_, block)| block.clone())
    }

    pub(super) fn put(&self, key: Key, block: &Bytes) {
        if block.len() > SHARD_BYTES_MAX {
            return;
        }
        let mut shard = self.shard(key).lock();
        shard.remove(key);
        shard.bytes += block.len();
        shard.blocks.push_front((key, block.clone()));
        while shard.bytes > SHARD_BYTES_MAX
            && let Some((_, oldest)) = shard.blocks.pop_back()
        {
            shard.bytes -= oldest.len();
        }
    }

    /// Removes a block whose records have changed.
    pub(super) fn invalidate(&self, key: Key) {
        self.shard(key).lock().remove(key);
    }
}

impl Shard {
    fn remove(&mut self, key: Key) {
        if let Some(position) = self.blocks.iter().position(|(k, _)| *k == key)
            && let Some((_, block)) = self.blocks.remove(position)
        {
            self.bytes -= block.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_used_blocks_stay() {
        let cache = BlockCache::default();
        let block = Bytes::from(vec![0; SHARD_BYTES_MAX / 4]);
        for start in 0..4 {
            cache.put((0, start), &block);
        }
        assert!(cache.get((0, 0)).is_some());
        cache.put((0, 4), &block);
        let kept: Vec<bool> = (0..5).map(|start| cache.get((0, start)).is_some()).collect();
        assert_eq!(kept, [true, false, true, true, true]);
        cache.invalidate((0, 4));
        assert!(cache.get((0, 4)).is_none());
        cache.put((0, 9), &Bytes::from(vec![0; SHARD_BYTES_MAX + 1]));
        assert!(cache.get((0, 9)).is_none() && cache.get((0, 3)).is_some());
    }
}
