//! The parts of a stopped store's volume that a copy needs.

use stria_base::VolumeId;

use crate::space::{
    map::{DeviceMap, SLOT_OFFSETS, Segment},
    superblock::{self, COPY_OFFSETS, VolumeInfo},
};

/// A description of a volume that is not in use. Writing `header` and copying `ranges` reproduces
/// the volume. All other bytes are irrelevant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeImage {
    /// The id of the volume.
    pub volume: VolumeId,
    /// Length of the volume, in bytes.
    pub bytes: u64,
    /// All copies of the superblock and the device map, with their offsets. They are encoded
    /// anew, so they are intact even if one on the volume is not.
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
