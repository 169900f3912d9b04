//! The superblock, which identifies a volume and points to its last checkpoint. Layout:
//! docs/internals/format/volume.md.

use stria_base::{Hlc, PgId, VolumeId, checksum::crc32c, hash::hash64};

use crate::{error::StoreError, row::Extent, space::map::Geometry};

/// Version of the volume format that this release writes.
pub const FORMAT: u32 = 3;
/// The format of release 0.1. Lower numbers belong to builds that were never released.
const FORMAT_MIN: u32 = 3;
/// Bytes of one copy of the superblock.
pub const SUPERBLOCK_BYTES: usize = 4096;
/// Byte offsets of the superblock's copies in the volume; two copies are written and flushed, then
/// the other two.
pub const COPY_OFFSETS: [u64; 4] = [0, 4096, HEADER_BYTES - 8192, HEADER_BYTES - 4096];
/// Bytes of a volume before its first segment.
pub const HEADER_BYTES: u64 = 4 << 20;
/// Where a superblock has the UUID of its store and the id of its volume. These bytes never change.
pub const VOLUME_LABEL_BYTES: std::ops::Range<usize> = 16..34;

const MAGIC: [u8; 8] = *b"STRIAVOL";
const HASH_AT: usize = 4080;
const CRC_AT: usize = 4092;

const _: () = assert!(CRC_AT + 4 == SUPERBLOCK_BYTES);

/// The identity of a volume, which is fixed when the volume is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeIdentity {
    /// The UUID of the store that the volume belongs to.
    pub store_uuid: u128,
    /// The id of the volume.
    pub volume: VolumeId,
    /// The number of placement groups of the store.
    pub pg_count: u16,
}

/// The contents of a superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The identity of the volume, which was fixed when the volume was made.
    pub identity: VolumeIdentity,
    /// The version of the superblock, incremented on every write. It is unrelated to PG epochs.
    pub epoch: u64,
    /// Whether the last shutdown was clean.
    pub clean: bool,
    /// After a clean shutdown, an upper bound on all timestamps issued.
    pub hlc_high: Hlc,
    /// How the volume is divided into segments.
    pub geometry: Geometry,
    /// The number of shards that the drive had when it wrote the manifest and the log after the
    /// replay position.
    pub writers: Writers,
    /// The replay position: where log replay starts. `None` means the first segment of the log.
    pub position: Option<Position>,
    /// The location of the manifest of the runs on this volume; `None` when there is none.
    pub manifest: Option<ManifestRef>,
    /// The number of shards at the time when a now lost manifest of this volume was written. It
    /// determines which PGs that manifest may have listed. `Writers::None` if no manifest is lost,
    /// or if other manifests now list all those PGs.
    pub lost: Writers,
    /// The shard count at the time when a log tail that recovery discarded was written. It
    /// determines which PGs may have lost records. `Writers::None` if no tail was discarded, or
    /// once peers have confirmed all those PGs.
    pub discarded_tail: Writers,
    /// Whether the records that `discarded_tail` stands for are known to include flushed ones.
    pub is_rolled_back: bool,
    /// The scrub progress of a shard. Only the shard's first volume stores it.
    pub scrub: ScrubProgress,
}

impl VolumeInfo {
    /// The shard counts of all lost manifests of this volume: `lost`, plus the current manifest if
    /// `manifest_is_lost`.
    pub(crate) fn lost_with(&self, manifest_is_lost: bool) -> Writers {
        match (manifest_is_lost, self.lost) {
            (false, lost) => lost,
            (true, Writers::None) => self.writers,
            (true, lost) if lost == self.writers => lost,
            (true, _) => Writers::Mixed,
        }
    }

    /// The superblock of a volume on which nothing was written yet.
    pub(crate) fn new(identity: VolumeIdentity, geometry: Geometry) -> Self {
        Self {
            identity,
            epoch: 1,
            clean: true,
            hlc_high: Hlc(0),
            geometry,
            writers: Writers::None,
            position: None,
            manifest: None,
            lost: Writers::None,
            discarded_tail: Writers::None,
            is_rolled_back: false,
            scrub: ScrubProgress::default(),
        }
    }
}

/// A position between two frames of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The generation of the segment that contains the position. Segments of lower generations
    /// precede it.
    pub generation: u64,
    /// Byte offset of the position in its segment.
    pub offset: u64,
    /// The number of the frame after the position.
    pub next_seq: u64,
    /// The hash of the frame before the position.
    pub prev_hash: u64,
}

