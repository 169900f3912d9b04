//! The task that runs Raft on the metadata thread. It handles proposals, requests from other drives
//! and recovery.
//!
//! A proposal is resent to the current leader until one reports its commit, because a leader may
//! lose it in a restart or an election. It still takes effect only once; see `dedup`.

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use openraft::{ChangeMembers, Config, LogId, Raft, SnapshotPolicy, StorageHelper};
use serde::de::DeserializeOwned;
use stria_placement::{ClusterMap, DriveId, Feature, MapChange, SyncReport, SyncState};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{JoinSet, spawn_local},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{
    MembershipChange, Proposal, RaftFailure, RaftMember, RaftStatus, RaftTuning, RaftTypes, StateDigests,
    TransportError,
    admission::Admission,
    batch::{Batcher, ProposalBatch},
    election::{Elections, Eligibility},
    lease::{LEASE_EXPIRY, state_with_epoch},
    log::RaftLog,
    member::WorkerRequest,
    network::{self, ProposeResponse, RaftClientFactory, RaftRequest, RaftTransport},
    propagation::{Audience, Propagation, Unconfirmed},
    recovery::MetadataRecovery,
    state_machine::StateMachine,
};
use crate::{Command, ControlError, MetaError, MetaStore, MetaStoreError, Snapshot, space_limit};

/// Timeout for sending one snapshot chunk, and for installing the snapshot after the last one.
const SNAPSHOT_CHUNK_TIMEOUT_MS: u64 = 10_000;
/// Size of a snapshot chunk. Its JSON encoding is up to four times as large, and thus no larger
/// than a message with log entries.
const SNAPSHOT_CHUNK_BYTES: u64 = if cfg!(test) { 256 } else { 256 << 10 };
/// Entries between log compactions. A follower more than [`ENTRIES_KEPT`] behind gets a snapshot.
const ENTRIES_UNTIL_SNAPSHOT: u64 = if cfg!(test) { 40 } else { 1_000 };
const ENTRIES_KEPT: u64 = if cfg!(test) { 5 } else { 200 };
/// Timeout for committing a command; longer than an election.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for the leader's response before a request is sent again.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Wait for a response after which a leader on this host is probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Longest time between two updates of [`RaftStatus`].
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The same while all members are on this host, where only events change the status.
const QUIET_STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before a request to another drive is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Longest wait for another drive in the last steps of a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Time between two checks whether a scrub has ended.
const SCRUB_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which Raft waits for a scrub. A read that hangs then shows as a hung drive, instead
/// of keeping LMDB from reusing pages forever.
const BACKGROUND_SCRUB_MAX: Duration = Duration::from_secs(300);

fn config(tuning: RaftTuning) -> Config {
    Config {
        cluster_name: "stria".into(),
        heartbeat_interval: tuning.heartbeat_ms,
        election_timeout_min: tuning.election_ms,
        // `PreVote` starts the elections. This is only how long a follower refuses its vote after
        // a heartbeat.
        election_timeout_max: tuning.election_ms + 1,
        enable_elect: false,
        install_snapshot_timeout: SNAPSHOT_CHUNK_TIMEOUT_MS,
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        max_payload_entries: tuning.batch_entries,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_UNTIL_SNAPSHOT),
        replication_lag_threshold: ENTRIES_UNTIL_SNAPSHOT,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..Config::default()
    }
}

/// The channels through which the worker publishes its state to [`RaftMember`]s.
pub(super) struct StatePublishers {
    pub snapshots: watch::Sender<Arc<Snapshot>>,
    pub digests: watch::Sender<StateDigests>,
    pub status: watch::Sender<RaftStatus>,
}

/// A drive's Raft instance, with everything that its tasks share.
pub(super) struct RaftWorker<T> {
    raft: Raft<RaftTypes>,
    log: RaftLog,
    machine: StateMachine,
    admission: Admission,
    batcher: Rc<Batcher>,
    recovery: Rc<MetadataRecovery>,
    elections: Elections<T>,
    transport: T,
    /// This drive's id and its incarnation.
    proposer: (DriveId, u64),
    drive: RaftMember,
    status: watch::Sender<RaftStatus>,
    /// Whether this drive is transferring its leadership, and therefore accepts no proposals.
    is_transferring: Cell<bool>,
    /// Whether this drive has committed its mark in the history, which precedes all its commands.
    has_marked_history: Cell<bool>,
    tuning: RaftTuning,
}

