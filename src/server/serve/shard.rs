//! Starts and stops a shard: the volume, WAL and PGs that one drive has on one core.
//!
//! The shards of a drive open its store together, and accept writes once all have loaded their
//! index. Runs on the shard's core.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering},
    },
    time::Duration,
};

use stria_base::{BucketId, PgId, ShardId, VolumeId, counted};
use stria_config::Config;
use stria_datadir::volumes::{OpenError, StoreFiles};
use stria_drive::{ClusterJoin, Maintenance};
use stria_engine::{Engine, EngineConfig};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_gateway::context::{CoreState, LocalDriveName, ShardState, control::ControlRequest};
use stria_linux::{
    data_plane,
    disk::LinuxDisk,
    drive::{DriveThread, IoLimits},
    env::{LinuxEnv, Router},
};
use stria_meta::{Command, Snapshot, bucket_ids};
use stria_pg::{ClusterOptions, RouterMessage};
use stria_placement::DriveId;
use stria_runtime::{ActiveBackend, MeshPort};
use stria_store::{ReplayReport, ScrubConfig};
use tokio::sync::{mpsc, oneshot};

use super::{ServeError, cluster::ShardHandle, cluster_tasks, memory::ShardShares, outdated_metadata};

/// The most operations that a shard in a cluster has in flight with io_uring.
const URING_OPERATIONS_MAX: u64 = 64;
/// The same limit with epoll, where each operation needs a thread.
const EPOLL_OPERATIONS_MAX: u64 = 4;
/// A shard's operations hold at most this fraction of a core's I/O buffers, so that four hung
/// drives leave half of them.
const BUFFERS_DIVISOR: u64 = 8;
/// The longest time that a shard's report waits for its index to load, in nanoseconds.
const LOAD_WAIT_NS: u64 = 200_000_000;
/// Pause between two checks whether all shards of the drive accept writes, in nanoseconds.
const WRITABLE_POLL_NS: u64 = 5_000_000;
/// Pause between two checks of the progress of a shard's I/O.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The settings and channels that all shards of one incarnation of a drive share.
pub(super) struct ShardPlan {
    /// The host's options, adapted to this drive.
    pub config: Config,
    /// The number of the drive's shards.
    pub shards: u16,
    /// The drive's id; 0 on a standalone server.
    pub drive_id: DriveId,
    /// The drive's id and path.
    pub drive: Arc<LocalDriveName>,
    pub files: StoreFiles,
    /// `None` on a standalone server.
    pub cluster: Option<ShardHandle>,
    /// The state that is durable on the drive when the shards start.
    pub snapshot: Arc<Snapshot>,
    pub shares: ShardShares,
    /// Whether store.json lists all volumes. Until then, the next start would format the new ones
    /// again, so no shard may write data.
    pub are_volumes_listed: AtomicBool,
    /// Number of shards that accept writes.
    pub writable: Arc<AtomicU16>,
    /// For each shard, the number of consecutive checks at which its I/O has made no progress.
    pub stalls: Box<[AtomicU32]>,
    pub events: mpsc::UnboundedSender<ShardEvent>,
}

impl ShardPlan {
    /// Returns the longest time for which the I/O of a shard has certainly made no progress.
    pub fn stalled_for(&self) -> Duration {
        let checks = self.stalls.iter().map(|checks| checks.load(Ordering::Relaxed)).max();
        STALL_CHECK_INTERVAL * checks.unwrap_or(0).saturating_sub(1)
    }
}

/// A shard sends at most one event of each kind to the control thread.
pub(super) enum ShardEvent {
    /// All new volumes are formatted. Only the first shard sends this, and only if there are any.
    Formatted,
    Ready(ShardReady),
    Failed(ServeError),
}

/// The report of a shard that serves reads.
#[derive(Debug)]
pub struct ShardReady {
    /// How much the replay read, and how long it took.
    pub report: ReplayReport,
    /// The back end of the shard's first volume; `None` if the volume is missing.
    pub disk_backend: Option<String>,
    /// Whether every shard's rows are on its own volume and nowhere else.
    pub rows_are_local: bool,
    /// The volume of this shard that is missing, and why; `None` when none is.
    pub missing: Option<String>,
    /// Whether the shard still reads rows from runs, so that writes wait.
    pub is_reading: bool,
}

