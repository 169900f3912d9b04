//! How many further failures a cluster survives now, and whether given drives may be stopped.
//!
//! Both are worst cases over all PGs. *Data* survives while every PG keeps one replica, every
//! erasure-coded body keeps enough fragments, and some drive keeps the metadata. *Service* also
//! needs a Raft quorum, through which a PG re-forms, and enough drives for its minimum of copies.
//! Only drives that are in sync count, so the numbers cover every acknowledged write.
//!
//! A planned stop is held to more: it must leave every PG its majority.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_placement::{
    ClusterMap, DriveId, ErasureStats, FailureDomains, PgMapping, is_up_and_in_sync, quorum,
};

use crate::{DriveStats, redundancy::unavailable_pgs};

/// Numbers of failure domains that may fail at the same time, whichever they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tolerance {
    /// Failures after which the cluster still serves all requests.
    pub service: usize,
    /// Failures after which every PG still has a replica, and every coded body can be decoded.
    pub data: usize,
}

/// The reason why some drives must not be stopped now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopError {
    /// Raft would lose its majority.
    #[error("only {remaining} of the {voters} Raft voters would remain")]
    NoRaftQuorum {
        /// Number of voters that would be up.
        remaining: usize,
        /// Number of voters.
        voters: usize,
    },
    /// This many PGs would lose their quorum.
    #[error("{0} placement groups would have no quorum of complete replicas")]
    NoPgQuorum(usize),
    /// This many PGs would refuse new data.
    #[error("{0} placement groups would have fewer copies than the setting min-copies demands")]
    BelowMinCopies(usize),
    /// This many replicas are far behind, and heartbeats do not say which.
    #[error("{0} replicas are still catching up")]
    Lagging(u64),
    /// Some erasure-coded bodies might have too few fragments left.
    #[error("some erasure-coded objects might become unreadable")]
    TooFewFragments,
}

/// The quorums of a cluster, and the drives that count towards them now.
pub struct Quorums<'a> {
    map: &'a ClusterMap,
    voters: &'a BTreeSet<DriveId>,
    /// The drives that are up, in sync, and have no corrupt or incomplete replica. Heartbeats do
    /// not say which replicas those are, so none of such a drive's replicas counts.
    usable: BTreeSet<DriveId>,
    lagging_replicas: u64,
    /// The margins of the coded bodies, including the next one.
    erasure: ErasureStats,
}

impl<'a> Quorums<'a> {
    /// Combines the map and the Raft voters with the statistics of the reachable drives.
    #[must_use]
    pub fn new(
        map: &'a ClusterMap,
        voters: &'a BTreeSet<DriveId>,
        stats: &BTreeMap<DriveId, DriveStats>,
    ) -> Self {
        let is_intact = |id: &DriveId| {
            stats.get(id).is_some_and(|stats| stats.corrupt_replicas == 0 && stats.incomplete_replicas() == 0)
        };
        let usable = map.drives.keys().copied().filter(|id| is_up_and_in_sync(map, *id) && is_intact(id));
        let lagging_replicas = stats.values().map(|stats| stats.lagging_replicas).sum();
        let mut erasure = ErasureStats::sum(stats.values().map(|stats| &stats.erasure));
        // A body that lacks a fragment reaches the statistics only with the next heartbeat.
        if erasure.margin().is_none() || map.storage_drives().any(|(id, _)| !map.sync.is_in_sync(id)) {
            erasure.merge(&ErasureStats::of_new_body(map));
        }
        Self { map, voters, usable: usable.collect(), lagging_replicas, erasure }
    }

