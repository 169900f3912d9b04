//! Locations, failure domains, and the [`Topology`] that spreads replicas and fragments over them.
//!
//! The hierarchy is region, zone, rack, host, drive. A name is qualified by the levels above it, so
//! two zones may each have a rack `1`. A drive that has no name at some level shares that level
//! only with the drives with which it shares the next named level below. A drive without any name
//! is therefore a failure domain of its own.

mod compiled;
mod copysets;
mod ranking;
mod shared;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

pub(crate) use self::{compiled::DomainPath, ranking::weight};
pub use self::{
    compiled::{DriveSet, Topology},
    copysets::coded_body_id,
    shared::SharedTopology,
};
use crate::{ClusterMap, Drive, DriveId};

/// Number of levels that have names.
const NAMED_LEVELS: usize = 4;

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
    Named([Option<&'a str>; NAMED_LEVELS]),
    Single(DriveId),
}

/// Returns the names of a drive's levels. Unknown ones are `None` rather than empty, because the
/// AVX-512 `memcmp` of glibc is very slow on the dangling pointer of an empty string.
pub(crate) fn names(drive: &Drive) -> [Option<&str>; NAMED_LEVELS] {
    let names = [&drive.location.region, &drive.zone, &drive.location.rack, &drive.location.host];
    names.map(|name| Some(name.as_str()).filter(|name| !name.is_empty()))
}

fn domain_key(id: DriveId, drive: &Drive, level: DomainLevel) -> DomainKey<'_> {
    let mut names = names(drive);
    match (level as usize..NAMED_LEVELS).find(|level| names[*level].is_some()) {
        Some(named) => {
            names[named + 1..].fill(None);
            DomainKey::Named(names)
        }
        None => DomainKey::Single(id),
    }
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
            map.storage_drives().any(|(_, drive)| names(drive)[*level as usize].is_some())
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

#[cfg(test)]
mod reference;
#[cfg(test)]
pub(crate) mod tests;
