//! Removes a drive that has never joined, and recognizes the directories of removed drives.

use std::path::Path;

use stria_api::drives::{DriveCondition, LocalDriveStatus};
use stria_placement::{ClusterMap, Drive, DriveId, DriveKeys, DriveName, DriveState, MapChange};

use super::{
    DriveError, DriveManager,
    commands::{NO_QUORUM, refused},
    managed::ManagedDrive,
};

const ERASED: &str = "it was removed from the cluster; take it out of the server's options, or reuse it with `stria drive add`";

impl DriveManager {
    /// Removes a drive that is not in the cluster map, by registering it as removed.
    ///
    /// The drive's own registration may be in flight. The two name different stores, so the map
    /// accepts only the first. The entry also keeps the id from being reused, and makes the leader
    /// drop the drive if it has become a Raft learner.
    pub(super) async fn remove_unjoined(&self, drive: &ManagedDrive) -> Result<String, DriveError> {
        let (Some(cluster), Some(config)) = (self.cluster(), &self.host.config.cluster) else {
            return refused(NO_QUORUM);
        };
        let id = DriveId(drive.id());
        let name =
            DriveName { host: config.host_name(), path: drive.member.spec.directory.display().to_string() };
        let described = name.describe(id);
        let entry = Drive {
            name,
            state: DriveState::Removed,
            shards: 1,
            store: format!("{:032x}", stria_datadir::random_uuid()),
            keys: DriveKeys { secrets: stria_peer::secret::ids(&cluster.secret), ..DriveKeys::default() },
            ..Drive::default()
        };
        if let Err(error) = self.change_map(MapChange::RegisterDrive(id, entry)).await {
            tracing::info!(drive_id = %id, drive = %drive.member.spec, %error, "did not remove a drive");
            return refused(format!(
                "the cluster has not confirmed the removal of {described}, which may have joined just now\nhint: repeat the command"
            ));
        }
        drive.retire();
        Ok(format!(
            "removed {described}, which had never joined the cluster; erase it, because it holds the cluster secret"
        ))
    }

    /// Marks the empty or unusable directories whose last drive was removed: they need no repair.
    /// A directory in which `map` expects a drive must have that drive's id already.
    pub(super) fn mark_erased(&self, map: &ClusterMap, drives: &mut [LocalDriveStatus]) {
        let is_idle = |state| matches!(state, DriveCondition::Empty | DriveCondition::Failed);
        for drive in drives.iter_mut().filter(|it| is_idle(it.state) && it.drive_id.is_none()) {
            let Some(path) = drive.path.as_deref() else { continue };
            let is_formatting = self.formatting.borrow().iter().any(|new| new.spec.directory == path);
            let was_removed = map.drives.iter().any(|(id, entry)| {
                self.owns(*id) && entry.state == DriveState::Removed && Path::new(&entry.name.path) == path
            });
            if was_removed && !is_formatting {
                drive.state = DriveCondition::Removed;
                drive.problem = Some(ERASED.to_owned());
            }
        }
    }
}
