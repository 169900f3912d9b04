//! Writes of keys that have versions.
//!
//! A version's row carries its body; the row of the current version repeats its metadata, so that
//! reads and listings of current objects never look at versions. A key whose newest version is a
//! delete marker has no current row.
//!
//! Invariant: the current row and the version rows of a key change in one record. Changes of one
//! key are sequenced one after the other, under the [key's lock](crate::key_lock). Runs on the
//! owner shard.

use stria_base::{Hlc, hash::hash64};
use stria_env::Env;
use stria_store::{Change, NewBody};

use crate::{
    bucket_replication::ReplicationMeta,
    calls::{DeleteVersion, Deleted, ObjectLocator, PutVersion, Written},
    codec,
    engine::Engine,
    error::EngineError,
    events::{EventKind, StorageEvent},
    key_lock::{KeyLock, Requester},
    keys,
    lock::Lock,
    object::{EXPIRATION_MARKER_MD5, ObjectMeta, Version, VersionId, VersionSelector, Versioning},
    outbox::{ChangeCommit, ChangeKind, ObjectChange},
    precondition::WriteCondition,
    quota::ReservationGuard,
    rewrite::RowLocator,
    sequenced::SequencedRow,
};

impl<E: Env> Engine<E> {
    /// Makes a timestamp, and a version id above every version that the key has. In a replicated
    /// bucket, `meta` also records the newest version that the writer has seen.
    async fn next_version(
        &self,
        locator: &ObjectLocator,
        meta: &mut ObjectMeta,
        current: Option<&SequencedRow>,
    ) -> Result<(Hlc, VersionId), EngineError> {
        let hlc = self.0.store.next_hlc();
        let newest = self.newest_id(locator, current).await?;
        if self.0.outbox.is_replicated(locator.bucket) {
            let id = Box::pin(self.replication().next_replicated_id(locator, newest)).await?;
            meta.replication = Some(Box::new(ReplicationMeta { parent: newest, ..Default::default() }));
            // The id of an expiration's delete marker is older than the expiration.
            return Ok((if self.is_lifecycle() { hlc } else { id.hlc() }, id));
        }
        // The newest id may be ahead of the clock. The hash then keeps this id apart from those of
        // deleted versions, which have had the same predecessor.
        let rank = newest.map_or(hlc.0, |id| hlc.0.max(id.hlc().0.saturating_add(1)));
        Ok((hlc, VersionId(u128::from(rank) << 64 | u128::from(hash64(hlc.0, &locator.key)))))
    }

    /// Prepares the existing rows for a new latest version. An object from before versioning
    /// becomes a version row. If the new version is `null`, the old null version is removed
    /// instead, and its metadata is returned.
    pub(crate) async fn demote_previous_versions(
        &self,
        locator: &ObjectLocator,
        current: Option<&mut SequencedRow>,
        mode: Versioning,
        changes: &mut Vec<Change>,
    ) -> Result<Option<ObjectMeta>, EngineError> {
        let old = current.filter(|row| row.meta.version.is_none());
        match (old, mode) {
            (Some(old), Versioning::Enabled) => {
                let version = Version { id: old.id(), is_null: true };
                let meta = ObjectMeta { version: Some(version), ..old.meta.clone() };
                changes.push(Change::Put {
                    key: keys::version(locator.bucket, &locator.key, version.id),
                    meta: codec::encode(&meta),
                    body: std::mem::replace(&mut old.moved, NewBody::None),
                });
                Ok(None)
            }
            (Some(old), _) => {
                self.check_lock(&old.meta, false)?;
                Ok(Some(old.meta.clone()))
            }
            (None, Versioning::Enabled) => Ok(None),
            (None, _) => {
                let Some(id) = self.null_version(locator).await? else { return Ok(None) };
                changes.push(Change::Delete { key: keys::version(locator.bucket, &locator.key, id) });
                let gone = self.version_meta(locator, id).await?;
                gone.iter().try_for_each(|meta| self.check_lock(meta, false))?;
                Ok(gone)
            }
        }
    }

    /// Rejects the removal of a version that Object Lock protects.
    pub(crate) fn check_lock(&self, meta: &ObjectMeta, bypass: bool) -> Result<(), EngineError> {
        if meta.lock != Lock::default() && meta.lock.prevents_removal(self.0.store.wall_ms(), bypass) {
            return Err(EngineError::Locked);
        }
        Ok(())
    }

