//! The start of every host: runs all of its drives in one process.
//!
//! Each drive is a complete data directory, or a device with the same contents. Logs, indexes,
//! metadata and keys thus survive a drive through the cluster's protocols. The directory of
//! `--data` is a drive like any other, except that it forms no cluster by itself. The
//! [`DriveManager`] is not on the data path:
//!
//! - It starts each formatted drive, and restarts those that stop (`managed`). A drive that
//!   keeps failing is marked out, so that its data is rebuilt at once.
//! - It starts a drive that returns after it was missing at the start (`idle`).
//! - It lists, adds, removes and replaces drives (`commands`), and remembers them (`remembered`).
//! - On command, it lets one drive of a mirror continue without the other (`mirror`), or one host
//!   of a pair (`pair`).
//! - With `--from-copies`, it starts no drive until the operator has recovered them (`copies`).
//! - It ends the host once no drive is left that could serve again.
//!
//! Everything runs on the control thread, except for calls that may block on a drive.

mod commands;
mod conversion;
mod copies;
mod error;
mod idle;
mod managed;
mod mirror;
mod names;
mod pair;
mod remembered;
mod removal;
mod reset;
mod shards;

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use stria_api::drives::DriveCondition;
use stria_config::Config;
use stria_datadir::{
    DataDir, DataDirError,
    drives::{
        DrivesConfig,
        inventory::{IdleDrive, Inventory, MemberDrive},
        list::{FoundDrives, ListedDrive},
        record::{DRIVE_FILE, DriveContents, InspectedDrive},
    },
};
use stria_placement::{DriveId, HostId};
use tokio::{
    sync::{Mutex, mpsc},
    time::sleep,
};

pub use self::error::DriveError;
use self::managed::ManagedDrive;
use crate::{
    admin::{drives::DriveSender, period::next_period},
    serve::{
        DriveFault, Host, HostDrives, Ports, ServeError, StopSignals, banner::Banner, cluster::JoinError,
        fit_cores,
    },
    task,
};

const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
const END_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The start fails once every drive has failed this often.
const START_ATTEMPTS: u32 = 3;
/// Once a drive serves, the banner waits this long for the others.
const STRAGGLER_WAIT: Duration = Duration::from_secs(30);
/// The time that the drives get to close after their logs are sealed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests of the admin port that wait for the manager.
const REQUESTS_MAX: usize = 64;

/// The drives of a host.
struct DriveManager {
    host: Rc<Host>,
    config: DrivesConfig,
    /// Whether this start has created a store, because all drives were empty.
    is_new_store: bool,
    drives: RefCell<Vec<Rc<ManagedDrive>>>,
    idle: RefCell<Vec<IdleDrive>>,
    /// The new drives whose formatting has not ended. Their ids are taken.
    formatting: RefCell<Vec<MemberDrive>>,
    /// All drives of the host, in the order of their ids; empty unless a command has added one.
    /// A change replaces the allocation, so a comparison of pointers finds the outdated copies.
    listed: RefCell<Rc<[ListedDrive]>>,
    /// Held during a change of the drives.
    changing: Mutex<()>,
}

