//! The message that carries a version to another Stria store: `PUT /-/v1/replica/BUCKET/KEY`.
//!
//! ```text
//! body    manifest (JSON)   then, if it announces them: bytes of body 1, CRC-64/NVME, body 2, ...
//! ```
//!
//! Two signed headers give the manifest's length and SHA-256. Metadata travels in the row format,
//! and ciphertext as it is stored. Only data keys are rewrapped, so SSE-C needs no key.

use serde::{Deserialize, Serialize};
use stria_base::limits::{HEAD_BYTES_MAX, USER_METADATA_BYTES_MAX};
use stria_bucket::{DefaultEncryption, TagSet, replication::ReplicaOverrides};
use stria_engine::{
    bucket_replication::{ReplicationMeta, Stamps, Tombstone},
    codec,
    object::{ObjectMeta, StorageClass, VersionId},
};
use stria_gateway::{
    conn::failure::Failure,
    context::{CoreState, kms::Kms},
};
use stria_http::base64;
use stria_identity::transport::TransportKey;
use stria_meta::Bucket;
use stria_migrate::import::ImportedVersion;
pub use stria_migrate::import::{CHECKSUM_BYTES, MANIFEST_LENGTH, MANIFEST_SHA256};
use stria_s3::{
    ErrorCode, S3Error,
    config::tags::{self, OBJECT_TAGS_MAX},
};
pub use stria_services::bucket_replication::ReceivedVersion;
use stria_sse::{Kek, KeyEnvelope, Method};

/// The header with the creation time of a shared bucket, which tells it from a namesake.
pub const BUCKET_CREATED: &str = "x-stria-bucket-created";
/// The largest manifest, which fits 10,000 parts.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// The longest id of a rule's KMS key that is sent as it is.
const KEY_ID_BYTES_MAX: usize = 256;

/// The start of a replica message.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Manifest {
    /// The present state of a version.
    Version(VersionManifest),
    /// The deletion of a version. Only sites exchange these.
    Tombstone(VersionId, Tombstone),
    /// A version from another S3 store; see [`super::import`].
    Import(ImportedVersion),
    /// A request for how much of such a version has arrived.
    Progress(ImportedVersion),
}

/// The metadata of a version in transit.
#[derive(Serialize, Deserialize)]
pub struct VersionManifest {
    /// The row, in base64.
    row: String,
    /// The number and row of each part, if the bodies follow.
    parts: Vec<(u16, String)>,
    /// Whether the bodies follow. If not, the receiver merges the metadata or asks for them.
    pub has_bodies: bool,
    /// Whether the rule has named the KMS key, which the receiver must then have.
    has_replica_key: bool,
}

/// The sender of a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A replication rule of another bucket, whose owner the receiver does not trust.
    Rule,
    /// Another site with the same bucket and accounts.
    Site,
    /// A migration from another S3 store.
    Import {
        /// Whether the version was encrypted there.
        is_encrypted: bool,
        /// See [`ImportedVersion::skips_default_retention`].
        skips_default_retention: bool,
    },
}

/// Refuses a locked version for a bucket that could not show or lift its lock.
pub fn check_lock_support(meta: &ObjectMeta, bucket: &Bucket) -> Result<(), S3Error> {
    if meta.lock != Default::default() && bucket.settings.lock.is_none() {
        return Err(S3Error::new(
            ErrorCode::InvalidBucketState,
            "The destination bucket has no Object Lock.",
        ));
    }
    Ok(())
}

/// Refuses metadata, tags and locks that no S3 request can set. Policies would misjudge them, and
/// listings and quotas rely on their limits.
fn check_attributes(meta: &ObjectMeta) -> Result<(), S3Error> {
    let user_bytes: usize = meta.user.iter().map(|(name, value)| name.len() + value.len()).sum();
    let header_bytes: usize = meta.headers.iter().map(|(_, value)| value.len() + 1).sum();
    if user_bytes > USER_METADATA_BYTES_MAX || header_bytes + meta.seal.len() > HEAD_BYTES_MAX {
        return Err(ErrorCode::MetadataTooLarge.into());
    }
    let values = meta.user.iter().map(|(_, value)| value).chain(meta.headers.iter().map(|(_, value)| value));
    if meta.user.iter().any(|(name, _)| name.is_empty())
        || values.flatten().any(|byte| b"\0\r\n".contains(byte))
    {
        return Err(malformed("its metadata cannot stand in a header"));
    }
    let tags = tags::checked(TagSet::decode(&meta.tags).pairs().to_vec(), OBJECT_TAGS_MAX)?;
    if tags.encode() != *meta.tags {
        return Err(malformed("its tags are unreadable"));
    }
    if meta.is_delete_marker && (meta.lock != Default::default() || !tags.is_empty()) {
        return Err(malformed("a delete marker has a lock or tags"));
    }
    Ok(())
}

pub(super) fn malformed(why: &str) -> S3Error {
    S3Error::new(ErrorCode::InvalidRequest, format!("The replica is malformed: {why}."))
}

