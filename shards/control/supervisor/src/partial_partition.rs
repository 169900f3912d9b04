//! Detection of partial partitions, in which two hosts cannot reach each other although the leader
//! reaches both.
//!
//! This happens, for example, when the link between two sites fails and the leader is at a third
//! site. Both hosts look healthy to the leader, yet every operation that needs both hangs: all
//! writes if they hold the only two replicas, and otherwise the requests that one must forward to
//! the other.
//!
//! Each heartbeat lists the peers that its sender reaches, which gives the leader the full
//! connectivity matrix. It adds the [links that pass only heartbeats](crate::data_links). The
//! leader resolves the partition by [excluding](HostExclusion) one host until its links work again.
//!
//! The leader also marks those of its drives down that have a broken connection, so that their PGs
//! fail over and no request waits for them. Siblings share their connections, so that usually means
//! all of them. It does so only while the storage drives of all other hosts are up, every PG keeps
//! its quorums, and every coded body stays readable.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_placement::{
    ClusterMap, DRIVE_ID_STRIDE, DriveId, ErasureStats, HostExclusion, HostId, MapChange, ProcessId,
};

use crate::{
    DriveStats, HEARTBEAT_TIMEOUT, MonoTime, Observations, Peers,
    data_links::{DataLinkTracker, Link},
    reachable_peers,
    slow_drives::is_storage_drive,
    tolerance::pg_quorums,
};

/// Chooses the host to exclude in a partial partition, and the drives to mark down.
#[derive(Default)]
pub(crate) struct PartialPartitionDetector {
    data_links: DataLinkTracker,
    /// The drives that would be marked down, and since when each has been the choice.
    candidates: BTreeMap<DriveId, MonoTime>,
    /// The exclusion that the map should have, and since when that has been the choice.
    exclusion: Option<HostExclusion>,
    exclusion_since: Option<MonoTime>,
}

impl PartialPartitionDetector {
    /// Returns the drives that must be marked down or kept down. They are on one host. A partition
    /// has to last for [`HEARTBEAT_TIMEOUT`] first, because a drive that has just started reaches
    /// no peer yet.
    pub fn observe(
        &mut self,
        observed: &Observations<'_>,
        stats: &BTreeMap<DriveId, DriveStats>,
        leader: DriveId,
        now: MonoTime,
    ) -> Vec<DriveId> {
        // A pair needs both hosts for every write, and each serves reads by itself.
        if observed.map.is_pair() {
            *self = Self { exclusion_since: self.exclusion_since.or(Some(now)), ..Self::default() };
            return Vec::new();
        }
        let mut connectivity = connectivity(observed.peers, leader, now);
        let data_links = self.data_links.observe(observed, &connectivity, leader, now);
        // The end of a broken link stays in the matrix while its connection is being replaced.
        for (id, peer) in observed.peers {
            let is_end = || data_links.iter().flatten().any(|end| end.0 == peer.heartbeat.process_id);
            if !peer.is_withdrawn && now.duration_since(peer.last_seen) < 2 * HEARTBEAT_TIMEOUT && is_end() {
                connectivity.entry(*id).or_insert_with(|| peer.heartbeat.reachable.clone());
            }
        }
        self.detect(observed.map, &connectivity, &data_links, stats, leader, now)
    }

    /// Returns the change that records the excluded host, or that there is none, once that choice
    /// has lasted for [`HEARTBEAT_TIMEOUT`].
    pub fn due_change(&self, map: &ClusterMap, now: MonoTime) -> Option<MapChange> {
        let is_due = now.duration_since(self.exclusion_since?) >= HEARTBEAT_TIMEOUT
            && !HostExclusion::is_recorded(map, self.exclusion.as_ref());
        is_due.then(|| MapChange::SetExclusion(self.exclusion.clone()))
    }

