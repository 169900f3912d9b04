//! Receives a version that `stria migrate` has read from another S3 store.
//!
//! Unlike a replica, the version arrives as plaintext with S3's headers, and this side computes
//! its ETag. It counts as written here, so replication rules forward it.

use bytes::Bytes;
use stria_api::link::ImportProgress;
use stria_base::limits::PART_COUNT_MAX;
use stria_engine::{
    EngineError,
    bucket_replication::{Arrival, ReplicationMeta, SenderId},
    calls::{Lookup, PartEntry, ReadRange, UploadLocator},
    lock::{Lock, Retention},
    object::{Etag, ObjectMeta, Version, VersionId, VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_gateway::{
    conn::failure::Failure,
    handlers::object::object_meta::{put_content, stored_checksum, wire_checksum},
};
use stria_hashlanes::Md5;
use stria_http::Head;
use stria_meta::Bucket;
use stria_migrate::import::ImportedVersion;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{Algorithm, Checksum, ChecksumType, Hasher, combine_full_object},
    content::Content,
};

use super::{
    message::{ReceivedVersion, check_lock_support, malformed},
    receive::Receiver,
};
use crate::services::{
    bodies::BodyFeed,
    object_writer::{CommitMode, ObjectWriter},
};

/// Stores an imported version with the bodies in `feed`.
///
/// The upload of a version with parts outlives a broken connection, so that the next message can
/// leave out the parts that have arrived.
pub async fn store(
    receiver: &Receiver<'_>,
    imported: &ImportedVersion,
    head: &Head,
    feed: impl BodyFeed,
) -> Result<(), Failure> {
    let ReceivedVersion { mut meta, parts } = describe(imported, head, receiver.bucket)?;
    let sent = meta.clone();
    let is_plain = receiver.bucket.settings.versioning == Versioning::Off
        && imported.is_null
        && !imported.is_delete_marker;
    let mode = if is_plain { CommitMode::NewObject(WriteCondition::Always) } else { CommitMode::Replica };
    let writer = receiver.begin(&mut meta, mode).await?;
    if is_plain {
        meta.version = None;
    } else if receiver.has_large(&sent).await? {
        return Ok(());
    }
    let mut feed = DigestingFeed::new(feed, imported);
    if parts.is_empty() {
        return receiver.settle(&sent, writer.write_whole(meta, &mut feed).await?).await;
    }
    let mark = upload_mark(receiver, &writer, imported);
    let (upload, stored) = match find_upload(&writer, &mark).await? {
        Some(found) => found,
        None => (writer.create_upload(&mark).await?, Vec::new()),
    };
    let omitted = usize::from(imported.omitted_parts);
    // The upload has been aborted since the sender asked for its progress.
    let stored = stored.get(..omitted).ok_or(EngineError::ConcurrentUpdate)?;
    feed.continue_after(stored).ok_or(EngineError::UnreadableRow)?;
    let mut parts = parts.into_iter().skip(omitted);
    let put = writer.finish_upload(&upload, meta, &mut feed, async |_| Ok(parts.next())).await;
    if feed.is_corrupt || matches!(put, Ok(Ok(()) | Err(EngineError::VersionExists))) {
        writer.abort_uploads(&mark, None).await;
    }
    receiver.settle(&sent, put?).await
}

/// Returns how much of a version has arrived.
pub async fn progress(
    receiver: &Receiver<'_>,
    imported: &ImportedVersion,
) -> Result<ImportProgress, Failure> {
    let locator = receiver.locator.clone();
    let lookup = Lookup { locator, version: VersionSelector::Null, body: false, range: ReadRange::All };
    let source = match receiver.state.gateway.call(receiver.locator.pg, lookup).await {
        Ok(found) => found.meta.import_source(),
        Err(EngineError::NoSuchKey | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    let mut stored_parts = 0;
    if !imported.part_sizes.is_empty() {
        let writer = receiver.writer(&ObjectMeta::new(0, [0; 16]), CommitMode::Replica).await?;
        let upload = find_upload(&writer, &upload_mark(receiver, &writer, imported)).await?;
        stored_parts = upload.map_or(0, |(_, parts)| parts.len() as u16);
    }
    let is_null_version = source == Some(SenderId::of_import(VersionId(imported.id)));
    Ok(ImportProgress { is_null_version, stored_parts })
}

/// Returns the row of an import's upload. It differs whenever the parts must not be reused.
fn upload_mark(receiver: &Receiver<'_>, writer: &ObjectWriter<'_>, imported: &ImportedVersion) -> ObjectMeta {
    let traits = (receiver.sender.map(|sender| sender.id()), &imported.part_sizes, writer.method());
    let arrival = Arrival { time_ms: 0, sender: SenderId::of_import(VersionId(imported.id)) };
    ObjectMeta {
        replication: Some(Box::new(ReplicationMeta { arrival: Some(arrival), ..Default::default() })),
        ..ObjectMeta::new(0, Md5::of(format!("{traits:?}").as_bytes()))
    }
}

/// Returns the upload with `mark`, and its parts up to the first that is missing.
async fn find_upload(
    writer: &ObjectWriter<'_>,
    mark: &ObjectMeta,
) -> Result<Option<(UploadLocator, Vec<PartEntry>)>, EngineError> {
    let Some(upload) = writer.find_uploads(mark).await?.into_iter().next() else { return Ok(None) };
    let parts = writer.stored_parts(&upload).await?.into_iter().zip(1..);
    let parts = parts.map_while(|(part, number)| (part.number == number).then_some(part)).collect();
    Ok(Some((upload, parts)))
}

/// Validates a manifest and the headers of its request. The ETags are not filled in yet.
fn describe(imported: &ImportedVersion, head: &Head, bucket: &Bucket) -> Result<ReceivedVersion, S3Error> {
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
    if usize::from(imported.omitted_parts) >= version.parts.len().max(1) {
        return Err(malformed("it omits its last part"));
    }
    Ok(version)
}

/// Computes the digests of the bodies that pass through it.
struct DigestingFeed<'a, F> {
    feed: F,
    imported: &'a ImportedVersion,
    md5: Md5,
    checksum: Hasher,
    /// The MD5 of each body that has ended.
    digests: Vec<[u8; 16]>,
    /// The checksum of each of them.
    checksums: Vec<Checksum>,
    /// Whether the bodies do not have the expected ETag.
    is_corrupt: bool,
}

impl<'a, F> DigestingFeed<'a, F> {
    fn new(feed: F, imported: &'a ImportedVersion) -> Self {
        Self {
            feed,
            imported,
            md5: Md5::new(),
            checksum: Hasher::new(Algorithm::Crc64Nvme),
            digests: Vec::new(),
            checksums: Vec::new(),
            is_corrupt: false,
        }
    }

    /// Takes the digests of the parts that earlier messages have stored.
    fn continue_after(&mut self, parts: &[PartEntry]) -> Option<()> {
        for PartEntry { meta, .. } in parts {
            self.digests.push(meta.etag.md5);
            self.checksums.push(wire_checksum(meta.checksum.as_ref()?)?.0);
        }
        Some(())
    }

    /// The ETag of the version, once all its bodies have ended.
    fn etag(&self) -> Etag {
        match self.imported.part_sizes.len() as u16 {
            0 => Etag { md5: self.digests[0], part_count: 0 },
            part_count => Etag { md5: Md5::of(self.digests.as_flattened()), part_count },
        }
    }

    /// The checksum of the version, once all its bodies have ended.
    fn whole_checksum(&self) -> Option<Checksum> {
        if self.imported.part_sizes.is_empty() {
            return self.checksums.first().copied();
        }
        let parts = self.checksums.iter().copied().zip(self.imported.part_sizes.iter().copied());
        combine_full_object(Algorithm::Crc64Nvme, &parts.collect::<Vec<_>>())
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
        self.checksums
            .push(std::mem::replace(&mut self.checksum, Hasher::new(Algorithm::Crc64Nvme)).finish());
        let is_last = self.digests.len() >= self.imported.part_sizes.len();
        self.is_corrupt =
            is_last && self.imported.etag.as_ref().is_some_and(|etag| *etag != self.etag().to_string());
        if self.is_corrupt { Err(ErrorCode::BadDigest.into()) } else { Ok(()) }
    }

    fn fill_in(&mut self, meta: &mut ObjectMeta) {
        let is_part = meta.import_source().is_none();
        let checksum = if is_part {
            meta.etag.md5 = *self.digests.last().expect("the part has ended");
            self.checksums.last().copied()
        } else if meta.is_delete_marker {
            None
        } else {
            meta.etag = self.etag();
            self.whole_checksum()
        };
        meta.checksum = checksum.map(|checksum| stored_checksum(&checksum, ChecksumType::FullObject));
    }
}