impl Position {
    /// Whether a sealed segment with `end` bytes of log is wholly before this position.
    pub fn covers(&self, generation: u64, end: u32) -> bool {
        generation < self.generation || (generation == self.generation && u64::from(end) <= self.offset)
    }
}

/// The number of shards that the drive had while a volume's log was written. PGs map to shards,
/// so this determines which PGs a corrupt log range or a lost manifest may affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writers {
    /// The volume has no log and no manifest to read.
    None,
    /// The drive always had this many shards.
    Shards(u16),
    /// The number of shards changed while the log was in use.
    Mixed,
}

impl Writers {
    const MIXED: u16 = u16::MAX;

    fn to_stored(self) -> u16 {
        match self {
            Self::None => 0,
            Self::Shards(shards) => shards,
            Self::Mixed => Self::MIXED,
        }
    }

    fn from_stored(stored: u16) -> Self {
        match stored {
            0 => Self::None,
            Self::MIXED => Self::Mixed,
            shards => Self::Shards(shards),
        }
    }

    /// The new value after a drive with `shards` shards appends to the log.
    pub fn joined_by(self, shards: u16) -> Self {
        match self {
            Self::None => Self::Shards(shards),
            Self::Shards(before) if before == shards => self,
            _ => Self::Mixed,
        }
    }

    /// A value that covers every PG that `self` or `other` covers.
    pub(crate) fn union(self, other: Self) -> Self {
        match other {
            Self::None => self,
            Self::Shards(shards) => self.joined_by(shards),
            Self::Mixed => Self::Mixed,
        }
    }

    /// Whether records of `pg` may be in the log of `volume`.
    pub fn may_have_written(self, pg: PgId, volume: VolumeId) -> bool {
        match self {
            Self::None => false,
            Self::Shards(shards) => pg.owner(shards) == volume.owner(shards),
            Self::Mixed => true,
        }
    }
}

