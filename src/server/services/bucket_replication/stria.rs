//! Sends exact copies of versions to a bucket of this store, another Stria server or another site.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use stria_api::{
    routes::{Call, ErrorBody, Hello, PutReplica},
    server::Greeting,
};
use stria_base::BucketId;
use stria_engine::{EngineError, bucket_replication::VersionState, object::ObjectMeta, outbox::JobResult};
use stria_gateway::{
    auth::bucket_replication::Sender,
    conn::failure::Failure,
    context::{
        CoreState,
        remotes::{BufferedResponse, Endpoint, Remotes, local_error},
    },
};
use stria_identity::transport::TransportKey;
use stria_remote::{HttpRequest, RemoteError};
use stria_s3::checksum::{Algorithm, Hasher};
use stria_services::outbox::DeliveryErrorKind;

use super::{
    BodySender, RESPONSE_BYTES_MAX, Transfer,
    message::{
        BUCKET_CREATED, CHECKSUM_BYTES, MANIFEST_LENGTH, MANIFEST_SHA256, Manifest, Origin, VersionManifest,
    },
    receive::Receiver,
    sent, upload,
};
use crate::services::{
    bodies::{LocalFeed, OpenVersion, locate, stored_bytes},
    courier::JobError,
    reports::check_stored_here,
};

/// The time for which an endpoint's answer to `hello` is remembered.
const HELLO_VALID_MS: u64 = 300_000;

/// Whether an S3 remote is a Stria server.
pub(super) async fn is_stria(state: &CoreState, endpoint: &Arc<Endpoint>) -> Result<bool, RemoteError> {
    // Exact replicas wrap their data keys with the remote's secret, which a login keeps changing.
    if endpoint.config.login.is_some() {
        return Ok(false);
    }
    if let Some(is_stria) = endpoint.is_stria(state.now_ms() - HELLO_VALID_MS) {
        return Ok(is_stria);
    }
    let response = Remotes(state)
        .fetch(endpoint, HttpRequest::new(Hello::METHOD, Hello::path(&[])), RESPONSE_BYTES_MAX)
        .await?;
    // A proxy answers like this while the server behind it is down.
    if matches!(response.status, 429 | 500 | 502..) {
        return Err(local_error(&response.describe()));
    }
    let hello = serde_json::from_slice::<Greeting>(&response.body).unwrap_or_default();
    let is_stria = response.status == 200 && hello.is_stria();
    endpoint.hello.store(state.now_ms() << 1 | u64::from(is_stria), Ordering::Relaxed);
    Ok(is_stria)
}

/// A destination that preserves version ids and all metadata.
pub(super) enum StriaDestination<'a> {
    /// The bucket of this store with this id and name.
    Local(BucketId, &'a str),
    /// The bucket with this name on another server.
    Remote(Arc<Endpoint>, &'a str),
    /// The same bucket at another site.
    Site(Arc<Endpoint>),
}

impl StriaDestination<'_> {
    pub(super) async fn send(
        &self,
        transfer: &Transfer<'_>,
        version: VersionState,
    ) -> Result<JobResult, JobError> {
        let meta = match (version, self) {
            (VersionState::Present(meta), _) => *meta,
            (VersionState::Deleted(tombstone), Self::Site(endpoint)) => {
                let manifest = Manifest::Tombstone(transfer.task.version, tombstone);
                put_remote(transfer, (endpoint, &transfer.source.name), &manifest, None).await?;
                return Ok(JobResult::Done);
            }
            _ => return Ok(JobResult::Done),
        };
        // The destination probably has the bodies of a version that has changed since its creation.
        let has_changed = meta.replication.as_ref().is_some_and(|it| it.stamps != Default::default());
        if (has_changed || transfer.task.is_resend) && self.put(transfer, &meta, None).await? {
            return Ok(JobResult::Sent(sent(&meta)));
        }
        let _memory = transfer.reserve_memory(&meta).await;
        let version = OpenVersion::open(&transfer.courier.state, &transfer.locator, meta).await?;
        self.put(transfer, &version.meta, Some(&version)).await?;
        Ok(JobResult::Sent(sent(&version.meta)))
    }

    /// Sends a version. Returns false if the destination needs the `bodies` that were omitted.
    async fn put(
        &self,
        transfer: &Transfer<'_>,
        meta: &ObjectMeta,
        bodies: Option<&OpenVersion>,
    ) -> Result<bool, JobError> {
        let (state, source) = (&transfer.courier.state, &*transfer.source);
        let secret = match self {
            Self::Local(..) => None,
            Self::Remote(endpoint, _) | Self::Site(endpoint) => endpoint.config.secret.as_deref(),
        };
        let transport = TransportKey::of_secret(secret.map_or("", String::as_str));
        let parts = bodies.map(|version| version.parts.as_slice());
        let manifest =
            VersionManifest::export(state, (source, &transport), meta, parts, transfer.overrides(meta))
                .await?;
        let (id, name) = match self {
            Self::Local(id, name) => (*id, *name),
            Self::Remote(to, bucket) => {
                return put_remote(transfer, (to, bucket), &Manifest::Version(manifest), bodies).await;
            }
            Self::Site(to) => {
                return put_remote(transfer, (to, &source.name), &Manifest::Version(manifest), bodies).await;
            }
        };
        let bucket = state.bucket(name).filter(|bucket| bucket.bucket_id() == id);
        let bucket =
            &*bucket.ok_or_else(|| JobError::Permanent("the destination bucket was deleted".into()))?;
        let key = &*String::from_utf8_lossy(&transfer.task.key);
        let sender = Sender::of_rule(state, (source, transfer.author()?), bucket, key);
        sender.check_could_send().map_err(Failure::from)?;
        check_stored_here(state, bucket).map_err(Failure::from)?;
        let version =
            manifest.import(state, (bucket, &transport), Origin::Rule).await.map_err(Failure::from)?;
        let receiver = Receiver {
            state,
            bucket,
            locator: locate(state, bucket, transfer.task.key.clone()),
            origin: Origin::Rule,
            sender: Some(&sender),
        };
        let Some(bodies) = bodies else { return Ok(receiver.merge(&version.meta).await?) };
        receiver.store(version, &mut LocalFeed::new(bodies)).await?;
        Ok(true)
    }
}

