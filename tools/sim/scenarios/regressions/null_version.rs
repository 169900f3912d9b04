//! Scans and lookups during which a `null` version is replaced by one that sorts before it.

use std::pin::pin;

use bytes::Bytes;
use stria_base::{BucketId, PgId, history::SnapshotId};
use stria_engine::{
    Engine, EngineConfig, ObjectMeta,
    backup::{ScanCursor, ScanRows},
    calls::{Lookup, ObjectLocator, Operation, PutVersion, ReadRange},
    codec,
    events::CollectingSink,
    history::{CutStep, TakeCut},
    keys::{self, RESERVED_BUCKET},
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::sync::race;
use stria_sim::{
    drive::{Drive, Machine},
    world::SimEnv,
};
use stria_store::{Change, NewBody};

use crate::regressions::{checkpoint, machine, one_key::is_pending, run, up};

const PG: PgId = PgId(0);
const BUCKET: BucketId = BucketId(7);
/// More versions than fit into a page of a backup.
const VERSIONS: usize = 2_100;

fn locator() -> ObjectLocator {
    ObjectLocator { pg: PG, bucket: BUCKET, key: Bytes::from_static(b"key") }
}

/// Puts a version, and returns the key of its row.
async fn put(engine: &Engine<SimEnv>, mode: Versioning) -> Box<[u8]> {
    let put = PutVersion {
        locator: locator(),
        meta: ObjectMeta::new(0, [0; 16]),
        body: NewBody::None,
        condition: WriteCondition::Always,
        mode,
        reservation: None,
    };
    let version = put.run(engine).await.expect("no faults").version.expect("the bucket has versions");
    keys::version(BUCKET, b"key", version.id)
}

/// Starts a drive with a `null` version below `count` others. Also returns the row keys of those.
fn with_versions(machine: &Machine, count: usize) -> (Drive, Engine<SimEnv>, Vec<Box<[u8]>>) {
    let drive = up(machine, 1);
    let config = EngineConfig::new(0, 1 << 30);
    let sink = Box::new(CollectingSink::default());
    let engine = Engine::new(drive.stores[0].clone(), drive.volumes[0].clone(), config, sink);
    let writer = engine.clone();
    let rows = run(machine, async move {
        put(&writer, Versioning::Suspended).await;
        let mut rows = Vec::new();
        for _ in 0..count {
            rows.push(put(&writer, Versioning::Enabled).await);
        }
        rows
    });
    (drive, engine, rows)
}

fn page_out(machine: &Machine, drive: &Drive) {
    checkpoint(machine, drive);
    drive.stores[0].set_index_bytes_max(0);
    assert!(!drive.stores[0].is_resident(PG));
}

async fn take_cut(engine: &Engine<SimEnv>, id: SnapshotId) {
    let call = |step| TakeCut { bucket: RESERVED_BUCKET, pgs: vec![PG], step };
    let tokens = call(CutStep::Freeze).run(engine).await.expect("no faults");
    call(CutStep::Commit(id, tokens)).run(engine).await.expect("no faults");
}

#[test]
fn a_backup_has_a_null_version_that_is_replaced_between_two_pages() {
    for is_paged in [false, true] {
        let machine = machine(100);
        let (drive, engine, rows) = with_versions(&machine, VERSIONS);
        if is_paged {
            page_out(&machine, &drive);
        }
        run(&machine, async move {
            let snapshot = SnapshotId(1);
            take_cut(&engine, snapshot).await;
            let (mut next, mut found) = (Some(ScanCursor::default()), Vec::new());
            while let Some(cursor) = next {
                let page = ScanRows { pg: PG, snapshot, cursor }.run(&engine).await.expect("no faults");
                assert!(page.groups.len() < VERSIONS);
                found.extend(page.groups.into_iter().flat_map(|group| group.rows));
                next = page.next;
                put(&engine, Versioning::Suspended).await;
            }
            let oldest = codec::decode(&found.pop().expect("a row").meta).expect("metadata");
            assert!(oldest.version.is_some_and(|version| version.is_null) && oldest.lifetime.is_none());
            assert!(found.iter().map(|row| &row.key).eq(rows.iter().rev()));
        });
    }
}

#[test]
fn a_lookup_in_a_paged_pg_finds_a_null_version_that_is_being_replaced() {
    let machine = machine(100);
    let (drive, engine, _) = with_versions(&machine, 500);
    page_out(&machine, &drive);
    run(&machine, async move {
        let read = async {
            for _ in 0..20 {
                let lookup = Lookup {
                    locator: locator(),
                    version: VersionSelector::Null,
                    body: false,
                    range: ReadRange::All,
                };
                lookup.run(&engine).await.expect("the key always has a null version");
            }
        };
        let write = async {
            put(&engine, Versioning::Suspended).await;
            std::future::pending::<()>().await;
        };
        race(Box::pin(write), Box::pin(read)).await;
    });
}

#[test]
fn repeated_lookups_of_a_null_version_cost_the_same_among_few_and_many_versions() {
    let costs = [40, 400].map(|count| {
        let machine = machine(100);
        let (_drive, engine, _) = with_versions(&machine, count);
        run(&machine, async move {
            let look_up = async || {
                let before = engine.store().stats().rows_visited;
                let lookup = Lookup {
                    locator: locator(),
                    version: VersionSelector::Null,
                    body: false,
                    range: ReadRange::All,
                };
                let is_found = lookup.run(&engine).await.is_ok();
                (is_found, engine.store().stats().rows_visited - before)
            };
            look_up().await;
            put(&engine, Versioning::Enabled).await;
            let oldest = look_up().await;
            let key = put(&engine, Versioning::Suspended).await;
            let replaced = look_up().await;
            let deletion = engine.store().commit(PG, vec![Change::Delete { key }]).expect("no faults");
            deletion.wait().await.expect("no faults");
            [oldest, replaced, look_up().await]
        })
    });
    assert_eq!(costs[0].map(|(is_found, _)| is_found), [true, true, false]);
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn concurrent_first_lookups_of_a_null_version_yield_and_share_one_scan() {
    let machine = machine(100);
    let (_drive, engine, _) = with_versions(&machine, 1_200);
    run(&machine, async move {
        let look_up = || {
            Lookup { locator: locator(), version: VersionSelector::Null, body: false, range: ReadRange::All }
                .run(&engine)
        };
        let before = engine.store().stats().rows_visited;
        let mut first = pin!(look_up());
        assert!(is_pending(first.as_mut()).await);
        look_up().await.expect("the key has a null version");
        first.await.expect("the key has a null version");
        let visited = engine.store().stats().rows_visited - before;
        assert!((1_200..1_300).contains(&visited), "{visited} rows");
    });
}
