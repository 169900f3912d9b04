//! The lifecycle job of one shard. It runs a [`LifecyclePass`] for each bucket with rules in each
//! PG that the shard serves: once a day, when the rules change, and when it begins to serve the PG.
//!
//! The job is throttled to `--maintenance-share`.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::Range,
    rc::Rc,
    sync::Arc,
};

use stria_base::{PgId, Throttle};
use stria_bucket::{StorageClass, lifecycle::Lifecycle};
use stria_drive::jobs::{Job, JobError, Priority, Progress, Schedule};
use stria_engine::{
    EngineError,
    object::{Version, Versioning},
};
use stria_gateway::{
    conn::version_id::print_version,
    context::{CoreState, ShardState},
    telemetry::logs::ObjectAccess,
};
use stria_meta::{Bucket, BucketProperty, Snapshot};
use stria_peer::clock;
use stria_services::{
    BucketScan,
    lifecycle::{ActionCounts, LifecycleAction, LifecycleBucket, LifecycleChange, LifecyclePass},
};

use super::{retry_delays::RetryDelays, tier::TierSchedule};

/// Interval at which the job checks whether rules are due, in nanoseconds.
const POLL_INTERVAL_NS: u64 = 250_000_000;

/// The rules last applied to a bucket.
struct LastPasses {
    rules: Lifecycle,
    /// For each PG, the time in which they need not be applied again, in milliseconds since 1970.
    valid_ms: BTreeMap<PgId, Range<u64>>,
    retry_delays: RetryDelays,
}

/// The conditions under which no pass is due.
struct IdleState {
    snapshot: RefCell<Arc<Snapshot>>,
    valid_ms: Range<u64>,
    /// The PGs that were served; `None` if no bucket has rules.
    served: Option<Vec<PgId>>,
}

impl IdleState {
    /// Adopts `current` and returns `true`, unless it has a change that may make a pass due.
    fn advance_to(&self, current: &Arc<Snapshot>) -> bool {
        let mut known = self.snapshot.borrow_mut();
        let changes = current.buckets.changes_since(&known.buckets);
        let is_same = Arc::ptr_eq(&known.services, &current.services)
            && Arc::ptr_eq(&known.cluster, &current.cluster)
            && changes.iter().flat_map(|change| change.values()).all(|it| it.settings.lifecycle.is_none());
        if is_same {
            *known = current.clone();
        }
        is_same
    }
}

/// Applies the lifecycle rules of all buckets to the PGs of this shard.
pub(super) struct LifecycleJob {
    state: Rc<ShardState>,
    throttle: Throttle,
    tiering: TierSchedule,
    /// The last passes over each bucket that has rules, by bucket id.
    last_passes: BTreeMap<u64, LastPasses>,
    idle: Option<IdleState>,
    /// The first failure of the present run.
    failure: Cell<Option<String>>,
}

impl LifecycleJob {
    /// Creates the job for the shard that `state` belongs to.
    #[must_use]
    pub(super) fn new(state: Rc<ShardState>, throttle: Throttle, tiering: TierSchedule) -> Self {
        Self { state, throttle, tiering, last_passes: BTreeMap::new(), idle: None, failure: Cell::new(None) }
    }

    fn served_pgs(&self) -> impl Iterator<Item = PgId> {
        self.state.router.engine().store().object_pgs().filter(|pg| self.may_visit(*pg))
    }

    fn may_visit(&self, pg: PgId) -> bool {
        self.state.router.is_serving(pg) && !is_deletion_paused(&self.state, pg)
    }

