//! Verified bodies kept in memory, by `DataId`. A body never changes under its id, so nothing is ever
//! invalidated; a stale entry merely ages out.
//!
//! CLOCK (second chance, Corbató 1968): one reference bit per entry, no list surgery on a hit. A large body
//! is cached only on its second request, and in a full cache only if it was requested more often than the body it
//! replaces (TinyLFU, Einziger 2014): reading all objects once, or evenly more than fits, must not cost a copy per
//! read. The bound is in bytes: a body that is still being sent is not replaced, because its memory would stay and
//! not count. Owned by one core; each core caches what it reads.

use std::collections::VecDeque;

use bytes::Bytes;
use stria_base::{DataId, FixedMap};

/// Bytes of bookkeeping for each cached body (map slot, queue slot, allocation headers), counted against the cache's bound.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Number of small bodies of other nodes that are kept outside the bound.
const FETCHED_MAX: usize = 16;
/// The search for an entry to evict gives up after this many entries whose bodies are being sent.
const IN_USE_PASSED_MAX: usize = 64;

struct Entry {
    body: Bytes,
    referenced: bool,
}

/// Approximate number of recent requests per body: each body has two counters, shared with other bodies, and the
/// smaller is the better estimate. All counters are halved from time to time, so that old popularity fades.
struct FrequencySketch {
    counts: Box<[u8]>,
    /// Number of requests until all counters are halved again.
    left: usize,
}

/// Number of counters in each of the two rows of `counts`; a power of two.
const SKETCH_COUNTERS: usize = 1 << 15;
/// Number of requests between two halvings of the counters: enough that a counter means something, few enough that it stays
/// below 255.
const SKETCH_AGING_INTERVAL: usize = 4 * SKETCH_COUNTERS;
const _: () = assert!(SKETCH_COUNTERS.is_power_of_two());

impl FrequencySketch {
    fn new() -> Self {
        Self { counts: vec![0; 2 * SKETCH_COUNTERS].into(), left: SKETCH_AGING_INTERVAL }
    }

    /// Indexes of a body's two counters. Ids are random, so their own bits are the hash.
    fn slots(id: DataId) -> [usize; 2] {
        let (low, high) = (id.0 as usize, (id.0 >> 64) as usize);
        [low % SKETCH_COUNTERS, SKETCH_COUNTERS + high % SKETCH_COUNTERS]
    }

    fn note(&mut self, id: DataId) {
        for slot in Self::slots(id) {
            self.counts[slot] = self.counts[slot].saturating_add(1);
        }
        self.left -= 1;
        if self.left == 0 {
            self.left = SKETCH_AGING_INTERVAL;
            self.counts.iter_mut().for_each(|count| *count /= 2);
        }
    }

    fn count(&self, id: DataId) -> u8 {
        let [one, other] = Self::slots(id);
        self.counts[one].min(self.counts[other])
    }
}

/// One core's cache of bodies.
pub struct BodyCache {
    entries: FixedMap<DataId, Entry>,
    clock: VecDeque<DataId>,
    frequencies: FrequencySketch,
    bytes: usize,
    bytes_max: usize,
    /// The last bodies that came from another node because they cannot be read here.
    fetched: VecDeque<(DataId, Bytes)>,
    hits: u64,
    misses: u64,
}

