//! Rewrites one row for background work, without changing what clients read from it.
//!
//! Invariant: the edit sees the newest sequenced state of the row, and there is no await between it
//! and the commit. The current row of a key changes together with the version row that it repeats.

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, DataId, PgId};
use stria_env::Env;
use stria_store::{Change, NewBody};

use crate::{
    calls::ObjectLocator,
    codec,
    engine::Engine,
    error::EngineError,
    key_lock::{KeyLock, Requester},
    keys::{self, UploadId},
    object::ObjectMeta,
    outbox::{ChangeKind, JobBatch, ObjectChange},
};

/// An object, version, history, upload or part row.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RowLocator {
    /// The PG of the row.
    pub pg: PgId,
    /// Its bucket.
    pub bucket: BucketId,
    /// Its key.
    pub row: Box<[u8]>,
}

impl RowLocator {
    /// The row that carries the body of the version which `meta` describes.
    #[must_use]
    pub fn of_version(locator: &ObjectLocator, meta: &ObjectMeta) -> Self {
        let ObjectLocator { bucket, key, .. } = locator;
        let row = match (meta.version.map(|version| version.id), meta.lifetime().removal) {
            (id, Some(removal)) => keys::history(*bucket, key, id, removal.died, removal.hlc),
            (Some(id), None) => keys::version(*bucket, key, id),
            (None, None) => keys::object(*bucket, key),
        };
        Self { pg: locator.pg, bucket: locator.bucket, row }
    }

    /// The row of a part of the object at `locator`.
    #[must_use]
    pub fn of_part(locator: &ObjectLocator, id: UploadId, number: u16) -> Self {
        Self { pg: locator.pg, bucket: locator.bucket, row: keys::part(locator.bucket, id, number) }
    }

    /// The object of an object or version row; `None` for other rows.
    #[must_use]
    pub fn object(&self) -> Option<ObjectLocator> {
        let (bucket, key) = keys::object_of(&self.row).filter(|_| keys::is_object(&self.row))?;
        Some(ObjectLocator { pg: self.pg, bucket, key: key.into_owned().into() })
    }
}

/// The parts of a rewrite other than the new metadata.
#[derive(Default)]
pub(crate) struct RowEdit {
    /// The new body; `None` keeps the present one.
    pub(crate) body: Option<NewBody>,
    /// The effect on the object, if it causes an event.
    pub(crate) effect: Option<ChangeKind>,
    pub(crate) jobs: JobBatch,
}

impl<E: Env> Engine<E> {
    /// Lets `edit` change the metadata of a row, given the id of its local body, and commits that.
    /// Fails with `ConcurrentUpdate` if the row does not exist or only repeats a version row.
    pub(crate) async fn rewrite_row(
        &self,
        at: &RowLocator,
        edit: impl FnOnce(&mut ObjectMeta, Option<DataId>) -> Result<RowEdit, EngineError>,
    ) -> Result<(), EngineError> {
        let _in_flight = self.begin_write_in_place(at.bucket)?;
        let current_key = at.object().map_or_else(|| at.row.clone(), |it| keys::object(it.bucket, &it.key));
        let locked_key = current_key.clone();
        let rewrite = async |lock: &KeyLock| self.rewrite_locked(lock, at, current_key, edit).await;
        self.change_row(at.pg, locked_key, Requester::Background, rewrite).await
    }

    async fn rewrite_locked(
        &self,
        lock: &KeyLock,
        at: &RowLocator,
        current_key: Box<[u8]>,
        edit: impl FnOnce(&mut ObjectMeta, Option<DataId>) -> Result<RowEdit, EngineError>,
    ) -> Result<(), EngineError> {
        let pg = at.pg;
        let object = at.object();
        let _held = self.0.store.resolve(pg, &[&at.row, &current_key]).await?;
        let (row, current, body) = loop {
            let current =
                if current_key == at.row { None } else { self.sequenced_row(pg, &current_key).await? };
            let row = self.sequenced_row(pg, &at.row).await?.ok_or(EngineError::ConcurrentUpdate)?;
            let body = self.body_for_rewrite(&row).await?;
            lock.check_no_rollback(&self.0.store)?;
            if self.is_newest(pg, &at.row, Some(&row))
                && current.as_ref().is_none_or(|it| self.is_newest(pg, &current_key, Some(it)))
            {
                break (row, current, body);
            }
        };
        if object.is_some() && current_key == at.row && row.meta.version.is_some() {
            return Err(EngineError::ConcurrentUpdate);
        }
        let mut meta = row.meta.clone();
        let edit = edit(&mut meta, row.body.id())?;
        let drops_body = matches!(edit.body, Some(NewBody::None));
        assert!(!drops_body || meta.pointer().is_some(), "a body that is in no tier is dropped");
        let encoded = codec::encode(&meta);
        let mut changes =
            vec![Change::Put { key: at.row.clone(), meta: encoded.clone(), body: edit.body.unwrap_or(body) }];
        if current.is_some_and(|current| current.meta.version == meta.version) {
            changes.push(Change::Put { key: current_key, meta: encoded, body: NewBody::None });
        }
        let described =
            object.as_ref().zip(edit.effect).map(|(object, kind)| ObjectChange::new(object, &meta, kind));
        let commit = self.commit_changes_with(pg, changes, described.as_slice(), edit.jobs)?;
        drop(row);
        Ok(lock.release_during(commit.wait()).await?)
    }
}
