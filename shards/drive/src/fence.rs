//! Stops one drive of a host, while the host's other drives and its gateways keep serving.

use stria_base::PgId;
use stria_env::Env;
use stria_pg::{Router, Transport, peering::Epoch};
use stria_placement::DriveId;

/// Cuts the shards that `drive` has on this core off from all other shards and gateways. Returns
/// the PGs of which they were the active primary, with their epochs.
///
/// Every core of the host calls this, whether or not it has such `shards`. Before its next await,
/// the caller must cancel the tasks of the shards, and must never call the shards again. Once all
/// cores have done so, their results together may be proposed as
/// [`MapChange::Stopped`](stria_placement::MapChange::Stopped).
#[must_use]
pub fn fence<'a, E: Env>(
    transport: &Transport<E>,
    drive: DriveId,
    shards: impl IntoIterator<Item = &'a Router<E>>,
) -> Vec<(PgId, Epoch)> {
    transport.detach(drive);
    // A shard that is still opening its store has not joined the cluster, and is no primary.
    shards.into_iter().filter_map(Router::cluster).flat_map(|cluster| cluster.active_pgs()).collect()
}