    /// Returns how many of `domains` may fail. Both numbers are 0 while a PG is unavailable.
    #[must_use]
    pub fn tolerance(&self, domains: &FailureDomains) -> Tolerance {
        if !unavailable_pgs(self.map).is_empty() {
            return Tolerance::default();
        }
        let spare = |drives: &[DriveId], needed| {
            spare_domains(domains, drives.iter().copied().filter(|id| self.usable.contains(id)), needed)
        };
        let pgs = || self.map.pgs.iter();
        let of_rows = pgs().map(|mapping| spare(&mapping.last_acting, 1)).min().unwrap_or(0);
        let of_fragments = self.erasure.tolerated_failures(self.map, domains).unwrap_or(usize::MAX);
        let data = of_rows.min(of_fragments).min(self.tolerance_of_metadata(domains));

        let of_raft = spare_domains(domains, self.live_voters(), quorum::write(self.voters.len()));
        let storage = Vec::from_iter(self.map.storage_drives().map(|(id, _)| id));
        let mut service = data.min(of_raft).min(spare(&storage, self.min_copies()));
        // A PG that keeps its majority gets no substitutes, so its own replicas must suffice.
        if let Some(copies) = self.map.policy.min_copies.map(|_| self.min_copies()) {
            let needs_more = |mapping: &&Arc<PgMapping>| copies > quorum::write(mapping.acting.len());
            service = pgs().filter(needs_more).map(|it| spare(&it.acting, copies)).fold(service, usize::min);
        }
        if self.map.is_pair() {
            for host in self.map.hosts() {
                let of_host = |mapping: &PgMapping| {
                    spare(
                        &Vec::from_iter(mapping.last_acting.iter().copied().filter(|id| id.host() == host)),
                        1,
                    )
                };
                service = pgs().map(|mapping| of_host(mapping)).fold(service, usize::min);
            }
        }
        Tolerance { service, data }
    }

    /// Returns the copies that writes need. A PG of two replicas continues alone by default.
    fn min_copies(&self) -> usize {
        let may_re_form =
            self.map.pgs.iter().any(|mapping| mapping.acting.len() > 2 || mapping.is_re_formed());
        if may_re_form || self.map.policy.min_copies.is_some() {
            self.map.redundancy().min_copies()
        } else {
            1
        }
    }

    /// A change of the metadata waits for the voters that are in sync, and for some drive of each
    /// host.
    fn tolerance_of_metadata(&self, domains: &FailureDomains) -> usize {
        let is_in_sync = |id: &DriveId| is_up_and_in_sync(self.map, *id);
        let mut holders = Vec::from_iter(self.voters.iter().copied().filter(is_in_sync));
        for id in self.map.drives.keys().copied().filter(is_in_sync) {
            if holders.iter().all(|holder| holder.host() != id.host()) {
                holders.push(id);
            }
        }
        spare_domains(domains, holders.into_iter(), 1)
    }

    /// Checks that the cluster keeps serving without the drives in `stopped`.
    ///
    /// # Errors
    /// See [`StopError`].
    pub fn check_stop(&self, stopped: &BTreeSet<DriveId>) -> Result<(), StopError> {
        let (remaining, voters) =
            (self.live_voters().filter(|id| !stopped.contains(id)).count(), self.voters.len());
        if remaining < quorum::write(voters) {
            return Err(StopError::NoRaftQuorum { remaining, voters });
        }
        let remains = |id: &&DriveId| self.usable.contains(id) && !stopped.contains(id);
        let is_lost = |mapping: &PgMapping| {
            let mut quorums = pg_quorums(mapping).into_iter();
            stopped.iter().any(|id| mapping.includes(*id))
                && (mapping.is_blocked
                    || quorums.any(|(drives, needed)| drives.iter().filter(remains).count() < needed))
        };
        let below_minimum = self.map.redundancy().pgs_below_min_copies_without(|id| stopped.contains(&id));
        match (self.map.pgs.iter().filter(|mapping| is_lost(mapping)).count(), self.lagging_replicas) {
            (0, _) if below_minimum > 0 => Err(StopError::BelowMinCopies(below_minimum)),
            (0, 0) if self.erasure.survives_without(self.map, stopped) => Ok(()),
            (0, 0) => Err(StopError::TooFewFragments),
            (0, lagging) => Err(StopError::Lagging(lagging)),
            (lost, _) => Err(StopError::NoPgQuorum(lost)),
        }
    }

    fn live_voters(&self) -> impl Iterator<Item = DriveId> {
        self.voters.iter().copied().filter(|id| self.map.count_up_drives(&[*id]) == 1)
    }
}

/// Returns the sets of drives that a PG needs in order to serve without re-forming, each with its
/// quorum.
pub(crate) fn pg_quorums(mapping: &PgMapping) -> [(&[DriveId], usize); 2] {
    // Of two replicas, the survivor continues alone.
    let to_write = if mapping.acting.len() == 2 { 1 } else { quorum::write(mapping.acting.len()) };
    [(&mapping.acting, to_write), (&mapping.last_acting, quorum::peering(mapping.last_acting.len()))]
}

