//! Lists, adds, removes and replaces drives, and keeps the cluster map in step with the drives.
//!
//! A replacement has two steps. The new drive is formatted with a record that names the drive it
//! replaces. Once the new drive is up, [`DriveManager::reconcile`] starts the removal of the old
//! one. A crash between the steps therefore only delays the second.

use std::{
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use stria_api::{
    cluster::DriveRole,
    drives::{DriveCondition, LocalDriveStatus, Member, Membership},
};
use stria_base::{Credentials, counted};
use stria_datadir::{
    drives::{
        DRIVE_ID_STRIDE, DriveSpec, InventoryError,
        inventory::{self, MemberDrive},
        list,
        record::{DriveRecord, inspect_all},
    },
    read_credentials,
};
use stria_meta::{Command, Consensus};
use stria_placement::{DriveId, DriveName, DriveState, MapChange};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{DriveError, DriveManager, START_POLL_INTERVAL, managed::ManagedDrive, shards};
use crate::{
    admin::cluster::cluster_status,
    admin::{
        ClusterHandle,
        cluster::{membership, plan},
        drives::{DriveChange, DriveRequest},
        period::next_period,
    },
    serve::{blocking, check_budget},
    task,
};

const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a command, and thus every later one, waits for a new drive.
const FORMAT_WAIT: Duration = Duration::from_secs(25);
/// A command waits this long for a new drive to serve.
const START_WAIT: Duration = Duration::from_secs(8);

pub(super) const NO_QUORUM: &str = "the cluster has no Raft quorum\nhint: bring back the drives that are down; if they are permanently lost, see `stria cluster recover`";

pub(super) fn refused<T>(message: impl Into<String>) -> Result<T, DriveError> {
    Err(DriveError::Refused(message.into()))
}

fn stays(member: &Member) -> bool {
    !matches!(member.state, DriveRole::Leaving | DriveRole::Removed)
}

/// Refuses to give up a drive without which some quorum is lost.
fn check_not_needed(member: &Member, membership: &Membership) -> Result<(), DriveError> {
    let needed_by = match member.dependent_pgs {
        0 if !member.is_needed_for_raft => return Ok(()),
        0 => "the Raft voters have".to_owned(),
        pgs => format!("{pgs} placement groups have"),
    };
    let is_other = |other: &&Member| other.drive_id != member.drive_id && other.state != DriveRole::Removed;
    let others = Vec::from_iter(membership.drives.iter().filter(is_other));
    let hint = match others[..] {
        _ if others.iter().any(|other| !other.is_up) => {
            "if the server has just started, retry in a few seconds; otherwise bring back the drives that are down; if they are permanently lost, see `stria cluster recover`"
        }
        [] => "add another drive first",
        [_] if member.is_up => {
            "add another drive first; to give up one drive of a mirror, restart the server without it, and repeat this command"
        }
        _ => "retry once `stria cluster status` shows no unavailable or misplaced PGs",
    };
    refused(format!("{needed_by} no quorum without {}\nhint: {hint}", member.describe()))
}

impl DriveManager {
    /// Serves the requests of the admin port. A change finishes even if its client disconnects.
    pub(super) async fn serve_requests(self: Rc<Self>, mut requests: mpsc::Receiver<DriveRequest>) {
        while let Some(request) = requests.recv().await {
            let this = self.clone();
            task::spawn_local(async move {
                match request {
                    DriveRequest::LocalStatus(reply) => drop(reply.send(this.expected_drives())),
                    DriveRequest::List(reply) => drop(reply.send(this.list().await)),
                    DriveRequest::RootCredentials(reply) => drop(reply.send(this.root_credentials().await)),
                    DriveRequest::RecoverFromCopies { reply, .. } => {
                        let refusal = "this server does not wait for a recovery from copies\nhint: if its drives are copies, stop all hosts, and start each with --from-copies";
                        drop(reply.send(Err(refusal.to_owned())));
                    }
                    DriveRequest::LeavePair { lost, commits, reply } => {
                        let outcome = this.leave_pair(lost, commits).await;
                        drop(reply.send(outcome.map_err(|error| error.to_string())));
                    }
                    DriveRequest::Change { change, host, drive, drive_id, reply } => {
                        let outcome = this.change(change, host, drive, drive_id).await;
                        drop(reply.send(outcome.map_err(|error| error.to_string())));
                    }
                }
            });
        }
    }

    async fn change(
        self: &Rc<Self>,
        change: DriveChange,
        host: Option<String>,
        mut drive: Option<DriveSpec>,
        mut drive_id: Option<u16>,
    ) -> Result<String, DriveError> {
        let Some(cluster) = &self.host.config.cluster else {
            return refused(format!(
                "a standalone server has exactly one drive\nhint: to convert it permanently, run it with `--drive {}` instead of --data; see docs/how-to/grow.md",
                self.config.drives[0]
            ));
        };
        if cluster.is_witness {
            return refused("a witness stores no objects\nhint: change the drives of another host");
        }
        let _changing = self.changing.lock().await;
        if let (Some(host), Some(spec)) = (host, &drive) {
            let name = DriveName { host, path: spec.directory.display().to_string() };
            drive_id = self.resolve_name(change, &name, &cluster.host_name(), drive_id)?;
        }
        if let (DriveChange::Replace, Some(spec)) = (&change, &drive)
            && let Some((device, old)) = self.conversion(spec).await
        {
            drive = Some(device);
            drive_id = drive_id.or(old);
        }
        let is_addition = matches!(change, DriveChange::Add);
        let membership = match self.membership().await {
            Ok(membership) if is_addition || !self.is_broken_mirror(&membership) => membership,
            Err(error) if is_addition => return Err(error),
            _ => return self.change_mirror(change, drive, drive_id).await,
        };
        let is_on_hold = self.cluster().is_some_and(|cluster| cluster.state().cluster.hold.is_some());
        match (change, drive) {
            (DriveChange::Remove, drive) => self.remove(drive.as_ref(), drive_id, &membership).await,
            _ if is_on_hold => refused(
                "the cluster is on hold, and its copies would lack a new drive\nhint: run `stria cluster release` once the drives are copied",
            ),
            (DriveChange::Add, Some(drive)) => self.add(drive, &membership).await,
            (DriveChange::Replace, Some(drive)) => self.replace(drive, drive_id, &membership).await,
            (_, None) => refused("no drive is given\nhint: name its directory or device"),
        }
    }

    pub(super) fn cluster(&self) -> Option<ClusterHandle> {
        self.host.cluster_without(DriveId::default())
    }

    /// Returns the current membership, which needs a Raft quorum.
    pub(super) async fn membership(&self) -> Result<Membership, DriveError> {
        let confirmed =
            async { membership::confirmed(&self.cluster()?, |drive| self.host.has_stopped(drive)).await };
        confirmed.await.map_or_else(|| refused(NO_QUORUM), Ok)
    }

    async fn set_state(&self, drive: u16, state: DriveState) -> Result<(), DriveError> {
        self.change_map(MapChange::SetState(DriveId(drive), state)).await
    }

    pub(super) async fn change_map(&self, change: MapChange) -> Result<(), DriveError> {
        let Some(cluster) = self.cluster() else {
            return refused("no drive is serving\nhint: see `stria drive list`");
        };
        let proposed = cluster.raft.propose(Command::Cluster(change)).await;
        proposed.map(drop).or_else(|error| refused(error.to_string()))
    }

    /// Returns the drives as the host alone knows them.
    pub(super) fn local_drives(&self) -> Vec<LocalDriveStatus> {
        let host = self.host.config.host_name();
        let status = |spec: &DriveSpec, (state, problem)| LocalDriveStatus {
            host: host.clone(),
            path: Some(spec.directory.clone()),
            device: spec.device.clone(),
            state,
            problem,
            ..LocalDriveStatus::default()
        };
        let of_drive = |drive: &Rc<ManagedDrive>| {
            let (state, problem) = drive.condition();
            let problem = problem.or_else(|| self.host.siblings.joining.describe_wait(DriveId(drive.id())));
            LocalDriveStatus {
                drive_id: Some(drive.id()),
                pid: drive.metadata_pid(),
                ..status(&drive.member.spec, (state, problem))
            }
        };
        let idle = self.idle.borrow();
        let idle = idle.iter().map(|it| status(&it.spec, (it.state, Some(it.problem.clone()))));
        let mut drives = Vec::from_iter(self.drives().iter().map(of_drive).chain(idle));
        for MemberDrive { spec, .. } in self.formatting.borrow().iter() {
            let problem = Some("it is being formatted".to_owned());
            match drives.iter_mut().find(|drive| drive.path.as_ref() == Some(&spec.directory)) {
                Some(drive) => drive.problem = problem,
                None => drives.push(status(spec, (DriveCondition::Empty, problem))),
            }
        }
        drives
    }

    /// Whether the drive `id` belongs to this host. Hosts with only `--data` may have any ids, also
    /// such as 1 and 257.
    pub(super) fn owns(&self, id: DriveId) -> bool {
        let has_one_id = self.config.is_data_directory && self.listed.borrow().is_empty();
        if has_one_id { id == self.host.id.first_drive() } else { id.belongs_to(self.host.id) }
    }

    /// Returns the drives of the options, and those that only the host's latest cluster map has.
    pub(super) fn expected_drives(&self) -> Vec<LocalDriveStatus> {
        let mut drives = self.local_drives();
        let Some(cluster) = self.cluster() else { return drives };
        let map = cluster.state().cluster.clone();
        // Of several drives that were at one path, the newest comes first.
        for (id, entry) in map.drives.iter().rev().filter(|(id, _)| self.owns(**id)) {
            if entry.state == DriveState::Removed || drives.iter().any(|drive| drive.drive_id == Some(id.0)) {
                continue;
            }
            let path = PathBuf::from(&entry.name.path);
            let (path, problem) = match drives.iter_mut().find(|drive| drive.path.as_ref() == Some(&path)) {
                // An empty or unreadable directory cannot tell which drive it has held.
                Some(idle) if idle.drive_id.is_none() => {
                    idle.drive_id = Some(id.0);
                    continue;
                }
                Some(_) => (None, format!("it was at {}", path.display())),
                None => (Some(path), "no --drive option names it".to_owned()),
            };
            let (drive_id, state) = (Some(id.0), DriveCondition::Missing);
            drives.push(LocalDriveStatus {
                host: entry.name.host.clone(),
                path,
                drive_id,
                state,
                problem: Some(problem),
                ..LocalDriveStatus::default()
            });
        }
        self.mark_erased(&map, &mut drives);
        drives
    }

    /// Returns the members that belong to this server and are on none of its drives.
    fn missing_members<'a>(&self, membership: &'a Membership) -> Vec<&'a Member> {
        let drives = self.local_drives();
        let is_missing = |member: &&Member| {
            self.owns(DriveId(member.drive_id))
                && member.state != DriveRole::Removed
                && drives.iter().all(|drive| drive.drive_id != Some(member.drive_id))
        };
        membership.drives.iter().filter(is_missing).collect()
    }

    /// Returns all drives, with their state in the cluster if it has a quorum.
    async fn list(&self) -> Vec<LocalDriveStatus> {
        let (membership, mut drives) = (self.membership().await.unwrap_or_default(), self.expected_drives());
        let status = self.cluster().map(|cluster| cluster_status(&cluster)).unwrap_or_default();
        for drive in &mut drives {
            if let Some(entry) = drive.drive_id.and_then(|id| status.drive(id)) {
                (drive.used_percent, drive.available_bytes) = (entry.used_percent, entry.available_bytes);
                let problem = entry.problem().filter(|_| drive.state == DriveCondition::Up);
                drive.problem = drive.problem.take().or(problem.map(str::to_owned));
            }
            let Some(member) = drive.drive_id.and_then(|id| membership.drive(id)) else { continue };
            (drive.pgs, drive.used_bytes) = (Some(member.pgs), member.used_bytes);
            match member.state {
                DriveRole::Leaving => drive.state = DriveCondition::Leaving,
                DriveRole::Removed => (drive.state, drive.problem) = (DriveCondition::Removed, None),
                _ => {}
            }
        }
        drives
    }

    /// Returns the id of the drive that a directory belongs or belonged to.
    pub(super) fn drive_at(&self, spec: &DriveSpec) -> Option<u16> {
        self.drives()
            .iter()
            .find(|drive| drive.member.spec.directory == spec.directory)
            .map(|drive| drive.id())
    }

    /// Whether a directory is among the server's drives, whether or not it is formatted.
    pub(super) fn is_known(&self, spec: &DriveSpec) -> bool {
        let path = Some(&spec.directory);
        self.local_drives().iter().any(|it| it.path.as_ref() == path || it.device.as_ref() == path)
    }

    /// Returns the root credentials that the options give, or else those on a starting drive.
    async fn root_credentials(&self) -> Option<Credentials> {
        if let Some(given) = self.host.config.given_root_credentials() {
            return Some(given);
        }
        let working = self.drives().into_iter().filter(|drive| drive.condition().0 != DriveCondition::Failed);
        let paths = Vec::from_iter(working.map(|drive| drive.member.spec.directory.clone()));
        blocking(move || paths.iter().find_map(|path| read_credentials(path).ok()?)).await
    }

    /// Formats an empty drive, and starts it.
    async fn add(self: &Rc<Self>, spec: DriveSpec, membership: &Membership) -> Result<String, DriveError> {
        if let Some(drive) = self.drive_at(&spec).filter(|drive| membership.drive(*drive).is_some_and(stays))
        {
            return refused(format!(
                "{spec} is already a drive of the cluster (id {drive})\nhint: if it has failed and was swapped, use `stria drive replace`"
            ));
        }
        self.start_new_drive(spec, membership, None).await
    }

    /// Formats an empty drive that takes the place of a failed one.
    async fn replace(
        self: &Rc<Self>,
        spec: DriveSpec,
        drive_id: Option<u16>,
        membership: &Membership,
    ) -> Result<String, DriveError> {
        let is_removed = |id: &u16| membership.drive(*id).is_some_and(|old| old.state == DriveRole::Removed);
        let at_path = || self.replaced_at(&spec, membership).filter(|id| !is_removed(id));
        let mut candidates = Vec::from_iter(drive_id.or_else(at_path));
        if candidates.is_empty() {
            let is_replaced = |id| {
                self.drives()
                    .iter()
                    .any(|drive| !drive.is_removed() && drive.member.record.replaces == Some(id))
            };
            let mut missing = self.missing_members(membership);
            // The kernel gives a new device another name than the failed one still has, which may
            // be that of a removed drive.
            let failed = self.local_drives().into_iter().filter(|it| it.state == DriveCondition::Failed);
            missing.extend(failed.filter_map(|drive| membership.drive(drive.drive_id?)));
            missing.retain(|member| stays(member) && !is_replaced(member.drive_id));
            let was_here = |member: &&Member| spec.directory == Path::new(&member.name.path);
            if missing.iter().any(was_here) {
                missing.retain(was_here);
            }
            candidates = missing.iter().map(|member| member.drive_id).collect();
        }
        if candidates.iter().all(is_removed) && self.is_known(&spec) {
            // The failed drive was removed or given up before its disk was swapped.
            return self.start_new_drive(spec, membership, None).await;
        }
        let old = match candidates[..] {
            [drive] => membership.drive(drive).filter(|member| member.state != DriveRole::Removed),
            [] => None,
            _ => {
                let names = candidates.iter().filter_map(|id| membership.drive(*id)).map(Member::describe);
                let names = Vec::from_iter(names).join(" or ");
                return refused(format!("the drive to replace could be {names}\nhint: choose one with --id"));
            }
        };
        let Some(old) = old else {
            return refused(
                "there is no such failed drive\nhint: use `stria drive add` for an additional drive",
            );
        };
        if old.is_up {
            // A third drive would end the mirror permanently.
            let swap = match membership.drives.iter().filter(|member| stays(member)).count() {
                2 => "restart the server without it, and repeat this command",
                _ => "use `stria drive add` and `stria drive remove`",
            };
            return refused(format!(
                "{} is up\nhint: if it has just failed, retry in a few seconds; to swap a working drive, {swap}",
                old.describe()
            ));
        }
        check_not_needed(old, membership)?;
        let added = self.start_new_drive(spec, membership, Some(old.drive_id)).await?;
        Ok(format!("replacing {}: {added}", old.describe()))
    }

    pub(super) async fn start_new_drive(
        self: &Rc<Self>,
        spec: DriveSpec,
        membership: &Membership,
        replaces: Option<u16>,
    ) -> Result<String, DriveError> {
        if self.host.id.0 >= DRIVE_ID_STRIDE {
            return Err(InventoryError::HostIdTooHigh(self.host.id.0).into());
        }
        let formatting = self.formatting.borrow().clone();
        if formatting.iter().any(|drive| drive.spec.directory == spec.directory) {
            return refused(format!("{spec} is still being formatted\nhint: check the drive"));
        }
        let (drives, sibling) = (self.drives(), self.drives()[0].member.record.clone());
        let ids = membership
            .drives
            .iter()
            .map(|member| member.drive_id)
            .chain(drives.iter().map(|drive| drive.id()));
        let ids = ids.chain(formatting.iter().map(|drive| drive.record.id));
        let highest = ids.filter(|id| id % DRIVE_ID_STRIDE == sibling.host_id()).max().unwrap_or_default();
        let id = highest.checked_add(DRIVE_ID_STRIDE).ok_or(InventoryError::NoSlotLeft)?;
        let drive = MemberDrive { record: DriveRecord { id, replaces, ..sibling }, spec: spec.clone() };
        let running = drives.iter().filter(|other| other.condition().0 == DriveCondition::Up);
        let running: Vec<DriveSpec> = running.map(|other| other.member.spec.clone()).collect();
        check_budget(&self.host.config, running.len() + 1)?;
        if running.is_empty() {
            return refused("no drive is serving\nhint: see `stria drive list`");
        }
        self.formatting.borrow_mut().push(drive.clone());
        let Ok(formatted) =
            timeout(FORMAT_WAIT, task::spawn_local(self.clone().format(drive, running))).await
        else {
            return refused(format!(
                "{spec} does not respond, and is added only if it does later\nhint: see `stria drive list`"
            ));
        };
        formatted.expect("a panic aborts the process")?;
        self.wait_for_new_drive(id).await?;
        let hint =
            self.hint_for_options(&spec).await.map(|hint| format!("\nhint: {hint}")).unwrap_or_default();
        Ok(format!("added {spec}; follow its progress with `stria cluster status`{hint}"))
    }

    /// Returns the change that the host's options need after the addition of `spec`, if any.
    async fn hint_for_options(&self, spec: &DriveSpec) -> Option<String> {
        let named = self.config.drives.clone();
        if let Some(old) = named.iter().find(|old| old.directory == spec.directory) {
            return (old.device != spec.device).then(|| {
                format!(
                    "the server's options name {old}; change them to `--drive {spec}` before its next start"
                )
            });
        }
        if named.iter().any(|old| old.device.as_ref() == Some(&spec.directory)) {
            return None;
        }
        let added = spec.directory.clone();
        let is_searched = timeout(START_WAIT, blocking(move || list::is_searched(&named, &added))).await;
        (is_searched != Ok(true)).then(|| {
            format!("add `--drive {spec}` to the server's options; if the drives that they name fail, it cannot find this path by itself")
        })
    }

    /// Waits for a new drive, which the health check counts as down until it runs. A start that is
    /// only slow, or that succeeds when it is retried, is not an error.
    async fn wait_for_new_drive(&self, id: u16) -> Result<(), DriveError> {
        let Some(drive) = self.drives().into_iter().find(|drive| drive.id() == id) else { return Ok(()) };
        let started = async {
            while !drive.is_running() {
                sleep(START_POLL_INTERVAL).await;
            }
        };
        let has_started = timeout(START_WAIT, started).await.is_ok();
        match drive.last_problem() {
            Some(problem) if !has_started => refused(format!(
                "{} was formatted, but cannot start: {problem}\nhint: correct the cause, and check `stria drive list`; to give the drive up, run `stria drive remove --id {id}`",
                drive.member.spec
            )),
            _ => Ok(()),
        }
    }

    /// Returns the member that a new drive at `spec` replaces. A drive there that has never joined,
    /// or was removed, stands for the one that it was to replace.
    fn replaced_at(&self, spec: &DriveSpec, membership: &Membership) -> Option<u16> {
        let drive = self.drives().into_iter().find(|drive| drive.member.spec.directory == spec.directory)?;
        let member = membership.drive(drive.id());
        let staying =
            member.filter(|member| member.state != DriveRole::Removed).map(|member| member.drive_id);
        staying.or(drive.member.record.replaces).or(member.map(|member| member.drive_id))
    }

    /// Checks, lists and then formats a new drive.
    ///
    /// The drive is checked twice. The check here protects the list: an entry displaces any other
    /// at its path, and the first one makes the directory of `--data` a permanent drive. The
    /// check in [`inventory::add_drive`] protects the directory, which may have been mounted or
    /// unmounted during the wait for the other drives to store the list.
    async fn write_records(
        self: &Rc<Self>,
        drive: MemberDrive,
        running: Vec<DriveSpec>,
    ) -> Result<(), DriveError> {
        let config = self.config.clone();
        let to_check = drive.clone();
        let others = running.clone();
        let cores = self.host.config.cores;
        let remains = |other: &LocalDriveStatus| {
            other.state != DriveCondition::Removed && other.path.as_ref() != Some(&drive.spec.directory)
        };
        let drive_count = self.local_drives().into_iter().filter(remains).count() + 1;
        blocking(move || {
            inventory::check_addable(
                &config,
                &to_check.record.server,
                &to_check.spec,
                &inspect_all(&others),
            )?;
            shards::check_device(&to_check.spec, cores, drive_count)
        })
        .await?;
        self.remember(&drive).await?;
        let config = self.config.clone();
        Ok(blocking(move || inventory::add_drive(&config, &drive, &running)).await?)
    }

    /// Formats `drive` beside the `running` ones and starts it, however long that takes.
    async fn format(self: Rc<Self>, drive: MemberDrive, running: Vec<DriveSpec>) -> Result<(), DriveError> {
        let spec = drive.spec.clone();
        let DriveRecord { id, replaces, .. } = drive.record;
        let formatted = self.write_records(drive.clone(), running).await;
        self.formatting.borrow_mut().retain(|other| other.record.id != id);
        formatted.inspect_err(|error| tracing::info!(drive = %spec, %error, "did not format a drive"))?;
        let is_elsewhere =
            |old: &DriveSpec| old.directory != spec.directory && old.device.as_ref() != Some(&spec.directory);
        self.idle.borrow_mut().retain(|idle| is_elsewhere(&idle.spec));
        let is_swapped = |old: &mut Rc<ManagedDrive>| old.member.spec.directory == spec.directory;
        self.drives.borrow_mut().extract_if(.., is_swapped).for_each(|old| old.retire());
        self.drives.borrow_mut().push(ManagedDrive::start(drive, &self.host));
        self.update_drive_count().await;
        tracing::info!(drive_id = id, drive = %spec, replaces, "formatted a drive");
        Ok(())
    }

    /// Divides the memory again if a drive has been added or removed.
    async fn update_drive_count(&self) {
        let drives = self.drives.borrow().iter().filter(|drive| !drive.is_removed()).count();
        let count = (drives + self.idle.borrow().len()).max(1);
        if self.host.drive_count.replace(count) != count {
            self.host.divide_memory().await;
        }
    }

    /// Starts moving the data of a drive to the other drives.
    async fn remove(
        &self,
        spec: Option<&DriveSpec>,
        drive_id: Option<u16>,
        membership: &Membership,
    ) -> Result<String, DriveError> {
        let expected_at = |spec: &DriveSpec| {
            let (drives, path) = (self.expected_drives(), Some(&spec.directory));
            let by_path = drives.iter().find(|drive| drive.path.as_ref() == path);
            by_path.or_else(|| drives.iter().find(|drive| drive.device.as_ref() == path))?.drive_id
        };
        let named = drive_id.or_else(|| expected_at(spec?));
        let member = named.and_then(|drive| membership.drive(drive));
        if member.is_none()
            && let Some(drive) = self.drives().into_iter().find(|drive| Some(drive.id()) == named)
        {
            return self.remove_unjoined(&drive).await;
        }
        let member = member.filter(|member| member.state != DriveRole::Removed);
        let Some(member) = member else {
            return refused(
                "this is not a drive of the cluster\nhint: see `stria drive list`; name a drive of another host as HOST:PATH",
            );
        };
        check_not_needed(member, membership)?;
        let remains = |other: &&Member| {
            other.drive_id != member.drive_id
                && other.is_up
                && stays(other)
                && other.state != DriveRole::Witness
        };
        let remaining = membership.drives.iter().filter(remains).count();
        if remaining < membership.min_replicas {
            return refused(format!(
                "only {} would remain for {}\nhint: add a drive first, or use `stria drive replace`",
                counted(remaining, "working drive", "working drives"),
                counted(membership.min_replicas, "replica", "replicas")
            ));
        }
        if let Some(cluster) = self.cluster() {
            plan::check_fits(&cluster, MapChange::SetState(DriveId(member.drive_id), DriveState::Leaving))
                .await
                .or_else(refused)?;
        }
        self.set_state(member.drive_id, DriveState::Leaving).await?;
        // Only a drive that the server has opened remains in the list once it is removed.
        let is_present = self.drives().iter().any(|drive| drive.id() == member.drive_id);
        let end = match is_present {
            true => "unplug it when `stria drive list` shows it as removed",
            false => "that is complete when `stria cluster status` no longer lists it",
        };
        Ok(format!("moving the data of {} to the other drives; {end}", member.describe()))
    }

    /// Periodically applies the consequences of drive failures and replacements to the cluster map.
    /// A command that fails is repeated in the next round.
    pub(super) async fn reconcile(self: Rc<Self>) {
        while !self.host.is_stopping() {
            next_period(RECONCILE_INTERVAL).await;
            let Some(cluster) = self.cluster().filter(|cluster| !cluster.is_partitioned()) else { continue };
            let map = cluster.state().cluster.clone();
            for drive in self.drives() {
                let Some(member) = map.drives.get(&DriveId(drive.id())) else { continue };
                let must_leave = |old: &u16| {
                    let old = map.drives.get(&DriveId(*old));
                    old.is_some_and(|old| {
                        !old.is_up && !matches!(old.state, DriveState::Leaving | DriveState::Removed)
                    })
                };
                let keeps_failing =
                    member.state == DriveState::Active && !member.is_up && drive.keeps_failing();
                let outcome = match drive.member.record.replaces.filter(|old| member.is_up && must_leave(old))
                {
                    Some(old) => {
                        self.change_map(MapChange::Replace { old: DriveId(old), new: DriveId(drive.id()) })
                            .await
                    }
                    None if keeps_failing => self.set_state(drive.id(), DriveState::Out).await,
                    None => Ok(()),
                };
                if let Err(error) = outcome {
                    tracing::warn!(drive_id = drive.id(), drive = %drive.member.spec, %error, "cannot update the cluster map; retrying");
                }
                if member.state == DriveState::Removed {
                    drive.retire();
                }
            }
            self.reconcile_list(&map);
            self.update_drive_count().await;
        }
    }
}