/// Serves until a signal stops the process. `print` outputs one line for the operator.
///
/// # Errors
/// See [`DriveError`].
pub fn serve(mut config: Config, print: &mut dyn FnMut(&str)) -> Result<(), DriveError> {
    if config.drives.is_data_directory && stria_datadir::raw::is_device(&config.data) {
        return Err(DataDirError::NotADirectory(config.data.display().to_string()).into());
    }
    let found = FoundDrives::find_at_start(&config.drives);
    config.drives.drives = found.named(&config.drives);
    let drives = config.drives.clone();
    let count = found.drives.len();
    config.reserve_memory_for_drives(count);
    fit_cores(&mut config);
    let ports = Ports::bind(&config, count)?;
    let mut inventory = prepare_drives(&config, &found)?;
    let Inventory { members, idle } = &inventory;
    let is_new_store = !drives.joins_other_servers
        && found.drives.iter().all(|drive| matches!(drive.contents, DriveContents::Empty));
    for spec in found.ignored() {
        tracing::warn!(drive = %spec, "starting without this drive, because the drive that lists it was moved or copied; if it was moved, pass this one with --drive too");
    }
    log_idle_drives(idle);
    shards::ensure_cores(&mut config, count, members)?;
    let (first, (sender, mut requests)) =
        (&members.first().ok_or(DriveError::AllFailed)?.record, mpsc::channel(REQUESTS_MAX));
    let host_drives = HostDrives {
        host: HostId(drives.host_id.unwrap_or(first.host_id())),
        initial_drives: first.initial_drives.iter().copied().map(DriveId).collect(),
        requests: DriveSender(sender),
    };
    Host::run(config, ports, host_drives, async |host, signals| {
        if host.config.is_from_copies {
            tokio::select! {
                recovered = copies::wait_for_recovery(host, &inventory, &mut requests) => recovered?,
                () = signals.recv() => return Ok(()),
            }
        }
        let logged = inventory.idle.len();
        copies::set_aside_other_recoveries(&mut inventory).await;
        let Inventory { members, idle } = inventory;
        log_idle_drives(&idle[logged..]);
        if members.is_empty() {
            return Err(DriveError::AllRejected);
        }
        let manager = Rc::new(DriveManager {
            host: host.clone(),
            is_new_store,
            config: drives,
            drives: RefCell::new(members.into_iter().map(|drive| ManagedDrive::start(drive, host)).collect()),
            idle: RefCell::new(idle),
            formatting: RefCell::default(),
            listed: RefCell::new(found.listed.into()),
            changing: Mutex::new(()),
        });
        manager.update_entries();
        task::spawn_local(manager.clone().serve_requests(requests));
        if host.config.cluster.is_some() {
            task::spawn_local(manager.clone().reconcile());
        }
        for drive in manager.idle.borrow().iter() {
            task::spawn_local(manager.clone().await_return(drive.spec.clone()));
        }
        manager.run(signals, print).await
    })
}

fn log_idle_drives(idle: &[IdleDrive]) {
    for IdleDrive { spec, problem, .. } in idle {
        tracing::warn!(drive = %spec, problem, "starting without this drive");
    }
}

/// Sorts the drives of a starting host, and formats those of a new one.
fn prepare_drives(config: &Config, found: &FoundDrives) -> Result<Inventory, DriveError> {
    found.check_complete()?;
    let has_served = |drive: &InspectedDrive| match &drive.contents {
        DriveContents::Formatted(formatted) => formatted.has_started,
        DriveContents::Store(_) => config.drives.is_data_directory,
        DriveContents::OtherFormat(_) => true,
        DriveContents::Empty | DriveContents::Unusable(_) => false,
    };
    // Nothing may be formatted or converted in place of the copies.
    if config.is_from_copies && !found.drives.iter().any(has_served) {
        return Err(DriveError::NoCopies);
    }
    let has_added_drives = !found.listed.is_empty();
    if let Some(cluster) = &config.cluster
        && (has_added_drives || !config.drives.is_data_directory)
    {
        return Ok(Inventory::prepare(&config.drives, found.drives.clone(), cluster.secret.is_some())?);
    }
    // `hold` creates the directory, in which the host may open its logs.
    if has_added_drives || DataDir::hold(&config.data)?.records().contains(DRIVE_FILE) {
        return Err(ServeError::from(JoinError::DriveOfServer).into());
    }
    Ok(Inventory::of_data_directory(&config.drives))
}

impl DriveManager {
    fn drives(&self) -> Vec<Rc<ManagedDrive>> {
        self.drives.borrow().clone()
    }