impl VersionManifest {
    /// Describes a version of `bucket`. `parts` is `None` if the bodies do not follow.
    pub async fn export(
        state: &CoreState,
        (bucket, transport): (&Bucket, &TransportKey),
        meta: &ObjectMeta,
        parts: Option<&[(u16, ObjectMeta)]>,
        overrides: &ReplicaOverrides,
    ) -> Result<Self, Failure> {
        // A part may have another key than its object, but the receiver gets one method for all.
        let mut method = server_side_seal(meta).map(|seal| seal.method);
        if let (Some(Method::Named { name, .. }), Some(replacement)) = (&mut method, &overrides.kms_key) {
            *name = bounded_key_id(replacement);
        }
        let in_transit = method.map(|method| (method, transport.kek()));
        let encode = async |mut meta: ObjectMeta| {
            if let Some((seal, in_transit)) = server_side_seal(&meta).zip(in_transit.as_ref()) {
                meta.seal = Kms(state).rewrap(&seal, bucket.bucket_id(), in_transit).await?;
            }
            Ok::<_, Failure>(base64::encode(&codec::encode(&ObjectMeta { tier: None, ..meta })))
        };
        let class =
            overrides.storage_class.as_ref().and_then(|name| StorageClass::from_name(name.as_bytes()));
        let mut meta =
            ObjectMeta { parts: None, storage_class: class.unwrap_or(meta.storage_class), ..meta.clone() };
        meta.replication.iter_mut().for_each(|replication| replication.destinations.clear());
        let mut encoded_parts = Vec::new();
        for (number, part) in parts.into_iter().flatten() {
            encoded_parts.push((*number, encode(part.clone()).await?));
        }
        Ok(Self {
            row: encode(meta).await?,
            parts: encoded_parts,
            has_bodies: parts.is_some(),
            has_replica_key: overrides.kms_key.is_some(),
        })
    }

    /// Validates the manifest, and converts it for `bucket`.
    pub async fn import(
        &self,
        state: &CoreState,
        (bucket, transport): (&Bucket, &TransportKey),
        origin: Origin,
    ) -> Result<ReceivedVersion, S3Error> {
        let decode = |row: &String| base64::decode(row.as_bytes()).unwrap_or_default();
        let parts = self.parts.iter().map(|(number, row)| (*number, decode(row)));
        let mut version =
            ReceivedVersion::decode(&decode(&self.row), parts, self.has_bodies).map_err(malformed)?;
        if let Some(seal) = KeyEnvelope::decode(&version.meta.seal)
            && let Some((method, kek)) =
                receiving_kek(state, bucket, origin, seal.method, self.has_replica_key).await?
        {
            for meta in version.parts.iter_mut().map(|(_, part)| part).chain([&mut version.meta]) {
                let key = KeyEnvelope::decode(&meta.seal)
                    .and_then(|it| transport.kek().unwrap_key(&it.wrapped).ok());
                let wrapped = kek.wrap(&key.ok_or_else(|| malformed("a key cannot be unwrapped"))?);
                meta.seal = KeyEnvelope { method: method.clone(), wrapped }.encode();
            }
        }
        let meta = &mut version.meta;
        let sent = meta.replication.take().unwrap_or_default();
        let (is_replica, is_from_peer) = (sent.is_replica || origin == Origin::Rule, origin == Origin::Site);
        let mut replication = ReplicationMeta {
            is_replica,
            is_from_peer,
            parent: sent.parent,
            stamps: sent.stamps,
            arrival: sent.arrival.filter(|_| is_from_peer),
            ..Default::default()
        };
        if origin == Origin::Rule {
            // The owner of the destination bucket owns its replicas.
            meta.acl = Box::default();
            replication.stamps = Stamps { acl: VersionId(0), existence: VersionId(0), ..sent.stamps };
            check_lock_support(meta, bucket)?;
            check_attributes(meta)?;
        }
        meta.replication = Some(Box::new(replication));
        Ok(version)
    }
}

/// Reduces an overlong key id to the name that it stands for, because every part repeats it.
fn bounded_key_id(id: &str) -> Box<str> {
    let id = if id.len() > KEY_ID_BYTES_MAX { stria_iam::kms_key_name(id) } else { id };
    id.char_indices().take_while(|(at, _)| *at < KEY_ID_BYTES_MAX).map(|(_, letter)| letter).collect()
}

/// The envelope of a row, unless it has none or its client keeps the key.
fn server_side_seal(meta: &ObjectMeta) -> Option<KeyEnvelope> {
    KeyEnvelope::decode(&meta.seal).filter(|seal| seal.method != Method::Client)
}

/// The method and key under which `bucket` stores a version that was encrypted by `sent`. Returns
/// `None` for SSE-C, whose envelopes stay as they are.
async fn receiving_kek(
    state: &CoreState,
    bucket: &Bucket,
    origin: Origin,
    sent: Method,
    has_replica_key: bool,
) -> Result<Option<(Method, Kek)>, S3Error> {
    let kms = Kms(state);
    let (encryption, context) = match sent {
        Method::Client if origin == Origin::Rule && bucket.settings.blocks_client_keys => {
            return Err(S3Error::new(ErrorCode::InvalidRequest, "The destination bucket blocks SSE-C."));
        }
        Method::Client => return Ok(None),
        Method::Bucket { .. } => (DefaultEncryption::Server, "".into()),
        // A built-in key would put the copy beyond the reach of a revocation.
        Method::Named { name, is_external: true, .. } if !has_replica_key && !kms.is_external(&name) => {
            let message = format!("The destination has no external key {name}.");
            return Err(S3Error::new(ErrorCode::KmsNotFoundException, message));
        }
        // A version keeps its built-in key at every site, whichever names `--kms-key` lists there.
        Method::Named { ref name, is_external: false, .. }
            if origin == Origin::Site && !kms.has_key(name) =>
        {
            return kms.renewed(sent, bucket.bucket_id()).await.map(Some);
        }
        // One built-in key protects as well as another, so a rule's replica may get the default.
        Method::Named { name, by_bucket, context, .. } => {
            let keeps_name = has_replica_key || kms.has_key(&name);
            (DefaultEncryption::Kms { key: keeps_name.then_some(name), by_bucket }, context)
        }
    };
    kms.current_kek(bucket, &encryption, context).await.map(Some)
}
