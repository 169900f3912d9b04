//! Drops the local copies of tiered bodies.
//!
//! Invariant: a local copy is dropped only after a probe in the same pass has found its segment in
//! the tier. A scrub is not enough, because it leaves out paused tiers and the segments of other
//! PGs.

use std::collections::BTreeMap;

use stria_engine::{
    EngineError,
    object::StorageClass,
    rewrite::RowLocator,
    tier::{BodyMove, BodyRow, MoveBody, SegmentId, SegmentKey},
};
use stria_env::Env;
use stria_pg::PgClient;

/// The eviction of local copies in one pass. Its evidence must not outlast that pass.
#[derive(Default)]
pub(crate) struct Evictor {
    /// The length of each segment that a probe has confirmed.
    confirmed_bytes: BTreeMap<SegmentId, u64>,
}

impl Evictor {
    /// Records that a probe has found the first `bytes` of `segment`.
    pub(crate) fn confirm(&mut self, segment: SegmentId, bytes: u64) {
        self.confirmed_bytes.insert(segment, bytes);
    }

    /// Drops the local copy of `body` and its expired restore, unless that copy may be the last.
    /// Returns whether the row has changed.
    ///
    /// `is_lost` says that the segment is known to be missing or corrupt. `probe` asks a tier
    /// whether it has the given number of bytes of a segment, and returns `false` if it cannot
    /// tell.
    ///
    /// # Errors
    /// Those of [`MoveBody`].
    pub(crate) async fn evict<E: Env>(
        &mut self,
        gateway: &PgClient<E>,
        row: RowLocator,
        body: &BodyRow,
        is_lost: bool,
        probe: impl AsyncFnOnce(StorageClass, SegmentKey, u64) -> bool,
    ) -> Result<bool, EngineError> {
        if let Some(pointer) = body.meta.pointer().filter(|it| it.bytes > 0 && body.local.is_some()) {
            let key = SegmentKey { bucket: row.bucket, id: pointer.segment };
            let end = pointer.range_of(0..pointer.frames.len()).end;
            if is_lost {
                return Ok(false);
            }
            if self.confirmed_bytes.get(&key.id) < Some(&end) {
                if !probe(pointer.class, key, end).await {
                    return Ok(false);
                }
                self.confirm(key.id, end);
            }
        }
        if body.meta.tier.as_ref().is_none_or(|it| it.restore.is_none() && body.local.is_none()) {
            return Ok(false);
        }
        gateway.call(row.pg, MoveBody { row, change: BodyMove::Evict }).await?;
        Ok(true)
    }
}
