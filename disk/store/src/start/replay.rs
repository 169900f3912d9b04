//! Recovers rows from this shard's volumes: the runs of the last checkpoint, then the log after the
//! replay position.
//!
//! Invariant: of two changes to a row, the higher sequence number wins. Replay is therefore
//! idempotent, and the order of logs and segments does not matter. All shards replay their own
//! volumes in parallel. The result is `Send`, because PGs may now belong to other shards.

use std::collections::BTreeMap;

use stria_base::{Hlc, PgId, VolumeId};
use stria_env::{Disk, Env};

use crate::{
    error::StoreError,
    index::{
        manifest::Manifest,
        recovered::{CheckpointRows, PgRows, ReplayedChanges},
    },
    space::superblock::{VolumeInfo, Writers},
    start::{
        log_reader::{FullReplayRows, LogRead, read_log},
        open::probe_volume,
        recover::{CheckpointReader, IndexBudget, read_manifest, read_views},
        report::{ReplayReport, Replayed, VolumeReplay, all_rows_are_local},
    },
    store::coded::total_pg_count,
};

/// Reads the runs of `volumes`, which belong to store `store_uuid`, and replays their logs. All
/// rows are in memory afterwards.
///
/// # Errors
/// When a volume belongs to another store or has another number, is corrupt, or cannot be read.
pub async fn replay<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
) -> Result<Replayed, StoreError> {
    replay_from(env, store_uuid, volumes, IndexBudget::UNLIMITED, true).await
}

/// Does the same as [`replay`], but keeps no more rows in memory than the budget allows. Every
/// block is still read and verified.
///
/// # Errors
/// When a volume belongs to another store or has another number, is corrupt, or cannot be read.
pub async fn replay_within<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
    budget: IndexBudget,
) -> Result<Replayed, StoreError> {
    replay_from(env, store_uuid, volumes, budget, true).await
}

/// Like [`replay`], but ignores checkpoints and reads the log from its first segment. The log
/// contains every live row, because compaction rewrites it before freeing a segment. However, if a
/// PG has changed shards, rows may reappear whose deletion was compacted out of another log.
///
/// # Errors
/// The errors of [`replay`].
pub async fn replay_whole_log<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
) -> Result<Replayed, StoreError> {
    replay_from(env, store_uuid, volumes, IndexBudget::UNLIMITED, false).await
}

async fn replay_from<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
    budget: IndexBudget,
    from_checkpoints: bool,
) -> Result<Replayed, StoreError> {
    read_logs(env, store_uuid, volumes, from_checkpoints).await?.read_runs(env, budget).await
}

/// The manifests and replayed logs of this shard's volumes, before any run is loaded.
pub struct LogReplay<E: Env> {
    logs: Vec<(E::Disk, LogRead)>,
    report: ReplayReport,
    /// The indexes of runs, when they are enough to serve reads: [`LogReplay::open_runs`].
    unread: Vec<CheckpointRows>,
}

/// Reads manifests and logs of `volumes`, which belong to store `store_uuid` and are to be served.
///
/// # Errors
/// The errors of [`replay`]; `VolumeTruncated` when a volume is shorter than its device map says.
pub async fn replay_logs<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
) -> Result<LogReplay<E>, StoreError> {
    let replay = read_logs(env, store_uuid, volumes, true).await?;
    for (disk, log) in &replay.logs {
        // Reject a truncated volume. Its missing end would read as zeros, and a log that lost its
        // last frames looks like one that simply ends there.
        let (bytes, expected) = (disk.len_bytes(), log.volume.mapped_bytes());
        if bytes < expected {
            return Err(StoreError::VolumeTruncated { volume: log.volume.volume(), bytes, expected });
        }
    }
    Ok(replay)
}

async fn read_logs<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
    from_checkpoints: bool,
) -> Result<LogReplay<E>, StoreError> {
    let start_ns = env.mono_ns();
    let (mut logs, mut report) = (Vec::new(), ReplayReport::default());
    for (id, disk) in volumes {
        let mut info = probe_volume(env, &disk, id).await?;
        if info.identity.store_uuid != store_uuid || info.identity.volume != id {
            return Err(StoreError::WrongVolume { volume: id, found: info.identity.volume });
        }
        if !from_checkpoints {
            // It is not known which shards wrote the older part of the log.
            info = VolumeInfo { position: None, manifest: None, writers: Writers::Mixed, ..info };
        }
        let manifest = read_manifest(env, &disk, &info, &mut report).await?;
        let mut log = read_log(env, &disk, &info, rescued(&info, manifest.as_ref(), &[])).await?;
        let has_runs = manifest.as_ref().is_some_and(|manifest| !manifest.entries.is_empty());
        log.volume.manifest = manifest;
        log.volume.has_content |= has_runs || log.volume.lost() != Writers::None;
        report.clean += u64::from(info.clean);
        logs.push((disk, log));
    }
    report.ns = env.mono_ns() - start_ns;
    Ok(LogReplay { logs, report, unread: Vec::new() })
}

