//! Tracks the bytes of live rows and of deletions in each log segment, for choosing what to
//! compact.
//!
//! Invariant: the row bytes are exact for this shard's rows. The deletion bytes cover only
//! deletions written since startup. An underestimate costs one extra compaction, which corrects it.
//! Owned by one shard.

use stria_base::VolumeId;

use crate::row::LogLocation;

/// How many bytes of changes are in each log segment.
#[derive(Default)]
pub(crate) struct LogUsage {
    /// The bytes of the changes that wrote currently visible rows, by volume and segment.
    live: Vec<Vec<u64>>,
    /// Bytes of deletions, by number of the volume and of the segment.
    deletions: Vec<Vec<u64>>,
    /// The sum of `live`.
    live_bytes: u64,
}

impl LogUsage {
    /// Adds the bytes of a row that became visible to the log segment that holds its record.
    pub(crate) fn add(&mut self, location: &LogLocation) {
        *entry(&mut self.live, location.volume, location.segment) += u64::from(location.bytes);
        self.live_bytes += u64::from(location.bytes);
    }

    /// Subtracts a replaced or deleted row from the segment that holds its record.
    pub(crate) fn remove(&mut self, location: &LogLocation) {
        let live = entry(&mut self.live, location.volume, location.segment);
        // These sums only guide compaction, so a wrong sum does not justify a panic.
        let bytes = u64::from(location.bytes).min(*live);
        *live -= bytes;
        self.live_bytes -= bytes;
    }

    /// Adds the bytes of a deletion that was written to the log segment that holds it.
    pub(crate) fn add_deletion(&mut self, volume: VolumeId, segment: u32, bytes: u32) {
        *entry(&mut self.deletions, volume, segment) += u64::from(bytes);
    }

    /// Forgets the bytes of deletions in a log segment that was freed.
    pub(crate) fn forget_deletions(&mut self, volume: VolumeId, segment: u32) {
        *entry(&mut self.deletions, volume, segment) = 0;
    }

    /// Adds the sums of another placement group, `other`: the bytes that its rows take in each log
    /// segment.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.live_bytes += other.live_bytes;
        for (volume, segments) in other.live.iter().enumerate() {
            for (segment, bytes) in segments.iter().enumerate().filter(|(_, bytes)| **bytes > 0) {
                *entry(&mut self.live, VolumeId(volume as u16), segment as u32) += bytes;
            }
        }
    }

    /// The total bytes in the log of the changes that wrote currently visible rows.
    pub(crate) fn live_bytes(&self) -> u64 {
        debug_assert_eq!(self.live_bytes, self.live.iter().flatten().sum::<u64>());
        self.live_bytes
    }

    /// The bytes that compacting a segment would rewrite, excluding frame overhead.
    pub(crate) fn rewrite_bytes(&self, segment: &LogSegment) -> u64 {
        let deletions = if segment.is_oldest { 0 } else { self.deletion_bytes(segment) };
        bytes_in(&self.live, segment) + deletions
    }

    /// The bytes of the tombstones, epoch records and marks in a segment.
    pub(crate) fn deletion_bytes(&self, segment: &LogSegment) -> u64 {
        bytes_in(&self.deletions, segment)
    }
}

fn bytes_in(all: &[Vec<u64>], segment: &LogSegment) -> u64 {
    let segments = all.get(usize::from(segment.volume.0));
    segments.and_then(|segments| segments.get(segment.segment as usize)).copied().unwrap_or(0)
}

fn entry(all: &mut Vec<Vec<u64>>, volume: VolumeId, segment: u32) -> &mut u64 {
    let (volume, segment) = (usize::from(volume.0), segment as usize);
    if all.len() <= volume {
        all.resize_with(volume + 1, Vec::new);
    }
    let segments = &mut all[volume];
    if segments.len() <= segment {
        segments.resize(segment + 1, 0);
    }
    &mut segments[segment]
}

/// Identifies a sealed log segment in messages between shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSegment {
    /// The volume that holds the segment.
    pub volume: VolumeId,
    /// The number of the segment on its volume.
    pub segment: u32,
    /// The generation of the segment, which distinguishes this use as a log segment from earlier
    /// ones.
    pub generation: u64,
    /// Bytes of log in the segment.
    pub end: u32,
    /// Whether this is the oldest segment of its log. If so, its deletions have no older records
    /// left to hide.
    pub is_oldest: bool,
    /// Whether the segment cannot wait for older ones, because it is corrupt or space is short.
    pub is_urgent: bool,
}

impl LogSegment {
    /// Whether the row's record, which is at `location`, is in this log segment.
    pub(crate) fn holds(&self, location: &LogLocation) -> bool {
        (location.volume, location.segment) == (self.volume, self.segment)
    }
}
