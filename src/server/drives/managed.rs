//! Keeps one drive running: starts it, and restarts it after a fault.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use stria_api::drives::{DriveCondition, LocalDriveStatus};
use stria_config::Config;
use stria_datadir::{
    DataDir, SECRET_FILE,
    drives::{
        inventory::{HAS_OWN_STORE, MemberDrive},
        list::ListedDrive,
        record::{self, DriveContents},
    },
};
use stria_gateway::{context::LocalDriveName, telemetry::logs::drive_span};
use stria_peer::Cancellation;
use stria_placement::DriveId;
use tokio::{
    sync::Mutex,
    task::{JoinHandle, spawn_blocking},
    time::{sleep, timeout},
};
use tracing::Instrument;

use super::{DriveError, shards};
use crate::{
    serve::{
        DriveFault, DriveIncarnation, DriveOptions, Host, ServeError, ShardReady, StartWatch, blocking,
        cluster::{DriveFailure, JoinError},
        panics, set_aside_metadata,
    },
    task,
};

/// A drive that has run for this long resets the count of consecutive failures.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// A drive that has failed this often in a row is marked out without the usual delay.
const FAILURES_BEFORE_OUT: u32 = 3;
/// A drive whose I/O is still in flight this long after it was stopped counts as failed
/// permanently.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// A start is aborted once its drive has shown no progress for this long. The time doubles with
/// each such start in a row, so that a drive that is only slow starts eventually.
const START_HANG_TIMEOUT: Duration = Duration::from_secs(20);
const RESTART_DELAY_MIN: Duration = Duration::from_millis(500);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
/// The problem of a running drive that has no metadata lease.
const NO_LEASE: &str = "it works, but reaches no Raft quorum";

/// A formatted drive of the host.
pub struct ManagedDrive {
    pub member: MemberDrive,
    /// The list of the host's drives that this process has last written to the drive.
    pub stored_list: Mutex<Rc<[ListedDrive]>>,
    host: Rc<Host>,
    /// Ends the drive permanently: it was removed, or the host has shut down.
    ended: Cancellation,
    state: RefCell<RunStatus>,
}

#[derive(Default)]
struct RunStatus {
    phase: DrivePhase,
    /// Number of consecutive attempts to run the drive that have failed.
    failures: u32,
    /// Number of starts that have hung since the drive last ran.
    hung_starts: u32,
    /// The reason for the last failure.
    problem: Option<String>,
    is_removed: bool,
    /// Whether the drive is not restarted, because its failure is permanent or ends the host.
    is_rejected: bool,
    /// The error with which the drive was rejected, or failed to close.
    final_error: Option<DriveError>,
    /// The evidence that the cluster's metadata is older than this drive's volumes.
    outdated_metadata: Option<String>,
    /// The evidence that the metadata of this raw drive is corrupt, while it is still kept.
    metadata_corruption: Option<String>,
    /// Whether the drive starts although its shards have panicked repeatedly.
    ignores_panics: bool,
    metadata_pid: Option<u32>,
    /// The reports of the shards' last start.
    ready: Vec<ShardReady>,
    task: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum DrivePhase {
    #[default]
    Starting,
    Running,
    Stopped,
}

impl ManagedDrive {
    /// Starts the task that runs the drive `member`.
    pub fn start(member: MemberDrive, host: &Rc<Host>) -> Rc<Self> {
        let drive = Rc::new(Self {
            member,
            stored_list: Mutex::default(),
            host: host.clone(),
            ended: Cancellation::default(),
            state: RefCell::default(),
        });
        let run = drive.clone().run().instrument(drive_span(&drive.member.spec.directory));
        drive.state.borrow_mut().task = Some(task::spawn_local(run));
        drive
    }

    pub fn id(&self) -> u16 {
        self.member.record.id
    }

    /// Returns the number of consecutive attempts to run the drive that have failed.
    pub fn failures(&self) -> u32 {
        self.state.borrow().failures
    }

    /// Returns the reason for the last failure, even if the drive is starting again.
    pub fn last_problem(&self) -> Option<String> {
        self.state.borrow().problem.clone()
    }

