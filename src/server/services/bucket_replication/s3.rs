//! Replicates versions to any S3 endpoint, through PutObject and multipart uploads.
//!
//! The endpoint assigns its own version ids and makes the last write current. A repeated request
//! therefore leaves a duplicate, and a late one can hide a newer version. Whenever that may have
//! happened, a later check compares the endpoint's current version with ours and sends ours again.

use std::{cell::Cell, collections::BTreeMap, sync::Arc};

use stria_bucket::TagSet;
use stria_engine::{
    bucket_replication::{SOURCE_METADATA, VersionState},
    object::{ObjectMeta, StorageClass},
    outbox::{JobResult, SentVersion},
};
use stria_env::sync::{Semaphore, join_all};
use stria_gateway::{
    conn::failure::Failure,
    context::{
        kms::Kms,
        remotes::{BufferedResponse, Endpoint, Remotes},
    },
    handlers::events::iso_time,
};
use stria_http::{
    base64,
    percent::{Keep, encode},
};
use stria_remote::{HttpRequest, RequestBody};
use stria_s3::{
    checksum::{Algorithm, Hasher},
    config::stored_tagging,
};
use stria_sse::{Kek, KeyEnvelope, Method};

use super::{BodySender, RESPONSE_BYTES_MAX, Transfer, sent, upload};
use crate::services::{
    bodies::{OpenVersion, completion_document},
    courier::{JobError, body_memory_bytes, transfer_shares},
};

/// The most parts of one version that are in flight.
const CONCURRENT_PARTS_MAX: usize = 8;

type Headers = Vec<(String, Vec<u8>)>;

/// A bucket at an S3 endpoint.
pub(super) struct S3Destination<'a> {
    pub(super) transfer: &'a Transfer<'a>,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) bucket: &'a str,
}

/// Fails unless the response reports success. CompleteMultipartUpload may fail with status 200.
fn successful(response: BufferedResponse) -> Result<BufferedResponse, JobError> {
    match response.status {
        200..300 if response.element("Code").is_none() => Ok(response),
        400 if response.error_code().as_deref() == Some("InvalidStorageClass") => {
            Err(JobError::Permanent(format!(
                "{}; name a StorageClass that it supports in the rule's Destination",
                response.describe()
            )))
        }
        _ => Err(response.into()),
    }
}

fn version_id(response: &BufferedResponse) -> Option<String> {
    // Stria has the id of a slow completion in the document.
    let id = response.header("x-amz-version-id").map(str::to_owned).or_else(|| response.element("VersionId"));
    id.filter(|id| id.len() <= 1024)
}

fn lock_mode(is_compliance: bool) -> &'static str {
    if is_compliance { "COMPLIANCE" } else { "GOVERNANCE" }
}

