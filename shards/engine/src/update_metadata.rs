//! Changes to an object's tags, lock, storage class and access control list: the row is written
//! again, the body stays where it is.
//!
//! Invariant: the row written again is the newest sequenced one, so no write in between is undone;
//! for a key with versions, the current row and its version row change together. Runs on the owner
//! shard.

use stria_base::Hlc;
use stria_env::Env;
use stria_store::{Change, NewBody};

use crate::{
    calls::{MetadataChange, ObjectLocator, UpdateMetadata},
    codec,
    engine::Engine,
    error::EngineError,
    events::{EventKind, StorageEvent},
    key_lock::{KeyLock, Requester},
    keys,
    object::{ObjectMeta, Version, VersionSelector},
    outbox::{ChangeKind, ObjectChange},
    sequenced::SequencedRow,
};

impl MetadataChange {
    fn kind(&self) -> ChangeKind {
        match self {
            Self::Tags { .. } => ChangeKind::Tags,
            Self::Acl { authorized_acl, acl } => ChangeKind::Acl { is_different: authorized_acl != acl },
            Self::Retention { .. } => ChangeKind::Retention,
            Self::Hold { .. } => ChangeKind::Hold,
            Self::Class { .. } => ChangeKind::Transitioned,
        }
    }

    fn apply(&self, meta: &mut ObjectMeta, now_ms: u64) -> Result<(), EngineError> {
        match self {
            Self::Tags { tags, .. } => meta.tags.clone_from(tags),
            Self::Acl { acl, .. } => meta.acl.clone_from(acl),
            Self::Hold { on, .. } => meta.lock.hold = Some(*on),
            Self::Class { class, .. } => meta.storage_class = *class,
            Self::Retention { retention, bypass, .. } => {
                if !meta.lock.allows_retention(*retention, now_ms, *bypass) {
                    return Err(EngineError::Locked);
                }
                meta.lock.retention = *retention;
            }
        }
        Ok(())
    }

    /// Whether the row's ACL or version has changed since the request was authorized.
    fn is_stale(&self, row: &SequencedRow) -> bool {
        match self {
            Self::Tags { authorized_acl, .. }
            | Self::Acl { authorized_acl, .. }
            | Self::Retention { authorized_acl, .. }
            | Self::Hold { authorized_acl, .. } => row.meta.acl != *authorized_acl,
            Self::Class { of, class } => row.id() != *of || row.meta.storage_class == *class,
        }
    }
}

impl<E: Env> Engine<E> {
    pub(crate) async fn update_metadata(&self, call: UpdateMetadata) -> Result<Option<Version>, EngineError> {
        let locator = call.locator.clone();
        let _in_flight = self.begin_write(&locator)?;
        let requester = match call.change {
            MetadataChange::Class { .. } => Requester::Background,
            _ => Requester::Client,
        };
        self.change_key(&locator, requester, async |lock: &KeyLock| self.update_locked(lock, call).await)
            .await
    }

    async fn update_locked(
        &self,
        lock: &KeyLock,
        call: UpdateMetadata,
    ) -> Result<Option<Version>, EngineError> {
        let UpdateMetadata { locator, version: asked, change } = call;
        let current_key = keys::object(locator.bucket, &locator.key);
        loop {
            let current = self.sequenced_row(locator.pg, &current_key).await?;
            let current_version = current.as_ref().and_then(|row| row.meta.version);
            let wanted = match asked {
                VersionSelector::Current if current.is_none() => {
                    self.current_marker(&locator).await?.ok_or(EngineError::NoSuchKey)?.version
                }
                VersionSelector::Current => current_version,
                VersionSelector::Null if current.is_some() && current_version.is_none() => None,
                VersionSelector::Null => {
                    let id = self.null_version(&locator).await?.ok_or(EngineError::NoSuchVersion)?;
                    Some(Version { id, is_null: true })
                }
                VersionSelector::Id(id) => Some(Version { id, is_null: false }),
            };
            let (row_key, row) = match wanted {
                None => (current_key.clone(), current),
                Some(version) => {
                    let row_key = keys::version(locator.bucket, &locator.key, version.id);
                    let row = self.sequenced_row(locator.pg, &row_key).await?;
                    (row_key, row)
                }
            };
            let row = row.ok_or(EngineError::NoSuchVersion)?;
            let is_stale = change.is_stale(&row);
            let mut meta = row.meta.clone();
            if let (true, Some(version)) = (meta.is_delete_marker, meta.version) {
                let (modified_ms, named) = (meta.modified_ms, asked != VersionSelector::Current);
                return Err(EngineError::IsDeleteMarker { version, modified_ms, named });
            }
            // The replica would arrive in the colder class, which its destination may not have.
            let is_transition = matches!(change, MetadataChange::Class { .. });
            if is_stale || is_transition && self.replication().awaits_replication(&locator, &meta).await? {
                return Err(EngineError::ConcurrentUpdate);
            }
            let body = self.body_for_rewrite(&row).await?;
            let _held = self.0.store.resolve(locator.pg, &[&row_key, &current_key]).await?;
            lock.check_no_rollback(&self.0.store)?;
            if !self.is_newest(locator.pg, &row_key, Some(&row)) {
                continue;
            }
            change.apply(&mut meta, self.0.store.wall_ms())?;
            let encoded = codec::encode(&meta);
            let mut changes = vec![Change::Put { key: row_key, meta: encoded.clone(), body }];
            if wanted.is_some() && current_version == wanted {
                changes.push(Change::Put { key: current_key.clone(), meta: encoded, body: NewBody::None });
            }
            let hlc = self.0.store.next_hlc();
            let commit = self.commit_change(changes, &[ObjectChange::new(&locator, &meta, change.kind())])?;
            lock.release_during(commit.wait()).await?;
            self.emit_metadata_change(&locator, &change, wanted, hlc);
            return Ok(meta.version);
        }
    }

    fn emit_metadata_change(
        &self,
        locator: &ObjectLocator,
        change: &MetadataChange,
        version: Option<Version>,
        hlc: Hlc,
    ) {
        let version_id = version.filter(|version| !version.is_null).map(|version| version.id.0);
        let (bucket, key) = (locator.bucket, || locator.key.as_ref().into());
        match change {
            MetadataChange::Tags { tags, .. } => self.emit(EventKind::ObjectTagged, || {
                let is_removal = tags.is_empty();
                StorageEvent::ObjectTagged { bucket, key: key(), version_id, hlc, is_removal }
            }),
            // No event for locks (S3 has none), for a class changed by a lifecycle rule, or for a
            // list put again unchanged.
            MetadataChange::Retention { .. } | MetadataChange::Hold { .. } | MetadataChange::Class { .. } => {
            }
            MetadataChange::Acl { authorized_acl, acl } if authorized_acl == acl => {}
            MetadataChange::Acl { .. } => self.emit(EventKind::ObjectAclPut, || StorageEvent::ObjectAclPut {
                bucket,
                key: key(),
                version_id,
                hlc,
            }),
        }
    }
}
