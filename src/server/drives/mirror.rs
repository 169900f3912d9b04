//! Gives up one drive of a mirror, on the operator's command, so that the other serves alone.
//!
//! Both drives of a mirror vote, so the survivor cannot commit the removal, and `reset`s the voters
//! instead.
//!
//! Every committed Raft entry is in the logs of both voters. The survivor's log therefore has all
//! metadata, and shows whether it has all objects. The command is refused unless nothing is lost.

use std::{path::Path, rc::Rc};

use stria_api::{
    cluster::DriveRole,
    drives::{DriveCondition, Membership},
};
use stria_base::counted;
use stria_datadir::{
    drives::{DriveSpec, inventory, record::inspect_all},
    random_uuid,
};
use stria_meta::raft::RaftReset;
use stria_placement::{ClusterMap, DriveId, DriveName, DriveState, is_mirror};
use stria_supervisor::disaster::pgs_without_quorum;

use super::{
    DriveError, DriveManager,
    commands::{NO_QUORUM, refused},
    managed::ManagedDrive,
    reset::{wait_until_up, with_log},
    shards,
};
use crate::{
    admin::drives::DriveChange,
    serve::{ServeError, blocking},
};

impl DriveManager {
    /// Whether the cluster is a mirror of this server, and one of its drives is down or hangs.
    pub(super) fn is_broken_mirror(&self, membership: &Membership) -> bool {
        let members = Vec::from_iter(membership.drives.iter().filter(|it| it.state != DriveRole::Removed));
        let has_failed = |id| {
            self.drives()
                .iter()
                .any(|drive| drive.id() == id && drive.condition().0 == DriveCondition::Failed)
        };
        members.len() == 2
            && members.iter().all(|member| DriveId(member.drive_id).belongs_to(self.host.id))
            && members.iter().any(|member| !member.is_up || has_failed(member.drive_id))
    }

    /// Removes or replaces the drive of a mirror that `spec` or `drive_id` names, without a quorum.
    pub(super) async fn change_mirror(
        self: &Rc<Self>,
        change: DriveChange,
        spec: Option<DriveSpec>,
        drive_id: Option<u16>,
    ) -> Result<String, DriveError> {
        if self.cluster().is_some_and(|cluster| !is_mirror(&cluster.state().cluster)) {
            return refused(NO_QUORUM);
        }
        let named = drive_id.or_else(|| self.drive_at(spec.as_ref()?));
        let survivor = self.survivor(named)?;
        let replacement = match (change, spec) {
            (DriveChange::Replace, Some(spec)) => Some(self.check_replacement(spec, &survivor).await?),
            (DriveChange::Remove, _) if named.is_some() => None,
            (DriveChange::Remove, Some(spec)) if self.is_known(&spec) => None,
            (DriveChange::Remove, _) => {
                return refused("this is not a drive of the server\nhint: see `stria drive list`");
            }
            _ => return refused(NO_QUORUM),
        };
        if let Some(cluster) = self.cluster() {
            // The reset checks this again in the log, but only after it has stopped the survivor.
            other_drive(&cluster.state().cluster, DriveId(survivor.id()), named.map(DriveId))?;
        }
        let (lost, is_up) = self.continue_alone(&survivor, named).await?;
        let path = &survivor.member.spec;
        let name = self.cluster().map(|cluster| DriveName::of(&cluster.state().cluster, lost));
        let lost = name.unwrap_or_default().describe(lost);
        match replacement {
            None => Ok(format!(
                "removed {lost}; {path} continues WITHOUT REDUNDANCY until you run `stria drive add`\ntake the old drive out of the server's options; it holds an outdated copy of all objects, so keep it until the redundancy is restored, and then erase it"
            )),
            Some(_) if !is_up => refused(format!(
                "removed {lost}, but {path} is still starting\nhint: run `stria drive add` once it is up"
            )),
            Some(spec) => {
                let added = self.start_new_drive(spec, &self.membership().await?, None).await?;
                Ok(format!("replacing {lost}: {added}"))
            }
        }
    }

