//! Compares listings with a sorted set, and counts their work.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    task::{Context, Poll, Waker},
};

use proptest::prelude::*;
use stria_base::{BucketId, Hlc, PgId, hash::hash64};

use super::{
    scan::{RowScan, RowVisitor, list_shard},
    *,
};
use crate::{
    EngineError,
    calls::List,
    codec, keys,
    object::{ObjectMeta, Version},
};

const BUCKET: BucketId = BucketId(5);
const KINDS: [ListKind; 3] = [ListKind::Objects, ListKind::Versions, ListKind::Uploads];

type PgRows = BTreeMap<Box<[u8]>, Box<[u8]>>;
/// The key and rank of an entry, and whether it is the latest version.
type Shown = (Vec<u8>, u128, bool);

#[derive(Debug, Default)]
struct Work {
    seeks: usize,
    rows: usize,
    calls: usize,
    fetched: usize,
    fetched_bytes: usize,
}

#[derive(Default)]
struct Bucket {
    pgs: Vec<PgRows>,
    /// The keys and ranks that each kind of listing has.
    model: [BTreeSet<(Vec<u8>, u128)>; 3],
    work: RefCell<Work>,
}

impl RowScan for Bucket {
    async fn scan(&self, pg: PgId, from: &[u8], each: &mut RowVisitor<'_>) -> Result<(), EngineError> {
        let mut work = self.work.borrow_mut();
        work.seeks += 1;
        for (key, meta) in
            self.pgs[usize::from(pg.0)].range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
        {
            work.rows += 1;
            if each(key, Hlc(1), meta).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn is_resident(&self, pg: PgId) -> bool {
        pg.0 != 3
    }
}

fn finish(listing: impl Future<Output = Result<ListPage, EngineError>>) -> ListPage {
    let mut listing = std::pin::pin!(listing);
    loop {
        if let Poll::Ready(page) = listing.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return page.expect("all rows are readable");
        }
    }
}

fn shown(page: &ListPage) -> Vec<Shown> {
    page.entries().map(|entry| (entry.key.to_vec(), entry.rank(), entry.is_latest())).collect()
}

impl Bucket {
    fn new(pgs: usize) -> Self {
        let neighbors = [4, 6].map(|id| (keys::object(BucketId(id), b"a"), Self::meta(None)));
        Self { pgs: vec![PgRows::from(neighbors); pgs], ..Self::default() }
    }

    fn of(pgs: usize, keys: impl Iterator<Item = String>) -> Self {
        let mut bucket = Self::new(pgs);
        keys.for_each(|key| bucket.add(key.as_bytes(), 1, Some(true)));
        bucket
    }

    fn meta(id: Option<VersionId>) -> Box<[u8]> {
        let version = id.map(|id| Version { id, is_null: false });
        codec::encode(&ObjectMeta { version, ..ObjectMeta::new(0, [0; 16]) })
    }

    /// Adds up to `count` versions and uploads, and an object row unless `is_versioned` is `None`.
    fn add(&mut self, key: &[u8], count: u128, is_versioned: Option<bool>) {
        let pg = hash64(1, key) as usize % self.pgs.len();
        let rows = &mut self.pgs[pg];
        let plain = VersionId::of_plain(0, Hlc(1));
        // An unversioned object lies between the versions, and some have a version row too.
        let first = u128::from(is_versioned == Some(false) && count > 1);
        for id in (first..count).map(|nth| plain.0 + (nth ^ 1) - 1) {
            rows.insert(keys::version(BUCKET, key, VersionId(id)), Self::meta(Some(VersionId(id))));
            rows.insert(keys::upload(BUCKET, key, UploadId(id)), Self::meta(None));
            self.model[ListKind::Versions as usize].insert((key.to_vec(), !id));
            self.model[ListKind::Uploads as usize].insert((key.to_vec(), id));
        }
        if let Some(is_versioned) = is_versioned {
            rows.insert(keys::object(BUCKET, key), Self::meta((is_versioned && count > 0).then_some(plain)));
            self.model[ListKind::Objects as usize].insert((key.to_vec(), LAST_RANK));
            self.model[ListKind::Versions as usize].insert((key.to_vec(), !plain.0));
        }
    }

