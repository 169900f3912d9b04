//! Tests of admission, eviction and the sharing of pages among cores.

use std::sync::mpsc;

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

static ZEROS: [u8; PAGE] = [0; PAGE];

fn key(page: u64) -> DataId {
    page_key(DataId(7), page * PAGE_BYTES)
}

fn cache_of_pages(count: usize) -> BodyCache {
    BodyCache::new(count * (PAGE + ENTRY_OVERHEAD_BYTES))
}

/// Reads `bytes` of a page through the cache, and returns whether that has filled the page.
fn read(cache: &mut BodyCache, page: u64, bytes: usize) -> bool {
    let is_admitted = cache.page(key(page)).is_none() && cache.admits_page(key(page), PAGE, bytes);
    if is_admitted {
        cache.put_page(key(page), Bytes::from_static(&ZEROS));
    }
    is_admitted
}

#[test]
fn a_page_is_admitted_once_twice_its_length_has_been_read() {
    let mut cache = cache_of_pages(10);
    assert_eq!((1..100).find(|_| read(&mut cache, 0, PAGE)), Some(2));
    assert_eq!((1..100).find(|_| read(&mut cache, 1, PAGE / 4)), Some(8));
    assert_eq!((1..100).find(|_| read(&mut cache, 2, 1)), Some(2 * PAGE / 4096));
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
        let last = 200_000 / ranges - 1;
        assert!(read(&mut cache, last - 15, PAGE), "a recent page is remembered");
        assert!(!read(&mut cache, last - 21, PAGE), "an older one is not");
    }
}

