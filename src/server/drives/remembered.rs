//! Keeps the list of the host's drives current on each of them; see `stria_datadir::drives::list`.
//!
//! A new drive is listed before it is formatted. It may become a Raft voter as soon as it starts,
//! and a host that had forgotten it after a crash would have no quorum.

use std::{rc::Rc, time::Duration};

use stria_datadir::drives::{
    inventory::NodeDrive,
    list::{self, ListedDrive},
};
use stria_placement::{ClusterMap, NodeId, NodeState};
use tokio::time::{Instant, timeout_at};

use super::{DriveError, DriveManager, commands::refused, managed::DriveNode};
use crate::{serve::blocking, task};

/// The time for which an addition waits for the other drives to store the list.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

impl DriveManager {
    fn is_in_options(&self, directory: &std::path::Path) -> bool {
        self.config.drives.iter().any(|spec| spec.directory == directory)
    }

    /// Enters `drive` into the list in memory, in place of any other with its id or path.
    fn update_entry(&self, drive: &NodeDrive) {
        let id = drive.record.node;
        let mut listed = self.listed.borrow_mut();
        let is_same =
            |other: &mut ListedDrive| other.id == id || other.spec.directory == drive.spec.directory;
        let was_added = listed.extract_if(.., is_same).filter(|other| other.is_added).count() > 0;
        let is_added = was_added || !self.is_in_options(&drive.spec.directory);
        let at = listed.partition_point(|other| other.id < id);
        listed.insert(at, ListedDrive { id, spec: drive.spec.clone(), is_added });
    }

    /// Records the present paths of the drives, if the host has a list.
    pub(super) fn update_entries(&self) {
        if !self.listed.borrow().is_empty() {
            self.nodes().iter().for_each(|node| self.update_entry(&node.drive));
        }
    }

    /// Durably lists a drive that is about to be formatted.
    pub(super) async fn remember(self: &Rc<Self>, drive: &NodeDrive) -> Result<(), DriveError> {
        let is_in_options = self.is_in_options(&drive.spec.directory);
        if is_in_options && self.listed.borrow().is_empty() {
            return Ok(());
        }
        self.nodes().iter().for_each(|node| self.update_entry(&node.drive));
        self.update_entry(drive);
        let running = self.nodes().into_iter().filter(|node| node.is_running());
        let writes = Vec::from_iter(running.map(|node| task::spawn_local(self.clone().store_list(node))));
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let mut outcome = refused("no other drive responds\nhint: see `stria drive list`");
        for write in writes {
            if let Ok(Ok(written)) = timeout_at(deadline, write).await {
                outcome = outcome.or(written);
            }
        }
        outcome
    }

    /// Forgets the drives that have left the cluster or have never joined it, and updates the
    /// outdated copies of the list in the background.
    pub(super) fn reconcile_list(self: &Rc<Self>, map: &ClusterMap) {
        let nodes = self.nodes();
        let is_gone = |drive: &mut ListedDrive| match map.nodes.get(&NodeId(drive.id)) {
            // The next start finds the other drives by this entry.
            _ if self.is_in_options(&drive.spec.directory) => false,
            Some(member) => member.state == NodeState::Removed,
            None => self.formatting.borrow().is_empty() && nodes.iter().all(|node| node.id() != drive.id),
        };
        let gone = Vec::from_iter(self.listed.borrow_mut().extract_if(.., is_gone));
        let listed = self.listed.borrow();
        for path in gone.iter().map(|drive| &drive.spec.directory) {
            if listed.iter().all(|drive| drive.spec.directory != *path) {
                self.idle.borrow_mut().retain(|idle| idle.spec.directory != *path);
            }
        }
        for node in nodes.iter().filter(|node| node.is_running()) {
            // A write that hangs keeps the lock, so it occupies only one thread.
            if node.stored_list.try_lock().is_ok_and(|stored| *stored != *listed) {
                task::spawn_local(self.clone().store_list(node.clone()));
            }
        }
    }

    async fn store_list(self: Rc<Self>, node: Rc<DriveNode>) -> Result<(), DriveError> {
        let mut stored = node.stored_list.lock().await;
        let listed = self.listed.borrow().clone();
        let drive = node.drive.clone();
        let to_write = listed.clone();
        blocking(move || list::write(&drive, to_write)).await?;
        *stored = listed;
        Ok(())
    }
}
