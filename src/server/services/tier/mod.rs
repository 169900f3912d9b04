//! Schedules the [passes](stria_services::tier_pass) that move bodies to cold tiers and collect the
//! garbage there, and restores bodies. `stria_engine::tier` describes the protocol.
//!
//! The primary of a PG makes a *pass* over each of its buckets daily, after lifecycle transitions,
//! and on request. One task per shard makes all passes, so two never work on the same rows.

mod host;
pub(super) mod restore;
mod upload;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use stria_base::{BucketId, PgId, Throttle};
use stria_bucket::events::EventName;
use stria_drive::jobs::{Job, JobError, Priority, Progress, Schedule};
use stria_engine::{
    EngineError,
    object::StorageClass,
    tier::{ListSegments, PassOutcome, PassRequest, RunTierPass, SegmentKey, SumSegments, TierUsage},
};
use stria_env::Env;
use stria_gateway::context::{CoreState, ShardState};
use stria_linux::env::LinuxEnv;
use stria_meta::{Bucket, services::Tier};
use stria_placement::Fullness;
use stria_services::{
    scrub::ScrubRotation,
    tier_pass::{FailedTiers, PassContext, TierPass},
};

use self::host::BucketTiers;
use super::retry_delays::RetryDelays;

const POLL_INTERVAL_NS: u64 = 250_000_000;
/// The default of `--tier-grace`, in lifecycle days.
const GRACE_DAYS: u64 = 7;

/// Copies of objects that are read often may fill a shard up to this level, in percent.
const COPIES_PERCENT_MAX: u64 = 65;
/// A pass evicts them until the shard is below this level.
const COPIES_KEPT_PERCENT: u64 = 75;
/// At this level a pass starts at once.
const EVICTION_PERCENT: u64 = 80;

type BucketsById = BTreeMap<BucketId, Arc<Bucket>>;

/// The time of each PG's next pass, in milliseconds since 1970. A PG without an entry is due.
#[derive(Clone, Default)]
pub(super) struct TierSchedule(Rc<RefCell<BTreeMap<PgId, u64>>>);

impl TierSchedule {
    /// Makes a pass over `pg` due now.
    pub(super) fn wake(&self, pg: PgId) {
        self.0.borrow_mut().remove(&pg);
    }
}

/// The time for which an unreferenced segment is kept, in milliseconds.
fn grace_ms(state: &CoreState) -> u64 {
    let services = &state.shared.services;
    services.config.tier_grace_s.map_or(GRACE_DAYS * services.day_ms, |seconds| seconds * 1000)
}

fn is_held(state: &CoreState) -> bool {
    state.snapshot.borrow().cluster.hold.is_some()
}

/// Whether this shard stays below `percent` of its capacity with `bytes` more, and no drive of the
/// cluster is nearly full.
fn is_below(state: &ShardState, percent: u64, bytes: u64) -> bool {
    let usage = state.router.engine().store().space_usage();
    let snapshot = state.snapshot.borrow();
    usage.used_bytes + bytes < (usage.used_bytes + usage.available_bytes) / 100 * percent
        && snapshot.cluster.storage_drives().all(|(_, drive)| drive.space.fullness == Fullness::Normal)
}

/// Makes the passes of one shard.
pub(super) struct TierJob {
    state: Rc<ShardState>,
    throttle: Throttle,
    schedule: TierSchedule,
    /// The tiers for which `schedule` is valid.
    tiers: BTreeMap<String, Arc<Tier>>,
    /// Whether passes have found no copy to evict, and the space has stayed short since.
    has_no_copies: Cell<bool>,
    rotation: ScrubRotation,
    retry_delays: RefCell<RetryDelays>,
}

impl TierJob {
    pub(super) fn new(state: Rc<ShardState>, throttle: Throttle, schedule: TierSchedule) -> Self {
        let rotation = ScrubRotation::new(state.shared.services.config.tier_scrub_days);
        Self {
            state,
            throttle,
            schedule,
            tiers: BTreeMap::new(),
            has_no_copies: Cell::new(false),
            rotation,
            retry_delays: RefCell::default(),
        }
    }

    /// Whether the space has become short enough to evict copies, or has stopped being short.
    fn has_space_changed(&self) -> bool {
        let percent = if self.has_no_copies.get() { COPIES_KEPT_PERCENT } else { EVICTION_PERCENT };
        !self.tiers.is_empty() && is_below(&self.state, percent, 0) == self.has_no_copies.get()
    }

