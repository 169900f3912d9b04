//! Receives a version that `stria migrate` has read from another S3 store.
//!
//! Unlike a replica, the version arrives as plaintext with S3's headers, and this side computes
//! its ETag. It counts as written here, so replication rules forward it.

use bytes::Bytes;
use stria_base::limits::PART_COUNT_MAX;
use stria_engine::{
    lock::{Lock, Retention},
    object::{Etag, ObjectMeta, Version, VersionId},
};
use stria_gateway::{
    conn::failure::Failure,
    handlers::object::object_meta::{put_content, stored_checksum},
};
use stria_http::Head;
use stria_md5lanes::Md5;
use stria_meta::Bucket;
use stria_migrate::import::ImportedVersion;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{Algorithm, ChecksumType, Hasher},
    content::Content,
};

use super::message::{ReceivedVersion, check_lock_support, malformed};
use crate::services::bodies::BodyFeed;

/// Validates a manifest and the headers of its request. The ETags are not filled in yet.
pub fn describe(
    imported: &ImportedVersion,
    head: &Head,
    bucket: &Bucket,
) -> Result<ReceivedVersion, S3Error> {
    let ImportedVersion { id, is_null, is_delete_marker, modified_ms, size, .. } = *imported;
    let part_count = u16::try_from(imported.part_sizes.len()).ok().filter(|count| *count <= PART_COUNT_MAX);
    let mut meta = ObjectMeta {
        modified_ms,
        etag: Etag {
            md5: [0; 16],
            part_count: part_count.ok_or_else(|| malformed("it has too many parts"))?,
        },
        version: Some(Version { id: VersionId(id), is_null }),
        is_delete_marker,
        ..ObjectMeta::new(size, [0; 16])
    };
    if !is_delete_marker {
        put_content(&mut meta, &Content::parse(head)?)?;
        let retention =
            imported.retention.map(|it| Retention { is_compliance: it.is_compliance, until_ms: it.until_ms });
        meta.lock = Lock { retention, hold: imported.is_held.then_some(true) };
    }
    check_lock_support(&meta, bucket)?;
    let part = |size: &u64| ObjectMeta { modified_ms, ..ObjectMeta::new(*size, [0; 16]) };
    let version = ReceivedVersion { meta, parts: (1..).zip(imported.part_sizes.iter().map(part)).collect() };
    version.validate(true).map_err(malformed)?;
    Ok(version)
}

/// Computes the digests of the bodies that pass through it.
pub struct DigestingFeed<'a, F> {
    feed: F,
    imported: &'a ImportedVersion,
    md5: Md5,
    /// The checksum of all bodies together.
    checksum: Hasher,
    /// The MD5 of each body that has ended.
    digests: Vec<[u8; 16]>,
}

impl<'a, F> DigestingFeed<'a, F> {
    pub fn new(feed: F, imported: &'a ImportedVersion) -> Self {
        Self {
            feed,
            imported,
            md5: Md5::new(),
            checksum: Hasher::new(Algorithm::Crc64Nvme),
            digests: Vec::new(),
        }
    }

    /// The ETag of the version, once all its bodies have ended.
    fn etag(&self) -> Etag {
        match self.imported.part_sizes.len() as u16 {
            0 => Etag { md5: self.digests[0], part_count: 0 },
            part_count => Etag { md5: Md5::of(self.digests.as_flattened()), part_count },
        }
    }
}

impl<F: BodyFeed> BodyFeed for DigestingFeed<'_, F> {
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure> {
        let chunk = self.feed.read(bytes).await?;
        self.md5.update(&chunk);
        self.checksum.update(&chunk);
        Ok(chunk)
    }

    async fn end_body(&mut self) -> Result<(), Failure> {
        self.feed.end_body().await?;
        self.digests.push(std::mem::replace(&mut self.md5, Md5::new()).finish());
        let is_last = self.digests.len() >= self.imported.part_sizes.len();
        match &self.imported.etag {
            Some(expected) if is_last && *expected != self.etag().to_string() => {
                Err(ErrorCode::BadDigest.into())
            }
            _ => Ok(()),
        }
    }

    fn fill_in(&mut self, meta: &mut ObjectMeta) {
        match meta.version {
            None => meta.etag.md5 = *self.digests.last().expect("the part has ended"),
            Some(_) if meta.is_delete_marker => {}
            Some(_) => {
                let checksum =
                    std::mem::replace(&mut self.checksum, Hasher::new(Algorithm::Crc64Nvme)).finish();
                (meta.etag, meta.checksum) =
                    (self.etag(), Some(stored_checksum(&checksum, ChecksumType::FullObject)));
            }
        }
    }
}
