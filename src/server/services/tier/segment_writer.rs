//! Packs bodies into a segment, uploads it, and replaces the bodies by pointers.
//!
//! A segment is the concatenation of its frames. The index beside it serves only to
//! recover data without the store. docs/internals/format/tier.md describes both.

use std::{collections::VecDeque, rc::Rc};

use bytes::Bytes;
use serde_json::{Value, json};
use stria_base::{MIB, PgId};
use stria_engine::{
    object::{StorageClass, Version},
    rewrite::RowLocator,
    tier::{BodyIdentity, FRAME_BYTES, Frame, PassOutcome, SegmentId, SegmentKey, TierPointer},
};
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
use stria_linux::env::LinuxEnv;
use stria_meta::Bucket;
use stria_pg::new_data_id;
use stria_remote::{HttpRequest, RemoteError, RequestBody};
use stria_services::{
    frames::encode_frame,
    segment::{ArchivedBody, OpenSegment},
};
use tokio::sync::oneshot;

use super::{TierError, writable_tier};
use crate::services::bodies::{BodyReader, completion_document};

/// The limits of a segment with more than one body, before compression.
const SEGMENT_BYTES_MAX: u64 = 64 * MIB;
const SEGMENT_BODIES_MAX: usize = 4096;
/// A segment above this size is uploaded in parts of this size.
const PART_BYTES: usize = 8 * MIB as usize;
/// The most parts that are uploaded while the next one is packed.
const BACKGROUND_PARTS_MAX: usize = 7;
/// The memory that a writer takes besides those parts.
pub(super) const WRITER_BYTES: u64 = 20 * MIB;
/// The shares that are charged for everything beyond a core's first writer.
pub(super) const UPLOAD_SHARES: [MemoryShare; 2] = [MemoryShare::TierUploads, MemoryShare::AllAccounts];

/// A body that is to be moved, and the object that it belongs to.
pub(super) struct SourceBody {
    pub(super) row: RowLocator,
    pub(super) expected: BodyIdentity,
    pub(super) key: Bytes,
    pub(super) version: Option<Version>,
    pub(super) part: Option<u16>,
    pub(super) is_encrypted: bool,
}

/// A segment that is being written. If it is dropped, garbage collection removes what it has left.
pub(super) struct SegmentWriter<'a> {
    state: &'a Rc<CoreState>,
    client: TierClient<'a>,
    segment: OpenSegment<'a, LinuxEnv>,
    bucket_name: String,
    bodies: Vec<ArchivedBody>,
    /// The entry of each body in the segment's index.
    index: Vec<Value>,
    /// The sum of the bodies' lengths.
    content_bytes: u64,
    /// The length of the segment so far, and its end that has not been uploaded yet.
    stored_bytes: u64,
    unsent: Vec<u8>,
    /// The id of the multipart upload once there is one, and the ETags of its parts.
    upload_id: Option<String>,
    etags: Vec<String>,
    /// The responses for the parts after those. Dropping one cancels its upload.
    uploading: VecDeque<oneshot::Receiver<Result<BufferedResponse, RemoteError>>>,
    /// One reservation for each part that may be uploaded while the next one is packed.
    part_memory: Vec<Vec<Permit>>,
}

impl<'a> SegmentWriter<'a> {
    /// Commits the row of a new segment in the tier of `class`.
    pub(super) async fn begin(
        state: &'a Rc<CoreState>,
        pg: PgId,
        bucket: &Bucket,
        class: StorageClass,
    ) -> Result<Self, TierError> {
        let checking = async { TierClient::of_class(state, class).await?.check_owner(class.name()).await };
        checking.await.map_err(|error| TierError::Remote(class, error))?;
        let key = SegmentKey { bucket: bucket.bucket_id(), id: SegmentId(new_data_id(&state.env).0) };
        let segment = OpenSegment::open(&state.gateway, pg, key, class, bucket.pgs).await?;
        // A removal closes the tier before it looks for rows. Either it sees ours, or we see that.
        let Some(tier) = writable_tier(state, class).filter(|tier| tier.closed_by.is_none()) else {
            segment.abandon().await?;
            return Err(TierError::Remote(class, local_error("it has been paused or removed")));
        };
        let client = TierClient::new(state, tier).await.map_err(|error| TierError::Remote(class, error))?;
        let (bodies, index, content_bytes, stored_bytes, unsent, upload_id, etags) = Default::default();
        let bucket_name = bucket.name.clone();
        Ok(Self {
            state,
            client,
            segment,
            bucket_name,
            bodies,
            index,
            content_bytes,
            stored_bytes,
            unsent,
            upload_id,
            etags,
            uploading: VecDeque::new(),
            part_memory: Vec::new(),
        })
    }