#[test]
fn a_new_working_set_replaces_the_old_one() {
    let mut cache = cache_of_pages(10);
    for first in [0, 100] {
        (0..500).for_each(|read_number| _ = read(&mut cache, first + read_number % 10, PAGE));
        assert!((first..first + 10).all(|page| cache.contains_page(key(page))));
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
fn a_page_is_evicted_only_after_its_last_reader_on_any_core() {
    let mut host = TestHost::new(2, 40);
    host.read_all(0..80, 2);
    let mut sent: Vec<_> = (0..80).filter_map(|page| host.cores[1].page(key(page))).collect();
    host.read_all(100..200, 40);
    assert_eq!(host.cached(0..80), sent.len());
    assert_eq!(host.cached(0..200), 80);
    sent.truncate(10);
    host.read_all(100..200, 40);
    assert_eq!(host.cached(0..80), 10);
}

#[test]
fn a_full_cache_admits_a_sample_of_small_bodies() {
    let mut cache = BodyCache::new(10_000);
    let admitted = (0..90).filter(|&i| cache.put_missed(DataId(i), &body(0))).count();
    assert_eq!(admitted, 10 + 80 / ADMISSION_INTERVAL as usize);
}

#[test]
fn a_body_too_large_for_the_cache_is_not_kept() {
    let mut cache = BodyCache::new(1_000);
    cache.put(DataId(1), Bytes::from(vec![0; 900]));
    assert_eq!(cache.stats().0, 0);
}

/// The partitions of a host, and the offers between them.
struct TestHost {
    cores: Vec<BodyCache>,
    offers: mpsc::Receiver<(CoreId, PageOffer)>,
}

impl TestHost {
    fn new(cores: u16, pages_per_core: usize) -> Self {
        let bytes = pages_per_core * page_cost(PAGE) + OFFERS_MAX * PAGE_BYTES as usize;
        let (sender, offers) = mpsc::channel();
        let send = move |core, offer| sender.send((core, offer)).is_ok();
        let host = HostCache::new(cores, usize::from(cores) * bytes, send);
        let partition = |core| BodyCache::partition_of(host.clone(), CoreId(core), bytes);
        Self { cores: (0..cores).map(partition).collect(), offers }
    }

    fn deliver(&mut self) {
        for (core, offer) in self.offers.try_iter() {
            self.cores[usize::from(core.0)].accept(offer);
        }
    }

    /// Reads all `pages` several times, each time on another core.
    fn read_all(&mut self, pages: std::ops::Range<u64>, passes: usize) {
        for core in (0..self.cores.len()).cycle().take(passes) {
            for page in pages.clone() {
                read(&mut self.cores[core], page, PAGE);
                self.deliver();
            }
        }
    }

    fn cached(&self, pages: std::ops::Range<u64>) -> usize {
        pages.filter(|page| self.cores[0].contains_page(key(*page))).count()
    }

    fn counted_pages(&self) -> usize {
        self.cores.iter().map(|core| core.bytes).sum::<usize>() / page_cost(PAGE)
    }
}

#[test]
fn misses_and_memory_do_not_grow_with_the_cores() {
    for cores in [1, 4, 64] {
        let mut host = TestHost::new(cores, 6400 / usize::from(cores));
        host.read_all(0..5000, 6);
        assert_eq!(host.counted_pages(), 5000);
        let misses: u64 = host.cores.iter().map(|core| core.misses).sum();
        assert!(misses <= 10_500, "{misses} misses on {cores} cores");
    }
}

#[test]
fn a_page_that_all_cores_fill_at_once_is_kept_once() {
    let mut host = TestHost::new(8, 40);
    host.cores.iter_mut().for_each(|core| core.put_page(key(0), Bytes::from_static(&ZEROS)));
    host.deliver();
    assert_eq!(host.counted_pages(), 1);
}

#[test]
fn a_stalled_core_is_offered_few_pages() {
    let mut host = TestHost::new(2, 40);
    (0..30).for_each(|page| host.cores[0].put_page(key(page), Bytes::from_static(&ZEROS)));
    assert_eq!(host.offers.try_iter().count(), OFFERS_MAX);
    assert_eq!(host.cached(0..30), 30 - OFFERS_MAX);
}

#[test]
fn borrowed_memory_is_returned_when_its_current_readers_end() {
    let mut cache = cache_of_pages(10);
    cache.set_limit(3 * cache.own_bytes);
    (0..30).for_each(|page| cache.put_page(key(page), Bytes::from_static(&ZEROS)));
    let sent: Vec<_> = (0..20).map(|page| cache.page(key(page))).collect();
    cache.set_limit(cache.own_bytes);
    assert!((0..60).all(|_| cache.shrink_step()));
    assert_eq!(cache.bytes, 20 * page_cost(PAGE), "pages that are being sent stay counted");
    assert!((0..20).all(|page| cache.page(key(page)).is_none()), "they get no new readers");
    drop(sent);
    assert!(!(0..60).all(|_| cache.shrink_step()));
    assert_eq!(cache.bytes, cache.own_bytes);
}

#[test]
fn only_reads_fill_borrowed_memory() {
    let mut cache = BodyCache::new(10_000);
    cache.set_limit(100_000);
    assert!((0..500).all(|id| cache.put(DataId(id), body(0))));
    assert_eq!(cache.bytes, 10_000);
    assert!((0..90).all(|id| cache.put_missed(DataId(id), &body(0))));
    assert!((500..1000).all(|id| cache.put(DataId(id), body(0))));
    assert!((0..90).all(|id| cache.get(DataId(id)).is_some()), "writes evict only each other");
}

#[test]
fn concurrent_readers_get_the_right_pages_during_evictions() {
    let mut host = TestHost::new(4, 40);
    std::thread::scope(|scope| {
        for cache in &mut host.cores {
            cache.set_limit(16 * PAGE_COST_MIN);
            scope.spawn(move || {
                for page in (0..20_000_u64).map(|step| step * step % 101) {
                    match cache.page(key(page)) {
                        Some(bytes) => assert_eq!(bytes[..], page.to_le_bytes()),
                        None => cache.put_page(key(page), Bytes::copy_from_slice(&page.to_le_bytes())),
                    }
                }
            });
        }
    });
    let counted: usize = host.cores.iter().map(|core| core.bytes).sum();
    assert_eq!(counted, host.cached(0..101) * PAGE_COST_MIN);
}
