//! Formats volumes and opens stores.
//!
//! Invariant: nothing is guessed. A volume is rejected if it belongs to another store, has the
//! wrong id or another format, or has no two matching superblock copies. Used only at startup, on
//! the shard that owns the volume.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

use stria_base::{Hlc, HlcClock, PgId, ShardId, VolumeId};
use stria_env::{Disk, Env, disk::BLOCK_BYTES, sync::Notify};

use crate::{
    error::StoreError,
    index::{
        key_usage::KeyUsage,
        memory::{Changed, MemoryIndex, MetaIndex},
        null_versions::NullVersions,
        pg::{PagingState, Pg, PgState, Unread},
        pg_cell::PgCell,
        recovered::{CheckpointRows, Counts, PgRows, ReplayedChange},
    },
    log::{
        frames::{Log, SyncPolicy, Watermark},
        usage::LogUsage,
    },
    row::Extent,
    space::{
        io::{read_padded, superblock_copies, write_padded, write_superblock},
        map::{DeviceMap, Geometry, SLOT_OFFSETS, Segment},
        pins::Pins,
        superblock::{self, BadCopy, HEADER_BYTES, VolumeIdentity, VolumeInfo, Writers},
        volume::Volume,
        volumes::Volumes,
    },
    start::{
        recover::{extents_of, load_whole},
        report::VolumeReplay,
    },
    store::{
        Inner, Store, StoreConfig, checkpoints::Checkpoints, coded::total_pg_count,
        log_writer::FRAME_BUFFER_BYTES, scrub_state::ScrubState,
    },
};

/// Formats a disk as an empty volume, destroying its contents. All volumes of a store have the same
/// segment size. If the volume replaces a lost one, rows on other volumes may reference offsets up
/// to `mapped_bytes`. It is made at least that long, and reads of those bodies fail their
/// checksums.
///
/// # Errors
/// Device errors.
pub async fn format_volume<E: Env>(
    env: &E,
    disk: E::Disk,
    identity: VolumeIdentity,
    geometry: Geometry,
    mapped_bytes: u64,
) -> Result<(), StoreError> {
    let volume = identity.volume;
    let named = mapped_bytes.saturating_sub(HEADER_BYTES).div_ceil(geometry.segment_bytes());
    let end = geometry.offset(named as u32);
    if disk.len_bytes() < end {
        disk.grow(end).await.map_err(StoreError::io("grow", volume))?;
    }
    let volumes = Volumes::<E>::new(env.clone(), vec![(volume, disk)], true);
    // Write both copies of the device map, so that a leftover copy from an earlier store cannot
    // win.
    for (seq, slot) in SLOT_OFFSETS.into_iter().enumerate() {
        let segments = vec![Segment::Extents; named as usize];
        let map = DeviceMap { seq: seq as u64, segments, ..DeviceMap::default() };
        write_padded(&volumes, volume, slot, &map.encode(identity.store_uuid, volume)).await?;
    }
    volumes.flush(volume).await?;
    write_superblock(&volumes, &VolumeInfo::new(identity, geometry)).await
}

/// Reads the superblock, which says which volume of which store this disk is.
///
/// # Errors
/// `NotAVolume`, `NoSuperblock`, `OlderFormat`, `NewerFormat`, or device errors.
pub async fn probe_volume<E: Env>(
    env: &E,
    disk: &E::Disk,
    expected: VolumeId,
) -> Result<VolumeInfo, StoreError> {
    if disk.len_bytes() < HEADER_BYTES {
        return Err(StoreError::NotAVolume { volume: expected });
    }
    let copies = superblock_copies(env, disk).await;
    superblock::check_format(&copies)?;
    match superblock::elect(&copies) {
        Ok(info) => Ok(info),
        Err(0) if copies.iter().all(|copy| *copy == Err(BadCopy::NoMagic)) => {
            Err(StoreError::NotAVolume { volume: expected })
        }
        Err(valid) => Err(StoreError::NoSuperblock { volume: expected, valid }),
    }
}

/// Reads both copies of a volume's device map. Returns the newest one that verifies, and which copy
/// it is, 0 or 1.
pub(crate) async fn read_map<E: Env>(
    env: &E,
    disk: &E::Disk,
    info: &VolumeInfo,
) -> Result<(DeviceMap, usize), StoreError> {
    let (uuid, volume) = (info.identity.store_uuid, info.identity.volume);
    let mut newest: Option<(DeviceMap, usize)> = None;
    for (number, slot) in SLOT_OFFSETS.into_iter().enumerate() {
        let bytes = match read_slot(env, disk, volume, slot).await {
            Ok(bytes) => bytes,
            Err(StoreError::Io { .. }) => continue,
            Err(other) => return Err(other),
        };
        if let Some(map) = DeviceMap::decode(&bytes, uuid, volume)
            && newest.as_ref().is_none_or(|(newest, _)| newest.seq < map.seq)
        {
            newest = Some((map, number));
        }
    }
    newest.ok_or(StoreError::NoMap { volume })
}

