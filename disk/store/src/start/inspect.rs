//! Inspects and repairs the on-disk structures of a volume while no server is running.
//!
//! Invariant: only [`repair_header`] writes, and only to copies whose correct contents are known.
//! Its caller must hold the store's lock. Runs on any single core that has the volumes.

use stria_base::{Hlc, PgId, VolumeId};
use stria_env::Env;
use stria_wal::{FRAME_ALIGN, FrameHeader, RecordKind, records};

use crate::{
    error::StoreError,
    index::manifest::{self, Manifest},
    log::segment_reader::{SegmentId, SegmentReader},
    maintenance::scrub_header::{Header, bad_copies, rewrite},
    space::{
        io::{read_padded, superblock_copies},
        map::{DeviceMap, SLOT_BYTES_MAX, SLOT_OFFSETS},
        superblock::{self, COPY_OFFSETS, SUPERBLOCK_BYTES, VolumeInfo, Writers},
        volumes::Volumes,
    },
    store::scrub_state::CorruptionKind,
};

/// A copy of the superblock, of the device map or of a manifest: where it is, and whether it
/// verifies.
#[derive(Clone, Copy, Debug)]
pub struct Copy {
    /// The structure that this is a copy of: superblock, device map or manifest.
    pub kind: CorruptionKind,
    /// Byte offset of the copy in the volume.
    pub offset: u64,
    /// Length of the copy, in bytes.
    pub bytes: u64,
    /// Whether the copy verifies and is current.
    pub state: CopyState,
    /// Epoch of a superblock, version of a device map, or number of entries of a manifest; 0 when
    /// the copy fails verification.
    pub version: u64,
}

/// Whether a copy of superblock, device map or manifest verifies and is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// The copy matches the current version.
    Current,
    /// The copy verifies and is another version, because a write of the copies was interrupted.
    /// This is harmless.
    Stale,
    /// The copy fails verification.
    Corrupt,
}

/// The header structures of a volume: superblock, device map and manifest.
#[derive(Clone, Debug)]
pub struct VolumeHead {
    /// The superblock in effect; `None` when no copy is valid.
    pub info: Option<VolumeInfo>,
    /// Whether no two copies of the superblock agree: a server refuses to open such a volume.
    pub lacks_agreement: bool,
    /// The device map in effect; `None` when no copy is valid.
    pub map: Option<DeviceMap>,
    /// The current manifest, or `None` if there is none or no copy is valid.
    pub manifest: Option<Manifest>,
    /// All copies of superblock, device map and manifest, corrupt or not.
    pub copies: Vec<Copy>,
}

/// Reads superblock, device map and manifest of a volume, with all their copies.
///
/// # Errors
/// `OlderFormat`, `NewerFormat`, `NoBuffer`, or device errors when it fails as a whole.
pub async fn read_head<E: Env>(env: &E, disk: &E::Disk) -> Result<VolumeHead, StoreError> {
    let mut head =
        VolumeHead { info: None, lacks_agreement: false, map: None, manifest: None, copies: Vec::new() };
    let found = superblock_copies(env, disk).await;
    superblock::check_format(&found)?;
    head.info = superblock::elect(&found).ok();
    if head.info.is_none() {
        head.info = found.iter().filter_map(|copy| copy.ok()).max_by_key(|info| info.epoch);
        head.lacks_agreement = head.info.is_some();
    }
    for (copy, offset) in found.iter().zip(COPY_OFFSETS) {
        let state = state_of(copy.as_ref().ok(), head.info.as_ref());
        let version = copy.map_or(0, |info| info.epoch);
        let bytes = SUPERBLOCK_BYTES as u64;
        head.copies.push(Copy { kind: CorruptionKind::Superblock, offset, bytes, state, version });
    }
    let Some(info) = head.info else { return Ok(head) };
    read_maps(env, disk, &info, &mut head).await?;
    read_manifests(env, disk, &info, &mut head).await?;
    Ok(head)
}

async fn read_maps<E: Env>(
    env: &E,
    disk: &E::Disk,
    info: &VolumeInfo,
    head: &mut VolumeHead,
) -> Result<(), StoreError> {
    let (uuid, volume) = (info.identity.store_uuid, info.identity.volume);
    let mut maps = Vec::new();
    for offset in SLOT_OFFSETS {
        let bytes = read_or_nothing(env, disk, volume, offset, SLOT_BYTES_MAX as usize).await?;
        maps.push(DeviceMap::decode(&bytes, uuid, volume));
    }
    head.map = maps.iter().flatten().max_by_key(|map| map.seq).cloned();
    for (map, offset) in maps.iter().zip(SLOT_OFFSETS) {
        let state = state_of(map.as_ref(), head.map.as_ref());
        let version = map.as_ref().map_or(0, |map| map.seq);
        let bytes = map.as_ref().map_or(0, |map| map.encode(uuid, volume).len() as u64);
        head.copies.push(Copy { kind: CorruptionKind::Map, offset, bytes, state, version });
    }
    Ok(())
}

