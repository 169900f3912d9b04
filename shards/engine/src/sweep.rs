//! Removes the rows of deleted buckets, and parts that belong to no upload or object.
//!
//! A sweep runs on the owner shard while the PG serves requests. Three rules make that safe:
//!
//! - A part is written only after its owner, which only ever moves forward: from an upload row to
//!   an object row to a version row to a history row. The search reads the parts first, and then
//!   those kinds of rows in that order, so it misses no owner that exists throughout.
//! - An owner that has gone returns only if a resharding or a restore copies it again, and its
//!   parts after it. A sweep therefore keeps every part that was written after it began.
//! - A rollback or a backfill follows neither rule, so it ends the sweep.

use std::{
    collections::BTreeSet,
    ops::{Bound, ControlFlow},
};

use stria_base::{BucketId, BucketState, PgId};
use stria_env::{Env, TimeSlice};
use stria_store::{Change, RowView, Store, StoreError};

use crate::{
    codec,
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind, UploadId},
    reads::decode_row,
};

/// The largest number of rows that one record drops, so that no record outgrows a frame.
const ROWS_PER_RECORD: usize = 1_000;

impl<E: Env> Engine<E> {
    /// Removes all rows of a deleted bucket. After an error or a crash, [`Engine::sweep`] removes
    /// the remainder at the next startup.
    ///
    /// # Errors
    /// When the log fails or a run cannot be read.
    pub async fn purge(&self, bucket: BucketId) -> Result<(), StoreError> {
        self.drain_bucket_writes(bucket).await;
        for pg in self.0.store.primary_pgs() {
            match self.purge_pg(pg, bucket, &|| true).await {
                // The next primary will sweep the remaining rows.
                Ok(()) | Err(StoreError::RolledBack) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Removes a bucket's rows from one PG, and reads only those of one record at a time.
    async fn purge_pg(
        &self,
        pg: PgId,
        bucket: BucketId,
        is_wanted: &impl Fn() -> bool,
    ) -> Result<(), StoreError> {
        let prefix = bucket.0.to_be_bytes();
        let mut next = Some(prefix.to_vec());
        while let Some(from) = next.take().filter(|_| is_wanted()) {
            let mut dead: Vec<Box<[u8]>> = Vec::new();
            let scan = self.0.store.scan_prefix(pg, &prefix, &from, |row_key, _| {
                if dead.len() == ROWS_PER_RECORD {
                    next = Some(row_key.to_vec());
                    return ControlFlow::Break(());
                }
                dead.push(row_key.into());
                ControlFlow::Continue(())
            });
            scan.await?;
            assert_may_sweep(bucket, self.bucket_state(bucket), &dead);
            self.drop_rows(pg, &dead, is_wanted).await?;
        }
        Ok(())
    }

    /// Removes the leftovers of interrupted deletions: rows of buckets with a tombstone, and part
    /// rows that belong to no upload or object. Call this once, before the first request.
    ///
    /// # Errors
    /// When the log fails or a run cannot be read.
    pub async fn sweep(&self) -> Result<(), StoreError> {
        for pg in self.0.store.primary_pgs() {
            self.sweep_pg(pg, || true).await?;
        }
        Ok(())
    }

    /// Like [`Engine::sweep`], but for one PG, which may be serving requests. `is_primary` must
    /// return false from the moment at which the current epoch ends.
    ///
    /// # Errors
    /// As [`Engine::sweep`]. A sweep that outlives its epoch may fail with `RolledBack`.
    pub async fn sweep_pg(&self, pg: PgId, is_primary: impl Fn() -> bool) -> Result<(), StoreError> {
        let store = &self.0.store;
        let start_seq = store.published_seq(pg);
        let rollbacks = store.rollbacks(pg);
        let is_wanted = || is_primary() && store.rollbacks(pg) == rollbacks;
        let mut scan = SweepScan { store, pg, is_wanted: &is_wanted, slice: TimeSlice::start(store.env()) };
        let mut from = Some(0u64);
        while let Some(first) = from.filter(|_| is_wanted()) {
            let Some(bucket) = scan.bucket_from(first).await? else { break };
            from = bucket.0.checked_add(1);
            let state = self.bucket_state(bucket);
            if state == BucketState::Gone {
                self.purge_pg(pg, bucket, &is_wanted).await?;
                continue;
            }
            // The turn does not cover the commits, because a PG without a quorum would keep it.
            let turn = self.0.sweep_turn.take(1).await;
            let orphans = scan.orphaned_parts(bucket).await?;
            drop(turn);
            for rows in orphans.chunks(ROWS_PER_RECORD) {
                let _held = store.resolve(pg, rows).await?;
                if !is_wanted() {
                    return Err(StoreError::RolledBack);
                }
                // No wait may separate these checks from the commit.
                let changes = self.orphan_deletions(pg, bucket, rows, start_seq);
                if !changes.is_empty() {
                    store.commit(pg, changes)?.wait().await?;
                }
                scan.slice.step(store.env()).await;
            }
        }
        Ok(())
    }

    /// Returns the deletions of those orphaned parts that are unchanged since the record
    /// `start_seq` and have no reader. The caller holds `rows`.
    fn orphan_deletions(
        &self,
        pg: PgId,
        bucket: BucketId,
        rows: &[Box<[u8]>],
        start_seq: u64,
    ) -> Vec<Change> {
        assert_ne!(bucket, keys::RESERVED_BUCKET, "the reserved bucket has no parts to sweep");
        let mut changes = Vec::new();
        for key in rows {
            let (id, _) = keys::part_of(bucket, key).expect("a sweep takes only parts from a live bucket");
            let is_old = self.0.store.newest(pg, key, |row, _| row.is_some_and(|row| row.seq <= start_seq));
            if is_old && !self.defer_part_deletion(pg, id, key) {
                changes.push(Change::Delete { key: key.clone() });
            }
        }
        changes
    }

    /// Deletes rows of a PG whose primary is this shard, in the given order. It stops early once
    /// `is_wanted` returns false.
    ///
    /// # Errors
    /// When the log fails, a run cannot be read, or this shard is no longer the primary.
    pub async fn drop_rows(
        &self,
        pg: PgId,
        rows: &[Box<[u8]>],
        is_wanted: &impl Fn() -> bool,
    ) -> Result<(), StoreError> {
        for rows in rows.chunks(ROWS_PER_RECORD) {
            let _held = self.0.store.resolve(pg, rows).await?;
            if !is_wanted() {
                return Ok(());
            }
            let changes = rows.iter().map(|row| Change::Delete { key: row.clone() }).collect();
            self.0.store.commit(pg, changes)?.wait().await?;
        }
        Ok(())
    }
}

/// The reads of one PG's sweep. A bucket without parts costs two seeks.
struct SweepScan<'a, E: Env> {
    store: &'a Store<E>,
    pg: PgId,
    is_wanted: &'a dyn Fn() -> bool,
    slice: TimeSlice,
}

impl<E: Env> SweepScan<'_, E> {
    /// Returns the bucket with the least id from `first` on that has rows.
    async fn bucket_from(&self, first: u64) -> Result<Option<BucketId>, StoreError> {
        let from = first.to_be_bytes();
        let mut found = None;
        let scan = self.store.scan_rows(self.pg, Bound::Included(&from[..]), |row_key, _| {
            found = keys::bucket_of(row_key);
            ControlFlow::Break(())
        });
        scan.await?;
        Ok(found.filter(|bucket| *bucket != keys::RESERVED_BUCKET))
    }

    /// Returns the row key of each part that has no owner.
    async fn orphaned_parts(&mut self, bucket: BucketId) -> Result<Vec<Box<[u8]>>, StoreError> {
        let all_parts = keys::start(bucket, RowKind::Part, 0);
        let mut unowned: BTreeSet<UploadId> = BTreeSet::new();
        let scan = self.visit(&all_parts, |row_key, _| {
            unowned.extend(keys::part_of(bucket, row_key).map(|(id, _)| id));
            ControlFlow::Continue(())
        });
        scan.await?;
        for row_kind in RowKind::ALL.into_iter().filter(|kind| kind.owns_parts()) {
            if unowned.is_empty() {
                break;
            }
            let prefix = keys::start(bucket, row_kind, 0);
            let scan = self.visit(&prefix, |row_key, row| {
                match owned_upload(bucket, row_kind, row_key, row) {
                    Ok(Some(id)) => drop(unowned.remove(&id)),
                    Ok(None) => {}
                    // This row could own any part, so all are kept for the release that wrote it.
                    Err(_) => unowned.clear(),
                }
                if unowned.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            scan.await?;
        }
        let mut parts: Vec<Box<[u8]>> = Vec::new();
        for id in unowned {
            let first = keys::part(bucket, id, 0);
            let without_number = &first[..first.len() - size_of::<u16>()];
            let scan = self.visit(without_number, |row_key, _| {
                parts.push(row_key.into());
                ControlFlow::Continue(())
            });
            scan.await?;
        }
        Ok(parts)
    }

    /// Shows the rows whose keys start with `prefix` to `each`, until it returns `Break`. Fails
    /// with `RolledBack` once the sweep is not wanted, so that no caller acts on a partial scan.
    async fn visit(
        &mut self,
        prefix: &[u8],
        mut each: impl FnMut(&[u8], RowView<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let is_wanted = self.is_wanted;
        let mut is_cancelled = false;
        let scan = self.store.scan_in_slices(self.pg, prefix, |row_key, row| {
            is_cancelled = !is_wanted();
            if is_cancelled || !row_key.starts_with(prefix) {
                return ControlFlow::Break(());
            }
            each(row_key, row)
        });
        scan.await?;
        self.slice.step(self.store.env()).await;
        if is_cancelled { Err(StoreError::RolledBack) } else { Ok(()) }
    }
}

/// Asserts that a sweep takes only part rows from a bucket that has no tombstone.
fn assert_may_sweep(bucket: BucketId, state: BucketState, rows: &[Box<[u8]>]) {
    assert!(
        state == BucketState::Gone || rows.iter().all(|row| keys::part_of(bucket, row).is_some()),
        "a sweep takes more than parts from bucket {}, which is {state:?}",
        bucket.0
    );
}

/// Returns the id of the upload whose parts an upload, object, version or history row owns.
fn owned_upload(
    bucket: BucketId,
    row_kind: RowKind,
    row_key: &[u8],
    row: RowView<'_>,
) -> Result<Option<UploadId>, EngineError> {
    if row_kind == RowKind::Upload {
        let (_, id) = keys::upload_parts_of(bucket, row_key).ok_or(EngineError::UnreadableRow)?;
        return Ok(Some(id));
    }
    let head = codec::decode_head(row.meta).ok_or(EngineError::UnreadableRow)?;
    // Reads find the parts through the table, whatever the ETag says.
    if head.etag.part_count == 0 && !codec::has_part_table(row.meta) {
        return Ok(None);
    }
    Ok(decode_row(row)?.parts.map(|table| table.id))
}