impl<T: RaftTransport + Sync> RaftWorker<T> {
    pub async fn start(
        store: MetaStore,
        proposer: (DriveId, u64),
        transport: T,
        StatePublishers { snapshots, digests, status }: StatePublishers,
        drive: RaftMember,
        tuning: RaftTuning,
    ) -> Result<Rc<Self>, MetaStoreError> {
        let log = RaftLog::new(store.database().clone());
        let recovery = Rc::new(MetadataRecovery::load(&log)?);
        let admission = Admission::new(&store);
        let machine = StateMachine::new(store, proposer, snapshots, digests)?;
        let config =
            Arc::new(config(tuning).validate().map_err(|error| MetaStoreError::Raft(error.to_string()))?);
        let votes = watch::Sender::default();
        let clients = RaftClientFactory {
            transport: transport.clone(),
            votes: votes.clone(),
            recovery: recovery.clone(),
            is_enabled: drive.is_enabled.subscribe(),
        };
        // A leader that was removing itself cannot campaign, and may alone have that entry.
        let membership = StorageHelper::new(&mut log.clone(), &mut machine.clone()).get_membership().await;
        let membership = membership.map_err(|error| MetaStoreError::Raft(error.to_string()))?;
        let voter = membership.effective().voter_ids().find(|voter| *voter == proposer.0);
        let raft =
            Raft::new(proposer.0, config, clients, log.without_leadership_of(voter), machine.clone()).await;
        let raft = raft.map_err(|error| MetaStoreError::Raft(error.to_string()))?;
        // Raft's metrics lack the stored membership until its task serves requests. A failure shows
        // in the status.
        let _ = raft.with_raft_state(|_| ()).await;
        let elections =
            Elections::new(raft.clone(), transport.clone(), drive.local.clone(), proposer, tuning, votes);
        let is_transferring = Cell::new(false);
        let batcher = Batcher::new(raft.clone(), tuning);
        let worker = Rc::new(Self {
            raft,
            log,
            machine,
            admission,
            batcher,
            recovery,
            elections,
            transport,
            proposer,
            drive,
            status,
            is_transferring,
            has_marked_history: Cell::new(false),
            tuning,
        });
        worker.publish_status();
        Ok(worker)
    }

    /// Handles requests until `stopped` fires or Raft fails.
    pub async fn run(
        self: Rc<Self>,
        mut queue: mpsc::Receiver<WorkerRequest>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        if !self.recovery.is_done() {
            spawn_local(self.clone().recover());
        }
        let mut metrics = self.raft.metrics();
        let mut status = self.status.subscribe();
        let mut local_drives = self.drive.local.running.subscribe();
        let mut votes = self.elections.votes.subscribe();
        let mut database_lost = self.log.database.lost();
        while self.publish_status() {
            let is_quiet = self.elections.is_one_host() && !self.status.borrow().is_disk_full;
            let next_status = Instant::now() + if is_quiet { QUIET_STATUS_INTERVAL } else { STATUS_INTERVAL };
            let next_update = self.elections.update(self.eligibility()).await.unwrap_or(next_status);
            if let Some(index) = self.log.purge_point() {
                spawn_local(self.clone().purge_log(index));
            }
            tokio::select! {
                request = self.serve_rpcs(&mut queue) => match request {
                    Some(request) => drop(spawn_local(self.clone().execute(request))),
                    None => break,
                },
                changed = metrics.changed() => if changed.is_err() {
                    self.publish_status();
                    break;
                },
                error = &mut database_lost => {
                    let failure = RaftFailure::Storage(error.to_string());
                    self.status.send_modify(|status| _ = status.failure.get_or_insert(failure));
                    break;
                }
                _ = local_drives.changed(), if self.elections.takes_part() => {}
                _ = votes.changed() => {}
                _ = status.changed() => {}
                () = sleep_until(next_update.min(next_status)) => {}
                _ = &mut stopped => break,
            }
        }
        self.drive.local.remove(self.proposer.0, self.proposer.1);
        // Use a timeout, because Raft may be blocked on a full disk.
        let _ = timeout(SHUTDOWN_TIMEOUT, self.raft.shutdown()).await;
    }

