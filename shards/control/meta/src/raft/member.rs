//! The handle through which other threads use a drive's Raft instance.

use std::{collections::BTreeSet, io, pin::Pin, sync::Arc, thread};

use stria_placement::{DriveId, RaftPosition};
use stria_supervisor::{MembershipChange, RaftStatus};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

use super::{
    StateDigests,
    lease::LEASE_EXPIRY,
    local::{LocalDrive, LocalDrives, LocalRole},
    network::{HostRequest, RaftTransport},
    recovery::MetadataRecovery,
    runtime::run_instance,
    worker::{RaftWorker, StatePublishers},
};
use crate::{
    Command, Compile, Consensus, ControlError, LeaseBasis, MemoryDisk, MetaStore, MetaStoreError, Snapshot,
    space_limit::MetadataSpace,
};

/// Capacity of the worker's request queue. Senders wait when it is full.
const QUEUE_CAPACITY: usize = 256;

/// The work of a Raft instance, which stays on one thread.
type WorkerTask = Pin<Box<dyn Future<Output = ()>>>;

/// A request from a [`RaftMember`] to its worker thread.
#[expect(clippy::large_enum_variant, reason = "most requests are proposals, and few wait at a time")]
pub(super) enum WorkerRequest {
    Propose(Command, oneshot::Sender<Result<Arc<Snapshot>, ControlError>>),
    HandleRpc(Vec<u8>, oneshot::Sender<Vec<u8>>),
    Bootstrap(BTreeSet<DriveId>),
    ReportRollback(oneshot::Sender<()>),
    ChangeMembership(MembershipChange),
    ConfirmState(oneshot::Sender<Option<Arc<Snapshot>>>),
    Scrub(oneshot::Sender<Result<(), MetaStoreError>>),
    Propagate(oneshot::Sender<()>),
    /// The worker signals completion of this and the following request by dropping the sender.
    TransferLeadership(oneshot::Sender<()>),
    ReleaseLease(oneshot::Sender<()>),
}

/// The progress of Raft as one drive knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftProgress {
    /// The current term. It rises with every election, even one that nobody wins.
    pub term: u64,
    /// The index of the last entry that is known to be committed.
    pub commit_index: u64,
}

/// A handle to this drive's Raft instance. Clones talk to the same worker thread.
#[derive(Clone)]
pub struct RaftMember {
    requests: mpsc::Sender<WorkerRequest>,
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) status: watch::Receiver<RaftStatus>,
    pub(super) published: watch::Sender<u64>,
    pub(super) applied: watch::Sender<RaftPosition>,
    pub(super) progress: watch::Sender<RaftProgress>,
    pub(super) local: LocalDrives,
    /// See [`Self::enable`].
    pub(super) is_enabled: watch::Sender<bool>,
    digests: watch::Receiver<StateDigests>,
    space: watch::Receiver<Option<MetadataSpace>>,
}

