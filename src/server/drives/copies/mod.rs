//! `stria serve --from-copies`: holds the drives back until the operator has recovered them.
//!
//! A waiting host reads its copies (`drive`), but starts none of them, so nothing votes, peers or
//! serves. The host on which the operator runs `stria cluster recover --from-copies` coordinates
//! the others (`coordinator`), and `stria_supervisor::copies` makes the plan. Once every drive has
//! stored its part, the hosts start as after any other stop.
//!
//! Runs on the control thread, except for the calls that may block on a drive.

mod coordinator;
mod drive;
mod restore_id;

use std::{cell::RefCell, collections::BTreeMap, path::PathBuf, rc::Rc, time::Duration};

use serde::{Deserialize, Serialize};
use stria_api::drives::{AWAITS_RECOVERY_FROM_COPIES, DriveCondition, LocalDriveStatus};
use stria_datadir::{
    drives::inventory::{Inventory, MemberDrive},
    read_credentials,
};
use stria_peer::{
    Cancellation,
    copies::{self as channel, CopiesClient},
    identity::Identity,
};
use stria_placement::{CopyRecovery, DriveId, RaftPosition};
use stria_supervisor::copies::{DriveCopy, NewestMetadata, newest_copy};
use tokio::{
    net::TcpListener,
    sync::{Mutex, Semaphore, mpsc},
    time::{sleep, timeout},
};

use self::drive::HeldCopy;
pub(super) use self::restore_id::set_aside_other_recoveries;
use super::DriveError;
use crate::{
    admin::drives::DriveRequest,
    serve::{Host, ServeError, blocking},
    task,
};

/// The longest time for which a request waits for a drive that is being read or written.
const DRIVE_WAIT: Duration = Duration::from_secs(30);
/// A drive that takes longer to read no longer delays the others, because it may hang.
const READ_TURN: Duration = Duration::from_secs(300);
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The time that a host leaves for its last responses before it starts its drives.
const RESPONSE_GRACE: Duration = Duration::from_millis(200);

/// A request of the coordinator.
#[derive(Clone, Serialize, Deserialize)]
enum CopiesRequest {
    /// Asks for a [`HostCopies`], whose metadata is not that of a lost drive.
    Describe { lost: Vec<DriveId> },
    /// Has these drives store their part of a recovery.
    Apply(Vec<DriveId>, Box<RecoveryOrder>),
    /// Lets the host start, provided that its drives have stored the recovery with this id.
    Start(u64),
}

/// The part of a confirmed plan that the drives carry out.
#[derive(Clone, Default, Serialize, Deserialize)]
struct RecoveryOrder {
    leader: DriveId,
    /// The end of the leader's Raft log when the plan was made.
    log_end: RaftPosition,
    /// The members that are removed.
    lost: Vec<DriveId>,
    /// Those, the former members, and all other drives whose copies take no part.
    given_up: Vec<DriveId>,
    last_bucket_id: Option<u64>,
    recovery: CopyRecovery,
}

/// The response to every request. Only [`CopiesRequest::Describe`] fills it.
#[derive(Default, Serialize, Deserialize)]
struct HostCopies {
    /// Tells the host's own seed, and two addresses of one host, from the others.
    process_id: u64,
    copies: Vec<DriveCopy>,
    /// The metadata of the [`newest_copy`] among them.
    newest: Option<NewestMetadata>,
    /// The reason why each other drive has no usable copy.
    problems: Vec<String>,
}

/// A drive of the waiting host.
struct WaitingDrive {
    member: MemberDrive,
    /// Locked while the drive is being read or written. The error is the drive's problem.
    held: Rc<Mutex<Result<HeldCopy, String>>>,
}

/// A host that waits for the recovery.
struct WaitingHost {
    host: Rc<Host>,
    process_id: u64,
    drives: Vec<WaitingDrive>,
    /// The drives that are empty or damaged, with their problems.
    idle: BTreeMap<PathBuf, String>,
    /// Set once a drive has provided the cluster secret.
    identity: tokio::sync::watch::Sender<Option<Identity>>,
    /// The restore id that each drive has stored in this process.
    applied: RefCell<BTreeMap<DriveId, u64>>,
    /// Held while this host coordinates.
    coordinating: Mutex<()>,
    started: Cancellation,
}