    /// Serves the requests of other drives until any other request arrives, and returns that. Their
    /// effects show in Raft's metrics, so they need no update of the status themselves.
    async fn serve_rpcs(self: &Rc<Self>, queue: &mut mpsc::Receiver<WorkerRequest>) -> Option<WorkerRequest> {
        loop {
            match queue.recv().await? {
                rpc @ WorkerRequest::HandleRpc(..) => drop(spawn_local(self.clone().execute(rpc))),
                other => return Some(other),
            }
        }
    }

    fn eligibility(&self) -> Eligibility {
        if !self.recovery.is_done() {
            Eligibility::Recovering
        } else if self.is_transferring.get() {
            Eligibility::Transferring
        } else {
            Eligibility::Eligible
        }
    }

    /// Publishes the state of Raft. Returns `false` if it has failed.
    fn publish_status(&self) -> bool {
        self.drive.applied.send_replace(self.machine.applied());
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        // Entries that came in a snapshot or were applied before the start are committed too.
        let commit_index = self.log.commit_index.get().max(self.machine.applied().index);
        self.drive.progress.send_replace(super::RaftProgress { term: metrics.current_term, commit_index });
        let members = metrics.membership_config.membership();
        let fatal = metrics.running_state.as_ref().err().map(|fatal| match self.log.database.verify() {
            Err(error) if error.is_corruption() => RaftFailure::Corrupt(error.to_string()),
            _ => self
                .machine
                .size_refusal()
                .map_or(RaftFailure::Storage(fatal.to_string()), RaftFailure::TooSmall),
        });
        let status = RaftStatus {
            voters: members.voter_ids().collect(),
            learners: members.learner_ids().collect(),
            is_joint: members.get_joint_config().len() > 1,
            leader: metrics
                .current_leader
                .filter(|_| !self.recovery.is_rolled_back())
                .filter(|leader| *leader != self.proposer.0 || self.elections.has_quorum()),
            is_recovering: !self.recovery.is_done(),
            is_disk_full: !self.log.database.has_space(),
            is_stalled: super::runtime::is_stalled(),
            failure: self.status.borrow().failure.clone().or(fatal),
        };
        let is_running = status.failure.is_none();
        if *self.status.borrow() != status {
            self.status.send_replace(status);
        }
        is_running
    }

    async fn execute(self: Rc<Self>, request: WorkerRequest) {
        match request {
            WorkerRequest::Propose(command, outcome) => drop(outcome.send(self.propose(command).await)),
            WorkerRequest::HandleRpc(request, response) => {
                if let Some(text) = self.handle_request(&request).await {
                    let _ = response.send(text);
                }
            }
            WorkerRequest::ReportRollback(done) => {
                self.recovery.mark_rolled_back(&self.log).await;
                self.publish_status();
                let _ = done.send(());
                self.recover().await;
            }
            WorkerRequest::ConfirmState(state) => drop(state.send(self.confirmed_state().await)),
            WorkerRequest::Scrub(done) => drop(done.send(self.scrub().await)),
            WorkerRequest::Propagate(done) => {
                let state = self.drive.snapshots.borrow().clone();
                if self.propagate(&state, Audience::HostsAndVoters).await.is_ok() {
                    let _ = done.send(());
                }
            }
            WorkerRequest::TransferLeadership(_done) => {
                self.is_transferring.set(true);
                self.batcher.flush();
                let is_one_host = self.elections.is_one_host();
                if super::transfer::transfer_leadership(&self.raft, &self.transport, is_one_host).await {
                    tracing::info!("transferred Raft leadership");
                }
                self.is_transferring.set(false);
            }
            WorkerRequest::ReleaseLease(_done) => self.release_lease().await,
            // This fails harmlessly if the cluster is already initialized.
            WorkerRequest::Bootstrap(members) => drop(self.raft.initialize(members).await),
            // The supervisor of the next leader repeats the request.
            WorkerRequest::ChangeMembership(_) if self.is_transferring.get() => {}
            WorkerRequest::ChangeMembership(MembershipChange::AddLearners(drives)) => {
                // The supervisor repeats the request until the drives are learners.
                if self.purge_log_start().await {
                    let change =
                        ChangeMembers::AddNodes(drives.into_iter().map(|drive| (drive, ())).collect());
                    drop(self.raft.change_membership(change, true).await);
                }
            }
            WorkerRequest::ChangeMembership(MembershipChange::Promote(drives)) => {
                let change = ChangeMembers::AddVoterIds(drives.into_iter().collect());
                drop(self.raft.change_membership(change, true).await);
            }
            WorkerRequest::ChangeMembership(MembershipChange::ReplaceVoters(voters)) => {
                drop(self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await);
            }
            WorkerRequest::ChangeMembership(MembershipChange::Remove(drive)) => {
                let is_voter = self.drive.status.borrow().voters.contains(&drive);
                let drives = [drive].into();
                let change = if is_voter {
                    ChangeMembers::RemoveVoters(drives)
                } else {
                    ChangeMembers::RemoveNodes(drives)
                };
                drop(self.raft.change_membership(change, false).await);
            }
        }
    }