/// The bytes of the superblock's copy number `copy`.
pub fn encode(info: &VolumeInfo, copy: u32) -> [u8; SUPERBLOCK_BYTES] {
    let mut out = [0u8; SUPERBLOCK_BYTES];
    out[..8].copy_from_slice(&MAGIC);
    out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    out[12..16].copy_from_slice(&copy.to_le_bytes());
    out[16..32].copy_from_slice(&info.identity.store_uuid.to_le_bytes());
    out[32..34].copy_from_slice(&info.identity.volume.0.to_le_bytes());
    out[34..36].copy_from_slice(&info.identity.pg_count.to_le_bytes());
    out[36..40].copy_from_slice(&u32::from(info.clean).to_le_bytes());
    out[40..48].copy_from_slice(&info.epoch.to_le_bytes());
    out[48..56].copy_from_slice(&info.hlc_high.0.to_le_bytes());
    out[56..60].copy_from_slice(&info.geometry.segment_log2().to_le_bytes());
    out[60..62].copy_from_slice(&info.writers.to_stored().to_le_bytes());
    out[62..64].copy_from_slice(&info.lost.to_stored().to_le_bytes());
    if let Some(position) = &info.position {
        out[64..72].copy_from_slice(&position.generation.to_le_bytes());
        out[72..80].copy_from_slice(&position.offset.to_le_bytes());
        out[80..88].copy_from_slice(&position.next_seq.to_le_bytes());
        out[88..96].copy_from_slice(&position.prev_hash.to_le_bytes());
    }
    if let Some(manifest) = &info.manifest {
        out[96..104].copy_from_slice(&manifest.offsets[0].to_le_bytes());
        out[104..112].copy_from_slice(&manifest.offsets[1].to_le_bytes());
        out[112..116].copy_from_slice(&manifest.bytes.to_le_bytes());
        out[120..128].copy_from_slice(&manifest.hash.to_le_bytes());
    }
    let (kind, of, generation) = match info.scrub.next {
        ScrubStep::Log { nth, generation } => (0u16, nth, generation),
        ScrubStep::Runs(pg) => (1, pg.0, 0),
        ScrubStep::Rows(pg) => (2, pg.0, 0),
    };
    out[128..130].copy_from_slice(&kind.to_le_bytes());
    out[130..132].copy_from_slice(&of.to_le_bytes());
    out[132] = info.scrub.is_expedited.into();
    out[133] = info.is_rolled_back.into();
    out[136..144].copy_from_slice(&generation.to_le_bytes());
    let times = [info.scrub.deep_begun_ms, info.scrub.deep_done_ms, info.scrub.shallow_done_ms];
    for (at, time_ms) in (144..).step_by(8).zip(times) {
        out[at..at + 8].copy_from_slice(&time_ms.to_le_bytes());
    }
    out[168..170].copy_from_slice(&info.discarded_tail.to_stored().to_le_bytes());
    let key = info.scrub.key.as_bytes();
    out[170] = key.len() as u8;
    out[171..][..key.len()].copy_from_slice(key);
    out[432..440].copy_from_slice(&info.scrub.pass_bytes.to_le_bytes());
    let hash = hash64(info.epoch, &out[..HASH_AT]);
    out[HASH_AT..HASH_AT + 8].copy_from_slice(&hash.to_le_bytes());
    let crc = crc32c(&out[..CRC_AT]);
    out[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// The reason why a superblock copy is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadCopy {
    /// The bytes are not a Stria superblock.
    NoMagic,
    /// The copy fails verification.
    Corrupt,
    /// The copy is intact, but this release cannot read its format.
    OtherFormat {
        /// The id of the volume.
        volume: VolumeId,
        /// The version of the format.
        found: u32,
    },
}

/// Refuses a volume of another format, so that it is never taken for a corrupt or an empty one.
/// One intact copy of that format is enough, unless two copies of a readable format agree.
pub fn check_format(copies: &[Result<VolumeInfo, BadCopy>]) -> Result<(), StoreError> {
    let other = copies.iter().find_map(|copy| match *copy {
        Err(BadCopy::OtherFormat { volume, found }) => Some((volume, found)),
        _ => None,
    });
    match other.filter(|_| elect(copies).is_err()) {
        Some((volume, found)) if found > FORMAT => Err(StoreError::NewerFormat { volume, found }),
        Some((volume, found)) => Err(StoreError::OlderFormat { volume, found }),
        None => Ok(()),
    }
}

/// Reads the geometry from the first 8 KiB of a volume. It never changes, so either of the two
/// superblock copies there will do.
///
/// # Errors
/// `OlderFormat`, `NewerFormat`, or `NotAVolume` if neither copy is valid.
pub fn geometry_of(start: &[u8], volume: VolumeId) -> Result<Geometry, StoreError> {
    let copies: Vec<_> =
        start.chunks(SUPERBLOCK_BYTES).zip(0..2).map(|(bytes, copy)| decode(bytes, copy)).collect();
    check_format(&copies)?;
    let info = copies.into_iter().find_map(Result::ok);
    info.map(|info| info.geometry).ok_or(StoreError::NotAVolume { volume })
}

/// Decodes copy number `copy` of the superblock.
pub fn decode(bytes: &[u8], copy: u32) -> Result<VolumeInfo, BadCopy> {
    let bytes = bytes.first_chunk::<SUPERBLOCK_BYTES>().ok_or(BadCopy::Corrupt)?;
    let u16_at = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    let u32_at = |at: usize| u32::from(u16_at(at)) | u32::from(u16_at(at + 2)) << 16;
    let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
    if bytes[..8] != MAGIC {
        return Err(BadCopy::NoMagic);
    }
    let epoch = u64_at(40);
    if u32_at(CRC_AT) != crc32c(&bytes[..CRC_AT]) || u64_at(HASH_AT) != hash64(epoch, &bytes[..HASH_AT]) {
        return Err(BadCopy::Corrupt);
    }
    if !(FORMAT_MIN..=FORMAT).contains(&u32_at(8)) {
        return Err(BadCopy::OtherFormat { volume: VolumeId(u16_at(32)), found: u32_at(8) });
    }
    if u32_at(12) != copy {
        return Err(BadCopy::Corrupt);
    }
    let geometry = Geometry::new(u32_at(56)).ok_or(BadCopy::Corrupt)?;
    let position =
        Position { generation: u64_at(64), offset: u64_at(72), next_seq: u64_at(80), prev_hash: u64_at(88) };
    let manifest = ManifestRef { offsets: [u64_at(96), u64_at(104)], bytes: u32_at(112), hash: u64_at(120) };
    let next = match u16_at(128) {
        1 => ScrubStep::Runs(PgId(u16_at(130))),
        2 => ScrubStep::Rows(PgId(u16_at(130))),
        // Kind 0 is the log step. Kinds unknown to this release are also read as the log step.
        _ => ScrubStep::Log { nth: u16_at(130), generation: u64_at(136) },
    };
    let scrub = ScrubProgress {
        next,
        key: ScrubKey::new(&bytes[171..][..usize::from(bytes[170])]),
        pass_bytes: u64_at(432),
        is_expedited: bytes[132] != 0,
        deep_begun_ms: u64_at(144),
        deep_done_ms: u64_at(152),
        shallow_done_ms: u64_at(160),
    };
    Ok(VolumeInfo {
        scrub,
        identity: VolumeIdentity {
            store_uuid: u128::from(u64_at(16)) | u128::from(u64_at(24)) << 64,
            volume: VolumeId(u16_at(32)),
            pg_count: u16_at(34),
        },
        epoch,
        clean: u32_at(36) == 1,
        hlc_high: Hlc(u64_at(48)),
        geometry,
        writers: Writers::from_stored(u16_at(60)),
        position: (position.generation > 0).then_some(position),
        manifest: (manifest.bytes > 0).then_some(manifest),
        lost: Writers::from_stored(u16_at(62)),
        discarded_tail: Writers::from_stored(u16_at(168)),
        is_rolled_back: bytes[133] != 0,
    })
}

/// Selects the current superblock: the highest epoch on which two copies agree. On failure, returns
/// the number of valid copies.
pub fn elect(copies: &[Result<VolumeInfo, BadCopy>]) -> Result<VolumeInfo, u8> {
    let valid: Vec<VolumeInfo> = copies.iter().filter_map(|copy| copy.as_ref().ok().copied()).collect();
    let agreed = valid.iter().filter(|one| valid.iter().filter(|other| other == one).count() >= 2);
    agreed.max_by_key(|info| info.epoch).copied().ok_or(valid.len() as u8)
}

/// The location of a manifest, as stored in the superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManifestRef {
    /// Byte offsets of the manifest's two copies in the volume.
    pub offsets: [u64; 2],
    /// Length of one copy of the manifest, in bytes.
    pub bytes: u32,
    /// The hash of the manifest's bytes.
    pub hash: u64,
}

