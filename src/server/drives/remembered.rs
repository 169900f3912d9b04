//! Keeps the list of the host's drives current on each of them; see `stria_datadir::drives::list`.
//!
//! A new drive is listed before it is formatted. It may become a Raft voter as soon as it starts,
//! and a host that had forgotten it after a crash would have no quorum.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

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
    /// Enters the host's drives and `new` into the list in memory.
    fn enter_drives(&self, new: Option<&MemberDrive>) {
        let drives = self.drives();
        let members = drives.iter().map(|managed| &managed.member).chain(new);
        let updated = list::updated(&self.listed.borrow(), members, &self.config.drives);
        self.listed.replace(updated.into());
    }

    /// Records the present paths of the drives, if the host has a list.
    pub(super) fn update_entries(&self) {
        if !self.listed.borrow().is_empty() {
            self.enter_drives(None);
        }
    }

    /// Durably lists a drive that is about to be formatted.
    pub(super) async fn remember(self: &Rc<Self>, drive: &MemberDrive) -> Result<(), DriveError> {
        let is_in_options = self.config.drives.iter().any(|spec| spec.directory == drive.spec.directory);
        if is_in_options && self.listed.borrow().is_empty() {
            return Ok(());
        }
        self.enter_drives(Some(drive));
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
    /// outdated copies of the list in the background. An idle round visits each drive once.
    pub(super) fn reconcile_list(self: &Rc<Self>, map: &ClusterMap) {
        if self.listed.borrow().is_empty() {
            return;
        }
        self.forget_departed_drives(map);
        let listed = self.listed.borrow().clone();
        for drive in self.drives().iter().filter(|drive| drive.is_running()) {
            // A write that hangs keeps the lock, so it occupies only one thread.
            if drive.stored_list.try_lock().is_ok_and(|stored| !Rc::ptr_eq(&*stored, &listed)) {
                task::spawn_local(self.clone().store_list(drive.clone()));
            }
        }
    }

    fn forget_departed_drives(&self, map: &ClusterMap) {
        let named: BTreeSet<_> = self.config.drives.iter().map(|spec| &spec.directory).collect();
        let managed: BTreeSet<_> = self.drives().iter().map(|drive| drive.id()).collect();
        let is_gone = |drive: &ListedDrive| match map.drives.get(&DriveId(drive.id)) {
            // The next start finds the other drives by this entry.
            _ if named.contains(&drive.spec.directory) => false,
            Some(member) => member.state == DriveState::Removed,
            None => self.formatting.borrow().is_empty() && !managed.contains(&drive.id),
        };
        let listed = self.listed.borrow().clone();
        let (gone, kept): (Vec<&ListedDrive>, Vec<_>) = listed.iter().partition(|drive| is_gone(drive));
        if gone.is_empty() {
            return;
        }
        for path in gone.iter().map(|drive| &drive.spec.directory) {
            if kept.iter().all(|drive| drive.spec.directory != *path) {
                self.idle.borrow_mut().retain(|idle| idle.spec.directory != *path);
            }
        }
        self.listed.replace(kept.into_iter().cloned().collect());
    }

    async fn store_list(self: Rc<Self>, drive: Rc<ManagedDrive>) -> Result<(), DriveError> {
        let mut stored = drive.stored_list.lock().await;
        let listed = self.listed.borrow().clone();
        let member = drive.member.clone();
        let to_write = listed.to_vec();
        blocking(move || list::write(&member, to_write)).await?;
        *stored = listed;
        Ok(())
    }
}
