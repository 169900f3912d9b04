//! Detection of partial partitions, in which two hosts cannot reach each other although the leader
//! reaches both.
//!
//! This happens, for example, when the link between two sites fails and the leader is at a third
//! site. Both hosts look healthy to the leader, yet every operation that needs both hangs: all
//! writes if they hold the only two replicas, and otherwise the requests that one must forward to
//! the other.
//!
//! Each heartbeat lists the peers that its sender reaches, which gives the leader the full
//! connectivity matrix. The leader resolves the partition by *excluding* one host: it marks those
//! of its drives down that have a broken connection, so that their PGs fail over. Siblings share
//! their connections, so that usually means all of them. They stay down until they reach the others
//! again.
//!
//! The leader excludes at most one host, and only while the storage drives of all other hosts are
//! up, every PG keeps its quorums, and every coded body stays readable.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_placement::{ClusterMap, DRIVE_ID_STRIDE, DriveId, ErasureStats, HostId, ProcessId};

use crate::{
    DriveStats, HEARTBEAT_TIMEOUT, MonoTime, Peers, reachable_peers, slow_drives::is_storage_drive,
    tolerance::pg_quorums,
};

/// Chooses the drives to mark down in a partial partition.
#[derive(Default)]
pub(crate) struct PartialPartitionDetector {
    /// The drives that would be marked down, and since when each has been the choice.
    candidates: BTreeMap<DriveId, MonoTime>,
}

impl PartialPartitionDetector {
    /// Returns the drives that must be marked down or kept down. They are on one host. A partition
    /// has to last for [`HEARTBEAT_TIMEOUT`] first, because a drive that has just started reaches
    /// no peer yet.
    pub fn detect(
        &mut self,
        map: &ClusterMap,
        connectivity: &Connectivity,
        stats: &BTreeMap<DriveId, DriveStats>,
        leader: DriveId,
        now: MonoTime,
    ) -> Vec<DriveId> {
        let broken = broken_connections(map, connectivity);
        // Only the hosts that are cut off from the most others are candidates. If none of them may
        // be excluded, no host is: excluding a better-connected one would not end the partition.
        let most = broken.values().map(|of_host| of_host.remote_hosts.len()).max();
        let candidates = broken.iter().filter(|(host, of_host)| {
            Some(of_host.remote_hosts.len()) == most && may_exclude(map, stats, **host, &of_host.drives)
        });
        // Prefer a host with incomplete replicas, then the highest id. The leader's host comes
        // last, because its counterpart does not reach the leader and so cannot serve anyway.
        let is_backfilling = |id: &DriveId| stats.get(id).is_some_and(|stats| stats.pgs_backfilling > 0);
        let chosen = candidates.map(|(_, of_host)| &of_host.drives).max_by_key(|drives| {
            (!drives.contains(&leader), drives.iter().any(is_backfilling), drives.last().copied())
        });
        let before = std::mem::take(&mut self.candidates);
        let mut confirmed = Vec::new();
        for id in chosen.into_iter().flatten() {
            let since = before.get(id).copied().unwrap_or(now);
            self.candidates.insert(*id, since);
            if !map.drives[id].is_up || now.duration_since(since) >= HEARTBEAT_TIMEOUT {
                confirmed.push(*id);
            }
        }
        confirmed
    }
}

/// Whether the cluster serves all data without `drives`, which run on `host`. Marking them down
/// does not change the result, so the leader does not alternate between hosts.
fn may_exclude(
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
pub(crate) fn connectivity(peers: &Peers, leader: DriveId, now: MonoTime) -> Connectivity {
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

/// Returns the broken connections of each host that has any. A failure in either direction counts,
/// because each host sends its requests over connections that it opened.
fn broken_connections(
    map: &ClusterMap,
    connectivity: &Connectivity,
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
    broken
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
        let mut detect = |at| detector.detect(map, &connectivity, &BTreeMap::new(), DriveId(9), at);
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
            let broken = broken_connections(&three, &ids.map(|id| (id, set_of(id))).into());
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
