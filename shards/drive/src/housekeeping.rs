//! Small periodic tasks of one shard: returning freed extents to the shards that own them, paging
//! PGs back into memory, discarding freed space, and logging changes in the health of the store.

use std::collections::BTreeMap;

use stria_base::{Throttle, VolumeId};
use stria_engine::calls::Release;
use stria_env::Env;
use stria_pg::Router;
use stria_store::{Store, StoreError};

use crate::{
    jobs::{Job, JobError, Priority, Schedule},
    maintenance::POLL_INTERVAL_NS,
};

/// Shortest time between two warnings that the index is full, in nanoseconds.
const FULL_INDEX_WARNING_NS: u64 = 60_000_000_000;

pub(crate) struct HousekeepingJob<E: Env> {
    router: Router<E>,
    reported_log_state: (u64, bool),
    full_volumes: FullVolumes,
    /// The time before which a full index is not logged again, in monotonic nanoseconds.
    next_index_warning_ns: u64,
}

impl<E: Env> HousekeepingJob<E> {
    pub(crate) fn new(router: Router<E>) -> Self {
        Self {
            router,
            reported_log_state: (0, false),
            full_volumes: FullVolumes::default(),
            next_index_warning_ns: 0,
        }
    }
}

impl<E: Env> Job for HousekeepingJob<E> {
    fn name(&self) -> &'static str {
        "housekeeping"
    }

    fn priority(&self) -> Priority {
        Priority::Reclaim { is_exclusive: true }
    }

    fn budget(&self) -> Throttle {
        self.router.engine().store().maintenance_throttle()
    }

    fn schedule(&self) -> Schedule {
        Schedule::every(POLL_INTERVAL_NS)
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let (store, env) = (self.router.engine().store(), self.router.env());
        let shard = env.shard().0;
        release_foreign_extents(&self.router).await;
        log_write_failures(store, shard, &mut self.reported_log_state);
        // This comes first, because the growth waits for as long as a write waits for space.
        log_full_volumes(store, env.mono_ns(), &mut self.full_volumes);
        store.retry_growth().await;
        if self.router.engine().is_index_full() && env.mono_ns() >= self.next_index_warning_ns {
            self.next_index_warning_ns = env.mono_ns() + FULL_INDEX_WARNING_NS;
            tracing::warn!(
                shard,
                index_bytes = store.index_bytes(),
                "the index has filled its memory; refusing writes that add rows. If this lasts, raise --memory and --index-memory, or delete objects"
            );
        }
        if let Some(pg) = store.page_in_candidate()
            && let Err(error) = store.page_in(pg).await
        {
            return Err(format!("cannot load the index of placement group {}: {error}", pg.0).into());
        }
        let discarded = store.discard_free_space().await;
        Ok(discarded.map(drop)?)
    }
}

/// Returns extents that this shard freed on other shards' volumes to their owners.
pub async fn release_foreign_extents<E: Env>(router: &Router<E>) {
    let mut by_owner = BTreeMap::<_, Vec<_>>::new();
    for extent in router.engine().store().take_foreign_frees() {
        by_owner.entry(extent.volume.owner(router.shard_count())).or_default().push(extent);
    }
    for (owner, extents) in by_owner {
        // A stopped shard recomputes its free space at the next startup.
        let _ = router.run_on(owner, Release { extents }).await;
    }
}

/// Logs failures of log writes. `reported` is the state as of the previous call.
fn log_write_failures<E: Env>(store: &Store<E>, shard: u16, reported: &mut (u64, bool)) {
    let now = (store.log_moves(), store.is_failed());
    if now.0 > reported.0 {
        tracing::warn!(
            "shard {shard}: a write to the log failed; continuing in another segment. The failed segment is not reused until the drive restarts. Check the device"
        );
    }
    if now.1 && !reported.1 && store.check_present().is_ok() {
        tracing::error!(
            "shard {shard}: the log failed; it accepts no writes until the drive restarts. Check the device"
        );
    }
    *reported = now;
}

/// The volumes that were reported as full, with the time when each was last full, in monotonic
/// nanoseconds.
#[derive(Default)]
struct FullVolumes(BTreeMap<VolumeId, u64>);

impl FullVolumes {
    /// A volume is reported as no longer full only after this many nanoseconds. Compaction
    /// repeatedly frees space that writes then use at once.
    const HYSTERESIS_NS: u64 = 60_000_000_000;

    /// Records the volumes that are full now. Returns those to report as full and those to report
    /// as no longer full.
    fn note(&mut self, full: &[VolumeId], now_ns: u64) -> (Vec<VolumeId>, Vec<VolumeId>) {
        let new = full.iter().filter(|volume| self.0.insert(**volume, now_ns).is_none()).copied().collect();
        let has_recovered = |(_, full_ns): &(&VolumeId, &u64)| now_ns - **full_ns >= Self::HYSTERESIS_NS;
        let again: Vec<VolumeId> = self.0.iter().filter(has_recovered).map(|(volume, _)| *volume).collect();
        self.0.retain(|volume, _| !again.contains(volume));
        (new, again)
    }
}

/// Logs when a volume becomes full and when it has free space again.
fn log_full_volumes<E: Env>(store: &Store<E>, now_ns: u64, reported: &mut FullVolumes) {
    if store.is_failed() {
        // A failed store rejects all writes, regardless of free space.
        return;
    }
    let (new, again) = reported.note(&store.full_volumes(), now_ns);
    for volume in new {
        tracing::warn!(
            "{}; reads still work, and so do deletions that need no history",
            StoreError::Full { volume }
        );
    }
    for volume in again {
        tracing::info!("volume {} has free space again", volume.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_at_the_edge_of_full_is_reported_once() {
        const ONE: VolumeId = VolumeId(1);
        let (mut reported, second_ns) = (FullVolumes::default(), 1_000_000_000);
        assert_eq!(reported.note(&[ONE], 0), (vec![ONE], vec![]));
        for second in 1..200 {
            let full: &[VolumeId] = if second % 2 == 0 { &[ONE] } else { &[] };
            assert_eq!(reported.note(full, second * second_ns), (vec![], vec![]), "second {second}");
        }
        assert_eq!(reported.note(&[], 300 * second_ns), (vec![], vec![ONE]));
        assert_eq!(reported.note(&[ONE], 301 * second_ns), (vec![ONE], vec![]));
    }
}
