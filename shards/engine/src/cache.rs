//! An in-memory cache of verified bodies, keyed by `DataId`. A body never changes under its id, so
//! entries are never invalidated and simply age out. A large body is cached in *pages* of
//! [`PAGE_BYTES`], each of which is an entry of its own.
//!
//! Eviction uses CLOCK (Corbató 1968), which needs only a reference bit on a hit. Admission has two
//! rules:
//!
//! - A page is admitted only once recent misses have read twice its length. The misses are kept in
//!   a ghost queue, as in 2Q (Johnson and Shasha 1994). A scan thus admits nothing, even if it
//!   reads in small ranges, and filling a page costs less I/O than its misses already have.
//! - A full cache admits only a sample of its candidates, as in bimodal insertion (Qureshi 2007). A
//!   load larger than the cache therefore does not cost a copy per read.
//!
//! A body that is being sent is not evicted, because its memory would remain in use without being
//! counted. Each core has its own cache.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use stria_base::{DataId, FixedMap};

/// Bytes of bookkeeping for each cached body (map slot, queue slot, allocation headers), counted
/// against the cache's bound. A map with constant evictions is only a quarter to half full.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// The number of small bodies fetched from other drives that are kept outside the memory limit.
const FETCHED_MAX: usize = 16;
/// The search for a victim stops after this many entries that are being sent.
const IN_USE_PASSED_MAX: usize = 64;

/// A full cache admits one in this many candidates that were read from a drive.
const ADMISSION_INTERVAL: u32 = 8;

/// The unit in which large bodies are cached, in bytes. The last page of a body may be shorter.
pub const PAGE_BYTES: u64 = 1 << 20;
/// A miss counts as at least this many bytes, because a drive reads no less.
const MISS_BYTES_MIN: usize = 4 << 10;
/// A page in the ghost queue counts as at least this many bytes, which bounds the queue's length.
const GHOST_BYTES_MIN: usize = 32 << 10;

/// Returns the key of the page of body `id` that contains the byte at `offset`. Ids are random, so
/// two keys are as unlikely to collide as two ids.
#[inline]
#[must_use]
pub fn page_key(id: DataId, offset: u64) -> DataId {
    /// 2^128 divided by the golden ratio. It is odd, so the pages of one body never collide.
    const STRIDE: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    DataId(id.0.wrapping_add(STRIDE.wrapping_mul((offset / PAGE_BYTES).into())))
}

/// The memory of a cached body.
pub enum CachedBody {
    /// An ordinary allocation.
    Heap(Bytes),
    /// Memory with an owner of its own. [`Bytes`] cannot tell whether such memory is in use, so the
    /// `Arc` counts its readers.
    Foreign(Arc<Bytes>),
}

/// One reader's reference to a [`CachedBody::Foreign`].
struct ForeignReader(Arc<Bytes>);

impl AsRef<[u8]> for ForeignReader {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl From<Bytes> for CachedBody {
    fn from(bytes: Bytes) -> Self {
        Self::Heap(bytes)
    }
}

impl CachedBody {
    /// Returns the body's bytes. The body is not evicted until they are dropped.
    #[must_use]
    pub fn share(&self) -> Bytes {
        match self {
            Self::Heap(bytes) => bytes.clone(),
            Self::Foreign(bytes) => Bytes::from_owner(ForeignReader(bytes.clone())),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Heap(bytes) => bytes.len(),
            Self::Foreign(bytes) => bytes.len(),
        }
    }