    async fn run(&self, signals: &mut StopSignals, print: &mut dyn FnMut(&str)) -> Result<(), DriveError> {
        let start = async {
            self.wait_for_start().await?;
            self.host.finish_start().await;
            self.print_banner(print);
            loop {
                next_period(END_CHECK_INTERVAL).await;
                if let Some(outcome) = self.final_outcome() {
                    return outcome;
                }
            }
        };
        tokio::select! {
            outcome = start => return outcome,
            () = signals.recv() => {}
        }
        // Without a listener, nothing has been acknowledged.
        if self.host.listen_address().is_some() {
            let drives = self.drives();
            drives.iter().for_each(|drive| drive.cancel_start());
            self.host.shut_down(signals, print).await?;
            if let [only] = &drives[..] {
                only.close().await;
                only.take_final_error().map_or(Ok(()), Err)?;
            } else {
                // A lost file has been logged, and the other drives have its data.
                let closing = stria_env::sync::join_all(drives.iter().map(|drive| drive.close()));
                let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
            }
            self.host.end_cores().await;
            print("stopped; everything acknowledged is on disk");
        }
        Ok(())
    }

    /// Returns the outcome of the process if the cluster has removed or rejected every drive.
    fn final_outcome(&self) -> Option<Result<(), DriveError>> {
        let mut drives = self.drives();
        drives.retain(|drive| !drive.is_removed());
        if !drives.iter().all(|drive| drive.is_rejected()) {
            return None;
        }
        Some(match &drives[..] {
            // The operator has asked for this. Only a later start is an error.
            [] if self.host.is_ready() => {
                tracing::info!("{}", DriveFault::Removed);
                Ok(())
            }
            [only] => Err(only.take_final_error().unwrap_or(DriveError::AllRejected)),
            _ => Err(DriveError::AllRejected),
        })
    }

    /// Waits until a drive serves, and the others have started, failed or taken too long.
    async fn wait_for_start(&self) -> Result<(), DriveError> {
        let mut serving_since = None;
        loop {
            let drives = self.drives();
            let is_up = |state| matches!(state, DriveCondition::Up | DriveCondition::Unavailable);
            let up = drives.iter().filter(|drive| is_up(drive.condition().0)).count();
            let failed = drives.iter().filter(|drive| drive.failures() > 0 || drive.is_removed()).count();
            // The other drives have the same metadata, and might wait forever for a quorum.
            if let Some(error) = drives.iter().find_map(|drive| drive.outdated_metadata()) {
                return Err(error.into());
            }
            self.final_outcome().transpose()?;
            // A command may have stopped the last drive in order to restart it.
            let is_hopeless =
                |drive: &Rc<ManagedDrive>| drive.is_rejected() || drive.failures() >= START_ATTEMPTS;
            if up == 0 && drives.iter().all(is_hopeless) && self.changing.try_lock().is_ok() {
                return Err(DriveError::AllFailed);
            }
            if up > 0
                && (up + failed >= drives.len()
                    || serving_since.get_or_insert_with(Instant::now).elapsed() >= STRAGGLER_WAIT)
            {
                return Ok(());
            }
            // Each poll visits all drives, and more drives take longer to start.
            sleep(START_POLL_INTERVAL.max(Duration::from_millis(drives.len() as u64))).await;
        }
    }

    fn print_banner(&self, print: &mut dyn FnMut(&str)) {
        let drives = self.drives();
        let describe =
            |drive: &Rc<ManagedDrive>| format!("drive       {}   {}", drive.member.spec, drive.condition().0);
        let mut remarks = Vec::new();
        if self.config.may_share_file_system {
            remarks.push("note        drives may share a file system; use this only for testing".to_owned());
        }
        if self.is_new_store {
            remarks.push("note        created a new, empty store; if this host has served before, stop it and mount its drives".to_owned());
        }
        remarks.extend(self.expected_drives().iter().filter_map(managed::banner_remark));
        let ready: Vec<_> = drives.iter().flat_map(|drive| drive.take_start_reports()).collect();
        Banner { host: &self.host, ready: &ready }.print(
            &Vec::from_iter(drives.iter().map(describe)),
            &remarks,
            print,
        );
    }
}
