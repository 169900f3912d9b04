//! Sends versions to their destinations, and receives them from other stores.
//!
//! A Stria server or a bucket of this store gets an exact copy through a [`message`]. Any other S3
//! endpoint gets a new object with the same content through the S3 API ([`s3`]).

pub(super) mod import;
pub(super) mod message;
pub(super) mod receive;
mod s3;
mod stria;

use std::sync::Arc;

use bytes::Bytes;
use stria_bucket::{
    outbox::{BucketRules, Destination},
    replication::ReplicaOverrides,
};
use stria_engine::{
    EngineError,
    bucket_replication::{DestinationState, ReplicationStatus, VersionState},
    calls::{Lookup, ObjectLocator, ReadRange},
    object::{ObjectMeta, VersionSelector},
    outbox::{JobResult, ReplicationTask, SentVersion, Task},
};
use stria_env::sync::Permit;
use stria_gateway::{
    auth::background::BackgroundCaller,
    conn::failure::Failure,
    context::{
        CoreState,
        remotes::{BufferedResponse, Endpoint, Lane, Remotes},
    },
    handlers::remotes::not_granted,
};
use stria_meta::Bucket;
use stria_remote::{HttpRequest, RequestBody};
use stria_s3::S3Error;
use stria_services::outbox::Delivery;
use tokio::sync::mpsc;

use self::stria::StriaDestination;
use super::courier::{JobError, ServiceCourier};

/// The largest response of a destination that is read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// One attempt of a replication job.
struct Transfer<'a> {
    courier: &'a ServiceCourier,
    delivery: &'a Delivery,
    task: &'a ReplicationTask,
    source: Arc<Bucket>,
    /// The rules of `source` when the attempt began.
    rules: Option<Arc<BucketRules>>,
    locator: ObjectLocator,
}

impl Transfer<'_> {
    /// The attributes that the rule of a version sets on its replica. If the version has lost the
    /// tags that its rule requires, the key alone selects the rule.
    fn overrides(&self, meta: &ObjectMeta) -> &ReplicaOverrides {
        static NONE: ReplicaOverrides = ReplicaOverrides { storage_class: None, kms_key: None };
        let key = &self.task.key;
        let queue = self.delivery.job.destination.queue(self.locator.bucket);
        let Some(target) = self.rules.as_ref().and_then(|rules| rules.replication_target(queue)) else {
            return &NONE;
        };
        let by_key = || target.rules.iter().find(|rule| key.starts_with(rule.prefix.as_bytes()));
        let rule = target.rule_for(key, &meta.tags, meta.version_kind()).or_else(by_key);
        rule.map_or(&NONE, |rule| &rule.overrides)
    }

    fn author(&self) -> Result<BackgroundCaller<'_>, JobError> {
        Ok(BackgroundCaller::author_of(&self.courier.state, &self.source, "replication")
            .map_err(Failure::from)?)
    }

    /// Checks that the rule may read a version and use its remote. A local destination checks the
    /// write itself.
    async fn authorize(&self, meta: &ObjectMeta) -> Result<(), JobError> {
        let (state, author) = (&self.courier.state, self.author()?);
        let object = (&*self.source, &*String::from_utf8_lossy(&self.task.key));
        let denied = |error: S3Error| JobError::Permanent(error.message().to_owned());
        let owner = stria_engine::codec::owner_of_acl(&meta.acl);
        if !owner.is_empty() && owner != self.source.owner.as_bytes() && !meta.is_delete_marker {
            let read = BackgroundCaller::owner_of(state, &self.source).check_read(object, meta, false);
            read.map_err(|_| JobError::Permanent("the bucket's owner may not read this object".into()))?;
        }
        // A delete marker reveals only its key, whichever account has put it.
        let marker = meta.is_delete_marker.then(|| ObjectMeta { acl: Box::default(), ..meta.clone() });
        author.check_read(object, marker.as_ref().unwrap_or(meta), false).map_err(denied)?;
        if let Err(error) = author.check_read(object, meta, true)
            && !meta.is_delete_marker
            && !self.is_current(meta).await?
        {
            return Err(denied(error));
        }
        if let Destination::RemoteBucket(id, bucket) = &self.delivery.job.destination {
            let remote = state.snapshot.borrow().services.remote_by_id(*id).cloned();
            let remote = remote.ok_or_else(|| JobError::unavailable("the remote was removed"))?;
            author.check_remote(&remote.name).map_err(denied)?;
            if !remote.admits_replicas(&self.source.owner, bucket) {
                return Err(denied(not_granted(&remote, bucket)));
            }
        }
        Ok(())
    }

    async fn is_current(&self, meta: &ObjectMeta) -> Result<bool, EngineError> {
        let lookup = Lookup {
            locator: self.locator.clone(),
            version: VersionSelector::Current,
            body: false,
            range: ReadRange::All,
        };
        match self.courier.state.gateway.call(self.locator.pg, lookup).await {
            Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => Ok(false),
            found => Ok(found?.meta.version == meta.version),
        }
    }

    /// Waits for the memory to send a version.
    async fn reserve_memory(&self, meta: &ObjectMeta) -> Vec<Permit> {
        self.courier.reserve_transfer(&self.source.owner, &self.delivery.job.destination, meta).await
    }

    /// The recorded progress of a version towards this job's destination.
    fn progress<'m>(&self, meta: &'m ObjectMeta) -> Option<&'m DestinationState> {
        meta.replication.as_ref()?.destination(self.delivery.queue.destination)
    }
}