    /// The changes that make `meta` the newest version of a key, with their timestamp, and the
    /// metadata of the version that they remove.
    pub(crate) async fn version_changes(
        &self,
        locator: &ObjectLocator,
        meta: &mut ObjectMeta,
        body: NewBody,
        mut current: Option<&mut SequencedRow>,
        mode: Versioning,
    ) -> Result<(Hlc, Vec<Change>, Option<ObjectMeta>), EngineError> {
        let mut changes = Vec::with_capacity(3);
        let retired =
            self.demote_previous_versions(locator, current.as_deref_mut(), mode, &mut changes).await?;
        let (hlc, id) = self.next_version(locator, meta, current.as_deref()).await?;
        meta.modified_ms = self.modified_ms(hlc);
        meta.version = Some(Version { id, is_null: mode != Versioning::Enabled });
        let encoded = codec::encode(meta);
        let current_key = keys::object(locator.bucket, &locator.key);
        let version_key = keys::version(locator.bucket, &locator.key, id);
        if meta.is_delete_marker {
            if current.is_some() {
                changes.push(Change::Delete { key: current_key });
            }
        } else {
            changes.push(Change::Put { key: current_key, meta: encoded.clone(), body: NewBody::None });
        }
        changes.push(Change::Put { key: version_key, meta: encoded, body });
        Ok((hlc, changes, retired))
    }

    pub(crate) async fn put_version(&self, call: PutVersion) -> Result<Written, EngineError> {
        let PutVersion { locator, meta, body, condition, mode, reservation } = call;
        let reservation = self.begin_reserved_write(reservation);
        let extents = body.extents().to_vec();
        let written = self.put_version_reserved(&locator, meta, body, (condition, mode), &reservation).await;
        self.0.store.release_if_rejected(&written, extents);
        written
    }