/// Reads the device map copy at offset `slot`. Reads only the length given in its header, which is
/// usually 4 KiB rather than 1 MiB.
async fn read_slot<E: Env>(
    env: &E,
    disk: &E::Disk,
    volume: VolumeId,
    slot: u64,
) -> Result<Vec<u8>, StoreError> {
    let page = read_padded(env, disk, volume, slot, BLOCK_BYTES as usize).await?;
    let claimed = DeviceMap::bytes_claimed(page.first_chunk().expect("a page holds the map header"));
    if claimed <= page.len() {
        return Ok(page);
    }
    read_padded(env, disk, volume, slot, claimed).await
}

/// Space on one volume that rows reference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtentsInUse {
    /// Extents referenced by rows that are certainly current.
    pub trusted: Vec<Extent>,
    /// Extents referenced by rows of PGs that need repair. Such a row may be stale and its space
    /// reused, so only checksums can tell whose data is there.
    pub suspect: Vec<Extent>,
}

/// Checks that the `volumes` were formatted for `expected` PGs.
fn check_pg_count(volumes: &[VolumeReplay], expected: u16) -> Result<(), StoreError> {
    match volumes.iter().map(|volume| volume.info.identity).find(|found| found.pg_count != expected) {
        Some(found) => {
            Err(StoreError::WrongPgCount { volume: found.volume, found: found.pg_count, expected })
        }
        None => Ok(()),
    }
}

/// The rows that replay found, by PG number; `None` for PGs of other shards.
fn rows_by_pg(config: &StoreConfig, shard: ShardId, rows: Vec<PgRows>) -> Vec<Option<PgRows>> {
    let mut pgs: Vec<Option<PgRows>> = (0..total_pg_count(config.pg_count))
        .map(|pg| (PgId(pg).owner(config.shards) == shard).then(|| PgRows::new(PgId(pg))))
        .collect();
    for part in rows {
        let slot = pgs.get_mut(usize::from(part.pg.0)).and_then(Option::as_mut);
        slot.unwrap_or_else(|| panic!("PG {} does not belong to shard {}", part.pg.0, shard.0)).merge(part);
    }
    pgs
}

