//! Packs bodies into a new tier segment, uploads it, and replaces the bodies by pointers.
//!
//! The segment's row is committed before its upload begins, so that the collector finds whatever a
//! crash leaves in the tier. [`stria_engine::tier`] describes the protocol.

use stria_base::{BucketId, MIB, PgId};
use stria_engine::{
    EngineError,
    object::StorageClass,
    rewrite::RowLocator,
    tier::{
        BodyIdentity, BodyMove, FRAME_BYTES, MoveBody, PassOutcome, Segment, SegmentId, SegmentKey,
        SegmentState, SegmentUsage, TierPointer, UpdateSegment,
    },
};
use stria_env::{Env, sync::join_all};
use stria_pg::{PgClient, new_data_id};

use crate::tiers::{SegmentUpload, SourceBody, SourceReader, TierError, TierHost, TierStatus};

/// The largest segment with more than one body, before compression.
const SEGMENT_BYTES_MAX: u64 = 64 * MIB;
/// The number of pointers that are committed concurrently.
const COMMITS_MAX: usize = 64;

/// A segment that is being written. If it is dropped, garbage collection removes what it has left.
pub(crate) struct SegmentWriter<'a, E: Env, U> {
    segment: OpenSegment<'a, E>,
    upload: U,
    bodies: Vec<ArchivedBody>,
    /// The sum of the bodies' lengths.
    content_bytes: u64,
    /// The length of the segment so far.
    stored_bytes: u64,
}

impl<'a, E: Env, U: SegmentUpload> SegmentWriter<'a, E, U> {
    /// Commits the row of a new segment in the tier of `class`.
    pub(crate) async fn begin(
        gateway: &'a PgClient<E>,
        host: &impl TierHost<E, Upload = U>,
        pg: PgId,
        bucket: BucketId,
        class: StorageClass,
    ) -> Result<Self, TierError> {
        host.check_owner(class).await.map_err(|error| TierError::Remote(class, error))?;
        let key = SegmentKey { bucket, id: SegmentId(new_data_id(gateway.env()).0) };
        let segment = OpenSegment::open(gateway, pg, key, class, host.bucket_pgs().len() as u16).await?;
        // A removal closes the tier before it looks for rows. Either it sees ours, or we see that.
        if host.status(class) != TierStatus::Open {
            segment.abandon().await?;
            return Err(TierError::Remote(class, "it has been paused or removed".into()));
        }
        let upload = host.start_upload(class, key).await.map_err(|error| TierError::Remote(class, error))?;
        Ok(Self { segment, upload, bodies: Vec::new(), content_bytes: 0, stored_bytes: 0 })
    }

    /// Whether a body of this length belongs in this segment.
    pub(crate) fn has_capacity_for(&self, bytes: u64) -> bool {
        self.content_bytes == 0
            || self.content_bytes + bytes <= SEGMENT_BYTES_MAX && self.bodies.len() < U::BODIES_MAX
    }

    /// Adds a body. If it cannot be read, the segment has some dead bytes but remains usable.
    pub(crate) async fn append(
        &mut self,
        source: SourceBody,
        mut reader: impl SourceReader,
    ) -> Result<(), TierError> {
        let (class, bytes) = (self.segment.row.class, reader.length());
        let mut pointer = TierPointer {
            class,
            segment: self.segment.key.id,
            offset: self.stored_bytes,
            bytes,
            frames: Vec::new(),
        };
        self.content_bytes += bytes;
        for index in 0..bytes.div_ceil(FRAME_BYTES) as usize {
            let content = reader.read_exact(pointer.content_bytes(index)).await?;
            let written = self.upload.write_frame(content, !source.is_encrypted).await;
            let frame = written.map_err(|error| TierError::Remote(class, error))?;
            self.stored_bytes += u64::from(frame.bytes);
            pointer.frames.push(frame);
        }
        self.upload.add_to_index(&source, &pointer);
        self.bodies.push(ArchivedBody { row: source.row, expected: source.expected, pointer });
        Ok(())
    }

    /// Uploads the rest of the data, and frees its memory. Only [`Self::finish`] may follow.
    pub(crate) async fn flush(&mut self) -> Result<(), TierError> {
        let class = self.segment.row.class;
        self.upload.flush().await.map_err(|error| TierError::Remote(class, error))
    }

