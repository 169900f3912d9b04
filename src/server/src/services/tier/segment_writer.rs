//! Packs bodies into a segment, uploads it, and replaces the bodies by pointers.
//!
//! A segment is the concatenation of its frames. The index beside it is only for people who must
//! recover data without the store. docs/internals/format/tier.md describes both.

use std::io::Write;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use stria_base::{MIB, PgId, checksum::crc32c};
use stria_engine::{
    EngineError,
    object::{StorageClass, Version},
    rewrite::RowLocator,
    tier::{
        BodyIdentity, BodyMove, FRAME_BYTES, Frame, MoveBody, PassOutcome, Segment, SegmentId, SegmentKey,
        SegmentState, SegmentUsage, TierPointer, UpdateSegment,
    },
};
use stria_env::sync::join_all;
use stria_gateway::{
    conn::version_id::print_version,
    context::{
        CoreState,
        remotes::{BufferedResponse, local_error},
        tier::{TierClient, offload},
    },
};
use stria_meta::Bucket;
use stria_pg::new_data_id;
use stria_remote::{HttpRequest, RemoteError, RequestBody};

use super::{TierError, writable_tier};
use crate::services::bodies::{BodyReader, completion_document};

/// The limits of a segment with more than one body, before compression.
const SEGMENT_BYTES_MAX: u64 = 64 * MIB;
const SEGMENT_BODIES_MAX: usize = 4096;
/// A segment above this size is uploaded in parts of this size, so one part is in memory at a time.
const PART_BYTES: usize = 8 * MIB as usize;
/// The number of pointers that are committed concurrently.
const COMMITS_MAX: usize = 64;
/// The length of the sample by which a longer frame is judged to be incompressible.
const SAMPLE_BYTES: usize = 32 << 10;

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
    state: &'a CoreState,
    client: TierClient<'a>,
    pg: PgId,
    bucket_name: String,
    key: SegmentKey,
    /// The segment row as it was committed.
    row: Segment,
    bodies: Vec<(SourceBody, TierPointer)>,
    /// The sum of the bodies' lengths.
    content_bytes: u64,
    /// The length of the segment so far, and its end that has not been uploaded yet.
    stored_bytes: u64,
    unsent: Vec<u8>,
    /// The id of the multipart upload once there is one, and the ETags of its parts.
    upload_id: Option<String>,
    etags: Vec<String>,
}

impl<'a> SegmentWriter<'a> {
    /// Commits the row of a new segment in the tier of `class`.
    pub(super) async fn begin(
        state: &'a CoreState,
        pg: PgId,
        bucket: &Bucket,
        class: StorageClass,
    ) -> Result<Self, TierError> {
        let key = SegmentKey { bucket: bucket.bucket_id(), id: SegmentId(new_data_id(&state.env).0) };
        let row = Segment {
            class,
            bucket_pgs: bucket.pgs,
            stored_bytes: 0,
            live: SegmentUsage::default(),
            state: SegmentState::Open,
        };
        state.gateway.call(pg, UpdateSegment { pg, key, expected: None, new: Some(row) }).await?;
        // A removal closes the tier before it looks for rows. Either it sees ours, or we see that.
        let Some(tier) = writable_tier(state, class).filter(|tier| tier.closed_by.is_none()) else {
            state.gateway.call(pg, UpdateSegment { pg, key, expected: Some(row), new: None }).await?;
            return Err(TierError::Remote(class, local_error("it has been paused or removed")));
        };
        let client = TierClient::new(state, tier).await.map_err(|error| TierError::Remote(class, error))?;
        let (bodies, content_bytes, stored_bytes, unsent, upload_id, etags) = Default::default();
        let bucket_name = bucket.name.clone();
        Ok(Self {
            state,
            client,
            pg,
            bucket_name,
            key,
            row,
            bodies,
            content_bytes,
            stored_bytes,
            unsent,
            upload_id,
            etags,
        })
    }

