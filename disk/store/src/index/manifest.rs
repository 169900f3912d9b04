//! Manifests: which runs make up the PGs of a volume. Encoding and decoding only. Layout:
//! docs/internals/format/runs.md.
//!
//! Invariant: a manifest is decoded only when it has the hash that the superblock references;
//! decoding never panics, whatever the bytes. Runs on any core.

use stria_base::{Hlc, PgId, VolumeId, hash::hash64, limits::EXTENT_BYTES_MAX, units::align_up};
use stria_env::disk::BLOCK_BYTES;

use crate::{index::run::Run, row::Extent};

const MAGIC: [u8; 8] = *b"STRIAMAN";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 64;
const ENTRY_BYTES: usize = 24;
const RUN_BYTES: usize = 40;
const EXTENT_BYTES: usize = 16;

/// Bytes of the largest manifest: a copy is in one piece, so small segments lower this limit to
/// half a segment.
pub const MANIFEST_BYTES_MAX: u64 = EXTENT_BYTES_MAX;

/// The manifest entry of one PG.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The id of the PG.
    pub pg: PgId,
    /// Whether the PG is read-only, because it needs repair.
    pub needs_repair: bool,
    /// The version of the entry, incremented on every change. If a PG has two entries, the higher
    /// version wins.
    pub version: u64,
    /// The highest number of a visible change in the PG when the checkpoint was written.
    pub pg_seq: u64,
    /// The runs of the PG, the newest first.
    pub runs: Vec<Run>,
}

impl Entry {
    /// The size of the entry in a manifest.
    pub fn stored_bytes(&self) -> u64 {
        ENTRY_BYTES as u64 + stored_bytes(&self.runs)
    }
}

/// The size of these runs in a manifest.
pub fn stored_bytes(runs: &[Run]) -> u64 {
    runs.iter().map(|run| (RUN_BYTES + run.extents.len() * EXTENT_BYTES) as u64).sum()
}

/// The list of the live runs on one volume, by PG.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// An upper bound on the timestamps in the part of the log that replay skips.
    pub hlc_high: Hlc,
    /// One entry per PG.
    pub entries: Vec<Entry>,
}

/// Hash of a manifest's bytes in the store `uuid`.
pub fn hash(uuid: u128, bytes: &[u8]) -> u64 {
    hash64(uuid as u64 ^ (uuid >> 64) as u64, bytes)
}

impl Manifest {
    /// The entry of `pg`, if the manifest has one.
    pub fn entry(&self, pg: PgId) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.pg == pg)
    }

    /// All runs that the manifest references.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.entries.iter().flat_map(|entry| &entry.runs)
    }

    /// Bytes of all runs that the manifest references.
    pub fn run_bytes(&self) -> u64 {
        self.runs().map(Run::stored_bytes).sum()
    }

    /// The bytes of the manifest as stored on `volume`, padded to a multiple of 4 KiB.
    pub fn encode(&self, volume: VolumeId) -> Vec<u8> {
        let mut out = vec![0u8; HEADER_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        out[12..16].copy_from_slice(&(self.entries.len() as u32).to_le_bytes());
        out[16..18].copy_from_slice(&volume.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.hlc_high.0.to_le_bytes());
        for entry in &self.entries {
            out.extend_from_slice(&entry.pg.0.to_le_bytes());
            out.extend_from_slice(&u16::from(entry.needs_repair).to_le_bytes());
            out.extend_from_slice(&(entry.runs.len() as u32).to_le_bytes());
            out.extend_from_slice(&entry.version.to_le_bytes());
            out.extend_from_slice(&entry.pg_seq.to_le_bytes());
            entry.runs.iter().for_each(|run| encode_run(run, &mut out));
        }
        out.resize(align_up(out.len() as u64, BLOCK_BYTES) as usize, 0);
        out
    }

    /// Decodes a manifest of `volume` whose hash was checked; `None` when it is malformed.
    pub fn decode(bytes: &[u8], volume: VolumeId) -> Option<Self> {
        let mut left = Remaining(bytes);
        let head = left.take(HEADER_BYTES)?;
        let count = u32_at(head, 12);
        if head[..8] != MAGIC || u32_at(head, 8) != FORMAT || u32_at(head, 16) & 0xffff != u32::from(volume.0)
        {
            return None;
        }
        let mut entries = Vec::new();
        for _ in 0..count {
            let head = left.take(ENTRY_BYTES)?;
            let mut entry = Entry {
                pg: PgId(u32_at(head, 0) as u16),
                needs_repair: u32_at(head, 0) >> 16 != 0,
                version: u64_at(head, 8),
                pg_seq: u64_at(head, 16),
                runs: Vec::new(),
            };
            for _ in 0..u32_at(head, 4) {
                entry.runs.push(decode_run(&mut left)?);
            }
            entries.push(entry);
        }
        Some(Self { hlc_high: Hlc(u64_at(head, 24)), entries })
    }
}

