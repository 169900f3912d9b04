//! Calls that change objects, and the deletion of buckets.

use std::ops::{Bound, ControlFlow};

use stria_base::{BucketId, BucketState, Hlc, PgId};
use stria_env::{Env, sync::Sender};
use stria_store::{
    Allocation, Change, MigrationPhase, NewBody, ReferencedSpace, RowView, StoreError, Ticket,
};

use crate::{
    calls::{
        Allocate, DeleteObject, DeleteVersion, Deleted, GetMigrationPhase, GetReferencedSpace, IsEmpty,
        ObjectLocator, PutObject, Release, Relocate, Written, WrittenEarly,
    },
    codec,
    engine::Engine,
    error::EngineError,
    events::{EventKind, StorageEvent},
    keys,
    object::{ObjectMeta, PartTable, VersionSelector, Versioning},
    outbox::{ChangeKind, ObjectChange},
    precondition::WriteCondition,
    quota::ReservationGuard,
    reads::decode_row,
};

/// The newest sequenced state of a key, with a ticket to wait on if it is not yet durable.
pub(crate) struct Newest {
    pub(crate) meta: Option<ObjectMeta>,
    pub(crate) pending: Option<Ticket>,
}

impl<E: Env> Engine<E> {
    /// The newest sequenced state of a row that is held in memory, visible or not.
    pub(crate) fn newest(&self, pg: PgId, row_key: &[u8]) -> Result<Newest, EngineError> {
        self.0.store.newest(pg, row_key, |row, pending| {
            Ok(Newest { meta: row.map(decode_row).transpose()?, pending })
        })
    }

    /// The Last-Modified time for a change with this timestamp, in milliseconds since 1970. It
    /// never decreases for a key, provided that host clocks differ by no more than minutes.
    pub(crate) fn modified_ms(&self, hlc: Hlc) -> u64 {
        const AHEAD_MS_MAX: u64 = 900_000;
        let now_ms = self.0.store.wall_ms();
        if hlc.wall_ms() <= now_ms + AHEAD_MS_MAX { hlc.wall_ms() } else { now_ms }
    }

    /// Orders the later events of this shard after a change that another store made at
    /// `changed_ms`, in milliseconds since 1970. Does nothing unless the local wall clock is behind
    /// that time.
    pub(crate) fn observe_foreign_change(&self, changed_ms: u64) {
        /// The event of a change gets its timestamp a moment after the change does.
        const EVENT_DELAY_MS: u64 = 100;
        /// A later time comes from no clock, and could make the timestamps overflow.
        const CHANGED_MS_MAX: u64 = 1 << 47;
        let store = &self.0.store;
        if changed_ms > store.wall_ms() && changed_ms <= CHANGED_MS_MAX {
            store.observe_hlc(Hlc::new(changed_ms + EVENT_DELAY_MS, 0));
        }
    }

    /// Dates a new object of a bucket without versions. An import keeps the time of its original.
    pub(crate) fn date_object(&self, meta: &mut ObjectMeta, hlc: Hlc) {
        if meta.import_source().is_none() {
            meta.modified_ms = self.modified_ms(hlc);
        }
    }

    /// Evaluates `condition` against the newest state of a key.
    pub(crate) async fn evaluate(newest: &mut Newest, condition: WriteCondition) -> Result<(), EngineError> {
        let verdict = condition.evaluate(newest.meta.as_ref());
        Self::durable(newest, verdict).await
    }

    /// Returns `verdict`, which was computed from `newest`. A rejection first waits until the
    /// conflicting write is durable, because the client must find that write even after a crash.
    pub(crate) async fn durable(
        newest: &mut Newest,
        verdict: Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        if verdict.is_err()
            && let Some(ticket) = newest.pending.take()
        {
            ticket.wait().await?;
        }
        verdict
    }

    pub(crate) fn put_object(&self, call: PutObject) -> impl Future<Output = Result<Written, EngineError>> {
        self.put_object_and_notify(call, None)
    }

    /// Puts an object, and notifies `on_durable` when it is durable on this drive but not
    /// committed.
    pub(crate) async fn put_object_and_notify(
        &self,
        call: PutObject,
        on_durable: Option<Sender<WrittenEarly>>,
    ) -> Result<Written, EngineError> {
        let PutObject { locator, meta, body, condition, reservation } = call;
        let reservation = self.begin_reserved_write(reservation);
        let extents = body.extents().to_vec();
        let written = self.put_reserved(&locator, meta, body, condition, &reservation, on_durable).await;
        self.0.store.release_if_rejected(&written, extents);
        written
    }

