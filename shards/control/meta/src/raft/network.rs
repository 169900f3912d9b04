//! RPCs between the Raft instances of different drives, encoded as JSON over a [`RaftTransport`].
//!
//! A request without a response may still have been executed. Only [`TransportError::NotSent`]
//! guarantees that it was not.
//!
//! openraft abandons an `AppendEntries` after one heartbeat interval, and sends it again. Entries
//! that take longer to transfer would never be replicated. A large request therefore stays in
//! flight, and its repetition only confirms the outcome, without the entries.

use std::{future::Future, pin::Pin, rc::Rc, time::Duration};

use openraft::{
    LogId,
    error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable},
    network::{RPCOption, RaftNetwork, RaftNetworkFactory},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
        VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use stria_placement::DriveId;
use stria_supervisor::TransportError;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{LocalDrives, Proposal, RaftTypes, election::VoteRequests, recovery::MetadataRecovery};

/// An encoded `AppendEntries` of this size outlives openraft's timeout.
const LARGE_APPEND_BYTES: usize = 32 << 10;
const LARGE_APPEND_TIMEOUT: Duration = Duration::from_secs(10);

type AppendResponse = AppendEntriesResponse<DriveId>;
type AppendResult = Result<AppendResponse, RPCError<DriveId, (), RaftError<DriveId>>>;
/// The response of a drive's Raft instance, or the reason why there is none.
type CallResult<A, E> = Result<Result<A, E>, TransportError>;

/// Delivers requests to other drives, which pass them to
/// [`RaftMember::handle_request`](crate::RaftMember::handle_request).
pub trait RaftTransport: Clone + Send + 'static {
    /// Sends a request to `drive` and waits for the response. Dropping the future does not cancel
    /// the request.
    ///
    /// # Errors
    /// See [`TransportError`].
    fn call(&self, drive: DriveId, request: Vec<u8>)
    -> impl Future<Output = Result<Vec<u8>, TransportError>>;

    /// The other drives that are reachable now.
    fn peers(&self) -> Vec<DriveId>;

    /// Whether the heartbeats of `drive` suggest that it has failed.
    fn is_suspected(&self, drive: DriveId) -> bool {
        !self.peers().contains(&drive)
    }

    /// The time that a flush takes on most drives now. A minority of hung drives does not raise it.
    fn typical_flush(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether a reachable drive reports that the file system with its metadata is full.
    fn is_any_peer_full(&self) -> bool;

    /// The state that all drives of this host share.
    fn local_drives(&self) -> LocalDrives;

    /// Whether `drive` belongs to this host, running or not. It must not run in another process.
    /// While all members of the Raft group are local, they exchange no heartbeats.
    fn is_local(&self, drive: DriveId) -> bool;

    /// The random id of this process, with which a leader marks the
    /// [history](stria_placement::MetadataHistory). Without one, it leaves no mark.
    fn process_id(&self) -> Option<stria_placement::ProcessId> {
        None
    }
}

/// A request from one drive's Raft instance to another's.
#[derive(Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a request is encoded at once, and never queued")]
pub(super) enum RaftRequest {
    /// Raft's `AppendEntries`: log entries, or a heartbeat.
    AppendEntries(AppendEntriesRequest<RaftTypes>),
    /// Raft's `RequestVote`.
    Vote(VoteRequest<DriveId>),
    /// One chunk of a snapshot.
    InstallSnapshot(InstallSnapshotRequest<RaftTypes>),
    /// Forwards a proposal to the leader. The response is a [`ProposeResponse`].
    Propose(Proposal),
    /// Waits until the receiving drive and all cores of its host have the state with this epoch.
    /// The response is false if it lacks the state but serves no clients.
    AwaitEpoch(u64),
    /// Asks the leader for the epoch of a state that includes every committed command. The response
    /// is `None` if the drive does not lead or no quorum confirms it.
    ReadIndex,
    /// Announces that this incarnation of a drive serves no more requests.
    ReleaseLease(DriveId, u64),
    /// Asks the leader to commit an empty command for a recovering drive. The response is its log
    /// id, or `None` as for `ReadIndex`.
    Recover,
    /// Asks a voter to start an election, because the leader is shutting down.
    Campaign,
    /// Asks a voter whether it is without a leader too; see `pre_vote`.
    PreVote,
    /// Asks a voter to grant its vote although it has just heard from this leader; see `transfer`.
    AbandonLeader(DriveId),
}

