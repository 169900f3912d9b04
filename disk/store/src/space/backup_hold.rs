//! Backup holds: while a backup copies the volumes of this core, freed space is not reused.
//!
//! Invariant: no space that was allocated when the hold began is reused before the hold ends, so
//! the ranges in a [`VolumeImage`] do not change. A hold expires if the backup stops renewing it or
//! if writes need the space. Runs on the core that owns the volumes.

use stria_base::VolumeId;
use stria_env::Env;

use crate::{
    row::Extent,
    space::{
        map::{DeviceMap, SLOT_OFFSETS, Segment},
        superblock::{self, COPY_OFFSETS, VolumeInfo},
        volume::Volume,
    },
};

/// A backup hold expires if it is not renewed for this many nanoseconds.
pub const BACKUP_HOLD_TTL_NS: u64 = 20_000_000_000;

/// The space of a volume that was freed since a backup began.
pub(crate) struct BackupHold {
    /// The id of the backup.
    pub(crate) id: u64,
    pub(crate) until_ns: u64,
    pub(crate) extents: Vec<Extent>,
    pub(crate) bytes: u64,
}

/// The reason why a backup hold could not be taken or kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupHoldError {
    /// The core is still loading its index, or rows are still migrating after a change in the
    /// number of cores.
    #[error("the server is still loading or migrating its index")]
    Starting,
    /// Another backup has a hold on this core.
    #[error("another backup is running, or was interrupted a few seconds ago")]
    Busy,
    /// The volume of the core was missing at startup.
    #[error(
        "a volume is missing: attach its drive and restart the server, or continue without it (`stria replace-volume`)"
    )]
    VolumeMissing,
    /// Rows of this node reference erasure-coded bodies, whose fragments are on other nodes.
    #[error(
        "this node has erasure-coded objects, but only one fragment of each\nhint: back up the whole cluster with `stria backup add`"
    )]
    CodedBodies,
    /// The hold expired, because the backup did not renew it or writes needed the space.
    #[error(
        "the server aborted the backup, because it was nearly full or the backup timed out: free some space, or stop the server and copy its files"
    )]
    Ended,
}

/// A point-in-time description of a volume for a backup. Writing `header` and copying `ranges`
/// reproduces the volume as it was when the image was taken. All other bytes are irrelevant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeImage {
    /// The id of the volume.
    pub volume: VolumeId,
    /// Length of the volume, in bytes.
    pub bytes: u64,
    /// All copies of the superblock and the device map, with their offsets. They are included here
    /// because they keep changing on the volume.
    pub header: Vec<(u64, Vec<u8>)>,
    /// Offset and length of each range that has data, in bytes; multiples of 4 KiB.
    pub ranges: Vec<(u64, u64)>,
}

impl VolumeImage {
    /// The image of a volume with this superblock and this device map. An open log segment is
    /// copied whole.
    #[must_use]
    pub fn new(info: &VolumeInfo, map: &DeviceMap) -> Self {
        let (volume, uuid, geometry) = (info.identity.volume, info.identity.store_uuid, info.geometry);
        let copies = COPY_OFFSETS.iter().zip(0..);
        let mut header: Vec<(u64, Vec<u8>)> =
            copies.map(|(at, copy)| (*at, superblock::encode(info, copy).to_vec())).collect();
        header.extend(SLOT_OFFSETS.map(|at| (at, map.encode(uuid, volume))));
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for (number, segment) in map.segments.iter().enumerate() {
            let at = geometry.offset(number as u32);
            let bytes = match segment {
                Segment::Free | Segment::Released => 0,
                Segment::Log { end: Some(end), .. } => u64::from(*end),
                Segment::Extents | Segment::Log { end: None, .. } => geometry.segment_bytes(),
            };
            match ranges.last_mut() {
                Some((start, before)) if *start + *before == at => *before += bytes,
                _ => ranges.extend((bytes > 0).then_some((at, bytes))),
            }
        }
        Self { volume, bytes: geometry.offset(map.segments.len() as u32), header, ranges }
    }
}

impl<E: Env> Volume<E> {
    /// If a backup is running, withholds the freed `extents` from reuse and returns true.
    pub(crate) fn hold_for_backup(&self, extents: &[Extent]) -> bool {
        let mut backup_hold = self.backup_hold.borrow_mut();
        let Some(backup_hold) = backup_hold.as_mut() else { return false };
        for extent in extents {
            backup_hold.bytes += u64::from(extent.bytes);
            self.alloc.borrow_mut().touch(extent.offset, u64::from(extent.bytes));
        }
        backup_hold.extents.extend_from_slice(extents);
        true
    }

    /// Whether a backup is copying the volume.
    pub(crate) fn has_backup_hold(&self) -> bool {
        self.backup_hold.borrow().is_some()
    }

    /// Calls `each` with the start and length of every extent withheld for the backup.
    pub(crate) fn each_held_extent(&self, mut each: impl FnMut(u64, u64)) {
        let extents = self.backup_hold.borrow();
        let extents = extents.iter().flat_map(|backup_hold| &backup_hold.extents);
        extents.for_each(|extent| each(extent.offset, u64::from(extent.bytes)));
    }
}
