//! Stores a version that has arrived from another bucket or site.
//!
//! Invariant: every change is authorized here, unless another site has sent it.

use std::rc::Rc;

use stria_base::hlc::HLC_SKEW_MS_MAX;
use stria_bucket::DefaultEncryption;
use stria_engine::{
    EngineError,
    calls::{AbortUpload, CreateUpload, ListParts, ObjectLocator, PickedPart, PutPart, UploadLocator},
    lock::Retention,
    object::ObjectMeta,
    replica::{
        Arrival, MergeApproval, MergeOutcome, MergeReplica, PutReplica, ReplicaUpload,
        merge::{merge_registers, stamps_of},
    },
};
use stria_env::Env;
use stria_gateway::{
    auth::replica::{NewVersion, Sender},
    conn::failure::Failure,
    context::CoreState,
    handlers::quota_reservation::QuotaReservation,
    identity::keyring::BodyEncryption,
};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};
use stria_sse::{Kek, KeyEnvelope, Method};
use stria_store::NewBody;

use super::message::{Origin, ReceivedVersion, malformed};
use crate::services::bodies::{BodyFeed, current_kek, default_retention, write_body};

/// Above this size, a receiver checks whether it has the version before it takes the bodies.
const UNCHECKED_BYTES_MAX: u64 = 1 << 20;
/// The number of attempts to merge into a version that keeps changing.
const MERGE_ATTEMPTS_MAX: usize = 5;

/// The key that receives a replica.
pub struct Receiver<'a> {
    /// The state of the core.
    pub state: &'a Rc<CoreState>,
    /// The destination bucket.
    pub bucket: &'a Bucket,
    /// The key in it.
    pub locator: ObjectLocator,
    /// The kind of the sender.
    pub origin: Origin,
    /// The sender; `None` for [`Origin::Site`].
    pub sender: Option<&'a Sender<'a>>,
}