    /// Whether the drive has started and has not stopped since.
    pub fn is_running(&self) -> bool {
        self.state.borrow().phase == DrivePhase::Running && !self.ended.is_cancelled()
    }

    /// Whether the drive should be marked out. One that is starting may be about to rejoin.
    pub fn keeps_failing(&self) -> bool {
        let state = self.state.borrow();
        state.phase == DrivePhase::Stopped && state.failures >= FAILURES_BEFORE_OUT
    }

    /// Whether the drive has failed permanently, as one does that the cluster rejects.
    pub fn is_rejected(&self) -> bool {
        self.state.borrow().is_rejected
    }

    /// Returns the refusal of a drive whose volumes are newer than the cluster's metadata. It is
    /// known as soon as the failure counts, which may be long before the drive has stopped.
    pub fn outdated_metadata(&self) -> Option<ServeError> {
        Some(JoinError::OutdatedMetadata(self.state.borrow().outdated_metadata.clone()?).into())
    }

    /// Returns the error with which the drive has ended.
    pub fn take_final_error(&self) -> Option<DriveError> {
        self.state.borrow_mut().final_error.take()
    }

    /// Whether the drive has left the cluster.
    pub fn is_removed(&self) -> bool {
        self.state.borrow().is_removed
    }

    /// Returns the id of the process that has the drive's metadata open.
    pub fn metadata_pid(&self) -> Option<u32> {
        self.state.borrow().metadata_pid
    }

    pub fn take_start_reports(&self) -> Vec<ShardReady> {
        std::mem::take(&mut self.state.borrow_mut().ready)
    }

    /// Returns the state of the drive as the host alone knows it, and its problem.
    pub fn condition(&self) -> (DriveCondition, Option<String>) {
        let state = self.state.borrow();
        let running = self.host.running_drive(DriveId(self.id()));
        let is_hung = running.as_ref().is_some_and(|drive| drive.is_hung.load(Ordering::Relaxed));
        let cluster = running.and_then(|drive| drive.cluster);
        let is_metadata_full = cluster.as_ref().is_some_and(|it| it.raft.status().borrow().is_stalled);
        let is_partitioned = cluster.is_some_and(|it| it.is_partitioned());
        match state.phase {
            _ if state.is_removed => (DriveCondition::Removed, None),
            DrivePhase::Starting => (DriveCondition::Starting, None),
            DrivePhase::Running if is_hung && self.is_only_drive() => {
                (DriveCondition::Failed, Some(DriveFault::Hung.to_string()))
            }
            DrivePhase::Running if is_hung => {
                (DriveCondition::Failed, Some("it does not respond, but a quorum needs it".to_owned()))
            }
            DrivePhase::Running if is_metadata_full => {
                (DriveCondition::Unavailable, Some("its file system is full; free space on it".to_owned()))
            }
            DrivePhase::Running if is_partitioned => (DriveCondition::Unavailable, Some(NO_LEASE.to_owned())),
            DrivePhase::Running => (DriveCondition::Up, None),
            DrivePhase::Stopped => (DriveCondition::Failed, state.problem.clone()),
        }
    }

    /// Ends the drive permanently, because it holds nothing that the cluster needs.
    pub fn retire(&self) {
        self.ended.cancel();
        if !std::mem::replace(&mut self.state.borrow_mut().is_removed, true) {
            // The drive's own metadata may never learn of this. A dead drive cannot be marked.
            let MemberDrive { spec, record } = self.member.clone();
            spawn_blocking(move || record::mark_removed(spec, &record));
        }
    }

    /// Stops the drive unless it is running, so that it does not start during a shutdown.
    pub fn cancel_start(&self) {
        if self.state.borrow().phase != DrivePhase::Running {
            self.ended.cancel();
        }
    }

    /// Stops the drive as after a fault, and returns once it has released its directory. It is then
    /// started again through a new `ManagedDrive`.
    pub async fn stop(&self) {
        self.state.borrow_mut().phase = DrivePhase::Starting;
        self.ended.cancel();
        let task = self.state.borrow_mut().task.take();
        if let Some(task) = task {
            let _ = task.await;
        }
    }