    fn is_in_use(&self) -> bool {
        match self {
            Self::Heap(bytes) => !bytes.is_unique(),
            Self::Foreign(bytes) => Arc::strong_count(bytes) > 1,
        }
    }
}

struct Entry {
    body: CachedBody,
    referenced: bool,
}

/// The pages that have missed recently.
#[derive(Default)]
struct GhostQueue {
    /// The bytes that the misses of each page have read since it was last admitted.
    missed_bytes: FixedMap<DataId, usize>,
    /// The pages and their lengths, in the order of their first miss.
    pages: VecDeque<(DataId, usize)>,
    /// The sum of those lengths.
    bytes: usize,
}

impl GhostQueue {
    /// Adds a miss that reads `read_bytes` of a page, and returns the page's total. The oldest
    /// pages are forgotten while all together are longer than `bytes_max`.
    fn add(&mut self, key: DataId, page_bytes: usize, read_bytes: usize, bytes_max: usize) -> usize {
        while self.bytes > bytes_max
            && let Some((oldest, bytes)) = self.pages.pop_front()
        {
            self.missed_bytes.remove(&oldest);
            self.bytes -= bytes;
        }
        let missed = self.missed_bytes.entry(key).or_insert_with(|| {
            let bytes = page_bytes.max(GHOST_BYTES_MIN);
            self.pages.push_back((key, bytes));
            self.bytes += bytes;
            0
        });
        *missed += read_bytes.max(MISS_BYTES_MIN).min(page_bytes);
        *missed
    }
}

/// One core's cache of bodies.
pub struct BodyCache {
    entries: FixedMap<DataId, Entry>,
    clock: VecDeque<DataId>,
    ghosts: GhostQueue,
    bytes: usize,
    bytes_max: usize,
    /// The bodies most recently fetched from another drive because the local copy is unreadable.
    fetched: VecDeque<(DataId, Bytes)>,
    /// The number of candidates offered to the full cache since it last admitted one.
    offers: u32,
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
            ghosts: GhostQueue::default(),
            bytes: 0,
            bytes_max,
            fetched: VecDeque::new(),
            offers: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// The body with this id; `None` when it is not cached. Counts the request either way.
    #[inline]
    pub fn get(&mut self, id: DataId) -> Option<Bytes> {
        self.hit(id).or_else(|| {
            self.misses += 1;
            self.fetched.iter().find(|(fetched, _)| *fetched == id).map(|(_, body)| body.clone())
        })
    }

    /// Returns the body or page with this key if it is cached. Counts a hit, but no miss.
    #[inline]
    pub fn hit(&mut self, key: DataId) -> Option<Bytes> {
        let entry = self.entries.get_mut(&key)?;
        entry.referenced = true;
        self.hits += 1;
        Some(entry.body.share())
    }

    /// Whether the body or page with this key is cached. Counts no request.
    #[inline]
    #[must_use]
    pub fn contains(&self, key: DataId) -> bool {
        self.entries.contains_key(&key)
    }

    /// Notes a miss that reads `read_bytes` of a page of `page_bytes`, and returns whether the
    /// caller should read the whole page and [`put`](Self::put) it.
    #[must_use]
    pub fn admits_page(&mut self, key: DataId, page_bytes: usize, read_bytes: usize) -> bool {
        let is_admitted = self.can_hold(page_bytes)
            && self.ghosts.add(key, page_bytes, read_bytes, 2 * self.bytes_max) >= 2 * page_bytes
            && self.admits(page_bytes);
        if is_admitted {
            self.ghosts.missed_bytes.insert(key, 0);
        }
        is_admitted
    }

    /// Whether a small body of `bytes` bytes that [`BodyCache::get`] just missed is to be cached. A
    /// popular body misses often, so it is soon admitted even if the cache is full.
    #[must_use]
    pub fn admits(&mut self, bytes: usize) -> bool {
        if self.bytes + bytes + ENTRY_OVERHEAD_BYTES <= self.bytes_max {
            return true;
        }
        self.offers = (self.offers + 1) % ADMISSION_INTERVAL;
        self.offers == 0
    }

