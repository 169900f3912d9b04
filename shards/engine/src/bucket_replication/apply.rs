//! The receiving side: applies versions and tombstones from another bucket or site.

use serde::{Deserialize, Serialize};
use stria_bucket::events::EventName;
use stria_env::Env;
use stria_store::{Change, NewBody};

use super::{
    Stamp, Tombstone,
    merge::{DeletionVerdict, decide_deletion, is_deleted_by, merge_registers, stamps_of},
};
use crate::{
    calls::{ObjectLocator, PickedPart},
    codec::{self, encode_value},
    error::EngineError,
    facets::Replication,
    key_lock::{KeyLock, Requester},
    keys::{self, UploadId},
    object::{ObjectMeta, PartTable, Version, VersionId, Versioning},
    outbox::{ChangeKind, ObjectChange},
    quota::{ReservationGuard, ReservationId},
    sequenced::SequencedRow,
};

/// Adds a version that was written elsewhere. Fails with `VersionExists` if the key has the
/// version or a tombstone that deletes it; follow that with [`MergeReplica`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PutReplica {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The metadata, with the version and time that it has at its source.
    pub meta: ObjectMeta,
    /// The body, unless the version has parts.
    pub body: NewBody,
    /// The upload with the parts, if the version has any.
    pub upload: Option<ReplicaUpload>,
    /// The write's quota reservation, if its bucket has quotas.
    pub reservation: Option<ReservationId>,
}

/// The upload through which the parts of a replica were stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaUpload {
    /// The id of the upload.
    pub id: UploadId,
    /// All its parts.
    pub parts: Vec<PickedPart>,
}

/// Merges the tags, ACL and lock of a version that was changed elsewhere. Fails with
/// `NoSuchVersion` if the version has to be sent with its body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MergeReplica {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The metadata, as in [`PutReplica`].
    pub meta: ObjectMeta,
    /// The states of the version that the merge may change.
    pub approval: MergeApproval,
}

/// The states of a version that a [`MergeReplica`] may change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MergeApproval {
    /// Any state, because another site has authorized the change.
    Any,
    /// No state.
    None,
    /// The state against which the change was authorized.
    Only(Box<ObjectMeta>),
}

/// The result of a [`MergeReplica`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MergeOutcome {
    /// The change is committed, or there was none.
    Merged,
    /// The version has this state, which the merge would change but may not.
    NeedsApproval(Box<ObjectMeta>),
}

/// Applies another site's deletion of a version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteReplica {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The version.
    pub version: VersionId,
    /// The record of the deletion.
    pub tombstone: Tombstone,
}

fn id_of(meta: &ObjectMeta) -> Result<VersionId, EngineError> {
    meta.version.map(|version| version.id).ok_or(EngineError::NotVersioned)
}

/// Asserts that another site's deletion overrides neither a compliance period nor a legal hold that
/// its author had not seen. `now_ms` must be the time at which the deletion was accepted.
fn assert_unprotected(meta: &ObjectMeta, tombstone: &Tombstone, now_ms: u64) {
    let mut lock = meta.lock;
    if stamps_of(meta).hold <= tombstone.seen.hold {
        lock.hold = None;
    }
    assert!(!lock.prevents_removal(now_ms, true), "another site deletes a version with {lock:?}");
}