impl<E: Env> Store<E> {
    /// Opens this shard's store. `own_volumes` are the replayed volumes that it allocates on, in id
    /// order. `rows` are the rows of its PGs from all volumes. `rows_are_local` must be true only
    /// if [`crate::Replayed::rows_are_local`] is true on every shard.
    ///
    /// The store can be read at once. To accept writes, call [`Store::load`] if runs were deferred,
    /// then [`Store::adopt`] with the extents of every shard, then [`Store::start`].
    ///
    /// # Errors
    /// Device errors; `WrongPgCount`; `Corrupt` when runs share space.
    ///
    /// # Panics
    /// When `own_volumes` is empty or `rows` has a PG of another shard.
    pub async fn open(
        env: E,
        config: StoreConfig,
        volumes: Volumes<E>,
        own_volumes: Vec<VolumeReplay>,
        rows: Vec<PgRows>,
        rows_are_local: bool,
    ) -> Result<Self, StoreError> {
        check_pg_count(&own_volumes, config.pg_count)?;
        let shard = env.shard();
        let has_discarded_tail = rows.iter().any(|rows| rows.has_discarded_tail);
        let replay_memory = rows.iter().map(PgRows::replay_memory).sum();
        let mut pgs = rows_by_pg(&config, shard, rows);
        let mut hlc = HlcClock::default();
        own_volumes.iter().for_each(|replayed| hlc.observe(replayed.info.hlc_high));
        let owned = claim_volumes(&volumes, &own_volumes, config.shards, has_discarded_tail).await?;
        // The log allocates its segment with the first frame, not here. Used extents are unknown
        // until they are adopted, and a full volume must still open.
        let log = Log::new(own_volumes[0].log_end());
        let (mut log_usage, mut key_usage, pg_bytes) =
            (LogUsage::default(), KeyUsage::default(), Rc::<Cell<u64>>::default());
        if !rows_are_local {
            load_all(&env, &volumes, owned[0].uuid, &mut pgs).await?;
        }
        let pgs = pgs.into_iter().map(|rows| {
            rows.map(|rows| {
                hlc.observe(rows.hlc_high);
                let (pg, in_log, by_key) = into_pg(rows, owned[0].id, rows_are_local);
                log_usage.merge(&in_log);
                key_usage.merge(&by_key);
                PgCell::new(pg, pg_bytes.clone())
            })
        });
        let (pgs, opened_ns, checkpointed) =
            (pgs.collect(), env.mono_ns(), own_volumes.iter().map(VolumeReplay::checkpointed));
        let store = Self(Rc::new(Inner {
            checkpoints: Checkpoints::new(checkpointed, rows_are_local, replay_memory, opened_ns),
            maintenance: Cell::default(),
            scrub: ScrubState::new(own_volumes[0].info.scrub, opened_ns),
            index_bytes_max: Cell::new(config.index_bytes_max),
            env,
            config,
            volumes,
            own_volumes: owned,
            pgs,
            pg_bytes,
            log: RefCell::new(log),
            log_work: Notify::default(),
            writer_gone: Notify::default(),
            pins: Pins::default(),
            hlc: RefCell::new(hlc),
            dropped: RefCell::new(VecDeque::new()),
            foreign_frees: RefCell::default(),
            log_usage: RefCell::new(log_usage),
            key_usage: RefCell::new(key_usage),
            is_compacting: Cell::new(false),
            compacted_segments: Cell::new(0),
            relocated_bytes: Cell::new(0),
            rollback_count: Cell::new(0),
            moved_bytes: Cell::new(0),
            defrag_backoffs: Default::default(),
            absent: own_volumes.iter().find(|volume| volume.is_absent).map(VolumeReplay::volume),
            inactive_frames: own_volumes[1..].iter().map(|volume| volume.next_seq - 1).sum(),
            unproven_fragments: RefCell::new(own_volumes[0].unproven_fragments.clone()),
            block_cache: RefCell::default(),
            paged_stats: Cell::default(),
            rows_visited: Cell::new(0),
            paged_out_ns: Cell::new(opened_ns),
            is_started: Cell::new(false),
            replicator: OnceCell::new(),
        }));
        store.prepare_volumes(&own_volumes).await;
        Ok(store)
    }

    /// Fills the holes of copied files, and records the corrupt frames that replay has restored.
    async fn prepare_volumes(&self, replayed: &[VolumeReplay]) {
        for (volume, replayed) in self.0.own_volumes.iter().zip(replayed).filter(|(_, it)| !it.is_absent) {
            volume.reconcile_holes().await;
            replayed.restored_frames.iter().for_each(|offset| self.record_corrupt_frame(volume, *offset));
        }
    }

    /// The extents that this shard's rows reference, by volume. At startup, the shards that own the
    /// volumes adopt them. Consistency checks also call this on a store that accepts no writes.
    ///
    /// # Errors
    /// When rows have to be read from runs, and this fails.
    pub async fn extents_in_use(&self) -> Result<BTreeMap<VolumeId, ExtentsInUse>, StoreError> {
        let mut found: BTreeMap<VolumeId, ExtentsInUse> = BTreeMap::new();
        for id in self.pgs() {
            let (extents, state) = {
                let mut pg = self.pg(id).borrow_mut();
                (pg.start_extents.take(), pg.state)
            };
            let extents = match extents {
                Some(extents) => extents,
                None => self.extents_now(id).await?,
            };
            if !self.is_started() {
                self.mark_referenced(id, &extents);
            }
            for extent in extents {
                let of = found.entry(extent.volume).or_default();
                if state == PgState::NeedsRepair { of.suspect.push(extent) } else { of.trusted.push(extent) }
            }
        }
        Ok(found)
    }

    async fn extents_now(&self, id: PgId) -> Result<Vec<Extent>, StoreError> {
        let mut extents = Vec::new();
        self.scan_rows(id, std::ops::Bound::Unbounded, |_, row| {
            extents.append(&mut extents_of(&row));
            std::ops::ControlFlow::Continue(())
        })
        .await?;
        Ok(extents)
    }

    /// Marks the extents that rows reference as allocated on a volume of this shard.
    ///
    /// # Errors
    /// `Corrupt` when two rows reference the same extent, or when an extent is in a segment that
    /// the map does not have for extents.
    pub fn adopt(&self, volume: VolumeId, extents: &ExtentsInUse) -> Result<(), StoreError> {
        let Some(volume) = self.0.own_volumes.iter().find(|own_volumes| own_volumes.id == volume) else {
            return Err(StoreError::NotAVolume { volume });
        };
        volume.adopt_suspect(&extents.suspect);
        extents.trusted.iter().try_for_each(|extent| volume.adopt(*extent))
    }