/// Returns how many domains may fail, whichever they are, such that `needed` of `drives` remain.
pub fn spare_domains(
    domains: &FailureDomains,
    drives: impl Iterator<Item = DriveId>,
    needed: usize,
) -> usize {
    let mut sizes = BTreeMap::<usize, usize>::new();
    drives.for_each(|id| *sizes.entry(domains.domain(id)).or_default() += 1);
    let mut sizes: Vec<usize> = sizes.into_values().collect();
    sizes.sort_unstable();
    // The smallest domains are the last to fail.
    (1..sizes.len()).filter(|survivors| sizes[..*survivors].iter().sum::<usize>() >= needed).count()
}

#[cfg(test)]
mod tests {
    use stria_placement::{DomainLevel, Drive, DriveState, Location, MapChange, initial_mappings};

    use super::*;
    use crate::{redundancy::RedundancySummary, settled_voters};

    /// Each letter is the host of one drive. A capital is a witness.
    fn cluster(hosts: &str) -> ClusterMap {
        let mut map = ClusterMap::default();
        for (id, host) in (1..).map(DriveId).zip(hosts.chars()) {
            let state = if host.is_uppercase() { DriveState::Witness } else { DriveState::Active };
            let location = Location { host: host.into(), ..Location::default() };
            let drive = Drive { location, state, is_up: true, ..Drive::default() };
            map = map.apply(&MapChange::RegisterDrive(id, drive)).expect("new");
        }
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 256))).expect("accepted")
    }

    fn healthy(map: &ClusterMap) -> BTreeMap<DriveId, DriveStats> {
        map.drives.keys().map(|id| (*id, DriveStats::default())).collect()
    }

    /// Returns the service and data tolerance for drives, and then for hosts.
    fn tolerated(map: &ClusterMap, stats: &BTreeMap<DriveId, DriveStats>) -> [(usize, usize); 2] {
        let voters = settled_voters(map);
        let quorums = Quorums::new(map, &voters, stats);
        let of = |level| quorums.tolerance(&FailureDomains::at(map, level));
        [DomainLevel::Drive, DomainLevel::Host].map(of).map(|it| (it.service, it.data))
    }

    #[test]
    fn tolerance_depends_on_replicas_voters_and_hosts() {
        for (hosts, expected) in [
            ("abc", [(1, 2), (1, 2)]),
            ("abW", [(1, 1), (1, 1)]),
            ("aaaa", [(1, 2), (0, 0)]),
            ("aaaaaa", [(2, 2), (0, 0)]),
            ("aaaaaaaaaaaa", [(4, 4), (0, 0)]),
            ("abcdef", [(2, 2), (2, 2)]),
            ("aabb", [(1, 2), (0, 1)]),
            ("aabbcc", [(2, 3), (1, 1)]),
            ("aabbccddee", [(3, 3), (1, 1)]),
        ] {
            let map = cluster(hosts);
            assert_eq!(tolerated(&map, &healthy(&map)), expected, "{hosts}");
        }
    }

    #[test]
    fn damage_lowers_the_tolerance_and_unavailable_pgs_leave_none() {
        let mut map = cluster("abc");
        for damage in [
            DriveStats { corrupt_replicas: 1, ..DriveStats::default() },
            DriveStats { pgs_backfilling: 1, ..DriveStats::default() },
        ] {
            let mut stats = healthy(&map);
            stats.insert(DriveId(2), damage);
            assert_eq!(tolerated(&map, &stats), [(0, 1); 2]);
        }
        map.drives.get_mut(&DriveId(1)).expect("exists").is_up = false;
        assert_eq!(tolerated(&map, &healthy(&map)), [(0, 0); 2], "its PGs have not failed over");
    }

    #[test]
    fn no_drive_may_stop_if_new_data_needs_every_replica() {
        let check = |copies| {
            let change = MapChange::SetPolicy(stria_placement::PolicyChange::MinCopies(Some(copies)));
            let map = cluster("abc").apply(&change).expect("accepted");
            Quorums::new(&map, &settled_voters(&map), &healthy(&map)).check_stop(&[DriveId(3)].into())
        };
        assert_eq!((check(2), check(3)), (Ok(()), Err(StopError::BelowMinCopies(256))));
    }

    #[test]
    fn a_minimum_of_copies_above_the_majority_limits_the_service() {
        let change = MapChange::SetPolicy(stria_placement::PolicyChange::MinCopies(Some(3)));
        let map = cluster("aaaaaa").apply(&change).expect("accepted");
        assert_eq!(tolerated(&map, &healthy(&map))[0], (0, 2));
    }

    #[test]
    fn a_slow_drive_lowers_each_tolerance_by_at_most_one() {
        for (hosts, expected) in
            [("aaaa", [(1, 1), (0, 0)]), ("aaaaaaaaaaaa", [(3, 3), (0, 0)]), ("aabbcc", [(2, 2), (1, 1)])]
        {
            let slow = MapChange::SetSlow { drive: DriveId(2), incarnation: 0, is_slow: true };
            let map = cluster(hosts).apply(&slow).expect("known");
            assert_eq!(tolerated(&map, &healthy(&map)), expected, "{hosts}");
        }
    }

    #[test]
    fn a_lagging_replica_of_a_slow_drive_is_missing_only_once() {
        let missing = |map: &ClusterMap, lagging_replicas| {
            let mut stats = healthy(map);
            stats.insert(DriveId(1), DriveStats { lagging_replicas, ..DriveStats::default() });
            RedundancySummary::of(map, &stats).missing_replicas
        };
        let map = cluster("abc");
        assert_eq!(missing(&map, 11), 11);
        let slow = MapChange::SetSlow { drive: DriveId(2), incarnation: 0, is_slow: true };
        let map = map.apply(&slow).expect("known");
        assert_eq!([0, 11, 300].map(|lagging| missing(&map, lagging)), [256, 256, 300]);
    }

    /// The map may have promoted the learners since the drive sent its heartbeat.
    #[test]
    fn the_backfill_of_a_learner_is_no_missing_replica() {
        let map = cluster("abc");
        let mut stats = healthy(&map);
        let before = tolerated(&map, &stats);
        stats.insert(
            DriveId(2),
            DriveStats { pgs_backfilling: 4, learners_backfilling: 4, ..DriveStats::default() },
        );
        assert_eq!(RedundancySummary::of(&map, &stats).missing_replicas, 0);
        assert_eq!(tolerated(&map, &stats), before);
        stats.entry(DriveId(2)).or_default().pgs_backfilling = 5;
        assert_eq!(RedundancySummary::of(&map, &stats).missing_replicas, 1);
    }

    #[test]
    fn the_least_redundant_coded_body_limits_the_tolerance() {
        let map = cluster("aaaaaaaaaaaa");
        let (voters, mut stats) = (settled_voters(&map), healthy(&map));
        stats.entry(DriveId(5)).or_default().erasure.add_body(1, 100);
        assert_eq!(tolerated(&map, &stats), [(1, 1), (0, 0)]);
        let check = |ids: &[u16]| {
            Quorums::new(&map, &voters, &stats).check_stop(&ids.iter().copied().map(DriveId).collect())
        };
        assert_eq!((check(&[1]), check(&[1, 2])), (Ok(()), Err(StopError::TooFewFragments)));
    }

    #[test]
    fn drives_may_stop_only_if_all_quorums_remain() {
        let map = cluster("aabbcc");
        let (voters, mut stats) = (settled_voters(&map), healthy(&map));
        let check = |stats: &BTreeMap<_, _>, ids: &[u16]| {
            Quorums::new(&map, &voters, stats).check_stop(&ids.iter().copied().map(DriveId).collect())
        };
        assert_eq!(check(&stats, &[1, 2]), Ok(()));
        assert_eq!(check(&stats, &[1, 2, 3]), Err(StopError::NoRaftQuorum { remaining: 2, voters: 5 }));
        stats.insert(DriveId(3), DriveStats { lagging_replicas: 7, ..DriveStats::default() });
        assert_eq!(check(&stats, &[1]), Err(StopError::Lagging(7)));
        stats.remove(&DriveId(3));
        assert_eq!(check(&stats, &[1]), Ok(()));
        assert!(matches!(check(&stats, &[1, 2]), Err(StopError::NoPgQuorum(_))));
    }
}
