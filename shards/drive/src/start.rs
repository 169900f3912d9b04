//! Opens the store on one shard at startup. The shards exchange recovered rows, so that each gets
//! the PGs that it owns, and tell each other which extents are in use.
//!
//! Invariant: no shard accepts a write until it has marked as allocated all extents that any
//! shard's rows reference. Reads may be served earlier. Runs on every shard.

use std::{collections::BTreeMap, io, sync::Arc};

use stria_base::VolumeId;
use stria_env::{Disk, Durability, Env, LocalBoxFuture};
use stria_pg::{Cluster, ClusterOptions, DeliveryFailure, HasMetadataLease, Router, Transport};
use stria_placement::ClusterMap;
use stria_store::{
    ExtentsInUse, FlushMethod, Geometry, IndexBudget, LogReplay, PgRows, ReplayReport, Replayed, Store,
    StoreConfig, StoreError, SyncPolicy, VolumeIdentity, VolumeReplay, Volumes, format_volume, replay_logs,
};

/// A volume to open or create at startup.
#[derive(Clone, Copy, Debug)]
pub struct PlannedVolume {
    /// Number of the volume.
    pub id: VolumeId,
    /// The geometry with which to format the volume, or `None` if it already exists.
    pub new: Option<Geometry>,
}

/// Opens the disks that hold a drive's volumes.
pub trait VolumeOpener<D> {
    /// Opens the disk of an existing volume, or of one that the caller is about to format. The
    /// owning shard opens a volume first, and the others open it once it is formatted.
    fn open(&self, volume: VolumeId) -> LocalBoxFuture<'_, io::Result<D>>;
}

/// How a shard chooses the method that makes its log durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushChoice {
    /// Always use this method.
    Fixed(FlushMethod),
    /// Use whichever method is faster in a few test writes.
    Fastest,
}

/// The description of the store that all shards receive before opening it.
pub struct Plan {
    /// The unique id of the store.
    pub store_uuid: u128,
    /// All volumes of the store.
    pub volumes: Vec<PlannedVolume>,
    /// Whether a volume that is missing or unreadable makes only its own part of the store
    /// unavailable.
    pub allow_missing_volumes: bool,
    /// How the log is made durable; decides `config.flush_method`.
    pub flush: FlushChoice,
    /// The configuration of each shard's store.
    pub config: StoreConfig,
    /// Keeps the log from filling a small volume: a checkpoint is due at the latest when the log
    /// reaches the size of the shard's first volume divided by this number. 0 disables this limit.
    pub checkpoint_share: u64,
}

/// Why a shard could not open its store.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store reported an error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The disk of a volume cannot be opened.
    #[error("cannot open volume {}: {error}", .volume.0)]
    Drive {
        /// The volume.
        volume: VolumeId,
        /// Why the disk cannot be opened.
        #[source]
        error: io::Error,
    },
    /// Another shard failed, and reports the reason itself.
    #[error("another shard could not open its volumes")]
    OtherShard,
}

impl StartError {
    /// Whether the error says that a drive is missing, exchanged or unreadable.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        match self {
            Self::Drive { error, .. } => stria_store::is_drive_failure(error),
            Self::Store(error) => error.is_drive_fault(),
            Self::OtherShard => false,
        }
    }
}

impl From<DeliveryFailure> for StartError {
    fn from(_: DeliveryFailure) -> Self {
        Self::OtherShard
    }
}

/// One shard's opened store. It serves reads, and accepts writes after [`begin`].
pub struct Opened<E: Env> {
    /// The store of this shard.
    pub store: Store<E>,
    /// All volumes as this shard reads them.
    pub volumes: Volumes<E>,
    /// How much the replay on this shard read, and how long it took.
    pub report: ReplayReport,
    /// How this shard's log is made durable.
    pub flush_method: FlushMethod,
    /// Whether every shard's rows are on its own volume and nowhere else.
    pub rows_are_local: bool,
    /// The missing volume of this shard, if any, with the cause. Requests for this shard's PGs then
    /// fail with 503.
    pub missing: Option<(VolumeId, StartError)>,
    /// Whether reads are being served while some shard is still loading its runs.
    pub is_early: bool,
}