impl Receiver<'_> {
    /// Merges a version's metadata. Returns false if the version has to be sent with its bodies.
    pub async fn merge(&self, meta: &ObjectMeta) -> Result<bool, Failure> {
        if let Some(sender) = self.sender {
            let seal = KeyEnvelope::decode(&meta.seal);
            let encryption = seal.as_ref().map(|seal| &seal.method);
            sender.check_update(NewVersion { meta, encryption, retention: meta.lock.retention })?;
        }
        self.merge_admitted(meta).await
    }

    /// Like [`Self::merge`], for a sender that the bucket admits. The change is authorized against
    /// one state of the version, and the engine applies it to no other.
    async fn merge_admitted(&self, meta: &ObjectMeta) -> Result<bool, Failure> {
        let mut approval = if self.origin == Origin::Site { MergeApproval::Any } else { MergeApproval::None };
        let mut meta = meta.clone();
        for _ in 0..MERGE_ATTEMPTS_MAX {
            let merge = MergeReplica { locator: self.locator.clone(), meta: meta.clone(), approval };
            let before = match self.state.gateway.call(self.locator.pg, merge).await {
                Ok(MergeOutcome::Merged) => return Ok(true),
                Ok(MergeOutcome::NeedsApproval(before)) => before,
                Err(EngineError::NoSuchVersion) => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            // An import leaves a version that exists as it is.
            let Some(sender) = self.sender.filter(|_| self.origin == Origin::Rule) else { return Ok(true) };
            // A replica may have the default retention of its bucket, which is no change to return.
            let is_original = !before.replication.as_ref().is_some_and(|it| it.is_replica);
            if is_original && stamps_of(&meta).retention <= stamps_of(&before).retention {
                meta.lock.retention = before.lock.retention;
            }
            let mut after = (*before).clone();
            merge_registers(&mut after, &meta);
            // This code makes the sender give up the job, which would otherwise block its queue.
            sender
                .check_change(&before, &after)
                .map_err(|error| S3Error::new(ErrorCode::ReplicaChangeDenied, error.message().to_owned()))?;
            // The sender was authorized for the kind of version that it has sent.
            if meta.is_delete_marker != before.is_delete_marker {
                return Err(malformed("the version is of another kind here").into());
            }
            approval = MergeApproval::Only(before);
        }
        Err(EngineError::ConcurrentUpdate.into())
    }

    /// Authorizes a new version, and gives it the default retention. `encryption` is the method
    /// with which this side encrypts it.
    fn admit(&self, meta: &mut ObjectMeta, encryption: Option<&Method>) -> Result<(), Failure> {
        let Some(sender) = self.sender else { return Ok(()) };
        let now_ms = self.state.now_ms();
        let mut default = default_retention(self.state, self.bucket).filter(|_| !meta.is_delete_marker);
        let skipped =
            default.take_if(|_| matches!(self.origin, Origin::Import { skips_default_retention: true, .. }));
        let seal = KeyEnvelope::decode(&meta.seal);
        let version = NewVersion {
            meta,
            encryption: encryption.or(seal.as_ref().map(|seal| &seal.method)),
            retention: meta.lock.retention.or(skipped.map(|it| Retention { until_ms: now_ms, ..it })),
        };
        match self.origin {
            Origin::Import { .. } => sender.check_new_import(version)?,
            Origin::Rule | Origin::Site => sender.check_new_replica(version)?,
        }
        // A date in the future would exempt the version from lifecycle rules.
        let clock_ms = self.state.site_clock_ms();
        let ahead_ms = meta.modified_ms.saturating_sub(clock_ms);
        if ahead_ms > HLC_SKEW_MS_MAX {
            return Err(EngineError::ClockSkew { ahead_ms }.into());
        }
        meta.lock.retention = meta.lock.retention.or(default);
        Ok(())
    }

    /// Stores a version with the bodies in `feed`, or merges it if it is here already.
    pub async fn store(&self, version: ReceivedVersion, feed: &mut impl BodyFeed) -> Result<(), Failure> {
        let (sent, ReceivedVersion { mut meta, parts }) = (version.meta.clone(), version);
        // A replica gets at least the protection that its bucket gives every new object.
        let has_defaults = self.origin != Origin::Site && !meta.is_delete_marker;
        let required = matches!(self.origin, Origin::Import { is_encrypted: true, .. })
            .then_some(&DefaultEncryption::Server);
        let default = self
            .bucket
            .settings
            .encryption
            .as_ref()
            .or(required)
            .filter(|_| has_defaults && meta.seal.is_empty());
        let encryption = current_kek(self.state, self.bucket, default).await?;
        self.admit(&mut meta, encryption.as_ref().map(|(method, _)| method))?;
        if meta.size > UNCHECKED_BYTES_MAX && self.merge_admitted(&sent).await? {
            return Ok(());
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
            Err(EngineError::VersionExists) if self.merge_admitted(&sent).await? => Ok(()),
            result => Ok(result?),
        }
    }

    async fn put(
        &self,
        mut meta: ObjectMeta,
        (body, room): (NewBody, Option<QuotaReservation>),
        upload: Option<ReplicaUpload>,
    ) -> Result<(), EngineError> {
        if let Some(sender) = self.sender {
            let arrival = Arrival { time_ms: self.state.now_ms(), sender: sender.id() };
            meta.replication.get_or_insert_default().arrival = Some(arrival);
        }
        let (locator, reservation) =
            (self.locator.clone(), room.as_ref().map(QuotaReservation::id).transpose()?);
        self.state.gateway.call(locator.pg, PutReplica { locator, meta, body, upload, reservation }).await?;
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
        let (gateway, locator, pg) = (&self.state.gateway, &self.locator, self.locator.pg);
        encryption
            .iter()
            .for_each(|(method, kek)| meta.seal = BodyEncryption::new(method.clone(), kek).seal.encode());
        let create = CreateUpload {
            locator: locator.clone(),
            random: self.state.env.random(),
            meta: ObjectMeta::of_replica_upload(),
        };
        let upload = UploadLocator { locator: locator.clone(), id: gateway.call(pg, create).await? };
        let stored = async {
            for (number, mut part) in parts {
                let (body, room) =
                    write_body(self.state, (locator, true), &mut part, encryption, feed).await?;
                feed.fill_in(&mut part);
                let reservation = room.as_ref().map(QuotaReservation::id).transpose()?;
                gateway
                    .call(pg, PutPart { upload: upload.clone(), number, meta: part, body, reservation })
                    .await?;
                QuotaReservation::spent(room);
            }
            feed.fill_in(&mut meta);
            let listed = gateway
                .call(pg, ListParts { upload: upload.clone(), after: 0, parts_max: usize::MAX })
                .await?
                .parts;
            // A client may abort the upload at any time.
            let is_intact = listed.len() == usize::from(meta.etag.part_count)
                && listed.iter().map(|part| part.meta.size).sum::<u64>() == meta.size;
            if !is_intact {
                return Err(EngineError::ConcurrentUpdate.into());
            }
            let parts = listed
                .iter()
                .map(|it| PickedPart { number: it.number, meta_hash: it.meta_hash, bytes: it.meta.size })
                .collect();
            let room =
                QuotaReservation::get(self.state, locator, stria_base::Amount { bytes: 0, objects: 1 })
                    .await?;
            Ok(self.put(meta, (NewBody::None, room), Some(ReplicaUpload { id: upload.id, parts })).await)
        };
        let stored = stored.await;
        if !matches!(stored, Ok(Ok(()))) {
            drop(gateway.call(pg, AbortUpload { upload }).await);
        }
        stored
    }
}