    async fn verify_in_background(&self) -> Result<(), MetaStoreError> {
        let deadline = Instant::now() + BACKGROUND_SCRUB_MAX;
        let database = &self.log.database;
        // A running scrub keeps pages from being reused, so commits would consume the reserve.
        while !database.poll_scrub(Instant::now() >= deadline || !database.has_space())? {
            sleep(SCRUB_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn scrub(&self) -> Result<(), MetaStoreError> {
        let error = match self.verify_in_background().await {
            Err(error) if error.is_corruption() => error,
            verified => return verified,
        };
        // A sole voter has no quorum to recover from. Its memory is the only good copy.
        if self.status.borrow().voters.iter().eq([&self.proposer.0]) {
            self.machine.rewrite()?;
            crate::repairs::record();
            tracing::warn!(%error, "rewrote the corrupt metadata store from memory; check the drive");
            return Ok(());
        }
        self.status.send_modify(|status| status.failure = Some(RaftFailure::Corrupt(error.to_string())));
        Err(error)
    }

    /// Purges the log up to `index`, as far as it is applied.
    async fn purge_log(self: Rc<Self>, index: u64) {
        let _ = self.raft.trigger().snapshot().await;
        let wait = self.raft.wait(Some(LEADER_TIMEOUT));
        let _ =
            wait.metrics(|metrics| metrics.snapshot.is_some_and(|last| last.index >= index), "purge").await;
        // openraft limits the purge to the last snapshot.
        let _ = self.raft.trigger().purge_log(index).await;
    }

    /// Sends a request to another drive; `None` if no response arrives within [`LEADER_TIMEOUT`].
    async fn call<R: DeserializeOwned>(&self, drive: DriveId, request: &RaftRequest) -> Option<R> {
        timeout(LEADER_TIMEOUT, network::call(&self.transport, drive, request)).await.ok()?.ok()
    }

    async fn propose(self: &Rc<Self>, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        command.check_transferable().map_err(ControlError::Refused)?;
        if command.may_add_state() && (!self.log.database.has_space() || self.transport.is_any_peer_full()) {
            return Err(ControlError::Store(MetaStoreError::Full));
        }
        let (deadline, mut may_be_logged) = (Instant::now() + COMMIT_TIMEOUT, false);
        let audience = Audience::of(&command);
        let (sequence, outcome) = self.machine.register_proposal();
        let proposal = Proposal { proposer: self.proposer, sequence, command };
        let applied = async {
            tokio::select! {
                biased;
                outcome = outcome => outcome.ok(),
                refusal = self.submit(&proposal, &mut may_be_logged) => refusal.map(Err),
            }
        };
        let Ok(Some(outcome)) = timeout_at(deadline, applied).await else {
            return Err(if may_be_logged { ControlError::OutcomeUnknown } else { ControlError::Unavailable });
        };
        // A rejection depends on the latest state, so other drives must see that state too.
        let state = outcome.as_ref().map_or_else(|_| self.drive.snapshots.borrow().clone(), Arc::clone);
        self.propagate(&state, audience).await?;
        outcome.map_err(ControlError::Refused)
    }

    /// Sends a proposal to the leader until it is committed, and then stays pending while the
    /// caller waits for it to be applied. Sets `may_be_logged` once a leader may have received it.
    /// Returns the leader's refusal, or `None` if the outcome stays unknown.
    async fn submit(&self, proposal: &Proposal, may_be_logged: &mut bool) -> Option<MetaError> {
        // A liveness change is not retried, because it may be outdated by then.
        let is_repeatable = !matches!(
            proposal.command,
            Command::Cluster(MapChange::SetLiveness { .. } | MapChange::SetLivenessOfDrives(_))
        );
        loop {
            let was_logged = *may_be_logged;
            let response = match self.raft.current_leader().await {
                None => ProposeResponse::NotLeader,
                Some(leader) => {
                    *may_be_logged = true;
                    self.send_to_leader(leader, proposal).await
                }
            };
            match response {
                ProposeResponse::Committed => std::future::pending().await,
                ProposeResponse::Unknown if !is_repeatable => return None,
                ProposeResponse::Full if !was_logged => return Some(space_limit::refusal(&proposal.command)),
                ProposeResponse::Unknown | ProposeResponse::Full => {}
                ProposeResponse::NotLeader => *may_be_logged = was_logged,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send_to_leader(&self, leader: DriveId, proposal: &Proposal) -> ProposeResponse {
        if leader == self.proposer.0 {
            return self.propose_locally(proposal.clone()).await;
        }
        let request = RaftRequest::Propose(proposal.clone());
        tokio::select! {
            response = network::call(&self.transport, leader, &request) => match response {
                Ok(response) => response,
                Err(TransportError::NotSent) => ProposeResponse::NotLeader,
                Err(TransportError::NoResponse) => ProposeResponse::Unknown,
            },
            () = self.leader_replaced(leader) => ProposeResponse::Unknown,
        }
    }

    /// Waits until another drive leads. Meanwhile, `leader` is probed if it is on this host.
    async fn leader_replaced(&self, leader: DriveId) {
        let mut status = self.status.subscribe();
        let is_replaced = |status: &RaftStatus| status.leader.is_some_and(|other| other != leader);
        while timeout(PROBE_INTERVAL, status.wait_for(is_replaced)).await.is_err() {
            self.drive.local.probe_leader();
        }
    }

    async fn propose_locally(&self, proposal: Proposal) -> ProposeResponse {
        if self.is_transferring.get() || !self.mark_history().await {
            return ProposeResponse::NotLeader;
        }
        let permit = match self.admission.admit(&self.raft, &proposal.command).await {
            Ok(permit) => permit,
            Err(response) => return response,
        };
        // A failover must not wait for the commands of clients.
        let may_wait = !matches!(proposal.command, Command::Cluster(_))
            && self.drive.snapshots.borrow().cluster.supports(Feature::RaftBatches);
        match may_wait {
            true => self.batcher.write(proposal, permit).await,
            false => self.batcher.write_alone(proposal, permit).await,
        }
    }

    /// As leader, commits the mark of this process, unless that is done. Returns `false` on error.
    async fn mark_history(&self) -> bool {
        let Some(process) = self.transport.process_id().filter(|_| !self.has_marked_history.get()) else {
            return true;
        };
        let written = self.raft.client_write(self.own_proposal(MapChange::MarkHistory(process))).await;
        self.has_marked_history.update(|has_marked| has_marked || written.is_ok());
        written.is_ok()
    }

    /// Returns a proposal whose outcome is not awaited.
    fn own_proposal(&self, change: MapChange) -> ProposalBatch {
        let (sequence, _) = self.machine.register_proposal();
        Proposal { proposer: self.proposer, sequence, command: Command::Cluster(change) }.into()
    }

    /// Waits until `audience` has `state`, or can no longer serve from an older one.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the state must not be acknowledged.
    async fn propagate(self: &Rc<Self>, state: &Snapshot, audience: Audience) -> Result<(), ControlError> {
        let (transport, machine, local) =
            (self.transport.clone(), self.machine.clone(), self.drive.local.clone());
        let propagation = Propagation::new(transport, machine, local, self.proposer.0, state);
        let is_awaited = |map: &ClusterMap, id: &DriveId| map.sync.state(*id) != SyncState::OutOfSync;
        let Unconfirmed { mut drives, has_host_of_pair } = match audience {
            Audience::Nobody => Unconfirmed::default(),
            Audience::HostsWithin(limit) => {
                timeout(limit, propagation.run(std::iter::empty())).await.unwrap_or_default()
            }
            Audience::HostsAndVoters => {
                let voters = self.status.borrow().voters.clone();
                propagation.run(voters.into_iter().filter(|id| is_awaited(&state.cluster, id))).await
            }
            Audience::AllDrives => propagation.run(state.cluster.drives.keys().copied()).await,
        };
        if has_host_of_pair {
            return Err(ControlError::OutcomeUnknown);
        }
        let map = self.drive.snapshots.borrow().cluster.clone();
        drives.retain(|id| audience == Audience::HostsAndVoters && is_awaited(&map, id));
        if drives.is_empty() {
            return Ok(());
        }
        let change = MapChange::ReportSync(SyncReport { lagging: drives, ..SyncReport::default() });
        let proposed = Box::pin(self.propose(Command::Cluster(change))).await;
        proposed.map(drop).map_err(|_| ControlError::OutcomeUnknown)
    }

    /// As leader, returns the epoch of a state that includes every committed command.
    async fn read_index(&self) -> Option<u64> {
        let (read, _) = self.raft.get_read_log_id().await.ok()?;
        // A leader that restarted within its term does not know its commit index until a quorum has
        // responded, so the end of its log stands in for that index.
        let last = self.raft.metrics().borrow().last_log_index.max(read.map(|id| id.index));
        self.raft.wait(Some(LEADER_TIMEOUT)).applied_index_at_least(last, "read index").await.ok()?;
        Some(self.drive.snapshots.borrow().epoch)
    }

    async fn request_read_index(&self) -> Option<u64> {
        let leader = self.raft.current_leader().await?;
        tokio::select! {
            epoch = self.read_index(), if leader == self.proposer.0 => epoch,
            epoch = self.call(leader, &RaftRequest::ReadIndex), if leader != self.proposer.0 => epoch?,
            () = self.leader_replaced(leader) => None,
        }
    }

    async fn confirmed_state(&self) -> Option<Arc<Snapshot>> {
        let Some(epoch) = self.request_read_index().await else {
            self.drive.local.probe_leader();
            return None;
        };
        state_with_epoch(self.drive.snapshots.clone(), epoch).await
    }

    async fn release_lease(self: &Rc<Self>) {
        let mut calls = JoinSet::new();
        for drive in self.transport.peers() {
            let (this, request) = (self.clone(), RaftRequest::ReleaseLease(self.proposer.0, self.proposer.1));
            calls.spawn_local(async move { this.call::<()>(drive, &request).await });
        }
        let _ = timeout(SHUTDOWN_TIMEOUT, calls.join_all()).await;
    }

    /// Takes the next step towards purging the start of the log, and returns `true` once it is
    /// purged. This forces a snapshot transfer to an empty drive, which is required because the log
    /// lacks the state that a standalone server had before it became a cluster.
    async fn purge_log_start(&self) -> bool {
        let (snapshot, purged) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.snapshot, metrics.purged)
        };
        match (purged, snapshot) {
            (Some(_), _) => {}
            (None, Some(upto)) => drop(self.raft.trigger().purge_log(upto.index).await),
            (None, None) => drop(self.raft.trigger().snapshot().await),
        }
        purged.is_some()
    }

    /// As leader, commits the barrier for a recovering drive; see `recovery`.
    async fn commit_barrier(&self) -> Option<LogId<DriveId>> {
        let is_leader = self.status.borrow().leader == Some(self.proposer.0);
        if !is_leader || !self.purge_log_start().await || !self.mark_history().await {
            return None;
        }
        // This changes nothing.
        let proposal = self.own_proposal(MapChange::SetMappings(Vec::new()));
        let barrier = self.raft.client_write(proposal).await.ok()?.log_id;
        // The write also succeeds if a later leader has committed it.
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await.ok()?;
        (vote.leader_id == barrier.leader_id).then_some(barrier)
    }

    /// Recovers this drive's state from the leader; see `recovery`.
    async fn recover(self: Rc<Self>) {
        let is_placeholder = self.machine.applied().index == 0;
        if self.recovery.is_rolled_back() && !is_placeholder {
            tracing::warn!(
                "the metadata was rolled back; keeping it, without voting, until a leader can replace it; if most drives were restored, start every host with --from-copies"
            );
        }
        let barrier: LogId<DriveId> = 'barrier: loop {
            for drive in self.transport.peers() {
                if let Some(Some(barrier)) = self.call(drive, &RaftRequest::Recover).await {
                    break 'barrier barrier;
                }
            }
            sleep(Duration::from_millis(self.tuning.heartbeat_ms)).await;
        };
        if self.recovery.is_rolled_back() {
            let reason = match is_placeholder {
                true => "it cannot be opened, and a leader can replace it now",
                false => "it is older than the cluster has recorded, so the drive was rolled back",
            };
            self.status
                .send_modify(|status| status.failure = Some(RaftFailure::Replaceable(reason.to_owned())));
            return;
        }
        self.recovery.set_barrier(barrier);
        if self.raft.wait(None).applied_index_at_least(Some(barrier.index), "recovery").await.is_ok() {
            assert!(self.machine.applied().index >= barrier.index, "a drive votes before it has recovered");
            self.recovery.finish(&self.log).await;
            self.publish_status();
            tracing::info!(index = barrier.index, "recovered the metadata from the other drives");
        }
    }

    /// Handles another drive's request. Returns `None` if this drive cannot or may not respond.
    async fn handle_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        let bytes = request.len() as u64;
        let encoded = match serde_json::from_slice(request).ok()? {
            RaftRequest::AppendEntries(request) if self.recovery.may_follow(&request.vote) => {
                if !request.entries.is_empty() && !self.admission.make_room_in_log(&self.raft, bytes).await {
                    return None;
                }
                serde_json::to_vec(&self.elections.pre_vote.append_entries(request).await)
            }
            RaftRequest::InstallSnapshot(request) if self.recovery.may_follow(&request.vote) => {
                serde_json::to_vec(&self.raft.install_snapshot(request).await)
            }
            // A recovering drive serves no clients, but has not stored the state either.
            RaftRequest::AwaitEpoch(_) if !self.recovery.is_done() => serde_json::to_vec(&false),
            RaftRequest::AppendEntries(_) | RaftRequest::InstallSnapshot(_) => return None,
            _ if !self.recovery.is_done() => return None,
            RaftRequest::PreVote => serde_json::to_vec(&self.elections.pre_vote.response()),
            RaftRequest::Vote(request) => serde_json::to_vec(&self.elections.pre_vote.vote(request).await),
            RaftRequest::Propose(_) if self.raft.current_leader().await != Some(self.proposer.0) => {
                serde_json::to_vec(&ProposeResponse::NotLeader)
            }
            RaftRequest::Propose(proposal) => serde_json::to_vec(&self.propose_locally(proposal).await),
            RaftRequest::AwaitEpoch(epoch) => {
                let (mut snapshots, mut published) =
                    (self.drive.snapshots.clone(), self.drive.published.subscribe());
                let reached = async {
                    snapshots.wait_for(|state| state.epoch >= epoch).await.ok()?;
                    published.wait_for(|reached| *reached >= epoch).await.ok().map(|_| true)
                };
                serde_json::to_vec(&timeout(LEASE_EXPIRY, reached).await.ok()??)
            }
            RaftRequest::ReadIndex => serde_json::to_vec(&self.read_index().await),
            RaftRequest::ReleaseLease(drive, incarnation) => {
                self.machine.lease_holders().borrow_mut().release(drive, incarnation);
                serde_json::to_vec(&())
            }
            RaftRequest::Recover => serde_json::to_vec(&self.commit_barrier().await),
            RaftRequest::AbandonLeader(leader) => {
                self.elections.abandon_leader(leader).await;
                serde_json::to_vec(&())
            }
            RaftRequest::Campaign => serde_json::to_vec(&self.raft.trigger().elect().await.ok()?),
        };
        Some(encoded.expect("responses encode as JSON"))
    }
}
