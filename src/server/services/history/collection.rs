//! The job that collects the history in the PGs of one shard.
//!
//! It visits only the buckets that have history rows or cut rows there. It does so when something
//! has been released from a snapshot or a window, and when their oldest removal expires.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use stria_base::{BucketId, PgId, Throttle, history::SnapshotId};
use stria_drive::jobs::{Job, JobError, Priority, Schedule};
use stria_engine::{EngineError, keys::RESERVED_BUCKET};
use stria_gateway::context::ShardState;
use stria_meta::{BucketProperty, Snapshot, services::HistoryChange};
use stria_services::{BucketScan, history::collect};

use super::{POLL_INTERVAL_NS, minute_ms, propose};
use crate::services::lifecycle::{is_deletion_paused, may_expire};

/// A bucket is scanned at most this many times in the length of its window, and at least hourly.
const SCANS_PER_WINDOW: u64 = 16;

/// The last collection in one bucket and PG.
struct LastPass {
    /// The value of [`release_generation`] before it.
    release_generation: u64,
    /// The time of the next one, in milliseconds since 1970.
    due_ms: u64,
}

/// Deletes the history that no window and no snapshot needs.
pub(in crate::services) struct CollectionJob {
    state: Rc<ShardState>,
    throttle: Throttle,
    last_passes: BTreeMap<(PgId, BucketId), LastPass>,
    /// The generation of the store's history at the last run.
    generation: u64,
    /// The time in which no run is needed without a new generation, in milliseconds since 1970.
    idle_ms: std::ops::Range<u64>,
}

/// Returns the generation at which history of `bucket` was last released. Returns `None` for an
/// unknown bucket, whose rows are never deleted.
fn release_generation(metadata: &Snapshot, bucket: BucketId) -> Option<u64> {
    if bucket != RESERVED_BUCKET && !metadata.owners.contains_key(&bucket) {
        return None;
    }
    let own = metadata.buckets_with(BucketProperty::HistoryAndId(bucket), "").next();
    Some(own.map_or(0, |it| it.history().release_generation).max(metadata.history.release_generation))
}

impl CollectionJob {
    /// Creates the job for the shard that `state` belongs to.
    pub(in crate::services) fn new(state: Rc<ShardState>, throttle: Throttle) -> Self {
        Self { state, throttle, last_passes: BTreeMap::new(), generation: 0, idle_ms: 0..0 }
    }

    /// Returns a cut of this shard that its metadata lacks. Either that lags, or a disaster
    /// recovery has lost the snapshot, whose rows would then stay forever.
    fn unknown_cut(&self) -> Option<SnapshotId> {
        let metadata = self.state.snapshot.borrow();
        let cut = self.state.router.engine().history().greatest_cut();
        (cut > metadata.history.last_id && metadata.cluster.hold.is_none()).then_some(cut)
    }

    fn may_visit(&self, pg: PgId) -> bool {
        let is_held = self.state.snapshot.borrow().cluster.hold.is_some();
        may_expire(&self.state)
            && self.state.router.is_serving(pg)
            && !is_held
            && !is_deletion_paused(&self.state, pg)
    }

    /// Collects in one bucket and PG, and returns the time of the next collection.
    async fn visit(&self, metadata: &Snapshot, pg: PgId, bucket: BucketId) -> Result<u64, EngineError> {
        let (state, rules) = (&self.state, &metadata.states.history);
        let guard = || self.may_visit(pg).then_some(()).ok_or(EngineError::WrongShard);
        let (scan, now_ms) =
            (BucketScan::new(&state.gateway, (pg, bucket), self.throttle, &guard), state.now_ms());
        let collection = collect(&scan, rules.expired_ms(bucket, now_ms)).await?;
        let Some(window) = rules.window(bucket) else { return Ok(now_ms + state.shared.services.day_ms) };
        let pause_ms = (window.keep_ms / SCANS_PER_WINDOW).min(60 * minute_ms(state));
        let expiry_ms =
            collection.oldest_in_window_ms.unwrap_or(now_ms).min(now_ms).saturating_add(window.keep_ms);
        Ok(expiry_ms.max(now_ms + pause_ms))
    }
}

impl Job for CollectionJob {
    fn name(&self) -> &'static str {
        "history"
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        self.throttle
    }

    fn schedule(&self) -> Schedule {
        Schedule::every(POLL_INTERVAL_NS)
    }

    fn is_due(&self) -> bool {
        let generation = self.state.snapshot.borrow().history.generation;
        let has_changed = || generation != self.generation || !self.idle_ms.contains(&self.state.now_ms());
        (generation > 0 && has_changed() || self.unknown_cut().is_some()) && may_expire(&self.state)
    }

    /// Returns the first error. A pass that has failed is repeated within a minute.
    async fn run(&mut self) -> Result<(), JobError> {
        if let Some(cut) = self.unknown_cut() {
            let skipped = propose(&self.state, HistoryChange::SkipIds(cut)).await;
            skipped.map_err(|error| error.message().to_owned())?.map_err(|error| error.to_string())?;
        }
        let (metadata, now_ms) = (Arc::clone(&self.state.snapshot.borrow()), self.state.now_ms());
        let engine = self.state.router.engine().clone();
        let (mut passes, mut failure) = (BTreeMap::new(), None);
        for pg in Vec::from_iter(engine.store().object_pgs().filter(|pg| self.may_visit(*pg))) {
            for bucket in engine.history().buckets_in(pg) {
                let Some(release_generation) = release_generation(&metadata, bucket) else { continue };
                let last = self.last_passes.remove(&(pg, bucket));
                let due_ms = match last
                    .filter(|it| it.release_generation == release_generation && now_ms < it.due_ms)
                {
                    Some(last) => Ok(last.due_ms),
                    None => self.visit(&metadata, pg, bucket).await,
                };
                match due_ms {
                    Ok(due_ms) => drop(passes.insert((pg, bucket), LastPass { release_generation, due_ms })),
                    // The bucket is busy, or the PG has moved.
                    Err(
                        EngineError::Resharding | EngineError::BucketBeingDeleted | EngineError::NoSuchBucket,
                    ) => {}
                    Err(_) if !self.may_visit(pg) => {}
                    Err(error) => drop(failure.get_or_insert(format!("PG {}: {error}", pg.0))),
                }
            }
        }
        let due_ms = passes.values().map(|it| it.due_ms).fold(now_ms + minute_ms(&self.state), u64::min);
        (self.last_passes, self.generation, self.idle_ms) =
            (passes, metadata.history.generation, now_ms..due_ms);
        failure.map_or(Ok(()), |failure| Err(failure.into()))
    }
}