    /// Makes the passes over a bucket that `last` does not cover, and records them there. The next
    /// pass is due at midnight, or sooner after a failure.
    async fn apply(&self, bucket: &Bucket, last: &mut LastPasses) {
        let LastPasses { rules, valid_ms, retry_delays } = last;
        let (state, run) = (&self.state, BucketRun::new(&self.state, bucket, rules));
        let (now_ms, day_ms) = (state.now_ms(), state.shared.services.day_ms);
        valid_ms.retain(|pg, valid_ms| valid_ms.contains(&now_ms) && state.router.is_serving(*pg));
        for pg in state.pgs_of(bucket) {
            if valid_ms.contains_key(&pg) || !self.may_visit(pg) {
                continue;
            }
            let transitions = || run.actions.get()[LifecycleAction::Moved as usize];
            let before = transitions();
            let failure = run.visit(pg, self.throttle).await.err();
            // A pass that a hold has interrupted is no failure, and is repeated after it.
            if failure.is_some() && is_deletion_paused(state, pg) {
                continue;
            }
            let due_ms = if failure.is_some() {
                state.now_ms() + retry_delays.record_failure(pg, day_ms)
            } else {
                retry_delays.record_success(pg);
                (now_ms / day_ms + 1) * day_ms
            };
            valid_ms.insert(pg, now_ms..due_ms);
            let failure = failure.map(|error| format!("bucket {}: {error}", bucket.name));
            self.failure.set(self.failure.take().or(failure));
            if transitions() > before {
                self.tiering.wake(pg);
            }
        }
        run.log_actions();
    }
}

/// Applies the lifecycle rules of `bucket` in all its PGs, at full speed.
///
/// # Errors
/// The first failure of the store.
pub(super) async fn run_now(state: &CoreState, bucket: &Bucket) -> Result<(), EngineError> {
    let Some(rules) = active_rules(bucket) else { return Ok(()) };
    let (run, mut result) = (BucketRun::new(state, bucket, rules), Ok(()));
    for pg in state.pgs_of(bucket) {
        result = result.and(run.visit(pg, Throttle::time_share(100)).await);
    }
    run.log_actions();
    result
}

impl Job for LifecycleJob {
    fn name(&self) -> &'static str {
        "lifecycle"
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
        let is_idle = self.idle.as_ref().is_some_and(|idle| {
            idle.advance_to(&self.state.snapshot.borrow())
                && idle.valid_ms.contains(&self.state.now_ms())
                && idle.served.as_ref().is_none_or(|served| self.served_pgs().eq(served.iter().copied()))
        });
        !is_idle && may_expire(&self.state)
    }

    /// Returns the first error. Only the PGs that have failed are retried.
    async fn run(&mut self) -> Result<(), JobError> {
        if !self.is_due() {
            return Ok(());
        }
        let (snapshot, served) = (self.state.snapshot.borrow().clone(), Vec::from_iter(self.served_pgs()));
        let mut passes = BTreeMap::new();
        let buckets = snapshot.buckets_with(BucketProperty::Lifecycle, "");
        let with_rules = Vec::from_iter(buckets.filter_map(|it| Some((it, active_rules(it)?))));
        for (bucket, rules) in with_rules.iter().copied() {
            let progress =
                Progress { done: passes.len() as u64, total: with_rules.len() as u64, unit: "buckets" };
            self.state.maintenance.scheduler().report(self.name(), progress);
            let last = self.last_passes.remove(&bucket.id).filter(|last| last.rules == *rules);
            let mut last = last.unwrap_or_else(|| LastPasses {
                rules: rules.clone(),
                valid_ms: BTreeMap::new(),
                retry_delays: RetryDelays::default(),
            });
            self.apply(bucket, &mut last).await;
            passes.insert(bucket.id, last);
        }
        let ranges = || passes.values().flat_map(|last| last.valid_ms.values());
        let from_ms = ranges().map(|valid_ms| valid_ms.start).max().unwrap_or(0);
        let to_ms = ranges().map(|valid_ms| valid_ms.end).min().unwrap_or(u64::MAX);
        let served = (!passes.is_empty()).then_some(served);
        (self.last_passes, self.idle) =
            (passes, Some(IdleState { snapshot: snapshot.into(), valid_ms: from_ms..to_ms, served }));
        self.failure.take().map_or(Ok(()), |failure| Err(failure.into()))
    }
}

/// The lifecycle rules of `bucket`, unless they are paused.
pub(crate) fn active_rules(bucket: &Bucket) -> Option<&Lifecycle> {
    bucket.settings.lifecycle.as_ref().filter(|_| !bucket.services.is_lifecycle_paused)
}

/// Whether this host may act on lifecycle rules. Without its metadata lease the rules may have been
/// removed, and a host with a wrong clock leaves expiry to the others.
pub(super) fn may_expire(state: &CoreState) -> bool {
    state.shared.lease.allows_writes() && !clock::is_wrong() && !state.stopping.get()
}