/// Sends a replica message. Returns false if the destination asks for the bodies.
async fn put_remote(
    transfer: &Transfer<'_>,
    (endpoint, bucket): (&Arc<Endpoint>, &str),
    manifest: &Manifest,
    bodies: Option<&OpenVersion>,
) -> Result<bool, JobError> {
    let manifest = Bytes::from(serde_json::to_vec(manifest).expect("a manifest has no maps"));
    let mut request = HttpRequest::new(
        PutReplica::METHOD,
        PutReplica::path(&[bucket, ""]) + &*String::from_utf8_lossy(&transfer.task.key),
    );
    let headers = [
        (MANIFEST_LENGTH, manifest.len().to_string()),
        (MANIFEST_SHA256, const_hex::encode(Hasher::of(Algorithm::Sha256, &manifest).digest.as_bytes())),
        (BUCKET_CREATED, transfer.source.created_ms.to_string()),
    ];
    request.headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect();
    let framed_bytes = bodies
        .into_iter()
        .flat_map(|version| version.bodies())
        .map(|body| stored_bytes(body) + CHECKSUM_BYTES as u64);
    let length = manifest.len() as u64 + framed_bytes.sum::<u64>();
    let produce = async |sender: BodySender| send_bodies(manifest, bodies, &sender).await;
    let response = upload(&transfer.courier.state, endpoint, (request, length), produce).await?;
    match response.status {
        200 => Ok(true),
        404 if bodies.is_none() && response.error_code().as_deref() == Some("NoSuchVersion") => Ok(false),
        403 if response.error_code().as_deref() == Some("ReplicaChangeDenied") => {
            Err(JobError::Permanent(describe_refusal(&response)))
        }
        status if status == 403 || response.error_code().as_deref() == Some("InvalidBucketState") => {
            Err(JobError::Retry(DeliveryErrorKind::Rejected, describe_refusal(&response)))
        }
        _ => Err(response.into()),
    }
}

/// Describes a refusal with the start of its message, which says what the destination must change.
fn describe_refusal(response: &BufferedResponse) -> String {
    const MESSAGE_BYTES_MAX: usize = 300;
    let Ok(ErrorBody { message, .. }) = serde_json::from_slice(&response.body) else {
        return response.describe();
    };
    let printable = message.chars().filter(|letter| matches!(letter, ' '..='~'));
    format!("{}: {}", response.describe(), String::from_iter(printable.take(MESSAGE_BYTES_MAX)))
}

/// Sends the manifest and the bodies. Small pieces are joined, so a small object is one write.
async fn send_bodies(
    manifest: Bytes,
    version: Option<&OpenVersion>,
    sender: &BodySender,
) -> Result<(), EngineError> {
    const JOINED_BYTES_MAX: usize = 64 << 10;
    let mut joined = manifest.to_vec();
    for (version, index) in
        version.into_iter().flat_map(|it| (0..it.bodies().len()).map(move |index| (it, index)))
    {
        let (mut reader, mut checksum) =
            (version.read(index, None).await?, Hasher::new(Algorithm::Crc64Nvme));
        while let Some(chunk) = reader.next().await? {
            checksum.update(&chunk);
            if joined.len() + chunk.len() <= JOINED_BYTES_MAX {
                joined.extend_from_slice(&chunk);
            } else if !(sender.send(std::mem::take(&mut joined).into()).await && sender.send(chunk).await) {
                return Ok(());
            }
        }
        joined.extend_from_slice(checksum.finish().digest.as_bytes());
    }
    sender.send(joined.into()).await;
    Ok(())
}