    pub(crate) async fn put_version_reserved(
        &self,
        locator: &ObjectLocator,
        mut meta: ObjectMeta,
        body: NewBody,
        (condition, mode): (WriteCondition, Versioning),
        reservation: &ReservationGuard<'_, E>,
    ) -> Result<Written, EngineError> {
        let _in_flight = self.begin_write(locator)?;
        self.admit_row(locator.bucket)?;
        let _layout_held = self.hold_layout_of(locator.pg, &body).await?;
        let put = async |lock: &KeyLock| loop {
            let mode = self.versioning(locator.bucket, mode);
            let mut current = self.current_of(locator, mode).await?;
            condition.evaluate(current.as_ref().map(|row| &row.meta))?;
            reservation.claim(locator.bucket, current.as_ref().map(|row| &row.meta))?;
            let changes = self.version_changes(locator, &mut meta, body.clone(), current.as_mut(), mode);
            let (hlc, changes, retired) = changes.await?;
            let change = ObjectChange::created(locator, &meta).replacing(retired.as_ref());
            if let Some(commit) = self.commit_in_mode(lock, mode, change, current.as_ref(), changes).await? {
                // The next change of the key may need the body before it is in the log.
                if let NewBody::Inline { id, bytes } = &body {
                    self.cache().borrow_mut().put(*id, bytes.clone());
                }
                lock.release_during(commit.wait()).await?;
                return Ok(hlc);
            }
        };
        let hlc = self.change_key(locator, Requester::Client, put).await?;
        self.emit_created(locator, &meta, hlc);
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: meta.version })
    }

    pub(crate) async fn delete_version(&self, call: DeleteVersion) -> Result<Deleted, EngineError> {
        let DeleteVersion { locator, condition, version, mode, bypass, owner } = call;
        let _in_flight = self.begin_write(&locator)?;
        let row_key = keys::object(locator.bucket, &locator.key);
        let delete = async |lock: &KeyLock| match version {
            VersionSelector::Current => loop {
                let mode = self.versioning(locator.bucket, mode);
                let mut current = self.current_of(&locator, mode).await?;
                let is_marker = current.is_none()
                    && condition != WriteCondition::Always
                    && self.current_marker(&locator).await?.is_some();
                condition.check_delete(current.as_ref().map(|row| &row.meta), is_marker)?;
                if let Some(deleted) = self.put_marker(lock, &locator, &owner, current.as_mut(), mode).await?
                {
                    return Ok(deleted);
                }
            },
            VersionSelector::Null | VersionSelector::Id(_) => loop {
                let current = self.sequenced_row(locator.pg, &row_key).await?;
                let removed =
                    self.remove_version(lock, &locator, current.as_ref(), version, condition, bypass);
                if let Some(deleted) = removed.await? {
                    return Ok(deleted);
                }
            },
        };
        self.change_key(&locator, Requester::Client, delete).await
    }

    /// Commits changes computed from a key's current row. Returns `None` if that row is outdated,
    /// because a write admitted before versioning was enabled has intervened.
    pub(crate) async fn commit_on(
        &self,
        lock: &KeyLock,
        change: ObjectChange<'_>,
        current: Option<&SequencedRow>,
        changes: Vec<Change>,
    ) -> Result<Option<ChangeCommit<'_, E>>, EngineError> {
        // No mode keeps more data than `Enabled`, so it is never outdated.
        self.commit_in_mode(lock, Versioning::Enabled, change, current, changes).await
    }

    /// Like [`Engine::commit_on`], for changes that depend on the versioning `mode`. Also returns
    /// `None` if the bucket now keeps more data; the caller then repeats [`Engine::versioning`].
    pub(crate) async fn commit_in_mode(
        &self,
        lock: &KeyLock,
        mode: Versioning,
        change: ObjectChange<'_>,
        current: Option<&SequencedRow>,
        changes: Vec<Change>,
    ) -> Result<Option<ChangeCommit<'_, E>>, EngineError> {
        let locator = change.locator;
        let row_key = keys::object(locator.bucket, &locator.key);
        let mut keys: Vec<&[u8]> = changes.iter().map(Change::key).collect();
        keys.push(&row_key);
        let _held = self.0.store.resolve(locator.pg, &keys).await?;
        let mut history = None;
        if change.is_creation_or_removal() && self.history().needs_plan(locator.pg, locator.bucket) {
            let replaced = change.replaced.map(|meta| RowLocator::of_version(locator, meta).row);
            history = self.history().plan_write(locator.pg, locator.bucket, replaced.as_slice()).await?;
        }
        if change.takes_over_body && history.is_some() {
            return Ok(None);
        }
        if self.versioning(locator.bucket, mode) != mode {
            return Ok(None);
        }
        if mode == Versioning::Off {
            self.assert_unversioned(locator.bucket);
        }
        lock.check_no_rollback(&self.0.store)?;
        if !self.is_newest(locator.pg, &row_key, current) {
            return Ok(None);
        }
        Ok(Some(self.commit_change(changes, &[change.planned(history.as_deref())])?))
    }

    /// Covers the key with a delete marker that belongs to `owner`. Returns `None` if `current` or
    /// `mode` is outdated.
    pub(crate) async fn put_marker(
        &self,
        lock: &KeyLock,
        locator: &ObjectLocator,
        owner: &[u8],
        current: Option<&mut SequencedRow>,
        mode: Versioning,
    ) -> Result<Option<Deleted>, EngineError> {
        let existed = current.is_some();
        // A marker adds a row and frees nothing, unless it replaces the null version.
        if mode == Versioning::Enabled || !existed {
            self.admit_row(locator.bucket)?;
        }
        let md5 = if self.is_lifecycle() { EXPIRATION_MARKER_MD5 } else { [0; 16] };
        let mut meta = ObjectMeta { is_delete_marker: true, acl: owner.into(), ..ObjectMeta::new(0, md5) };
        let mut current = current;
        let changes = self.version_changes(locator, &mut meta, NewBody::None, current.as_deref_mut(), mode);
        let (hlc, changes, retired) = changes.await?;
        let change = ObjectChange::created(locator, &meta).replacing(retired.as_ref());
        let Some(commit) = self.commit_in_mode(lock, mode, change, current.as_deref(), changes).await? else {
            return Ok(None);
        };
        lock.release_during(commit.wait()).await?;
        self.emit_deleted(locator, meta.version, hlc, true);
        Ok(Some(Deleted { existed, version: meta.version, is_delete_marker: true }))
    }

    /// Removes one version of a key permanently. If it was the newest, the next older one becomes
    /// current. Returns `None`, and removes nothing, if the key was written after the caller read
    /// `current`.
    pub(crate) async fn remove_version(
        &self,
        lock: &KeyLock,
        locator: &ObjectLocator,
        current: Option<&SequencedRow>,
        wanted: VersionSelector,
        condition: WriteCondition,
        bypass: bool,
    ) -> Result<Option<Deleted>, EngineError> {
        let old = current.filter(|row| row.meta.version.is_none());
        let (id, meta, key) = match (wanted, old) {
            (VersionSelector::Null, Some(old)) => {
                (old.id(), Some(old.meta.clone()), keys::object(locator.bucket, &locator.key))
            }
            (VersionSelector::Id(id), _) => {
                (id, self.version_meta(locator, id).await?, keys::version(locator.bucket, &locator.key, id))
            }
            _ => match self.null_version(locator).await? {
                Some(id) => (
                    id,
                    self.version_meta(locator, id).await?,
                    keys::version(locator.bucket, &locator.key, id),
                ),
                None => (VersionId(0), None, Box::default()),
            },
        };
        // Clients address a null version only as `null`, so its internal id must not match.
        let by_number = matches!(wanted, VersionSelector::Id(_));
        let is_null = |meta: &ObjectMeta| meta.version.is_none_or(|version| version.is_null);
        let Some(meta) = meta.filter(|meta| !(by_number && is_null(meta))) else {
            condition.evaluate(None)?;
            return Ok(Some(Deleted { existed: false, version: None, is_delete_marker: false }));
        };
        condition.check_delete((!meta.is_delete_marker).then_some(&meta), meta.is_delete_marker)?;
        self.check_lock(&meta, bypass)?;
        let mut changes = vec![Change::Delete { key }];
        let was_current = match current {
            Some(row) => row.id() == id,
            None => meta.is_delete_marker && self.version_below(locator, None).await? == Some(id),
        };
        if was_current {
            self.promote(locator, id, current.is_some() && old.is_none(), &mut changes).await?;
        }
        let hlc = self.0.store.next_hlc();
        let version = meta.version.unwrap_or(Version { id, is_null: true });
        let removal = ObjectChange::new(locator, &meta, ChangeKind::Removed(Some(version)));
        let Some(commit) = self.commit_on(lock, removal, current, changes).await? else { return Ok(None) };
        lock.release_during(commit.wait()).await?;
        self.emit_deleted(locator, Some(version), hlc, false);
        Ok(Some(Deleted { existed: true, version: Some(version), is_delete_marker: meta.is_delete_marker }))
    }

    /// Adds the changes that make the newest remaining version the current one, in place of `gone`.
    pub(crate) async fn promote(
        &self,
        locator: &ObjectLocator,
        gone: VersionId,
        has_row: bool,
        changes: &mut Vec<Change>,
    ) -> Result<(), EngineError> {
        let current_key = keys::object(locator.bucket, &locator.key);
        // An object from before versioning has no place among the version rows.
        let is_plain = changes.iter().any(|change| *change.key() == *current_key);
        let next = match self.version_below(locator, (!is_plain).then_some(gone)).await? {
            Some(id) => self.version_meta(locator, id).await?,
            None => None,
        };
        match next.filter(|meta| !meta.is_delete_marker) {
            Some(meta) => {
                // This put replaces the deletion of such an object, which has the same row key.
                changes.retain(|change| *change.key() != *current_key);
                changes.push(Change::Put {
                    key: current_key,
                    meta: codec::encode(&meta),
                    body: NewBody::None,
                });
            }
            None if has_row => changes.push(Change::Delete { key: current_key }),
            None => {}
        }
        Ok(())
    }

    pub(crate) fn emit_deleted(
        &self,
        locator: &ObjectLocator,
        version: Option<Version>,
        hlc: Hlc,
        is_delete_marker: bool,
    ) {
        self.emit(EventKind::ObjectDeleted, || StorageEvent::ObjectDeleted {
            bucket: locator.bucket,
            key: locator.key.as_ref().into(),
            version_id: version.filter(|version| !version.is_null).map(|version| version.id.0),
            hlc,
            is_delete_marker,
        });
    }
}
