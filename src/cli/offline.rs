//! Opens a store without a server, for commands that inspect or repair it.
//!
//! A command that may write locks the data directory. While a server is running, only read-only
//! commands are allowed, and they warn that the store may be changing. Runs on a single core.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{IsTerminal, Write},
    os::unix::fs::FileTypeExt,
    path::Path,
    rc::Rc,
    time::Instant,
};

use stria_base::{BucketId, CoreId, PgId, VolumeId};
use stria_datadir::{
    DataDir, DataDirError, MEMBER_FILE, MetadataLocation, StoreRecord, check_directory, has_store,
    layout::{fence_previous_writer, load_store},
    read_drive_id,
    volumes::{OpenError, VolumePath, open_disk},
};
use stria_engine::keys::{self, RowKind};
use stria_linux::{disk::LinuxDisk, env::LinuxEnv};
use stria_meta::MetaStore;
use stria_placement::DriveId;
use stria_runtime::{CoreConfig, SlabConfig, run};
use stria_store::{
    FlushMethod, MigrationPhase, PgState, Replayed, Store, StoreConfig, StoreError, SyncPolicy, Volumes,
};

use crate::error::OfflineError;

/// Memory for the I/O buffers of a command, in bytes; little is enough, because bodies are read a
/// piece at a time.
const SLAB_BYTES: usize = 64 << 20;
/// Maximum number of checkpoints that [`write_index`] writes. Migrating all rows takes fewer.
const CHECKPOINTS_MAX: usize = 8;

/// A store that a command reads or repairs.
pub struct Opened {
    /// The data directory, locked by this command; `None` for a volume that is opened alone, or
    /// while a server uses the store.
    pub directory: Option<DataDir>,
    /// The store's record; `None` for a volume that is opened without its data directory.
    pub record: Option<StoreRecord>,
    /// The volumes of the store.
    pub paths: Vec<VolumePath>,
    /// Names of the buckets by bucket number.
    pub buckets: BTreeMap<u64, String>,
    /// The server that uses the store now, by its process id: `None` when there is none,
    /// `Some(None)` when its id is not known.
    pub served_by: Option<Option<u32>>,
}

impl Opened {
    /// Identity of the store; 0 when its record is not known.
    #[must_use]
    pub fn uuid(&self) -> u128 {
        self.record.as_ref().map_or(0, |record| u128::from_str_radix(&record.uuid, 16).unwrap_or_default())
    }

    /// Records in store.json that all volumes are required until the next start has migrated rows
    /// back to their shards. Call this before writing the index from a single core, which puts all
    /// rows on the first volume.
    ///
    /// # Errors
    /// If store.json cannot be written.
    pub fn require_all_volumes(&self) -> Result<(), OfflineError> {
        match (&self.directory, &self.record) {
            (Some(directory), Some(record)) if record.settled_cores.is_some() => {
                Ok(directory.write_store(&StoreRecord { settled_cores: None, ..record.clone() })?)
            }
            _ => Ok(()),
        }
    }

    /// Runs `work` as [`on_core`] does. If it `may_write` to the volumes and does not finish, the
    /// next process waits for its last writes.
    ///
    /// # Errors
    /// As [`on_core`], or if the lock file cannot be written.
    pub fn on_core<T: 'static, F: Future<Output = Result<T, OpenError>> + 'static>(
        &mut self,
        may_write: bool,
        work: impl FnOnce(LinuxEnv) -> F + 'static,
    ) -> Result<T, OfflineError> {
        match &mut self.directory {
            Some(directory) if may_write => directory.while_writing(|| on_core(work)),
            _ => on_core(work),
        }
    }
}

/// Locks a data directory, to read and write its store.
///
/// # Errors
/// When another process serves the directory, or it holds no store.
pub fn hold(data: &Path) -> Result<Opened, OfflineError> {
    let mut opened = hold_volumes(data)?;
    opened.buckets = verified_buckets(data)?;
    Ok(opened)
}

/// Verifies the metadata store of a data directory that this process holds. Returns the names of
/// the buckets by their ids.
///
/// # Errors
/// When the metadata store is missing or corrupt.
pub fn verified_buckets(data: &Path) -> Result<BTreeMap<u64, String>, OfflineError> {
    Ok(buckets(&MetadataLocation::of(data)?.open_verified()?))
}

