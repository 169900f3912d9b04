//! An interrupted deletion may leave rows of parts that belong to nothing. The next startup removes
//! them, but must not remove others.

use std::{
    cell::RefCell,
    ops::{Bound, ControlFlow},
    pin::pin,
    sync::Arc,
};

use stria_base::{BucketId, BucketState, BucketStates, PgId};
use stria_engine::{
    Engine, EngineConfig, ObjectMeta, codec,
    events::CollectingSink,
    keys::{self, UploadId},
    object::PartTable,
};
use stria_env::Env;
use stria_sim::world::SimEnv;
use stria_store::{Change, NewBody, StoreError};

use crate::regressions::{
    machine,
    one_key::{is_pending, with_engine},
    run, up,
};

const PG: PgId = PgId(0);
const BUCKET: BucketId = BucketId(7);
/// More rows than a scan passes in one time slice of the simulator.
const MANY_ROWS: u128 = 4_200;

/// Puts a row with the metadata `object`, and one of a part that belongs to nothing. Returns
/// whether the part is still there after the sweep that removes such parts.
fn outlives(object: Box<[u8]>) -> bool {
    let machine = machine(100);
    let drive = up(&machine, 1);
    let (store, pg, bucket) = (drive.stores[0].clone(), PG, BUCKET);
    let part = keys::part(bucket, UploadId(1), 1);
    let orphan = codec::encode(&ObjectMeta::new(0, [0; 16]));
    let rows = [(keys::object(bucket, b"key"), object), (part.clone(), orphan)];
    let swept = async move {
        for (key, meta) in rows {
            let _held = store.resolve(pg, std::slice::from_ref(&key)).await?;
            store.commit(pg, vec![Change::Put { key, meta, body: NewBody::None }])?.wait().await?;
        }
        let config = EngineConfig::new(0, 1 << 30);
        let sink = Box::new(CollectingSink::default());
        let engine = Engine::new(store.clone(), drive.volumes[0].clone(), config, sink);
        engine.sweep().await?;
        let mut is_there = false;
        let looked = store.scan_rows(pg, Bound::Included(&part), |key, _| {
            is_there = *key == *part;
            ControlFlow::Break(())
        });
        looked.await?;
        Ok::<_, StoreError>(is_there)
    };
    run(&machine, swept).expect("no faults")
}

/// If there is an object that this release cannot decode, because a newer one has written it, any
/// part may belong to it, and all parts must stay.
#[test]
fn parts_without_an_owner_go_unless_an_unreadable_row_may_own_them() {
    let whole = codec::encode(&ObjectMeta::new(0, [0; 16]));
    let mut unreadable = whole.clone();
    unreadable[0] += 1;
    assert!(!outlives(whole));
    assert!(outlives(unreadable));
}

/// Returns an object that consists of part 1 of upload `id`, although its ETag counts no parts.
fn owner_of(id: u128) -> Box<[u8]> {
    let parts = Some(PartTable::new(UploadId(id), [(1, 1)]));
    codec::encode(&ObjectMeta { parts, ..ObjectMeta::new(1, [0; 16]) })
}

fn object(id: u128) -> Change {
    Change::Put { key: keys::object(BUCKET, &id.to_be_bytes()), meta: owner_of(id), body: NewBody::None }
}

fn row(key: Box<[u8]>) -> Change {
    Change::Put { key, meta: codec::encode(&ObjectMeta::new(1, [0; 16])), body: NewBody::None }
}

fn part(id: u128) -> Change {
    row(keys::part(BUCKET, UploadId(id), 1))
}

async fn commit(
    engine: &Engine<SimEnv>,
    changes: impl IntoIterator<Item = Change>,
) -> Result<(), StoreError> {
    let changes = Vec::from_iter(changes);
    for record in changes.chunks(500) {
        let row_keys: Vec<&[u8]> = record.iter().map(Change::key).collect();
        let _held = engine.store().resolve(PG, &row_keys).await?;
        engine.store().commit(PG, record.to_vec())?.wait().await?;
    }
    Ok(())
}

/// Returns the upload id of each part.
async fn stored_parts(engine: &Engine<SimEnv>) -> Result<Vec<u128>, StoreError> {
    let mut ids: Vec<u128> = Vec::new();
    let scan = engine.store().scan_rows(PG, Bound::Unbounded, |key, _| {
        ids.extend(keys::part_of(BUCKET, key).map(|(id, _)| id.0));
        ControlFlow::Continue(())
    });
    scan.await?;
    Ok(ids)
}

#[test]
fn an_object_keeps_its_parts_whatever_its_etag_says() {
    assert!(outlives(owner_of(1)));
    assert!(!outlives(owner_of(2)));
}