    fn detect(
        &mut self,
        map: &ClusterMap,
        connectivity: &Connectivity,
        data_links: &BTreeSet<Link>,
        stats: &BTreeMap<DriveId, DriveStats>,
        leader: DriveId,
        now: MonoTime,
    ) -> Vec<DriveId> {
        let broken = broken_connections(map, connectivity, data_links);
        // Excluding a better-connected host would not end the partition.
        let most = broken.values().map(|of_host| of_host.remote_hosts.len()).max();
        let worst = broken.iter().filter(|(_, of_host)| Some(of_host.remote_hosts.len()) == most);
        let ranked =
            worst.map(|(host, it)| (Rank::of(map, connectivity, stats, leader, *host, &it.drives), *host));
        let chosen = ranked.max().map(|(rank, host)| (rank, host, &broken[&host]));
        let exclusion = chosen.and_then(|(_, host, of_host)| of_host.exclusion(map, connectivity, host));
        if self.exclusion_since.is_none() || exclusion != self.exclusion {
            self.exclusion = exclusion;
            self.exclusion_since = Some(now);
        }
        let dispensable = chosen.filter(|(rank, ..)| rank.is_dispensable);
        let before = std::mem::take(&mut self.candidates);
        let mut confirmed = Vec::new();
        for id in dispensable.into_iter().flat_map(|(.., of_host)| &of_host.drives) {
            let since = before.get(id).copied().unwrap_or(now);
            self.candidates.insert(*id, since);
            if !map.drives[id].is_up || now.duration_since(since) >= HEARTBEAT_TIMEOUT {
                confirmed.push(*id);
            }
        }
        confirmed
    }
}

/// The reasons to exclude a host rather than another with as many broken links, strongest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// A host that does not reach the leader gets no lease, and so cannot serve anyway.
    misses_leader: bool,
    /// The choice must not change with the reasons below, or with the leader.
    is_excluded: bool,
    is_dispensable: bool,
    is_follower: bool,
    is_backfilling: bool,
    highest_drive: Option<DriveId>,
}

impl Rank {
    /// Ranks `host`, whose `drives` have broken connections.
    fn of(
        map: &ClusterMap,
        connectivity: &Connectivity,
        stats: &BTreeMap<DriveId, DriveStats>,
        leader: DriveId,
        host: ProcessId,
        drives: &BTreeSet<DriveId>,
    ) -> Self {
        let is_follower = !drives.contains(&leader);
        Self {
            misses_leader: is_follower && drives.iter().any(|id| !connectivity[id].contains(&leader)),
            is_excluded: HostExclusion::applies_to(map, host),
            is_dispensable: may_mark_down(map, stats, host, drives),
            is_follower,
            is_backfilling: drives.iter().any(|id| stats.get(id).is_some_and(|it| it.pgs_backfilling > 0)),
            highest_drive: drives.last().copied(),
        }
    }
}

/// Whether the cluster serves all data without `drives`, which run on `host`. Marking them down
/// does not change the result, so the leader does not alternate between hosts.
fn may_mark_down(
    map: &ClusterMap,
    stats: &BTreeMap<DriveId, DriveStats>,
    host: ProcessId,
    drives: &BTreeSet<DriveId>,
) -> bool {
    // A drive that has been down since before its host restarted still names the former process.
    let is_sibling = |id: &DriveId| drives.iter().any(|own| id.belongs_to(HostId(own.0 % DRIVE_ID_STRIDE)));
    let mut down = map.drives.iter().filter(|(_, drive)| is_storage_drive(drive) && !drive.is_up);
    let are_others_up = down.all(|(id, drive)| drive.process_id == host || is_sibling(id));
    let remains = |id: &&DriveId| !drives.contains(*id) && map.count_up_drives(&[**id]) == 1;
    let mut quorums = map.pgs.iter().flat_map(|mapping| pg_quorums(mapping));
    are_others_up
        && quorums.all(|(replicas, needed)| {
            !replicas.iter().any(|id| drives.contains(id))
                || replicas.iter().filter(remains).count() >= needed
        })
        && ErasureStats::sum(stats.values().map(|stats| &stats.erasure)).survives_without(map, drives)
}

/// For the leader and each drive that it reaches, the set of peers which that drive reaches.
pub(crate) type Connectivity = BTreeMap<DriveId, Arc<BTreeSet<DriveId>>>;

/// Builds the connectivity matrix from the heartbeats that `leader` has received.
fn connectivity(peers: &Peers, leader: DriveId, now: MonoTime) -> Connectivity {
    let own = reachable_peers(peers, now).map(|(id, _)| id).collect();
    reachable_peers(peers, now)
        .map(|(id, peer)| (id, peer.heartbeat.reachable.clone()))
        .chain([(leader, Arc::new(own))])
        .collect()
}