/// Does the same as [`hold`] without reading the metadata store, so that no bucket has a name.
///
/// # Errors
/// As [`hold`].
pub fn hold_volumes(data: &Path) -> Result<Opened, OfflineError> {
    // This is checked before `DataDir::hold` is called, because that makes the data directory when
    // it is missing.
    load_store(data)?;
    let directory = DataDir::hold(data)?;
    let (record, paths) = load_store(directory.path())?;
    fence_previous_writer(&directory, &paths, std::thread::sleep)?;
    let buckets = BTreeMap::new();
    Ok(Opened { directory: Some(directory), record: Some(record), paths, buckets, served_by: None })
}

/// Opens a data directory, or a volume alone, for reading, even while a server uses the store.
///
/// # Errors
/// When nothing at `path` holds a store, or the store cannot be read.
pub fn open_read_only(path: &Path) -> Result<Opened, OfflineError> {
    let kind = std::fs::metadata(path).map(|found| found.file_type());
    let is_volume =
        stria_nvme::is_nvme_path(path) || kind.is_ok_and(|kind| kind.is_file() || kind.is_block_device());
    if is_volume && !has_store(path) {
        let volume =
            VolumePath { id: VolumeId(0), path: path.to_owned(), base_bytes: 0, bytes: None, new: None };
        return Ok(Opened {
            directory: None,
            record: None,
            paths: vec![volume],
            buckets: BTreeMap::new(),
            served_by: None,
        });
    }
    if check_directory(path)?.is_none() {
        return Err(OfflineError::NothingThere(path.to_owned()));
    }
    match hold(path) {
        Err(OfflineError::DataDir(DataDirError::Held { pid, .. })) => {
            let (record, paths) = load_store(path)?;
            let buckets = buckets(&open_meta(path)?);
            Ok(Opened { directory: None, record: Some(record), paths, buckets, served_by: Some(pid) })
        }
        held => held,
    }
}

fn open_meta(drive: &Path) -> Result<MetaStore, OfflineError> {
    Ok(MetadataLocation::of(drive)?.open()?)
}

fn buckets(meta: &MetaStore) -> BTreeMap<u64, String> {
    meta.snapshot().buckets.values().map(|bucket| (bucket.id, bucket.name.clone())).collect()
}

/// Returns the drive id of a data directory that is about to be repaired, or `None` if it has no
/// peers. A drive that has lost node.json is refused, because it is not standalone.
fn drive_to_repair(data: &Path) -> Result<Option<DriveId>, OfflineError> {
    if let Some(drive) = read_drive_id(data)? {
        return Ok(Some(drive));
    }
    let state = open_meta(data)?.snapshot();
    if state.cluster.has_mappings() && state.cluster.drives.len() > 1 {
        return Err(DataDirError::MemberRecordLost { path: data.join(MEMBER_FILE) }.into());
    }
    Ok(None)
}

/// Freezes the ledgers of a standalone store that this process holds, before a repair that may lose
/// entries. A drive of a cluster recovers them from its peers instead.
///
/// # Errors
/// If the metadata store cannot be written.
pub fn freeze_ledgers(data: &Path) -> Result<(), OfflineError> {
    if drive_to_repair(data)?.is_none() {
        for name in open_meta(data)?.freeze_ledgers()? {
            eprintln!(
                "warning: the ledger {name} is now frozen\nhint: continue it with `stria ledger resume {name}`"
            );
        }
    }
    Ok(())
}

/// Starts one core, runs `work` on it, and ends the core.
///
/// # Errors
/// Errors of `work`, or when the reactor cannot start.
pub fn on_core<T: 'static, F: Future<Output = Result<T, OpenError>> + 'static>(
    work: impl FnOnce(LinuxEnv) -> F + 'static,
) -> Result<T, OfflineError> {
    let done: Rc<RefCell<Option<Result<T, OpenError>>>> = Rc::default();
    let result = done.clone();
    let core = CoreConfig::new(CoreId(0));
    let core = CoreConfig { slab: SlabConfig { budget_bytes: SLAB_BYTES, ..core.slab }, ..core };
    run(core, async move |core| {
        let worked = work(LinuxEnv::new(core)).await;
        *result.borrow_mut() = Some(worked);
    })
    .map_err(OfflineError::Reactor)?;
    let done = done.borrow_mut().take().expect("the core ran the work to its end");
    done.map_err(OfflineError::Open)
}

