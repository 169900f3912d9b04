//! The job that takes scheduled snapshots, and evicts from windows on a full store.
//!
//! A shard does both for the buckets whose first PG it serves. A snapshot is named after the start
//! of its period, so two shards cannot both take it during a failover.

use std::{ops::Range, rc::Rc, sync::Arc};

use stria_base::{Throttle, date::format_basic, reshard::Sharding};
use stria_drive::jobs::{Job, JobError, Priority, Schedule};
use stria_env::sync::join_all;
use stria_gateway::context::ShardState;
use stria_meta::{
    Bucket, BucketProperty, Snapshot,
    services::{BucketHistoryChange, HistoryChange, SnapshotPeriod},
};
use stria_placement::{Fullness, highest_fullness};
use stria_s3::{ErrorCode, S3Error};
use stria_store::SpaceLevel;

use super::{POLL_INTERVAL_NS, create_snapshot, minute_ms, propose};
use crate::services::{lifecycle::may_expire, reports::check_stored_here};

/// The number of buckets whose snapshots one shard takes at the same time.
const CONCURRENT_BUCKETS: usize = 8;
/// The time that the collection gets before more history is evicted, in milliseconds.
const EVICTION_INTERVAL_MS: u64 = 10_000;

/// The need for the space that evictable history holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pressure {
    None,
    /// The older half of each window is evicted.
    NearFull,
    /// Each window is evicted until after the next eviction, so that removals need no space.
    Full,
}

/// Follows the snapshot schedules, and evicts history.
pub(in crate::services) struct ScheduleJob {
    state: Rc<ShardState>,
    /// The generation of the store's history at the last run.
    generation: u64,
    /// The time in which no snapshot is due without a new generation, in milliseconds since 1970.
    idle_ms: Range<u64>,
    /// The same after a failure, even with a new generation. Each attempt makes one.
    backoff_ms: Range<u64>,
    /// The same for evictions.
    evicted_ms: Range<u64>,
    /// The pressure at the last eviction.
    last_pressure: Pressure,
}

/// Returns a name such as `daily-20270105-0000`. Only the short periods of tests need more digits.
fn scheduled_name(period: SnapshotPeriod, start_ms: u64) -> String {
    let basic = String::from_utf8_lossy(&format_basic(start_ms / 1000)).into_owned();
    let name = format!("{}-{}-{}", period.name(), &basic[..8], &basic[9..13]);
    if start_ms.is_multiple_of(60_000) { name } else { format!("{name}{:05}", start_ms % 60_000) }
}

impl ScheduleJob {
    /// Creates the job for the shard that `state` belongs to.
    pub(in crate::services) fn new(state: Rc<ShardState>) -> Self {
        Self {
            state,
            generation: 0,
            idle_ms: 0..0,
            backoff_ms: 0..0,
            evicted_ms: 0..0,
            last_pressure: Pressure::None,
        }
    }

