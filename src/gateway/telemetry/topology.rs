//! Describes the servers and drives of the cluster for `mc admin info`.

use std::collections::BTreeMap;

use stria_madmin::{DriveStats, PeerStats, ShownName};
use stria_placement::{ClusterMap, Drive, DriveId, DriveState, HostId};

use super::metrics::{CoreReport, shards, volume_spaces};

/// Returns the drives of this server, whose id in a cluster is `host`, and the other servers.
#[must_use]
pub fn topology(
    map: &ClusterMap,
    host: Option<HostId>,
    reports: &[CoreReport],
) -> (Vec<DriveStats>, Vec<PeerStats>) {
    // The drives of a server share its address.
    let mut servers = BTreeMap::<&str, Vec<(DriveId, &Drive)>>::new();
    for (id, drive) in map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed) {
        servers.entry(&drive.address).or_default().push((*id, drive));
    }
    let running = shards(reports).next().map(|shard| shard.drive.id);
    let own_address =
        running.or(host.map(HostId::first_drive)).and_then(|id| Some(map.drives.get(&id)?.address.as_str()));
    let own_drives = own_address.and_then(|address| servers.remove(address)).unwrap_or_default();
    let drives = match host {
        Some(_) => own_drives.iter().map(|(id, drive)| drive_stats(*id, drive, reports)).collect(),
        None => Vec::from_iter(standalone_drive(reports)),
    };
    (drives, servers.values().map(|members| peer(members)).collect())
}

/// Describes a drive. Its size is known only if it has shards in `reports`.
fn drive_stats(id: DriveId, drive: &Drive, reports: &[CoreReport]) -> DriveStats {
    let mut spaces = volume_spaces(reports);
    spaces.retain(|space| space.drive.id == id);
    DriveStats {
        name: ShownName { real: drive.name.path.clone(), numbered: format!("drive-{id}") },
        is_online: drive.is_up,
        total_bytes: spaces.iter().map(|space| space.bytes).sum(),
        free_bytes: spaces.iter().map(|space| space.free_bytes).sum(),
    }
}

fn peer(drives: &[(DriveId, &Drive)]) -> PeerStats {
    let (id, first) = drives[0];
    let storage = drives.iter().filter(|(_, drive)| drive.state != DriveState::Witness);
    // The port keeps apart the servers of one machine.
    let port = first.address.rsplit(':').next().unwrap_or_default();
    PeerStats {
        name: ShownName { real: format!("{}:{port}", first.name.host), numbered: format!("host-{id}") },
        is_up: drives.iter().any(|(_, drive)| drive.is_up),
        drives: storage.map(|(id, drive)| drive_stats(*id, drive, &[])).collect(),
    }
}

/// Describes the drive of a standalone host, which no cluster map lists.
fn standalone_drive(reports: &[CoreReport]) -> Option<DriveStats> {
    let name = &shards(reports).next()?.drive;
    let mut entry = Drive::default();
    entry.name.path = name.to_string();
    entry.is_up = shards(reports).all(|shard| !shard.store.absent && !shard.store.failed);
    Some(drive_stats(name.id, &entry, reports))
}

/// Returns the number of drives whose loss large objects survive.
#[must_use]
pub fn parity(map: &ClusterMap) -> usize {
    let drives = map.storage_drives().count();
    if drives == 0 {
        return 0;
    }
    let settings = stria_api::operations::ClusterSettings::from(map);
    let of_profile = settings.erasure_profile.and_then(|profile| profile.split_once('+')?.1.parse().ok());
    of_profile.unwrap_or(settings.replicas.min(drives) - 1)
}
