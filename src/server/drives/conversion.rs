//! Replaces a drive that has its objects on a device and everything else in a directory.
//!
//! The new drive is a raw one on that device, so the old directory need not be emptied. The options
//! need no change either: a start takes `DIR=DEVICE` for `DEVICE` once that has a label.

use std::time::Duration;

use stria_datadir::drives::{DriveSpec, record::DriveContents, record::inspect};
use stria_placement::{DriveId, DriveState};
use tokio::time::timeout;

use super::DriveManager;
use crate::serve::blocking;

/// A directory that takes longer to inspect is not used again.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);

impl DriveManager {
    /// Returns the raw drive that `stria drive replace` formats for `spec`, and the id of the drive
    /// that it replaces. Returns `None` unless `spec` names the directory or the device of such a
    /// drive, or if it asks for a device beside an empty directory.
    pub(super) async fn conversion(&self, spec: &DriveSpec) -> Option<(DriveSpec, Option<u16>)> {
        let path = Some(&spec.directory);
        let mut drives = self.expected_drives().into_iter().filter(|old| old.device.is_some());
        // Once a raw drive is on the device, the path means that one.
        let is_raw_drive = self.drives().iter().any(|drive| drive.member.spec == *spec);
        let old =
            drives.find(|old| old.path.as_ref() == path || old.device.as_ref() == path && !is_raw_drive)?;
        if spec.device.is_some() {
            let spec = spec.clone();
            let is_empty = blocking(move || matches!(inspect(spec).contents, DriveContents::Empty));
            if timeout(INSPECTION_TIMEOUT, is_empty).await == Ok(true) {
                return None;
            }
        }
        // The options may still pair the device with the directory of a drive that is long gone.
        let map = self.cluster().map(|cluster| cluster.state().cluster.clone()).unwrap_or_default();
        let is_removed = |id| map.drives.get(&DriveId(id)).is_some_and(|it| it.state == DriveState::Removed);
        let replaced = old.drive_id.filter(|id| !is_removed(*id));
        Some((DriveSpec { directory: spec.device.clone().or(old.device)?, device: None }, replaced))
    }
}