fn encode_run(run: &Run, out: &mut Vec<u8>) {
    out.extend_from_slice(&run.id.to_le_bytes());
    out.extend_from_slice(&run.rows.to_le_bytes());
    out.extend_from_slice(&run.bytes.to_le_bytes());
    out.extend_from_slice(&run.index_bytes.to_le_bytes());
    out.extend_from_slice(&(run.extents.len() as u32).to_le_bytes());
    out.extend_from_slice(&run.index_hash.to_le_bytes());
    for extent in &run.extents {
        out.extend_from_slice(&extent.volume.0.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&extent.bytes.to_le_bytes());
        out.extend_from_slice(&extent.offset.to_le_bytes());
    }
}

fn decode_run(left: &mut Remaining<'_>) -> Option<Run> {
    let head = left.take(RUN_BYTES)?;
    let mut run = Run {
        id: u64_at(head, 0),
        rows: u64_at(head, 8),
        bytes: u64_at(head, 16),
        index_bytes: u32_at(head, 24),
        index_hash: u64_at(head, 32),
        extents: Vec::new(),
    };
    for _ in 0..u32_at(head, 28) {
        let extent = left.take(EXTENT_BYTES)?;
        run.extents.push(Extent {
            volume: VolumeId(u32_at(extent, 0) as u16),
            bytes: u32_at(extent, 4),
            offset: u64_at(extent, 8),
        });
    }
    let parity = run.stored_bytes().checked_sub(run.bytes)?;
    let fits = [0, super::parity::parity_bytes(run.bytes)].contains(&parity)
        && run.bytes >= u64::from(run.index_bytes);
    let aligned = |extent: &Extent| {
        (extent.offset | u64::from(extent.bytes)).is_multiple_of(BLOCK_BYTES) && extent.bytes > 0
    };
    (fits && run.extents.iter().all(aligned)).then_some(run)
}

/// The bytes of a manifest that are not decoded yet.
struct Remaining<'a>(&'a [u8]);

impl<'a> Remaining<'a> {
    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(taken)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Manifest {
        let extent = |offset, bytes| Extent { volume: VolumeId(1), offset, bytes };
        let run = |id| Run {
            id,
            rows: 9,
            bytes: 12288,
            index_bytes: 4096,
            index_hash: 77,
            extents: vec![extent(8192, 4096), extent(1 << 32, 8192)],
        };
        let entry =
            |pg, needs_repair, runs| Entry { pg: PgId(pg), needs_repair, version: 3, pg_seq: 12, runs };
        Manifest {
            hlc_high: Hlc(55),
            entries: vec![entry(0, false, vec![run(1), run(2)]), entry(7, true, Vec::new())],
        }
    }

    #[test]
    fn survives_encoding() {
        let bytes = sample().encode(VolumeId(1));
        assert_eq!(Manifest::decode(&bytes, VolumeId(1)), Some(sample()));
        assert_eq!(Manifest::decode(&bytes, VolumeId(2)), None);
        assert_ne!(hash(1, &bytes), hash(2, &bytes), "of another store");
        for end in 0..200 {
            assert_eq!(Manifest::decode(&bytes[..end], VolumeId(1)), None);
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(at in 0usize..4096, byte: u8) {
            let mut bytes = sample().encode(VolumeId(1));
            bytes[at] = byte;
            let _ = Manifest::decode(&bytes, VolumeId(1));
        }
    }
}