    async fn put_reserved(
        &self,
        locator: &ObjectLocator,
        mut meta: ObjectMeta,
        body: NewBody,
        condition: WriteCondition,
        reservation: &ReservationGuard<'_, E>,
        on_durable: Option<Sender<WrittenEarly>>,
    ) -> Result<Written, EngineError> {
        let _in_flight = self.begin_write(locator)?;
        self.admit_row(locator.bucket)?;
        let row_key = keys::object(locator.bucket, &locator.key);
        let _layout_held = self.hold_layout_of(locator.pg, &body).await?;
        let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
        let mode = self.versioning(locator.bucket, Versioning::Off);
        if mode != Versioning::Off {
            return Box::pin(self.put_version_reserved(locator, meta, body, (condition, mode), reservation))
                .await;
        }
        let mut newest = self.newest(locator.pg, &row_key)?;
        Self::evaluate(&mut newest, condition).await?;
        self.check_removal(newest.meta.as_ref())?;
        reservation.claim(newest.meta.is_none())?;
        self.assert_unversioned(locator.bucket);
        let hlc = self.0.store.next_hlc();
        self.date_object(&mut meta, hlc);
        let cached = match &body {
            NewBody::Inline { id, bytes } => Some((*id, bytes.clone())),
            _ => None,
        };
        let put = Change::Put { key: row_key, meta: codec::encode(&meta), body };
        let commit = self.commit_change(vec![put], &[ObjectChange::created(locator, &meta)])?;
        // A change of the tags may need the body before it is in the log.
        if let Some((id, bytes)) = cached {
            self.cache().borrow_mut().put(id, bytes);
        }
        if let Some(on_durable) = on_durable {
            commit.wait_until_written().await?;
            let written = Written { hlc, modified_ms: meta.modified_ms, version: None };
            on_durable.send(WrittenEarly { written, uncommitted: Some(commit.pg_seq()) });
        }
        commit.wait().await?;
        self.retire_replaced(locator, newest.meta.as_ref().filter(|meta| meta.version.is_none()));
        self.emit_created(locator, &meta, hlc);
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: None })
    }

    /// Rejects an unversioned overwrite or deletion of a locked object. This happens if the shard
    /// did not yet know that the bucket is versioned when the call began.
    pub(crate) fn check_removal(&self, object: Option<&ObjectMeta>) -> Result<(), EngineError> {
        object.map_or(Ok(()), |meta| self.check_lock(meta, false))
    }

    /// Deletes the parts of the replaced or deleted object `newest`, if it has any. Do not call
    /// this if the object survives as a noncurrent version, which still references the parts.
    pub(crate) fn retire_replaced(&self, locator: &ObjectLocator, newest: Option<&ObjectMeta>) {
        if let Some(parts) = newest.and_then(|meta| meta.parts.as_ref()) {
            self.retire_parts(locator.pg, locator.bucket, parts);
        }
    }

    /// Emits the event of a new version. A delete marker counts as a deletion.
    pub(crate) fn emit_created(&self, locator: &ObjectLocator, meta: &ObjectMeta, hlc: Hlc) {
        if meta.is_delete_marker {
            self.emit_deleted(locator, meta.version, hlc, true);
            return;
        }
        self.emit(EventKind::ObjectCreated, || StorageEvent::ObjectCreated {
            bucket: locator.bucket,
            key: locator.key.as_ref().into(),
            version_id: meta.version.filter(|version| !version.is_null).map(|version| version.id.0),
            hlc,
            size: meta.size,
            etag: meta.etag.to_string(),
        });
    }

    pub(crate) async fn delete_object(&self, call: DeleteObject) -> Result<Deleted, EngineError> {
        let DeleteObject { locator, condition } = call;
        let _in_flight = self.begin_write(&locator)?;
        let row_key = keys::object(locator.bucket, &locator.key);
        let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
        let mode = self.versioning(locator.bucket, Versioning::Off);
        if mode != Versioning::Off {
            let (version, owner) = (VersionSelector::Current, Box::default());
            let call = DeleteVersion { locator, condition, version, mode, bypass: false, owner };
            return Box::pin(self.delete_version(call)).await;
        }
        let mut newest = self.newest(locator.pg, &row_key)?;
        Self::evaluate(&mut newest, condition).await?;
        self.check_removal(newest.meta.as_ref())?;
        let Some(meta) = newest.meta else {
            if let Some(commit) = self.commit_missing_deletion(&locator)? {
                commit.wait().await?;
            }
            // The result "no object" must still hold after a crash, so wait until the preceding
            // deletion is durable.
            if let Some(ticket) = newest.pending {
                ticket.wait().await?;
            }
            return Ok(Deleted { existed: false, version: None, is_delete_marker: false });
        };
        self.assert_unversioned(locator.bucket);
        let hlc = self.0.store.next_hlc();
        let removal = ObjectChange::new(&locator, &meta, ChangeKind::Removed(None));
        self.commit_change(vec![Change::Delete { key: row_key }], &[removal])?.wait().await?;
        self.retire_replaced(&locator, Some(&meta).filter(|meta| meta.version.is_none()));
        self.emit_deleted(&locator, None, hlc, false);
        Ok(Deleted { existed: true, version: None, is_delete_marker: false })
    }

    pub(crate) async fn allocate(&self, call: Allocate) -> Result<Allocation, EngineError> {
        self.check_index_budget()?;
        Ok(self.0.store.allocate(call.bytes).await?)
    }

    pub(crate) async fn release(&self, call: Release) {
        self.0.store.release(call.extents);
    }

    pub(crate) async fn relocate(&self, call: Relocate) -> Result<(), StoreError> {
        self.0.store.relocate(call.segment).await
    }

    #[expect(clippy::unused_async, reason = "calls are awaited, whichever they are")]
    pub(crate) async fn get_migration_phase(&self, _: GetMigrationPhase) -> MigrationPhase {
        self.0.store.migration_phase()
    }

    pub(crate) async fn get_referenced_space(
        &self,
        call: GetReferencedSpace,
    ) -> Result<ReferencedSpace, StoreError> {
        self.0.store.referenced_space(call.owner).await
    }

    pub(crate) async fn is_empty(&self, call: IsEmpty) -> Result<bool, EngineError> {
        if call.is_final {
            // The deletion was aborted, or this shard has not learned of it yet. The bucket accepts
            // writes, so the result cannot be final.
            if self.bucket_state(call.bucket) == BucketState::Open {
                return Err(EngineError::BucketBeingDeleted);
            }
            self.drain_bucket_writes(call.bucket).await;
        }
        // Object rows sort first in a bucket, then versions, delete markers among them: one row
        // tells whether the bucket is empty.
        let first = keys::object(call.bucket, b"");
        for pg in self.0.store.primary_pgs() {
            let mut empty = true;
            let scan = self.0.store.scan_rows(pg, Bound::Included(&first), |row, _| {
                empty = !keys::bucket_and_kind(row).is_some_and(|(bucket, kind)| {
                    bucket == call.bucket && matches!(kind, keys::kind::OBJECT | keys::kind::VERSION)
                });
                ControlFlow::Break(())
            });
            scan.await?;
            if !empty {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes all rows of a deleted bucket. After an error or a crash, [`Engine::sweep`] removes
    /// the remainder at the next startup.
    ///
    /// # Errors
    /// When the log fails or a run cannot be read.
    pub async fn purge(&self, bucket: BucketId) -> Result<(), StoreError> {
        self.drain_bucket_writes(bucket).await;
        let first = bucket.0.to_be_bytes();
        for pg in self.0.store.primary_pgs() {
            let mut dead: Vec<Box<[u8]>> = Vec::new();
            let scan = self.0.store.scan_rows(pg, Bound::Included(&first), |row_key, _| {
                if !row_key.starts_with(&first) {
                    return ControlFlow::Break(());
                }
                dead.push(row_key.into());
                ControlFlow::Continue(())
            });
            scan.await?;
            match self.drop_rows(pg, &dead, &|| true).await {
                // The next primary will sweep the remaining rows.
                Ok(()) | Err(StoreError::RolledBack) => {}
                Err(error) => return Err(error),
            }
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
            let dead = self.garbage(pg).await?;
            self.drop_rows(pg, &dead, &|| true).await?;
        }
        Ok(())
    }

    /// Like [`Engine::sweep`], but for one PG that is not yet serving requests. It stops once
    /// `is_wanted` returns false, because rows that looked orphaned may then have an owner.
    ///
    /// # Errors
    /// As [`Engine::sweep`].
    pub async fn sweep_pg(&self, pg: PgId, is_wanted: impl Fn() -> bool) -> Result<(), StoreError> {
        let dead = self.garbage(pg).await?;
        self.drop_rows(pg, &dead, &is_wanted).await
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
        /// The largest number of rows that one record drops, so that no record outgrows a frame.
        const ROWS_PER_RECORD: usize = 1_000;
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

    /// The keys of rows to drop in a PG. Rows are dropped if their bucket has a tombstone, or if
    /// they are parts without an owner. A bucket without parts costs two seeks.
    async fn garbage(&self, pg: PgId) -> Result<Vec<Box<[u8]>>, StoreError> {
        let exists = |bucket| self.bucket_state(bucket) != BucketState::Gone;
        let mut dead = Vec::new();
        // Read it once: in a later epoch, parts that look orphaned to this scan may have an owner.
        let next_epoch = self.0.store.next_epoch(pg);
        let mut from = Some(0u64);
        while let Some(first) = from {
            let row = self.row_from(pg, &first.to_be_bytes()).await?;
            let Some((bucket, _)) = row.and_then(|row| keys::bucket_and_kind(&row)) else { break };
            if bucket == keys::RESERVED_BUCKET {
                break;
            }
            let part = self.row_from(pg, &keys::part(bucket, keys::UploadId(0), 0)).await?;
            if !exists(bucket) || part.is_some_and(|row| keys::part_of(bucket, &row).is_some()) {
                let state = self.bucket_state(bucket);
                let earlier = dead.len();
                self.garbage_of(pg, next_epoch, bucket, exists(bucket), &mut dead).await?;
                assert_may_sweep(bucket, state, &dead[earlier..]);
            }
            from = bucket.0.checked_add(1);
        }
        Ok(dead)
    }

    /// The least row key of a PG that is not below `from`; `None` when there is none.
    async fn row_from(&self, pg: PgId, from: &[u8]) -> Result<Option<Box<[u8]>>, StoreError> {
        let mut found = None;
        let scan = self.0.store.scan_rows(pg, Bound::Included(from), |row_key, _| {
            found = Some(row_key.into());
            ControlFlow::Break(())
        });
        scan.await?;
        Ok(found)
    }

    /// Adds the keys of one bucket's orphaned rows to `dead`. An undecodable row could own any
    /// part, so in that case all parts are kept for the release that wrote it.
    async fn garbage_of(
        &self,
        pg: PgId,
        next_epoch: u64,
        bucket: BucketId,
        exists: bool,
        dead: &mut Vec<Box<[u8]>>,
    ) -> Result<(), StoreError> {
        let mut owners = std::collections::BTreeSet::new();
        let mut are_known = true;
        let mut parts: Vec<(keys::UploadId, Box<[u8]>)> = Vec::new();
        let first = bucket.0.to_be_bytes();
        let scan = self.0.store.scan_rows(pg, Bound::Included(&first), |row_key, row| {
            match keys::bucket_and_kind(row_key) {
                Some((other, _)) if other != bucket => return ControlFlow::Break(()),
                Some(_) if !exists => dead.push(row_key.into()),
                Some((_, keys::kind::OBJECT | keys::kind::VERSION)) => match table_of(row) {
                    Ok(table) => owners.extend(table.map(|table| table.id)),
                    Err(_) => are_known = false,
                },
                Some((_, keys::kind::UPLOAD)) => match keys::upload_parts_of(bucket, row_key) {
                    Some((_, id)) => drop(owners.insert(id)),
                    None => are_known = false,
                },
                Some((_, keys::kind::PART)) => {
                    parts.extend(keys::part_of(bucket, row_key).map(|(id, _)| (id, row_key.into())));
                }
                _ => {}
            }
            ControlFlow::Continue(())
        });
        scan.await?;
        if are_known {
            for (id, row) in parts {
                if !owners.contains(&id) && !self.defer_part_deletion(pg, next_epoch, id, &row) {
                    dead.push(row);
                }
            }
        }
        Ok(())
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

/// The part table of an object row, without decoding rows that cannot have one.
fn table_of(row: RowView<'_>) -> Result<Option<PartTable>, EngineError> {
    let head = codec::decode_head(row.meta).ok_or(EngineError::UnreadableRow)?;
    if head.etag.part_count == 0 { Ok(None) } else { Ok(decode_row(row)?.parts) }
}