async fn read_manifests<E: Env>(
    env: &E,
    disk: &E::Disk,
    info: &VolumeInfo,
    head: &mut VolumeHead,
) -> Result<(), StoreError> {
    let Some(named) = info.manifest else { return Ok(()) };
    let (uuid, volume) = (info.identity.store_uuid, info.identity.volume);
    for offset in named.offsets {
        let bytes = read_or_nothing(env, disk, volume, offset, named.bytes as usize).await?;
        let is_intact = manifest::hash(uuid, &bytes) == named.hash;
        let found = is_intact.then(|| Manifest::decode(&bytes, volume)).flatten();
        let state = if found.is_some() { CopyState::Current } else { CopyState::Corrupt };
        let version = found.as_ref().map_or(0, |found| found.entries.len() as u64);
        let bytes = u64::from(named.bytes);
        head.copies.push(Copy { kind: CorruptionKind::Manifest, offset, bytes, state, version });
        head.manifest = head.manifest.take().or(found);
    }
    Ok(())
}

/// The last checkpoint of a volume.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointSummary {
    /// The number of shards that wrote the checkpoint and the log after it.
    pub writers: Writers,
    /// Bytes of its runs without parity; 0 when there is no valid manifest.
    pub run_bytes: u64,
}

/// Reads the superblock and the manifest of a volume on a thread that has no reactor. `read` takes
/// an offset and a length in bytes. Returns `None` when no two copies of the superblock agree.
pub fn summarize_checkpoint(read: impl Fn(u64, usize) -> Option<Vec<u8>>) -> Option<CheckpointSummary> {
    let decode = |(offset, copy): (u64, u32)| {
        superblock::decode(&read(offset, SUPERBLOCK_BYTES).unwrap_or_default(), copy)
    };
    let copies: Vec<_> = COPY_OFFSETS.into_iter().zip(0..).map(decode).collect();
    let info = superblock::elect(&copies).ok()?;
    let found = info.manifest.and_then(|named| {
        named.offsets.into_iter().find_map(|offset| {
            let bytes = read(offset, named.bytes as usize)?;
            let is_intact = manifest::hash(info.identity.store_uuid, &bytes) == named.hash;
            is_intact.then(|| Manifest::decode(&bytes, info.identity.volume)).flatten()
        })
    });
    let run_bytes = found.iter().flat_map(Manifest::runs).map(|run| run.bytes).sum();
    Some(CheckpointSummary { writers: info.writers, run_bytes })
}

fn state_of<T: PartialEq>(copy: Option<&T>, counts: Option<&T>) -> CopyState {
    match copy {
        None => CopyState::Corrupt,
        Some(copy) if Some(copy) == counts => CopyState::Current,
        Some(_) => CopyState::Stale,
    }
}

/// Reads `bytes` from byte `offset` of a volume; the result is empty when they cannot be read.
async fn read_or_nothing<E: Env>(
    env: &E,
    disk: &E::Disk,
    volume: VolumeId,
    offset: u64,
    bytes: usize,
) -> Result<Vec<u8>, StoreError> {
    use stria_env::Disk;
    // A volume that was cut short may end before these bytes.
    if offset + bytes as u64 > disk.len_bytes() {
        return Ok(Vec::new());
    }
    match read_padded(env, disk, volume, offset, bytes).await {
        Err(StoreError::Io { .. }) => Ok(Vec::new()),
        read => read,
    }
}

/// Writes every copy of superblock, device map and manifest again that differs from the one in
/// effect, one after the other, each flushed. Returns how many were written.
///
/// # Errors
/// `NoSuperblock` or `NoMap` when no copy is valid; device errors.
pub async fn repair_header<E: Env>(
    volumes: &Volumes<E>,
    volume: VolumeId,
    head: &VolumeHead,
) -> Result<u64, StoreError> {
    let info = head.info.as_ref().ok_or(StoreError::NoSuperblock { volume, valid: 0 })?;
    let map = head.map.as_ref().ok_or(StoreError::NoMap { volume })?;
    let manifest = info.manifest.zip(head.manifest.as_ref().map(|found| found.encode(volume)));
    let manifest =
        manifest.filter(|(named, bytes)| manifest::hash(info.identity.store_uuid, bytes) == named.hash);
    // The last writes of a killed process may exist only in the drive's cache, so flush first.
    volumes.flush(volume).await?;
    let (bad, _) = bad_copies(volumes, &Header { info, map, manifest }).await?;
    for copy in &bad {
        rewrite(volumes, volume, copy).await?;
    }
    Ok(bad.len() as u64)
}

