//! Copies the versions of one key.
//!
//! Each travels as a [`crate::import`] message, which keeps its modification time and the
//! boundaries of its parts, and so its ETag. The content is checked before the copy becomes
//! visible: against that ETag if it is an MD5, and otherwise against a first reading of the source.

use std::io::{self, Cursor, Read};

use stria_api::{
    link::ImportProgress,
    routes::{Call, PutReplica},
};
use stria_base::limits::{PART_COUNT_MAX, PUT_BYTES_MAX};
use stria_s3::checksum::{Algorithm, Checksum, Hasher};

use crate::{
    MigrationError,
    bucket::BucketMigration,
    client::{Request, RequestError, Transient, header, retry, sha256_hex},
    import::{CHECKSUM_BYTES, ImportedVersion, MANIFEST_LENGTH, MANIFEST_SHA256},
    listing::{ListedVersion, NULL},
    lock,
    object::Metadata,
    pairing::{Pair, pair},
    pass::KeyState,
};

/// The part size for a large object whose own parts are unknown.
const PART_BYTES: u64 = 1 << 30;

/// The parts of a copy, and the ETag that they must yield.
struct Layout {
    /// Empty for an object in one piece.
    part_sizes: Vec<u64>,
    etag: Option<String>,
}

/// Returns the number of parts in an ETag of S3's form, which is 0 for one piece.
fn part_count(etag: &str) -> Option<u16> {
    let (md5, count) = etag.split_once('-').unwrap_or((etag, "0"));
    const_hex::decode_to_array::<_, 16>(md5).ok()?;
    count.parse().ok().filter(|count| *count <= PART_COUNT_MAX)
}

impl Pair<'_> {
    /// Returns what the listing says about the original.
    fn describe(&self) -> ImportedVersion {
        ImportedVersion {
            id: self.id,
            is_null: self.original.id == NULL,
            is_delete_marker: self.original.is_delete_marker,
            modified_ms: self.original.modified_ms,
            size: self.original.size,
            // A new retention could not be undone.
            skips_default_retention: true,
            ..ImportedVersion::default()
        }
    }
}

impl ImportedVersion {
    /// Returns the sizes of the bodies that its message carries.
    fn body_sizes(&self) -> Vec<u64> {
        match self.part_sizes.is_empty() {
            true => vec![self.size],
            false => self.part_sizes[self.omitted_parts.into()..].to_vec(),
        }
    }
}