/// The state of its volumes that each shard sends to the others, so that all shards open the store
/// in the same way.
#[derive(Clone, Copy)]
struct ShardStartState {
    /// Whether all rows on the shard's volumes were written with the present number of shards.
    rows_are_local: bool,
    /// Whether the shard can serve reads before it has read its runs.
    is_early: bool,
}

/// Opens this shard's store together with all other shards. `allow_early_reads` is false when reads
/// have to wait until the runs are read.
///
/// # Errors
/// See [`StartError`]. When a shard fails, it has to end its router; every other shard then fails
/// with `OtherShard`.
pub async fn open<E: Env>(
    router: &Router<E>,
    plan: &Plan,
    opener: &dyn VolumeOpener<E::Disk>,
    allow_early_reads: bool,
) -> Result<Opened<E>, StartError> {
    let (env, me, shards) = (router.env(), router.env().shard(), router.shard_count());
    let mine: Vec<PlannedVolume> =
        plan.volumes.iter().filter(|volume| volume.id.owner(shards) == me).copied().collect();
    let (mut disks, mut logs, missing) = match open_own_volumes(env, plan, opener, &mine).await {
        Ok((disks, logs)) => (disks, Ok(logs), None),
        Err((volume, error)) if plan.allow_missing_volumes && error.is_missing() => {
            let identity =
                VolumeIdentity { store_uuid: plan.store_uuid, volume, pg_count: plan.config.pg_count };
            (Vec::new(), Err(identity), Some((volume, error)))
        }
        Err((_, error)) => return Err(error),
    };
    let config = configure(env, plan, disks.first().map(|(_, disk)| disk)).await;
    let ShardStartState { rows_are_local, is_early } =
        agree(router, logs.as_mut().ok(), allow_early_reads).await?;
    let mut replayed = match logs {
        Ok(logs) if is_early => logs.defer_runs(),
        Ok(logs) => {
            logs.read_runs(env, IndexBudget { shards, index_bytes_max: config.index_bytes_max }).await?
        }
        Err(absent) => Replayed { volumes: vec![VolumeReplay::absent(absent)], ..Replayed::default() },
    };
    for torn in replayed.volumes.iter().filter(|volume| volume.is_torn()) {
        tracing::warn!(
            volume = torn.volume().0,
            "discarded the tail of the WAL: a crash interrupted its last write, or that write is corrupt"
        );
    }
    let mut rows = std::mem::take(&mut replayed.pgs);
    if !is_early {
        rows = exchange_rows(router, rows).await?;
    }
    for PlannedVolume { id: volume, .. } in plan.volumes.iter().filter(|volume| volume.id.owner(shards) != me)
    {
        match opener.open(*volume).await.map_err(|error| StartError::Drive { volume: *volume, error }) {
            Ok(disk) => disks.push((*volume, disk)),
            // The shard that owns the missing volume reports the error, and fails requests for its
            // rows with 503.
            Err(error) if plan.allow_missing_volumes && error.is_missing() => {}
            Err(error) => return Err(error),
        }
    }
    let volumes = Volumes::new(env.clone(), disks, config.sync == SyncPolicy::Always);
    let store =
        Store::open(env.clone(), config, volumes.clone(), replayed.volumes, rows, rows_are_local).await?;
    let (report, flush_method) = (replayed.report, config.flush_method);
    Ok(Opened { store, volumes, report, flush_method, rows_are_local, missing, is_early })
}

/// The inputs that a shard needs to replicate its placement groups with other drives.
pub struct ClusterJoin<E: Env> {
    /// The transport to the shards of all drives.
    pub transport: Transport<E>,
    /// The identity and settings of this drive.
    pub me: ClusterOptions,
    /// The drive's metadata lease, without which its primaries do not serve.
    pub has_metadata_lease: HasMetadataLease,
    /// The last cluster map that this drive has stored durably.
    pub map: Arc<ClusterMap>,
}