    /// Caches `body` and returns whether it was accepted. Bodies larger than an eighth of the cache
    /// are rejected, because one of them would evict too much.
    pub fn put(&mut self, id: DataId, body: impl Into<CachedBody>) -> bool {
        let body = body.into();
        let cost = body.len() + ENTRY_OVERHEAD_BYTES;
        if !self.can_hold(body.len()) || self.contains(id) {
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

    /// Briefly keeps a small body fetched from another drive. It does not count towards the memory
    /// limit.
    pub fn keep_fetched(&mut self, id: DataId, body: Bytes) {
        self.fetched.truncate(FETCHED_MAX - 1);
        self.fetched.push_front((id, body));
    }

    /// Number of bytes in the cache, number of hits, and number of misses.
    #[must_use]
    pub fn stats(&self) -> (usize, u64, u64) {
        (self.bytes, self.hits, self.misses)
    }

    fn can_hold(&self, bytes: usize) -> bool {
        bytes + ENTRY_OVERHEAD_BYTES <= self.bytes_max / 8
    }

    /// Turns the clock to the next entry to evict and returns its id; `None` when the next ones are
    /// all being sent to clients, because such bodies stay.
    fn victim(&mut self) -> Option<DataId> {
        let mut in_use = 0;
        while in_use < IN_USE_PASSED_MAX {
            let &id = self.clock.front()?;
            let entry = self.entries.get_mut(&id).expect("the clock holds only cached ids");
            let is_in_use = entry.body.is_in_use();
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
        let entry = self.entries.remove(&id).expect("the clock holds only cached ids");
        self.bytes -= entry.body.len() + ENTRY_OVERHEAD_BYTES;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A body of this size costs 1,000 bytes.
    const BODY_BYTES: usize = 1_000 - ENTRY_OVERHEAD_BYTES;

    fn body(byte: u8) -> Bytes {
        Bytes::from(vec![byte; BODY_BYTES])
    }

    #[test]
    fn respects_its_limit_and_keeps_recently_read_bodies() {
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

    const PAGE: usize = 64 << 10;

    fn cache_of_pages(count: usize) -> BodyCache {
        BodyCache::new(count * (PAGE + ENTRY_OVERHEAD_BYTES))
    }

    /// Reads `bytes` of a page through the cache, and returns whether that has filled the page.
    fn read(cache: &mut BodyCache, page: u64, bytes: usize) -> bool {
        let key = page_key(DataId(7), page * PAGE_BYTES);
        cache.get(key).is_none()
            && cache.admits_page(key, PAGE, bytes)
            && cache.put(key, Bytes::from(vec![0; PAGE]))
    }

    #[test]
    fn a_page_is_admitted_once_twice_its_length_has_been_read() {
        let mut cache = cache_of_pages(10);
        assert_eq!((1..100).find(|_| read(&mut cache, 0, PAGE)), Some(2));
        assert_eq!((1..100).find(|_| read(&mut cache, 1, PAGE / 4)), Some(8));
        assert_eq!((1..100).find(|_| read(&mut cache, 2, 1)), Some(2 * PAGE / MISS_BYTES_MIN));
    }

    #[test]
    fn a_scan_admits_nothing_and_leaves_a_bounded_history() {
        for ranges in [1, 16] {
            let mut cache = cache_of_pages(10);
            assert!((0..200_000).all(|read_number| !read(
                &mut cache,
                read_number / ranges,
                PAGE / ranges as usize
            )));
            assert!(cache.ghosts.missed_bytes.len() <= 21);
        }
    }

    #[test]
    fn a_new_working_set_replaces_the_old_one() {
        let mut cache = cache_of_pages(10);
        for first in [0, 100] {
            (0..500).for_each(|read_number| _ = read(&mut cache, first + read_number % 10, PAGE));
            assert!((first..first + 10).all(|page| cache.contains(page_key(DataId(7), page * PAGE_BYTES))));
        }
    }

    #[test]
    fn bodies_being_sent_are_not_evicted() {
        let mut cache = BodyCache::new(10_000);
        for i in 0..10 {
            assert!(cache.put(DataId(i), body(i as u8)));
        }
        let mut sent: Vec<_> = (0..10).map(|i| cache.get(DataId(i))).collect();
        assert!(!cache.put(DataId(10), body(10)), "it would exceed the memory limit");
        sent.remove(3);
        assert!(cache.put(DataId(10), body(10)));
        assert_eq!((cache.stats().0, cache.get(DataId(3))), (10_000, None));
    }

    #[test]
    fn a_foreign_body_is_evicted_only_after_its_last_reader() {
        let mut cache = BodyCache::new(10_000);
        for i in 0..10 {
            assert!(
                cache.put(DataId(i), CachedBody::Foreign(Arc::new(Bytes::from_owner([i as u8; BODY_BYTES]))))
            );
        }
        let mut sent: Vec<_> = (0..10).map(|i| cache.get(DataId(i))).collect();
        assert!(!cache.put(DataId(10), body(10)));
        assert_eq!(sent.remove(3), Some(body(3)));
        assert!(cache.put(DataId(10), body(10)));
    }

    #[test]
    fn a_full_cache_admits_a_sample_of_small_bodies() {
        let mut cache = BodyCache::new(10_000);
        let admitted = (0..90).filter(|&i| cache.admits(BODY_BYTES) && cache.put(DataId(i), body(0))).count();
        assert_eq!(admitted, 10 + 80 / ADMISSION_INTERVAL as usize);
    }

    #[test]
    fn a_body_too_large_for_the_cache_is_not_kept() {
        let mut cache = BodyCache::new(1_000);
        cache.put(DataId(1), Bytes::from(vec![0; 900]));
        assert_eq!(cache.stats().0, 0);
    }
}
