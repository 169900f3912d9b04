//! Coordinates the cuts of a snapshot, and collects history. [`stria_engine::history`] has the
//! primaries' part, and docs/internals/history.md describes the protocol.

use stria_base::{Amount, BucketId, PgId, history::SnapshotId};
use stria_engine::{
    EngineError,
    history::{CollectHistory, CollectionScope, CutStep, FREEZE_NS_MAX, TakeCut},
};
use stria_env::{
    Env,
    sync::{Either, join_all, race},
};
use stria_pg::PgClient;

use crate::BucketScan;

/// The time for which the cut rows may take to commit, in nanoseconds. Writes do not wait for it.
const COMMIT_NS_MAX: u64 = 5_000_000_000;

/// Returns those of `pgs` that cannot take a cut of `bucket`, after waiting for failovers.
pub async fn unavailable_pgs<E: Env>(gateway: &PgClient<E>, bucket: BucketId, pgs: &[PgId]) -> Vec<PgId> {
    let probe = |pg: &PgId| gateway.call(*pg, TakeCut { bucket, pgs: vec![*pg], step: CutStep::Probe });
    let outcomes = join_all(pgs.iter().map(probe)).await;
    pgs.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_err()).map(|(pg, _)| *pg).collect()
}

/// Gives all `pgs` the cut of the pending snapshot `id`, as of one instant during this call.
/// `bucket` is the reserved bucket for a snapshot of all buckets.
///
/// # Errors
/// `ConcurrentUpdate` if a freeze has not lasted, and those of the calls. Some PGs may have the cut
/// then, so the next attempt needs a new id.
pub async fn take_cuts<E: Env>(
    gateway: &PgClient<E>,
    bucket: BucketId,
    pgs: &[PgId],
    id: SnapshotId,
) -> Result<(), EngineError> {
    let call_all = |step: CutStep| {
        gateway.call_each(pgs.iter().copied(), move |pgs| TakeCut { bucket, pgs, step: step.clone() })
    };
    call_all(CutStep::Probe).await?;
    let mut tokens = within(gateway, FREEZE_NS_MAX, call_all(CutStep::Freeze)).await?.concat();
    tokens.sort_unstable();
    let token_of = |pg: &PgId| tokens[tokens.partition_point(|token| token.pg < *pg)];
    let commit = |pgs: Vec<PgId>| {
        let step = CutStep::Commit(id, pgs.iter().map(token_of).collect());
        TakeCut { bucket, pgs, step }
    };
    within(gateway, COMMIT_NS_MAX, gateway.call_each(pgs.iter().copied(), commit)).await.map(drop)
}

async fn within<E: Env, T>(
    gateway: &PgClient<E>,
    ns_max: u64,
    calls: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    match race(calls, gateway.env().sleep(ns_max)).await {
        Either::First(outcome) => outcome,
        Either::Second(()) => Err(EngineError::ConcurrentUpdate),
    }
}

/// The outcome of [`collect`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Collection {
    /// The number and the size of the deleted objects.
    pub removed: Amount,
    /// The earliest removal that only the window keeps, in milliseconds since 1970.
    pub oldest_in_window_ms: Option<u64>,
}

/// Deletes the history of one bucket and PG that no snapshot sees, and that was removed up to
/// `expired_ms`. Also deletes a cut row that no snapshot needs.
///
/// # Errors
/// Those of the scan's guard and of the engine.
pub async fn collect<E: Env>(scan: &BucketScan<'_, E>, expired_ms: u64) -> Result<Collection, EngineError> {
    let (mut collection, mut next) = (Collection::default(), Some(Box::default()));
    while let Some(cursor) = next {
        let scope = CollectionScope::ExpiredBy(expired_ms);
        let page = scan.page(CollectHistory { pg: scan.pg, bucket: scan.bucket, scope, cursor }).await?;
        collection.removed = collection.removed.plus(page.removed);
        collection.oldest_in_window_ms =
            collection.oldest_in_window_ms.into_iter().chain(page.oldest_in_window_ms).min();
        next = page.cursor;
    }
    Ok(collection)
}