/// Finishes startup: loads any deferred runs, exchanges the extents in use with the other shards,
/// and starts accepting writes. In a cluster, only the primary of a PG accepts writes. Returns the
/// statistics of loading the runs.
///
/// # Errors
/// See [`StartError`].
pub async fn begin<E: Env>(
    router: &Router<E>,
    store: &Store<E>,
    mut joining: Option<ClusterJoin<E>>,
) -> Result<ReplayReport, StartError> {
    let report = store.load().await?;
    if let Some(ClusterJoin { me, map, .. }) = &mut joining {
        let recorded = map.drives.get(&me.drive).map_or(0, |drive| drive.position.last.frames);
        me.frames_at_start = check_rollback(router, store, recorded).await?;
    }
    // No shard reports its new position before all have passed this exchange.
    exchange_extents(router, store).await?;
    let is_member = joining.is_some();
    if let Some(ClusterJoin { transport, me, has_metadata_lease, map }) = joining {
        let drive = me.drive;
        let is_alone = map.drives.keys().all(|id| *id == drive);
        if is_alone && store.pgs().any(|pg| store.is_incomplete(pg)) {
            store.start()?;
            accept_incomplete_pgs(store).await;
            router.join(Cluster::start(router.engine(), transport, me, has_metadata_lease, map).await);
            return Ok(report);
        }
        router.join(Cluster::start(router.engine(), transport, me, has_metadata_lease, map).await);
    }
    store.start()?;
    if is_member {
        // Each PG is about to log its activation.
        store.prepare_first_write();
    }
    Ok(report)
}

/// Makes the replicas catch up before they count towards a quorum if the drive's WALs have fewer
/// frames than the cluster has `recorded`. Returns their number.
async fn check_rollback<E: Env>(
    router: &Router<E>,
    store: &Store<E>,
    recorded: u64,
) -> Result<u64, StartError> {
    let own = vec![store.durable_frames(); usize::from(router.shard_count())];
    let frames: u64 = router.exchange(own).await?.into_iter().sum();
    if frames < recorded {
        tracing::warn!(
            frames,
            recorded,
            "the WAL has lost writes that were flushed: the drive was rolled back, or ignores \
             flushes; catching up from the other replicas"
        );
        store.mark_rolled_back().await?;
    }
    // After a change of the number of shards, the mark may be on the volume of another.
    let marks = router.exchange(vec![store.is_rolled_back(); usize::from(router.shard_count())]).await?;
    if marks.contains(&true) && store.has_discarded_tail() && !store.is_rolled_back() {
        store.mark_rolled_back().await?;
    }
    Ok(frames)
}

/// Marks all incomplete PGs as complete. A copy of a cluster member may contain PGs that were being
/// backfilled or had been removed. If it is restored as a standalone server or to bootstrap a
/// cluster, no other drive can supply the missing rows.
pub async fn accept_incomplete_pgs<E: Env>(store: &Store<E>) {
    for pg in store.pgs().filter(|pg| store.is_incomplete(*pg)) {
        if let Err(error) = store.set_incomplete(pg, Some(store.last_record(pg))).await {
            tracing::warn!("placement group {} is still marked as incomplete: {error}", pg.0);
        }
        // Without replication, records commit as soon as they are durable.
        store.advance(pg, u64::MAX);
    }
}

/// Opens the volumes of this shard, makes those that are new, and reads their logs.
async fn open_own_volumes<E: Env>(
    env: &E,
    plan: &Plan,
    opener: &dyn VolumeOpener<E::Disk>,
    mine: &[PlannedVolume],
) -> Result<(Vec<(VolumeId, E::Disk)>, LogReplay<E>), (VolumeId, StartError)> {
    let (store_uuid, pg_count) = (plan.store_uuid, plan.config.pg_count);
    let mut disks = Vec::new();
    for PlannedVolume { id: volume, new } in mine.iter().copied() {
        let opened = opener.open(volume).await;
        let disk = opened.map_err(|error| (volume, StartError::Drive { volume, error }))?;
        if let Some(geometry) = new {
            let identity = VolumeIdentity { store_uuid, volume, pg_count };
            let made = format_volume(env, disk.clone(), identity, geometry, 0).await;
            made.map_err(|error| (volume, error.into()))?;
        }
        disks.push((volume, disk));
    }
    let logs = replay_logs(env, store_uuid, disks.clone()).await;
    let logs = logs.map_err(|error| (mine[0].id, error.into()))?;
    Ok((disks, logs))
}