    /// Starts the log: from here on writes are accepted.
    ///
    /// # Errors
    /// `NoBuffer` when the memory budget has no space for the log's buffer.
    ///
    /// # Panics
    /// When runs are still unread: it is not known yet which space is free.
    pub fn start(&self) -> Result<(), StoreError> {
        assert!(!self.has_unread(), "all runs must be loaded before writes start");
        self.0.is_started.set(true);
        self.0.volumes.may_wait_for_space.set(true);
        if self.0.absent.is_some() {
            return Ok(());
        }
        let buf = self.0.env.buf(FRAME_BUFFER_BYTES).ok_or(StoreError::NoBuffer)?;
        self.0.env.spawn(self.clone().run_log(buf));
        self.trim();
        if let SyncPolicy::Periodic { ms } = self.0.config.sync {
            self.0.env.spawn(self.clone().run_periodic_flush(ms));
        }
        Ok(())
    }
}

/// Makes the replayed volumes this shard's own, and marks them as in use.
///
/// A discarded tail is recorded before the log is sealed or overwritten there. `has_discarded_tail`
/// says that this shard has inherited PGs with such a tail from the volume of another shard.
async fn claim_volumes<E: Env>(
    volumes: &Volumes<E>,
    own_volumes: &[VolumeReplay],
    shards: u16,
    has_discarded_tail: bool,
) -> Result<Vec<Volume<E>>, StoreError> {
    let mut owned = Vec::new();
    for (nth, replayed) in own_volumes.iter().enumerate() {
        let mut info = VolumeInfo { clean: false, ..replayed.info };
        info.writers = if replayed.has_content { info.writers } else { Writers::None };
        info.lost = replayed.lost();
        info.discarded_tail = replayed.discarded_tail();
        if nth == 0 && has_discarded_tail {
            info.discarded_tail = info.discarded_tail.joined_by(shards);
        }
        // From now on, only the first of a shard's volumes has an active log.
        info.writers = if nth == 0 { info.writers.joined_by(shards) } else { info.writers };
        let volume = Volume::new(volumes.clone(), info, replayed.map.clone(), replayed.map_slot);
        volume.needs_full_replay.set(replayed.needs_full_replay);
        // A clean shutdown leaves no torn writes. The two map copies of a newly formatted volume
        // differ, though.
        if replayed.info.clean && replayed.map.seq > 1 {
            volume.mark_maps_intact();
        }
        adopt_runs(&volume, replayed)?;
        if !replayed.is_absent {
            volume.write_superblock(info).await?;
        }
        owned.push(volume);
    }
    for (volume, replayed) in owned.iter().zip(own_volumes).skip(1) {
        volume.seal_log(&replayed.open_ends).await?;
    }
    Ok(owned)
}

/// Marks the space of the runs and the manifest as allocated, before any row can claim it.
fn adopt_runs<E: Env>(volume: &Volume<E>, replayed: &VolumeReplay) -> Result<(), StoreError> {
    let Some(manifest) = &replayed.manifest else { return Ok(()) };
    let named = replayed.info.manifest.map(|named| named.extents(volume.id)).unwrap_or_default();
    volume.run_bytes.set(manifest.run_bytes());
    let runs = manifest.runs().flat_map(|run| &run.extents);
    runs.chain(&named).try_for_each(|extent| volume.adopt(*extent))
}

/// Brings all rows of paged PGs into memory, because logs of other shards may have changes of these
/// rows.
async fn load_all<E: Env>(
    env: &E,
    volumes: &Volumes<E>,
    uuid: u128,
    pgs: &mut [Option<PgRows>],
) -> Result<(), StoreError> {
    for base in pgs.iter_mut().flatten().filter_map(|rows| rows.base.as_mut()) {
        load_whole((env, volumes.disk(base.volume)?), uuid, base).await?;
    }
    Ok(())
}

