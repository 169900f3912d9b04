//! The plain definition of placement, against which tests check [`Topology::choose`]. Stored data
//! is where this code puts it, so it must not change.

use stria_base::hash::hash64;

use super::*;
use crate::{DEFAULT_WEIGHT, PlacementAlgorithm};

const RING_POINTS_MAX: u32 = 128;

pub(super) fn choose(
    map: &ClusterMap,
    seed: &[u8],
    count: usize,
    keep: &[DriveId],
    is_eligible: impl Fn(DriveId, &Drive) -> bool,
) -> Vec<DriveId> {
    let mut chosen = keep.to_vec();
    if chosen.len() >= count {
        return chosen;
    }
    let keys = |id: DriveId, drive| DomainLevel::NAMED.map(|level| domain_key(id, drive, level));
    let eligible = map.drives.iter().filter(|(id, drive)| !keep.contains(id) && is_eligible(**id, drive));
    let ranking = Ranking::new(map, seed);
    let mut candidates: Vec<Candidate<'_>> = eligible
        .map(|(&id, drive)| Candidate {
            id,
            score: ranking.score(id, drive),
            keys: keys(id, drive),
            picks: [0; NAMED_LEVELS],
        })
        .collect();
    candidates.sort_by(|a, b| b.score.total_cmp(&a.score).then(a.id.cmp(&b.id)));
    for kept in keep.iter().filter_map(|id| Some(keys(*id, map.drives.get(id)?))) {
        candidates.iter_mut().for_each(|candidate| candidate.count_pick(&kept));
    }
    while chosen.len() < count {
        let Some(best) = (0..candidates.len()).min_by_key(|at| candidates[*at].picks) else { break };
        let best = candidates.remove(best);
        candidates.iter_mut().for_each(|candidate| candidate.count_pick(&best.keys));
        chosen.push(best.id);
    }
    chosen
}

/// An eligible drive, with the number of picks in its domain at each level.
struct Candidate<'a> {
    id: DriveId,
    score: f64,
    keys: [DomainKey<'a>; NAMED_LEVELS],
    picks: [usize; NAMED_LEVELS],
}

impl Candidate<'_> {
    fn count_pick(&mut self, picked: &[DomainKey<'_>; NAMED_LEVELS]) {
        for ((picks, own), picked) in self.picks.iter_mut().zip(&self.keys).zip(picked) {
            *picks += usize::from(own == picked);
        }
    }
}

/// The order of the drives for one seed. The highest score wins.
enum Ranking<'a> {
    Straw2 { seed: &'a [u8] },
    Ring { position: u64, weight_max: u32 },
    Modulo { first: DriveId },
}

/// Returns a drive's weight in hundredths, after any cut for its lack of space.
fn weight(drive: &Drive) -> u32 {
    let configured = if drive.weight == 0 { DEFAULT_WEIGHT } else { drive.weight };
    u32::from(configured) * (100 - u32::from(drive.space.weight_cut_percent.min(99)))
}

impl<'a> Ranking<'a> {
    fn new(map: &ClusterMap, seed: &'a [u8]) -> Self {
        match map.policy.placement {
            PlacementAlgorithm::Straw2 => Self::Straw2 { seed },
            PlacementAlgorithm::Ring => {
                let weight_max = map.storage_drives().map(|(_, drive)| weight(drive)).max().unwrap_or(1);
                Self::Ring { position: hash64(0, seed), weight_max }
            }
            PlacementAlgorithm::Modulo => {
                let at = hash64(0, seed) % map.storage_drives().count().max(1) as u64;
                Self::Modulo { first: map.storage_drives().nth(at as usize).map_or(DriveId(0), |(id, _)| id) }
            }
        }
    }

    fn score(&self, id: DriveId, drive: &Drive) -> f64 {
        let hashed = u64::from(drive.placement_id.unwrap_or(id).0);
        match *self {
            // This is CRUSH's straw2 (Weil, 2006): a drive with twice the weight wins twice as
            // often. 53 bits of the hash give a fraction in the open interval (0, 1).
            Self::Straw2 { seed } => {
                let hash = hash64(hashed, seed);
                (((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64).ln() / f64::from(weight(drive))
            }
            Self::Ring { position, weight_max } => {
                let points = (weight(drive) * RING_POINTS_MAX).div_ceil(weight_max).min(RING_POINTS_MAX);
                let distance = |point: u32| hash64(hashed, &point.to_le_bytes()).wrapping_sub(position);
                -((0..points).map(distance).min().unwrap_or(u64::MAX) as f64)
            }
            Self::Modulo { first } => -f64::from(id.0.wrapping_sub(first.0)),
        }
    }
}