/// The broken connections between the storage drives of one host and those of others.
#[derive(Default)]
struct BrokenConnections {
    /// The host's own drives that have a broken connection.
    drives: BTreeSet<DriveId>,
    /// The hosts at their other ends.
    remote_hosts: BTreeSet<ProcessId>,
}

impl BrokenConnections {
    /// Returns the exclusion of `host`, unless some of its drives have no broken connection.
    fn exclusion(
        &self,
        map: &ClusterMap,
        connectivity: &Connectivity,
        host: ProcessId,
    ) -> Option<HostExclusion> {
        let by_host = responding_drives(map, connectivity);
        let mut broken_links = Vec::from_iter(self.remote_hosts.iter().map(|remote| by_host[remote][0]));
        broken_links.sort_unstable();
        (by_host[&host].len() == self.drives.len()).then_some(HostExclusion { process: host, broken_links })
    }
}

/// Returns the storage drives of each host that the leader reaches, in ascending order.
fn responding_drives(map: &ClusterMap, connectivity: &Connectivity) -> BTreeMap<ProcessId, Vec<DriveId>> {
    let mut by_host = BTreeMap::<ProcessId, Vec<DriveId>>::new();
    for (id, drive) in &map.drives {
        if is_storage_drive(drive) && connectivity.contains_key(id) {
            by_host.entry(drive.process_id).or_default().push(*id);
        }
    }
    by_host
}

/// Returns the broken connections of each host that has any. A failure in either direction counts,
/// because each host sends its requests over connections that it opened.
fn broken_connections(
    map: &ClusterMap,
    connectivity: &Connectivity,
    data_links: &BTreeSet<Link>,
) -> BTreeMap<ProcessId, BrokenConnections> {
    let is_storage = |id: &DriveId| map.drives.get(id).is_some_and(is_storage_drive);
    let drives: BTreeSet<DriveId> = connectivity.keys().copied().filter(is_storage).collect();
    let host_of = |id: DriveId| map.drives[&id].process_id;
    // Siblings share their set, so it is scanned once for each host instead of each drive.
    let mut unreachable_by_set = BTreeMap::new();
    let mut broken = BTreeMap::<ProcessId, BrokenConnections>::new();
    for id in &drives {
        let reachable = &connectivity[id];
        let unreachable = unreachable_by_set
            .entry(Arc::as_ptr(reachable))
            .or_insert_with(|| Vec::from_iter(drives.difference(reachable).copied()));
        for other in unreachable.iter().filter(|other| host_of(**other) != host_of(*id)) {
            for (near, far) in [(*id, *other), (*other, *id)] {
                let of_host = broken.entry(host_of(near)).or_default();
                of_host.drives.insert(near);
                of_host.remote_hosts.insert(host_of(far));
            }
        }
    }
    if !data_links.is_empty() {
        add_data_links(&mut broken, &responding_drives(map, connectivity), data_links);
    }
    broken
}