#[test]
fn sweeps_and_purges_miss_no_row_between_their_steps() {
    with_engine(async |engine| {
        commit(engine, (0..1_100).map(object).chain((0..2_200).map(part))).await?;
        engine.sweep().await?;
        assert_eq!(stored_parts(engine).await?, Vec::from_iter(0..1_100_u128));

        let mut states = BucketStates::default();
        states.set(BUCKET, BucketState::Gone);
        drop(engine.set_bucket_states(&Arc::new(states)));
        let before = engine.store().stats().rows_visited;
        let mut purge = pin!(engine.purge(BUCKET));
        assert!(is_pending(purge.as_mut()).await);
        let visited = engine.store().stats().rows_visited - before;
        assert!(visited < 2_200, "{visited} rows before the first pause");
        purge.await?;
        assert!(stored_parts(engine).await?.is_empty());
        Ok(())
    });
}

/// A scan in key order would pass the place of the new object, and then find no upload either.
#[test]
fn an_upload_that_is_completed_during_a_sweep_keeps_its_parts() {
    for pauses in 1..16 {
        with_engine(async move |engine| {
            let upload = keys::upload(BUCKET, &0_u128.to_be_bytes(), UploadId(0));
            commit(engine, (2..400).map(object).chain([row(upload.clone()), part(0), part(1)])).await?;
            engine.store().checkpoint().await?;
            engine.store().set_index_bytes_max(0);
            let mut sweep = pin!(engine.sweep());
            let mut is_running = true;
            for _ in 0..pauses {
                is_running = is_running && is_pending(sweep.as_mut()).await;
                engine.env().sleep(100_000_000).await;
            }
            assert!(is_running || pauses > 1, "the sweep waits for the disk");
            commit(engine, [object(0), Change::Delete { key: upload }]).await?;
            if is_running {
                sweep.await?;
            }
            assert_eq!(stored_parts(engine).await?, [0], "after {pauses} pauses");
            Ok(())
        });
    }
}

#[test]
fn a_long_scan_yields_and_misses_no_row_if_its_pg_is_paged_out_meanwhile() {
    with_engine(async |engine| {
        let store = engine.store();
        commit(engine, (0..MANY_ROWS).map(part)).await?;
        assert!(is_pending(pin!(engine.recompute_retired_rows(PG, || true))).await);
        let mut ids: Vec<u128> = Vec::new();
        {
            let mut scan = pin!(store.scan_in_slices(PG, &[], |key, _| {
                ids.extend(keys::part_of(BUCKET, key).map(|(id, _)| id.0));
                ControlFlow::Continue(())
            }));
            assert!(is_pending(scan.as_mut()).await);
            store.checkpoint().await?;
            store.set_index_bytes_max(0);
            scan.await?;
        }
        assert_eq!(ids, Vec::from_iter(0..MANY_ROWS));
        Ok(())
    });
}

#[test]
fn a_scan_repeats_no_row_if_its_pg_is_paged_in_and_out_meanwhile() {
    with_engine(async |engine| {
        let store = engine.store();
        commit(engine, (0..2 * MANY_ROWS).map(part)).await?;
        store.checkpoint().await?;
        store.set_index_bytes_max(0);
        let ids = RefCell::new(Vec::new());
        let mut scan = pin!(store.scan_in_slices(PG, &[], |key, _| {
            ids.borrow_mut().extend(keys::part_of(BUCKET, key).map(|(id, _)| id.0));
            ControlFlow::Continue(())
        }));
        assert!(is_pending(scan.as_mut()).await);
        store.set_index_bytes_max(1 << 30);
        assert!(store.page_in(PG).await?);
        while ids.borrow().is_empty() {
            assert!(is_pending(scan.as_mut()).await);
            store.env().sleep(1_000_000).await;
        }
        store.set_index_bytes_max(0);
        assert!(!store.is_resident(PG));
        scan.await?;
        assert_eq!(*ids.borrow(), Vec::from_iter(0..2 * MANY_ROWS));
        Ok(())
    });
}

/// Stores part 0 without an owner, and runs `change` while a sweep pauses behind the place of that
/// owner. Asserts that the part stays.
fn assert_part_outlives(change: impl AsyncFnOnce(&Engine<SimEnv>) -> Result<(), StoreError> + 'static) {
    with_engine(async move |engine| {
        commit(engine, (1..MANY_ROWS).map(object).chain([part(0)])).await?;
        let mut sweep = pin!(engine.sweep_pg(PG, || true));
        assert!(is_pending(sweep.as_mut()).await);
        change(engine).await?;
        assert!(matches!(sweep.await, Ok(()) | Err(StoreError::RolledBack)));
        assert_eq!(stored_parts(engine).await?, [0]);
        Ok(())
    });
}

/// A resharding that is cancelled and begun again copies the same rows a second time.
#[test]
fn a_sweep_keeps_a_part_that_is_copied_again_behind_it() {
    assert_part_outlives(async |engine| commit(engine, [object(0), part(0)]).await);
}

#[test]
fn a_sweep_deletes_nothing_in_a_later_epoch() {
    assert_part_outlives(async |engine| {
        let store = engine.store();
        store.roll_back(PG, store.defer_commits(PG)).await?;
        store.advance(PG, u64::MAX);
        commit(engine, [object(0)]).await
    });
}