/// Builds a PG from the rows of its runs with the log's changes applied on top. `location` is the
/// volume that holds this shard's runs. Also returns the PG's usage by log segment and by key
/// prefix.
pub(crate) fn into_pg(rows: PgRows, location: VolumeId, rows_are_local: bool) -> (Pg, LogUsage, KeyUsage) {
    if rows.base.as_ref().is_some_and(|base| base.is_unread) {
        return (unread_pg(rows), LogUsage::default(), KeyUsage::default());
    }
    let PgRows { pg, base, mut rows, version_high, seq_high, suspect, incomplete_since, .. } = rows;
    let base =
        base.unwrap_or_else(|| CheckpointRows { is_replaced: true, ..CheckpointRows::new(pg, 0, location) });
    let has_runs = base.volume == location && !base.is_replaced;
    let CheckpointRows {
        mut index,
        mut tombstones,
        is_paged,
        mut counts,
        views,
        outdated,
        rescued,
        needs_repair,
        is_corrupt,
        ..
    } = base;
    let mut changed = has_runs.then(Changed::default);
    assert!(!is_paged || (has_runs && rows_are_local), "only a PG with local runs can be paged");
    for key in outdated {
        rows.remove(&key);
    }
    for (key, slot) in rescued {
        apply((&mut index, &mut tombstones, &mut counts), &key, slot);
    }
    for (key, slot) in rows {
        let number = apply((&mut index, &mut tombstones, &mut counts), &key, slot);
        if let Some(changed) = &mut changed {
            // Changes from the log are not yet in a run, so the next checkpoint must write them. A
            // tombstone needs the sequence number and timestamp of the key's newest change.
            changed.insert(&key, number);
        }
    }
    let needs_repair = needs_repair || suspect || is_corrupt;
    let views = if has_runs && !is_corrupt { views.into_iter().map(Rc::new).collect() } else { Vec::new() };
    let (log_usage, key_usage) =
        (std::mem::take(&mut counts.log_usage), std::mem::take(&mut counts.key_usage));
    let pg = Pg {
        rows: key_usage.rows(),
        usage: key_usage.clone(),
        index,
        null_versions: NullVersions::default(),
        pending: BTreeMap::new(),
        seq: seq_high,
        watermark: Watermark::at(seq_high),
        written: VecDeque::new(),
        may_commit: u64::MAX,
        is_closed: false,
        rollbacks: 0,
        is_replica: false,
        incomplete_since,
        state: if needs_repair { PgState::NeedsRepair } else { PgState::Active },
        changed,
        taken: None,
        version: version_high,
        tombstones: (!rows_are_local).then_some(tombstones),
        keeps_runs: is_corrupt,
        pages: PagingState { is_paged, views: Rc::new(views), ..PagingState::default() },
        start_extents: Some(counts.into_extents()),
        unread: None,
    };
    (pg, log_usage, key_usage)
}

/// A PG that is read from its runs and the log until [`Store::load`] has read the runs.
fn unread_pg(mut log: PgRows) -> Pg {
    let Some(base) = log.base.take() else { unreachable!("only a PG with a checkpoint can be unloaded") };
    Pg {
        rows: 0,
        usage: KeyUsage::default(),
        index: MemoryIndex::default(),
        null_versions: NullVersions::default(),
        pending: BTreeMap::new(),
        seq: log.seq_high,
        watermark: Watermark::at(log.seq_high),
        written: VecDeque::new(),
        may_commit: u64::MAX,
        is_closed: false,
        rollbacks: 0,
        is_replica: false,
        incomplete_since: log.incomplete_since,
        state: PgState::Active,
        changed: None,
        taken: None,
        version: log.version_high,
        tombstones: None,
        keeps_runs: false,
        pages: PagingState {
            is_paged: true,
            views: Rc::new(base.views.into_iter().map(Rc::new).collect()),
            ..PagingState::default()
        },
        start_extents: None,
        unread: Some(Rc::new(Unread { log, pg_seq: base.pg_seq })),
    }
}

/// Applies a change read from a log, unless the PG has a newer one of the key. Returns sequence
/// number and timestamp of the newer change.
fn apply(
    (index, tombstones, counts): (&mut MemoryIndex, &mut Changed, &mut Counts),
    key: &[u8],
    slot: ReplayedChange,
) -> (u64, Hlc) {
    let there = index.get(key).map(|row| (row.seq, row.hlc)).or_else(|| tombstones.get(key));
    if let Some(there) = there.filter(|there| there.0 > slot.seq) {
        return there;
    }
    let before = match &slot.row {
        Some(row) => {
            counts.add(key, &row.view());
            tombstones.remove(key);
            index.put(key, row)
        }
        None => {
            tombstones.insert(key, (slot.seq, slot.hlc));
            index.remove(key)
        }
    };
    before.iter().for_each(|row| counts.drop_row(key, &row.view()));
    (slot.seq, slot.hlc)
}
