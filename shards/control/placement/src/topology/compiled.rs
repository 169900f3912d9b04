//! The drives of a map with numbers in place of names, and the choice among them.

use std::{collections::BTreeMap, sync::Arc};

use arrayvec::ArrayVec;
use stria_base::DataId;

use super::{
    DomainLevel, FailureDomains, NAMED_LEVELS, SharedTopology,
    copysets::{CopysetCache, copyset_of},
    domain_key,
    ranking::Ranking,
};
use crate::{ClusterMap, Drive, DriveId, FRAGMENTS_MAX, PlacementAlgorithm, min_replicas};

/// The drives of one PG or body, without an allocation.
pub type DriveSet = ArrayVec<DriveId, FRAGMENTS_MAX>;

/// The numbers of a drive's region, zone, rack and host. No two levels share a number.
pub(crate) type DomainPath = [usize; NAMED_LEVELS];

/// The score of a drive that is not eligible, or has been picked.
const EXCLUDED: f64 = f64::NEG_INFINITY;

/// The drives that share all their failure domains.
struct HostDrives {
    path: DomainPath,
    /// The positions of the drives in [`Topology::ids`], ascending.
    drives: Vec<usize>,
}

impl HostDrives {
    /// Returns the position of the first drive with the highest score, unless all are excluded.
    fn best(&self, scores: &[f64]) -> Option<usize> {
        let higher = |best: usize, next: usize| if scores[next] > scores[best] { next } else { best };
        self.drives.iter().copied().reduce(higher).filter(|best| scores[*best] > EXCLUDED)
    }
}

/// Everything that placement derives from the drives' locations, weights and states. It does not
/// depend on liveness or on the mappings of PGs, so it outlasts most changes of the map.
pub struct Topology {
    /// All drives, ascending. `entries` and `paths` are in the same order.
    ids: Vec<DriveId>,
    /// The drives' entries when this was compiled. Only the fields that place them stay current.
    entries: Vec<Drive>,
    paths: Vec<DomainPath>,
    domain_count: usize,
    hosts: Vec<HostDrives>,
    algorithm: PlacementAlgorithm,
    replicas: usize,
    ranking: Ranking,
    domains: FailureDomains,
    copysets: CopysetCache,
    min_replicas: usize,
    /// The highest number of shards of any drive, and at least 1.
    pub(crate) shards_max: u16,
}