/// The configuration of this shard's store, whose first volume is on `disk`; `None` when it is
/// missing.
async fn configure<E: Env>(env: &E, plan: &Plan, disk: Option<&E::Disk>) -> StoreConfig {
    let mut config = plan.config;
    config.flush_method = match (plan.flush, disk) {
        (FlushChoice::Fixed(method), _) => method,
        (FlushChoice::Fastest, None) => FlushMethod::Flush,
        (FlushChoice::Fastest, Some(disk)) => fastest_flush(env, disk).await,
    };
    if let Some(share) = disk.and_then(|disk| disk.len_bytes_max().checked_div(plan.checkpoint_share)) {
        config.checkpoint_log_bytes = config.checkpoint_log_bytes.min(share);
    }
    config
}

/// The faster flush method in a few trial writes into an unused part of the volume's header area.
async fn fastest_flush<E: Env>(env: &E, disk: &E::Disk) -> FlushMethod {
    /// Offset of the trial writes, between the second slot of the device map and the last
    /// superblocks: nothing else uses these bytes.
    const SCRATCH_OFFSET: u64 = 3 << 20;
    const TRIALS: u32 = 8;
    let mut ns = [u64::MAX; 2];
    for (slot, method) in [FlushMethod::Flush, FlushMethod::Durable].into_iter().enumerate() {
        for _ in 0..TRIALS {
            let Some(mut buf) = env.buf(4096) else { return FlushMethod::Flush };
            buf.fill(0);
            let start_ns = env.mono_ns();
            let durability = match method {
                FlushMethod::Flush => Durability::Cached,
                FlushMethod::Durable => Durability::Durable,
            };
            let (written, _) = disk.write(SCRATCH_OFFSET, buf, durability).await;
            let flushed = match method {
                FlushMethod::Flush => disk.flush().await,
                FlushMethod::Durable => Ok(()),
            };
            if written.is_err() || flushed.is_err() {
                return FlushMethod::Flush;
            }
            // Only the fastest of a few trials is compared, so that other load on the device does
            // not decide.
            ns[slot] = ns[slot].min(env.mono_ns() - start_ns);
        }
    }
    if ns[1] < ns[0] { FlushMethod::Durable } else { FlushMethod::Flush }
}

/// Combines the states of all shards. A flag of the result is true only if it is true on every
/// shard. A shard whose volume is missing reports all flags as true.
async fn agree<E: Env>(
    router: &Router<E>,
    logs: Option<&mut LogReplay<E>>,
    allow_early_reads: bool,
) -> Result<ShardStartState, StartError> {
    let (env, shards) = (router.env(), router.shard_count());
    let mut state = ShardStartState { rows_are_local: true, is_early: allow_early_reads };
    if let Some(logs) = logs {
        state.rows_are_local = logs.rows_are_local(shards);
        state.is_early = allow_early_reads && logs.open_runs(env, shards).await?;
    }
    for other in router.exchange(vec![state; usize::from(shards)]).await? {
        state.rows_are_local &= other.rows_are_local;
        state.is_early &= other.is_early;
    }
    Ok(state)
}

async fn exchange_rows<E: Env>(router: &Router<E>, pgs: Vec<PgRows>) -> Result<Vec<PgRows>, StartError> {
    let mut parts: Vec<Vec<PgRows>> = router.shards().map(|_| Vec::new()).collect();
    for rows in pgs {
        parts[usize::from(router.owner(rows.pg).0)].push(rows);
    }
    Ok(router.exchange(parts).await?.into_iter().flatten().collect())
}

async fn exchange_extents<E: Env>(router: &Router<E>, store: &Store<E>) -> Result<(), StartError> {
    let mut parts: BTreeMap<u16, Vec<(VolumeId, ExtentsInUse)>> = BTreeMap::new();
    for (volume, extents) in store.extents_in_use().await? {
        parts.entry(volume.owner(router.shard_count()).0).or_default().push((volume, extents));
    }
    let parts = router.shards().map(|shard| parts.remove(&shard.0).unwrap_or_default()).collect();
    for (volume, extents) in router.exchange(parts).await?.into_iter().flatten() {
        store.adopt(volume, &extents)?;
    }
    Ok(())
}
