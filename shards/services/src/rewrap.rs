//! Wraps the data keys of a bucket's rows in one PG with the active versions of their keys.
//!
//! The old versions must have been [fenced](stria_engine::rewrap), so that no row gets one behind
//! the scan. The PG is surveyed and rewrapped until a whole survey finds nothing, and only that
//! survey counts as evidence.

use stria_base::BucketId;
use stria_engine::{
    EngineError, keys,
    rewrap::{KeyVersion, RewrapRow},
    rewrite::RowLocator,
    survey::SealedRow,
};
use stria_env::{Env, sync::join_all};
use stria_sse::KeyEnvelope;

use crate::BucketScan;

/// The number of surveys of one PG. Two suffice unless rows keep moving.
const ROUNDS_MAX: usize = 8;

/// The holder of the keys.
pub trait KeyService {
    /// Returns an envelope with the same data key under the active version of the key. Returns
    /// `None` if `version` cannot be used, which has then failed.
    fn rewrap(
        &self,
        bucket: BucketId,
        version: KeyVersion,
        envelope: KeyEnvelope,
    ) -> impl Future<Output = Option<Box<[u8]>>>;

    /// Returns whether `version` has failed. Its rows are left as they are.
    fn has_failed(&self, version: KeyVersion) -> bool;
}

/// Rewraps all rows under the key versions of the fence of `fence_epoch`, and returns their number.
/// Afterwards only failed versions have rows.
///
/// # Errors
/// Those of the scan, and `ConcurrentUpdate` if rows keep moving.
pub async fn rewrap_pg<E: Env>(
    scan: &BucketScan<'_, E>,
    fence_epoch: u64,
    service: &impl KeyService,
) -> Result<u64, EngineError> {
    let mut rewrapped = 0;
    for _ in 0..ROUNDS_MAX {
        let (mut survey, mut is_clean) = (scan.survey(fence_epoch), true);
        while let Some(mut page) = survey.next_page().await? {
            page.fenced.retain(|it| KeyEnvelope::key_id(&it.seal).is_none_or(|id| !service.has_failed(id.0)));
            is_clean &= page.fenced.is_empty();
            // The parts of an upload precede it in the survey, and must be done before it.
            let (parts, others): (Vec<_>, _) =
                page.fenced.into_iter().partition(|it| keys::part_of(scan.bucket, &it.row).is_some());
            for rows in [parts, others] {
                for result in join_all(rows.into_iter().map(|row| rewrap_row(scan, row, service))).await {
                    rewrapped += u64::from(result?);
                }
            }
        }
        if is_clean {
            return Ok(rewrapped);
        }
    }
    Err(EngineError::ConcurrentUpdate)
}

/// Returns false if the row has changed or is gone, or its key version has failed.
async fn rewrap_row<E: Env>(
    scan: &BucketScan<'_, E>,
    SealedRow { row, seal: expected }: SealedRow,
    service: &impl KeyService,
) -> Result<bool, EngineError> {
    let (old, id) = KeyEnvelope::decode(&expected)
        .zip(KeyEnvelope::key_id(&expected))
        .ok_or(EngineError::UnreadableRow)?;
    let Some(seal) = service.rewrap(scan.bucket, id.0, old).await else { return Ok(false) };
    let row = RowLocator { pg: scan.pg, bucket: scan.bucket, row };
    match scan.call(RewrapRow { row, expected, seal }).await {
        Err(EngineError::ConcurrentUpdate | EngineError::NoSuchBucket) => Ok(false),
        result => result.map(|()| true),
    }
}
