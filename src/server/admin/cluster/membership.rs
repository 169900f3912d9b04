//! `GET /cluster/membership`: all drives, including removed ones, and the quorums that need each.
//!
//! A host allocates drive ids and refuses removals on the basis of this page. It is
//! therefore built from a map that the leader has confirmed, and fails without a Raft quorum.

use std::{collections::BTreeSet, time::Duration};

use hyper::StatusCode;
use stria_api::drives::{Member, Membership};
use stria_api::routes;
use stria_meta::Consensus;
use stria_peer::clock;
use stria_placement::{ClusterMap, DriveId, PgMapping, min_replicas};

use super::{AdminResponse, ClusterHandle, json_response, text_response};

/// The longest wait for the leader's confirmation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn membership_page(cluster: &ClusterHandle) -> AdminResponse {
    match confirmed(cluster, |_| false).await {
        Some(membership) => json_response::<routes::GetMembership>(StatusCode::OK, &membership),
        None => text_response(StatusCode::SERVICE_UNAVAILABLE, "the cluster has no Raft quorum"),
    }
}

/// Returns the current membership, in which the drives for which `has_stopped` holds are down.
/// Returns `None` without a Raft quorum.
pub async fn confirmed(cluster: &ClusterHandle, has_stopped: impl Fn(DriveId) -> bool) -> Option<Membership> {
    let state = tokio::time::timeout(CONFIRMATION_TIMEOUT, cluster.raft.confirmed_state()).await.ok()??;
    let (mut map, table) = (ClusterMap::clone(&state.cluster), cluster.connections.table());
    let reachable = table.reachable(clock::mono_now());
    for (id, drive) in &mut map.drives {
        drive.is_up &= (*id == cluster.drive || reachable.contains(id)) && !has_stopped(*id);
    }
    let mut membership = membership(map, &cluster.raft_status().voters);
    let stats =
        stria_supervisor::drive_stats(&table.peers, cluster.drive, cluster.stats.total(), clock::mono_now());
    for member in &mut membership.drives {
        member.used_bytes = stats.get(&DriveId(member.drive_id)).map(|stats| stats.used_bytes);
    }
    Some(membership)
}

fn membership(mut map: ClusterMap, voters: &BTreeSet<DriveId>) -> Membership {
    let (voters, mut drives) = (Vec::from_iter(voters.iter().copied()), Vec::new());
    for (id, drive) in map.drives.clone() {
        map.drives.entry(id).and_modify(|drive| drive.is_up = false);
        let mappings = || map.pgs.iter().filter(|mapping| mapping.includes(id));
        drives.push(Member {
            drive_id: id.0,
            name: drive.name.clone(),
            address: drive.address.clone(),
            state: drive.state.into(),
            is_up: drive.is_up,
            pgs: mappings().filter(|mapping| mapping.last_acting.contains(&id)).count(),
            used_bytes: None,
            // Giving up a drive that is down ends the wait of the PGs that are blocked on it.
            dependent_pgs: mappings()
                .map(|mapping| PgMapping {
                    is_blocked: mapping.is_blocked && drive.is_up,
                    ..PgMapping::clone(mapping)
                })
                .filter(|mapping| !map.redundancy().can_continue(mapping))
                .count(),
            is_needed_for_raft: voters.contains(&id) && 2 * map.count_up_drives(&voters) <= voters.len(),
        });
        map.drives.insert(id, drive);
    }
    Membership { min_replicas: min_replicas(&map), drives }
}

#[cfg(test)]
mod tests {
    use stria_placement::{Drive, MapChange, SyncReport, initial_mappings};

    use super::*;

    #[test]
    fn a_drive_is_needed_by_the_pgs_whose_last_replica_in_sync_it_has() {
        let drive = |id| (DriveId(id), Drive { is_up: true, ..Drive::default() });
        let map = ClusterMap { drives: (1..=3).map(drive).collect(), ..ClusterMap::default() };
        let mut map = map.apply(&MapChange::SetMappings(initial_mappings(&map, 8))).expect("accepted");
        let needs = |map: &ClusterMap| {
            let drives = membership(map.clone(), &map.drives.keys().copied().collect()).drives;
            Vec::from_iter(drives.iter().map(|member| (member.dependent_pgs, member.is_needed_for_raft)))
        };
        assert_eq!(needs(&map), [(0, false); 3]);
        map.drives.entry(DriveId(2)).and_modify(|drive| drive.is_up = false);
        assert_eq!(needs(&map), [(0, true), (0, false), (0, true)], "the PGs can re-form");
        let lag = SyncReport { lagging: [DriveId(3)].into(), ..SyncReport::default() };
        map.drives.entry(DriveId(2)).and_modify(|drive| drive.is_up = true);
        map = map.apply(&MapChange::ReportSync(lag)).expect("accepted");
        map.drives.entry(DriveId(2)).and_modify(|drive| drive.is_up = false);
        assert_eq!(needs(&map), [(8, true), (0, false), (0, true)]);
    }
}
