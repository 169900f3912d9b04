//! The order of the drives for one seed, under each [`PlacementAlgorithm`].

use stria_base::hash::hash64;

use crate::{ClusterMap, DEFAULT_WEIGHT, Drive, DriveId, PlacementAlgorithm};

/// Number of points that the heaviest drive has on the hash ring.
const RING_POINTS_MAX: u32 = 128;

/// Returns a drive's weight in hundredths, after any cut for its lack of space.
pub(crate) fn weight(drive: &Drive) -> u32 {
    let configured = if drive.weight == 0 { DEFAULT_WEIGHT } else { drive.weight };
    u32::from(configured) * (100 - u32::from(drive.space.weight_cut_percent.min(99)))
}

fn hash_key(id: DriveId, drive: &Drive) -> u64 {
    drive.placement_id.unwrap_or(id).0.into()
}

/// The inputs of the drives' scores. Each vector is in the order of the drive ids.
pub(super) enum Ranking {
    Straw2 {
        keys: Vec<u64>,
        weights: Vec<f64>,
    },
    /// The sorted points of each drive.
    Ring(Vec<Vec<u64>>),
    Modulo {
        all: Vec<DriveId>,
        storage: Vec<DriveId>,
    },
}

impl Ranking {
    pub(super) fn new(map: &ClusterMap) -> Self {
        match map.policy.placement {
            PlacementAlgorithm::Straw2 => Self::Straw2 {
                keys: map.drives.iter().map(|(id, drive)| hash_key(*id, drive)).collect(),
                weights: map.drives.values().map(|drive| f64::from(weight(drive))).collect(),
            },
            PlacementAlgorithm::Ring => {
                let weight_max = map.storage_drives().map(|(_, drive)| weight(drive)).max().unwrap_or(1);
                let points_of = |(id, drive): (&DriveId, &Drive)| {
                    let count = (weight(drive) * RING_POINTS_MAX).div_ceil(weight_max).min(RING_POINTS_MAX);
                    let point = |nth: u32| hash64(hash_key(*id, drive), &nth.to_le_bytes());
                    let mut points: Vec<u64> = (0..count).map(point).collect();
                    points.sort_unstable();
                    points
                };
                Self::Ring(map.drives.iter().map(points_of).collect())
            }
            PlacementAlgorithm::Modulo => Self::Modulo {
                all: map.drives.keys().copied().collect(),
                storage: map.storage_drives().map(|(id, _)| id).collect(),
            },
        }
    }

    /// Returns the score of each drive, which is finite. The highest score wins.
    pub(super) fn scores(&self, seed: &[u8]) -> Vec<f64> {
        match self {
            // This is CRUSH's straw2 (Weil, 2006): a drive with twice the weight wins twice as
            // often. 53 bits of the hash give a fraction in the open interval (0, 1).
            Self::Straw2 { keys, weights } => {
                let fraction = |key: &u64| ((hash64(*key, seed) >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
                let mut scores: Vec<f64> = keys.iter().map(fraction).collect();
                for (score, weight) in scores.iter_mut().zip(weights) {
                    *score = score.ln() / weight;
                }
                scores
            }
            Self::Ring(drives) => {
                let position = hash64(0, seed);
                let score = |points: &Vec<u64>| {
                    let next = points.partition_point(|point| *point < position) % points.len();
                    -(points[next].wrapping_sub(position) as f64)
                };
                drives.iter().map(score).collect()
            }
            Self::Modulo { all, storage } => {
                let at = hash64(0, seed) % storage.len().max(1) as u64;
                let first = storage.get(at as usize).copied().unwrap_or_default();
                all.iter().map(|id| -f64::from(id.0.wrapping_sub(first.0))).collect()
            }
        }
    }
}
