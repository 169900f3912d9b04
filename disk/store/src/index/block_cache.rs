//! A cache of recently read run blocks.
//!
//! Invariant: every cached block was verified when it was read. A full cache evicts blocks that
//! were not requested again (CLOCK). Owned by one shard.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

/// Memory that the cache needs for one block beside the block itself, in bytes.
const BLOCK_OVERHEAD_BYTES: u64 = 96;

struct Cached {
    bytes: Rc<Vec<u8>>,
    is_referenced: bool,
}

/// A cache of verified blocks, keyed by run id and block number.
#[derive(Default)]
pub(crate) struct BlockCache {
    blocks: BTreeMap<(u64, u32), Cached>,
    /// The keys of `blocks` (run id, block number), in eviction order.
    order: VecDeque<(u64, u32)>,
    bytes: u64,
}

impl BlockCache {
    /// The memory used by the cache, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a cached block of a run and marks it as recently used.
    pub(crate) fn get(&mut self, run: u64, number: u32) -> Option<Rc<Vec<u8>>> {
        let cached = self.blocks.get_mut(&(run, number))?;
        cached.is_referenced = true;
        Some(cached.bytes.clone())
    }

    /// Caches a block, then evicts blocks until the cache fits into `bytes_max`.
    pub(crate) fn put(&mut self, run: u64, number: u32, bytes: Rc<Vec<u8>>, bytes_max: u64) {
        self.bytes += bytes.len() as u64 + BLOCK_OVERHEAD_BYTES;
        let cached = Cached { bytes, is_referenced: false };
        match self.blocks.insert((run, number), cached) {
            Some(old) => self.bytes -= old.bytes.len() as u64 + BLOCK_OVERHEAD_BYTES,
            None => self.order.push_back((run, number)),
        }
        self.shrink(bytes_max);
    }

    /// Evicts blocks until the cache fits into `bytes_max`.
    pub(crate) fn shrink(&mut self, bytes_max: u64) {
        while self.bytes > bytes_max
            && let Some(next) = self.order.pop_front()
        {
            let cached = self.blocks.get_mut(&next).expect("every queued block is cached");
            if std::mem::take(&mut cached.is_referenced) {
                self.order.push_back(next);
                continue;
            }
            self.bytes -= cached.bytes.len() as u64 + BLOCK_OVERHEAD_BYTES;
            self.blocks.remove(&next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_blocks_stay_cached() {
        let mut cache = BlockCache::default();
        let most = 4 * (4096 + BLOCK_OVERHEAD_BYTES);
        for number in 0..100 {
            cache.put(1, number, Rc::new(vec![number as u8; 4096]), most);
            assert!(cache.get(1, 0).is_some_and(|bytes| bytes[0] == 0), "still cached after block {number}");
            assert!(cache.bytes() <= most && cache.order.len() == cache.blocks.len());
        }
        assert!(cache.get(1, 50).is_none() && cache.get(2, 0).is_none());
        cache.shrink(0);
        assert_eq!((cache.bytes(), cache.order.len()), (0, 0));
    }
}
