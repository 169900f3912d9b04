//! The `/cluster/upgrade` routes: the progress of a rolling upgrade, its hold and its finalization.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use hyper::StatusCode;
use stria_api::operations::{DriveVersion, UpgradePhase, UpgradeStatus};
use stria_datadir::{
    DataDirError,
    upgrade::{read_hold, write_hold},
};
use stria_peer::clock::mono_now;
use stria_placement::{DriveId, DriveName, MapChange, VersionChange, version_max};
use stria_supervisor::upgrade::newest_versions;

use super::{AdminResponse, ClusterHandle, drive_ids, execute_checked, text_response};

/// The protocol version whose automatic finalization is suspended. Clones share it.
#[derive(Clone)]
pub struct UpgradeHold {
    directory: Arc<Path>,
    /// The version, or 0 if none was ever on hold.
    version: Arc<AtomicU16>,
}

impl UpgradeHold {
    /// Reads the hold from a data directory that this process holds.
    ///
    /// # Errors
    /// If its file cannot be read.
    pub fn load(directory: &Path) -> Result<Self, DataDirError> {
        Ok(Self { directory: directory.into(), version: Arc::new(read_hold(directory)?.into()) })
    }

    /// Returns the data directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the version that is or last was on hold.
    #[must_use]
    pub fn version(&self) -> Option<u16> {
        Some(self.version.load(Ordering::Relaxed)).filter(|version| *version > 0)
    }

    /// Durably puts `version` on hold. Blocks on the drive.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set(&self, version: u16) -> Result<(), DataDirError> {
        if self.version() != Some(version) {
            write_hold(&self.directory, version)?;
            self.version.store(version, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Returns the progress of the upgrade to the newest version that any host supports.
pub(super) fn status(cluster: &ClusterHandle) -> UpgradeStatus {
    let (map, peers, now) = (cluster.state().cluster.clone(), cluster.connections.table().peers, mono_now());
    let versions = newest_versions(&map, &peers, cluster.drive, version_max(), now);
    let newest = versions.values().flatten().copied().fold(version_max().max(map.version.required), u16::max);
    // A host of the older release does not adopt the hold of its peers.
    let of_peers = peers.values().filter_map(|peer| peer.heartbeat.upgrade_hold).max();
    let held = if newest > version_max() { of_peers } else { cluster.upgrade_hold.version() };
    let outdated = versions.iter().filter(|(_, version)| **version < Some(newest));
    let outdated = Vec::from_iter(outdated.map(|(id, _)| *id));
    let (phase, waiting_for) = match () {
        () if map.version.active >= newest => (UpgradePhase::Complete, Vec::new()),
        () if map.version.required > map.version.active => {
            (UpgradePhase::Finalizing, map.unprepared_drives())
        }
        () if outdated.is_empty() => (UpgradePhase::Ready, outdated),
        () => (UpgradePhase::Upgrading, outdated),
    };
    UpgradeStatus {
        active_version: map.version.active,
        newest_version: newest,
        phase,
        is_held: held > Some(map.version.required),
        waiting_for: drive_ids(&waiting_for),
        drives: versions
            .into_iter()
            .map(|(id, newest_version)| DriveVersion {
                drive_id: id.0,
                name: DriveName::of(&map, id),
                newest_version,
            })
            .collect(),
    }
}

/// Handles `POST /cluster/upgrade/hold` and `POST /cluster/upgrade/finalize`.
pub(super) async fn command(cluster: &ClusterHandle, is_hold: bool, signature: String) -> AdminResponse {
    use UpgradePhase::{Complete, Finalizing, Ready, Upgrading};
    let UpgradeStatus { phase, waiting_for, newest_version, .. } = status(cluster);
    let conflict = |why: String| Err(text_response(StatusCode::CONFLICT, why));
    let checked = match (is_hold, phase) {
        (true, Upgrading) if newest_version > version_max() => {
            conflict("this host runs the older release\nhint: run this on an upgraded host".to_owned())
        }
        (true, Upgrading | Ready) => return hold(cluster, signature).await,
        (true, _) => conflict(format!(
            "version {newest_version} can no longer be held\nhint: to hold the next upgrade, run this on the first host that has the new release"
        )),
        (false, Ready) => Ok(MapChange::Version(VersionChange::Prepare(newest_version))),
        (false, Upgrading) => {
            let map = cluster.state().cluster.clone();
            let names = waiting_for.into_iter().map(DriveId).map(|id| DriveName::of(&map, id).describe(id));
            conflict(format!(
                "these drives run an older release or are unreachable: {}\nhint: upgrade and start their hosts, or remove them from the cluster",
                Vec::from_iter(names).join(", ")
            ))
        }
        (false, Finalizing) => Err(text_response(StatusCode::OK, "the upgrade is being finalized")),
        (false, Complete) => Err(text_response(StatusCode::OK, "the upgrade is complete")),
    };
    execute_checked(cluster, signature, checked).await
}

async fn hold(cluster: &ClusterHandle, signature: String) -> AdminResponse {
    if let Err(error) = cluster.consume_signature(signature).await {
        return text_response(StatusCode::CONFLICT, error);
    }
    match cluster.upgrade_hold.set(version_max()) {
        Ok(()) => text_response(
            StatusCode::ACCEPTED,
            "the upgrade is on hold until `stria cluster upgrade finalize`",
        ),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}
