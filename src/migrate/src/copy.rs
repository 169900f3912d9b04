//! Copies the versions of one key.
//!
//! A versioned destination gets [`crate::import`] messages. An unversioned one gets PutObject or a
//! multipart upload, which cannot set the modification time. Both keep the boundaries of the parts,
//! and so the ETag. That ETag is checked before the copy becomes visible.

use std::{
    cmp::Ordering,
    io::{self, Cursor, Read},
};

use stria_base::limits::{PART_COUNT_MAX, PUT_BYTES_MAX};
use stria_http::base64;
use stria_s3::checksum::{Algorithm, Hasher};

use crate::{
    MigrationError,
    bucket::BucketMigration,
    client::{Request, RequestError, header, retry, sha256_hex},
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

/// Splits an ETag of S3's form into the MD5 and the number of parts, which is 0 for one piece.
fn parse_etag(etag: &str) -> Option<([u8; 16], u16)> {
    let (md5, count) = etag.split_once('-').unwrap_or((etag, "0"));
    Some((
        const_hex::decode_to_array(md5).ok()?,
        count.parse().ok().filter(|count| *count <= PART_COUNT_MAX)?,
    ))
}

impl BucketMigration<'_> {
    /// Brings one key of the destination up to date.
    pub(crate) fn copy_key(&self, state: &KeyState) -> Result<(), MigrationError> {
        let (migration, key) = (self.migration, &*state.key);
        let pairing = pair(&state.originals, &state.copies, self.destination.is_versioned);
        // Deletions come first, because an outdated copy may occupy the id `null`.
        for extra in pairing.extra.iter().filter(|_| migration.options.deletes) {
            let deleted =
                self.destination.store.fetch(&self.destination.version_request("DELETE", key, extra));
            migration.tolerate(self.subject(key, extra), deleted.map(|_| lock(&self.counts).deleted += 1))?;
        }
        for pair in &pairing.pairs {
            let original = pair.original;
            // Without versions, a newer object at the destination is replaced only on request.
            let is_outdated = |copy: &ListedVersion| match original.modified_s().cmp(&copy.modified_s()) {
                _ if self.destination.is_versioned => false,
                Ordering::Greater => true,
                Ordering::Equal => copy.etag != original.etag,
                Ordering::Less => copy.etag != original.etag && migration.options.deletes,
            };
            let progress = state.progress.of_version(original.size);
            if pair.copy.is_none_or(is_outdated) {
                let copied = self.copy_version(key, pair, &|bytes| progress.advance(bytes)).map(|()| {
                    let mut counts = lock(&self.counts);
                    counts.copied += 1;
                    counts.copied_bytes += original.size;
                });
                migration.tolerate(self.subject(key, original), copied)?;
            }
        }
        Ok(())
    }

    fn copy_version(&self, key: &str, pair: &Pair<'_>, on_bytes: &dyn Fn(u64)) -> Result<(), RequestError> {
        let original = pair.original;
        if original.is_delete_marker {
            let layout = Layout { part_sizes: Vec::new(), etag: None };
            return retry(|| self.import(key, pair, (&Metadata::default(), &layout), &mut io::empty()));
        }
        let mut layout = self.layout(key, original)?;
        if !layout.part_sizes.is_empty() {
            self.abort_uploads(key)?;
        }
        let mut mismatches = 0;
        loop {
            let copied = retry(|| {
                let (metadata, mut content) = self.migration.open(self.source, (key, original), on_bytes)?;
                // The ETag is not an MD5 under SSE-KMS, nor for MinIO's encrypted parts.
                if metadata.encryption.as_ref().is_some_and(|method| method != "AES256" || mismatches > 0) {
                    layout.etag = None;
                }
                match self.destination.is_versioned {
                    true => self.import(key, pair, (&metadata, &layout), &mut content),
                    false => self.put(key, original.size, (&metadata, &layout), &mut content),
                }
            });
            match copied {
                Err(error) if error.is("BadDigest") && mismatches < 2 => mismatches += 1,
                outcome => return outcome,
            }
            // A repeated mismatch is not due to the network. The ETag of the copy will differ, so
            // verification will compare the contents and report it.
            if mismatches == 2 {
                layout.etag = None;
            }
        }
    }

    /// Asks the source for the sizes of a version's parts.
    fn layout(&self, key: &str, version: &ListedVersion) -> Result<Layout, RequestError> {
        let count = parse_etag(&version.etag).map(|(_, count)| count);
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

    /// Aborts the uploads that an interrupted run has left for a key.
    fn abort_uploads(&self, key: &str) -> Result<(), RequestError> {
        let (bucket, store) = (self.destination, self.destination.store);
        // A key with control characters makes the listing invalid XML.
        let listed = store
            .fetch(&bucket.request("GET", "uploads").query("prefix", key).query("max-uploads", "100"))?;
        for upload in
            listed.xml().unwrap_or_default().all("Upload").filter(|it| it.text_of("Key") == Some(key))
        {
            let id = upload.text_of("UploadId").unwrap_or_default();
            store.fetch_optional(&bucket.key_request("DELETE", key).query("uploadId", id))?;
        }
        Ok(())
    }

    fn import(
        &self,
        key: &str,
        Pair { original, id, .. }: &Pair<'_>,
        (metadata, layout): (&Metadata, &Layout),
        content: &mut dyn Read,
    ) -> Result<(), RequestError> {
        let version = ImportedVersion {
            id: *id,
            is_null: original.id == NULL,
            is_delete_marker: original.is_delete_marker,
            modified_ms: original.modified_ms,
            size: original.size,
            part_sizes: layout.part_sizes.clone(),
            etag: layout.etag.clone(),
            retention: metadata.retention,
            // A new retention could not be undone.
            skips_default_retention: true,
            is_held: metadata.is_held,
            is_encrypted: metadata.encryption.is_some(),
        };
        let manifest = format!("{{\"import\":{}}}", serde_json::to_string(&version).expect("it has no maps"));
        let mut request = Request::new("PUT", &format!("/-/v1/replica/{}/{key}", self.destination.name))
            .header(MANIFEST_LENGTH, manifest.len().to_string())
            .header(MANIFEST_SHA256, sha256_hex(manifest.as_bytes()));
        request.headers.extend(metadata.request_headers());
        request.timeout = self.migration.transfer_timeout(original.size);
        let mut sizes = if version.part_sizes.is_empty() { vec![version.size] } else { version.part_sizes };
        let bytes = original.size + (manifest.len() + sizes.len() * CHECKSUM_BYTES) as u64;
        sizes.reverse();
        let checksum = Hasher::new(Algorithm::Crc64Nvme);
        let mut message = Message { pending: Cursor::new(manifest.into()), content, sizes, checksum };
        self.destination.store.upload(request, bytes, &mut message).map(drop)
    }

    fn put(
        &self,
        key: &str,
        size: u64,
        (metadata, layout): (&Metadata, &Layout),
        content: &mut dyn Read,
    ) -> Result<(), RequestError> {
        let (bucket, store) = (self.destination, self.destination.store);
        let mut request = bucket.key_request(if layout.part_sizes.is_empty() { "PUT" } else { "POST" }, key);
        request.headers = metadata.request_headers();
        if metadata.encryption.is_some() && !self.uses_kms {
            request = request.header("x-amz-server-side-encryption", "AES256");
        }
        let md5 = layout.etag.as_deref().and_then(parse_etag).map(|(md5, _)| md5);
        if layout.part_sizes.is_empty() {
            request.headers.extend(md5.map(|md5| ("content-md5".to_owned(), base64::encode(&md5).into())));
            request.timeout = self.migration.transfer_timeout(size);
            return store.upload(request, size, content).map(drop);
        }
        let created = store.fetch(&request.query("uploads", ""))?.xml()?;
        let id =
            created.text_of("UploadId").ok_or(RequestError::Unexpected("the response names no upload"))?;
        let upload = |method| bucket.key_request(method, key).query("uploadId", id);
        let mut complete = || {
            let (mut parts, mut md5s) = (String::new(), Hasher::new(Algorithm::Md5));
            for (number, size) in (1..).zip(&layout.part_sizes) {
                let mut request = upload("PUT").query("partNumber", &u16::to_string(&number));
                request.timeout = self.migration.transfer_timeout(*size);
                let response = store.upload(request, *size, content)?;
                let etag = header(&response.headers, "etag").unwrap_or_default().trim_matches('"');
                md5s.update(&const_hex::decode(etag).unwrap_or_default());
                parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            }
            if !self.uses_kms && md5.is_some_and(|md5| md5s.finish().digest.as_bytes() != md5) {
                let (endpoint, message) =
                    (store.endpoint.clone(), "The parts do not match the ETag.".to_owned());
                return Err(RequestError::Refused {
                    endpoint,
                    status: 400,
                    code: "BadDigest".to_owned(),
                    message,
                });
            }
            let request =
                upload("POST").body(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"));
            let is_complete = store.fetch(&request)?.xml()?.name != "Error";
            is_complete.then_some(()).ok_or(RequestError::Unexpected("the upload could not be completed"))
        };
        complete().inspect_err(|_| drop(store.open(&upload("DELETE"))))
    }
}

/// The body of an import message.
struct Message<'a> {
    /// The manifest, or the checksum of the body that has just ended.
    pending: Cursor<Vec<u8>>,
    content: &'a mut dyn Read,
    /// The unsent bytes of each body, with the current one last.
    sizes: Vec<u64>,
    checksum: Hasher,
}

impl Read for Message<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match (self.pending.read(buffer)?, self.sizes.last_mut()) {
            (0, Some(0)) if !buffer.is_empty() => {
                let checksum =
                    std::mem::replace(&mut self.checksum, Hasher::new(Algorithm::Crc64Nvme)).finish();
                self.pending = Cursor::new(checksum.digest.as_bytes().to_vec());
                self.sizes.pop();
                self.pending.read(buffer)
            }
            (0, Some(unsent)) => {
                let read = self.content.take(*unsent).read(buffer)?;
                self.checksum.update(&buffer[..read]);
                *unsent -= read as u64;
                Ok(read)
            }
            (read, _) => Ok(read),
        }
    }
}
