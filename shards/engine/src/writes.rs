//! Calls that change objects, and the check that a bucket is empty.

use std::ops::{Bound, ControlFlow};

use stria_base::{BucketState, Hlc, PgId};
use stria_env::{Env, sync::Sender};
use stria_store::{Allocation, Change, MigrationPhase, NewBody, ReferencedSpace, StoreError, Ticket};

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
    object::{ObjectMeta, VersionSelector, Versioning},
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
        let history = self.history().plan_write(locator.pg, locator.bucket, &[&row_key]).await?;
        let mode = self.versioning(locator.bucket, Versioning::Off);
        if mode != Versioning::Off {
            drop(history);
            return Box::pin(self.put_version_reserved(locator, meta, body, (condition, mode), reservation))
                .await;
        }
        let mut newest = self.newest(locator.pg, &row_key)?;
        Self::evaluate(&mut newest, condition).await?;
        self.check_removal(newest.meta.as_ref())?;
        reservation.claim(locator.bucket, newest.meta.as_ref())?;
        self.assert_unversioned(locator.bucket);
        let hlc = self.0.store.next_hlc();
        self.date_object(&mut meta, hlc);
        let cached = match &body {
            NewBody::Inline { id, bytes } => Some((*id, bytes.clone())),
            _ => None,
        };
        let put = Change::Put { key: row_key, meta: codec::encode(&meta), body };
        let change = ObjectChange::created(locator, &meta).overwriting(newest.meta.as_ref());
        let commit = self.commit_change(vec![put], &[change.planned(history.as_deref())])?;
        drop(history);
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
        self.emit_created(locator, &meta, hlc);
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: None })
    }

    /// Rejects an unversioned overwrite or deletion of a locked object. This happens if the shard
    /// did not yet know that the bucket is versioned when the call began.
    pub(crate) fn check_removal(&self, object: Option<&ObjectMeta>) -> Result<(), EngineError> {
        object.map_or(Ok(()), |meta| self.check_lock(meta, false))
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
        let history = self.history().plan_write(locator.pg, locator.bucket, &[&row_key]).await?;
        let mode = self.versioning(locator.bucket, Versioning::Off);
        if mode != Versioning::Off {
            drop(history);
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
        let commit = self
            .commit_change(vec![Change::Delete { key: row_key }], &[removal.planned(history.as_deref())])?;
        drop(history);
        commit.wait().await?;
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
                empty = keys::bucket_of(row) != Some(call.bucket) || !keys::is_object(row);
                ControlFlow::Break(())
            });
            scan.await?;
            if !empty || Box::pin(self.history().has_needed_rows(pg, call.bucket)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