    /// Estimates the memory that a flushed segment takes until it is finished. A key is held in its
    /// row's locator and in the copies of the index, one of which may have it escaped.
    pub(crate) fn index_memory_bytes(&self) -> u64 {
        let bytes = |body: &ArchivedBody| 2048 + 9 * body.row.row.len() + 128 * body.pointer.frames.len();
        self.bodies.iter().map(bytes).sum::<usize>() as u64
    }

    /// Ends the upload of a flushed segment, commits the pointers, and counts them in `outcome`.
    pub(crate) async fn finish(self, outcome: &mut PassOutcome) -> Result<(), TierError> {
        if self.stored_bytes == 0 {
            return Ok(self.segment.abandon().await?);
        }
        let class = self.segment.row.class;
        let reported_bytes = self.upload.complete().await.map_err(|error| TierError::Remote(class, error))?;
        // A completion may be cut off after its status, and the local bodies are about to go.
        if reported_bytes != Some(self.stored_bytes) {
            let problem = "it does not have the whole segment that it has accepted";
            return Err(TierError::Remote(class, problem.into()));
        }
        Ok(self.segment.commit(self.stored_bytes, &self.bodies, outcome).await?)
    }
}

/// A body that has been written to a segment.
struct ArchivedBody {
    row: RowLocator,
    /// The body that was read. The row is left alone if it has another by now.
    expected: BodyIdentity,
    pointer: TierPointer,
}

/// A segment that has a row, and may be uploaded. If it is dropped, the collector removes it.
struct OpenSegment<'a, E: Env> {
    gateway: &'a PgClient<E>,
    pg: PgId,
    key: SegmentKey,
    /// The row as it was committed.
    row: Segment,
}

impl<'a, E: Env> OpenSegment<'a, E> {
    /// Commits the row of a segment in the tier of `class`, for a bucket that has `bucket_pgs` PGs.
    async fn open(
        gateway: &'a PgClient<E>,
        pg: PgId,
        key: SegmentKey,
        class: StorageClass,
        bucket_pgs: u16,
    ) -> Result<Self, EngineError> {
        let live = SegmentUsage::default();
        let row = Segment { class, bucket_pgs, stored_bytes: 0, live, state: SegmentState::Open };
        gateway.call(pg, UpdateSegment { pg, key, expected: None, new: Some(row) }).await?;
        Ok(Self { gateway, pg, key, row })
    }

    async fn update(&self, new: Option<Segment>) -> Result<(), EngineError> {
        self.gateway
            .call(self.pg, UpdateSegment { pg: self.pg, key: self.key, expected: Some(self.row), new })
            .await
    }

    /// Removes the row of a segment of which nothing was uploaded.
    async fn abandon(self) -> Result<(), EngineError> {
        self.update(None).await
    }

    /// Replaces `bodies` by their pointers, and counts them in `outcome`. The tier must have all
    /// `stored_bytes` of the segment. A body that a client has changed meanwhile is no error.
    async fn commit(
        self,
        stored_bytes: u64,
        bodies: &[ArchivedBody],
        outcome: &mut PassOutcome,
    ) -> Result<(), EngineError> {
        for ArchivedBody { pointer, .. } in bodies {
            let end = pointer.offset + pointer.frames.iter().map(|frame| u64::from(frame.bytes)).sum::<u64>();
            assert!(
                pointer.segment == self.key.id && end <= stored_bytes,
                "a pointer leads into its segment"
            );
        }
        self.update(Some(Segment { stored_bytes, ..self.row })).await?;
        let commit = |body: &ArchivedBody| {
            let change = BodyMove::Archive(body.expected, body.pointer.clone());
            self.gateway.call(self.pg, MoveBody { row: body.row.clone(), change })
        };
        for bodies in bodies.chunks(COMMITS_MAX) {
            for (body, result) in bodies.iter().zip(join_all(bodies.iter().map(commit)).await) {
                match result {
                    Ok(()) => {
                        outcome.moved_bodies += 1;
                        outcome.moved_bytes += body.pointer.bytes;
                    }
                    Err(EngineError::ConcurrentUpdate) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}