/// Starts a shard that can stop without its core. `port` leads to the drive's other shards.
pub(super) fn start_isolated(
    core: &Rc<CoreState>,
    plan: Arc<ShardPlan>,
    shard: ShardId,
    port: MeshPort<RouterMessage>,
    thread: DriveThread,
) {
    let runtime = core.env.runtime();
    let operations =
        if runtime.backend() == ActiveBackend::Epoll { EPOLL_OPERATIONS_MAX } else { URING_OPERATIONS_MAX };
    let limits = IoLimits { operations, bytes: runtime.stats().slab_budget_bytes / BUFFERS_DIVISOR };
    let drive = plan.config.data.to_string_lossy();
    let env = core.env.for_shard(shard, &drive, thread, limits);
    env.spawn(report_stalls(env.clone(), plan.clone()));
    start(core, plan, data_plane::start_router(env, port));
}

async fn report_stalls(env: LinuxEnv, plan: Arc<ShardPlan>) {
    let drive = env.drive().expect("the shard is isolated");
    loop {
        env.next_poll(STALL_CHECK_INTERVAL.as_nanos() as u64).await;
        plan.stalls[usize::from(env.shard().0)].store(drive.observe_stall(), Ordering::Relaxed);
    }
}

/// Reports the stalls of a standalone drive. Its I/O is not tracked, so the WAL stands for it.
async fn report_log_stalls(shard: Rc<ShardState>, plan: Arc<ShardPlan>) {
    let interval_ns = STALL_CHECK_INTERVAL.as_nanos() as u64;
    loop {
        shard.env.next_poll(interval_ns).await;
        let store = shard.router.engine().store();
        // A write that waits for space is reported as a full volume.
        let checks = store.flush_ns().filter(|_| !store.is_waiting_for_space()).unwrap_or(0) / interval_ns;
        plan.stalls[usize::from(shard.env.shard().0)].store(checks as u32, Ordering::Relaxed);
    }
}

/// Starts the shard as which the gateway of a standalone server acts.
pub(super) fn start_standalone(core: &Rc<CoreState>, plan: Arc<ShardPlan>) {
    start(core, plan, core.gateway.router().expect("the server is standalone").clone());
}

/// Starts the shard of `router`.
fn start(core: &Rc<CoreState>, plan: Arc<ShardPlan>, router: Router) {
    let shard = Rc::new(ShardState {
        core: core.clone(),
        env: router.env().clone(),
        maintenance: Maintenance::new(router.clone()),
        router,
        drive_id: plan.drive_id,
        drive: plan.drive.clone(),
        shards_per_core: plan.shares.per_core as u64,
        is_open: Cell::new(false),
    });
    core.shards.borrow_mut().push(shard.clone());
    shard.env.clone().spawn(async move {
        match open(&shard, &plan).await {
            Ok(()) => {
                if shard.env.drive().is_none() {
                    shard.env.spawn(report_log_stalls(shard.clone(), plan.clone()));
                }
                start_background_tasks(&shard, plan).await;
            }
            Err(error) => {
                shard.router.stop().await;
                // All shards fail together; only the one with the original error reports it.
                if !matches!(error, OpenError::OtherShard) {
                    let _ = plan
                        .events
                        .send(ShardEvent::Failed(ServeError::Shard { shard: shard.env.shard(), error }));
                }
            }
        }
    });
}

/// Stops this core's shard of `drive` as a crash would, within one poll. Returns the PGs of which
/// it was the active primary, with their epochs.
pub(super) fn fence(core: &CoreState, drive: DriveId) -> Vec<(PgId, u32)> {
    let shard = core.shards.borrow_mut().extract_if(.., |shard| shard.drive_id == drive).next();
    let transport = core.transport.as_ref().expect("only a cluster member is fenced");
    let active = stria_drive::fence(transport, drive, shard.iter().map(|shard| &shard.router));
    shard.inspect(|shard| shard.env.cancel_tasks());
    active
}