impl<E: Env> Replication<'_, E> {
    /// Checks a change whose highest stamp is `newest`, and orders later events after it.
    fn admit_replica(self, locator: &ObjectLocator, newest: Stamp) -> Result<(), EngineError> {
        if self.engine.versioning(locator.bucket, Versioning::Off) != Versioning::Enabled {
            return Err(EngineError::NotVersioned);
        }
        let clock_ms = self.engine.0.outbox.site_clock_ms(self.engine.0.store.wall_ms());
        let hlc = newest.hlc();
        hlc.check_skew(clock_ms).map_err(|skew| EngineError::ClockSkew { ahead_ms: skew.ahead_ms })?;
        self.engine.observe_foreign_change(hlc.wall_ms());
        Ok(())
    }

    /// Returns the current row of a locked key. An object from before versioning first becomes a
    /// version row, which fixes its id.
    pub(super) async fn versioned_current(
        self,
        lock: &KeyLock,
        locator: &ObjectLocator,
    ) -> Result<Option<SequencedRow>, EngineError> {
        loop {
            let mut current = self.engine.current_of(locator, Versioning::Enabled).await?;
            let Some(plain) = current.as_ref().filter(|row| row.meta.version.is_none()) else {
                return Ok(current);
            };
            let meta =
                ObjectMeta { version: Some(Version { id: plain.id(), is_null: true }), ..plain.meta.clone() };
            let key = keys::object(locator.bucket, &locator.key);
            let mut changes = vec![Change::Put { key, meta: codec::encode(&meta), body: NewBody::None }];
            self.engine
                .demote_previous_versions(locator, current.as_mut(), Versioning::Enabled, &mut changes)
                .await?;
            // The object has not changed for clients, so there is no event and no job.
            let change = ObjectChange::new(locator, &meta, ChangeKind::ReplicationEnded { failed: None });
            if let Some(commit) = self.engine.commit_on(lock, change, current.as_ref(), changes).await? {
                commit.wait().await?;
            }
        }
    }

    pub(crate) async fn put_replica(self, mut call: PutReplica) -> Result<(), EngineError> {
        let reservation = self.engine.begin_reserved_write(call.reservation.take());
        let extents = call.body.extents().to_vec();
        let written = self.put_replica_reserved(call, &reservation).await;
        self.engine.0.store.release_if_rejected(&written, extents);
        written
    }

    async fn put_replica_reserved(
        self,
        call: PutReplica,
        reservation: &ReservationGuard<'_, E>,
    ) -> Result<(), EngineError> {
        let PutReplica { locator, mut meta, body, upload, .. } = call;
        let (locator, id) = (&locator, id_of(&meta)?);
        let _in_flight = self.engine.begin_write(locator)?;
        self.admit_replica(locator, stamps_of(&meta).newest().max(id))?;
        self.engine.admit_row(locator.bucket)?;
        // The sender's progress towards its destinations means nothing here.
        let replication = meta.replication.get_or_insert_default();
        (replication.revision, replication.destinations) = (0, Vec::new());
        let (mut extra, mut _upload_lock) = (Vec::new(), None);
        if let Some(ReplicaUpload { id: upload, parts }) = &upload {
            let key = keys::upload(locator.bucket, &locator.key, *upload);
            _upload_lock = Some(self.engine.0.key_locks.lock(&key, Requester::Background).await);
            self.engine.drain_part_writes(*upload).await;
            self.engine.sequenced_row(locator.pg, &key).await?.ok_or(EngineError::NoSuchUpload)?;
            let unpicked = self.engine.check_picked(locator, *upload, parts).await?;
            let unpicked = unpicked.into_iter().map(|number| keys::part(locator.bucket, *upload, number));
            extra.extend(unpicked.chain([key]).map(|key| Change::Delete { key }));
            meta.parts = Some(PartTable::new(*upload, parts.iter().map(|part| (part.number, part.bytes))));
        }
        let current_key = keys::object(locator.bucket, &locator.key);
        let _layout_held = self.engine.hold_layout_of(locator.pg, &body).await?;
        let put = async |lock: &KeyLock| loop {
            let current = self.versioned_current(lock, locator).await?;
            let tombstone = self.tombstone(locator, id).await?;
            if self.engine.version_meta(locator, id).await?.is_some()
                || tombstone.is_some_and(|tombstone| is_deleted_by(&stamps_of(&meta), &tombstone))
            {
                return Err(EngineError::VersionExists);
            }
            if meta.version.is_some_and(|version| version.is_null)
                && self.engine.null_version(locator).await?.is_some()
            {
                // A key has at most one null version, so this one becomes addressable by its id.
                meta.version = Some(Version { id, is_null: false });
            }
            let is_newest = self.engine.newest_id(locator, current.as_ref()).await? < Some(id);
            reservation.claim(locator.bucket, None)?;
            let (mut changes, encoded) = (extra.clone(), codec::encode(&meta));
            if is_newest && !meta.is_delete_marker {
                changes.push(Change::Put {
                    key: current_key.clone(),
                    meta: encoded.clone(),
                    body: NewBody::None,
                });
            } else if is_newest && current.is_some() {
                changes.push(Change::Delete { key: current_key.clone() });
            }
            let key = keys::version(locator.bucket, &locator.key, id);
            changes.push(Change::Put { key, meta: encoded, body: body.clone() });
            changes.extend(
                tombstone.map(|_| Change::Delete { key: keys::tombstone(locator.bucket, &locator.key, id) }),
            );
            changes.extend(self.conflict_rows(locator, id, &meta).await?);
            let change = ObjectChange::new(locator, &meta, ChangeKind::ReplicaCreated);
            if let Some(commit) = self.engine.commit_on(lock, change, current.as_ref(), changes).await? {
                lock.release_during(commit.wait()).await?;
                self.engine.emit_created(locator, &meta, id.hlc());
                return Ok(());
            }
        };
        self.engine.change_key(locator, Requester::Background, put).await
    }

    pub(crate) async fn merge_replica(self, call: MergeReplica) -> Result<MergeOutcome, EngineError> {
        let (locator, incoming, id) = (&call.locator, &call.meta, id_of(&call.meta)?);
        let _in_flight = self.engine.begin_write(locator)?;
        self.admit_replica(locator, stamps_of(incoming).newest().max(id))?;
        let merge = async |lock: &KeyLock| loop {
            let current = self.versioned_current(lock, locator).await?;
            let Some(row) = self
                .engine
                .sequenced_row(locator.pg, &keys::version(locator.bucket, &locator.key, id))
                .await?
            else {
                let tombstone = self.tombstone(locator, id).await?;
                let is_deleted =
                    tombstone.is_some_and(|tombstone| is_deleted_by(&stamps_of(incoming), &tombstone));
                return if is_deleted { Ok(MergeOutcome::Merged) } else { Err(EngineError::NoSuchVersion) };
            };
            let mut meta = row.meta.clone();
            let merged = merge_registers(&mut meta, incoming);
            if !merged.is_changed {
                return Ok(MergeOutcome::Merged);
            }
            match &call.approval {
                MergeApproval::Any => {}
                MergeApproval::Only(approved) if **approved == row.meta => {}
                _ => return Ok(MergeOutcome::NeedsApproval(Box::new(row.meta))),
            }
            let tagging = if meta.tags.is_empty() { EventName::TaggingDelete } else { EventName::TaggingPut };
            let is_from_peer = incoming.replication.as_ref().is_some_and(|it| it.is_from_peer);
            let kind = ChangeKind::ReplicaMerged {
                event: (meta.tags != row.meta.tags).then_some(tagging),
                is_for_peers: merged.is_for_peers || !is_from_peer,
            };
            let changes = self.rewrite_version(locator, (&row, current.as_ref()), &meta).await?;
            if let Some(commit) = self
                .engine
                .commit_on(lock, ObjectChange::new(locator, &meta, kind), current.as_ref(), changes)
                .await?
            {
                lock.release_during(commit.wait()).await?;
                return Ok(MergeOutcome::Merged);
            }
        };
        self.engine.change_key(locator, Requester::Background, merge).await
    }

    pub(crate) async fn delete_replica(self, call: DeleteReplica) -> Result<(), EngineError> {
        let DeleteReplica { locator, tombstone, .. } = &call;
        let _in_flight = self.engine.begin_write(locator)?;
        self.admit_replica(locator, tombstone.stamp)?;
        let delete = async |lock: &KeyLock| self.delete_locked(lock, &call).await;
        self.engine.change_key(locator, Requester::Background, delete).await
    }

    async fn delete_locked(self, lock: &KeyLock, call: &DeleteReplica) -> Result<(), EngineError> {
        let DeleteReplica { locator, version: id, tombstone } = call;
        let (version_key, now_ms) =
            (keys::version(locator.bucket, &locator.key, *id), self.engine.0.store.wall_ms());
        let key = keys::tombstone(locator.bucket, &locator.key, *id);
        let put_tombstone = Change::Put { key, meta: encode_value(tombstone), body: NewBody::None };
        loop {
            let current = self.versioned_current(lock, locator).await?;
            let Some(row) = self.engine.sequenced_row(locator.pg, &version_key).await? else {
                if self.tombstone(locator, *id).await?.is_none_or(|known| known.stamp < tombstone.stamp) {
                    let _held = self.engine.0.store.resolve(locator.pg, &[put_tombstone.key()]).await?;
                    lock.check_no_rollback(&self.engine.0.store)?;
                    let commit = self.engine.0.store.commit(locator.pg, vec![put_tombstone])?;
                    lock.release_during(commit.wait()).await?;
                }
                return Ok(());
            };
            let is_current = current.as_ref().is_some_and(|current| current.id() == *id);
            let (mut meta, verdict) =
                (row.meta.clone(), decide_deletion(&row.meta, is_current, tombstone, now_ms));
            let version = meta.version.ok_or(EngineError::UnreadableRow)?;
            if verdict == DeletionVerdict::Protected {
                let stamp = self.engine.0.outbox.next_stamp(now_ms, tombstone.stamp);
                meta.replication.get_or_insert_default().stamps.existence = stamp;
            }
            let (kind, changes) = if verdict == DeletionVerdict::Remove {
                assert_unprotected(&row.meta, tombstone, now_ms);
                let mut changes = vec![Change::Delete { key: version_key.clone() }, put_tombstone.clone()];
                if self.engine.newest_id(locator, current.as_ref()).await? == Some(*id) {
                    self.engine.promote(locator, *id, current.is_some(), &mut changes).await?;
                }
                (ChangeKind::ReplicaRemoved(version), changes)
            } else {
                let changes = self.rewrite_version(locator, (&row, current.as_ref()), &meta).await?;
                (ChangeKind::ReplicaMerged { event: None, is_for_peers: true }, changes)
            };
            let change = ObjectChange::new(locator, &meta, kind);
            let Some(commit) = self.engine.commit_on(lock, change, current.as_ref(), changes).await? else {
                continue;
            };
            lock.release_during(commit.wait()).await?;
            if verdict == DeletionVerdict::Remove {
                self.engine.emit_deleted(locator, Some(version), tombstone.stamp.hlc(), false);
            }
            return Ok(());
        }
    }
}