/// The worker thread of a [`RaftMember`]. Dropping it stops Raft and joins the thread.
pub struct RaftThread {
    local: LocalDrives,
    proposer: (DriveId, u64),
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        // The other drives elect a leader without waiting for this thread, which may be blocked.
        self.local.remove(self.proposer.0, self.proposer.1);
        self.stop = None;
        // A panic in the thread has already aborted the process (or fails the running test).
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl RaftMember {
    /// Starts the worker thread, which takes ownership of `store`. `proposer` is this drive's id
    /// and its incarnation, which must increase with every start of the drive. The status has the
    /// stored membership when this returns, so no voters mean that the drive belongs to no cluster.
    ///
    /// # Errors
    /// If the thread cannot be spawned or the log is unreadable.
    pub fn start<T: RaftTransport + Sync>(
        store: MetaStore,
        proposer: (DriveId, u64),
        transport: T,
        tuning: super::RaftTuning,
    ) -> Result<(Self, RaftThread), MetaStoreError> {
        let (started_sender, started) = std::sync::mpsc::sync_channel(1);
        let on_started = move |outcome| drop(started_sender.send(outcome));
        let (drive, mut handle, worker) = Self::create(store, proposer, transport, tuning, on_started);
        let span = tracing::Span::current();
        let thread = thread::Builder::new().name("metadata".into()).spawn(move || {
            let _entered = span.enter();
            match tokio::runtime::Builder::new_current_thread()
                .thread_name("meta-apply")
                .max_blocking_threads(1)
                .enable_all()
                .build()
            {
                Ok(runtime) => runtime.block_on(run_instance(false, worker())),
                // This drops `started_sender`, which reports the failure to the caller.
                Err(_) => drop(worker),
            }
        });
        handle.thread = Some(thread?);
        let stopped = || MetaStoreError::Io(io::Error::other("the metadata thread could not start"));
        started.recv().map_err(|_| stopped())??;
        Ok((drive, handle))
    }

    /// Like [`Self::start`], but uses no other thread. `spawn` gets the future that does all work
    /// of the instance. Not polling it equals a hung drive, and dropping it equals a crash.
    ///
    /// # Errors
    /// If the log is unreadable, or the future is dropped before Raft has started.
    pub async fn start_as_task<T: RaftTransport + Sync>(
        store: MetaStore,
        proposer: (DriveId, u64),
        transport: T,
        tuning: super::RaftTuning,
        spawn: impl FnOnce(WorkerTask),
    ) -> Result<(Self, RaftThread), MetaStoreError> {
        let (started_sender, started) = oneshot::channel();
        let on_started = move |outcome| drop(started_sender.send(outcome));
        let (drive, handle, worker) = Self::create(store, proposer, transport, tuning, on_started);
        spawn(Box::pin(run_instance(true, worker())));
        started.await.map_err(|_| MetaStoreError::ProcessExited)??;
        Ok((drive, handle))
    }

    /// Creates the handles, and a function that creates the worker on the thread that will run it.
    fn create<T: RaftTransport + Sync>(
        store: MetaStore,
        proposer: (DriveId, u64),
        transport: T,
        tuning: super::RaftTuning,
        on_started: impl FnOnce(Result<(), MetaStoreError>) + Send + 'static,
    ) -> (Self, RaftThread, impl FnOnce() -> WorkerTask + Send + 'static) {
        let (requests, queue) = mpsc::channel(QUEUE_CAPACITY);
        let (newest, snapshots) = watch::channel(store.snapshot());
        let (status_sender, status) = watch::channel(RaftStatus::default());
        let (new_digests, digests) = watch::channel(StateDigests::default());
        let publishers = StatePublishers { snapshots: newest, digests: new_digests, status: status_sender };
        let (stop, stopped) = oneshot::channel::<()>();
        // Cores that are not serving yet cannot expose a stale state, so other drives need not
        // wait.
        let published = watch::Sender::new(u64::MAX);
        let applied = watch::Sender::default();
        let local = transport.local_drives();
        let entry = LocalDrive {
            incarnation: proposer.1,
            role: LocalRole::Abstaining,
            campaign_deadline: None,
            status: status.clone(),
            applied: applied.subscribe(),
            published: published.subscribe(),
        };
        local.insert(proposer.0, entry);
        let handle = RaftThread { local: local.clone(), proposer, stop: Some(stop), thread: None };
        let is_enabled = watch::Sender::new(false);
        let space = store.space();
        let progress = watch::Sender::default();
        let drive = Self {
            requests,
            snapshots,
            status,
            published,
            applied,
            progress,
            local,
            is_enabled,
            digests,
            space,
        };
        let this = drive.clone();
        let worker = move || -> WorkerTask {
            Box::pin(async move {
                match RaftWorker::start(store, proposer, transport, publishers, this, tuning).await {
                    Ok(worker) => {
                        on_started(Ok(()));
                        worker.run(queue, stopped).await;
                    }
                    Err(error) => on_started(Err(error)),
                }
            })
        };
        (drive, handle, worker)
    }

    /// Lets this drive exchange votes and entries with the others. Call it once they have had the
    /// chance to show that its store is outdated.
    ///
    /// openraft resumes a stored leadership at once. A rolled-back leader would reuse the log ids
    /// of entries that it has forgotten, and its followers could not tell the two apart.
    pub fn enable(&self) {
        self.is_enabled.send_replace(true);
    }

    /// Marks an empty store as the replacement of a lost one. A drive that starts with it recovers
    /// its state from the other drives before it votes.
    ///
    /// # Errors
    /// When the mark cannot be written.
    pub fn prepare_recovery(store: &MetaStore) -> Result<(), MetaStoreError> {
        crate::repairs::record();
        MetadataRecovery::begin(store)
    }

    /// Returns an empty store in memory, which stands in for one that cannot be opened. A drive
    /// that starts with it takes no part in Raft. Its status reports the store as corrupt only once
    /// a leader can replace it.
    ///
    /// # Errors
    /// Never in practice, because the store does no I/O.
    pub fn placeholder_store(compile: Compile) -> Result<MetaStore, MetaStoreError> {
        let store = MetaStore::open_in_memory(&MemoryDisk::default(), || true, compile)?;
        MetadataRecovery::mark_placeholder(&store)?;
        Ok(store)
    }

    /// Durably withdraws this drive from Raft, because its store is older than the cluster has
    /// recorded. The status reports the store as corrupt only once a leader can replace it.
    pub async fn report_rollback(&self) {
        self.call(WorkerRequest::ReportRollback).await;
    }

    /// Sends a request to the worker and waits for the response. Returns `None` if there is none.
    async fn call<R>(&self, request: impl FnOnce(oneshot::Sender<R>) -> WorkerRequest) -> Option<R> {
        let (sender, response) = oneshot::channel();
        self.requests.send(request(sender)).await.ok()?;
        response.await.ok()
    }

    /// The position of the last applied entry. It is published after the state at that position.
    #[must_use]
    pub fn applied(&self) -> RaftPosition {
        *self.applied.borrow()
    }

    /// The current term and commit index. Does not wait for the worker.
    #[must_use]
    pub fn progress(&self) -> RaftProgress {
        *self.progress.borrow()
    }

    /// The digests of this drive's state, for comparison with those of the other drives.
    #[must_use]
    pub fn digests(&self) -> StateDigests {
        *self.digests.borrow()
    }

    /// Subscribes to the use of the smallest region of any drive; `None` if no drive has one.
    #[must_use]
    pub fn space(&self) -> watch::Receiver<Option<MetadataSpace>> {
        self.space.clone()
    }

    /// Hands leadership to another voter if this drive leads. Takes a few seconds at most.
    ///
    /// The transfer can fail, and this drive can win the next election. Callers therefore repeat
    /// it.
    pub async fn transfer_leadership(&self) {
        self.call(WorkerRequest::TransferLeadership).await;
    }

    /// Handles a request that arrived from another drive's [`RaftTransport`]. Returns `None` if
    /// Raft has stopped or this drive may not respond yet.
    pub async fn handle_request(&self, request: Vec<u8>) -> Option<Vec<u8>> {
        if !*self.is_enabled.borrow() {
            return None;
        }
        if let Ok(HostRequest::AwaitPublished(epoch)) = serde_json::from_slice(&request) {
            let is_serving = timeout(LEASE_EXPIRY, self.local.await_published(epoch)).await.ok()?;
            return serde_json::to_vec(&is_serving).ok();
        }
        self.call(|response| WorkerRequest::HandleRpc(request, response)).await
    }

    /// Initializes a new Raft cluster with these voters, which must all have empty logs. Does
    /// nothing if this drive already belongs to a cluster.
    pub async fn bootstrap(&self, members: BTreeSet<DriveId>) {
        // The caller watches `status` for the result.
        let _ = self.requests.send(WorkerRequest::Bootstrap(members)).await;
    }

    /// Starts a membership change. Does nothing unless this drive is the leader and no other change
    /// is in progress. Watch [`RaftMember::status`] for the result.
    pub async fn change_membership(&self, change: MembershipChange) {
        let _ = self.requests.send(WorkerRequest::ChangeMembership(change)).await;
    }

    /// Subscribes to the Raft status. The channel closes when Raft stops on this drive.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<RaftStatus> {
        self.status.clone()
    }
}