/// Opens the volumes that `paths` lists.
///
/// # Errors
/// The error of the first volume that cannot be opened.
pub async fn open_disks(
    env: &LinuxEnv,
    paths: &[VolumePath],
) -> Result<Vec<(VolumeId, LinuxDisk)>, OpenError> {
    let mut disks = Vec::new();
    for path in paths {
        disks.push((path.id, open_disk(env, path).await?));
    }
    Ok(disks)
}

/// Opens the store on a single core and checkpoints all PGs. The PGs in `accepted` become writable
/// although they have lost writes. The next start migrates the PGs back to their shards.
///
/// # Errors
/// Store errors. The store is then unchanged, or recovers as after a crash.
pub async fn write_index(
    env: &LinuxEnv,
    pg_count: u16,
    disks: Vec<(VolumeId, LinuxDisk)>,
    replayed: Replayed,
    accepted: &[u16],
) -> Result<(), OpenError> {
    let config = StoreConfig {
        shards: 1,
        pg_count,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Flush,
        checkpoint_log_bytes: u64::MAX,
        index_bytes_max: u64::MAX,
        maintenance_share_percent: 100,
    };
    let volumes = Volumes::new(env.clone(), disks, true);
    let (found, rows) = (replayed.volumes, replayed.pgs);
    let store = Store::open(env.clone(), config, volumes, found, rows, false).await?;
    for (volume, extents) in store.extents_in_use().await? {
        store.adopt(volume, &extents)?;
    }
    store.start()?;
    for pg in store.pgs().filter(|pg| accepted.contains(&pg.0)).collect::<Vec<_>>() {
        store.accept_loss(pg);
    }
    for _ in 0..CHECKPOINTS_MAX {
        store.checkpoint().await?;
        store.set_drive_migration_phase(store.migration_phase());
        if store.rows_are_local() && store.migration_phase() == MigrationPhase::Moved {
            break;
        }
    }
    if let Some(pg) =
        store.pgs().find(|pg| accepted.contains(&pg.0) && store.pg_state(*pg) != PgState::Active)
    {
        return Err(StoreError::ReadOnly { pg }.into());
    }
    store.shutdown().await?;
    Ok(())
}

/// Returns the display name of a row: its bucket, and its key, version or part.
#[must_use]
pub fn name_of(key: &[u8], buckets: &BTreeMap<u64, String>) -> String {
    let Some((bucket, kind)) = keys::bucket_and_kind(key) else { return format!("row {key:?}") };
    let outbox_row = stria_engine::outbox::describe_row(key);
    let BucketId(number) = outbox_row.as_ref().map_or(bucket, |(bucket, _)| *bucket);
    let of = buckets.get(&number).cloned().unwrap_or_else(|| format!("bucket number {number}"));
    let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    match kind {
        RowKind::Object => {
            format!("{of}/{}", keys::object_key(bucket, key).map(text).unwrap_or_default())
        }
        RowKind::Version => match keys::version_of(bucket, key) {
            Some((key, id)) => format!("{of}/{} version {:032x}", text(&key), id.0),
            None => of,
        },
        RowKind::ObjectHistory | RowKind::VersionHistory => match keys::object_of(key) {
            Some((_, object)) => {
                let removal = key.last_chunk().copied().map_or(0, u64::from_be_bytes);
                let name = if kind == RowKind::ObjectHistory { "object" } else { "version" };
                format!("{of}/{} history of the {name} removed at HLC {removal}", text(&object))
            }
            None => of,
        },
        RowKind::Cut if bucket == keys::RESERVED_BUCKET => "snapshot cut of all buckets".to_owned(),
        RowKind::Cut => format!("{of}: snapshot cut"),
        RowKind::Part => match keys::part_of(bucket, key) {
            Some((id, number)) => format!("{of}: part {number} of upload {:032x}", id.0),
            None => of,
        },
        RowKind::Upload => match keys::upload_parts_of(bucket, key) {
            Some((key, id)) => format!("{of}/{} upload {:032x}", text(&key), id.0),
            None => of,
        },
        RowKind::Layout | RowKind::Retired | RowKind::Fragment => {
            let name = if kind == RowKind::Fragment { "fragment" } else { "layout of the coded body" };
            format!("{name} {:032x}", keys::reserved_id(kind, key).map_or(0, |id| id.0))
        }
        RowKind::Tombstone => match keys::tombstone_of(bucket, key) {
            Some((key, id)) => format!("{of}/{} tombstone of version {:032x}", text(&key), id.0),
            None => of,
        },
        RowKind::Segment => match stria_engine::tier::SegmentKey::of_row(key) {
            Some(segment) => format!("tier segment {}/{}", segment.bucket.0, segment.id),
            None => of,
        },
        RowKind::Conflict => format!("{of}: conflict between sites"),
        RowKind::LedgerHead | RowKind::LedgerEntry | RowKind::LedgerHash | RowKind::LedgerSegment => {
            let name = ["head", "entry", "hash", "segment"][kind as usize - RowKind::LedgerHead as usize];
            format!("{of}: ledger {name} {}", key.last_chunk().copied().map_or(0, u64::from_be_bytes))
        }
        RowKind::Job | RowKind::FailedJob | RowKind::Scan => {
            outbox_row.map_or_else(|| of.clone(), |(_, row)| format!("{of}: {row}"))
        }
    }
}