/// Reads the copies in `inventory`, and returns once they are recovered and may start.
///
/// # Errors
/// If the peer port cannot be used.
pub(super) async fn wait_for_recovery(
    host: &Rc<Host>,
    inventory: &Inventory,
    requests: &mut mpsc::Receiver<DriveRequest>,
) -> Result<(), DriveError> {
    let listener = host.copies_listener.take().map(TcpListener::from_std).transpose();
    let listener = listener.map_err(ServeError::Reactor)?;
    let waiting = Rc::new(WaitingHost::new(host, inventory));
    let readers = Rc::new(Semaphore::new(host.config.cores.into()));
    for nth in 0..waiting.drives.len() {
        let (waiting, readers) = (waiting.clone(), readers.clone());
        task::spawn_local(async move { waiting.read(&waiting.drives[nth], &readers).await });
    }
    let started = async {
        waiting.started.run(remind_operator()).await;
        drop(waiting.coordinating.lock().await);
        sleep(RESPONSE_GRACE).await;
    };
    tokio::select! {
        biased;
        () = started => {}
        () = waiting.serve_hosts(listener) => {}
        () = waiting.serve_admin_port(requests) => {}
    }
    // A lost drive may still hang, and keeps its lock.
    let held = waiting.drives.iter().filter_map(|drive| drive.held.try_lock().ok());
    let held = Vec::from_iter(held.map(|mut held| std::mem::replace(&mut *held, Err(String::new()))));
    blocking(move || drop(held)).await;
    tracing::warn!(
        "recovered from copies; omit --from-copies at the next start, and run `stria cluster recover --resume` once you have checked the data"
    );
    Ok(())
}

async fn remind_operator() {
    loop {
        tracing::warn!(
            "waiting for `stria cluster recover --from-copies`; start all hosts with --from-copies, and run that command on one of them"
        );
        sleep(LOG_INTERVAL).await;
    }
}

impl WaitingDrive {
    fn id(&self) -> DriveId {
        DriveId(self.member.record.id)
    }

    /// Calls `inspect` with the copy, or returns its problem.
    fn inspect<T>(&self, inspect: impl FnOnce(&HeldCopy) -> T) -> Result<T, String> {
        match self.held.try_lock().as_deref() {
            Ok(held) => held.as_ref().map(inspect).map_err(String::clone),
            Err(_) => Err("it is still being read or written".to_owned()),
        }
    }
}

impl WaitingHost {
    fn new(host: &Rc<Host>, inventory: &Inventory) -> Self {
        let drive = |member: &MemberDrive| WaitingDrive {
            member: member.clone(),
            held: Rc::new(Mutex::new(Err("it has not been read yet".to_owned()))),
        };
        Self {
            host: host.clone(),
            process_id: stria_datadir::random_uuid() as u64,
            drives: inventory.members.iter().map(drive).collect(),
            idle: inventory
                .idle
                .iter()
                .map(|idle| (idle.spec.directory.clone(), idle.problem.clone()))
                .collect(),
            identity: Default::default(),
            applied: RefCell::default(),
            coordinating: Mutex::new(()),
            started: Cancellation::default(),
        }
    }

    /// Reads one copy. `readers` limits the memory and the threads of all drives.
    async fn read(&self, drive: &WaitingDrive, readers: &Semaphore) {
        let mut held = drive.held.lock().await;
        let turn = readers.acquire().await;
        let mut reading = std::pin::pin!(HeldCopy::read(&self.host, drive.member.clone()));
        let outcome = timeout(READ_TURN, &mut reading).await;
        drop(turn);
        *held = match outcome {
            Ok(outcome) => outcome,
            Err(_) => reading.await,
        };
        match &*held {
            Ok(copy) if self.identity.borrow().is_none() => {
                let (host, certificate) = (self.host.id, self.host.certificate());
                self.identity.send_replace(
                    copy.secret().map(|secret| Identity::with_options(host, secret, 0, certificate)),
                );
            }
            Ok(_) => {}
            Err(problem) => tracing::warn!(drive = %drive.member.spec, problem, "cannot use this copy"),
        }
    }

    async fn serve_hosts(self: &Rc<Self>, listener: Option<TcpListener>) {
        let identity =
            self.identity.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let Some((listener, identity)) = listener.zip(identity) else { return std::future::pending().await };
        let this = self.clone();
        let respond = async move |client: CopiesClient, request: Vec<u8>| {
            let response = match serde_json::from_slice(&request) {
                Ok(request) if this.trusts(&client).await => this.handle(request).await,
                Ok(_) => {
                    Err("its metadata does not trust this host; run the command on another one".to_owned())
                }
                Err(error) => Err(format!("it runs another release: {error}")),
            };
            serde_json::to_vec(&response).expect("responses encode as JSON")
        };
        channel::serve(&listener, &identity, Rc::new(respond)).await;
    }

    /// A host without any metadata has only the secret to go by.
    async fn trusts(&self, client: &CopiesClient) -> bool {
        self.wait_for_drives(&[]).await;
        self.describe(&[]).newest.is_none_or(|newest| client.is_trusted_by(&newest.drives))
    }

    async fn serve_admin_port(self: &Rc<Self>, requests: &mut mpsc::Receiver<DriveRequest>) {
        while let Some(request) = requests.recv().await {
            let this = self.clone();
            task::spawn_local(async move {
                match request {
                    DriveRequest::LocalStatus(reply) | DriveRequest::List(reply) => {
                        drop(reply.send(this.status()))
                    }
                    DriveRequest::RootCredentials(reply) => drop(reply.send(this.root_credentials().await)),
                    DriveRequest::Change { reply, .. } => {
                        drop(reply.send(Err(format!(
                            "the drives cannot change now: {AWAITS_RECOVERY_FROM_COPIES}"
                        ))));
                    }
                    DriveRequest::LeavePair { reply, .. } => {
                        drop(reply.send(Err(AWAITS_RECOVERY_FROM_COPIES.to_owned())));
                    }
                    DriveRequest::RecoverFromCopies { lost, commits, reply } => {
                        drop(reply.send(coordinator::recover(&this, &lost, commits).await));
                    }
                }
            });
        }
        std::future::pending().await
    }