/// Opens the store, reports the shard as ready, and returns once it accepts writes.
async fn open(shard: &ShardState, plan: &ShardPlan) -> Result<(), OpenError> {
    let opened = plan
        .files
        .open(&shard.router, plan.config.store_options(plan.shards, plan.shares.store_index_bytes()))
        .await?;
    wait_until_volumes_are_listed(shard, plan).await;
    let mut ready = ShardReady {
        report: opened.report,
        disk_backend: opened.volumes.disk(VolumeId(shard.env.shard().0)).ok().map(LinuxDisk::describe),
        rows_are_local: opened.rows_are_local,
        missing: opened.missing.map(|(_, error)| OpenError::of(error, &plan.files.volumes).to_string()),
        is_reading: false,
    };
    let config = EngineConfig { cache: shard.cache.clone(), index_bytes_max: plan.shares.index };
    shard.router.attach(Engine::new(opened.store, opened.volumes, config, Box::new(shard.events.clone())));
    shard.install_settings();
    shard.is_open.set(true);
    let mut loading = std::pin::pin!(begin_writes(shard, plan, ready.missing.is_some()));
    let load_timeout = async {
        if opened.is_early { shard.env.sleep(LOAD_WAIT_NS).await } else { std::future::pending().await }
    };
    match race(loading.as_mut(), load_timeout).await {
        Either::First(report) => ready.report.add_runs(&report?),
        Either::Second(()) => ready.is_reading = true,
    }
    let is_reading = ready.is_reading;
    let _ = plan.events.send(ShardEvent::Ready(ready));
    if is_reading {
        log_index_load(shard, &loading.await?);
    }
    Ok(())
}

/// Has the control thread add the new volumes to store.json, and waits for that. No shard opens its
/// store before all have formatted their volumes.
async fn wait_until_volumes_are_listed(shard: &ShardState, plan: &ShardPlan) {
    let are_listed = || plan.are_volumes_listed.load(Ordering::Acquire);
    if shard.env.shard().0 == 0 && !are_listed() {
        let _ = plan.events.send(ShardEvent::Formatted);
    }
    while !are_listed() {
        shard.env.sleep(WRITABLE_POLL_NS).await;
    }
}

/// Reads the runs that are still unread, joins the cluster, and removes the rows of buckets whose
/// deletion was interrupted.
async fn begin_writes(
    shard: &ShardState,
    plan: &ShardPlan,
    is_volume_missing: bool,
) -> Result<ReplayReport, OpenError> {
    let engine = shard.router.engine();
    let map = outdated_metadata::check(shard, plan).await?;
    let joining = cluster_join(shard, plan).map(|joining| ClusterJoin { map, ..joining });
    let report = data_plane::begin(&shard.router, joining).await;
    let report = report.map_err(|error| OpenError::of(error, &plan.files.volumes))?;
    if plan.cluster.is_none() {
        stria_drive::accept_incomplete_pgs(engine.store()).await;
    }
    // In a cluster, each PG is swept in the background once it serves.
    if shard.router.cluster().is_none() {
        engine.sweep().await?;
    }
    let unknown = outdated_metadata::last_unknown_bucket(shard, &plan.snapshot).await;
    if let Some(last) = unknown {
        tracing::warn!(
            bucket_id = last.0,
            "the volumes have objects of a bucket that is newer than the metadata; keeping them"
        );
    }
    // A missing volume may return with the rows of such a bucket.
    let gap = is_volume_missing.then(|| bucket_ids::end_of_gap(&plan.snapshot, shard.env.random()));
    if let Some(last) = unknown.max(gap) {
        // With one drive this precedes every CreateBucket, because writes wait for all shards.
        let (command, reply) = (Command::SkipBucketIds { last }, oneshot::channel().0);
        let _ = shard.control.send(ControlRequest::Change { command, reply }).await;
        shard.env.spawn(retry_skipping_bucket_ids(shard.core.clone(), last));
    }
    plan.writable.fetch_add(1, Ordering::Release);
    Ok(report)
}