pub(super) fn is_deletion_paused(state: &CoreState, pg: PgId) -> bool {
    state.snapshot.borrow().cluster.is_deletion_paused(pg)
}

/// The name of a transition to `class` in access logs. Source: S3 user guide, "Lifecycle and
/// logging".
fn transition_name(class: StorageClass) -> &'static str {
    match class {
        StorageClass::StandardIa => "S3.TRANSITION_SIA.OBJECT",
        StorageClass::OnezoneIa => "S3.TRANSITION_ZIA.OBJECT",
        StorageClass::IntelligentTiering => "S3.TRANSITION_INT.OBJECT",
        StorageClass::GlacierIr => "S3.TRANSITION_GIR.OBJECT",
        StorageClass::DeepArchive => "S3.TRANSITION_GDA.OBJECT",
        _ => "S3.TRANSITION.OBJECT",
    }
}

/// The passes over the PGs of one bucket, with their metrics and logs.
struct BucketRun<'a> {
    state: &'a CoreState,
    bucket: &'a Bucket,
    rules: &'a Lifecycle,
    actions: Cell<ActionCounts>,
}

impl<'a> BucketRun<'a> {
    fn new(state: &'a CoreState, bucket: &'a Bucket, rules: &'a Lifecycle) -> Self {
        Self { state, bucket, rules, actions: Cell::default() }
    }

    fn current_bucket(&self) -> Option<Arc<Bucket>> {
        self.state.bucket(&self.bucket.name).filter(|bucket| bucket.id == self.bucket.id)
    }

    /// Ends a pass whose rules have changed, which is no failure, or may have.
    fn check_rules(&self, pg: PgId) -> Result<(), EngineError> {
        match self.current_bucket().as_deref().and_then(active_rules) {
            _ if !may_expire(self.state) || is_deletion_paused(self.state, pg) => {
                Err(EngineError::Unreachable)
            }
            Some(rules) if rules == self.rules => Ok(()),
            _ => Err(EngineError::ConcurrentUpdate),
        }
    }

    async fn visit(&self, pg: PgId, throttle: Throttle) -> Result<(), EngineError> {
        let (state, guard) = (self.state, || self.check_rules(pg));
        let scan = BucketScan::new(&state.gateway, (pg, self.bucket.bucket_id()), throttle, &guard);
        let (now_ms, day_ms) = (state.now_ms(), state.shared.services.day_ms);
        LifecyclePass { scan, bucket: self, rules: self.rules, now_ms, day_ms }.run().await
    }

    fn log_actions(&self) {
        let (core, name, actions) = (self.state.env.core().0, &self.bucket.name, self.actions.get());
        if actions != ActionCounts::default() {
            let summary = LifecycleAction::ALL.iter().zip(actions).filter(|(_, count)| *count > 0);
            let summary: Vec<String> =
                summary.map(|(action, count)| format!("{count} {}", action.name())).collect();
            tracing::info!("core {core}: lifecycle rules of bucket {name}: {}", summary.join(", "));
        }
    }
}

impl LifecycleBucket for BucketRun<'_> {
    fn versioning(&self) -> Option<Versioning> {
        Some(self.current_bucket()?.settings.versioning)
    }

    fn record(&self, change: &LifecycleChange<'_>) {
        let (index, mut actions) = (change.action as usize, self.actions.get());
        actions[index] += 1;
        self.actions.set(actions);
        self.state.counters.lifecycle[index].update(|count| count + 1);
        let operation = match (change.version, change.class) {
            (None, _) => "S3.DELETE.UPLOAD",
            (_, Some(class)) => transition_name(class),
            _ if change.is_covered => "S3.CREATE.DELETEMARKER",
            _ => "S3.EXPIRE.OBJECT",
        };
        let id = change.version.filter(|(_, head)| !head.is_null).map(|(id, _)| *id);
        self.state.access_logs.record_own(self.state, self.bucket, || ObjectAccess {
            version: id.map(|id| print_version(Version { id, is_null: false })),
            object_bytes: change
                .version
                .filter(|(_, head)| !head.is_delete_marker)
                .map(|(_, head)| head.size),
            ..ObjectAccess::new(operation, &String::from_utf8_lossy(change.key))
        });
    }
}