    /// Whether a body of this length belongs in this segment.
    pub(super) fn has_capacity_for(&self, bytes: u64) -> bool {
        self.content_bytes == 0
            || self.content_bytes + bytes <= SEGMENT_BYTES_MAX && self.bodies.len() < SEGMENT_BODIES_MAX
    }

    /// Adds a body. If it cannot be read, the segment has some dead bytes but remains usable.
    pub(super) async fn append(
        &mut self,
        source: SourceBody,
        mut reader: BodyReader,
    ) -> Result<(), TierError> {
        let (class, bytes) = (self.segment.row.class, reader.length);
        let mut pointer = TierPointer {
            class,
            segment: self.segment.key.id,
            offset: self.stored_bytes,
            bytes,
            frames: Vec::new(),
        };
        let level = if source.is_encrypted { 0 } else { self.client.tier.gzip_level };
        self.content_bytes += bytes;
        for index in 0..bytes.div_ceil(FRAME_BYTES) as usize {
            let content = reader.read_exact(pointer.content_bytes(index)).await?;
            pointer.frames.push(
                self.write_frame(content, level).await.map_err(|error| TierError::Remote(class, error))?,
            );
        }
        self.index.push(describe(&source, &pointer));
        self.bodies.push(ArchivedBody { row: source.row, expected: source.expected, pointer });
        Ok(())
    }

    async fn write_frame(&mut self, content: Bytes, level: u32) -> Result<Frame, RemoteError> {
        let (frame, encoded) = offload(self.state, move || encode_frame(content, level)).await?;
        self.unsent.extend_from_slice(&encoded);
        self.stored_bytes += u64::from(frame.bytes);
        if self.unsent.len() > PART_BYTES {
            // Some services require all parts but the last to have the same size.
            let rest = self.unsent.split_off(PART_BYTES);
            let part = std::mem::replace(&mut self.unsent, rest);
            self.upload_part(part).await?;
        }
        Ok(frame)
    }

    /// Sends a request for the segment's data or index. The signature covers the body's SHA-256.
    async fn send(
        &self,
        method: &'static str,
        extension: &str,
        query: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<BufferedResponse, RemoteError> {
        let request =
            self.client.request(method, &self.client.segment_key(self.segment.key, extension), query);
        self.client.send(HttpRequest { body: RequestBody::Bytes(body.into()), ..request }).await
    }

    async fn upload_part(&mut self, part: Vec<u8>) -> Result<(), RemoteError> {
        if self.upload_id.is_none() {
            self.upload_id =
                self.send("POST", "seg", &[("uploads", "")], Vec::new()).await?.element("UploadId");
        }
        let id = self.upload_id.as_deref().ok_or_else(|| local_error("the response names no upload"))?;
        let number = (self.etags.len() + self.uploading.len() + 1).to_string();
        let key = self.client.segment_key(self.segment.key, "seg");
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

    /// Uploads the rest of the data, and frees its memory. Only [`Self::finish`] may follow.
    pub(super) async fn flush(&mut self) -> Result<(), RemoteError> {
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

    /// Estimates the memory that a flushed segment takes until it is finished. A key is held in its
    /// row's locator and in the copies of the index, one of which may have it escaped.
    pub(super) fn index_memory_bytes(&self) -> u64 {
        let bytes = |body: &ArchivedBody| 2048 + 9 * body.row.row.len() + 128 * body.pointer.frames.len();
        self.bodies.iter().map(bytes).sum::<usize>() as u64
    }

    async fn finish_upload(&self) -> Result<(), RemoteError> {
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
        // A completion may be cut off after its status, and the local bodies are about to go.
        if stored?.header("content-length") != Some(&self.stored_bytes.to_string()) {
            return Err(local_error("it does not have the whole segment that it has accepted"));
        }
        indexed.map(drop)
    }

    /// Ends the upload of a flushed segment, commits the pointers, and counts them in `outcome`.
    pub(super) async fn finish(self, outcome: &mut PassOutcome) -> Result<(), TierError> {
        if self.stored_bytes == 0 {
            return Ok(self.segment.abandon().await?);
        }
        self.finish_upload().await.map_err(|error| TierError::Remote(self.segment.row.class, error))?;
        Ok(self.segment.commit(self.stored_bytes, &self.bodies, outcome).await?)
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