/// A request that any drive answers for its host. It does not involve the drive's Raft instance,
/// which may hang.
#[derive(Serialize, Deserialize)]
pub(super) enum HostRequest {
    /// Waits until all cores of the host have the state with this epoch. The response is false if
    /// none of its drives serves.
    AwaitPublished(u64),
}

/// The result of forwarding a proposal to the presumed leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ProposeResponse {
    /// The command is committed.
    Committed,
    /// The drive is not the leader, or cannot log the command now. The command is not in the log.
    NotLeader,
    /// The command may or may not be in the log: Raft has stopped on the drive, or no response
    /// arrived.
    Unknown,
    /// The command would take the state beyond the limit of some drive, and is not in the log.
    Full,
}

/// Sends a request and decodes the response.
pub(super) async fn call<T: RaftTransport, A: DeserializeOwned>(
    transport: &T,
    drive: DriveId,
    request: &impl Serialize,
) -> Result<A, TransportError> {
    call_encoded(transport, drive, encode(request)).await
}

fn encode(request: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(request).expect("requests encode as JSON")
}

async fn call_encoded<T: RaftTransport, A: DeserializeOwned>(
    transport: &T,
    drive: DriveId,
    request: Vec<u8>,
) -> Result<A, TransportError> {
    let response = transport.call(drive, request).await?;
    // A response that cannot be decoded, such as an empty one, says nothing about the outcome.
    serde_json::from_slice(&response).map_err(|_| TransportError::NoResponse)
}

/// Creates openraft's per-drive clients.
pub(super) struct RaftClientFactory<T> {
    pub transport: T,
    pub votes: watch::Sender<VoteRequests>,
    pub recovery: Rc<MetadataRecovery>,
    pub is_enabled: watch::Receiver<bool>,
}

/// openraft's client for one other drive.
pub(super) struct RaftClient<T> {
    transport: T,
    drive: DriveId,
    votes: watch::Sender<VoteRequests>,
    recovery: Rc<MetadataRecovery>,
    is_enabled: watch::Receiver<bool>,
    in_flight: Option<LargeAppend>,
    /// The outcome of a large append that openraft has abandoned, until a repetition confirms it.
    late: Option<LateResponse>,
}

/// A large `AppendEntries` that awaits its response.
struct LargeAppend {
    last: LogId<DriveId>,
    response: Pin<Box<dyn Future<Output = AppendResult>>>,
}

/// Whether a drive has accepted the entries up to `last`.
#[derive(Clone, Copy)]
struct LateResponse {
    last: LogId<DriveId>,
    is_success: bool,
}

impl<T: RaftTransport + Sync> RaftNetworkFactory<RaftTypes> for RaftClientFactory<T> {
    type Network = RaftClient<T>;

    async fn new_client(&mut self, drive: DriveId, (): &()) -> RaftClient<T> {
        RaftClient {
            transport: self.transport.clone(),
            drive,
            votes: self.votes.clone(),
            recovery: self.recovery.clone(),
            is_enabled: self.is_enabled.clone(),
            in_flight: None,
            late: None,
        }
    }
}

impl<T: RaftTransport> RaftClient<T> {
    /// Waits until the store has been [checked](crate::RaftMember::enable). A rolled-back one sends
    /// nothing.
    async fn may_send(&mut self) -> bool {
        !self.recovery.is_rolled_back()
            && self.is_enabled.wait_for(|is_enabled| *is_enabled).await.is_ok()
            && !self.recovery.is_rolled_back()
    }

