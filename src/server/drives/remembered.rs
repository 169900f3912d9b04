//! Keeps the list of the host's drives current on each of them; see `stria_datadir::drives::list`.
//!
//! A new drive is listed before it is formatted. It may become a Raft voter as soon as it starts,
//! and a host that had forgotten it after a crash would have no quorum.

use std::{rc::Rc, time::Duration};

use stria_datadir::drives::{
    inventory::MemberDrive,
    list::{self, ListedDrive},
};
use stria_placement::{ClusterMap, DriveId, DriveState};
use tokio::time::{Instant, timeout_at};

use super::{DriveError, DriveManager, commands::refused, managed::ManagedDrive};
use crate::{serve::blocking, task};

/// The time for which an addition waits for the other drives to store the list.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

impl DriveManager {
    fn is_in_options(&self, directory: &std::path::Path) -> bool {
        self.config.drives.iter().any(|spec| spec.directory == directory)
    }

    /// Enters `drive` into the list in memory, in place of any other with its id or path.
    fn update_entry(&self, drive: &MemberDrive) {
        let id = drive.record.id;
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
            self.drives().iter().for_each(|managed| self.update_entry(&managed.member));
        }
    }

    /// Durably lists a drive that is about to be formatted.
    pub(super) async fn remember(self: &Rc<Self>, drive: &MemberDrive) -> Result<(), DriveError> {
        let is_in_options = self.is_in_options(&drive.spec.directory);
        if is_in_options && self.listed.borrow().is_empty() {
            return Ok(());
        }
        self.drives().iter().for_each(|managed| self.update_entry(&managed.member));
        self.update_entry(drive);
        let running = self.drives().into_iter().filter(|other| other.is_running());
        let writes = Vec::from_iter(running.map(|other| task::spawn_local(self.clone().store_list(other))));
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
        let drives = self.drives();
        let is_gone = |drive: &mut ListedDrive| match map.drives.get(&DriveId(drive.id)) {
            // The next start finds the other drives by this entry.
            _ if self.is_in_options(&drive.spec.directory) => false,
            Some(member) => member.state == DriveState::Removed,
            None => {
                self.formatting.borrow().is_empty() && drives.iter().all(|managed| managed.id() != drive.id)
            }
        };
        let gone = Vec::from_iter(self.listed.borrow_mut().extract_if(.., is_gone));
        let listed = self.listed.borrow();
        for path in gone.iter().map(|drive| &drive.spec.directory) {
            if listed.iter().all(|drive| drive.spec.directory != *path) {
                self.idle.borrow_mut().retain(|idle| idle.spec.directory != *path);
            }
        }
        for drive in drives.iter().filter(|drive| drive.is_running()) {
            // A write that hangs keeps the lock, so it occupies only one thread.
            if drive.stored_list.try_lock().is_ok_and(|stored| *stored != *listed) {
                task::spawn_local(self.clone().store_list(drive.clone()));
            }
        }
    }

    async fn store_list(self: Rc<Self>, drive: Rc<ManagedDrive>) -> Result<(), DriveError> {
        let mut stored = drive.stored_list.lock().await;
        let listed = self.listed.borrow().clone();
        let member = drive.member.clone();
        let to_write = listed.clone();
        blocking(move || list::write(&member, to_write)).await?;
        *stored = listed;
        Ok(())
    }
}