impl BucketMigration<'_> {
    /// Brings one key of the destination up to date.
    pub(crate) fn copy_key(&self, state: &KeyState) -> Result<(), MigrationError> {
        let (migration, key) = (self.migration, &*state.key);
        let pairing = pair(&state.originals, &state.copies, self.destination.is_versioned);
        let mut is_complete = true;
        for pair in &pairing.pairs {
            let progress = state.progress.of_version(pair.original.size);
            let copy = || {
                if self.needs_copy(key, pair)? {
                    self.copy_version(key, pair, &|bytes| progress.advance(bytes))?;
                    let mut counts = lock(&self.counts);
                    counts.copied += 1;
                    counts.copied_bytes += pair.original.size;
                }
                Ok(())
            };
            let outcome = copy();
            is_complete &= outcome.is_ok();
            migration.tolerate(self.subject(key, pair.original), outcome)?;
        }
        // Nothing is deleted before its replacement is stored. While an outdated copy occupies the
        // id `null`, the destination gives its replacement a regular id.
        if is_complete && migration.options.deletes {
            for extra in &pairing.extra {
                migration.tolerate(self.subject(key, extra), self.delete_extra(state, extra))?;
            }
        }
        Ok(())
    }

    fn delete_extra(&self, state: &KeyState, extra: &ListedVersion) -> Result<(), RequestError> {
        if self.find_hidden(state)?.is_none() {
            self.destination.store.fetch(&self.destination.version_request("DELETE", &state.key, extra))?;
            lock(&self.counts).deleted += 1;
        }
        Ok(())
    }

    /// Returns the ETag of an object that the source serves although it does not list it.
    pub(crate) fn find_hidden(&self, state: &KeyState) -> Result<Option<String>, RequestError> {
        if !state.originals.is_empty() {
            return Ok(None);
        }
        match self.source.store.fetch(&self.source.key_request("HEAD", &state.key)) {
            Ok(found) => {
                Ok(Some(header(&found.headers, "etag").unwrap_or_default().trim_matches('"').into()))
            }
            // MinIO responds with 400 to a key that it cannot store, such as `a//b`.
            Err(RequestError::Refused { status: 404, .. }) => Ok(None),
            Err(RequestError::Refused { status: 400, .. }) if self.migration.is_from_minio() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn needs_copy(&self, key: &str, pair: &Pair<'_>) -> Result<bool, RequestError> {
        let Some(copy) = pair.copy else { return Ok(true) };
        let (original_s, copy_s) = (pair.original.modified_s(), copy.modified_s());
        Ok(match () {
            () if self.destination.is_versioned => false,
            () if original_s == copy_s => !self.is_copy(key, pair, copy)?,
            // A newer object at the destination is replaced only on request.
            () => original_s > copy_s || self.migration.options.deletes,
        })
    }

    /// Returns whether `copy` is known to have the content of its original. Encryption at the
    /// source can give the two different ETags.
    pub(crate) fn is_copy(
        &self,
        key: &str,
        pair: &Pair<'_>,
        copy: &ListedVersion,
    ) -> Result<bool, RequestError> {
        Ok(copy.etag == pair.original.etag
            || copy.id != NULL
            || self.import_progress(key, &pair.describe())?.is_null_version)
    }

    fn copy_version(&self, key: &str, pair: &Pair<'_>, on_bytes: &dyn Fn(u64)) -> Result<(), RequestError> {
        if pair.original.is_delete_marker {
            let (version, metadata) = (pair.describe(), Metadata::default());
            return retry(|| self.import(key, (&version, &metadata), &mut io::empty(), Vec::new()));
        }
        let Layout { part_sizes, etag } = self.layout(key, pair.original)?;
        let mut version = ImportedVersion { part_sizes, etag, ..pair.describe() };
        let mut mismatches = 0;
        loop {
            match retry(|| self.transfer(key, pair.original, &mut version, on_bytes)) {
                Err(error) if error.is("BadDigest") && mismatches < 2 => mismatches += 1,
                outcome => return outcome,
            }
            // A repeated mismatch is not due to the network, so the ETag is no MD5.
            if mismatches == 2 {
                version.etag = None;
            }
        }
    }

    /// Sends the part of a version that the destination lacks.
    fn transfer(
        &self,
        key: &str,
        original: &ListedVersion,
        version: &mut ImportedVersion,
        on_bytes: &dyn Fn(u64),
    ) -> Result<(), RequestError> {
        let has_parts = !version.part_sizes.is_empty();
        if has_parts {
            version.is_encrypted = Metadata::fetch(self.source, key, original)?.encryption.is_some();
            // The rest must not be empty, because no range could name it.
            let last = version.part_sizes.iter().rposition(|size| *size > 0).unwrap_or(0);
            version.omitted_parts = self.import_progress(key, version)?.stored_parts.min(last as u16);
            if version.omitted_parts == 0 {
                self.abort_uploads(Some(key))?;
            }
        }
        let sizes = version.body_sizes();
        let offset = original.size - sizes.iter().sum::<u64>();
        let open = || self.migration.open(self.source, (key, original), offset, on_bytes);
        let (mut metadata, mut content) = open()?;
        // The ETag is not an MD5 under SSE-KMS, nor for MinIO's encrypted parts.
        let is_from_minio = self.migration.is_from_minio();
        if metadata.encryption.as_ref().is_some_and(|it| it != "AES256" || has_parts && is_from_minio) {
            version.etag = None;
        }
        let mut checksums = Vec::new();
        if version.etag.is_none() {
            let failed = |error| self.source.store.connection_error(error);
            for size in sizes {
                checksums.push(digest(Algorithm::Crc64Nvme, &mut content, size).map_err(failed)?);
            }
            (metadata, content) = open()?;
        }
        if is_from_minio {
            metadata.leave_minio_tier();
        }
        version.retention = metadata.retention;
        version.is_held = metadata.is_held;
        version.is_encrypted = metadata.encryption.is_some();
        self.import(key, (version, &metadata), &mut content, checksums)
    }

    /// Asks the source for the sizes of a version's parts.
    fn layout(&self, key: &str, version: &ListedVersion) -> Result<Layout, RequestError> {
        let count = part_count(&version.etag);
        let mut part_sizes = if count == Some(1) { vec![version.size] } else { Vec::new() };
        for number in 1..=count.filter(|count| *count > 1).unwrap_or(0) {
            let request =
                self.source.version_request("HEAD", key, version).query("partNumber", &number.to_string());
            let size = match self.source.store.fetch(&request) {
                Ok(part) => header(&part.headers, "content-length").and_then(|size| size.parse().ok()),
                Err(error) if error.is_transient() => return Err(error),
                Err(_) => None,
            };
            // A store that ignores the part number describes the whole object.
            let Some(size) = size.filter(|size| *size < version.size || number > 1) else { break };
            part_sizes.push(size);
        }
        let whole = [version.size];
        let bodies = if part_sizes.is_empty() { &whole } else { &part_sizes[..] };
        if count == Some(part_sizes.len() as u16)
            && bodies.iter().all(|size| *size <= PUT_BYTES_MAX)
            && bodies.iter().sum::<u64>() == version.size
        {
            return Ok(Layout { part_sizes, etag: Some(version.etag.to_lowercase()) });
        }
        let part_bytes = PART_BYTES.max(version.size.div_ceil(PART_COUNT_MAX.into()));
        let count = if version.size <= PUT_BYTES_MAX { 0 } else { version.size.div_ceil(part_bytes) };
        Ok(Layout {
            part_sizes: (0..count).map(|nth| part_bytes.min(version.size - nth * part_bytes)).collect(),
            etag: None,
        })
    }

    /// Aborts the uploads that interrupted runs have left for a key, or in the whole bucket.
    pub(crate) fn abort_uploads(&self, key: Option<&str>) -> Result<(), RequestError> {
        let (bucket, store) = (self.destination, self.destination.store);
        let request = bucket.request("GET", "uploads").query_if("prefix", key).query("max-uploads", "500");
        // A key with control characters makes the listing invalid XML.
        for upload in store.fetch(&request)?.xml().unwrap_or_default().all("Upload") {
            let [name, id] = ["Key", "UploadId"].map(|field| upload.text_of(field).unwrap_or_default());
            if key.is_none_or(|key| key == name) {
                store.fetch_optional(&bucket.key_request("DELETE", name).query("uploadId", id))?;
            }
        }
        Ok(())
    }

    /// Returns a message of the given kind, without a body, and its manifest.
    fn message(&self, kind: &str, key: &str, version: &ImportedVersion) -> (Request, String) {
        let manifest = format!("{{\"{kind}\":{}}}", serde_json::to_string(version).expect("it has no maps"));
        let path = PutReplica::path(&[self.destination.name, ""]) + key;
        let request = self.destination.request_for(PutReplica::METHOD, &path);
        let request = request
            .header(MANIFEST_LENGTH, manifest.len().to_string())
            .header(MANIFEST_SHA256, sha256_hex(manifest.as_bytes()));
        (request, manifest)
    }

    fn import_progress(&self, key: &str, version: &ImportedVersion) -> Result<ImportProgress, RequestError> {
        let (request, manifest) = self.message("progress", key, version);
        self.destination.store.fetch(&request.body(manifest))?.parse()
    }

    /// Sends a version. Its bodies must have `checksums`, unless that is empty.
    fn import(
        &self,
        key: &str,
        (version, metadata): (&ImportedVersion, &Metadata),
        content: &mut dyn Read,
        mut checksums: Vec<Checksum>,
    ) -> Result<(), RequestError> {
        let (mut request, manifest) = self.message("import", key, version);
        let mut sizes = version.body_sizes();
        let bytes = sizes.iter().sum::<u64>() + (manifest.len() + sizes.len() * CHECKSUM_BYTES) as u64;
        request.headers.extend(metadata.request_headers());
        request.timeout = self.migration.transfer_timeout(bytes);
        sizes.reverse();
        checksums.reverse();
        let (pending, hasher) = (Cursor::new(manifest.into()), Hasher::new(Algorithm::Crc64Nvme));
        let mut message = Message { pending, content, sizes, checksums, hasher };
        self.destination.store.upload(&request.header("content-length", bytes.to_string()), &mut message)?;
        Ok(())
    }
}

/// Returns the checksum of the next `bytes` bytes of `content`.
pub(crate) fn digest(algorithm: Algorithm, content: &mut dyn Read, bytes: u64) -> io::Result<Checksum> {
    let (mut content, mut hasher) = (content.take(bytes), Hasher::new(algorithm));
    let mut buffer = vec![0; bytes.clamp(1, 256 << 10) as usize];
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(hasher.finish()),
            read => hasher.update(&buffer[..read]),
        }
    }
}

/// The body of an import message.
struct Message<'a> {
    /// The manifest, or the checksum of the body that has just ended.
    pending: Cursor<Vec<u8>>,
    content: &'a mut dyn Read,
    /// The unsent bytes of each body, with the current one last.
    sizes: Vec<u64>,
    /// The checksums of an earlier reading, in the same order; empty if there was none.
    checksums: Vec<Checksum>,
    hasher: Hasher,
}

impl Read for Message<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match (self.pending.read(buffer)?, self.sizes.last_mut()) {
            (0, Some(0)) if !buffer.is_empty() => {
                let computed =
                    std::mem::replace(&mut self.hasher, Hasher::new(Algorithm::Crc64Nvme)).finish();
                let checksum = self.checksums.pop().unwrap_or(computed);
                self.pending = Cursor::new(checksum.digest.as_bytes().to_vec());
                self.sizes.pop();
                self.pending.read(buffer)
            }
            (0, Some(unsent)) => {
                let read = self.content.take(*unsent).read(buffer)?;
                self.hasher.update(&buffer[..read]);
                *unsent -= read as u64;
                Ok(read)
            }
            (read, _) => Ok(read),
        }
    }
}
