//! Routes the reads of a PG that has no quorum, or whose primary cannot be replaced without Raft.
//!
//! Such a read bypasses peering and leases. It goes to a complete replica of the last acting set,
//! which serves all its durable records. A replica that is in sync has every acknowledged write. It
//! may also have a write that was never acknowledged, and that vanishes later.
//!
//! Invariant: a read without a suitable replica fails, and never reports that a key is absent.

use stria_base::PgId;
use stria_engine::{Call, Reply};
use stria_env::Env;
use stria_placement::DriveId;

use crate::{
    error::DeliveryFailure,
    rpc::ReadWithoutQuorum,
    shard::{ClusterView, DegradedReads},
    timeouts,
};

/// Whether the reads of `pg` bypass its primary.
pub(super) fn is_degraded<E: Env>(view: &ClusterView<E>, pg: PgId) -> bool {
    let (reads, map) = (view.degraded_reads(), view.map());
    reads.are_allowed && (reads.is_map_frozen || map.mapping(pg).is_some_and(|it| !map.has_quorum(it)))
}

/// Executes `call` on the first replica of `pg` that accepts it.
///
/// # Errors
/// `WrongShard` if none does.
pub(super) async fn read<E: Env>(
    view: &ClusterView<E>,
    pg: PgId,
    call: &Call,
) -> Result<Reply, DeliveryFailure> {
    let (map, DegradedReads { may_be_stale, is_map_frozen, .. }) =
        (view.map().clone(), view.degraded_reads());
    let mapping = map.mapping(pg).ok_or(DeliveryFailure::WrongShard)?;
    let mut replicas: Vec<DriveId> = mapping.last_acting.clone();
    let is_current = |drive: &DriveId| map.redundancy().has_every_commit(mapping, *drive);
    replicas.retain(|drive| may_be_stale || is_current(drive));
    // A frozen map does not show that the other host of a pair is down.
    let is_down = |drive: DriveId| match is_map_frozen && map.is_pair() {
        true => !view.is_on_this_host(drive),
        false => !map.is_up(drive),
    };
    // The gateways of a host use the same order, so that consecutive reads see the same records.
    replicas.sort_by_key(|drive| (!is_current(drive), is_down(*drive), *drive != mapping.primary));
    for drive in replicas {
        let request = ReadWithoutQuorum { pg, call: Box::new(call.clone()), may_be_stale };
        if let Ok(reply) = view.call_within(drive, pg, request, timeouts::REPLICA_READ).await {
            return Ok(*reply);
        }
    }
    Err(DeliveryFailure::WrongShard)
}
