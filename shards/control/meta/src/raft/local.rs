//! The state that the Raft instances of one process share in memory; see `election` and `lease`.

use std::{collections::BTreeMap, future::poll_fn, task::Poll};

use stria_placement::{DriveId, RaftPosition};
use tokio::{sync::watch, time::Instant};

use super::{RaftStatus, lease::SharedReadIndex};

/// The running Raft instances of one host. The host creates one value, and every drive's
/// [`RaftTransport`](super::RaftTransport) returns a clone of it. Drives enter and leave it by
/// themselves.
#[derive(Clone, Default)]
pub struct LocalDrives {
    /// Subscribers are woken when a drive starts, stops or changes its role.
    pub(super) running: watch::Sender<BTreeMap<DriveId, LocalDrive>>,
    pub(super) read_index: SharedReadIndex,
}

/// A running drive, as the other drives of its host see it.
pub(super) struct LocalDrive {
    pub incarnation: u64,
    pub role: LocalRole,
    /// Set while the drive awaits votes. No other drive campaigns before this time.
    pub campaign_deadline: Option<Instant>,
    pub status: watch::Receiver<RaftStatus>,
    pub applied: watch::Receiver<RaftPosition>,
    /// See [`Consensus::published`](crate::Consensus::published).
    pub published: watch::Receiver<u64>,
}

/// The part that a running drive plays in the elections on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalRole {
    /// The drive is starting or recovering its metadata, and grants no votes.
    Abstaining,
    /// The drive does not campaign.
    Follower,
    /// The drive follows a leader on another host, and will time out if that fails.
    RemoteFollower,
    /// The drive campaigns, or has won and not yet published that.
    Candidate {
        term: u64,
        last_log_index: Option<u64>,
    },
    Leader,
    /// The drive was the leader, and has not yet answered the probe that was sent at this time.
    SuspectedLeader(Instant),
}

impl LocalDrives {
    pub(super) fn insert(&self, id: DriveId, drive: LocalDrive) {
        self.running.send_modify(|drives| drop(drives.insert(id, drive)));
    }

    /// Removes a drive, unless a later incarnation has replaced it.
    pub(super) fn remove(&self, id: DriveId, incarnation: u64) {
        self.running.send_if_modified(|drives| {
            drives.get(&id).is_some_and(|drive| drive.incarnation == incarnation)
                && drives.remove(&id).is_some()
        });
    }

    /// Changes the role of a drive, if it is running. Returns the new role.
    pub(super) fn change_role(
        &self,
        id: DriveId,
        incarnation: u64,
        change: impl FnOnce(LocalRole) -> LocalRole,
    ) -> Option<LocalRole> {
        let mut role = None;
        self.running.send_if_modified(|drives| {
            let drive = drives.get_mut(&id).filter(|drive| drive.incarnation == incarnation);
            let Some(drive) = drive else { return false };
            let before = drive.role;
            drive.role = *role.insert(change(before));
            drive.role != before
        });
        role
    }

    /// Reserves the host's elections for a drive until `deadline`. Returns `false` if another drive
    /// has reserved them beyond `now`.
    pub(super) fn begin_campaign(&self, id: DriveId, now: Instant, deadline: Instant) -> bool {
        self.running.send_if_modified(|drives| {
            let is_free = drives.values().all(|drive| drive.campaign_deadline <= Some(now));
            if let Some(drive) = drives.get_mut(&id).filter(|_| is_free) {
                drive.campaign_deadline = Some(deadline);
            }
            is_free
        })
    }

    /// Ends the reservation of [`Self::begin_campaign`], if the drive has one.
    pub(super) fn end_campaign(&self, id: DriveId) {
        self.running.send_if_modified(|drives| {
            drives.get_mut(&id).and_then(|drive| drive.campaign_deadline.take()).is_some()
        });
    }

    /// Waits until some drive has given all cores the state with `epoch`. Returns `false` if no
    /// drive serves.
    pub(super) async fn await_published(&self, epoch: u64) -> bool {
        let mut running = self.running.subscribe();
        loop {
            let mut drives =
                Vec::from_iter(running.borrow_and_update().values().map(|it| it.published.clone()));
            let epochs = drives.iter_mut().map(|published| *published.borrow_and_update());
            match epochs.filter(|published| *published != u64::MAX).max() {
                None => return false,
                Some(newest) if newest >= epoch => return true,
                Some(_) => {}
            }
            // A drive whose channel closes also leaves `running`.
            let changes = drives.iter_mut().filter(|published| published.has_changed().is_ok());
            let mut changes = Vec::from_iter(changes.map(|published| Box::pin(published.changed())));
            let any_change = poll_fn(|context| {
                match changes.iter_mut().any(|change| change.as_mut().poll(context).is_ready()) {
                    true => Poll::Ready(()),
                    false => Poll::Pending,
                }
            });
            tokio::select! { () = any_change => {}, _ = running.changed() => {} }
        }
    }

    /// Records that a drive works, in case it is a suspected leader.
    pub(super) fn answer_probe(&self, id: DriveId, incarnation: u64) {
        self.change_role(id, incarnation, |before| match before {
            LocalRole::SuspectedLeader(_) => LocalRole::Leader,
            _ => before,
        });
    }

    /// Asks the leader, if it is on this host, to show that it still works.
    pub(super) fn probe_leader(&self) {
        self.running.send_if_modified(|drives| {
            let mut is_modified = false;
            for drive in drives.values_mut().filter(|drive| drive.role == LocalRole::Leader) {
                drive.role = LocalRole::SuspectedLeader(Instant::now());
                is_modified = true;
            }
            is_modified
        });
    }
}
