//! `PUT replica/BUCKET/KEY`: receives a version from a replication rule, a site or a migration.

use bytes::Bytes;
use stria_api::link::ReplicaReceipt;
use stria_engine::bucket_replication::DeleteReplica;
use stria_gateway::{
    auth::{self, bucket_replication::Sender, request::Request, services::PeerSite},
    conn::{body::Body, failure::Failure},
};
use stria_identity::transport::TransportKey;
use stria_qos::Pool;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{Algorithm, Hasher},
};

use crate::services::{
    bodies::{BodyFeed, parts_memory_bytes},
    bucket_replication::{
        import,
        message::{
            BUCKET_CREATED, CHECKSUM_BYTES, MANIFEST_BYTES_MAX, MANIFEST_LENGTH, MANIFEST_SHA256, Manifest,
            Origin,
        },
        receive::Receiver,
    },
    reports::check_stored_here,
};

/// The memory for one chunk as it is received and as it is written.
const CHUNKS_BYTES: u64 = 512 << 10;
/// The largest manifest of an import, which fits the sizes of 10,000 parts.
const IMPORT_MANIFEST_BYTES_MAX: u64 = 128 << 10;

/// Feeds the bodies of a replica message, and verifies the checksum after each.
struct MessageFeed<'a, 'c> {
    body: &'a mut Body<'c>,
    checksum: Hasher,
}

impl<'a, 'c> MessageFeed<'a, 'c> {
    fn new(body: &'a mut Body<'c>) -> Self {
        Self { body, checksum: Hasher::new(Algorithm::Crc64Nvme) }
    }
}

impl BodyFeed for MessageFeed<'_, '_> {
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure> {
        let chunk = self.body.read_exact(bytes).await?;
        self.checksum.update(&chunk);
        Ok(chunk.into())
    }

    async fn end_body(&mut self) -> Result<(), Failure> {
        let computed = std::mem::replace(&mut self.checksum, Hasher::new(Algorithm::Crc64Nvme)).finish();
        let is_intact = self.body.read_exact(CHECKSUM_BYTES).await? == computed.digest.as_bytes();
        if is_intact { Ok(()) } else { Err(ErrorCode::BadDigest.into()) }
    }
}

fn number(request: &Request<'_>, header: &str) -> Option<u64> {
    str::from_utf8(request.head.get(header)?).ok()?.parse().ok()
}

async fn read_manifest(request: &Request<'_>, body: &mut Body<'_>, length: u64) -> Result<Manifest, Failure> {
    let text = body.read_exact(length as usize).await?;
    let digest = const_hex::encode(Hasher::of(Algorithm::Sha256, &text).digest.as_bytes());
    if request.head.get(MANIFEST_SHA256) != Some(digest.as_bytes()) {
        return Err(ErrorCode::BadDigest.into());
    }
    Ok(serde_json::from_slice(&text)
        .map_err(|_| S3Error::new(ErrorCode::InvalidRequest, "The manifest is malformed."))?)
}