    fn expected(&self, query: &ListQuery) -> Vec<Shown> {
        let mut all = Vec::new();
        let mut previous = None;
        for (key, rank) in &self.model[query.kind as usize] {
            let is_latest = previous.replace(key) != Some(key) && query.kind == ListKind::Versions;
            let is_folder = |end: &usize| key[query.prefix.len()..*end].ends_with(&query.delimiter);
            let end =
                (query.prefix.len()..=key.len()).find(is_folder).filter(|_| !query.delimiter.is_empty());
            let entry =
                end.map_or((key.clone(), *rank, is_latest), |end| (key[..end].to_vec(), LAST_RANK, false));
            let is_skipped = query.after.as_ref().is_some_and(|after| {
                (&**key, *rank) <= (&*after.key, after.rank) || end.is_some() && *entry.0 == *after.key
            });
            if key.starts_with(&query.prefix) && !is_skipped && all.last() != Some(&entry) {
                all.push(entry);
            }
        }
        all
    }

    /// Lists one page through `shards` shards, and checks it against the model.
    fn list(&self, shards: usize, query: &ListQuery) -> (ListPage, Work) {
        let all = Vec::from_iter((0..self.pgs.len() as u16).map(PgId));
        let groups = &Vec::from_iter(all.chunks(all.len().div_ceil(shards)));
        let fetch = |index: usize, query| async move {
            let page = list_shard(self, List { bucket: BUCKET, pgs: groups[index].to_vec(), query }).await?;
            let mut work = self.work.borrow_mut();
            work.calls += 1;
            work.fetched += page.len();
            work.fetched_bytes += page.bytes();
            Ok(page)
        };
        let page =
            finish(merge(query, groups.iter().map(|pgs| pgs.len()).collect(), FetchCost::RoundTrip, fetch));
        let expected = self.expected(query);
        assert_eq!(shown(&page), expected[..page.len()]);
        assert_eq!(page.is_truncated, page.len() < expected.len());
        assert!(page.len() <= query.entries_max);
        (page, self.work.take())
    }
}

fn key_strategy(bytes_max: usize) -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(proptest::sample::select(&b"ab/\xff\0"[..]), 0..=bytes_max)
}

proptest! {
    #[test]
    fn pages_equal_the_model(
        stored in proptest::collection::btree_map(key_strategy(5), (0u128..5, any::<Option<bool>>()), 0..60),
        prefix in key_strategy(2),
        delimiter in prop_oneof![Just(&b""[..]), Just(&b"/"[..]), Just(&b"ab"[..]), Just(&b"\0"[..])],
        after in proptest::option::of(key_strategy(5)),
        entries_max in 1usize..30,
        bytes_max in prop_oneof![Just(1usize << 20), 0usize..2000],
        pgs in 1usize..9,
        shards in 1usize..4,
    ) {
        let mut bucket = Bucket::new(pgs);
        stored.iter().for_each(|(key, (count, is_versioned))| bucket.add(key, *count, *is_versioned));
        for kind in KINDS {
            let after = after.as_deref().map(ListMarker::key);
            let (prefix, delimiter) = (prefix.clone().into(), delimiter.into());
            let mut query = ListQuery { kind, as_of: None, prefix, delimiter, after, entries_max, bytes_max };
            let whole = bucket.expected(&query);
            let mut seen = ListPage::default();
            loop {
                let (mut page, _) = bucket.list(shards, &query);
                prop_assert!(!page.is_truncated || page.len() == entries_max || bytes_max < 2000);
                page.truncate(20);
                query.after = page.next_marker();
                seen.append(page);
                if query.after.is_none() {
                    break;
                }
            }
            prop_assert_eq!(shown(&seen), whole);
        }
    }
}

#[test]
fn work_follows_the_page_with_any_number_of_pgs() {
    for (pgs, shards, fetched_max, rows_max) in
        [(8, 2, 1_200, 1_500), (64, 2, 1_200, 2_000), (256, 256, 3_500, 3_800)]
    {
        let bucket = Bucket::of(pgs, (0..8_000).map(|nth| format!("a/{nth:05}")));
        for kind in KINDS {
            let scans = if kind == ListKind::Versions { 2 } else { 1 };
            let query = ListQuery::new(kind, 1_000);
            let (page, work) = bucket.list(shards, &query);
            println!("{pgs} PGs, {kind:?}: {work:?}");
            assert_eq!(page.len(), 1_000);
            assert!(work.fetched <= fetched_max && work.rows <= scans * rows_max);
            assert!(work.calls <= shards + shards / 8);
            let (_, work) = bucket.list(shards, &ListQuery { prefix: (*b"z").into(), ..query });
            assert_eq!(work.rows, scans * pgs, "an empty page reads one row in each scan");
        }
    }
}

