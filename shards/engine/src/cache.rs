//! An in-memory cache of verified bodies, keyed by `DataId`. A body never changes under its id, so
//! entries are never invalidated and simply age out. A large body is cached in *pages* of
//! [`PAGE_BYTES`], each of which is an entry of its own.
//!
//! Eviction uses CLOCK (Corbató 1968), which needs only a reference bit on a hit. Admission has two
//! rules:
//!
//! - A page is admitted only once recent misses have read twice its length. The misses are kept as
//!   ghost entries, as in 2Q (Johnson and Shasha 1994). A scan thus admits nothing, even if it
//!   reads in small ranges, and filling a page costs less I/O than its misses already have.
//! - A full cache admits only a sample of its candidates, as in bimodal insertion (Qureshi 2007). A
//!   load larger than the cache therefore does not cost a copy per read.
//!
//! A body that is being sent is not evicted, because its memory would remain in use without being
//! counted.
//!
//! A host has one cache, of which each core owns a *partition*: a [`BodyCache`]. Only the owner
//! counts and evicts the entries of a partition. A small body is in the partition of its shard's
//! core, which serves its lookups anyway. A page may be in any partition. The core that has read it
//! offers it to the next partition with room, whose owner lists it in the shared directory. Every
//! core finds it there and sends it itself, so no read waits for the owner.

mod directory;
#[cfg(test)]
mod tests;

use std::{
    cell::RefCell,
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use stria_base::{CoreId, DataId, FixedMap};
use stria_env::{Env, TimeSlice};

use self::directory::{Page, PageDirectory};

/// Bytes of bookkeeping for each cached body (map slot, queue slot, allocation headers), counted
/// against the cache's bound. A map with constant evictions is only a quarter to half full.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// The number of small bodies fetched from other drives that are kept outside the memory limit.
const FETCHED_MAX: usize = 16;
/// The search for a victim stops after this many entries that are referenced or being sent.
const PASSED_MAX: usize = 256;
/// Small bodies are divided among this many maps, so that growing one does not stall the core.
const BODY_MAPS: usize = 64;
/// The most pages that are on their way to one partition.
const OFFERS_MAX: usize = 2;

/// A full cache admits one in this many candidates that were read from a drive.
const ADMISSION_INTERVAL: u32 = 8;

/// The unit in which large bodies are cached, in bytes. The last page of a body may be shorter.
pub const PAGE_BYTES: u64 = 1 << 20;
/// A page of at least this many bytes may be mapped for `sendfile`, and then has a page table.
const MAPPED_BYTES_MIN: usize = 128 << 10;
const PAGE_TABLE_BYTES: usize = 4 << 10;
/// A page counts as at least this many bytes, which bounds the lists of the directory.
const PAGE_COST_MIN: usize = 4 << 10;

/// Returns the key of the page of body `id` that contains the byte at `offset`. Ids are random, so
/// two keys are as unlikely to collide as two ids.
#[inline]
#[must_use]
pub fn page_key(id: DataId, offset: u64) -> DataId {
    /// 2^128 divided by the golden ratio. It is odd, so the pages of one body never collide.
    const STRIDE: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    DataId(id.0.wrapping_add(STRIDE.wrapping_mul((offset / PAGE_BYTES).into())))
}

/// Returns the memory that a page of `bytes` takes with its bookkeeping.
fn page_cost(bytes: usize) -> usize {
    let table_bytes = if bytes >= MAPPED_BYTES_MIN { PAGE_TABLE_BYTES } else { 0 };
    (bytes + table_bytes + ENTRY_OVERHEAD_BYTES).max(PAGE_COST_MIN)
}

/// One reader's reference to a page.
struct PageReader(Arc<Page>);

impl AsRef<[u8]> for PageReader {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

/// A page on its way to the core that shall own it, which passes it to [`BodyCache::accept`].
pub struct PageOffer(Page);

/// The part of a host's cache that its cores share.
pub struct HostCache {
    directory: PageDirectory,
    /// For each partition, whether it can take a page without evicting.
    has_capacity: Box<[AtomicBool]>,
    /// For each partition, the number of pages on their way to it.
    offers: Box<[AtomicUsize]>,
    send: Box<dyn Fn(CoreId, PageOffer) -> bool + Send + Sync>,
}

impl HostCache {
    /// Creates the shared part for `cores` partitions that together may grow to `capacity_bytes`.
    /// `send` queues an offer for a core without waiting, and returns whether it has.
    #[must_use]
    pub fn new(
        cores: u16,
        capacity_bytes: usize,
        send: impl Fn(CoreId, PageOffer) -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            directory: PageDirectory::new(capacity_bytes),
            has_capacity: (0..cores).map(|_| AtomicBool::new(false)).collect(),
            offers: (0..cores).map(|_| AtomicUsize::new(0)).collect(),
            send: Box::new(send),
        })
    }

    fn partitions(&self) -> usize {
        self.offers.len()
    }

    /// Counts a page as on its way to `partition`, unless too many are.
    fn reserve_offer(&self, partition: usize) -> bool {
        let offers = &self.offers[partition];
        let count = offers.load(Relaxed);
        count < OFFERS_MAX && offers.compare_exchange(count, count + 1, Relaxed, Relaxed).is_ok()
    }
}