    fn own_buckets<'a>(&self, metadata: &'a Snapshot, property: BucketProperty) -> Vec<&'a Arc<Bucket>> {
        let is_own = |bucket: &&Arc<Bucket>| {
            self.state.pgs_of(bucket).next().is_some_and(|pg| self.state.router.is_serving(pg))
        };
        metadata.buckets_with(property, "").filter(is_own).collect()
    }

    fn are_snapshots_due(&self, metadata: &Snapshot, now_ms: u64) -> bool {
        (metadata.history.generation != self.generation || !self.idle_ms.contains(&now_ms))
            && !self.backoff_ms.contains(&now_ms)
            && metadata.buckets_with(BucketProperty::Snapshots, "").next().is_some()
    }

    fn is_eviction_due(&self, metadata: &Snapshot, now_ms: u64) -> bool {
        metadata.buckets_with(BucketProperty::EvictableHistory, "").next().is_some()
            && self.pressure(metadata)
                > if self.evicted_ms.contains(&now_ms) { self.last_pressure } else { Pressure::None }
    }

    fn pressure(&self, metadata: &Snapshot) -> Pressure {
        let (engine, fullness) = (self.state.router.engine(), highest_fullness(&metadata.cluster));
        if fullness == Fullness::Full || engine.store().space_level() < SpaceLevel::All {
            Pressure::Full
        } else if fullness == Fullness::BackfillFull
            || engine.store().check_backfill_space(0).is_err()
            || engine.is_index_full()
        {
            Pressure::NearFull
        } else {
            Pressure::None
        }
    }

    /// Takes the snapshots of `bucket` that the current periods lack.
    async fn follow_schedule(&self, metadata: &Snapshot, bucket: &Bucket) -> Result<(), S3Error> {
        let (state, history) = (&self.state, bucket.history());
        let is_resharding = metadata.states.sharding(bucket.bucket_id()).is_some_and(Sharding::is_changing);
        if is_resharding || check_stored_here(state, bucket).is_err() {
            return Ok(());
        }
        for period in SnapshotPeriod::ALL.into_iter().filter(|period| history.schedule.count(*period) > 0) {
            let name =
                scheduled_name(period, period.around(state.now_ms(), state.shared.services.day_ms).start);
            if history.snapshot(&name).is_none()
                && let Err(error) = create_snapshot(state, bucket, &name, Some(period)).await
                && error.code != ErrorCode::SnapshotExists
            {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn take_snapshots(&mut self, metadata: &Snapshot, now_ms: u64) -> Result<(), JobError> {
        let (mut failure, minute_ms) = (None, minute_ms(&self.state));
        for buckets in self.own_buckets(metadata, BucketProperty::Snapshots).chunks(CONCURRENT_BUCKETS) {
            let outcomes =
                join_all(buckets.iter().map(|bucket| self.follow_schedule(metadata, bucket))).await;
            for (bucket, outcome) in buckets.iter().zip(outcomes) {
                if let Err(error) = outcome {
                    failure.get_or_insert(format!("bucket {}: {}", bucket.name, error.message()));
                }
            }
        }
        let hour_ms = SnapshotPeriod::Hourly.around(now_ms, self.state.shared.services.day_ms);
        (self.generation, self.idle_ms) =
            (metadata.history.generation, now_ms..hour_ms.end.min(now_ms + minute_ms));
        let Some(failure) = failure else { return Ok(()) };
        self.backoff_ms = now_ms..self.state.now_ms() + minute_ms;
        Err(failure.into())
    }

    async fn evict(&mut self, metadata: &Snapshot, now_ms: u64) -> Result<(), JobError> {
        let pressure = self.pressure(metadata);
        self.evicted_ms = now_ms..now_ms + EVICTION_INTERVAL_MS;
        // Other shards may not know that this one is full.
        let buckets = match self.state.router.engine().store().space_level() {
            SpaceLevel::All => self.own_buckets(metadata, BucketProperty::EvictableHistory),
            _ => metadata.buckets_with(BucketProperty::EvictableHistory, "").collect(),
        };
        for bucket in buckets {
            let start_ms = bucket.history().window.map(|window| window.start_ms(now_ms));
            let Some(start_ms) = start_ms.filter(|start_ms| *start_ms < now_ms + 2 * EVICTION_INTERVAL_MS)
            else {
                continue;
            };
            let until_ms = match pressure {
                Pressure::Full => now_ms + 3 * EVICTION_INTERVAL_MS,
                _ => start_ms.midpoint(now_ms),
            };
            let purge = HistoryChange::of_bucket(bucket, BucketHistoryChange::Purge(until_ms));
            // A refusal means that the bucket is gone.
            let _ = propose(&self.state, purge).await.map_err(|error| error.message().to_owned())?;
            let kept_s = now_ms.saturating_sub(until_ms) / 1000;
            tracing::warn!(
                bucket = bucket.name,
                kept_s,
                "the store is nearly full; evicting the oldest history"
            );
        }
        self.last_pressure = pressure;
        Ok(())
    }
}

impl Job for ScheduleJob {
    fn name(&self) -> &'static str {
        "snapshots"
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        Throttle::time_share(100)
    }

    fn schedule(&self) -> Schedule {
        Schedule::every(POLL_INTERVAL_NS)
    }

    fn is_due(&self) -> bool {
        let metadata = self.state.snapshot.borrow();
        let has_work =
            |now_ms| self.are_snapshots_due(&metadata, now_ms) || self.is_eviction_due(&metadata, now_ms);
        metadata.history.generation > 0
            && metadata.cluster.hold.is_none_or(|hold| !hold.pauses_writes)
            && has_work(self.state.now_ms())
            && may_expire(&self.state)
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let (metadata, now_ms) = (Arc::clone(&self.state.snapshot.borrow()), self.state.now_ms());
        let mut outcome = Ok(());
        if self.is_eviction_due(&metadata, now_ms) {
            outcome = self.evict(&metadata, now_ms).await;
        }
        if self.are_snapshots_due(&metadata, now_ms) {
            outcome = outcome.and(self.take_snapshots(&metadata, now_ms).await);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scheduled_snapshot_is_named_after_the_start_of_its_period() {
        assert_eq!(scheduled_name(SnapshotPeriod::Hourly, 90_000_000), "hourly-19700102-0100");
        assert_eq!(scheduled_name(SnapshotPeriod::Daily, 1_250), "daily-19700101-000001250");
    }
}