    /// Whether a body of this length belongs in this segment.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        self.content_bytes == 0
            || self.content_bytes + bytes <= SEGMENT_BYTES_MAX && self.bodies.len() < SEGMENT_BODIES_MAX
    }

    /// Adds a body. If it cannot be read, the segment has some dead bytes but remains usable.
    pub(super) async fn append(
        &mut self,
        source: SourceBody,
        mut reader: BodyReader,
    ) -> Result<(), TierError> {
        let (class, bytes) = (self.row.class, reader.length);
        let mut pointer =
            TierPointer { class, segment: self.key.id, offset: self.stored_bytes, bytes, frames: Vec::new() };
        let level = if source.is_encrypted { 0 } else { self.client.tier.gzip_level };
        self.content_bytes += bytes;
        for index in 0..bytes.div_ceil(FRAME_BYTES) as usize {
            let content = reader.read_exact(pointer.content_bytes(index)).await?;
            pointer.frames.push(
                self.write_frame(content, level).await.map_err(|error| TierError::Remote(class, error))?,
            );
        }
        self.bodies.push((source, pointer));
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
        let request = self.client.request(method, &self.client.segment_key(self.key, extension), query);
        self.client.send(HttpRequest { body: RequestBody::Bytes(body.into()), ..request }).await
    }

    async fn upload_part(&mut self, part: Vec<u8>) -> Result<(), RemoteError> {
        if self.upload_id.is_none() {
            self.upload_id = self
                .send("POST", "seg", &[("uploads", "")], Vec::new())
                .await?
                .element("UploadId")
                .map(str::to_owned);
        }
        let id = self.upload_id.as_deref().ok_or_else(|| local_error("the response names no upload"))?;
        let number = (self.etags.len() + 1).to_string();
        let response = self.send("PUT", "seg", &[("partNumber", &number), ("uploadId", id)], part).await?;
        self.etags.push(response.header("etag").unwrap_or_default().to_owned());
        Ok(())
    }

    async fn finish_upload(&mut self) -> Result<(), RemoteError> {
        let unsent = std::mem::take(&mut self.unsent);
        if let Some(id) = self.upload_id.clone() {
            self.upload_part(unsent).await?;
            self.send("POST", "seg", &[("uploadId", &id)], completion_document((1..).zip(&self.etags)))
                .await?;
        } else {
            self.send("PUT", "seg", &[], unsent).await?;
        }
        // A completion may be cut off after its status, and the local bodies are about to go.
        let stored = self.send("HEAD", "seg", &[], Vec::new()).await?;
        if stored.header("content-length") != Some(&self.stored_bytes.to_string()) {
            return Err(local_error("it does not have the whole segment that it has accepted"));
        }
        let index = json!({ "format": 1, "bucket": self.bucket_name, "bodies": Vec::from_iter(self.bodies.iter().map(describe)) });
        self.send("PUT", "json", &[], index.to_string().into()).await.map(drop)
    }

    /// Ends the upload, commits the pointers, and counts them in `outcome`.
    pub(super) async fn finish(mut self, outcome: &mut PassOutcome) -> Result<(), TierError> {
        let (gateway, pg, key, expected) = (&self.state.gateway, self.pg, self.key, Some(self.row));
        if self.stored_bytes == 0 {
            return Ok(gateway.call(pg, UpdateSegment { pg, key, expected, new: None }).await?);
        }
        self.finish_upload().await.map_err(|error| TierError::Remote(self.row.class, error))?;
        let new = Some(Segment { stored_bytes: self.stored_bytes, ..self.row });
        gateway.call(pg, UpdateSegment { pg, key, expected, new }).await?;
        let commit = |(source, pointer): &(SourceBody, TierPointer)| {
            gateway.call(
                pg,
                MoveBody {
                    row: source.row.clone(),
                    change: BodyMove::Archive(source.expected, pointer.clone()),
                },
            )
        };
        for bodies in self.bodies.chunks(COMMITS_MAX) {
            for ((_, pointer), result) in bodies.iter().zip(join_all(bodies.iter().map(commit)).await) {
                match result {
                    Ok(()) => {
                        (outcome.moved_bodies, outcome.moved_bytes) =
                            (outcome.moved_bodies + 1, outcome.moved_bytes + pointer.bytes)
                    }
                    Err(EngineError::ConcurrentUpdate) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }
}

/// Describes a body in the segment's index.
fn describe((source, pointer): &(SourceBody, TierPointer)) -> Value {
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

/// Compresses a frame at `level`, unless that is 0 or saves less than a thirty-second.
fn encode_frame(content: Bytes, level: u32) -> (Frame, Bytes) {
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
        encoder
            .write_all(bytes)
            .and_then(|()| encoder.finish())
            .ok()
            .filter(|it| it.len() < bytes.len() - bytes.len() / 32)
    };
    let sample = content.get(content.len() / 2..content.len() / 2 + SAMPLE_BYTES);
    let is_promising = level > 0 && sample.is_none_or(|sample| gzip(sample).is_some());
    let crc = crc32c(&content).to_le_bytes();
    let encoded = is_promising.then(|| gzip(&content)).flatten().map_or(content, Bytes::from);
    (Frame { bytes: encoded.len() as u32, crc }, encoded)
}
