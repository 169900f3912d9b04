//! Blocks of runs that were read and verified lately.
//!
//! Invariant: every block in the cache verified when it was read. When the cache is full, it drops blocks that nobody
//! asked for again. Owned by one core.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

/// Memory that the cache needs for one block beside the block itself, bytes.
const BLOCK_OVERHEAD_BYTES: u64 = 96;

struct Cached {
    bytes: Rc<Vec<u8>>,
    is_referenced: bool,
}

/// A cache of verified blocks, by the number of the run and the number of the block in the run.
#[derive(Default)]
pub(crate) struct BlockCache {
    blocks: BTreeMap<(u64, u32), Cached>,
    /// Keys of `blocks` (number of the run, number of the block), in the order in which the cache looks for blocks to drop.
    order: VecDeque<(u64, u32)>,
    bytes: u64,
}

impl BlockCache {
    /// Memory that the cache takes, bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A cached block of a run; `None` when it is not in the cache. A block that is asked for stays in the cache for longer.
    pub(crate) fn get(&mut self, run: u64, number: u32) -> Option<Rc<Vec<u8>>> {
        let cached = self.blocks.get_mut(&(run, number))?;
        cached.is_referenced = true;
        Some(cached.bytes.clone())
    }

    /// Caches a block of a run, then drops blocks until the cache takes `bytes_max` at most.
    pub(crate) fn put(&mut self, run: u64, number: u32, bytes: Rc<Vec<u8>>, bytes_max: u64) {
        self.bytes += bytes.len() as u64 + BLOCK_OVERHEAD_BYTES;
        let cached = Cached { bytes, is_referenced: false };
        match self.blocks.insert((run, number), cached) {
            Some(old) => self.bytes -= old.bytes.len() as u64 + BLOCK_OVERHEAD_BYTES,
            None => self.order.push_back((run, number)),
        }
        self.shrink(bytes_max);
    }

    /// Drops blocks until the cache takes `bytes_max` at most.
    pub(crate) fn shrink(&mut self, bytes_max: u64) {
        while self.bytes > bytes_max
            && let Some(next) = self.order.pop_front()
        {
            let cached = self.blocks.get_mut(&next).expect("every block is in the order");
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
    fn what_is_asked_for_again_stays() {
        let mut cache = BlockCache::default();
        let most = 4 * (4096 + BLOCK_OVERHEAD_BYTES);
        for number in 0..100 {
            cache.put(1, number, Rc::new(vec![number as u8; 4096]), most);
            assert!(cache.get(1, 0).is_some_and(|bytes| bytes[0] == 0), "asked for after block {number}");
            assert!(cache.bytes() <= most && cache.order.len() == cache.blocks.len());
        }
        assert!(cache.get(1, 50).is_none() && cache.get(2, 0).is_none());
        cache.shrink(0);
        assert_eq!((cache.bytes(), cache.order.len()), (0, 0));
    }
}