impl<E: Env> LogReplay<E> {
    /// Whether everything on these volumes was written by `shards` shards, each on its own volume.
    #[must_use]
    pub fn rows_are_local(&self, shards: u16) -> bool {
        all_rows_are_local(self.logs.iter().map(|(_, log)| &log.volume), shards)
    }

    /// Reads the indexes of all runs. Returns whether reads can be served before the runs are
    /// loaded. That requires that no corruption is known and that all rows are on this shard's own
    /// volume.
    ///
    /// # Errors
    /// When the disk cannot be read.
    pub async fn open_runs(&mut self, env: &E, shards: u16) -> Result<bool, StoreError> {
        let is_healthy = |log: &LogRead| !log.volume.is_corrupt && log.volume.lost() == Writers::None;
        if !self.rows_are_local(shards) || !self.logs.iter().all(|(_, log)| is_healthy(log)) {
            return Ok(false);
        }
        let mut unread = Vec::new();
        for (disk, log) in &self.logs {
            let Some(manifest) = &log.volume.manifest else { continue };
            match read_views((env, disk), &log.volume.info, manifest).await? {
                Some(bases) if bases.iter().all(|base| !base.needs_repair) => unread.extend(bases),
                _ => return Ok(false),
            }
        }
        self.unread = unread;
        Ok(true)
    }

    /// Ends the replay without reading the runs, for a store that serves reads before it has read
    /// its runs: see [`crate::Store::load`]. Only after [`LogReplay::open_runs`] returned true.
    #[must_use]
    pub fn defer_runs(self) -> Replayed {
        let (mut rows, mut replayed) =
            (BTreeMap::new(), Replayed { report: self.report, ..Replayed::default() });
        let mut hlc_high = Hlc(0);
        for (_, log) in self.logs {
            replayed.report.add_log(&log.report);
            hlc_high =
                log.volume.manifest.as_ref().map_or(hlc_high, |manifest| hlc_high.max(manifest.hlc_high));
            add_parts(&mut rows, log.rows.into_values());
            replayed.volumes.push(log.volume);
        }
        add_parts(&mut rows, self.unread.into_iter().map(|base| part_of(base, hlc_high)));
        replayed.pgs = rows.into_values().collect();
        replayed
    }

    /// Reads and verifies all runs, with no more rows in memory than the budget allows.
    ///
    /// # Errors
    /// When the disk cannot be read.
    pub async fn read_runs(self, env: &E, mut budget: IndexBudget) -> Result<Replayed, StoreError> {
        let start_ns = env.mono_ns();
        let (mut rows, mut replayed) =
            (BTreeMap::new(), Replayed { report: self.report, ..Replayed::default() });
        for (disk, mut log) in self.logs {
            let (info, manifest) = (log.volume.info, log.volume.manifest.take());
            let (id, report) = (info.identity.volume, &mut replayed.report);
            let mut bases = Vec::new();
            if let Some(manifest) = &manifest {
                let mut reader = CheckpointReader::new((env, &disk), info, budget);
                for entry in &manifest.entries {
                    let unchanged = ReplayedChanges::new();
                    let slots = log.rows.get(&entry.pg).map_or(&unchanged, |pg| &pg.rows);
                    bases.push(reader.read(entry, slots, report).await?);
                }
                budget = reader.budget();
            }
            if bases.iter().any(|base| base.is_corrupt) {
                // The whole log is read again: it may have the rows that the corrupt runs lost.
                let has_content = log.volume.has_content;
                log = read_log(env, &disk, &info, rescued(&info, manifest.as_ref(), &bases)).await?;
                log.volume.has_content |= has_content;
            }
            report.add_log(&log.report);
            let hlc_high = manifest.as_ref().map_or(Hlc(0), |manifest| manifest.hlc_high);
            log.volume.manifest = manifest;
            add_parts(&mut rows, log.rows.into_values());
            mark_suspects(&mut rows, &log.volume);
            let parts = bases_of(bases, hlc_high, log.rescue, id);
            log.volume.needs_full_replay = parts.iter().any(PgRows::is_rebuilt_from_log);
            add_parts(&mut rows, parts.into_iter());
            replayed.volumes.push(log.volume);
        }
        // A local PG that was never written cannot have lost anything.
        let pg_count = replayed.volumes.first().map_or(0, |volume| volume.info.identity.pg_count);
        replayed.pgs = rows.into_values().filter(|rows| rows.pg.0 < pg_count || rows.seq_high > 0).collect();
        replayed.report.ns += env.mono_ns() - start_ns;
        Ok(replayed)
    }
}