impl Consensus for RaftMember {
    async fn propose(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        let (outcome, decided) = oneshot::channel();
        let sent = self.requests.send(WorkerRequest::Propose(command, outcome)).await;
        sent.map_err(|_| ControlError::Unavailable)?;
        decided.await.unwrap_or(Err(ControlError::OutcomeUnknown))
    }

    fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.clone()
    }

    fn published(&self) -> watch::Sender<u64> {
        self.published.clone()
    }

    async fn confirmed_state(&self) -> Option<Arc<Snapshot>> {
        self.call(WorkerRequest::ConfirmState).await?
    }

    async fn renew_lease(&self) -> Option<LeaseBasis> {
        // The other drives do not wait for a recovering drive, and a stopped one gets no changes.
        if self.requests.is_closed() || self.status.borrow().is_recovering {
            return None;
        }
        self.local.read_index.renew(self).await
    }

    async fn scrub(&self) -> Result<(), ControlError> {
        self.call(WorkerRequest::Scrub).await.ok_or(ControlError::Unavailable)?.map_err(ControlError::Store)
    }

    async fn propagate(&self) -> Result<(), ControlError> {
        self.call(WorkerRequest::Propagate).await.ok_or(ControlError::Unavailable)
    }

    async fn release_lease(&self) {
        self.call(WorkerRequest::ReleaseLease).await;
    }
}