pub(super) async fn put(
    request: &Request<'_>,
    (bucket, key): (&str, &str),
    site: Option<PeerSite>,
    body: &mut Body<'_>,
) -> Result<ReplicaReceipt, Failure> {
    let (state, bucket) = (request.state, &*request.bucket_named(bucket)?);
    let sender = site.is_none().then(|| Sender::of_request(request, bucket, key)).transpose()?;
    sender.iter().try_for_each(Sender::check_could_send)?;
    let (origin, transport) = check_origin(request, bucket, site)?;
    stria_s3::route::check_key(Some(key))?;
    let length = number(request, MANIFEST_LENGTH)
        .filter(|length| *length <= MANIFEST_BYTES_MAX as u64 && !key.is_empty());
    let length = length
        .ok_or(S3Error::new(ErrorCode::InvalidRequest, "The key or the manifest's length is invalid."))?;
    let total =
        if let stria_http::BodyFraming::Length(total) = request.head.framing() { total } else { u64::MAX };
    let reserve = async |parts_bytes: u64| {
        let bytes = length + total.min(CHUNKS_BYTES) + parts_bytes;
        let memory = state.shares.take(&state.env, request.to.holder, Pool::Bodies, bytes, false).await;
        memory.ok_or(ErrorCode::SlowDown)
    };
    let mut _memory = reserve(0).await?;
    let receiver =
        Receiver { state, bucket, locator: request.locator_of(bucket, key), origin, sender: sender.as_ref() };
    let manifest = read_manifest(request, body, length).await?;
    if sender.is_some() {
        request.check_not_revoked()?;
    }
    match manifest {
        Manifest::Tombstone(..) if origin == Origin::Rule => return Err(ErrorCode::AccessDenied.into()),
        Manifest::Tombstone(version, tombstone) => {
            let locator = receiver.locator;
            state.gateway.call(locator.pg, DeleteReplica { locator, version, tombstone }).await?;
        }
        Manifest::Import(_) | Manifest::Progress(_) if origin == Origin::Site => {
            return Err(ErrorCode::AccessDenied.into());
        }
        Manifest::Import(_) | Manifest::Progress(_) if length > IMPORT_MANIFEST_BYTES_MAX => {
            return Err(S3Error::new(ErrorCode::InvalidRequest, "The manifest is too long.").into());
        }
        ref manifest @ (Manifest::Import(ref imported) | Manifest::Progress(ref imported)) => {
            // Two bytes of this manifest become the row of a part. A pool grants more than its size
            // only while it is unused, so the first reservation must end before the second begins.
            if !imported.part_sizes.is_empty() {
                drop(_memory);
                _memory = reserve(parts_memory_bytes(imported.part_sizes.len(), 0)).await?;
            }
            let origin = Origin::Import {
                is_encrypted: imported.is_encrypted,
                skips_default_retention: imported.skips_default_retention,
            };
            let receiver = Receiver { origin, ..receiver };
            if matches!(manifest, Manifest::Progress(_)) {
                sender.iter().try_for_each(Sender::check_could_import)?;
                return Ok(ReplicaReceipt { progress: Some(import::progress(&receiver, imported).await?) });
            }
            import::store(&receiver, imported, request.head, MessageFeed::new(body)).await?;
        }
        Manifest::Version(manifest) => {
            let version = manifest.import(state, (bucket, &transport), origin).await?;
            if manifest.has_bodies {
                receiver.store(version, &mut MessageFeed::new(body)).await?;
            } else if !receiver.merge(&version.meta).await? {
                return Err(ErrorCode::NoSuchVersion.into());
            }
        }
    }
    Ok(ReplicaReceipt::default())
}

/// Checks that `bucket` accepts replicas from `site`, or else from a replication rule. Returns
/// their origin, and the key that protects their data keys in transit.
fn check_origin(
    request: &Request<'_>,
    bucket: &stria_meta::Bucket,
    site: Option<PeerSite>,
) -> Result<(Origin, TransportKey), Failure> {
    let state = request.state;
    Ok(match site {
        Some(_)
            if !bucket.services.is_replicated_between_sites()
                || number(request, BUCKET_CREATED) != Some(bucket.created_ms) =>
        {
            return Err(
                S3Error::new(ErrorCode::SiteConflict, "This site does not replicate that bucket.").into()
            );
        }
        Some(site) => (Origin::Site, site.transport),
        None => {
            auth::check_owner_and_payer(request, bucket, "x-amz-expected-bucket-owner")?;
            check_stored_here(state, bucket)?;
            if state.snapshot.borrow().services.sites.as_ref().is_some_and(|sites| sites.is_read_only()) {
                return Err(ErrorCode::SiteReadOnly.into());
            }
            (Origin::Rule, TransportKey::of_secret(&request.signer()?.secret_key))
        }
    })
}
