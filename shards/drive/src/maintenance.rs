//! Starts the storage jobs of one shard, and implements checkpoints, log compaction and
//! defragmentation as jobs.
//!
//! Invariant: a log segment is freed only after every shard has rewritten its rows out of it. A
//! shard compacts one segment and writes one checkpoint at a time. Compaction, defragmentation and
//! housekeeping exclude each other. Checkpoints run alongside them, because compaction may be
//! waiting for one.

use std::{cell::Cell, rc::Rc};

use stria_base::Throttle;
use stria_engine::{
    EngineError,
    calls::{GetMigrationPhase, Relocate},
};
use stria_env::Env;
use stria_pg::Router;
use stria_store::{LogSegment, ScrubConfig, Store, StoreError};

use crate::{
    housekeeping::HousekeepingJob,
    scrub::{self, Pass},
};

use crate::jobs::{Job, JobError, Priority, Schedule, Scheduler};

/// Interval at which reclaim jobs check for work, in nanoseconds.
pub(crate) const POLL_INTERVAL_NS: u64 = 250_000_000;
/// Delay after a failed compaction, in nanoseconds.
const COMPACTION_RETRY_NS: u64 = 15_000_000_000;

/// The background work of one shard.
pub struct Maintenance<E: Env> {
    pub(crate) router: Router<E>,
    scheduler: Rc<Scheduler<E>>,
    /// Set when an operator requests a shallow scrub, and cleared when that scrub starts.
    pub(crate) is_shallow_scrub_requested: Cell<bool>,
}

impl<E: Env> Maintenance<E> {
    /// Prepares the background work of the shard of `router`. Nothing runs before
    /// [`Maintenance::start`].
    #[must_use]
    pub fn new(router: Router<E>) -> Rc<Self> {
        let scheduler = Scheduler::new(router.env().clone());
        Rc::new(Self { router, scheduler, is_shallow_scrub_requested: Cell::new(false) })
    }

    /// Starts the storage jobs. The shard must already accept writes.
    pub fn start(self: &Rc<Self>, scrubbing: ScrubConfig) {
        self.scheduler.add(HousekeepingJob::new(self.router.clone()));
        self.scheduler.add(CompactionJob(self.clone()));
        self.scheduler.add(DefragJob(self.clone()));
        self.scheduler.add(CheckpointJob(self.clone()));
        scrub::start(self, scrubbing);
    }

    /// Stops all jobs of this shard once their current runs have finished.
    pub fn end(&self) {
        self.scheduler.stop();
    }

    /// Returns the scheduler of this shard, to which higher layers add their own jobs.
    #[must_use]
    pub fn scheduler(&self) -> &Rc<Scheduler<E>> {
        &self.scheduler
    }

    /// Requests an immediate scrub pass. A requested deep pass runs as fast as its share of the
    /// drive allows. If one is already running, it is sped up instead of restarted. In a cluster,
    /// either pass also compares the replicas of this shard's PGs, and their layouts and fragments.
    pub fn request_scrub(&self, pass: Pass) {
        match pass {
            Pass::Shallow => self.is_shallow_scrub_requested.set(true),
            Pass::Deep => self.store().expedite_scrub(true),
        }
        self.scheduler.wake(pass.job_name());
        if let Some(cluster) = self.router.cluster() {
            cluster.compare_replicas();
            cluster.request_erasure_audit();
        }
    }

    /// Pauses or resumes the deep scrub. [`Maintenance::request_scrub`] of a deep pass resumes it
    /// too.
    pub fn pause_scrub(&self, is_paused: bool) {
        self.store().pause_scrub(is_paused);
    }

    pub(crate) fn store(&self) -> &Store<E> {
        self.router.engine().store()
    }
}

/// Compacts one log segment per run.
struct CompactionJob<E: Env>(Rc<Maintenance<E>>);

