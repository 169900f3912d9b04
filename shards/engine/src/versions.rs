//! Writes of keys that have versions.
//!
//! A version's row carries its body; the row of the current version repeats its metadata, so that
//! reads and listings of current objects never look at versions. A key whose newest version is a
//! delete marker has no current row.
//!
//! Invariant: the current row and the version rows of a key change in one record. Changes of one
//! key run one after the other ([`Engine::lock_key`]), each on durable rows only. Runs on the owner
//! shard.

use std::{
    collections::BTreeSet,
    ops::{Bound, ControlFlow},
};

use stria_base::{Hlc, PgId, hash::hash64};
use stria_env::Env;
use stria_store::{BodyRef, Change, MoveGuard, NewBody, RowView};

use crate::{
    bucket_replication::ReplicationMeta,
    calls::{DeleteVersion, Deleted, ObjectLocator, PutVersion, Written},
    codec,
    engine::Engine,
    error::EngineError,
    events::{EventKind, StorageEvent},
    keys,
    lock::Lock,
    object::{EXPIRATION_MARKER_MD5, ObjectMeta, Version, VersionId, VersionSelector, Versioning},
    outbox::{ChangeCommit, ChangeKind, ObjectChange},
    precondition::WriteCondition,
    quota::ReservationGuard,
    reads::decode_row,
};

/// Row keys of the keys whose versions are being changed.
pub(crate) type LockedKeys = BTreeSet<Box<[u8]>>;

/// A durable row to which no change is pending.
pub(crate) struct StableRow {
    pub(crate) seq: u64,
    pub(crate) hlc: Hlc,
    pub(crate) meta: ObjectMeta,
    pub(crate) body: BodyRef,
    /// The body for the new version row, when a row from before versioning is to become one.
    moved: NewBody,
    /// Keeps the body's extents in place until the changes that reference them again are sequenced.
    pub(crate) move_guard: Option<MoveGuard>,
}

impl StableRow {
    /// Id of the version that the row is; for a row from before versioning, the id that orders it
    /// among versions.
    pub(crate) fn id(&self) -> VersionId {
        self.meta.version.map_or(VersionId::of_plain(self.meta.modified_ms, self.hlc), |version| version.id)
    }
}

/// The exclusive right to change a key's versions, until this value is dropped.
pub(crate) struct KeyLock<'a, E: Env> {
    engine: &'a Engine<E>,
    row_key: Box<[u8]>,
}

impl<E: Env> Drop for KeyLock<'_, E> {
    fn drop(&mut self) {
        self.engine.0.locked_keys.borrow_mut().remove(&self.row_key);
        self.engine.0.key_unlocked.notify_all();
    }
}