/// Proposes to skip the bucket ids up to `last` until that has happened. A proposal fails while no
/// drive runs, or without a quorum.
async fn retry_skipping_bucket_ids(core: Rc<CoreState>, last: BucketId) {
    const RETRY_INTERVAL_NS: u64 = 100_000_000;
    loop {
        core.env.sleep(RETRY_INTERVAL_NS).await;
        if core.snapshot.borrow().next_bucket_id > last.0 {
            return;
        }
        drop(core.propose(Command::SkipBucketIds { last }).await);
    }
}

fn cluster_join(shard: &ShardState, plan: &ShardPlan) -> Option<ClusterJoin<LinuxEnv>> {
    let (cluster, incarnation) = (plan.config.cluster.as_ref()?, plan.cluster.as_ref()?.incarnation);
    let me = ClusterOptions {
        drive: plan.drive_id,
        incarnation,
        is_new: incarnation == 1,
        frames_at_start: 0,
        log_bytes_max: plan.shares.pg_log,
        rebalance_bytes_per_s: cluster.rebalance_bytes_per_s,
        backfill_page_keys: stria_pg::KEYS_PER_PAGE,
        async_lag_max: cluster.async_lag_max,
    };
    let lease = plan.cluster.as_ref()?.lease.clone();
    Some(ClusterJoin {
        me,
        transport: shard.transport.clone()?,
        has_metadata_lease: std::rc::Rc::new(move || lease.is_valid()),
        map: plan.snapshot.cluster.clone(),
    })
}

fn log_index_load(state: &CoreState, report: &ReplayReport) {
    let core = state.env.core().0;
    if report.corrupt_checkpoints + report.corrupt_logs > 0 {
        tracing::warn!(
            "core {core}: {} a corrupt checkpoint and {} a corrupt frame; PGs that cannot be recovered from the log are read-only",
            counted(report.corrupt_checkpoints, "PG has", "PGs have"),
            counted(report.corrupt_logs, "log has", "logs have")
        );
    }
    if report.restored_checkpoints > 0 {
        tracing::warn!(
            core,
            pgs = report.restored_checkpoints,
            "restored corrupt pages of the index from parity; check the drive"
        );
    }
    let ms = report.ns / 1_000_000;
    tracing::info!(core, rows = report.run_rows, ms, "loaded the index");
    if state.shared.are_all_cores_writable() {
        tracing::info!("the index is loaded on all cores; accepting writes");
    }
}

/// Waits until all shards of the drive accept writes, and starts this one's background tasks.
async fn start_background_tasks(shard: &Rc<ShardState>, plan: Arc<ShardPlan>) {
    while plan.writable.load(Ordering::Acquire) < plan.shards {
        shard.env.sleep(WRITABLE_POLL_NS).await;
    }
    shard.env.spawn(stria_gateway::handlers::ledger::manifest::maintain(shard.clone()));
    data_plane::start_maintenance(&shard.maintenance, scrubbing(&plan.config));
    crate::services::start_on_shard(shard, plan.config.maintenance_share);
    cluster_tasks::start(shard, plan);
}

/// The options of scrubbing, in the form that the store takes.
fn scrubbing(config: &Config) -> ScrubConfig {
    const NS_PER_S: u64 = 1_000_000_000;
    ScrubConfig {
        deep_ns: config.scrub_period_s * NS_PER_S,
        shallow_ns: config.scrub_shallow_period_s * NS_PER_S,
        share_percent: config.scrub_share,
        read_back_one_in: config.scrub_readback,
    }
}

/// Flushes and seals the log. Returns whether all acknowledged writes are durable.
pub(super) async fn seal(shard: Rc<ShardState>) -> bool {
    let sealed = shard.store().shutdown().await;
    if let Err(error) = &sealed {
        let core = shard.core.env.core().0;
        tracing::warn!(core, drive = %shard.drive, %error, "the log could not be sealed; the next start will replay it");
    }
    // With `sync = always` acknowledged writes are durable even if the log was not sealed.
    sealed.is_ok() || shard.shared.is_sync_always
}