    fn status(&self) -> Vec<LocalDriveStatus> {
        let status = |path: &PathBuf, state, problem| LocalDriveStatus {
            host: self.host.config.host_name(),
            path: Some(path.clone()),
            state,
            problem: Some(problem),
            ..LocalDriveStatus::default()
        };
        let members = self.drives.iter().map(|drive| {
            let problem =
                drive.inspect(|_| ()).err().unwrap_or_else(|| AWAITS_RECOVERY_FROM_COPIES.to_owned());
            let status = status(&drive.member.spec.directory, DriveCondition::Starting, problem);
            LocalDriveStatus { drive_id: Some(drive.id().0), ..status }
        });
        let idle =
            self.idle.iter().map(|(path, problem)| status(path, DriveCondition::Failed, problem.clone()));
        members.chain(idle).collect()
    }

    async fn root_credentials(&self) -> Option<stria_base::Credentials> {
        if let Some(given) = self.host.config.given_root_credentials() {
            return Some(given);
        }
        let paths = Vec::from_iter(self.drives.iter().map(|drive| drive.member.spec.directory.clone()));
        blocking(move || paths.iter().find_map(|path| read_credentials(path).ok()?)).await
    }

    async fn handle(&self, request: CopiesRequest) -> Result<HostCopies, String> {
        match request {
            CopiesRequest::Describe { lost } => {
                self.wait_for_drives(&lost).await;
                return Ok(self.describe(&lost));
            }
            _ if self.started.is_cancelled() => return Err("it has started already".to_owned()),
            CopiesRequest::Apply(drives, order) => self.apply(&drives, Rc::new(*order)).await?,
            CopiesRequest::Start(id) if self.applied.borrow().values().any(|applied| *applied != id) => {
                return Err("another recovery is running at the same time".to_owned());
            }
            CopiesRequest::Start(_) => drop(self.started.cancel()),
        }
        Ok(HostCopies::default())
    }

    async fn wait_for_drives(&self, lost: &[DriveId]) {
        let all_unlocked = async {
            for drive in self.drives.iter().filter(|drive| !lost.contains(&drive.id())) {
                drop(drive.held.lock().await);
            }
        };
        let _ = timeout(DRIVE_WAIT, all_unlocked).await;
    }

    fn describe(&self, lost: &[DriveId]) -> HostCopies {
        let mut described = HostCopies { process_id: self.process_id, ..HostCopies::default() };
        let problem_of = |path: &PathBuf, problem: &str| {
            format!("{}:{}: {problem}", self.host.config.host_name(), path.display())
        };
        for drive in &self.drives {
            match drive.inspect(|held| held.copy.clone()) {
                Ok(copy) => described.copies.push(copy),
                Err(problem) => described.problems.push(problem_of(&drive.member.spec.directory, &problem)),
            }
        }
        described.problems.extend(self.idle.iter().map(|(path, problem)| problem_of(path, problem)));
        let newest = newest_copy(&described.copies, lost).map(|copy| copy.drive);
        let newest = self.drives.iter().find(|drive| Some(drive.id()) == newest);
        described.newest = newest.and_then(|drive| drive.inspect(HeldCopy::metadata).ok());
        described
    }

    /// Has `drives` store their part of `order`. Each does so in a task of its own, which a closed
    /// connection does not cancel.
    async fn apply(&self, drives: &[DriveId], order: Rc<RecoveryOrder>) -> Result<(), String> {
        let mut tasks = Vec::new();
        for drive in self.drives.iter().filter(|drive| drives.contains(&drive.id())) {
            self.applied.borrow_mut().insert(drive.id(), order.recovery.id);
            let (held, order) = (drive.held.clone(), order.clone());
            let task = task::spawn_local(async move {
                let mut held = held.lock().await;
                let copy = std::mem::replace(&mut *held, Err(String::new()));
                *held = async { copy?.apply(RecoveryOrder::clone(&order)).await }.await;
                held.as_ref().map(drop).map_err(String::clone)
            });
            tasks.push((&drive.member.spec, task));
        }
        let deadline = tokio::time::Instant::now() + DRIVE_WAIT;
        for (spec, task) in tasks {
            let outcome = tokio::time::timeout_at(deadline, task).await.ok().and_then(Result::ok);
            let outcome = outcome.unwrap_or_else(|| Err("it does not respond".to_owned()));
            outcome.map_err(|problem| format!("{spec}: {problem}"))?;
        }
        Ok(())
    }
}
