//! Gives up one host of a pair, on the operator's command, so that the other accepts writes again.
//!
//! Each host of a pair has every acknowledged write and change of the metadata. The newest Raft log
//! of this host therefore says which of its replicas are in sync, and the PGs re-form from those.
//! The command is refused unless nothing is lost.

use std::rc::Rc;

use stria_api::recovery::RecoveryReport;
use stria_datadir::random_uuid;
use stria_meta::{raft::RaftReset, recovery::RecoverError};
use stria_peer::clock::mono_now;
use stria_placement::{ClusterMap, DriveId, DriveName, DriveState, HostId};
use stria_supervisor::disaster::pgs_without_quorum;

use super::{
    DriveError, DriveManager,
    commands::refused,
    managed::ManagedDrive,
    reset::{wait_until_up, with_log},
};
use crate::serve::ServeError;

const OFFLINE_HINT: &str = "hint: bring back the other host; if it is permanently lost, stop this server and run `stria cluster recover` with its options";

/// Returns the drives that are not removed: those of `host`, and the others.
fn members(map: &ClusterMap, host: HostId) -> (Vec<DriveId>, Vec<DriveId>) {
    let members = map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
    members.map(|(id, _)| *id).partition(|id| id.belongs_to(host))
}

/// Checks that `lost` are the drives of the other host of a pair, and that no PG needs them.
fn check_loses_nothing(map: &ClusterMap, lost: &[DriveId]) -> Result<(), DriveError> {
    let alone = map.after_reset(lost).ok().filter(|_| map.pair().is_host_of_pair(lost));
    match alone.map(|alone| pgs_without_quorum(&alone).count()) {
        Some(0) => Ok(()),
        _ => refused(format!("this host may lack acknowledged writes\n{OFFLINE_HINT}")),
    }
}

impl DriveManager {
    /// Plans to continue without the other host, whose drives must be `named` if any are, and does
    /// so if `commits` is set.
    pub(super) async fn leave_pair(
        &self,
        mut named: Vec<DriveId>,
        commits: bool,
    ) -> Result<RecoveryReport, DriveError> {
        let _changing = self.changing.lock().await;
        let Some(cluster) = self.cluster() else { return refused(RecoverError::NoQuorum.to_string()) };
        let map = cluster.state().cluster.clone();
        let (own, lost) = members(&map, self.host.id);
        let describe = |id: &DriveId| DriveName::of(&map, *id).describe(*id);
        named.sort_unstable();
        named.dedup();
        if !named.is_empty() && named != lost {
            let ids = Vec::from_iter(lost.iter().map(DriveId::to_string)).join(",");
            return refused(format!("a pair can give up only its whole other host\nhint: use --lost {ids}"));
        }
        let reachable = cluster.connections.with_table(|table| table.reachable(mono_now()));
        if let Some(id) = lost.iter().find(|id| reachable.contains(id)) {
            return refused(RecoverError::Alive(describe(id)).to_string());
        }
        // A drive that does not run may have the newest log.
        if let Some(id) = own.iter().find(|id| self.host.running_drive(**id).is_none()) {
            return refused(format!("{} does not run\n{OFFLINE_HINT}", describe(id)));
        }
        check_loses_nothing(&map, &lost)?;
        if commits {
            let mut survivors = self.drives();
            survivors.retain(|drive| own.contains(&DriveId(drive.id())));
            let (outcome, restarted) = self.while_stopped(&survivors, reset_voters(&survivors, &lost)).await;
            outcome?;
            tracing::warn!(drive_ids = ?lost, "gave up the other host of the pair");
            if !wait_until_up(&restarted).await {
                return refused(
                    "the other host was given up, but the drives are still starting\nhint: see `stria drive list`",
                );
            }
        }
        Ok(RecoveryReport { is_committed: commits, ..RecoveryReport::new(&map, &lost, Vec::new()) })
    }
}

/// Makes the stopped drive with the newest log the only voter, and removes the `lost` drives.
async fn reset_voters(survivors: &[Rc<ManagedDrive>], lost: &[DriveId]) -> Result<(), DriveError> {
    let require = |log: Option<RaftReset>| match log {
        Some(log) => Ok(log),
        None => refused(format!("a drive of this host lacks the metadata\n{OFFLINE_HINT}")),
    };
    let mut logs = Vec::new();
    for drive in survivors {
        let directory = drive.member.spec.directory.clone();
        let position = with_log(directory.clone(), move |log| Ok(require(log)?.position())).await?;
        logs.push((position, DriveId(drive.id()), directory));
    }
    let (_, newest, directory) = logs.into_iter().max().expect("a drive runs");
    let lost = lost.to_vec();
    let commit = move |log| {
        let log = require(log)?;
        check_loses_nothing(&log.state().cluster, &lost)?;
        Ok(log.commit(newest, &lost, random_uuid() as u64).map_err(ServeError::from)?)
    };
    with_log(directory, commit).await
}