    /// Closes the drive after the host has shut down.
    pub async fn close(&self) {
        self.ended.cancel();
        let task = self.state.borrow_mut().task.take();
        // Any other drive has no sealed log, and may hang.
        if let Some(task) = task.filter(|_| self.state.borrow().phase == DrivePhase::Running) {
            let _ = task.await;
        }
    }

    fn is_only_drive(&self) -> bool {
        self.host.drive_count.get() == 1
    }

    /// Whether the operator has removed the drive. Starting a host with nothing else is an error.
    fn is_expected_removal(&self, error: &DriveError) -> bool {
        matches!(error, DriveError::Serve(error) if error.is_removal())
            && (self.host.listen_address().is_some() || !self.is_only_drive())
    }

    /// Whether the host exits with `error`, because its only drive cannot start or restart.
    fn ends_host(&self, error: &DriveError) -> bool {
        let is_repairable = matches!(
            error,
            DriveError::Serve(ServeError::Join(JoinError::Failed(DriveFailure::MetadataCorrupt { .. })))
        );
        let may_restart = self.host.config.cluster.is_some() && (self.host.is_ready() || is_repairable);
        self.is_only_drive() && (error.is_rejection() || !may_restart)
    }

    /// Keeps the drive running until it is retired or the host stops.
    async fn run(self: Rc<Self>) {
        while !self.host.is_stopping() && !self.ended.is_cancelled() {
            let Err(error) = self.run_once().await else { return };
            if self.is_expected_removal(&error) {
                return self.retire();
            }
            if matches!(error, DriveError::Panics(_)) {
                self.ended.run(panics::leave_out(&self.host, DriveId(self.id()))).await;
                self.state.borrow_mut().ignores_panics = true;
            }
            if error.is_rejection() || self.ends_host(&error) || self.is_only_drive() && self.keeps_failing()
            {
                let mut state = self.state.borrow_mut();
                state.is_rejected = true;
                state.final_error = Some(error);
                return;
            }
            if let DriveError::Serve(ServeError::Join(JoinError::Failed(DriveFailure::MetadataCorrupt {
                reason,
                is_replaceable,
            }))) = error
            {
                let (path, evidence) = (self.member.spec.directory.clone(), reason.clone());
                // If this fails, the next start finds the same problem.
                let is_set_aside =
                    blocking(move || set_aside_metadata(&path, &evidence, is_replaceable)).await;
                self.state.borrow_mut().metadata_corruption =
                    matches!(is_set_aside, Ok(false)).then_some(reason);
            }
            let delay = (RESTART_DELAY_MIN * (1 << (self.failures() - 1).min(8))).min(RESTART_DELAY_MAX);
            self.ended.run(sleep(delay)).await;
        }
    }

    /// Runs one incarnation, and returns once it has released the drive.
    async fn run_once(&self) -> Result<(), DriveError> {
        let started = Instant::now();
        let watch = Arc::<StartWatch>::default();
        let mut opening = std::pin::pin!(self.open(&watch));
        let mut drive = tokio::select! {
            opened = &mut opening => opened.inspect_err(|error| self.record_failure(error, started))?,
            hang = self.ended.run(self.wait_for_hung_start(&watch)) => {
                watch.abort();
                let stop = async {
                    if let Ok(drive) = opening.await {
                        drive.stop(&self.host).await;
                    }
                };
                return self.release(hang.map(DriveError::Serve), started, stop).await;
            }
        };
        self.state.borrow_mut().metadata_pid = drive.metadata_pid();
        let fault = self.ended.run(self.serve(&mut drive, &watch)).await.map(DriveError::Serve);
        if fault.is_none()
            && !self.state.borrow().is_removed
            && self.state.borrow().phase == DrivePhase::Running
        {
            let closed = drive.close_after_shutdown(&self.host).await;
            self.state.borrow_mut().final_error = closed.err().map(DriveError::Serve);
            return Ok(());
        }
        self.release(fault, started, drive.stop(&self.host)).await
    }

