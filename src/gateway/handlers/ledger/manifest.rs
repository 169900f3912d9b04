//! Closes the expired segments of ledgers, and proposes closed segments for their manifests.
//!
//! The shard that is a ledger's primary does this once a second. All steps can be repeated, so a
//! failure or a failover only delays the manifest.

use std::rc::Rc;

use stria_engine::ledger::{CloseSegment, GetLedgerHead, ReadSegments};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_meta::services::{LedgerUpdate, MANIFEST_SEGMENTS_MAX, ledgers};

use super::LedgerView;
use crate::{
    conn::failure::Failure,
    context::{CoreState, ShardState},
};

const INTERVAL_NS: u64 = 1_000_000_000;

/// Maintains the manifests of this shard's ledgers until the server stops.
pub async fn maintain(state: Rc<ShardState>) {
    while !state.stopping.get() {
        if let Either::First(()) = race(state.stop.notified(), state.env.next_poll(INTERVAL_NS)).await {
            continue;
        }
        let snapshot = state.snapshot.borrow().clone();
        let drive = state.router.cluster().map(|cluster| cluster.drive());
        for view in ledgers(&snapshot).filter_map(|(bucket, _)| LedgerView::of(&state, bucket)) {
            let primary = snapshot.cluster.mapping(view.locator.pg).map(|mapping| mapping.primary);
            let is_local = drive.is_none_or(|drive| primary == Some(drive));
            if is_local
                && state.router.owner(view.locator.pg) == state.env.shard()
                && !view.ledger.is_frozen
                && !state.stopping.get()
                && let Err(error) = update(&state, view).await
            {
                tracing::debug!(ledger = %view.bucket.name, ?error, "cannot update the manifest; retrying");
            }
        }
    }
}

async fn update(
    state: &CoreState,
    LedgerView { bucket, ledger, locator }: LedgerView<'_>,
) -> Result<(), Failure> {
    let status = state.gateway.call(locator.pg, GetLedgerHead(locator)).await?;
    if status.is_frozen {
        tracing::error!(ledger = %bucket.name, "the entries of a ledger contradict its manifest; freezing it");
        return Ok(state.propose(LedgerUpdate::Freeze.of(&bucket.name, ledger)).await.map(drop)?);
    }
    if status.head.has_expired_segment(state.now_ms()) {
        state.gateway.call(locator.pg, CloseSegment(locator)).await?;
    }
    let (closed, page) = (status.head.segments, MANIFEST_SEGMENTS_MAX as u64);
    let next = ledger.segments.last().map_or(closed.saturating_sub(page), |last| last.id + 1);
    if next < closed {
        let segments =
            state.gateway.call(locator.pg, ReadSegments(locator, next..closed.min(next + page))).await?;
        let _ = state.propose(LedgerUpdate::AddSegments(segments).of(&bucket.name, ledger)).await?;
    }
    Ok(())
}