impl S3Destination<'_> {
    pub(super) async fn send(&self, version: VersionState, is_check: bool) -> Result<JobResult, JobError> {
        let (meta, is_uncertain) = match version {
            _ if is_check => return self.check_current().await.map(|()| JobResult::Done),
            VersionState::Present(meta) => (*meta, self.transfer.delivery.is_uncertain),
            VersionState::Deleted(_) | VersionState::Absent => return Ok(JobResult::Done),
        };
        let known = self.transfer.progress(&meta).and_then(|progress| progress.remote_version.clone());
        if let Some(id) = &known
            && self.update(&meta, id).await?
        {
            return Ok(JobResult::Sent(sent(&meta)));
        }
        // A copy that is not the first of its version may land on top of a newer one.
        let needs_verification = is_uncertain || self.transfer.task.is_resend || known.is_some();
        let revision = sent(&meta).revision;
        let remote_version = self.create(meta).await?;
        Ok(JobResult::Sent(SentVersion { revision, remote_version, needs_verification }))
    }

    fn request(&self, method: &'static str, query: &[(&str, &str)]) -> HttpRequest {
        let path = format!("/{}/{}", self.bucket, String::from_utf8_lossy(&self.transfer.task.key));
        let query = query.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        HttpRequest { query, ..HttpRequest::new(method, path) }
    }

    async fn fetch(&self, request: HttpRequest) -> Result<BufferedResponse, JobError> {
        Ok(Remotes(&self.transfer.courier.state).fetch(&self.endpoint, request, RESPONSE_BYTES_MAX).await?)
    }

    async fn send_document(
        &self,
        mut request: HttpRequest,
        document: Vec<u8>,
    ) -> Result<BufferedResponse, JobError> {
        request
            .headers
            .push(("content-md5".into(), Hasher::of(Algorithm::Md5, &document).to_base64().into()));
        successful(self.fetch(HttpRequest { body: RequestBody::Bytes(document.into()), ..request }).await?)
    }

    /// The value of the user metadata that names a copy's source.
    fn source_name(&self, meta: &ObjectMeta) -> String {
        format!(
            "{}/{:032x}",
            self.transfer.courier.state.site_name(),
            meta.version.map_or(0, |version| version.id.0)
        )
    }

    /// Sends our newest version of the key again, unless it is the endpoint's current one.
    async fn check_current(&self) -> Result<(), JobError> {
        let engine = self.transfer.courier.state.router.engine();
        let Some(newest) = engine.replication().newest_version_meta(&self.transfer.locator).await? else {
            return Ok(());
        };
        // A pending version is on its way, and one that no rule covers stays here.
        if self
            .transfer
            .progress(&newest)
            .is_none_or(|it| it.status != stria_engine::bucket_replication::ReplicationStatus::Completed)
        {
            return Ok(());
        }
        let response = self.fetch(self.request("HEAD", &[])).await?;
        let is_current = match response.status {
            404 => newest.is_delete_marker,
            // An object without a source of ours was written by someone else, and stays current.
            _ => {
                successful(response)?.header(&format!("x-amz-meta-{SOURCE_METADATA}")).is_none_or(|source| {
                    let own = self.source_name(&newest);
                    source == own || source.split('/').next() != own.split('/').next()
                })
            }
        };
        if !is_current && !engine.replication().is_echo(&self.transfer.locator, &newest).await? {
            self.transfer.authorize(&newest).await?;
            self.create(newest).await?;
        }
        Ok(())
    }

    /// Brings the tags and lock of an existing copy up to date. Returns false if the copy is gone.
    async fn update(&self, meta: &ObjectMeta, id: &str) -> Result<bool, JobError> {
        let response = self.fetch(self.request("HEAD", &[("versionId", id)])).await?;
        match response.status {
            405 => return Ok(meta.is_delete_marker),
            400 | 404 => return Ok(false),
            _ => drop(successful(response)?),
        }
        let put = async |resource: &str, document: String| {
            let mut request = self.request("PUT", &[(resource, ""), ("versionId", id)]);
            if resource == "retention" {
                request.headers.push(("x-amz-bypass-governance-retention".into(), "true".into()));
            }
            self.send_document(request, document.into()).await.map(drop)
        };
        let stamps = stria_engine::bucket_replication::merge::stamps_of(meta);
        let has_changed = |stamp: stria_engine::bucket_replication::Stamp| stamp.0 != 0;
        if has_changed(stamps.tags) {
            put("tagging", format!("<Tagging>{}</Tagging>", stored_tagging(&TagSet::decode(&meta.tags))))
                .await?;
        }
        if let Some(is_on) = meta.lock.hold.filter(|_| has_changed(stamps.hold)) {
            put(
                "legal-hold",
                format!("<LegalHold><Status>{}</Status></LegalHold>", if is_on { "ON" } else { "OFF" }),
            )
            .await?;
        }
        let now_ms = self.transfer.courier.state.now_ms();
        if has_changed(stamps.retention) && meta.lock.retention.is_none_or(|it| it.until_ms > now_ms) {
            let fields = meta.lock.retention.map(|it| {
                format!(
                    "<Mode>{}</Mode><RetainUntilDate>{}</RetainUntilDate>",
                    lock_mode(it.is_compliance),
                    iso_time(it.until_ms)
                )
            });
            put("retention", format!("<Retention>{}</Retention>", fields.unwrap_or_default())).await?;
        }
        Ok(true)
    }

    /// The headers that give a new copy the metadata of its source.
    fn headers_of(&self, meta: &ObjectMeta, method: Option<&Method>) -> Headers {
        let overrides = self.transfer.overrides(meta);
        let mut headers: Headers =
            meta.headers.iter().map(|(name, value)| (name.name().into(), value.to_vec())).collect();
        let user = meta.user.iter().filter(|(name, _)| **name != *SOURCE_METADATA.as_bytes());
        headers.extend(
            user.map(|(name, value)| {
                (format!("x-amz-meta-{}", String::from_utf8_lossy(name)), value.to_vec())
            }),
        );
        let mut add = |name: &str, value: &str| headers.push((name.into(), value.into()));
        add(&format!("x-amz-meta-{SOURCE_METADATA}"), &self.source_name(meta));
        let own_class =
            Some(meta.storage_class).filter(|class| *class != StorageClass::Standard).map(StorageClass::name);
        overrides.storage_class.as_deref().or(own_class).inspect(|class| add("x-amz-storage-class", class));
        let mut tags = Vec::new();
        for (key, value) in TagSet::decode(&meta.tags).pairs() {
            encode(key.as_bytes(), Keep::Unreserved, &mut tags);
            tags.push(b'=');
            encode(value.as_bytes(), Keep::Unreserved, &mut tags);
            tags.push(b'&');
        }
        tags.pop().inspect(|_| add("x-amz-tagging", &String::from_utf8_lossy(&tags)));
        if let Some(retention) =
            meta.lock.retention.filter(|it| it.until_ms > self.transfer.courier.state.now_ms())
        {
            add("x-amz-object-lock-mode", lock_mode(retention.is_compliance));
            add("x-amz-object-lock-retain-until-date", &iso_time(retention.until_ms));
        }
        meta.lock
            .hold
            .inspect(|is_on| add("x-amz-object-lock-legal-hold", if *is_on { "ON" } else { "OFF" }));
        if let Some(method) = method {
            let is_kms = matches!(method, Method::Named { .. });
            add("x-amz-server-side-encryption", if is_kms { "aws:kms" } else { "AES256" });
            overrides
                .kms_key
                .as_ref()
                .filter(|_| is_kms)
                .inspect(|key| add("x-amz-server-side-encryption-aws-kms-key-id", key));
        }
        headers
    }

    /// Creates a copy of a version, and returns the id that the endpoint has given it.
    async fn create(&self, meta: ObjectMeta) -> Result<Option<String>, JobError> {
        let Transfer { courier, locator, .. } = self.transfer;
        if meta.is_delete_marker {
            return Ok(version_id(&successful(self.fetch(self.request("DELETE", &[])).await?)?));
        }
        let method = KeyEnvelope::decode(&meta.seal).map(|seal| seal.method);
        let kek = match &method {
            Some(Method::Client) => {
                return Err(JobError::Permanent("SSE-C objects can be replicated only to Stria".into()));
            }
            Some(method) => {
                Some(Kms(&courier.state).kek(method, locator.bucket).await.map_err(Failure::from)?)
            }
            None => None,
        };
        let _memory = self.transfer.reserve_memory(&meta).await;
        let version = OpenVersion::open(&courier.state, locator, meta).await?;
        let headers = self.headers_of(&version.meta, method.as_ref());
        // The ETag of an object under SSE-KMS is not its MD5.
        let source = CopySource {
            version: &version,
            kek: kek.as_ref(),
            has_md5: !matches!(method, Some(Method::Named { .. })),
        };
        if version.parts.is_empty() {
            return Ok(version_id(
                &self.put_body(&source, 0, HttpRequest { headers, ..self.request("PUT", &[]) }).await?,
            ));
        }
        let created = successful(
            self.fetch(HttpRequest { headers, ..self.request("POST", &[("uploads", "")]) }).await?,
        )?;
        let id = &created
            .element("UploadId")
            .filter(|id| id.len() <= 1024)
            .ok_or_else(|| JobError::unavailable("the response names no upload"))?;
        let completed = self.put_parts(&source, id).await;
        if completed.is_err() {
            drop(self.fetch(self.request("DELETE", &[("uploadId", id)])).await);
        }
        Ok(version_id(&completed?))
    }

    /// Uploads the parts and completes the upload. The transfer's reservation covers one part at a
    /// time. Each further one takes spare memory, and returns it before the next begins.
    async fn put_parts(
        &self,
        source: &CopySource<'_>,
        upload_id: &str,
    ) -> Result<BufferedResponse, JobError> {
        let transfer = self.transfer;
        let memory = &transfer.courier.state.transit_memory;
        let shares = transfer_shares(&transfer.source.owner, &transfer.delivery.job.destination);
        let bytes = body_memory_bytes(&source.version.meta);
        let reserved = Semaphore::new(1);
        let parts = &source.version.parts;
        let next = Cell::new(0);
        let workers = (0..CONCURRENT_PARTS_MAX).map(|_| async {
            let mut etags = Vec::new();
            loop {
                let _memory = memory.take_reserved_or_spare(&reserved, &shares, bytes).await;
                let index = next.replace(next.get() + 1);
                let Some((number, _)) = parts.get(index) else { return Ok::<_, JobError>(etags) };
                let etag = self.put_part(source, index, upload_id).await;
                // After a failure no part begins. Those in flight end before the upload is aborted.
                etags.push((*number, etag.inspect_err(|_| next.set(parts.len()))?));
            }
        });
        let mut etags = BTreeMap::<u16, String>::new();
        for uploaded in join_all(workers).await {
            etags.extend(uploaded?);
        }
        let document = completion_document(etags.into_iter());
        self.send_document(self.request("POST", &[("uploadId", upload_id)]), document).await
    }

    /// Uploads the part at `index`, and returns its ETag.
    async fn put_part(
        &self,
        source: &CopySource<'_>,
        index: usize,
        upload_id: &str,
    ) -> Result<String, JobError> {
        let (number, _) = &source.version.parts[index];
        let request = self.request("PUT", &[("partNumber", &number.to_string()), ("uploadId", upload_id)]);
        let response = self.put_body(source, index, request).await?;
        response.part_etag().map(str::to_owned).ok_or_else(|| {
            JobError::Permanent("the destination has returned no valid ETag for a part".into())
        })
    }

    async fn put_body(
        &self,
        source: &CopySource<'_>,
        index: usize,
        mut request: HttpRequest,
    ) -> Result<BufferedResponse, JobError> {
        let meta = source.version.parts.get(index).map_or(&source.version.meta, |(_, part)| part);
        let mut md5 = base64::encode(&meta.etag.md5);
        if !source.has_md5 {
            let (mut reader, mut hasher) =
                (source.version.read(index, source.kek).await?, Hasher::new(Algorithm::Md5));
            while let Some(chunk) = reader.next().await? {
                hasher.update(&chunk);
            }
            md5 = hasher.finish().to_base64();
        }
        request.headers.push(("content-md5".into(), md5.into()));
        let produce = async |sender: BodySender| {
            let mut reader = source.version.read(index, source.kek).await?;
            while let Some(chunk) = reader.next().await?
                && sender.send(chunk).await
            {}
            Ok(())
        };
        successful(upload(&self.transfer.courier.state, &self.endpoint, (request, meta.size), produce).await?)
    }
}

/// A version that is read as plaintext.
struct CopySource<'a> {
    version: &'a OpenVersion,
    kek: Option<&'a Kek>,
    /// Whether the ETag of each body is its MD5.
    has_md5: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_storage_class_fails_with_its_remedy() {
        let body = "<Error><Code>InvalidStorageClass</Code></Error>".into();
        let result = successful(BufferedResponse { status: 400, headers: Vec::new(), body });
        let Err(JobError::Permanent(message)) = result else { panic!("the job must fail") };
        assert!(message.contains("400 InvalidStorageClass; name a StorageClass"), "{message}");
    }
}
