//! Removes the layouts of deleted bodies, which releases their fragments.

use stria_base::PgId;
use stria_engine::{
    EngineError,
    calls::ReapLayouts,
    keys::{RESERVED_BUCKET, RowKind},
};
use stria_env::{Env, sync::join_all};
use stria_placement::Fullness;
use stria_store::SpaceLevel;

use crate::{cluster::DataPlane, timeouts::Clock};

/// Number of records that one PG commits per tick. The releases are sent between ticks.
const RECORDS_PER_TICK: usize = 4;

/// Reaps in all PGs of this shard. Errors are ignored, because the retired rows stay for the
/// next tick.
pub(super) async fn reap<E: Env>(plane: &DataPlane<E>) {
    let store = plane.shard.store();
    if store.usage_of_prefix(RESERVED_BUCKET.0, RowKind::Retired).rows == 0 {
        return;
    }
    // A full drive needs the space more urgently than readers need their deleted objects.
    let is_any_near_full =
        plane.shard.map().drives.values().any(|it| it.is_storage() && it.space.fullness > Fullness::Normal);
    let (now, is_full) = (plane.shard.env.now(), is_any_near_full || store.space_level() < SpaceLevel::All);
    let due: Vec<PgId> = {
        let pgs = plane.layouts.pgs();
        let due = pgs.iter().filter(|(pg, state)| {
            plane.shard.is_current(**pg, state.epoch) && (state.reap_at <= now || is_full)
        });
        due.map(|(pg, _)| *pg)
            .filter(|pg| plane.shard.may_serve(*pg) && !plane.shard.map().is_deletion_paused(*pg))
            .collect()
    };
    join_all(due.into_iter().map(|pg| reap_pg(plane, pg))).await;
}

async fn reap_pg<E: Env>(plane: &DataPlane<E>, pg: PgId) -> Result<(), EngineError> {
    let (mut after, mut records) = (None, 0);
    while records < RECORDS_PER_TICK {
        let page = plane.shard.engine.reserved_rows(pg, RowKind::Retired, after, |_| ()).await?;
        let Some((last, ())) = page.last() else { break };
        after = Some(*last);
        let bodies: Vec<_> =
            page.into_iter().map(|(id, ())| id).filter(|id| !plane.shard.store().is_pinned(*id)).collect();
        if !bodies.is_empty() {
            // The call is not forwarded, because another primary knows nothing of the local
            // pins.
            let reap = ReapLayouts { pg, bodies };
            plane.executor.execute(&[pg], reap.into()).await?;
            records += 1;
        }
    }
    Ok(())
}