fn sent(meta: &ObjectMeta) -> SentVersion {
    SentVersion { revision: meta.replication.as_ref().map_or(0, |it| it.revision), ..SentVersion::default() }
}

/// Makes one attempt to bring a destination up to date with the present state of a version.
pub(super) async fn send(
    courier: &ServiceCourier,
    delivery: &Delivery,
    task: &ReplicationTask,
) -> Result<JobResult, JobError> {
    let state = &courier.state;
    let source =
        state.bucket(&delivery.job.bucket).filter(|bucket| bucket.bucket_id() == delivery.queue.bucket);
    let source = source.ok_or_else(|| JobError::unavailable("the source bucket is unknown"))?;
    let locator = ObjectLocator { pg: delivery.pg, bucket: source.bucket_id(), key: task.key.clone() };
    let rules = state.outbox_rules(locator.bucket);
    let transfer = &Transfer { courier, delivery, task, source, rules, locator };
    let version = state.router.engine().replication().version_state(&transfer.locator, task.version).await?;
    let is_check = matches!(delivery.job.task, Task::Verify(_));
    if let (VersionState::Present(meta), false) = (&version, is_check) {
        // An earlier job of the version has already sent its present state.
        if !task.is_resend
            && transfer.progress(meta).is_some_and(|it| it.status == ReplicationStatus::Completed)
        {
            return Ok(JobResult::Done);
        }
        let is_rule = !matches!(delivery.job.destination, Destination::Site(_));
        if is_rule {
            transfer.authorize(meta).await?;
        }
        if is_rule && state.router.engine().replication().is_echo(&transfer.locator, meta).await? {
            return Ok(JobResult::Sent(sent(meta)));
        }
    }
    let destination = match &delivery.job.destination {
        Destination::LocalBucket(id, name) => StriaDestination::Local(*id, name),
        Destination::Site(_) if !transfer.source.services.is_replicated_between_sites() => {
            return Ok(JobResult::Done);
        }
        Destination::Site(name) => {
            StriaDestination::Site(Remotes(state).site(*name, Lane::Replication).await?)
        }
        Destination::RemoteBucket(id, bucket) => {
            let endpoint = Remotes(state).remote(*id).await?;
            if !stria::is_stria(state, &endpoint).await? {
                return s3::S3Destination { transfer, endpoint, bucket }.send(version, is_check).await;
            }
            StriaDestination::Remote(endpoint, bucket)
        }
        Destination::Remote(_) | Destination::ChangeFeed(_) | Destination::Tier(_) => {
            return Ok(JobResult::Done);
        }
    };
    if is_check { Ok(JobResult::Done) } else { destination.send(transfer, version).await }
}

/// The channel through which a request's body reaches a service thread.
struct BodySender(mpsc::Sender<Bytes>);

impl BodySender {
    /// Sends a chunk. Returns false if the request has ended early.
    async fn send(&self, chunk: Bytes) -> bool {
        chunk.is_empty() || self.0.send(chunk).await.is_ok()
    }
}

/// Sends `request` with a body of `length` bytes, which `produce` supplies. If that fails, the
/// connection is aborted, so the destination never takes a partial body for a whole one.
async fn upload(
    state: &CoreState,
    endpoint: &Arc<Endpoint>,
    (request, length): (HttpRequest, u64),
    produce: impl AsyncFnOnce(BodySender) -> Result<(), EngineError>,
) -> Result<BufferedResponse, JobError> {
    let (sender, chunks) = mpsc::channel(2);
    let body = if length == 0 { RequestBody::Empty } else { RequestBody::Stream { length, chunks } };
    let (produced, response) = tokio::join!(
        produce(BodySender(sender)),
        Remotes(state).fetch(endpoint, HttpRequest { body, ..request }, RESPONSE_BYTES_MAX)
    );
    produced?;
    Ok(response?)
}
