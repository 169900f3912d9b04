//! The lock-free hash table in which every core of a host finds the cached pages, and notes misses.
//!
//! A bucket points to an immutable list of pages, which an update replaces (read-copy-update). The
//! list holds weak references, so it keeps no page alive. The rest of the bucket's cache line holds
//! *ghosts*: records of pages that have missed recently. Ghosts are only hints for admission, so
//! two cores may overwrite each other's updates. Any thread may use the table.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use stria_base::DataId;

/// The table has one bucket for this many bytes of the cache.
const BYTES_PER_BUCKET: usize = 256 << 10;
const BUCKETS_MIN: usize = 64;
/// Limits the table to 64 MiB. A cache above 256 GiB has longer lists.
const BUCKETS_MAX: usize = 1 << 20;
/// A miss counts as at least this many bytes, because a drive reads no less.
const MISS_BYTES_MIN: usize = 4 << 10;
/// The ghosts' clock ticks this often while as many bytes miss as the cache can hold.
const TICKS_PER_CAPACITY: usize = 256;

/// A cached page. Its partition holds one strong reference, and each reader another.
pub(super) struct Page {
    pub key: DataId,
    pub bytes: Bytes,
    /// The reference bit of CLOCK.
    pub is_referenced: AtomicBool,
}

/// A page that has missed recently. One without missed bytes is a free slot.
#[derive(Clone, Copy)]
struct Ghost {
    /// 24 bits of the page's key.
    tag: u64,
    /// The time of the first miss.
    tick: u16,
    missed_bytes: u64,
}

impl Ghost {
    const FIELD_MAX: u64 = (1 << 24) - 1;

    fn load(slot: &AtomicU64) -> Self {
        let word = slot.load(Relaxed);
        Self { tag: word >> 40, tick: (word >> 24) as u16, missed_bytes: word & Self::FIELD_MAX }
    }

    fn store(self, slot: &AtomicU64) {
        let missed_bytes = self.missed_bytes.min(Self::FIELD_MAX);
        slot.store(self.tag << 40 | u64::from(self.tick) << 24 | missed_bytes, Relaxed);
    }

    fn tag_of(key: DataId) -> u64 {
        (key.0 >> 64) as u64 & Self::FIELD_MAX
    }
}

#[derive(Default)]
#[repr(align(64))]
struct Bucket {
    pages: ArcSwapOption<Vec<(DataId, Weak<Page>)>>,
    ghosts: [AtomicU64; 7],
}

/// The total length of the pages that have become ghosts, in a cache line that hits do not read.
#[derive(Default)]
#[repr(align(128))]
struct GhostClock(AtomicU64);

pub(super) struct PageDirectory {
    buckets: Box<[Bucket]>,
    clock: GhostClock,
    tick_bytes: u64,
}

impl PageDirectory {
    /// Creates the directory of a cache that may grow to `capacity_bytes`.
    pub fn new(capacity_bytes: usize) -> Self {
        let buckets = (capacity_bytes / BYTES_PER_BUCKET).clamp(BUCKETS_MIN, BUCKETS_MAX);
        Self {
            buckets: (0..buckets).map(|_| Bucket::default()).collect(),
            clock: GhostClock::default(),
            tick_bytes: (capacity_bytes / TICKS_PER_CAPACITY).max(1) as u64,
        }
    }

    fn bucket(&self, key: DataId) -> &Bucket {
        &self.buckets[key.0 as usize % self.buckets.len()]
    }

    pub fn get(&self, key: DataId) -> Option<Arc<Page>> {
        let pages = self.bucket(key).pages.load();
        pages.as_deref()?.iter().find(|(listed, _)| *listed == key)?.1.upgrade()
    }

    pub fn contains(&self, key: DataId) -> bool {
        let pages = self.bucket(key).pages.load();
        pages.as_deref().is_some_and(|pages| pages.iter().any(|(listed, _)| *listed == key))
    }

    /// Lists `page`. Returns false if another page has its key.
    pub fn insert(&self, page: &Arc<Page>) -> bool {
        let mut is_new = false;
        self.bucket(page.key).pages.rcu(|current| {
            let pages = current.as_deref().map(Vec::as_slice).unwrap_or_default();
            is_new = pages.iter().all(|(listed, _)| *listed != page.key);
            let added = is_new.then(|| (page.key, Arc::downgrade(page)));
            Some(Arc::new(pages.iter().cloned().chain(added).collect::<Vec<_>>()))
        });
        is_new
    }

    /// Removes `page` if it is listed, but no other page with the same `key`.
    pub fn remove(&self, key: DataId, page: &Weak<Page>) {
        self.bucket(key).pages.rcu(|current| {
            let mut pages = current.as_deref().cloned().unwrap_or_default();
            pages.retain(|(_, listed)| !listed.ptr_eq(page));
            (!pages.is_empty()).then(|| Arc::new(pages))
        });
    }

    /// Adds a miss that reads `read_bytes` of a page, and returns the page's total. A page is
    /// forgotten once other pages of `history_bytes` have missed after it.
    pub fn add_miss(&self, key: DataId, page_bytes: usize, read_bytes: usize, history_bytes: usize) -> usize {
        let slots = &self.bucket(key).ghosts;
        let ghosts = slots.each_ref().map(Ghost::load);
        let now = (self.clock.0.load(Relaxed) / self.tick_bytes) as u16;
        let age_max = (history_bytes as u64).div_ceil(self.tick_bytes);
        let age_if_live = |index: &usize| {
            let age = u64::from(now.wrapping_sub(ghosts[*index].tick));
            (ghosts[*index].missed_bytes > 0 && age <= age_max).then_some(age)
        };
        let tag = Ghost::tag_of(key);
        let known = (0..slots.len()).find(|index| ghosts[*index].tag == tag && age_if_live(index).is_some());
        let mut ghost = known.map_or(Ghost { tag, tick: now, missed_bytes: 0 }, |index| ghosts[index]);
        let index = known.unwrap_or_else(|| {
            self.clock.0.fetch_add(page_bytes.max(MISS_BYTES_MIN) as u64, Relaxed);
            // Take a free slot, or else the youngest ghost's. If the oldest were replaced, pages
            // that are read in a cycle could all be forgotten before their second miss.
            (0..slots.len()).min_by_key(age_if_live).expect("a bucket has slots")
        });
        ghost.missed_bytes += read_bytes.max(MISS_BYTES_MIN).min(page_bytes) as u64;
        ghost.store(&slots[index]);
        ghost.missed_bytes as usize
    }

    /// Forgets the misses of a page.
    pub fn clear_misses(&self, key: DataId) {
        for slot in &self.bucket(key).ghosts {
            if Ghost::load(slot).tag == Ghost::tag_of(key) {
                slot.store(0, Relaxed);
            }
        }
    }
}