fn add_parts(rows: &mut BTreeMap<PgId, PgRows>, parts: impl Iterator<Item = PgRows>) {
    for part in parts {
        rows.entry(part.pg).or_insert_with(|| PgRows::new(part.pg)).merge(part);
    }
}

/// Marks PGs as suspect after a frame or manifest of `volume` was lost. Its contents are unknown,
/// so this marks every PG that may have had records or runs on the volume, whichever shard owns it
/// now. PGs affected by a discarded log tail get a separate flag.
fn mark_suspects(rows: &mut BTreeMap<PgId, PgRows>, volume: &VolumeReplay) {
    let (info, id, lost) = (volume.info, volume.volume(), volume.lost());
    let is_suspect = |pg: &PgId| {
        (volume.is_corrupt && info.writers.may_have_written(*pg, id)) || lost.may_have_written(*pg, id)
    };
    for pg in (0..total_pg_count(info.identity.pg_count)).map(PgId).filter(is_suspect) {
        rows.entry(pg).or_insert_with(|| PgRows::new(pg)).suspect = true;
    }
    let writers = volume.discarded_tail();
    for pg in
        (0..total_pg_count(info.identity.pg_count)).map(PgId).filter(|pg| writers.may_have_written(*pg, id))
    {
        rows.entry(pg).or_insert_with(|| PgRows::new(pg)).has_discarded_tail = true;
    }
}

/// The PGs that must be replayed from the start of a volume's log, because their runs are corrupt
/// or lost.
pub(crate) fn rescued(
    info: &VolumeInfo,
    manifest: Option<&Manifest>,
    bases: &[CheckpointRows],
) -> BTreeMap<PgId, FullReplayRows> {
    let corrupt = bases.iter().filter(|base| base.is_corrupt).map(|base| base.pg);
    let writers = info.lost_with(info.manifest.is_some() && manifest.is_none());
    // A manifest written after the loss is authoritative for the PGs that it lists.
    let lost = (0..total_pg_count(info.identity.pg_count)).map(PgId).filter(|pg| {
        writers.may_have_written(*pg, info.identity.volume)
            && manifest.is_none_or(|manifest| manifest.entry(*pg).is_none())
    });
    corrupt.chain(lost).map(|pg| (pg, FullReplayRows::default())).collect()
}

/// Converts a PG's checkpoint into the form that replay merges with the logs.
pub(crate) fn part_of(base: CheckpointRows, hlc_high: Hlc) -> PgRows {
    let (version_high, seq_high) = (base.version, base.pg_seq);
    PgRows::of_base(base, version_high, seq_high, hlc_high)
}

/// The checkpoints of a volume's PGs, repaired where possible from a full replay of its log.
pub(crate) fn bases_of(
    bases: Vec<CheckpointRows>,
    hlc_high: Hlc,
    mut rescue: BTreeMap<PgId, FullReplayRows>,
    volume: VolumeId,
) -> Vec<PgRows> {
    let mut parts = Vec::with_capacity(bases.len());
    for mut base in bases {
        if let Some(FullReplayRows { rows, number }) = rescue.remove(&base.pg) {
            if number >= base.pg_seq && !base.needs_repair {
                // The log has every record of the PG: its runs are not needed, and are written
                // again.
                base = CheckpointRows {
                    is_corrupt: false,
                    is_replaced: true,
                    ..CheckpointRows::new(base.pg, base.version, volume)
                };
            }
            base.rescued = rows;
        }
        parts.push(part_of(base, hlc_high));
    }
    // A PG from a lost manifest is built from the log with version 0, so that its entry in any
    // other manifest wins.
    for (pg, FullReplayRows { rows, .. }) in rescue {
        let base = CheckpointRows { is_replaced: true, rescued: rows, ..CheckpointRows::new(pg, 0, volume) };
        parts.push(part_of(base, hlc_high));
    }
    parts
}