#[test]
fn only_the_shard_of_a_key_with_many_versions_is_continued() {
    let mut bucket = Bucket::of(256, (0..4_000).map(|nth| format!("{nth:05}")));
    bucket.add(b"00100+", 3_000, None);
    let (page, work) = bucket.list(256, &ListQuery::new(ListKind::Versions, 1_000));
    assert!(page.len() == 1_000 && work.calls <= 256 + 32 && work.fetched <= 4_500, "{work:?}");
    let (_, work) = bucket.list(256, &ListQuery::new(ListKind::Objects, 1_000));
    assert!(work.rows <= 3_800, "objects do not pass over versions: {work:?}");
}

#[test]
fn a_large_folder_costs_one_seek_and_a_small_one_none() {
    for (folders, keys, seeks) in [(3, 100, 4), (3, 1_000, 4), (1_000, 2, 1)] {
        let bucket = Bucket::of(1, (0..folders * keys).map(|nth| format!("{:04}/{nth}", nth / keys)));
        for kind in KINDS {
            let scans = if kind == ListKind::Versions { 2 } else { 1 };
            let (_, work) =
                bucket.list(1, &ListQuery { delimiter: (*b"/").into(), ..ListQuery::new(kind, 1_000) });
            assert!(work.seeks == scans * seeks && work.rows <= scans * 4 * folders, "{work:?}");
        }
    }
}

#[test]
fn folders_that_all_shards_have_take_few_calls() {
    let bucket = Bucket::of(16, (0..12_000).map(|nth| format!("{:04}/{nth}", nth / 10)));
    for kind in KINDS {
        let (page, work) =
            bucket.list(4, &ListQuery { delimiter: (*b"/").into(), ..ListQuery::new(kind, 1_000) });
        assert!(page.len() == 1_000 && work.calls <= 4 * 2 + 2 && work.fetched <= 4_200, "{work:?}");
    }
}

#[test]
fn long_keys_end_a_page_at_its_size() {
    const BYTES: usize = 200_000;
    for pgs in [8, 64] {
        let bucket = Bucket::of(pgs, (0..1_000).map(|nth| format!("{nth:01000}")));
        let query = ListQuery { bytes_max: BYTES, ..ListQuery::new(ListKind::Versions, 1_000) };
        let (page, work) = bucket.list(8, &query);
        assert!(
            (BYTES..BYTES + 1_100).contains(&page.bytes()) && work.fetched_bytes <= 2 * BYTES,
            "{work:?}"
        );
    }
}

/// A bucket that changes after its first scan.
struct ChangingBucket {
    states: [Bucket; 2],
    is_changed: Cell<bool>,
}

impl RowScan for ChangingBucket {
    async fn scan(&self, pg: PgId, from: &[u8], each: &mut RowVisitor<'_>) -> Result<(), EngineError> {
        self.states[usize::from(self.is_changed.replace(true))].scan(pg, from, each).await
    }

    fn is_resident(&self, _: PgId) -> bool {
        false
    }
}

#[test]
fn a_write_between_the_scans_hides_no_version() {
    let versioned = |keys: &str| Bucket::of(1, keys.chars().map(String::from));
    let mut plain = Bucket::new(1);
    plain.add(b"z", 0, Some(false));
    for before in [plain, versioned("abcz")] {
        let bucket = ChangingBucket { states: [before, versioned("z")], is_changed: Cell::new(false) };
        let query = ListQuery::new(ListKind::Versions, 2);
        let expected = bucket.states[1].expected(&query);
        assert_eq!(
            shown(&finish(list_shard(&bucket, List { bucket: BUCKET, pgs: vec![PgId(0)], query }))),
            expected
        );
    }
}

#[test]
fn an_overwrite_between_the_scans_leaves_one_null_version() {
    let mut states = [Bucket::new(1), Bucket::new(1)];
    states[0].add(b"key", 0, Some(false));
    let id = VersionId(VersionId::of_plain(0, Hlc(1)).0 + 1);
    let meta = ObjectMeta { version: Some(Version { id, is_null: true }), ..ObjectMeta::new(0, [0; 16]) };
    states[1].pgs[0].insert(keys::version(BUCKET, b"key", id), codec::encode(&meta));
    let bucket = ChangingBucket { states, is_changed: Cell::new(false) };
    let query = ListQuery::new(ListKind::Versions, 10);
    let page = finish(list_shard(&bucket, List { bucket: BUCKET, pgs: vec![PgId(0)], query }));
    assert_eq!(shown(&page), [(b"key".to_vec(), !id.0, true)]);
}