/// Adds the links whose ends both still respond. They affect all drives of those hosts.
fn add_data_links(
    broken: &mut BTreeMap<ProcessId, BrokenConnections>,
    by_host: &BTreeMap<ProcessId, Vec<DriveId>>,
    data_links: &BTreeSet<Link>,
) {
    for [one, other] in data_links.iter().filter(|link| link.iter().all(|host| by_host.contains_key(host))) {
        for (near, far) in [(one, other), (other, one)] {
            let of_host = broken.entry(*near).or_default();
            of_host.drives.extend(&by_host[near]);
            of_host.remote_hosts.insert(*far);
        }
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::{Drive, DriveState, MapChange, PgMapping};

    use super::*;

    /// Returns hosts with one drive each.
    fn map(states: &[DriveState]) -> ClusterMap {
        let drive = |(id, state): (u16, &DriveState)| {
            let process_id = ProcessId(id.into());
            (
                DriveId(id),
                Drive { state: *state, process_id, is_up: true, incarnation: 1, ..Drive::default() },
            )
        };
        ClusterMap { drives: (1..).zip(states).map(drive).collect(), ..ClusterMap::default() }
    }

    fn with_down(map: &ClusterMap, drive: u16) -> ClusterMap {
        map.apply(&MapChange::SetLiveness { drive: DriveId(drive), incarnation: 1, is_up: false })
            .expect("known")
    }

    /// Returns the drive that is marked down when drives 1, 2 and so on reach these peers.
    fn marked_down(map: &ClusterMap, reachable: &[&[u16]]) -> Option<u16> {
        let (now, mut detector) = (MonoTime::default(), PartialPartitionDetector::default());
        let sets = reachable.iter().map(|ids| Arc::new(ids.iter().copied().map(DriveId).collect()));
        let connectivity = (1..).map(DriveId).zip(sets).collect();
        let mut detect =
            |at| detector.detect(map, &connectivity, &BTreeSet::new(), &BTreeMap::new(), DriveId(9), at);
        assert!(detect(now).iter().all(|id| !map.drives[id].is_up), "a drive may have just started");
        let down = detect(now + HEARTBEAT_TIMEOUT);
        assert!(down.len() <= 1, "{down:?}");
        down.first().map(|id| id.0)
    }

    #[test]
    fn one_of_two_disconnected_drives_is_marked_down() {
        let two = map(&[DriveState::Active, DriveState::Active, DriveState::Witness]);
        assert_eq!(marked_down(&two, &[&[2, 3], &[1, 3]]), None);
        assert_eq!(marked_down(&two, &[&[3], &[3]]), Some(2));
        assert_eq!(marked_down(&with_down(&two, 2), &[&[3], &[3]]), Some(2), "it stays down");
        assert_eq!(marked_down(&with_down(&two, 1), &[&[3], &[3]]), Some(1), "drive 2 is serving");
        assert_eq!(marked_down(&two, &[&[2, 3], &[3]]), Some(2), "drive 2 does not reach drive 1");
        let mapping = PgMapping {
            epoch: 1,
            acting: vec![DriveId(2)],
            last_acting: vec![DriveId(2)],
            ..PgMapping::default()
        };
        let single = two.apply(&MapChange::SetMappings(vec![(0, mapping)])).expect("accepted");
        assert_eq!(marked_down(&single, &[&[3], &[3]]), Some(1), "drive 2 has the last replica");
    }

    #[test]
    fn a_connection_counts_once_for_both_ends_whichever_directions_are_broken() {
        let (three, ids) = (map(&[DriveState::Active; 3]), [1, 2, 3].map(DriveId));
        for matrix in 0..1_u16 << 9 {
            let reaches = |from: DriveId, to: DriveId| matrix & (1 << (3 * (from.0 - 1) + to.0 - 1)) != 0;
            let set_of = |from| Arc::new(ids.into_iter().filter(|to| reaches(from, *to)).collect());
            let broken = broken_connections(&three, &ids.map(|id| (id, set_of(id))).into(), &BTreeSet::new());
            for id in ids {
                let is_broken =
                    |other: &DriveId| *other != id && !(reaches(id, *other) && reaches(*other, id));
                let expected = ids.into_iter().filter(is_broken).count();
                let count = broken.get(&ProcessId(id.0.into())).map(|of_host| of_host.remote_hosts.len());
                assert_eq!(count, (expected > 0).then_some(expected), "{matrix:09b}");
            }
        }
    }

    #[test]
    fn the_drive_with_the_most_broken_connections_is_marked_down() {
        let four = map(&[DriveState::Active; 4]);
        assert_eq!(marked_down(&four, &[&[2, 3, 4], &[1, 3, 4], &[1, 2, 4], &[1, 2, 3]]), None);
        let one_isolated = [&[4][..], &[3, 4], &[2, 4], &[1, 2, 3]];
        assert_eq!(marked_down(&four, &one_isolated), Some(1));
        let one_way = [&[2, 4][..], &[1, 3, 4], &[1, 2, 4], &[1, 2, 3]];
        assert_eq!(marked_down(&four, &one_way), Some(3), "one broken direction is enough");
        assert_eq!(marked_down(&with_down(&four, 4), &one_isolated), None, "another drive is down");
        assert_eq!(
            marked_down(&with_down(&four, 3), &one_isolated),
            None,
            "a returning drive is not kept down"
        );
    }
}
