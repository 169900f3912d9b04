//! Writes an object whose metadata is given, as replication and restores do.

use std::rc::Rc;

use stria_bucket::DefaultEncryption;
use stria_engine::{
    EngineError,
    bucket_replication::{PutReplica, ReplicaUpload},
    calls::{
        AbortUpload, CompleteUpload, CreateUpload, FindUpload, List, ListParts, ObjectLocator, PartEntry,
        PickedPart, PutObject, PutPart, UploadLocator,
    },
    list::{ListKind, ListQuery},
    object::{ObjectMeta, Versioning},
    precondition::WriteCondition,
};
use stria_env::Env;
use stria_gateway::{
    conn::failure::Failure,
    context::CoreState,
    handlers::quota_reservation::{NewRow, QuotaReservation},
};
use stria_identity::keyring::BodyEncryption;
use stria_meta::Bucket;
use stria_s3::S3Error;
use stria_sse::{Kek, Method};
use stria_store::NewBody;

use super::bodies::{BodyFeed, current_kek, write_body};

/// The most uploads of a key among which interrupted attempts are looked for.
const ATTEMPTS_MAX: usize = 100;

/// The identity under which an object is committed.
#[derive(Clone, Copy)]
pub(super) enum CommitMode {
    /// The version id and the time in its metadata.
    Replica,
    /// A new version id and the present time, if the condition holds. In a bucket without
    /// versions, an import keeps its time.
    NewObject(WriteCondition),
}

/// Writes one object. The inner result of its methods is that of the commit.
pub(super) struct ObjectWriter<'a> {
    state: &'a Rc<CoreState>,
    locator: &'a ObjectLocator,
    mode: CommitMode,
    /// The key under which the bodies are encrypted on the way, if they are.
    encryption: Option<(Method, Kek)>,
}