impl Topology {
    /// Returns the topology of `map`. This looks at every drive, so a caller keeps the result. Only
    /// a map that was built or edited by hand has to be compiled.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Arc<Self> {
        SharedTopology::current(map).cloned().unwrap_or_else(|| Arc::new(Self::compile(map)))
    }

    pub(super) fn compile(map: &ClusterMap) -> Self {
        let mut numbers = BTreeMap::new();
        let mut hosts: BTreeMap<DomainPath, Vec<usize>> = BTreeMap::new();
        let mut paths = Vec::new();
        for (id, drive) in &map.drives {
            let path = DomainLevel::NAMED.map(|level| {
                let next = numbers.len();
                *numbers.entry((level, domain_key(*id, drive, level))).or_insert(next)
            });
            hosts.entry(path).or_default().push(paths.len());
            paths.push(path);
        }
        Self {
            ids: map.drives.keys().copied().collect(),
            entries: map.drives.values().cloned().collect(),
            paths,
            domain_count: numbers.len(),
            hosts: hosts.into_iter().map(|(path, drives)| HostDrives { path, drives }).collect(),
            algorithm: map.policy.placement,
            replicas: map.replicas(),
            ranking: Ranking::new(map),
            domains: FailureDomains::of(map),
            copysets: CopysetCache::new(map.drives.values().filter(|drive| drive.is_target()).count()),
            min_replicas: min_replicas(map),
            shards_max: map.drives.values().map(|drive| drive.shards).max().unwrap_or(1).max(1),
        }
    }

    /// Whether compiling `map` would give the same topology.
    pub(super) fn describes(&self, map: &ClusterMap) -> bool {
        self.algorithm == map.policy.placement
            && self.replicas == map.replicas()
            && self.ids.iter().eq(map.drives.keys())
            && self.entries.iter().zip(map.drives.values()).all(|(own, other)| own.is_placed_like(other))
    }

    /// Returns [`FailureDomains::of`] the map.
    #[must_use]
    pub fn domains(&self) -> &FailureDomains {
        &self.domains
    }

    /// Returns the [`min_replicas`] of the map.
    #[must_use]
    pub fn min_replicas(&self) -> usize {
        self.min_replicas
    }

    pub(crate) fn path(&self, drive: DriveId) -> Option<DomainPath> {
        self.ids.binary_search(&drive).ok().map(|at| self.paths[at])
    }

    /// Returns the number of levels, from region to host, at which two drives are in the same
    /// domain. The higher it is, the closer they are.
    #[must_use]
    pub fn shared_levels(&self, one: DriveId, other: DriveId) -> usize {
        let Some((one, other)) = self.path(one).zip(self.path(other)) else { return 0 };
        one.iter().zip(&other).filter(|(one, other)| one == other).count()
    }

    /// Returns the first `count` drives of a copyset, or all [targets](Drive::is_target) if there
    /// are fewer. They may be down. `count` is at most [`FRAGMENTS_MAX`]. The result is cached.
    #[must_use]
    pub fn copyset(&self, copyset: u16, count: usize) -> DriveSet {
        self.copysets.get(copyset, count, || self.choose_targets(&copyset.to_le_bytes(), count))
    }

    /// Returns the drives that should hold the `count` fragments of `body` when all are healthy.
    #[must_use]
    pub fn preferred_holders(&self, body: DataId, count: usize) -> DriveSet {
        match copyset_of(body) {
            Some(copyset) => self.copyset(copyset, count),
            None => self.choose_targets(&body.0.to_le_bytes(), count).into_iter().collect(),
        }
    }

    /// Extends `keep` to `count` holders for `body`, among the [targets](Drive::is_target) that are
    /// usable. If the body's copyset contains `keep` and its other drives are usable, no further
    /// drive is looked at. Otherwise this is [`Self::choose`].
    #[must_use]
    pub fn choose_holders(
        &self,
        map: &ClusterMap,
        body: DataId,
        count: usize,
        keep: &[DriveId],
        is_usable: &dyn Fn(DriveId, &Drive) -> bool,
    ) -> Vec<DriveId> {
        let is_eligible = |id: DriveId, drive: &Drive| drive.is_target() && is_usable(id, drive);
        let Some(copyset) = copyset_of(body) else {
            return self.choose(map, &body.0.to_le_bytes(), count, keep, &is_eligible);
        };
        let mut added = self.copyset(copyset, count);
        added.retain(|id| !keep.contains(id));
        if keep.len() + added.len() == count && added.iter().all(|id| is_usable(*id, &map.drives[id])) {
            return [keep, &added[..]].concat();
        }
        self.choose(map, &copyset.to_le_bytes(), count, keep, &is_eligible)
    }

    /// Extends `keep` to `count` distinct drives, or to fewer if too few are eligible.
    ///
    /// The eligible drives are ranked for `seed`. Each pick is the best-ranked drive among those
    /// whose region has the fewest picks so far, then whose zone has, then rack, then host. The
    /// drives of `keep` count as picks whether or not they are eligible.
    ///
    /// # Panics
    /// If this is not the topology of `map`.
    #[must_use]
    pub fn choose(
        &self,
        map: &ClusterMap,
        seed: &[u8],
        count: usize,
        keep: &[DriveId],
        is_eligible: &dyn Fn(DriveId, &Drive) -> bool,
    ) -> Vec<DriveId> {
        assert_eq!(map.drives.len(), self.ids.len(), "the topology belongs to another map");
        self.pick(seed, count, keep, map.drives.iter().map(|(id, drive)| is_eligible(*id, drive)))
    }

    fn choose_targets(&self, seed: &[u8], count: usize) -> Vec<DriveId> {
        self.pick(seed, count, &[], self.entries.iter().map(Drive::is_target))
    }

    /// Implements [`Self::choose`]. Only the best remaining drive of each host competes for a pick.
    fn pick(
        &self,
        seed: &[u8],
        count: usize,
        keep: &[DriveId],
        eligibility: impl Iterator<Item = bool>,
    ) -> Vec<DriveId> {
        let mut chosen = keep.to_vec();
        if chosen.len() >= count {
            return chosen;
        }
        let mut scores = self.ranking.scores(seed);
        for (score, is_eligible) in scores.iter_mut().zip(eligibility) {
            if !is_eligible {
                *score = EXCLUDED;
            }
        }
        let mut picks = DomainPicks(vec![0; self.domain_count]);
        for kept in keep.iter().filter_map(|id| self.ids.binary_search(id).ok()) {
            scores[kept] = EXCLUDED;
            picks.add(&self.paths[kept]);
        }
        let mut candidates: Vec<Option<usize>> = self.hosts.iter().map(|host| host.best(&scores)).collect();
        while chosen.len() < count
            && let Some(best) = self.best_candidate(&candidates, &scores, &picks)
        {
            chosen.push(self.ids[best.drive]);
            scores[best.drive] = EXCLUDED;
            picks.add(&self.paths[best.drive]);
            candidates[best.host] = self.hosts[best.host].best(&scores);
        }
        chosen
    }

    fn best_candidate(
        &self,
        candidates: &[Option<usize>],
        scores: &[f64],
        picks: &DomainPicks,
    ) -> Option<Candidate> {
        let mut best: Option<Candidate> = None;
        for (host, drive) in candidates.iter().enumerate() {
            let Some(drive) = *drive else { continue };
            let next =
                Candidate { picks: picks.along(&self.hosts[host].path), rank: -scores[drive], drive, host };
            if best.is_none_or(|best| next < best) {
                best = Some(next);
            }
        }
        best
    }
}

/// The best remaining drive of one host. The least candidate is picked.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Candidate {
    picks: u64,
    rank: f64,
    drive: usize,
    host: usize,
}

/// The number of picks in each failure domain.
struct DomainPicks(Vec<u16>);

impl DomainPicks {
    fn add(&mut self, path: &DomainPath) {
        path.iter().for_each(|domain| self.0[*domain] += 1);
    }

    /// Returns the picks in the domains of `path` as one number, the highest level first.
    fn along(&self, path: &DomainPath) -> u64 {
        path.iter().fold(0, |packed, domain| (packed << u16::BITS) | u64::from(self.0[*domain]))
    }
}
