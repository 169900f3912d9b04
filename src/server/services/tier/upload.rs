//! Uploads a segment and its index to an S3 endpoint.
//!
//! A segment is the concatenation of its frames. The index beside it serves only to
//! recover data without the store. docs/internals/format/tier.md describes both.

use std::{collections::VecDeque, rc::Rc};

use bytes::Bytes;
use serde_json::{Value, json};
use stria_base::MIB;
use stria_engine::tier::{Frame, SegmentKey, TierPointer};
use stria_env::{
    Env,
    sync::{Either, Permit, race},
};
use stria_gateway::{
    conn::version_id::print_version,
    context::{
        CoreState,
        remotes::{BufferedResponse, local_error},
        tier::{TierClient, offload},
        transit_memory::MemoryShare,
    },
};
use stria_remote::{HttpRequest, RemoteError, RequestBody};
use stria_services::{
    frames::encode_frame,
    tiers::{RemoteFailure, SegmentUpload, SourceBody},
};
use tokio::sync::oneshot;

use crate::services::bodies::completion_document;

/// A segment above this size is uploaded in parts of this size.
const PART_BYTES: usize = 8 * MIB as usize;
/// The most parts that are uploaded while the next one is packed.
const BACKGROUND_PARTS_MAX: usize = 7;
/// The memory that a writer takes besides those parts.
pub(super) const WRITER_BYTES: u64 = 20 * MIB;
/// The shares that are charged for everything beyond a core's first writer.
pub(super) const UPLOAD_SHARES: [MemoryShare; 2] = [MemoryShare::TierUploads, MemoryShare::AllAccounts];

/// The upload of one segment, in one request or in parts.
pub(super) struct S3SegmentUpload<'a> {
    state: &'a Rc<CoreState>,
    client: TierClient<'a>,
    key: SegmentKey,
    bucket_name: &'a str,
    /// The entry of each body in the segment's index.
    index: Vec<Value>,
    /// The end of the segment that has not been uploaded yet.
    unsent: Vec<u8>,
    /// The id of the multipart upload once there is one, and the ETags of its parts.
    upload_id: Option<String>,
    etags: Vec<String>,
    /// The responses for the parts after those. Dropping one cancels its upload.
    uploading: VecDeque<oneshot::Receiver<Result<BufferedResponse, RemoteError>>>,
    /// One reservation for each part that may be uploaded while the next one is packed.
    part_memory: Vec<Vec<Permit>>,
}

impl<'a> S3SegmentUpload<'a> {
    pub(super) fn new(
        state: &'a Rc<CoreState>,
        client: TierClient<'a>,
        key: SegmentKey,
        bucket_name: &'a str,
    ) -> Self {
        Self {
            state,
            client,
            key,
            bucket_name,
            index: Vec::new(),
            unsent: Vec::new(),
            upload_id: None,
            etags: Vec::new(),
            uploading: VecDeque::new(),
            part_memory: Vec::new(),
        }
    }

    /// Sends a request for the segment's data or index. The signature covers the body's SHA-256.
    async fn send(
        &self,
        method: &'static str,
        extension: &str,
        query: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<BufferedResponse, RemoteError> {
        let request = self.client.request(method, &self.client.segment_key(self.key, extension), query);
        self.client.send(HttpRequest { body: RequestBody::Bytes(body.into()), ..request }).await
    }

    async fn upload_part(&mut self, part: Vec<u8>) -> Result<(), RemoteError> {
        if self.upload_id.is_none() {
            self.upload_id =
                self.send("POST", "seg", &[("uploads", "")], Vec::new()).await?.element("UploadId");
        }
        let id = self.upload_id.as_deref().ok_or_else(|| local_error("the response names no upload"))?;
        let number = (self.etags.len() + self.uploading.len() + 1).to_string();
        let key = self.client.segment_key(self.key, "seg");
        let mut request = self.client.request("PUT", &key, &[("partNumber", &number), ("uploadId", id)]);
        // The vector has grown to twice the size of a part.
        request.body = RequestBody::Bytes(part.into_boxed_slice().into());
        let state = self.state.clone();
        let tier = self.client.tier.clone();
        let (mut sender, response) = oneshot::channel();
        self.state.env.spawn(async move {
            let sending = async { TierClient::new(&state, tier).await?.send(request).await };
            let ended = race(sender.closed(), sending).await;
            if let Either::Second(response) = ended {
                drop(sender.send(response));
            }
        });
        self.uploading.push_back(response);
        if self.part_memory.len() < self.uploading.len().min(BACKGROUND_PARTS_MAX) {
            self.part_memory.extend(self.state.transit_memory.try_reserve(&UPLOAD_SHARES, PART_BYTES as u64));
        }
        self.await_parts(self.part_memory.len()).await
    }

    /// Waits until at most `remaining` parts are being uploaded.
    async fn await_parts(&mut self, remaining: usize) -> Result<(), RemoteError> {
        while self.uploading.len() > remaining
            && let Some(response) = self.uploading.pop_front()
        {
            let response = response.await.map_err(|_| local_error("the server is stopping"))??;
            self.etags.push(response.part_etag().unwrap_or_default().to_owned());
        }
        Ok(())
    }
}

impl SegmentUpload for S3SegmentUpload<'_> {
    const BODIES_MAX: usize = 4096;

    async fn write_frame(&mut self, content: Bytes, is_compressible: bool) -> Result<Frame, RemoteFailure> {
        let level = if is_compressible { self.client.tier.gzip_level } else { 0 };
        let (frame, encoded) = offload(self.state, move || encode_frame(content, level)).await?;
        self.unsent.extend_from_slice(&encoded);
        if self.unsent.len() > PART_BYTES {
            // Some services require all parts but the last to have the same size.
            let rest = self.unsent.split_off(PART_BYTES);
            let part = std::mem::replace(&mut self.unsent, rest);
            self.upload_part(part).await?;
        }
        Ok(frame)
    }

    fn add_to_index(&mut self, source: &SourceBody, pointer: &TierPointer) {
        self.index.push(describe(source, pointer));
    }

    async fn flush(&mut self) -> Result<(), RemoteFailure> {
        let unsent = std::mem::take(&mut self.unsent);
        if self.upload_id.is_some() {
            self.upload_part(unsent).await?;
            self.await_parts(0).await?;
        } else if !unsent.is_empty() {
            self.send("PUT", "seg", &[], unsent).await?;
        }
        self.part_memory.clear();
        Ok(())
    }

    async fn complete(&self) -> Result<Option<u64>, RemoteFailure> {
        if let Some(id) = &self.upload_id {
            self.send(
                "POST",
                "seg",
                &[("uploadId", id.as_str())],
                completion_document((1..).zip(&self.etags)),
            )
            .await?;
        }
        let index = json!({ "format": 1, "bucket": self.bucket_name, "bodies": self.index }).to_string();
        let checking = self.send("HEAD", "seg", &[], Vec::new());
        let indexing = self.send("PUT", "json", &[], index.into());
        let (stored, indexed) = tokio::join!(checking, indexing);
        let stored_bytes = stored?.header("content-length").and_then(|length| length.parse().ok());
        indexed?;
        Ok(stored_bytes)
    }
}

/// Describes a body in the segment's index.
fn describe(source: &SourceBody, pointer: &TierPointer) -> Value {
    json!({
        "key": String::from_utf8_lossy(&source.key),
        "version_id": source.version.map(print_version),
        "part": source.part,
        "encrypted": source.is_encrypted,
        "offset": pointer.offset,
        "bytes": pointer.bytes,
        "frames": Vec::from_iter(pointer.frames.iter().map(|frame| frame.bytes)),
    })
}