    fn has_new_tiers(&self) -> bool {
        self.tiers != self.state.snapshot.borrow().services.tiers
    }

    fn is_pg_due(&self, pg: PgId) -> bool {
        let state = &self.state;
        self.schedule.0.borrow().get(&pg).is_none_or(|due_ms| *due_ms <= state.now_ms())
            && state.router.is_serving(pg)
            && !state.snapshot.borrow().cluster.is_deletion_paused(pg)
            && !state.stopping.get()
            && !stria_peer::clock::is_wrong()
    }

    /// Whether any bucket needs passes. Without a tier, they only announce expired restores.
    fn has_scheduled_passes(&self) -> bool {
        !self.tiers.is_empty() || self.state.router.engine().outbox().has_restore_listeners()
    }

    fn needs_pass(&self, bucket: BucketId) -> bool {
        let rules = self.state.outbox_rules(bucket);
        !self.tiers.is_empty() || rules.is_some_and(|it| it.has_event(EventName::RestoreDelete))
    }

    /// Returns the buckets that have bodies or segments in `pg`.
    async fn buckets_in(&self, pg: PgId) -> Result<BTreeSet<BucketId>, EngineError> {
        let router = &self.state.router;
        let mut buckets =
            BTreeSet::from_iter(router.engine().bucket_use_in(pg).iter().map(|usage| usage.bucket));
        let mut after = SegmentKey::first_of(BucketId(0));
        while let [(key, _)] = router.call(pg, ListSegments { pg, after, limit: 1 }).await?[..] {
            buckets.insert(key.bucket);
            after = SegmentKey::first_of(BucketId(key.bucket.0 + 1));
        }
        buckets.retain(|bucket| self.needs_pass(*bucket));
        Ok(buckets)
    }

    fn buckets_by_id(&self) -> BucketsById {
        self.state
            .snapshot
            .borrow()
            .buckets
            .values()
            .map(|bucket| (bucket.bucket_id(), bucket.clone()))
            .collect()
    }

    /// Returns the context of a scheduled pass.
    fn pass_context<'a>(&'a self, failed_tiers: &'a RefCell<FailedTiers>) -> PassContext<'a, LinuxEnv> {
        PassContext {
            gateway: &self.state.gateway,
            router: &self.state.router,
            throttle: self.throttle,
            failed_tiers,
            rotation: &self.rotation,
            verifies_all: false,
            grace_ms: grace_ms(&self.state),
            day_ms: self.state.shared.services.day_ms,
        }
    }

    /// Makes the passes that `stria tier run` waits for, at full speed.
    async fn serve_requests(&self) {
        let engine = self.state.router.engine();
        while let Some(request) = engine.tiering().requested_tier_pass() {
            let failed_tiers = RefCell::default();
            let context = PassContext {
                throttle: Throttle::UNLIMITED,
                verifies_all: request.verifies_all,
                ..self.pass_context(&failed_tiers)
            };
            let bucket = self.buckets_by_id().remove(&request.bucket);
            let host = BucketTiers { state: &self.state, bucket_id: request.bucket, bucket: bucket.as_ref() };
            let mut pass = TierPass::new(context, &host, request.pg, request.bucket);
            engine.tiering().finish_tier_pass(request, pass.run().await);
        }
    }