struct SmallBody {
    bytes: Bytes,
    is_referenced: bool,
}

enum ClockEntry {
    Body(DataId),
    Page(Arc<Page>),
}

/// One core's partition of the cache, and its access to the pages of all partitions.
pub struct BodyCache {
    host: Arc<HostCache>,
    partition: usize,
    /// The partition to which this core has last offered a page.
    last_offered: usize,
    bodies: Box<[FixedMap<DataId, SmallBody>]>,
    clock: VecDeque<ClockEntry>,
    /// The small bodies that writes have added, oldest first. They enter the clock only if they are
    /// read, as in S3-FIFO (Yang 2023). Writes alone therefore never fill the borrowed memory.
    written: VecDeque<DataId>,
    written_bytes: usize,
    bytes: usize,
    /// The limit without borrowed memory.
    own_bytes: usize,
    bytes_max: usize,
    /// The bodies most recently fetched from another drive because the local copy is unreadable.
    fetched: VecDeque<(DataId, Bytes)>,
    /// The number of candidates that the full cache has seen since it last admitted one.
    candidates: u32,
    hits: u64,
    misses: u64,
}

impl BodyCache {
    /// Makes a cache with one partition that takes at most `bytes_max` bytes, bookkeeping included.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self::partition_of(HostCache::new(1, bytes_max, |_, _| false), CoreId(0), bytes_max)
    }

    /// Makes the partition of `core`. It takes at most `own_bytes` unless it borrows memory.
    #[must_use]
    pub fn partition_of(host: Arc<HostCache>, core: CoreId, own_bytes: usize) -> Self {
        let mut cache = Self {
            host,
            partition: core.0.into(),
            last_offered: core.0.into(),
            bodies: (0..BODY_MAPS).map(|_| FixedMap::default()).collect(),
            clock: VecDeque::new(),
            written: VecDeque::new(),
            written_bytes: 0,
            bytes: 0,
            own_bytes,
            bytes_max: 0,
            fetched: VecDeque::new(),
            candidates: 0,
            hits: 0,
            misses: 0,
        };
        cache.set_limit(own_bytes);
        cache
    }

    /// Lets the partition use `borrowed_bytes` beyond its own memory, and evicts what no longer
    /// fits. Entries that are being sent stay until a later call.
    pub async fn resize(cache: &RefCell<Self>, env: &impl Env, borrowed_bytes: usize) {
        let steps = {
            let mut cache = cache.borrow_mut();
            let bytes = cache.own_bytes + borrowed_bytes;
            cache.set_limit(bytes);
            2 * (cache.clock.len() + cache.written.len())
        };
        let mut slice = TimeSlice::start(env);
        for _ in 0..steps {
            if !cache.borrow_mut().shrink_step() {
                return;
            }
            slice.step(env).await;
        }
    }

    /// The small body with this id; `None` when it is not cached. Counts the request either way.
    #[inline]
    pub fn get(&mut self, id: DataId) -> Option<Bytes> {
        let Some(body) = self.bodies[map_of(id)].get_mut(&id) else {
            self.misses += 1;
            return self.fetched.iter().find(|(fetched, _)| *fetched == id).map(|(_, body)| body.clone());
        };
        body.is_referenced = true;
        self.hits += 1;
        Some(body.bytes.clone())
    }

    /// Returns the page with this key if any partition has it. The page is not evicted until the
    /// bytes are dropped. Counts a hit, but no miss.
    pub fn page(&mut self, key: DataId) -> Option<Bytes> {
        let page = self.host.directory.get(key)?;
        page.is_referenced.store(true, Relaxed);
        self.hits += 1;
        Some(Bytes::from_owner(PageReader(page)))
    }

    /// Whether any partition has the page with this key. Counts no request.
    #[must_use]
    pub fn contains_page(&self, key: DataId) -> bool {
        self.host.directory.contains(key)
    }

    /// Counts a miss that reads `read_bytes` of a page of `page_bytes`, and returns whether the
    /// caller should read the whole page for [`Self::put_page`].
    #[must_use]
    pub fn admits_page(&mut self, key: DataId, page_bytes: usize, read_bytes: usize) -> bool {
        self.misses += 1;
        let history_bytes = 2 * self.bytes_max * self.host.partitions();
        let is_admitted = self.can_hold_page(page_bytes)
            && self.host.directory.add_miss(key, page_bytes, read_bytes, history_bytes) >= 2 * page_bytes
            && (self.host.has_capacity.iter().any(|has_capacity| has_capacity.load(Relaxed))
                || self.admits(page_bytes));
        if is_admitted {
            self.host.directory.clear_misses(key);
        }
        is_admitted
    }

    /// Offers a page to the next partition with room, or if all are full, to the next one. A core
    /// that has not taken its previous offers is skipped.
    pub fn put_page(&mut self, key: DataId, bytes: Bytes) {
        let host = &self.host;
        let in_turn = (1..=host.partitions()).map(|step| (self.last_offered + step) % host.partitions());
        let with_space = in_turn.clone().filter(|partition| host.has_capacity[*partition].load(Relaxed));
        let owner = with_space
            .chain(in_turn)
            .find(|partition| *partition == self.partition || host.reserve_offer(*partition))
            .expect("this core's partition is among them");
        self.last_offered = owner;
        let page = Page { key, bytes, is_referenced: AtomicBool::new(false) };
        if owner == self.partition {
            self.insert_page(page);
        } else if !(host.send)(CoreId(owner as u16), PageOffer(page)) {
            host.offers[owner].fetch_sub(1, Relaxed);
        }
    }

    /// Takes a page that another core has sent to this one.
    pub fn accept(&mut self, offer: PageOffer) {
        self.insert_page(offer.0);
        self.host.offers[self.partition].fetch_sub(1, Relaxed);
    }

    /// Caches a small body that has just been written, and returns whether it was accepted.
    pub fn put(&mut self, id: DataId, body: Bytes) -> bool {
        let cost = body.len() + ENTRY_OVERHEAD_BYTES;
        while self.written_bytes + cost > self.own_bytes && !self.written.is_empty() {
            self.visit_written();
        }
        let is_accepted = self.insert_body(id, body);
        if is_accepted {
            self.written.push_back(id);
            self.written_bytes += cost;
        }
        is_accepted
    }

    /// Offers a small body that [`Self::get`] has just missed, and returns whether it was accepted.
    pub fn put_missed(&mut self, id: DataId, body: &Bytes) -> bool {
        let is_accepted = self.admits(body.len()) && self.insert_body(id, body.clone());
        if is_accepted {
            self.clock.push_back(ClockEntry::Body(id));
        }
        is_accepted
    }

    /// Briefly keeps a small body fetched from another drive. It does not count towards the memory
    /// limit.
    pub fn keep_fetched(&mut self, id: DataId, body: Bytes) {
        self.fetched.truncate(FETCHED_MAX - 1);
        self.fetched.push_front((id, body));
    }

    /// Number of bytes in this partition, and this core's numbers of hits and misses.
    #[must_use]
    pub fn stats(&self) -> (usize, u64, u64) {
        (self.bytes, self.hits, self.misses)
    }

    /// Returns the current limit of this partition, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Sets the memory of the partition, a part of which is kept for the pages on their way to it.
    fn set_limit(&mut self, bytes: usize) {
        let offered_bytes = if self.host.partitions() > 1 { OFFERS_MAX * PAGE_BYTES as usize } else { 0 };
        self.bytes_max = bytes - offered_bytes.min(bytes / 2);
        self.publish_capacity();
    }

    fn publish_capacity(&self) {
        let has_capacity = self.bytes + page_cost(PAGE_BYTES as usize) <= self.bytes_max;
        let published = &self.host.has_capacity[self.partition];
        // All cores read this cache line, so it is written only for a change.
        if published.load(Relaxed) != has_capacity {
            published.store(has_capacity, Relaxed);
        }
    }

    /// Whether a candidate of `bytes` is to be cached. A popular one misses often, so it is soon
    /// admitted even if the cache is full.
    fn admits(&mut self, bytes: usize) -> bool {
        if self.bytes + bytes + ENTRY_OVERHEAD_BYTES <= self.bytes_max {
            return true;
        }
        self.candidates = (self.candidates + 1) % ADMISSION_INTERVAL;
        self.candidates == 0
    }

    /// A page may take an eighth of the cache and half of a partition. A larger one would evict too
    /// much.
    fn can_hold_page(&self, bytes: usize) -> bool {
        page_cost(bytes) <= self.bytes_max / 8 * self.host.partitions().min(4)
    }

    fn insert_page(&mut self, page: Page) {
        let cost = page_cost(page.bytes.len());
        if self.contains_page(page.key) || !self.can_hold_page(page.bytes.len()) || !self.make_room(cost) {
            return;
        }
        let page = Arc::new(page);
        if self.host.directory.insert(&page) {
            self.bytes += cost;
            self.clock.push_back(ClockEntry::Page(page));
        }
        self.publish_capacity();
    }

    /// Adds a body to its map, unless it would take more than an eighth of the partition.
    fn insert_body(&mut self, id: DataId, bytes: Bytes) -> bool {
        let cost = bytes.len() + ENTRY_OVERHEAD_BYTES;
        if cost > self.bytes_max / 8 || self.bodies[map_of(id)].contains_key(&id) || !self.make_room(cost) {
            return false;
        }
        self.bytes += cost;
        self.bodies[map_of(id)].insert(id, SmallBody { bytes, is_referenced: false });
        self.publish_capacity();
        true
    }

    /// Evicts until `cost` bytes are free, and returns whether they are.
    fn make_room(&mut self, cost: usize) -> bool {
        // Returning borrowed memory can take long, and is left to `resize`.
        if self.bytes > self.bytes_max {
            return false;
        }
        while self.bytes + cost > self.bytes_max {
            if !(0..PASSED_MAX).any(|_| self.visit_next()) {
                return false;
            }
        }
        true
    }

    /// Visits one entry if the partition exceeds its limit, and returns whether it did.
    fn shrink_step(&mut self) -> bool {
        let is_over_limit = self.bytes > self.bytes_max;
        if is_over_limit {
            self.visit_next();
            if self.clock.len() < self.clock.capacity() / 4 {
                self.clock.shrink_to(2 * self.clock.len());
            }
        }
        is_over_limit
    }

    /// Visits the next candidate for eviction, and returns whether it was evicted. Like the other
    /// `visit` functions, it moves a candidate that stays to the back of the clock.
    fn visit_next(&mut self) -> bool {
        if self.written_bytes > self.own_bytes / 8 {
            return self.visit_written();
        }
        match self.clock.pop_front() {
            Some(ClockEntry::Body(id)) => self.visit_body(id),
            Some(ClockEntry::Page(page)) => self.visit_page(page),
            None => self.visit_written(),
        }
    }

    fn visit_written(&mut self) -> bool {
        let Some(id) = self.written.pop_front() else { return false };
        self.written_bytes -= self.bodies[map_of(id)][&id].bytes.len() + ENTRY_OVERHEAD_BYTES;
        self.visit_body(id)
    }

    fn visit_body(&mut self, id: DataId) -> bool {
        let map = &mut self.bodies[map_of(id)];
        let body = map.get_mut(&id).expect("the queues hold only cached ids");
        if !body.bytes.is_unique() || std::mem::take(&mut body.is_referenced) {
            self.clock.push_back(ClockEntry::Body(id));
            return false;
        }
        self.bytes -= body.bytes.len() + ENTRY_OVERHEAD_BYTES;
        map.remove(&id);
        if map.len() < map.capacity() / 8 {
            map.shrink_to(2 * map.len());
        }
        true
    }

    fn visit_page(&mut self, page: Arc<Page>) -> bool {
        let listed = Arc::downgrade(&page);
        let is_in_use = Arc::strong_count(&page) > 1;
        if is_in_use && self.bytes > self.bytes_max {
            // Otherwise overlapping readers could keep the borrowed memory forever.
            self.host.directory.remove(page.key, &listed);
        }
        let stays = is_in_use || page.is_referenced.swap(false, Relaxed);
        // Another core may take the page at any moment. Unwrapping fails if it has.
        let evicted = if stays { Err(page) } else { Arc::try_unwrap(page) };
        match evicted {
            Ok(page) => {
                self.host.directory.remove(page.key, &listed);
                self.bytes -= page_cost(page.bytes.len());
                true
            }
            Err(page) => {
                self.clock.push_back(ClockEntry::Page(page));
                false
            }
        }
    }
}

/// Returns the index of the map that holds the small body `id`.
#[inline]
fn map_of(id: DataId) -> usize {
    (id.0 >> 32) as usize % BODY_MAPS
}
