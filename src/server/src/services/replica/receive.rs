//! Stores a version that has arrived from another bucket or site.

use std::rc::Rc;

use stria_bucket::DefaultEncryption;
use stria_engine::{
    EngineError,
    calls::{AbortUpload, CreateUpload, ListParts, ObjectLocator, PickedPart, PutPart, UploadLocator},
    object::ObjectMeta,
    replica::{MergeReplica, PutReplica, ReplicaUpload},
};
use stria_env::Env;
use stria_gateway::{
    conn::failure::Failure, context::CoreState, handlers::quota_reservation::QuotaReservation,
    identity::keyring::BodyEncryption,
};
use stria_meta::Bucket;
use stria_sse::{Kek, Method};
use stria_store::NewBody;

use super::message::{Origin, ReceivedVersion};
use crate::services::bodies::{BodyFeed, current_kek, default_retention, write_body};

/// Above this size, a receiver checks whether it has the version before it takes the bodies.
const UNCHECKED_BYTES_MAX: u64 = 1 << 20;

/// The key that receives a replica.
pub struct Receiver<'a> {
    /// The state of the core.
    pub state: &'a Rc<CoreState>,
    /// The destination bucket.
    pub bucket: &'a Bucket,
    /// The key in it.
    pub locator: ObjectLocator,
    /// The sender.
    pub origin: Origin,
}

impl Receiver<'_> {
    /// Merges a version's metadata. Returns false if the version has to be sent with its bodies.
    pub async fn merge(&self, meta: &ObjectMeta) -> Result<bool, EngineError> {
        let merge = MergeReplica { locator: self.locator.clone(), meta: meta.clone() };
        match self.state.router.call(self.locator.pg, merge).await {
            Err(EngineError::NoSuchVersion) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Stores a version with the bodies in `feed`, or merges it if it is here already.
    pub async fn store(&self, version: ReceivedVersion, feed: &mut impl BodyFeed) -> Result<(), Failure> {
        let (sent, ReceivedVersion { mut meta, parts }) = (version.meta.clone(), version);
        if meta.size > UNCHECKED_BYTES_MAX && self.merge(&sent).await? {
            return Ok(());
        }
        // A replica gets at least the protection that its bucket gives every new object.
        let has_defaults = self.origin != Origin::Site && !meta.is_delete_marker;
        let required =
            (self.origin == Origin::Import { is_encrypted: true }).then_some(&DefaultEncryption::Server);
        let default = self
            .bucket
            .settings
            .encryption
            .as_ref()
            .or(required)
            .filter(|_| has_defaults && meta.seal.is_empty());
        let encryption = current_kek(self.state, self.bucket, default).await?;
        // An import keeps the lock that it had, because a new retention could not be undone.
        if has_defaults && self.origin == Origin::Rule && meta.lock.retention.is_none() {
            meta.lock.retention = default_retention(self.state, self.bucket);
        }
        let put = if parts.is_empty() {
            let (body, room) =
                write_body(self.state, (&self.locator, false), &mut meta, encryption.as_ref(), feed).await?;
            feed.fill_in(&mut meta);
            self.put(meta, (body, room), None).await
        } else {
            self.store_parts((meta, parts), encryption.as_ref(), feed).await?
        };
        match put {
            Err(EngineError::VersionExists) if self.merge(&sent).await? => Ok(()),
            result => Ok(result?),
        }
    }

    async fn put(
        &self,
        meta: ObjectMeta,
        (body, room): (NewBody, Option<QuotaReservation>),
        upload: Option<ReplicaUpload>,
    ) -> Result<(), EngineError> {
        let (locator, reservation) = (self.locator.clone(), room.as_ref().map(QuotaReservation::id));
        self.state.router.call(locator.pg, PutReplica { locator, meta, body, upload, reservation }).await?;
        QuotaReservation::spent(room);
        Ok(())
    }

    /// Stores the parts through an upload, which is aborted unless it becomes the version. The
    /// inner result is that of the commit.
    async fn store_parts(
        &self,
        (mut meta, parts): (ObjectMeta, Vec<(u16, ObjectMeta)>),
        encryption: Option<&(Method, Kek)>,
        feed: &mut impl BodyFeed,
    ) -> Result<Result<(), EngineError>, Failure> {
        let (router, locator, pg) = (&self.state.router, &self.locator, self.locator.pg);
        encryption
            .iter()
            .for_each(|(method, kek)| meta.seal = BodyEncryption::new(method.clone(), kek).seal.encode());
        let create = CreateUpload {
            locator: locator.clone(),
            random: self.state.env.random(),
            meta: ObjectMeta::new(0, [0; 16]),
        };
        let upload = UploadLocator { locator: locator.clone(), id: router.call(pg, create).await? };
        let stored = async {
            let mut expected = Vec::new();
            for (number, mut part) in parts {
                let (body, room) =
                    write_body(self.state, (locator, true), &mut part, encryption, feed).await?;
                feed.fill_in(&mut part);
                expected.push((number, part.etag));
                let reservation = room.as_ref().map(QuotaReservation::id);
                router
                    .call(pg, PutPart { upload: upload.clone(), number, meta: part, body, reservation })
                    .await?;
                QuotaReservation::spent(room);
            }
            feed.fill_in(&mut meta);
            // The upload is visible to the bucket's clients, so its parts may have been replaced.
            let listed = router
                .call(pg, ListParts { upload: upload.clone(), after: 0, parts_max: usize::MAX })
                .await?
                .parts;
            let is_intact = listed.iter().map(|part| (part.number, part.meta.etag)).eq(expected)
                && listed.iter().map(|part| part.meta.size).sum::<u64>() == meta.size;
            if !is_intact {
                return Err(EngineError::ConcurrentUpdate.into());
            }
            let parts = listed
                .iter()
                .map(|it| PickedPart { number: it.number, hlc: it.hlc, bytes: it.meta.size })
                .collect();
            let room =
                QuotaReservation::get(self.state, locator, stria_base::Amount { bytes: 0, objects: 1 })
                    .await?;
            Ok(self.put(meta, (NewBody::None, room), Some(ReplicaUpload { id: upload.id, parts })).await)
        };
        let stored = stored.await;
        if !matches!(stored, Ok(Ok(()))) {
            drop(router.call(pg, AbortUpload { upload }).await);
        }
        stored
    }
}
