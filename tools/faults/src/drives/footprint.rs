//! Measures the space that the volumes of a server take.

use std::{
    fs, io,
    os::unix::fs::{FileExt, MetadataExt},
    path::PathBuf,
};

use super::volume_files;
use crate::server::Metrics;

/// The offset of `segment_log2` in a volume's superblock.
const SEGMENT_LOG2_OFFSET: u64 = 56;

/// The bytes that the volumes take in their file systems.
#[derive(Clone, Copy)]
pub(super) struct Footprint {
    /// The WAL segments.
    pub wal: u64,
    /// The bodies, the index and the headers.
    pub data: u64,
    /// The space that is allocated but free: reserves, and what has not been returned yet.
    pub reserves: u64,
}

impl Footprint {
    pub fn measure(drives: &[PathBuf], metrics: &Metrics) -> io::Result<Self> {
        let (mut total, mut segment_log2) = (0, [0]);
        for drive in drives {
            for path in volume_files(drive)? {
                let file = fs::File::open(path)?;
                file.read_exact_at(&mut segment_log2, SEGMENT_LOG2_OFFSET)?;
                total += file.metadata()?.blocks() * 512;
            }
        }
        let wal = (metrics.sum("stria_log_segments") as u64) << segment_log2[0];
        let in_use = (metrics.sum("stria_volume_bytes") - metrics.sum("stria_volume_free_bytes")) as u64;
        Ok(Self { wal, data: in_use.saturating_sub(wal), reserves: total.saturating_sub(in_use) })
    }

    pub fn without_wal(self) -> u64 {
        self.data + self.reserves
    }
}