impl<E: Env> Job for CompactionJob<E> {
    fn name(&self) -> &'static str {
        "compaction"
    }

    fn priority(&self) -> Priority {
        Priority::Reclaim { is_exclusive: true }
    }

    fn budget(&self) -> Throttle {
        self.0.store().maintenance_throttle()
    }

    fn schedule(&self) -> Schedule {
        Schedule { retry_ns: COMPACTION_RETRY_NS, ..Schedule::every(POLL_INTERVAL_NS) }
    }

    fn is_due(&self) -> bool {
        self.0.store().compaction_candidate().is_some()
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let Some(segment) = self.0.store().compaction_candidate() else { return Ok(()) };
        match compact_segment(&self.0.router, segment).await {
            // A rollback revives the rows that the discarded records had replaced, and those rows
            // may be in this segment. The next run tries again.
            Ok(()) | Err(EngineError::Store(StoreError::RolledBack)) => Ok(()),
            Err(error) => {
                let (number, volume) = (segment.segment, segment.volume.0);
                Err(format!("cannot compact log segment {number} of volume {volume}: {error}").into())
            }
        }
    }
}

/// Frees whole extent segments, for the log or the file system, while compaction has nothing to do.
struct DefragJob<E: Env>(Rc<Maintenance<E>>);

impl<E: Env> Job for DefragJob<E> {
    fn name(&self) -> &'static str {
        "defragmentation"
    }

    fn priority(&self) -> Priority {
        Priority::Reclaim { is_exclusive: true }
    }

    fn budget(&self) -> Throttle {
        self.0.store().maintenance_throttle()
    }

    fn schedule(&self) -> Schedule {
        Schedule::every(POLL_INTERVAL_NS)
    }

    async fn run(&mut self) -> Result<(), JobError> {
        if self.0.store().compaction_candidate().is_some() {
            return Ok(());
        }
        match self.0.store().defragment().await {
            Ok(_) | Err(StoreError::Full { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Writes a checkpoint whenever the store needs one.
struct CheckpointJob<E: Env>(Rc<Maintenance<E>>);

impl<E: Env> Job for CheckpointJob<E> {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn priority(&self) -> Priority {
        Priority::Reclaim { is_exclusive: false }
    }

    fn budget(&self) -> Throttle {
        self.0.store().maintenance_throttle()
    }

    fn schedule(&self) -> Schedule {
        Schedule::every(POLL_INTERVAL_NS)
    }

    fn is_due(&self) -> bool {
        !self.0.store().rows_are_local() || self.0.store().checkpoint_due()
    }

    async fn run(&mut self) -> Result<(), JobError> {
        sync_migration_phase(&self.0.router).await;
        if self.0.store().checkpoint_due()
            && let Err(error) = self.0.store().checkpoint().await
        {
            return Err(format!("{error}; the log grows until a checkpoint succeeds").into());
        }
        Ok(())
    }
}

/// Passes the migration phase of the slowest shard to this shard's store. Does nothing once all
/// rows are local.
pub async fn sync_migration_phase<E: Env>(router: &Router<E>) {
    let store = router.engine().store();
    if store.rows_are_local() {
        return;
    }
    let mut least = store.migration_phase();
    for shard in router.shards() {
        // The phase of a stopped shard is unknown.
        let Ok(progress) = router.run_on(shard, GetMigrationPhase).await else { return };
        least = least.min(progress);
    }
    store.set_drive_migration_phase(least);
}

/// Compacts a log segment of this shard: every shard rewrites its live rows, and then the segment
/// is freed.
///
/// # Errors
/// When a shard cannot rewrite its rows: the segment stays as it is.
pub async fn compact_segment<E: Env>(router: &Router<E>, segment: LogSegment) -> Result<(), EngineError> {
    let store = router.engine().store();
    store.set_compacting(true);
    let compacted = async {
        for shard in router.shards() {
            router.run_on(shard, Relocate { segment }).await??;
        }
        Ok(store.free_log_segment(segment).await?)
    }
    .await;
    store.set_compacting(false);
    compacted
}
