//! Resets the Raft voters of a running host that has lost its quorum for good.
//!
//! The surviving drives are stopped, a [`RaftReset`] makes one of them the only voter of a new
//! generation, and they start again. The reset is one transaction, so a crash leaves either the old
//! cluster or the survivors alone. The new generation does not admit the lost drives, which can
//! therefore return only as empty ones.

use std::{path::PathBuf, rc::Rc, time::Duration};

use stria_api::drives::DriveCondition;
use stria_datadir::{DataDir, MetadataLocation, drives::record::REMOVED_FILE};
use stria_env::sync::join_all;
use stria_meta::{MetaStore, MetadataProcess, raft::RaftReset};
use stria_s3::config::settings::compile;
use tokio::time::{sleep, timeout};

use super::{DriveError, DriveManager, START_POLL_INTERVAL, commands::refused, managed::ManagedDrive};
use crate::{
    serve::{ServeError, blocking, end_process},
    task,
};

/// The longest wait for a survivor to stop, for its reset, and for it to serve.
const SURVIVOR_TIMEOUT: Duration = Duration::from_secs(15);

impl DriveManager {
    /// Runs `reset` while `survivors` are stopped. Also returns them as they are restarted.
    pub(super) async fn while_stopped<T>(
        &self,
        survivors: &[Rc<ManagedDrive>],
        reset: impl Future<Output = Result<T, DriveError>>,
    ) -> (Result<T, DriveError>, Vec<Rc<ManagedDrive>>) {
        let stops = join_all(survivors.iter().map(|drive| timeout(SURVIVOR_TIMEOUT, drive.stop()))).await;
        let outcome = match survivors.iter().zip(stops).find(|(_, stop)| stop.is_err()) {
            None => reset.await,
            // The directory stays locked until the old incarnation has released it.
            Some((drive, _)) => refused(format!(
                "{} does not respond\nhint: name the drive that has failed",
                drive.member.spec.directory.display()
            )),
        };
        let mut restarted = Vec::new();
        for drive in self.drives.borrow_mut().iter_mut() {
            if survivors.iter().any(|survivor| Rc::ptr_eq(drive, survivor)) {
                *drive = ManagedDrive::start(drive.member.clone(), &self.host);
                restarted.push(drive.clone());
            }
        }
        (outcome, restarted)
    }
}

/// Waits a while for `drives` to serve, and returns whether all do.
pub(super) async fn wait_until_up(drives: &[Rc<ManagedDrive>]) -> bool {
    let serving = async {
        while !drives.iter().all(|drive| drive.condition().0 == DriveCondition::Up) {
            sleep(START_POLL_INTERVAL).await;
        }
    };
    timeout(SURVIVOR_TIMEOUT, serving).await.is_ok()
}

/// Calls `work` with the Raft log of the stopped drive in `directory`, or `None` if it has lost its
/// metadata. A child process opens the log, so that a failing drive can neither crash the server
/// nor block later commands.
pub(super) async fn with_log<T: Send + 'static>(
    directory: PathBuf,
    work: impl FnOnce(Option<RaftReset>) -> Result<T, DriveError> + Send + 'static,
) -> Result<T, DriveError> {
    let spawned = blocking(|| MetadataProcess::spawn(MetadataProcess::command())).await;
    let (process, control) = spawned.map_err(ServeError::Reactor)?;
    let read_and_work = blocking(move || {
        let directory = DataDir::hold(&directory)?;
        if directory.records().contains(REMOVED_FILE) {
            return refused(format!(
                "{} was given up earlier, and lacks all later writes\nhint: bring back the drive that has continued without it",
                directory.path().display()
            ));
        }
        let store = match directory.metadata()? {
            MetadataLocation::Directory(path) => MetaStore::open_to_read_in(&process, &path, compile),
            region => region.open(),
        };
        work(store.and_then(RaftReset::read).map_err(ServeError::from)?)
    });
    let outcome = timeout(SURVIVOR_TIMEOUT, read_and_work).await;
    // The drive's next metadata process waits for the lock of this one.
    task::spawn_local(async move { end_process(Some(&control)).await });
    outcome.unwrap_or_else(|_| {
        refused("a remaining drive does not respond, so the outcome is unknown\nhint: see `stria drive list`")
    })
}
