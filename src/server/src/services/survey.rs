//! Pages through the [survey](stria_engine::survey) of a bucket's rows in one PG.

use stria_base::{BucketId, PgId, reshard::ReshardPhase};
use stria_engine::{
    EngineError,
    survey::{RowSurvey, SurveyRows},
};
use stria_gateway::context::CoreState;
use stria_meta::{Bucket, Snapshot};

/// A survey in progress. It follows the PG's primary across failovers.
pub(super) struct Survey<'a> {
    state: &'a CoreState,
    /// The call for the next page; `None` after the last.
    next: Option<SurveyRows>,
}

impl<'a> Survey<'a> {
    /// Starts a survey that fails unless the primary knows the key fence of `fence_epoch`.
    pub(super) fn new(state: &'a CoreState, pg: PgId, bucket: BucketId, fence_epoch: u64) -> Self {
        Self { state, next: Some(SurveyRows { pg, bucket, cursor: Box::default(), fence_epoch }) }
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<RowSurvey>, EngineError> {
        let Some(call) = self.next.take() else { return Ok(None) };
        if self.state.stopping.get() {
            return Err(EngineError::Unreachable);
        }
        let mut page = self.state.gateway.call(call.pg, call.clone()).await?;
        self.next = page.cursor.take().map(|cursor| SurveyRows { cursor, ..call });
        self.state.env.runtime().yield_now().await;
        Ok(Some(page))
    }
}

/// Whether the rows of `bucket` have stayed in their PGs from its snapshot until `now`. Otherwise a
/// survey of one PG after the other may have missed some.
pub(super) fn has_kept_its_pgs(bucket: &Bucket, now: &Snapshot) -> bool {
    let current = now.buckets.get(&bucket.name).filter(|current| current.id == bucket.id);
    bucket.reshard.as_ref().is_none_or(|reshard| reshard.phase == ReshardPhase::Idle)
        && current.is_none_or(|current| current.reshard == bucket.reshard)
}