    /// Records the `fault` of an incarnation, and returns it once `stop` has released the drive.
    async fn release(
        &self,
        fault: Option<DriveError>,
        started: Instant,
        stop: impl Future<Output = ()>,
    ) -> Result<(), DriveError> {
        fault.iter().for_each(|error| self.record_failure(error, started));
        let mut stop = std::pin::pin!(stop);
        if timeout(DRAIN_TIMEOUT, &mut stop).await.is_err() {
            tracing::warn!(drive_id = self.id(), drive = %self.member.spec, "the drive's I/O has not completed; it restarts once that has");
            self.state.borrow_mut().failures = self.failures().max(FAILURES_BEFORE_OUT);
            stop.await;
        }
        self.state.borrow_mut().metadata_pid = None;
        fault.map_or(Ok(()), Err)
    }

    async fn wait_for_hung_start(&self, watch: &StartWatch) -> ServeError {
        // No other drive could serve instead.
        if self.is_only_drive() {
            return std::future::pending().await;
        }
        let hung_starts = self.state.borrow().hung_starts;
        watch.wait_for_hang(START_HANG_TIMEOUT * (1 << hung_starts.min(8))).await;
        self.state.borrow_mut().hung_starts += 1;
        DriveFault::Hung.into()
    }

    async fn open(&self, watch: &Arc<StartWatch>) -> Result<DriveIncarnation, DriveError> {
        let path = self.member.spec.directory.clone();
        let may_stay_out = !self.is_only_drive() && !self.state.borrow().ignores_panics;
        if may_stay_out && blocking(move || panics::are_repeated(&path)).await {
            return Err(DriveError::Panics(self.member.spec.directory.clone()));
        }
        let (drive, config, drives) =
            (self.member.clone(), self.host.config.clone(), self.host.drive_count.get());
        let watch = watch.clone();
        let is_first_start = self.failures() == 0;
        let prepare = move || {
            check_in_place(&drive, &config, is_first_start)?;
            drive_options(&drive, config, drives, watch)
        };
        let mut options = blocking(prepare).await?;
        options.metadata_corruption.clone_from(&self.state.borrow().metadata_corruption);
        if options.watch.is_aborted() {
            blocking(move || drop(options)).await;
            return Err(ServeError::from(DriveFault::Hung).into());
        }
        self.state.borrow_mut().phase = DrivePhase::Starting;
        Ok(DriveIncarnation::open(&self.host, options).await?)
    }

    async fn serve(&self, drive: &mut DriveIncarnation, watch: &StartWatch) -> ServeError {
        let started = tokio::select! {
            started = drive.start(&self.host) => started,
            hang = self.wait_for_hung_start(watch) => Err(hang),
        };
        match started {
            Ok(ready) => self.record_start(ready),
            Err(error) => return error,
        }
        // The number of drives may have changed while the shards were opening.
        self.host.divide_memory().await;
        drive.wait_for_fault(&self.host).await
    }

    fn record_start(&self, ready: Vec<ShardReady>) {
        let mut state = self.state.borrow_mut();
        (state.phase, state.ready) = (DrivePhase::Running, ready);
        state.hung_starts = 0;
        if state.failures > 0 {
            tracing::info!(drive_id = self.id(), drive = %self.member.spec, "drive is in service again");
        }
    }

