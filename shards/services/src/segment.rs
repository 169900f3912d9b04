//! Commits a new tier segment, and then the pointers into it.
//!
//! The segment's row is committed before its upload begins, so that the collector finds whatever a
//! crash leaves in the tier. [`stria_engine::tier`] describes the protocol.

use stria_base::PgId;
use stria_engine::{
    EngineError,
    object::StorageClass,
    rewrite::RowLocator,
    tier::{
        BodyIdentity, BodyMove, MoveBody, PassOutcome, Segment, SegmentKey, SegmentState, SegmentUsage,
        TierPointer, UpdateSegment,
    },
};
use stria_env::{Env, sync::join_all};
use stria_pg::PgClient;

/// The number of pointers that are committed concurrently.
const COMMITS_MAX: usize = 64;

/// A body that has been written to a segment.
pub struct ArchivedBody {
    /// The row of the body.
    pub row: RowLocator,
    /// The body that was read. The row is left alone if it has another by now.
    pub expected: BodyIdentity,
    /// The place of the body in the segment.
    pub pointer: TierPointer,
}

/// A segment that has a row, and may be uploaded. If it is dropped, the collector removes it.
pub struct OpenSegment<'a, E: Env> {
    gateway: &'a PgClient<E>,
    pg: PgId,
    /// The key of the row.
    pub key: SegmentKey,
    /// The row as it was committed.
    pub row: Segment,
}

impl<'a, E: Env> OpenSegment<'a, E> {
    /// Commits the row of a segment in the tier of `class`, for a bucket that has `bucket_pgs` PGs.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn open(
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
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn abandon(self) -> Result<(), EngineError> {
        self.update(None).await
    }

    /// Replaces `bodies` by their pointers, and counts them in `outcome`. The tier must have all
    /// `stored_bytes` of the segment.
    ///
    /// # Errors
    /// Those of the engine. A body that a client has changed meanwhile is none.
    ///
    /// # Panics
    /// If a pointer leads outside the segment.
    pub async fn commit(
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