impl<'a> ObjectWriter<'a> {
    /// With `encryption`, the feeds have plaintext. Otherwise they have the bodies as stored.
    pub(super) async fn new(
        state: &'a Rc<CoreState>,
        (bucket, locator): (&Bucket, &'a ObjectLocator),
        mode: CommitMode,
        encryption: Option<&DefaultEncryption>,
    ) -> Result<Self, S3Error> {
        Ok(Self { state, locator, mode, encryption: current_kek(state, bucket, encryption).await? })
    }

    pub(super) fn method(&self) -> Option<&Method> {
        self.encryption.as_ref().map(|(method, _)| method)
    }

    /// Writes an object without parts.
    pub(super) async fn write_whole(
        &self,
        mut meta: ObjectMeta,
        feed: &mut impl BodyFeed,
    ) -> Result<Result<(), EngineError>, Failure> {
        let row = if meta.is_delete_marker { NewRow::DeleteMarker } else { NewRow::Object };
        let (body, room) =
            write_body(self.state, (self.locator, row), &mut meta, self.encryption.as_ref(), feed).await?;
        feed.fill_in(&mut meta);
        Ok(self.commit(meta, (body, room), None).await)
    }

    /// Writes an object through an upload, which is aborted unless it becomes the object.
    /// `next_part` returns the number and the metadata of the part whose body is next in `feed`.
    pub(super) async fn write_parts<F: BodyFeed>(
        &self,
        meta: ObjectMeta,
        feed: &mut F,
        next_part: impl AsyncFnMut(&mut F) -> Result<Option<(u16, ObjectMeta)>, Failure>,
    ) -> Result<Result<(), EngineError>, Failure> {
        let mark = ObjectMeta::of_replica_upload(&meta);
        let upload = self.create_upload(&mark).await?;
        let stored = self.finish_upload(&upload, meta, feed, next_part).await;
        self.abort_uploads(&mark, (!matches!(stored, Ok(Ok(())))).then_some(upload)).await;
        stored
    }

    /// Begins an upload whose row is `mark`.
    pub(super) async fn create_upload(&self, mark: &ObjectMeta) -> Result<UploadLocator, Failure> {
        let locator = self.locator.clone();
        let _room = QuotaReservation::get(self.state, &locator, NewRow::Upload, 0).await?;
        let create =
            CreateUpload { locator: locator.clone(), random: self.state.env.random(), meta: mark.clone() };
        let id = self.state.gateway.call(locator.pg, create).await?;
        Ok(UploadLocator { locator, id })
    }

    /// Adds the remaining parts to `upload`, and makes it the object. It stays after a failure.
    pub(super) async fn finish_upload<F: BodyFeed>(
        &self,
        upload: &UploadLocator,
        mut meta: ObjectMeta,
        feed: &mut F,
        mut next_part: impl AsyncFnMut(&mut F) -> Result<Option<(u16, ObjectMeta)>, Failure>,
    ) -> Result<Result<(), EngineError>, Failure> {
        let (gateway, locator) = (&self.state.gateway, self.locator);
        if let Some((method, kek)) = &self.encryption {
            meta.seal = BodyEncryption::new(method.clone(), kek).seal.encode();
        }
        while let Some((number, mut part)) = next_part(feed).await? {
            let row = NewRow::Part { size: part.size };
            let (body, room) =
                write_body(self.state, (locator, row), &mut part, self.encryption.as_ref(), feed).await?;
            feed.fill_in(&mut part);
            let reservation = room.as_ref().map(QuotaReservation::id).transpose()?;
            let put = PutPart { upload: upload.clone(), number, meta: part, body, reservation };
            gateway.call(locator.pg, put).await?;
            QuotaReservation::spent(room);
        }
        feed.fill_in(&mut meta);
        let parts = self.picked_parts(upload, &meta).await?;
        Ok(self.commit(meta, (NewBody::None, None), Some(ReplicaUpload { id: upload.id, parts })).await)
    }

    /// Aborts the upload that has `failed`. After a success, aborts those that crashes have left of
    /// the same object. Before that, they could be those of another sender, and two senders would
    /// keep aborting each other.
    pub(super) async fn abort_uploads(&self, mark: &ObjectMeta, failed: Option<UploadLocator>) {
        let uploads = match failed {
            Some(upload) => vec![upload],
            None => self.find_uploads(mark).await.unwrap_or_default(),
        };
        for upload in uploads {
            drop(self.state.gateway.call(self.locator.pg, AbortUpload { upload }).await);
        }
    }

    /// Returns the uploads of the key that were begun with `mark`, oldest first.
    pub(super) async fn find_uploads(&self, mark: &ObjectMeta) -> Result<Vec<UploadLocator>, EngineError> {
        let ObjectLocator { pg, bucket, key } = self.locator;
        let query = ListQuery { prefix: key[..].into(), ..ListQuery::new(ListKind::Uploads, ATTEMPTS_MAX) };
        let page = self.state.gateway.call(*pg, List { bucket: *bucket, pgs: vec![*pg], query }).await?;
        let of_key = page.entries().filter(|entry| *entry.key == key[..]).filter_map(|entry| entry.upload());
        let mut uploads = Vec::new();
        for (id, _) in of_key.filter(|(_, head)| head.etag == mark.etag) {
            let upload = UploadLocator { locator: self.locator.clone(), id };
            let meta = match self.state.gateway.call(*pg, FindUpload { upload: upload.clone() }).await {
                Err(EngineError::NoSuchUpload) => continue,
                found => found?,
            };
            if meta.is_replica_upload() && meta.import_source() == mark.import_source() {
                uploads.push(upload);
            }
        }
        Ok(uploads)
    }

    pub(super) async fn stored_parts(&self, upload: &UploadLocator) -> Result<Vec<PartEntry>, EngineError> {
        let list = ListParts { upload: upload.clone(), after: 0, parts_max: usize::MAX };
        Ok(self.state.gateway.call(self.locator.pg, list).await?.parts)
    }

    async fn picked_parts(
        &self,
        upload: &UploadLocator,
        meta: &ObjectMeta,
    ) -> Result<Vec<PickedPart>, EngineError> {
        let listed = self.stored_parts(upload).await?;
        // A client may abort the upload at any time.
        let is_intact = listed.len() == usize::from(meta.etag.part_count)
            && listed.iter().map(|part| part.meta.size).sum::<u64>() == meta.size;
        let picked = listed.iter().map(|it| PickedPart {
            number: it.number,
            meta_hash: it.meta_hash,
            bytes: it.meta.size,
        });
        is_intact.then(|| picked.collect()).ok_or(EngineError::ConcurrentUpdate)
    }

    async fn commit(
        &self,
        meta: ObjectMeta,
        (body, room): (NewBody, Option<QuotaReservation>),
        upload: Option<ReplicaUpload>,
    ) -> Result<(), EngineError> {
        let (gateway, locator, pg) = (&self.state.gateway, self.locator.clone(), self.locator.pg);
        let reservation = room.as_ref().map(QuotaReservation::id).transpose()?;
        match (self.mode, upload) {
            (CommitMode::Replica, upload) => {
                gateway.call(pg, PutReplica { locator, meta, body, upload, reservation }).await?;
            }
            (CommitMode::NewObject(condition), None) => {
                gateway.call(pg, PutObject { locator, meta, body, condition, reservation }).await?;
            }
            (CommitMode::NewObject(condition), Some(ReplicaUpload { id, parts })) => {
                // The engine applies the bucket's versioning by itself.
                let (upload, mode) = (UploadLocator { locator, id }, Versioning::Off);
                gateway.call(pg, CompleteUpload { upload, parts, meta, condition, mode }).await?;
            }
        }
        QuotaReservation::spent(room);
        Ok(())
    }
}