impl BodyCache {
    /// Makes a cache that takes at most `bytes_max` bytes of memory, bookkeeping included.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            entries: FixedMap::default(),
            clock: VecDeque::new(),
            frequencies: FrequencySketch::new(),
            bytes: 0,
            bytes_max,
            fetched: VecDeque::new(),
            hits: 0,
            misses: 0,
        }
    }

    /// The body with this id; `None` when it is not cached. Counts the request either way.
    pub fn get(&mut self, id: DataId) -> Option<Bytes> {
        self.frequencies.note(id);
        match self.entries.get_mut(&id) {
            Some(entry) => {
                entry.referenced = true;
                self.hits += 1;
                Some(entry.body.clone())
            }
            None => {
                self.misses += 1;
                self.fetched.iter().find(|(fetched, _)| *fetched == id).map(|(_, body)| body.clone())
            }
        }
    }

    /// Whether a body of `bytes` bytes that [`BodyCache::get`] just missed is worth a copy: it was requested before, and more
    /// often than the body that it would replace.
    #[must_use]
    pub fn admits(&mut self, id: DataId, bytes: usize) -> bool {
        let (cost, seen) = (bytes + ENTRY_OVERHEAD_BYTES, self.frequencies.count(id));
        if cost > self.bytes_max / 8 || seen < 2 {
            return false;
        }
        if self.bytes + cost <= self.bytes_max {
            return true;
        }
        let Some(victim) = self.victim() else { return false };
        let better = seen > self.frequencies.count(victim);
        if !better {
            // Moves on to another entry, with which the next body that asks for a place is compared.
            self.clock.rotate_left(1);
        }
        better
    }

    /// Caches `body`; answers whether it did. Bodies above an eighth of the cache's bound are not cached, because one of them
    /// would push out everything else.
    pub fn put(&mut self, id: DataId, body: Bytes) -> bool {
        let cost = body.len() + ENTRY_OVERHEAD_BYTES;
        if cost > self.bytes_max / 8 || self.entries.contains_key(&id) {
            return false;
        }
        while self.bytes + cost > self.bytes_max {
            if !self.evict_one() {
                return false;
            }
        }
        self.bytes += cost;
        self.entries.insert(id, Entry { body, referenced: false });
        self.clock.push_back(id);
        true
    }

    /// Keeps a small body that came from another node, outside the bound, until some more come.
    pub fn keep_fetched(&mut self, id: DataId, body: Bytes) {
        self.fetched.truncate(FETCHED_MAX - 1);
        self.fetched.push_front((id, body));
    }

    /// Number of bytes in the cache, number of hits, and number of misses.
    #[must_use]
    pub fn stats(&self) -> (usize, u64, u64) {
        (self.bytes, self.hits, self.misses)
    }

    /// Turns the clock to the next entry to evict and returns its id; `None` when the next ones are all
    /// being sent to clients, because such bodies stay.
    fn victim(&mut self) -> Option<DataId> {
        let mut in_use = 0;
        while in_use < IN_USE_PASSED_MAX {
            let &id = self.clock.front()?;
            let entry = self.entries.get_mut(&id).expect("the clock names entries only");
            let is_in_use = !entry.body.is_unique();
            if !is_in_use && !std::mem::take(&mut entry.referenced) {
                return Some(id);
            }
            in_use += usize::from(is_in_use);
            self.clock.rotate_left(1);
        }
        None
    }

    /// Evicts one entry of the cache; false when none can be evicted.
    fn evict_one(&mut self) -> bool {
        let Some(id) = self.victim() else { return false };
        self.clock.pop_front();
        let entry = self.entries.remove(&id).expect("the clock names entries only");
        self.bytes -= entry.body.len() + ENTRY_OVERHEAD_BYTES;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(byte: u8) -> Bytes {
        Bytes::from(vec![byte; 872])
    }

    #[test]
    fn holds_its_bound_and_prefers_what_was_read() {
        let mut cache = BodyCache::new(10_000);
        for i in 0..10 {
            cache.put(DataId(i), body(i as u8));
        }
        assert_eq!(cache.stats().0, 10_000);
        assert_eq!(cache.get(DataId(0)), Some(body(0)));
        cache.put(DataId(10), body(10));
        assert_eq!(cache.stats().0, 10_000);
        assert!(cache.get(DataId(0)).is_some(), "read once, so kept over its successor");
        assert!(cache.get(DataId(1)).is_none());
    }

    #[test]
    fn a_large_body_comes_in_when_it_was_asked_for_more_than_what_it_replaces() {
        let mut cache = BodyCache::new(10_000);
        let id = |n: u128| DataId(n << 64 | n);
        assert!(cache.get(id(1)).is_none());
        assert!(!cache.admits(id(1), 872), "asked for once");
        assert!(cache.get(id(1)).is_none());
        assert!(cache.admits(id(1), 872), "asked for again, and there is room");
        for n in 1..=10 {
            assert!(cache.get(id(n)).is_none());
            cache.put(id(n), body(n as u8));
        }
        for _ in 0..2 {
            assert!((1..=10).all(|n| cache.get(id(n)).is_some()));
        }
        assert!(cache.get(id(11)).is_none() && cache.get(id(11)).is_none());
        assert!(!cache.admits(id(11), 872), "all of the others are asked for more often");
        for _ in 0..3 {
            assert!(cache.get(id(11)).is_none());
        }
        assert!(cache.admits(id(11), 872));
        cache.put(id(11), body(11));
        assert_eq!((cache.stats().0, cache.get(id(11)).is_some()), (10_000, true));
    }

    #[test]
    fn what_is_being_sent_keeps_its_place() {
        let mut cache = BodyCache::new(10_000);
        for i in 0..10 {
            assert!(cache.put(DataId(i), body(i as u8)));
        }
        let mut sent: Vec<_> = (0..10).map(|i| cache.get(DataId(i))).collect();
        assert!(!cache.put(DataId(10), body(10)), "its memory would come on top");
        sent.remove(3);
        assert!(cache.put(DataId(10), body(10)));
        assert_eq!((cache.stats().0, cache.get(DataId(3))), (10_000, None));
    }

    #[test]
    fn frequencies_decay() {
        let mut frequencies = FrequencySketch::new();
        (0..8).for_each(|_| frequencies.note(DataId(5)));
        assert_eq!(frequencies.count(DataId(5)), 8);
        (8..SKETCH_AGING_INTERVAL).for_each(|_| frequencies.note(DataId(7)));
        assert_eq!(frequencies.count(DataId(5)), 4);
    }

    #[test]
    fn a_body_too_large_for_the_cache_is_not_kept() {
        let mut cache = BodyCache::new(1_000);
        cache.put(DataId(1), Bytes::from(vec![0; 900]));
        assert_eq!(cache.stats().0, 0);
    }
}