    /// Returns the only working drive apart from the drive `lost`.
    fn survivor(&self, lost: Option<u16>) -> Result<Rc<ManagedDrive>, DriveError> {
        let mut drives = self.drives();
        drives.retain(|drive| {
            Some(drive.id()) != lost
                && !matches!(drive.condition().0, DriveCondition::Failed | DriveCondition::Removed)
        });
        match &drives[..] {
            [survivor] => Ok(survivor.clone()),
            [] => {
                refused("no other drive works\nhint: name the drive that has failed; see `stria drive list`")
            }
            [_, _] if lost.is_none() => {
                refused(format!("{NO_QUORUM}; in a mirror, name the failed drive with --id"))
            }
            _ => refused(NO_QUORUM),
        }
    }

    /// Checks that `spec` can be formatted, before the drive that it replaces is given up.
    async fn check_replacement(
        &self,
        spec: DriveSpec,
        survivor: &ManagedDrive,
    ) -> Result<DriveSpec, DriveError> {
        let (config, survivor) = (self.config.clone(), survivor.member.clone());
        let cores = self.host.config.cores;
        let check = move || {
            let running = inspect_all(&[survivor.spec]);
            inventory::check_addable(&config, &survivor.record.server, &spec, &running)?;
            shards::check_device(&spec, cores, 2).map(|()| spec)
        };
        Ok(blocking(check).await?)
    }

    /// Restarts `survivor` without the other drive of its mirror, which must be `named` if that is
    /// given. Returns the id of that drive, and whether the survivor serves again.
    async fn continue_alone(
        &self,
        survivor: &Rc<ManagedDrive>,
        named: Option<u16>,
    ) -> Result<(DriveId, bool), DriveError> {
        let (path, id) = (survivor.member.spec.directory.clone(), DriveId(survivor.id()));
        let reset = with_log(path.clone(), move |log| reset_voters(log, &path, id, named.map(DriveId)));
        let (lost, restarted) = self.while_stopped(std::slice::from_ref(survivor), reset).await;
        let lost = lost?;
        self.drives().iter().filter(|drive| drive.id() == lost.0).for_each(|drive| drive.retire());
        tracing::warn!(drive_id = %lost, survivor = %survivor.member.spec, "gave up a drive of the mirror; there is no redundancy");
        Ok((lost, wait_until_up(&restarted).await))
    }
}

/// Makes the stopped drive `survivor` in `directory` the only member of its mirror. Returns the
/// drive that it has removed. Blocks on disk I/O.
fn reset_voters(
    log: Option<RaftReset>,
    directory: &Path,
    survivor: DriveId,
    named: Option<DriveId>,
) -> Result<DriveId, DriveError> {
    let incomplete = |what: String| {
        refused(format!(
            "{} lacks {what}\nhint: bring back the other drive; if it is permanently lost, stop the server and run `stria cluster recover` with its options",
            directory.display()
        ))
    };
    let Some(log) = log else { return incomplete("the metadata".into()) };
    let map = log.state().cluster.clone();
    let lost = other_drive(&map, survivor, named)?;
    if !log.is_voter(survivor) {
        return incomplete("the metadata".into());
    }
    let alone = map.after_reset(&[lost]).expect("the map has the drive");
    if let pgs @ 1.. = pgs_without_quorum(&alone).count() {
        return incomplete(format!(
            "a complete copy of {}",
            counted(pgs, "placement group", "placement groups")
        ));
    }
    log.commit(survivor, &[lost], random_uuid() as u64).map_err(ServeError::from)?;
    Ok(lost)
}

/// Returns the drive that forms a mirror with `survivor`, which must be `named` if that is given.
fn other_drive(map: &ClusterMap, survivor: DriveId, named: Option<DriveId>) -> Result<DriveId, DriveError> {
    let members = map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
    match Vec::from_iter(members.map(|(id, _)| *id).filter(|id| *id != survivor))[..] {
        [lost] if is_mirror(map) && named.is_none_or(|named| named == lost) => Ok(lost),
        [lost] if is_mirror(map) => {
            refused(format!("the other drive of the mirror is {}", map.drives[&lost].name.describe(lost)))
        }
        _ => refused(NO_QUORUM),
    }
}
