//! Requests that data cores send to the control thread, over a bounded queue.

use std::{net::IpAddr, sync::Arc};

use hyper::StatusCode;
use stria_accounts::{
    External, Provider,
    directory::{DirectoryEntry, DirectoryQuery},
};
use stria_base::{BucketId, PgId};
use stria_http::Method;
use stria_iam_api::Claims;
use stria_identity::login::{
    ldap::DirectoryError,
    oidc::{Reachable, TokenError},
};
use stria_meta::{Command, ControlError, Snapshot};
use stria_placement::{PgReport, SyncReport};
use tokio::sync::{mpsc, oneshot};

use crate::telemetry::metrics::{BucketsReport, CoreReport};

/// Maximum number of requests of data cores that wait for the control thread.
pub const CONTROL_QUEUE: usize = 1024;

/// A request from a data core to the control thread.
#[expect(clippy::large_enum_variant, reason = "most requests are changes")]
pub enum ControlRequest {
    /// Changes a bucket or an account.
    Change {
        /// The change.
        command: Command,
        /// Receives the new state as soon as every core knows it, or the error.
        reply: oneshot::Sender<Result<Arc<Snapshot>, ControlError>>,
    },
    /// Waits for the turn of a [signer](stria_qos::ConnBudget::signer) to change who may access a
    /// bucket.
    TakeAccessTurn(BucketId, u64, oneshot::Sender<Result<super::access_changes::AccessTurn, ControlError>>),
    /// Responds once all drives have the current state; see [`stria_meta::Consensus::propagate`].
    Propagate(oneshot::Sender<Result<(), ControlError>>),
    /// Reports the progress of these PGs in these epochs to the cluster map.
    Progress(Vec<(PgId, u32, PgReport)>),
    /// Reports drives that lag or have caught up to the cluster map.
    ReportSync(SyncReport),
    /// Checks a password with the LDAP directory.
    CheckPassword {
        /// The address of the client.
        client: IpAddr,
        /// The login name.
        name: String,
        /// The password.
        password: stria_base::Secret,
        /// Receives the user; `None` if the name or the password is wrong.
        reply: oneshot::Sender<Result<Result<Option<External>, DirectoryError>, ControlError>>,
    },
    /// Looks for an entry of the LDAP directory.
    FindEntry(
        DirectoryQuery,
        oneshot::Sender<Result<Result<Option<DirectoryEntry>, DirectoryError>, ControlError>>,
    ),
    /// Exchanges an authorization code for an ID token.
    RedeemCode {
        /// The address of the client.
        client: IpAddr,
        /// The code.
        grant: stria_api::server::AuthorizationGrant,
        /// Receives the token; `None` if the provider has refused.
        reply: oneshot::Sender<Result<Option<String>, ControlError>>,
    },
    /// Verifies a token from an OIDC provider.
    Verify {
        /// The address of the client.
        client: IpAddr,
        /// The provider that must have signed the token.
        provider: Arc<Provider>,
        /// The addresses from which the provider's keys may be fetched.
        reachable: Reachable,
        /// The token.
        token: String,
        /// Receives the token's claims, or the reason for rejecting it.
        reply: oneshot::Sender<Result<Result<Claims, TokenError>, ControlError>>,
    },
    /// Runs a slow, blocking task off the data cores. These tasks run one at a time.
    RunBlocking(Box<dyn FnOnce() + Send>),
    /// Starts and supervises a worker process of S3 Select.
    SelectWorker(super::select_workers::WorkerRequest),
    /// Executes an authorized request of the lock API.
    Lock {
        /// The request.
        request: LockRequest,
        /// Receives the response.
        reply: oneshot::Sender<LockResponse>,
    },
    /// Requests the statistics of all cores.
    ServerStats(oneshot::Sender<Result<ServerStats, ControlError>>),
}

/// Statistics of the entire server.
pub struct ServerStats {
    /// The counters of each responsive core.
    pub cores: Vec<CoreReport>,
    /// The bucket usage on each responsive core.
    pub buckets: Option<BucketsReport>,
    /// Seconds since the process started.
    pub uptime_s: u64,
}

/// Sends the requests of data cores to the control thread.
pub type ControlSender = mpsc::Sender<ControlRequest>;

/// An authorized request of the lock API.
pub struct LockRequest {
    /// The HTTP method.
    pub method: Method,
    /// The part of the path that follows `/locks`.
    pub path: String,
    /// The query string.
    pub query: String,
    /// The account of the caller, to which the lock names belong.
    pub account: String,
    /// Whether the caller is the operator, who may name other accounts.
    pub is_operator: bool,
}

/// The status, content type and body of a response of the lock API.
pub type LockResponse = (StatusCode, &'static str, String);
