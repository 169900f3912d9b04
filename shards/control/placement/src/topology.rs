//! Locations, failure domains, and [`choose`], which spreads replicas and fragments over them.
//!
//! The hierarchy is region, zone, rack, host, drive. A name is qualified by the levels above it, so
//! two zones may each have a rack `1`. A drive that has no name at some level shares that level
//! only with the drives with which it shares the next named level below. A drive without any name
//! is therefore a failure domain of its own.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use stria_base::hash::hash64;

use crate::{ClusterMap, DEFAULT_WEIGHT, Drive, DriveId, PlacementAlgorithm};

/// Number of levels that have names.
const NAMED_LEVELS: usize = 4;
/// Number of points that the heaviest drive has on the hash ring.
const RING_POINTS_MAX: u32 = 128;

/// The place of a drive in the hierarchy, apart from [`Drive::zone`]. An empty name is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The region, which contains zones.
    pub region: String,
    /// The rack within the zone.
    pub rack: String,
    /// The machine within the rack.
    pub host: String,
}

/// The text of a location is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("name each of region, zone, rack and host at most once, as in zone=a,rack=r1,host=h1")]
pub struct InvalidLocation;

impl Location {
    /// Parses `region=NAME,zone=NAME,rack=NAME,host=NAME`, in which every level is optional.
    /// Returns the zone and the other levels.
    ///
    /// # Errors
    /// If a level is unknown, repeated or has an empty name.
    pub fn parse(text: &str) -> Result<(String, Self), InvalidLocation> {
        let mut names = <[String; NAMED_LEVELS]>::default();
        for part in text.split(',').filter(|part| !part.trim().is_empty()) {
            let (level, name) = part.split_once('=').ok_or(InvalidLocation)?;
            let at = DomainLevel::NAMED.iter().position(|known| known.to_string() == level.trim());
            let at = at.filter(|at| names[*at].is_empty() && !name.trim().is_empty());
            names[at.ok_or(InvalidLocation)?] = name.trim().to_owned();
        }
        let [region, zone, rack, host] = names;
        Ok((zone, Self { region, rack, host }))
    }

    /// Whether no level has a name.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A level of the hierarchy, from the highest to the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DomainLevel {
    /// A group of zones.
    Region,
    /// A group of racks.
    Zone,
    /// A group of hosts.
    Rack,
    /// A machine.
    Host,
    /// A single drive.
    Drive,
}

impl DomainLevel {
    const NAMED: [Self; NAMED_LEVELS] = [Self::Region, Self::Zone, Self::Rack, Self::Host];
}

impl fmt::Display for DomainLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["region", "zone", "rack", "host", "drive"][*self as usize])
    }
}

/// Identifies a failure domain: by its qualified name, or by its only drive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DomainKey<'a> {
    Named([&'a str; NAMED_LEVELS]),
    Single(DriveId),
}

fn names(drive: &Drive) -> [&str; NAMED_LEVELS] {
    [&drive.location.region, &drive.zone, &drive.location.rack, &drive.location.host]
}

fn domain_key(id: DriveId, drive: &Drive, level: DomainLevel) -> DomainKey<'_> {
    let mut names = names(drive);
    match (level as usize..NAMED_LEVELS).find(|level| !names[*level].is_empty()) {
        Some(named) => {
            names[named + 1..].fill("");
            DomainKey::Named(names)
        }
        None => DomainKey::Single(id),
    }
}

/// Returns the number of levels, from region to host, at which two drives are in the same domain.
/// The higher it is, the closer they are.
#[must_use]
pub fn shared_levels(map: &ClusterMap, one: DriveId, other: DriveId) -> usize {
    let key = |id: DriveId, level: DomainLevel| map.drives.get(&id).map(|drive| domain_key(id, drive, level));
    let is_shared =
        |level: &DomainLevel| key(one, *level).is_some() && key(one, *level) == key(other, *level);
    DomainLevel::NAMED.into_iter().filter(is_shared).count()
}

/// A partition of the drives of a map into the failure domains of one level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureDomains {
    level: DomainLevel,
    domains: BTreeMap<DriveId, usize>,
    /// Number of storage drives in each domain that has any.
    sizes: Vec<usize>,
}

impl FailureDomains {
    /// Returns the domains of the highest level at which the storage drives differ. On a single
    /// host, each drive is a domain. Failures do not change the result.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        let is_named = |level: &DomainLevel| {
            map.storage_drives().any(|(_, drive)| !names(drive)[*level as usize].is_empty())
        };
        let mut levels = DomainLevel::NAMED.into_iter().filter(is_named).map(|level| Self::at(map, level));
        levels.find(|domains| domains.count() > 1).unwrap_or_else(|| Self::at(map, DomainLevel::Drive))
    }

    /// Returns the domains of the given level.
    #[must_use]
    pub fn at(map: &ClusterMap, level: DomainLevel) -> Self {
        let (mut numbers, mut domains, mut sizes) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        let others =
            map.drives.iter().filter(|(_, drive)| !drive.is_storage()).map(|(id, drive)| (*id, drive));
        for (id, drive) in map.storage_drives().chain(others) {
            let next = numbers.len();
            let domain = *numbers.entry(domain_key(id, drive, level)).or_insert(next);
            domains.insert(id, domain);
            if drive.is_storage() {
                sizes.resize(numbers.len(), 0);
                sizes[domain] += 1;
            }
        }
        Self { level, domains, sizes }
    }

    /// Returns the same domains with only the storage drives `members` in them.
    pub(crate) fn restricted_to(&self, members: impl Iterator<Item = DriveId>) -> Self {
        let mut sizes = vec![0; self.sizes.len()];
        members.for_each(|drive| sizes[self.domain(drive)] += 1);
        Self { sizes, ..self.clone() }
    }

    /// Returns the number of a drive's domain. It is below [`Self::count`] if the domain has a
    /// storage drive; that of a witness or of a leaving drive may be higher. Drives that are not in
    /// the map share `usize::MAX`.
    #[must_use]
    pub fn domain(&self, drive: DriveId) -> usize {
        self.domains.get(&drive).copied().unwrap_or(usize::MAX)
    }

    /// Returns the number of domains that have a storage drive.
    #[must_use]
    pub fn count(&self) -> usize {
        self.sizes.len()
    }

    /// Returns the level of the domains.
    #[must_use]
    pub fn level(&self) -> DomainLevel {
        self.level
    }

    /// Returns how many storage drives can be chosen with at most `per_domain` in each domain.
    #[must_use]
    pub fn capacity(&self, per_domain: usize) -> usize {
        self.sizes.iter().map(|size| per_domain.min(*size)).sum()
    }
}

/// Extends `keep` to `count` distinct drives, or to fewer if too few are eligible.
///
/// The eligible drives are ranked for `seed`. Each pick is the best-ranked drive among those whose
/// region has the fewest picks so far, then whose zone has, then rack, then host. The drives of
/// `keep` count as picks whether or not they are eligible.
#[must_use]
pub fn choose(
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

#[cfg(test)]
pub(crate) mod tests;
