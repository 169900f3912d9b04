//! The freeze and the cut of a PG.

use std::pin::pin;

use stria_engine::history::{CutStep, FREEZE_NS_MAX, FreezeToken, TakeCut};
use stria_sim::drive;
use stria_store::{StoreConfig, SyncPolicy};

use super::*;
use crate::regressions::{config, cut, machine_of, one_key::is_pending};

async fn step(bucket: &TestBucket, step: CutStep) -> Result<Vec<FreezeToken>, EngineError> {
    bucket.gateway.call(PG, TakeCut { bucket: bucket.id, pgs: vec![PG], step }).await
}

async fn is_refused(bucket: &TestBucket, id: SnapshotId, tokens: &[FreezeToken]) -> bool {
    matches!(step(bucket, CutStep::Commit(id, tokens.to_vec())).await, Err(EngineError::ConcurrentUpdate))
}

/// The engine never learns of the snapshot from the metadata.
#[test]
fn a_frozen_write_follows_the_cut_and_keeps_what_it_replaces() {
    for scope in [BUCKET, RESERVED_BUCKET] {
        with_bucket(async move |bucket| {
            bucket.put("key", 1, 100).await?;
            let scope = bucket.sibling(scope.0);
            let (id, tokens) = (scope.begin_snapshot(), step(&scope, CutStep::Freeze).await?);
            let mut overwrite = pin!(bucket.put("key", 2, 100));
            for _ in 0..5 {
                assert!(is_pending(overwrite.as_mut()).await);
                bucket.engine.env().sleep(FREEZE_NS_MAX / 10).await;
            }
            assert_eq!(bucket.get("key", AsOf::Time(u64::MAX - 1)).await?, Some(1), "reads continue");
            // The write is sequenced before the cut row is visible.
            let mut commit = pin!(step(&scope, CutStep::Commit(id, tokens)));
            assert!(is_pending(commit.as_mut()).await);
            overwrite.await?;
            commit.await?;
            assert_eq!(bucket.get("key", AsOf::Snapshot(id)).await?, Some(1));
            Ok(())
        });
    }
}

#[test]
fn a_cut_is_refused_unless_its_own_freeze_has_lasted() {
    with_bucket(async |bucket| {
        let (id, expired) = (bucket.begin_snapshot(), step(bucket, CutStep::Freeze).await?);
        // This waits until the freeze has expired.
        bucket.put("key", 1, 100).await?;
        let repeated = step(bucket, CutStep::Freeze).await?;
        assert!(is_refused(bucket, id, &expired).await, "another freeze does not help");

        let store = bucket.engine.store();
        store.roll_back(PG, store.defer_commits(PG)).await?;
        store.advance(PG, u64::MAX);
        assert!(is_refused(bucket, id, &repeated).await, "another primary may have written meanwhile");
        assert_eq!(bucket.rows(RowKind::Cut), 0);

        let used = step(bucket, CutStep::Freeze).await?;
        step(bucket, CutStep::Commit(id, used.clone())).await?;
        assert!(is_refused(bucket, SnapshotId(id.0 + 1), &used).await, "a freeze serves one cut");
        let tokens = step(bucket, CutStep::Freeze).await?;
        assert!(is_refused(bucket, SnapshotId(id.0 - 1), &tokens).await, "cuts rise");
        Ok(())
    });
}

/// Regression: the late cut lowered that of the PG. Later history rows then sorted before earlier
/// ones, and hid those from their snapshots.
#[test]
fn a_cut_that_a_whole_backup_has_overtaken_hides_no_history() {
    for fails_over in [false, true] {
        with_bucket(async move |bucket| {
            bucket.put("key", 1, 100).await?;
            let (first, overtaken) = (bucket.snapshot().await?, bucket.begin_snapshot());
            let (store, stale_metadata) = (bucket.sibling(RESERVED_BUCKET.0), bucket.metadata.states());
            let backup = store.snapshot().await?;
            bucket.delete("key").await?;
            store.delete_snapshot(backup);
            store.collect().await?;
            if fails_over {
                drop(bucket.engine.set_bucket_states(&stale_metadata));
            }
            bucket.put("key", 2, 100).await?;
            let late = take_cuts(&bucket.gateway, BUCKET, &[PG], overtaken).await;
            assert_eq!(late.is_ok(), fails_over, "a primary refuses it if it knows of the backup");
            bucket.delete("key").await?;
            assert_eq!(bucket.get("key", AsOf::Snapshot(first)).await?, Some(1));
            bucket.deliver_metadata();
            assert_eq!(bucket.get("key", AsOf::Snapshot(first)).await?, Some(1));
            Ok(())
        });
    }
}

#[test]
fn a_snapshot_survives_a_power_cut_under_a_relaxed_sync_policy() {
    for seed in 0..8 {
        let (machine, config) = (machine_of(seed, 30), StoreConfig { sync: SyncPolicy::None, ..config(1) });
        let open = || {
            let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
            TestBucket::new(&drive, &machine.disks[0])
        };
        let bucket = open();
        let take = async move {
            bucket.put("inline", 1, 100).await?;
            bucket.put("large", 2, LARGE_BYTES).await?;
            bucket.snapshot().await
        };
        let as_of = AsOf::Snapshot(run(&machine, take).expect("no faults"));
        cut(&machine);
        // Without metadata, only the cut row makes these deletions keep their objects.
        let bucket = open();
        let read = async move {
            bucket.delete("inline").await?;
            bucket.delete("large").await?;
            Ok::<_, EngineError>([bucket.get("inline", as_of).await?, bucket.get("large", as_of).await?])
        };
        assert_eq!(run(&machine, read).expect("no faults"), [Some(1), Some(2)], "seed {seed}");
    }
}