/// A frame of the log as it is on the volume, or a range in which no frame is valid.
#[derive(Clone, Debug)]
pub struct LogEntry {
    /// The number of the log segment.
    pub segment: u32,
    /// The generation of the segment, which distinguishes this use as a log segment from earlier
    /// ones.
    pub generation: u64,
    /// Byte offset in the volume at which the frame or the range begins.
    pub offset: u64,
    /// The header of the frame; `None` for a range in which no frame is valid.
    pub frame: Option<FrameHeader>,
    /// Length of the frame, or of the range without a frame, in bytes.
    pub bytes: u64,
    /// The records of the frame; empty for a range in which no frame is valid.
    pub records: Vec<RecordEntry>,
}

/// A record of a log frame, without metadata and bodies.
#[derive(Clone, Debug)]
pub struct RecordEntry {
    /// Whether the record relocates rows for compaction or defragmentation.
    pub is_relocated: bool,
    /// The PG whose rows the record changes.
    pub pg: PgId,
    /// The record's sequence number in its PG, or 0 if it relocates rows.
    pub pg_seq: u64,
    /// The timestamp assigned when the record was sequenced, or 0 if it relocates rows.
    pub hlc: Hlc,
    /// For each change: the row key, whether it is a deletion, its sequence number, and the body
    /// bytes in the record.
    pub changes: Vec<(Box<[u8]>, bool, u64, u64)>,
}

/// Reads the log of a volume, oldest segment first, and calls `each` with each frame and each range
/// without a valid frame. The space after the last frame of the open segment is omitted.
///
/// # Errors
/// Device errors when it fails as a whole, `NoBuffer`.
pub async fn each_frame<E: Env>(
    env: &E,
    disk: &E::Disk,
    head: &VolumeHead,
    mut each: impl FnMut(LogEntry),
) -> Result<(), StoreError> {
    let (Some(info), Some(map)) = (&head.info, &head.map) else { return Ok(()) };
    for (segment, generation, end) in map.log_segments() {
        let (uuid, volume) = (info.identity.store_uuid, info.identity.volume);
        let segment_id = SegmentId { uuid, volume, geometry: info.geometry, segment, generation };
        let end_bytes = end.map_or(info.geometry.segment_bytes(), u64::from);
        let mut window = SegmentReader::new(env, disk, segment_id, end_bytes);
        let mut corrupt_range: Option<(u64, u64)> = None;
        while window.at < end_bytes {
            let at = window.at;
            let Some(header) = window.frame().await? else {
                corrupt_range = Some((corrupt_range.map_or(at, |(from, _)| from), at + FRAME_ALIGN));
                window.advance(FRAME_ALIGN);
                continue;
            };
            if let Some((from, to)) = corrupt_range.take() {
                each(corrupt_range_at(segment_id, from, to));
            }
            let bytes = header.frame_bytes();
            let (offset, records) = (segment_id.offset() + at, entries(window.payload(&header)));
            each(LogEntry { segment, generation, offset, frame: Some(header), bytes, records });
            window.advance(bytes);
        }
        if let Some((from, to)) = corrupt_range.filter(|_| end.is_some()) {
            each(corrupt_range_at(segment_id, from, to));
        }
    }
    Ok(())
}

fn corrupt_range_at(segment_id: SegmentId, from: u64, to: u64) -> LogEntry {
    let SegmentId { segment, generation, .. } = segment_id;
    let offset = segment_id.offset() + from;
    LogEntry { segment, generation, offset, frame: None, bytes: to - from, records: Vec::new() }
}

fn entries(payload: &[u8]) -> Vec<RecordEntry> {
    let entry = |record: stria_wal::Record<'_>| RecordEntry {
        is_relocated: matches!(record.kind, RecordKind::Relocated | RecordKind::Discard),
        pg: record.pg,
        pg_seq: record.pg_seq,
        hlc: record.hlc,
        changes: record
            .changes()
            .map(|change| (change.key.into(), change.delete, change.seq, change.body.len() as u64))
            .collect(),
    };
    records(payload).flatten().map(entry).collect()
}

impl VolumeHead {
    /// Whether a copy of superblock, device map or manifest should be written again from the
    /// others.
    #[must_use]
    pub fn needs_repair(&self) -> bool {
        self.lacks_agreement || self.copies.iter().any(|copy| copy.state == CopyState::Corrupt)
    }

    /// The number of copies of this kind (superblock, device map or manifest) that equal the
    /// version in effect.
    #[must_use]
    pub fn good(&self, kind: CorruptionKind) -> usize {
        let counts = |copy: &&Copy| copy.kind == kind && copy.state == CopyState::Current;
        self.copies.iter().filter(counts).count()
    }
}