/// A progress line that overwrites itself; shown on terminals only.
pub struct Progress {
    what: &'static str,
    all: u64,
    done: u64,
    shown: Option<Instant>,
    watched: bool,
}

impl Progress {
    /// Pause between two updates of the progress line, in milliseconds.
    const STEP_MS: u128 = 200;

    /// Begins the progress line for work of `all` steps; `what` names the work.
    #[must_use]
    pub fn new(what: &'static str, all: u64) -> Self {
        Self { what, all, done: 0, shown: None, watched: std::io::stderr().is_terminal() }
    }

    /// Counts one more step of the work, and updates the progress line.
    pub fn step(&mut self) {
        self.set(self.done + 1, self.all);
    }

    /// Updates the progress line to `done` of `all` steps.
    #[expect(clippy::disallowed_methods, reason = "a progress line; not on a data core")]
    pub fn set(&mut self, done: u64, all: u64) {
        (self.done, self.all) = (done, all);
        if !self.watched || self.shown.is_some_and(|shown| shown.elapsed().as_millis() < Self::STEP_MS) {
            return;
        }
        self.shown = Some(Instant::now());
        let percent = self.done * 100 / self.all.max(1);
        let _ = write!(std::io::stderr(), "\r  {}  {percent:>3} %  {} of {}", self.what, self.done, self.all);
    }

    /// Ends the progress line, so that further output does not overwrite it.
    pub fn end(&self) {
        if self.shown.is_some() {
            let _ = writeln!(std::io::stderr());
        }
    }
}

/// Returns those of the PGs `wanted` whose lost writes may be given up. On a drive of a cluster,
/// these are the PGs of which it has the only replica.
///
/// # Errors
/// If there is none, or if the cluster has a ledger, which one drive cannot freeze.
pub fn select_pgs_to_give_up(directory: &Path, wanted: &[u16]) -> Result<Vec<u16>, OfflineError> {
    let Some(drive) = drive_to_repair(directory)? else { return Ok(wanted.to_vec()) };
    let state = open_meta(directory)?.snapshot();
    let is_only_replica = |pg: &u16| {
        let mapping = state.cluster.mapping(PgId(*pg));
        mapping.is_some_and(|mapping| mapping.acting == [drive] && mapping.last_acting == [drive])
    };
    let pgs = Vec::from_iter(wanted.iter().copied().filter(is_only_replica));
    let has_ledger = state.buckets.values().any(|bucket| bucket.services.ledger.is_some());
    if pgs.is_empty() || has_ledger { Err(OfflineError::WouldLoseAcknowledgedData(drive)) } else { Ok(pgs) }
}

/// Checks that an offline repair may discard data from this data directory.
///
/// # Errors
/// If the directory is a drive of a cluster. Its peers would treat the missing objects as
/// deleted.
pub fn check_may_discard_data(directory: &Path) -> Result<(), OfflineError> {
    drive_to_repair(directory)?.map_or(Ok(()), |drive| Err(OfflineError::WouldLoseAcknowledgedData(drive)))
}
