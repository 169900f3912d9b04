//! Stores a version that has arrived from another bucket or site.
//!
//! Invariant: every change is authorized here, unless another site has sent it.

use std::rc::Rc;

use stria_base::hlc::HLC_SKEW_MS_MAX;
use stria_bucket::DefaultEncryption;
use stria_engine::{
    EngineError,
    bucket_replication::{
        Arrival, MergeApproval, MergeOutcome, MergeReplica, SenderId,
        merge::{merge_registers, stamps_of},
    },
    calls::ObjectLocator,
    lock::Retention,
    object::ObjectMeta,
};
use stria_gateway::{
    auth::bucket_replication::{NewVersion, Sender},
    conn::failure::Failure,
    context::{CoreState, kms::Kms},
};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};
use stria_sse::{KeyEnvelope, Method};

use super::message::{Origin, ReceivedVersion, malformed};
use crate::services::{
    bodies::{BodyFeed, default_retention},
    object_writer::{CommitMode, ObjectWriter},
};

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

    /// Authorizes a new version, and returns its writer.
    pub(super) async fn begin(
        &self,
        meta: &mut ObjectMeta,
        mode: CommitMode,
    ) -> Result<ObjectWriter<'_>, Failure> {
        let writer = self.writer(meta, mode).await?;
        self.admit(meta, writer.method())?;
        if let Some(sender) = self.sender {
            let sender = match (self.origin, meta.version) {
                (Origin::Import { .. }, Some(version)) => SenderId::of_import(version.id),
                _ => sender.id(),
            };
            let arrival = Arrival { time_ms: self.state.now_ms(), sender };
            meta.replication.get_or_insert_default().arrival = Some(arrival);
        }
        Ok(writer)
    }

    /// Returns a writer that gives a version at least the protection of every new object.
    pub(super) async fn writer(
        &self,
        meta: &ObjectMeta,
        mode: CommitMode,
    ) -> Result<ObjectWriter<'_>, S3Error> {
        let required = matches!(self.origin, Origin::Import { is_encrypted: true, .. })
            .then_some(&DefaultEncryption::Server);
        let default = match self.origin {
            // The sender has applied the bucket's default, but its options may differ.
            Origin::Site => self.state.shared.default_encryption.as_ref(),
            _ => Kms(self.state).default_of(self.bucket).or(required),
        };
        let default = default.filter(|_| !meta.is_delete_marker && meta.seal.is_empty());
        ObjectWriter::new(self.state, (self.bucket, &self.locator), mode, default).await
    }

    /// Returns whether a large version is here already, so that its bodies need not be read.
    pub(super) async fn has_large(&self, sent: &ObjectMeta) -> Result<bool, Failure> {
        Ok(sent.size > UNCHECKED_BYTES_MAX && self.merge_admitted(sent).await?)
    }

    /// Turns the refusal of a version that is here already into a merge.
    pub(super) async fn settle(
        &self,
        sent: &ObjectMeta,
        put: Result<(), EngineError>,
    ) -> Result<(), Failure> {
        match put {
            Err(EngineError::VersionExists) if self.merge_admitted(sent).await? => Ok(()),
            result => Ok(result?),
        }
    }

    /// Stores a version with the bodies in `feed`, or merges it if it is here already.
    pub async fn store(&self, version: ReceivedVersion, feed: &mut impl BodyFeed) -> Result<(), Failure> {
        let (sent, ReceivedVersion { mut meta, parts }) = (version.meta.clone(), version);
        let writer = self.begin(&mut meta, CommitMode::Replica).await?;
        if self.has_large(&sent).await? {
            return Ok(());
        }
        let mut parts = parts.into_iter();
        let put = match parts.len() {
            0 => writer.write_whole(meta, feed).await?,
            _ => writer.write_parts(meta, feed, async |_| Ok(parts.next())).await?,
        };
        self.settle(&sent, put).await
    }
}