    /// Counts a failure, and logs it unless it repeats the last one.
    fn record_failure(&self, error: &DriveError, started: Instant) {
        let (mut state, problem) = (self.state.borrow_mut(), error.to_string().replace('\n', "; "));
        state.failures = if started.elapsed() >= STABLE_AFTER { 1 } else { state.failures.saturating_add(1) };
        if let DriveError::Serve(ServeError::Join(JoinError::OutdatedMetadata(finding))) = error {
            state.outdated_metadata = Some(finding.clone());
        }
        let is_new_problem = state.phase == DrivePhase::Running || state.problem.as_ref() != Some(&problem);
        if is_new_problem && !self.ended.is_cancelled() && !self.ends_host(error) {
            tracing::warn!(drive_id = self.id(), drive = %self.member.spec, problem, "drive is out of service");
        }
        (state.phase, state.problem) = (DrivePhase::Stopped, Some(problem));
    }
}

/// Whether `drive` is the one that `--data` has created, to which `--device` and `--bootstrap`
/// apply.
fn is_data_directory(drive: &MemberDrive, config: &Config) -> bool {
    config.drives.is_data_directory && drive.record.id == config.drives.host_id.unwrap_or(0)
}

/// Checks that the device is still mounted. A drive that started on an empty mount point would
/// create a new data directory there. Blocks while the drive hangs.
fn check_in_place(drive: &MemberDrive, config: &Config, is_first_start: bool) -> Result<(), DriveError> {
    let needs_no_record = is_data_directory(drive, config);
    if needs_no_record && is_first_start {
        return Ok(());
    }
    match record::inspect(drive.spec.clone()).contents {
        DriveContents::Formatted(found) if found.record == drive.record => Ok(()),
        DriveContents::Store(_) if needs_no_record => Ok(()),
        DriveContents::Formatted(_) => Err(DriveError::Refused("it holds another drive".to_owned())),
        DriveContents::Empty => Err(DriveError::Refused("it is empty or not mounted".to_owned())),
        DriveContents::Store(_) => Err(DriveError::Refused(HAS_OWN_STORE.to_owned())),
        DriveContents::Unusable(problem) | DriveContents::OtherFormat(problem) => {
            Err(DriveError::Refused(problem))
        }
    }
}

/// Locks the drive, and derives its options from those of a host with `drives` drives.
/// Blocks while the drive hangs.
pub(super) fn drive_options(
    drive: &MemberDrive,
    mut config: Config,
    drives: usize,
    watch: Arc<StartWatch>,
) -> Result<DriveOptions, DriveError> {
    let path = drive.spec.directory.clone();
    let directory = DataDir::hold_with(&path, |delay| watch.waiting(|_| std::thread::sleep(delay)))?;
    let is_data_directory = is_data_directory(drive, &config);
    if let Some(cluster) = &mut config.cluster {
        // Each drive has its own copy of a secret that no option gives.
        if config.drives.is_data_directory && cluster.secret_file == Some(config.data.join(SECRET_FILE)) {
            cluster.secret = None;
            cluster.secret_file = None;
        }
        let bootstraps = cluster.bootstraps;
        *cluster = cluster.for_drive(&drive.record, &path).map_err(ServeError::from)?;
        if is_data_directory {
            cluster.bootstraps = bootstraps;
        }
    }
    if !is_data_directory {
        config.devices = Vec::from_iter(drive.spec.device.clone());
    }
    config.data = path.clone();
    let store = directory.store()?;
    let shards = shards::choose_count(&config, drives, drive, store.as_ref()).map_err(ServeError::from)?;
    let shards = shards.min(directory.volumes_max());
    let drive = Arc::new(LocalDriveName { id: DriveId(drive.record.id), path });
    Ok(DriveOptions { config, shards, directory, drive, watch, metadata_corruption: None })
}

/// Returns the banner's line about a drive that does not serve.
pub(super) fn banner_remark(drive: &LocalDriveStatus) -> Option<String> {
    let path = drive.path.as_ref()?.display();
    Some(match drive.problem.as_deref()? {
        // The banner does not wait until every drive has received its first lease.
        NO_LEASE => format!("note        {path} is still joining the Raft quorum; see `stria drive list`"),
        problem => format!("WARNING     {path} is not in use: {problem}; see `stria drive list`"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_does_not_warn_of_a_drive_that_waits_for_its_lease() {
        let remark = |problem: &str| {
            let problem = Some(problem.to_owned());
            let drive = LocalDriveStatus { path: Some("/d".into()), problem, ..Default::default() };
            banner_remark(&drive).expect("a remark")
        };
        assert!(remark(NO_LEASE).starts_with("note        /d is still joining"));
        assert!(remark("it is empty").starts_with("WARNING     /d is not in use"));
    }
}
