//! Finds and repairs corruption in the replicas of one shard, without an operator.
//!
//! | Corruption | Found by | Repaired by |
//! |---|---|---|
//! | A body fails its checksums | A read or a scrub | [`bodies`], from another replica's copy |
//! | Rows differ between replicas | [`anti_entropy`] | A backfill of the replica that is outvoted |
//! | The WAL or the index has lost records | Crash recovery | A backfill in a new epoch; see [`crate::peering`] |

mod anti_entropy;
mod bodies;
mod row_digests;

use std::rc::Rc;

use stria_base::PgId;
use stria_env::Env;
use stria_placement::ClusterMap;

pub(crate) use self::{anti_entropy::AntiEntropy, bodies::BodyRepairer, row_digests::digest_rows};
use crate::{
    peering::DamagedLog,
    shard::Shard,
    timeouts::{self, Clock},
};

/// Marks the replicas that crash recovery found damaged, so that they are backfilled. `map` is the
/// last one that the drive stored. A PG of which this drive has the only replica stays read-only,
/// and gets no further replica.
pub(crate) fn mark_damaged_replicas<E: Env>(shard: &Rc<Shard<E>>, map: &ClusterMap) {
    let (mut damaged, mut sole_replicas) = (Vec::new(), Vec::new());
    for pg in shard.store().corrupt_pgs() {
        let (Ok(replica), Some(mapping)) = (shard.find_replica(pg), map.mapping(pg)) else { continue };
        if mapping.last_acting.iter().any(|drive| *drive != shard.drive()) {
            DamagedLog::mark(&mut replica.borrow_mut().peering, mapping.epoch);
            damaged.push(pg);
        } else if mapping.last_acting.contains(&shard.drive()) {
            sole_replicas.push(pg.0);
        }
    }
    if !sole_replicas.is_empty() {
        tracing::error!(
            pgs = ?sole_replicas,
            "the only replica of these placement groups is damaged, so they are read-only and are \
             not copied; restart once the drive works, and run `stria fsck` if they remain so"
        );
    }
    if !damaged.is_empty() {
        tracing::warn!(
            shard = shard.env.shard().0,
            pgs = damaged.len(),
            "the WAL or the index is corrupt and has lost acknowledged writes; recovering the \
             placement groups from their other replicas (check the drive)"
        );
        shard.env.spawn(await_repair(shard.clone(), damaged));
    }
}

/// Logs when the `damaged` PGs are repaired. A PG that is placed on other drives is not backfilled,
/// and counts as repaired once its stray rows are deleted.
async fn await_repair<E: Env>(shard: Rc<Shard<E>>, mut damaged: Vec<PgId>) {
    while !damaged.is_empty() {
        shard.env.sleep_for(timeouts::DAMAGE_CHECK).await;
        damaged.retain(|pg| shard.needs_repair(*pg));
    }
    tracing::info!(shard = shard.env.shard().0, "all damaged placement groups have been recovered");
}
