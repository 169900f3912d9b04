//! The rows that history makes an operation visit, and the bytes that it writes, at two sizes.

use stria_engine::{ObjectMeta, codec};
use stria_env::sync::join_all;

use super::*;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

async fn rows_visited<T>(
    bucket: &TestBucket,
    work: impl Future<Output = Result<T, EngineError>>,
) -> Result<u64, EngineError> {
    let before = bucket.engine.store().stats().rows_visited;
    work.await?;
    Ok(bucket.engine.store().stats().rows_visited - before)
}

async fn put_all(bucket: &TestBucket, number: u64) -> Result<(), EngineError> {
    join_all(KEYS.map(|key| bucket.put(key, number, 0))).await.into_iter().try_for_each(|put| put.map(drop))
}

/// Returns the rows that a lookup and a listing visit in a state in which all keys have `write`.
async fn read_costs(bucket: &TestBucket, as_of: AsOf, write: u64) -> Result<[u64; 2], EngineError> {
    assert_eq!(bucket.list(ListKind::Objects, as_of).await?, [write; KEYS.len()]);
    let lookup = rows_visited(bucket, bucket.get("b", as_of)).await?;
    Ok([lookup, rows_visited(bucket, bucket.list(ListKind::Objects, as_of)).await?])
}

#[test]
fn reads_of_a_snapshot_visit_as_many_rows_with_256_snapshots_as_with_16() {
    let costs = [16, 256].map(|count| {
        with_bucket(async move |bucket| {
            let mut ids = Vec::new();
            for number in 0..count {
                put_all(bucket, number).await?;
                ids.push(bucket.snapshot().await?);
            }
            bucket.delete("b").await?;
            let mut costs = Vec::new();
            for number in [0, count / 2, count - 1] {
                costs.push(read_costs(bucket, AsOf::Snapshot(ids[number as usize]), number).await?);
            }
            Ok(costs)
        })
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn reads_of_the_past_visit_as_many_rows_with_a_long_history_as_with_a_short_one() {
    let costs = [20, 1_000].map(|count| {
        with_bucket(async move |bucket| {
            bucket.set_window(HOUR_MS, false);
            let mut states = Vec::new();
            for number in 0..count {
                put_all(bucket, number).await?;
                let time = bucket.instant().await;
                if number == count / 2 {
                    states.push((AsOf::Snapshot(bucket.snapshot().await?), number));
                }
                states.extend([0, count / 2, count - 2].contains(&number).then_some((time, number)));
            }
            let mut costs = Vec::new();
            for (as_of, number) in states {
                costs.push(read_costs(bucket, as_of, number).await?);
            }
            Ok(costs)
        })
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn a_cut_costs_the_same_with_few_rows_and_with_many() {
    let costs = [1, 2_000].map(|count| {
        with_bucket(async move |bucket| {
            let keys = Vec::from_iter((0..count).map(|nth| nth.to_string()));
            assert!(join_all(keys.iter().map(|key| bucket.put(key, 1, 0))).await.iter().all(Result::is_ok));
            let before = bucket.engine.store().stats().log_bytes_written;
            let visited = rows_visited(bucket, bucket.snapshot()).await?;
            Ok((visited, bucket.engine.store().stats().log_bytes_written - before))
        })
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn a_bucket_without_history_pays_nothing_for_that_of_others_or_for_its_former_one() {
    with_bucket(async |bucket| {
        let cycle = async || {
            bucket.put("key", 1, 100).await?;
            let modified_ms = bucket.put("key", 2, 100).await?.modified_ms;
            let expected = codec::encode(&ObjectMeta { modified_ms, ..SimObject::new(2, 100).meta(100) });
            let row_key = keys::object(BUCKET, b"key");
            assert!(
                bucket.engine.store().row(PG, &row_key, |row| row.is_some_and(|it| *it.meta == *expected))
            );
            read_object(&bucket.gateway, &bucket.locate("key"), VersionSelector::Current, None).await?;
            bucket.delete("key").await
        };
        let unused = rows_visited(bucket, cycle()).await?;
        let other = bucket.sibling(1);
        other.set_window(HOUR_MS, false);
        other.snapshot().await?;
        assert_eq!(rows_visited(bucket, cycle()).await?, unused);
        for scope in [bucket.clone(), bucket.sibling(RESERVED_BUCKET.0)] {
            let id = scope.snapshot().await?;
            scope.delete_snapshot(id);
            scope.collect().await?;
            assert_eq!(rows_visited(bucket, cycle()).await?, unused);
        }
        assert_eq!(bucket.engine.store().stats().rows, 1, "only the cut of the other bucket is left");
        Ok(())
    });
}

#[test]
fn deleting_a_large_object_copies_no_body() {
    with_bucket(async |bucket| {
        let (store, bytes) = (bucket.engine.store(), 8 << 20);
        bucket.put("key", 1, bytes).await?;
        let as_of = AsOf::Snapshot(bucket.snapshot().await?);
        let (before, body) = (store.stats(), bucket.body("key"));
        bucket.delete("key").await?;
        bucket.engine.env().sleep(60 * SECOND_NS).await;
        assert!(store.stats().log_bytes_written - before.log_bytes_written < bytes / 500);
        assert_eq!(store.stats().free_bytes, before.free_bytes);
        let (meta, _) =
            read_object(&bucket.gateway, &bucket.locate("key"), VersionSelector::Current, Some(as_of))
                .await?;
        let row_key = &bucket.locate("key").rows(&meta)[0];
        assert_eq!(store.row(PG, row_key, |row| row.map(|row| row.body())), Some(body));
        Ok(())
    });
}