impl ManifestRef {
    /// The extents that the two copies of the manifest take on `volume`.
    pub fn extents(&self, volume: VolumeId) -> Vec<Extent> {
        self.offsets.iter().map(|&offset| Extent { volume, offset, bytes: self.bytes }).collect()
    }
}

/// The next step of a deep scrub. A pass takes these steps in order and then starts over, so the
/// next step always covers the least recently verified data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScrubStep {
    /// Sealed log segments on one of this shard's volumes, from a generation on.
    Log {
        /// The index of the volume among this shard's volumes, counted from 0.
        nth: u16,
        /// The lowest generation of a log segment that is not verified yet.
        generation: u64,
    },
    /// The runs of this PG and of all PGs with higher numbers.
    Runs(PgId),
    /// The bodies of this PG's rows, and of all PGs with higher numbers.
    Rows(PgId),
}

/// The first 255 bytes of a row key. A prefix sorts before its key, so a scrub that resumes there
/// skips no row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubKey {
    length: u8,
    bytes: [u8; u8::MAX as usize],
}

impl ScrubKey {
    /// The empty key, which precedes all others.
    pub(crate) const FIRST: Self = Self { length: 0, bytes: [0; _] };

    pub(crate) fn new(key: &[u8]) -> Self {
        let mut prefix = Self { length: u8::try_from(key.len()).unwrap_or(u8::MAX), ..Self::FIRST };
        let length = usize::from(prefix.length);
        prefix.bytes[..length].copy_from_slice(&key[..length]);
        prefix
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

/// The scrub progress of a shard, stored in the superblock of its first volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The next step of the deep scrub.
    pub next: ScrubStep,
    /// With [`ScrubStep::Rows`], the PG's rows up to this key are verified.
    pub key: ScrubKey,
    /// The bytes that the running deep pass has verified, or else the last one.
    pub pass_bytes: u64,
    /// Whether the deep pass runs as fast as its throttle allows, instead of over its period.
    pub is_expedited: bool,
    /// When the deep pass that is running began, in milliseconds since 1970; 0 when none is
    /// running.
    pub deep_begun_ms: u64,
    /// When the last deep pass ended, in milliseconds since 1970; 0 when none ever ended.
    pub deep_done_ms: u64,
    /// When the last shallow pass ended, in milliseconds since 1970; 0 when none ever ended.
    pub shallow_done_ms: u64,
}

impl Default for ScrubProgress {
    fn default() -> Self {
        Self {
            next: ScrubStep::Log { nth: 0, generation: 0 },
            key: ScrubKey::FIRST,
            pass_bytes: 0,
            is_expedited: false,
            deep_begun_ms: 0,
            deep_done_ms: 0,
            shallow_done_ms: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(epoch: u64) -> VolumeInfo {
        let identity = VolumeIdentity { store_uuid: 7 << 100, volume: VolumeId(3), pg_count: 256 };
        VolumeInfo {
            identity,
            epoch,
            clean: epoch.is_multiple_of(2),
            hlc_high: Hlc(5),
            geometry: Geometry::default(),
            writers: Writers::Shards(4),
            position: Some(Position { generation: 8, offset: 4096, next_seq: 9, prev_hash: 10 }),
            lost: Writers::Shards(3),
            discarded_tail: Writers::Shards(2),
            is_rolled_back: true,
            manifest: Some(ManifestRef { offsets: [1 << 22, 1 << 23], bytes: 4096, hash: 11 }),
            scrub: ScrubProgress {
                next: ScrubStep::Rows(PgId(7)),
                key: ScrubKey::new(&[5; 300]),
                pass_bytes: 15,
                is_expedited: true,
                deep_begun_ms: 12,
                deep_done_ms: 13,
                shallow_done_ms: 14,
            },
        }
    }

    /// Returns an intact first copy of another format.
    fn of_format(format: u32) -> [u8; SUPERBLOCK_BYTES] {
        let mut bytes = encode(&info(9), 0);
        bytes[8..12].copy_from_slice(&format.to_le_bytes());
        let hash = hash64(9, &bytes[..HASH_AT]);
        bytes[HASH_AT..HASH_AT + 8].copy_from_slice(&hash.to_le_bytes());
        let crc = crc32c(&bytes[..CRC_AT]);
        bytes[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    #[test]
    fn any_flipped_bit_is_seen() {
        let bytes = encode(&info(9), 1);
        assert_eq!(decode(&bytes, 1), Ok(info(9)));
        assert_eq!(decode(&bytes, 2), Err(BadCopy::Corrupt), "a copy at the wrong offset");
        for at in 0..SUPERBLOCK_BYTES {
            let mut corrupted = bytes;
            corrupted[at] ^= 4;
            assert!(decode(&corrupted, 1).is_err(), "byte {at}");
        }
    }

    #[test]
    fn another_format_is_neither_corruption_nor_a_lost_drive() {
        for (format, advice) in [(1, "stria migrate"), (2, "stria migrate"), (FORMAT + 1, "a newer release")]
        {
            let other = decode(&of_format(format), 0);
            assert_eq!(other, Err(BadCopy::OtherFormat { volume: VolumeId(3), found: format }));
            // A repair would rewrite all copies from the single readable one.
            let copies = [Err(BadCopy::NoMagic), Err(BadCopy::Corrupt), Ok(info(9)), other];
            let error = check_format(&copies).expect_err("refused");
            assert!(!error.is_drive_fault() && error.to_string().contains(advice), "{error}");
            let error = geometry_of(&of_format(format), VolumeId(3)).expect_err("refused");
            assert!(error.to_string().contains(advice), "{error}");
            assert!(check_format(&[Ok(info(9)), Ok(info(9)), other, other]).is_ok());
        }
    }

    #[test]
    fn a_lone_newer_copy_does_not_hide_two_older_ones() {
        let corrupted = Err(BadCopy::Corrupt);
        assert_eq!(elect(&[Ok(info(5)), Ok(info(4)), Ok(info(4)), corrupted]), Ok(info(4)));
        assert_eq!(elect(&[Ok(info(5)), Ok(info(5)), Ok(info(4)), Ok(info(4))]), Ok(info(5)));
        assert_eq!(elect(&[Ok(info(5)), Ok(info(4)), corrupted, corrupted]), Err(2));
        assert_eq!(elect(&[corrupted, corrupted, corrupted, Ok(info(1))]), Err(1));
    }
}