    /// Sends a request without a timeout, because openraft applies its own.
    async fn call<A, E>(&mut self, request: RaftRequest) -> Result<A, RPCError<DriveId, (), E>>
    where
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        if !self.may_send().await {
            return into_rpc_result(self.drive, Err(TransportError::NotSent));
        }
        into_rpc_result(self.drive, call(&self.transport, self.drive, &request).await)
    }

    /// Sends entries. If they are large, the request survives the cancellation of this future.
    async fn append(&mut self, request: AppendEntriesRequest<RaftTypes>) -> AppendResult {
        if !self.may_send().await {
            return into_rpc_result(self.drive, Err(TransportError::NotSent));
        }
        let last = request.entries.last().map(|entry| entry.log_id);
        let encoded = encode(&RaftRequest::AppendEntries(request));
        let (transport, drive) = (self.transport.clone(), self.drive);
        let Some(last) = last.filter(|_| encoded.len() >= LARGE_APPEND_BYTES) else {
            return into_rpc_result(drive, call_encoded(&transport, drive, encoded).await);
        };
        let response = Box::pin(async move {
            let response = timeout(LARGE_APPEND_TIMEOUT, call_encoded(&transport, drive, encoded)).await;
            into_rpc_result(drive, response.unwrap_or(Err(TransportError::NoResponse)))
        });
        let response = self.in_flight.insert(LargeAppend { last, response }).response.as_mut().await;
        self.in_flight = None;
        response
    }
}

fn into_rpc_result<A, E: std::error::Error>(
    drive: DriveId,
    result: CallResult<A, E>,
) -> Result<A, RPCError<DriveId, (), E>> {
    match result {
        Ok(response) => response.map_err(|error| RPCError::RemoteError(RemoteError::new(drive, error))),
        Err(error) => Err(RPCError::Unreachable(Unreachable::new(&error))),
    }
}

impl<T: RaftTransport + Sync> RaftNetwork<RaftTypes> for RaftClient<T> {
    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<RaftTypes>,
        _: RPCOption,
    ) -> AppendResult {
        if let Some(LargeAppend { last, response }) = &mut self.in_flight {
            let response = response.await.ok();
            self.late = response.map(|it| LateResponse { last: *last, is_success: it.is_success() });
            self.in_flight = None;
        }
        let is_repeated = |late: &LateResponse| request.entries.iter().any(|entry| entry.log_id == late.last);
        let Some(late) = self.late.filter(is_repeated) else { return self.append(request).await };
        request.entries.clear();
        if late.is_success {
            request.prev_log_id = Some(late.last);
        }
        let accepted = request.prev_log_id;
        let response = self.append(request).await?;
        self.late = None;
        match response {
            AppendResponse::Success => Ok(AppendResponse::PartialSuccess(accepted)),
            // The drive has lost the entries. That says nothing about those before them.
            AppendResponse::Conflict if late.is_success => {
                into_rpc_result(self.drive, Err(TransportError::NoResponse))
            }
            response => Ok(response),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<RaftTypes>,
        _: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<DriveId>,
        RPCError<DriveId, (), RaftError<DriveId, InstallSnapshotError>>,
    > {
        self.call(RaftRequest::InstallSnapshot(request)).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<DriveId>,
        _: RPCOption,
    ) -> Result<VoteResponse<DriveId>, RPCError<DriveId, (), RaftError<DriveId>>> {
        let term = request.vote.leader_id.term;
        if term == self.votes.borrow().muted_term {
            // An equal vote that is not granted changes nothing.
            return Ok(VoteResponse::new(request.vote, None, false));
        }
        let last_log_id = request.last_log_id;
        let response = self.call::<VoteResponse<DriveId>, _>(RaftRequest::Vote(request)).await;
        if response.as_ref().is_ok_and(|response| response.last_log_id > last_log_id) {
            self.votes.send_modify(|votes| _ = votes.newer_logs.insert(self.drive, Instant::now()));
        }
        if !response.as_ref().is_ok_and(|response| response.vote_granted) {
            self.votes.send_modify(|votes| _ = votes.refused_terms.insert(self.drive, term));
        }
        response
    }

    fn backoff(&self) -> openraft::network::Backoff {
        openraft::network::Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}