impl<E: Env> Engine<E> {
    /// Locks a key's versions for one change; waits while another change has them locked.
    pub(crate) async fn lock_key(&self, row_key: &[u8]) -> KeyLock<'_, E> {
        loop {
            let unlocked = self.0.key_unlocked.notified();
            if self.0.locked_keys.borrow_mut().insert(row_key.into()) {
                return KeyLock { engine: self, row_key: row_key.into() };
            }
            unlocked.await;
        }
    }

    /// Waits until no task has the key locked. The key stays unlocked until the calling task's next
    /// await.
    pub(crate) async fn unlocked(&self, row_key: &[u8]) {
        loop {
            let unlocked = self.0.key_unlocked.notified();
            if !self.0.locked_keys.borrow().contains(row_key) {
                return;
            }
            unlocked.await;
        }
    }

    /// The row with this row key, once no change to it is pending; `None` when there is none.
    pub(crate) async fn stable_row(
        &self,
        pg: PgId,
        row_key: &[u8],
    ) -> Result<Option<StableRow>, EngineError> {
        let _held = self.0.store.resolve(pg, &[row_key]).await?;
        loop {
            let (row, pending) = self.0.store.newest(pg, row_key, |row, pending| {
                let stable_row = row.map(|row| {
                    let meta = decode_row(row)?;
                    let body = row.body();
                    let move_guard = match &body {
                        BodyRef::Extents(body) => Some(self.0.store.prevent_move(body.id)),
                        _ => None,
                    };
                    Ok(StableRow { seq: row.seq, hlc: row.hlc, meta, body, moved: NewBody::None, move_guard })
                });
                (stable_row, pending)
            });
            match pending {
                Some(ticket) => ticket.wait().await?,
                None => return row.transpose(),
            }
        }
    }

    /// The current row of a key whose newest version is about to change.
    pub(crate) async fn current_of(
        &self,
        locator: &ObjectLocator,
        mode: Versioning,
    ) -> Result<Option<StableRow>, EngineError> {
        let row_key = keys::object(locator.bucket, &locator.key);
        let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
        loop {
            let Some(mut row) = self.stable_row(locator.pg, &row_key).await? else { return Ok(None) };
            if row.meta.version.is_some() || mode != Versioning::Enabled {
                return Ok(Some(row));
            }
            row.moved = self.body_for_rewrite(&row.body).await?;
            // A write that was admitted before versioning was enabled may have intervened.
            if self.is_newest(locator.pg, &row_key, row.seq) {
                return Ok(Some(row));
            }
        }
    }

    /// Whether the row with this sequence number is durable and no change to it is pending.
    pub(crate) fn is_newest(&self, pg: PgId, row_key: &[u8], seq: u64) -> bool {
        self.0
            .store
            .newest(pg, row_key, |row, pending| pending.is_none() && row.is_some_and(|row| row.seq == seq))
    }

    /// The body for a change that writes its row again: extents stay where they are, an inline body
    /// is written again, because the old frame may be compacted away.
    pub(crate) async fn body_for_rewrite(&self, body: &BodyRef) -> Result<NewBody, EngineError> {
        Ok(match body {
            BodyRef::None => NewBody::None,
            BodyRef::Extents(extents) => NewBody::Extents(Box::new((**extents).clone())),
            BodyRef::Coded(body) => NewBody::Coded { body: Box::new((**body).clone()), sealed: None },
            BodyRef::Inline(inline) => {
                NewBody::Inline { id: inline.id, bytes: self.inline_body(inline).await? }
            }
        })
    }

    /// Calls `each` with the visible versions of a key, newest first, until `each` returns `Break`.
    /// Before a write, lock the key: then no version is pending.
    pub(crate) async fn versions(
        &self,
        locator: &ObjectLocator,
        mut each: impl FnMut(VersionId, codec::RowHead) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let from = keys::versions_from(locator.bucket, &locator.key, None);
        let prefix = from.clone();
        let scan = self.0.store.scan_rows(locator.pg, Bound::Included(&from), |row_key, row| {
            if !row_key.starts_with(&prefix) {
                return ControlFlow::Break(());
            }
            match (keys::version_of(locator.bucket, row_key), codec::decode_head(row.meta)) {
                (Some((_, id)), Some(head)) => each(id, head),
                _ => ControlFlow::Continue(()),
            }
        });
        Ok(scan.await?)
    }

    /// The newest version of a key, leaving out `except`; `None` when there is none.
    pub(crate) async fn newest_version(
        &self,
        locator: &ObjectLocator,
        except: Option<VersionId>,
    ) -> Result<Option<(VersionId, codec::RowHead)>, EngineError> {
        let mut found = None;
        let look = |id, head| {
            if Some(id) == except {
                return ControlFlow::Continue(());
            }
            found = Some((id, head));
            ControlFlow::Break(())
        };
        self.versions(locator, look).await?;
        Ok(found)
    }

    /// Id of the key's version that clients call `null`; `None` when there is none.
    pub(crate) async fn null_version(
        &self,
        locator: &ObjectLocator,
    ) -> Result<Option<VersionId>, EngineError> {
        self.null_version_above(locator, None).await
    }

    /// Like [`Engine::null_version`], among the versions that are newer than `floor`.
    pub(crate) async fn null_version_above(
        &self,
        locator: &ObjectLocator,
        floor: Option<VersionId>,
    ) -> Result<Option<VersionId>, EngineError> {
        let mut found = None;
        let look = |id: VersionId, head: codec::RowHead| {
            if Some(id) <= floor {
                return ControlFlow::Break(());
            }
            if head.is_null {
                found = Some(id);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        };
        self.versions(locator, look).await?;
        Ok(found)
    }

    pub(crate) async fn version_meta(
        &self,
        locator: &ObjectLocator,
        id: VersionId,
    ) -> Result<Option<ObjectMeta>, EngineError> {
        let row_key = keys::version(locator.bucket, &locator.key, id);
        let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
        self.0.store.row(locator.pg, &row_key, |row| row.map(decode_row).transpose())
    }

    /// Makes a timestamp, and a version id above every version that the key has. In a replicated
    /// bucket, `meta` also records the newest version that the writer has seen.
    async fn next_version(
        &self,
        locator: &ObjectLocator,
        meta: &mut ObjectMeta,
        current: Option<&StableRow>,
    ) -> Result<(Hlc, VersionId), EngineError> {
        let hlc = self.0.store.next_hlc();
        let drawn = u128::from(hlc.0) << 64 | u128::from(hash64(hlc.0, &locator.key));
        let newest =
            self.newest_version(locator, None).await?.map(|(id, _)| id).max(current.map(StableRow::id));
        if self.0.outbox.is_replicated(locator.bucket) {
            let id = Box::pin(self.replication().next_replicated_id(locator, newest)).await?;
            meta.replication = Some(Box::new(ReplicationMeta { parent: newest, ..Default::default() }));
            // The id of an expiration's delete marker is older than the expiration.
            return Ok((if self.is_lifecycle() { hlc } else { id.hlc() }, id));
        }
        let least = newest.map_or(0, |id| id.0 + 1);
        Ok((hlc, VersionId(drawn.max(least))))
    }

    /// Prepares the existing rows for a new latest version. An object from before versioning
    /// becomes a version row. If the new version is `null`, the old null version is removed
    /// instead, and its metadata is returned.
    pub(crate) async fn demote_previous_versions(
        &self,
        locator: &ObjectLocator,
        current: Option<&mut StableRow>,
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
        mut current: Option<&mut StableRow>,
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
        let row_key = keys::object(locator.bucket, &locator.key);
        let _lock = self.lock_key(&row_key).await;
        let _layout_held = self.hold_layout_of(locator.pg, &body).await?;
        let cached = match &body {
            NewBody::Inline { id, bytes } => Some((*id, bytes.clone())),
            _ => None,
        };
        let (hlc, retired) = loop {
            let mode = self.versioning(locator.bucket, mode);
            let mut current = self.current_of(locator, mode).await?;
            condition.evaluate(current.as_ref().map(|row| &row.meta))?;
            reservation.claim(current.is_none())?;
            let changes = self.version_changes(locator, &mut meta, body.clone(), current.as_mut(), mode);
            let (hlc, changes, retired) = changes.await?;
            let change = ObjectChange::created(locator, &meta);
            if let Some(commit) = self.commit_in_mode(mode, change, current.as_ref(), changes).await? {
                commit.wait().await?;
                break (hlc, retired);
            }
        };
        self.retire_replaced(locator, retired.as_ref());
        if let Some((id, bytes)) = cached {
            self.cache().borrow_mut().put(id, bytes);
        }
        self.emit_created(locator, &meta, hlc);
        Ok(Written { hlc, modified_ms: meta.modified_ms, version: meta.version })
    }

    pub(crate) async fn delete_version(&self, call: DeleteVersion) -> Result<Deleted, EngineError> {
        let DeleteVersion { locator, condition, version, mode, bypass, owner } = call;
        let _in_flight = self.begin_write(&locator)?;
        let row_key = keys::object(locator.bucket, &locator.key);
        let _lock = self.lock_key(&row_key).await;
        match version {
            VersionSelector::Current => loop {
                let mode = self.versioning(locator.bucket, mode);
                let mut current = self.current_of(&locator, mode).await?;
                let is_marker = current.is_none()
                    && condition != WriteCondition::Always
                    && matches!(self.no_current_error(&locator).await?, EngineError::IsDeleteMarker { .. });
                condition.check_delete(current.as_ref().map(|row| &row.meta), is_marker)?;
                if let Some(deleted) = self.put_marker(&locator, &owner, current.as_mut(), mode).await? {
                    return Ok(deleted);
                }
            },
            VersionSelector::Null | VersionSelector::Id(_) => loop {
                let current = self.stable_row(locator.pg, &row_key).await?;
                let removed = self.remove_version(&locator, current.as_ref(), version, condition, bypass);
                if let Some(deleted) = removed.await? {
                    return Ok(deleted);
                }
            },
        }
    }

    /// Commits changes computed from a key's current row. Returns `None` if that row is outdated,
    /// because a write admitted before versioning was enabled has intervened.
    pub(crate) async fn commit_on(
        &self,
        change: ObjectChange<'_>,
        current: Option<&StableRow>,
        changes: Vec<Change>,
    ) -> Result<Option<ChangeCommit<'_>>, EngineError> {
        // No mode keeps more data than `Enabled`, so it is never outdated.
        self.commit_in_mode(Versioning::Enabled, change, current, changes).await
    }

    /// Like [`Engine::commit_on`], for changes that depend on the versioning `mode`. Also returns
    /// `None` if the bucket now keeps more data; the caller then repeats [`Engine::versioning`].
    pub(crate) async fn commit_in_mode(
        &self,
        mode: Versioning,
        change: ObjectChange<'_>,
        current: Option<&StableRow>,
        changes: Vec<Change>,
    ) -> Result<Option<ChangeCommit<'_>>, EngineError> {
        let locator = change.locator;
        let row_key = keys::object(locator.bucket, &locator.key);
        let mut keys: Vec<&[u8]> = changes.iter().map(Change::key).collect();
        keys.push(&row_key);
        let _held = self.0.store.resolve(locator.pg, &keys).await?;
        if self.versioning(locator.bucket, mode) != mode {
            return Ok(None);
        }
        if mode == Versioning::Off {
            self.assert_unversioned(locator.bucket);
        }
        let seq = current.map(|row| row.seq);
        let is_newest = |row: Option<RowView<'_>>, pending: bool| !pending && row.map(|row| row.seq) == seq;
        if !self.0.store.newest(locator.pg, &row_key, |row, pending| is_newest(row, pending.is_some())) {
            return Ok(None);
        }
        Ok(Some(self.commit_change(changes, &[change])?))
    }

    /// Covers the key with a delete marker that belongs to `owner`. Returns `None` if `current` or
    /// `mode` is outdated.
    pub(crate) async fn put_marker(
        &self,
        locator: &ObjectLocator,
        owner: &[u8],
        current: Option<&mut StableRow>,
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
        let change = ObjectChange::created(locator, &meta);
        let Some(commit) = self.commit_in_mode(mode, change, current.as_deref(), changes).await? else {
            return Ok(None);
        };
        commit.wait().await?;
        self.retire_replaced(locator, retired.as_ref());
        self.emit_deleted(locator, meta.version, hlc, true);
        Ok(Some(Deleted { existed, version: meta.version, is_delete_marker: true }))
    }

    /// Removes one version of a key permanently. If it was the newest, the next older one becomes
    /// current. Returns `None`, and removes nothing, if the key was written after the caller read
    /// `current`.
    pub(crate) async fn remove_version(
        &self,
        locator: &ObjectLocator,
        current: Option<&StableRow>,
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
        condition.check_delete(Some(&meta).filter(|_| !meta.is_delete_marker), meta.is_delete_marker)?;
        self.check_lock(&meta, bypass)?;
        let mut changes = vec![Change::Delete { key }];
        let was_current = match current {
            Some(row) => row.id() == id,
            None => self.newest_version(locator, None).await?.is_some_and(|(newest, _)| newest == id),
        };
        if was_current {
            self.promote(locator, id, current.is_some() && old.is_none(), &mut changes).await?;
        }
        let hlc = self.0.store.next_hlc();
        let version = meta.version.unwrap_or(Version { id, is_null: true });
        let removal = ObjectChange::new(locator, &meta, ChangeKind::Removed(Some(version)));
        let Some(commit) = self.commit_on(removal, current, changes).await? else { return Ok(None) };
        commit.wait().await?;
        self.retire_replaced(locator, Some(&meta));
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
        let next = self.newest_version(locator, Some(gone)).await?;
        let next = next.filter(|(_, head)| !head.is_delete_marker);
        match next {
            Some((id, _)) => {
                if let Some(meta) = self.version_meta(locator, id).await? {
                    // A removed row from before versioning has the same row key: this put replaces
                    // its deletion.
                    changes.retain(|change| !matches!(change, Change::Delete { key } if *key == current_key));
                    let meta = codec::encode(&meta);
                    changes.push(Change::Put { key: current_key, meta, body: NewBody::None });
                }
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
