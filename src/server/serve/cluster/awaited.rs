//! Tells the status what the starting drives of a host are waiting for.

use std::collections::BTreeMap;

use stria_peer::clock::mono_now;
use stria_placement::{DriveId, DriveName};
use stria_supervisor::bootstrap::StartingDrive;
use tokio::sync::watch;

use crate::admin::cluster::ClusterHandle;

/// Maximum number of drives that are named.
const NAMED_MAX: usize = 8;
const RECOVERING: &str = "it waits for the other drives to replace its metadata; if most drives are old copies, start every host with --from-copies; if no other drive can, see docs/how-to/recover-from-failures.md#corrupt-metadata";

/// The drives of a host that wait for their cluster. Clones refer to the same table.
#[derive(Clone, Default)]
pub struct JoiningDrives(watch::Sender<BTreeMap<DriveId, (StartingDrive, ClusterHandle)>>);

impl JoiningDrives {
    /// Lists the drive `starting` while `wait` runs.
    pub(super) fn during<T>(
        &self,
        starting: &StartingDrive,
        cluster: &ClusterHandle,
        wait: impl FnOnce() -> T,
    ) -> T {
        self.0.send_modify(|drives| drop(drives.insert(starting.id, (starting.clone(), cluster.clone()))));
        let outcome = wait();
        self.0.send_modify(|drives| drop(drives.remove(&starting.id)));
        outcome
    }

    /// Describes the drives that `drive` waits for; `None` unless it is joining and misses some.
    pub fn describe_wait(&self, drive: DriveId) -> Option<String> {
        let drives = self.0.borrow();
        let (starting, cluster) = drives.get(&drive)?;
        if cluster.raft_status().is_recovering {
            return Some(RECOVERING.to_owned());
        }
        let map = cluster.state().cluster.clone();
        let awaited = cluster.connections.with_table(|table| {
            if !map.has_mappings() {
                return Some(starting.describe_wait(table, &starting.missing_initial_drives(table)));
            }
            let unreachable = table.unreachable(&map, drive, mono_now());
            let describe = |id: &DriveId| {
                let address = map.drives.get(id).map_or("", |drive| &drive.address);
                format!("{} at {address}", DriveName::of(&map, *id).describe(*id))
            };
            let mut names = Vec::from_iter(unreachable.iter().take(NAMED_MAX).map(describe));
            if unreachable.len() > NAMED_MAX {
                names.push(format!("and {} more", unreachable.len() - NAMED_MAX));
            }
            (!names.is_empty()).then(|| names.join(", "))
        })?;
        Some(format!("it waits for {awaited}"))
    }
}