    /// Makes the scheduled passes over one PG. A tier that is in `failed_tiers` is left alone.
    async fn visit(
        &self,
        pg: PgId,
        buckets: &BucketsById,
        failed_tiers: &RefCell<FailedTiers>,
    ) -> Result<(), JobError> {
        let (day_ms, now_ms) = (self.state.shared.services.day_ms, self.state.now_ms());
        let interval_ms = day_ms.min(grace_ms(&self.state));
        let next_ms = (now_ms / interval_ms + 1) * interval_ms;
        self.schedule.0.borrow_mut().insert(pg, next_ms);
        let mut error = None;
        for bucket in self
            .buckets_in(pg)
            .await
            .inspect_err(|failure| error = Some(failure.to_string()))
            .unwrap_or_default()
        {
            self.serve_requests().await;
            let host = BucketTiers { state: &self.state, bucket_id: bucket, bucket: buckets.get(&bucket) };
            let mut pass = TierPass::new(self.pass_context(failed_tiers), &host, pg, bucket);
            error = error.or(pass.run().await.error);
            self.has_no_copies.update(|has_none| has_none && !pass.has_evicted());
        }
        // A PG that has moved away or is on hold is no failure. Afterwards it is due again.
        if !self.state.router.is_serving(pg) || is_held(&self.state) {
            self.schedule.0.borrow_mut().remove(&pg);
            return Ok(());
        }
        let delay_ms = if !failed_tiers.borrow().is_empty() {
            RetryDelays::max_ms(day_ms)
        } else if error.is_some() {
            self.retry_delays.borrow_mut().record_failure(pg, day_ms)
        } else {
            self.retry_delays.borrow_mut().record_success(pg);
            return Ok(());
        };
        self.schedule.0.borrow_mut().insert(pg, next_ms.min(self.state.now_ms() + delay_ms));
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Job for TierJob {
    fn name(&self) -> &'static str {
        "tiering"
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
        let engine = self.state.router.engine();
        engine.tiering().requested_tier_pass().is_some()
            || self.has_new_tiers()
            || self.has_space_changed()
            || self.has_scheduled_passes() && engine.store().object_pgs().any(|pg| self.is_pg_due(pg))
    }

    async fn run(&mut self) -> Result<(), JobError> {
        if self.has_new_tiers() {
            self.tiers = self.state.snapshot.borrow().services.tiers.clone();
            self.schedule.0.borrow_mut().clear();
        }
        if self.has_space_changed() {
            // If the space is short, this stays true unless one of the following passes evicts.
            self.has_no_copies.update(|has_none| !has_none);
            if self.has_no_copies.get() {
                self.schedule.0.borrow_mut().clear();
            }
        }
        self.serve_requests().await;
        if !self.has_scheduled_passes() {
            return Ok(());
        }
        let (buckets, failed_tiers, mut result) = (self.buckets_by_id(), RefCell::default(), Ok(()));
        let pgs = Vec::from_iter(self.state.router.engine().store().object_pgs());
        for (done, pg) in (0..).zip(pgs.iter().copied()) {
            let progress = Progress { done, total: pgs.len() as u64, unit: "PGs" };
            self.state.maintenance.scheduler().report(self.name(), progress);
            if self.is_pg_due(pg) {
                result = result.and(self.visit(pg, &buckets, &failed_tiers).await);
            }
        }
        result.or_else(|error| if self.state.stopping.get() { Ok(()) } else { Err(error) })
    }
}

/// Returns the usage of each class that has segments, summed over the cluster. It reads every
/// segment row, and sends no request to a tier.
///
/// # Errors
/// If a PG is unavailable.
pub(crate) async fn tier_usage(state: &CoreState) -> Result<BTreeMap<StorageClass, TierUsage>, EngineError> {
    let parts =
        state.gateway.call_each((0..state.shared.pg_count).map(PgId), |pgs| SumSegments { pgs }).await?;
    let mut sums = BTreeMap::<_, TierUsage>::new();
    parts.into_iter().flatten().for_each(|(class, usage)| *sums.entry(class).or_default() += usage);
    Ok(sums)
}

/// Asks the primaries of `bucket` for a pass, and waits for them. With `verifies_all`, the pass
/// verifies the bytes of every segment.
///
/// # Errors
/// If a PG is unavailable.
pub(super) async fn run_now(
    state: &CoreState,
    bucket: &Bucket,
    verifies_all: bool,
) -> Result<PassOutcome, EngineError> {
    let (token, mut total) = (state.env.random(), PassOutcome::default());
    let request_to = |pg| PassRequest { pg, bucket: bucket.bucket_id(), token, verifies_all };
    let mut waiting = Vec::from_iter(state.pgs_of(bucket).map(request_to));
    while !waiting.is_empty() {
        for request in std::mem::take(&mut waiting) {
            let Some(outcome) = state.gateway.call(request.pg, RunTierPass(request)).await? else {
                waiting.push(request);
                continue;
            };
            total.moved_bodies += outcome.moved_bodies;
            total.moved_bytes += outcome.moved_bytes;
            total.deleted_segments += outcome.deleted_segments;
            total.verified_bytes += outcome.verified_bytes;
            total.error = total.error.or(outcome.error);
        }
        if state.stopping.get() {
            return Err(EngineError::Unreachable);
        }
        state.env.sleep(POLL_INTERVAL_NS / 5).await;
    }
    Ok(total)
}
