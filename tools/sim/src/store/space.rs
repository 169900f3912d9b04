//! Checks that the allocated space equals the space that rows reference.
//!
//! The check runs only while there are no writes. Runs on the simulator's thread.

use std::rc::Rc;

use stria_env::Env;
use stria_store::{StoreError, SyncPolicy};

use crate::{drive::Drive, plan::Plan, world::World};

/// Nanoseconds after which the messages that are on their way between shards have arrived.
const ROUND_NS: u64 = 1_000_000;
/// The maximum number of rounds to wait for maintenance to become idle.
const ROUNDS_MAX: u32 = 1_000;

/// Checks that, once maintenance is idle, the allocated space equals the space that rows reference.
///
/// # Panics
/// When the two differ.
pub(crate) fn check(world: &Rc<World>, drive: &Drive, plan: &Plan) {
    let named = named_bytes(world, drive);
    // A checkpoint that is being written holds space that nothing names yet, so it must end first.
    let is_idle = || !drive.stores.iter().any(|store| store.is_checkpointing() || store.is_defragmenting());
    let mut used = 0;
    for _ in 0..ROUNDS_MAX {
        world.run_until(&is_idle);
        let giving = drive.clone();
        let given = async move {
            // The space that the last changes free comes back only with the next flush, which a
            // failed log refuses.
            for store in &giving.stores {
                let _ = store.flush().await;
            }
            giving.exchange_frees().await;
            // Maintenance may have sent freed space on its way to other shards before.
            giving.envs[0].sleep(ROUND_NS).await;
        };
        world.run(given).expect("it ends");
        if plan.sync != SyncPolicy::Always || drive.stores.iter().any(|store| store.is_failed()) {
            return;
        }
        used = used_bytes(drive, plan.segment_log2);
        if is_idle() && used == named {
            return;
        }
    }
    assert_eq!(used, named, "bytes of extents in use and bytes that rows reference");
}

/// Bytes of extents taken for bodies.
pub fn used_bytes(drive: &Drive, segment_log2: u32) -> u64 {
    // Space that a shard withholds from use may be on another shard's volume, so only the sums over
    // all shards are right.
    let (mut taken, mut others) = (0, 0);
    for stats in drive.stores.iter().map(stria_store::Store::stats) {
        taken += stats.volume_bytes - stats.free_bytes - (stats.log_segments << segment_log2);
        others += stats.checkpoints.run_bytes + stats.unusable_bytes;
    }
    taken - others
}

/// The bytes of the extents that rows reference. There must be no concurrent writes.
pub(crate) fn named_bytes(world: &Rc<World>, drive: &Drive) -> u64 {
    let stores = drive.stores.clone();
    let named = world.run(async move {
        let mut named = 0;
        for store in stores {
            let in_use = loop {
                match store.extents_in_use().await {
                    Err(StoreError::NoBuffer | StoreError::Io { .. }) => {}
                    in_use => break in_use?,
                }
            };
            let extents =
                in_use.into_values().flat_map(|in_use| in_use.trusted.into_iter().chain(in_use.suspect));
            named += extents.map(|extent| u64::from(extent.bytes)).sum::<u64>();
        }
        Ok::<u64, StoreError>(named)
    });
    named.expect("reading ends").unwrap_or_else(|error| panic!("space that rows reference: {error}"))
}
