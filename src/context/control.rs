//! Requests that data cores send to the control thread, over a bounded queue.

use std::sync::Arc;

use hyper::StatusCode;
use stria_accounts::Provider;
use stria_base::PgId;
use stria_http::Method;
use stria_iam_api::Claims;
use stria_meta::{Command, ControlError, Snapshot};
use stria_placement::PgReport;
use tokio::sync::{mpsc, oneshot};

use crate::{
    identity::oidc::{Reachable, TokenFault},
    telemetry::metrics::{BucketsReport, CoreReport},
};

/// Largest number of requests of data cores that wait for the control thread.
pub const CONTROL_QUEUE: usize = 1024;

/// What a data core may ask of the control thread.
pub enum ControlRequest {
    /// Ends the process, because a core cannot go on; the text says why.
    GiveUp(String),
    /// Changes a bucket or an account.
    Change {
        /// The change.
        command: Command,
        /// Receives the new state as soon as every core knows it, or the error.
        reply: oneshot::Sender<Result<Arc<Snapshot>, ControlError>>,
    },
    /// Responds once all nodes have the current state; see [`stria_meta::Consensus::propagate`].
    Propagate(oneshot::Sender<Result<(), ControlError>>),
    /// Tells the cluster how far these PGs have come in these epochs.
    Progress(Vec<(PgId, u32, PgReport)>),
    /// Verifies the token of a provider of identities.
    Verify {
        /// The provider that has to have signed the token.
        provider: Arc<Provider>,
        /// The addresses from which the provider's keys may be fetched.
        reachable: Reachable,
        /// The token.
        token: String,
        /// Receives what the token claims, or what is wrong with it.
        reply: oneshot::Sender<Result<Result<Claims, TokenFault>, ControlError>>,
    },
    /// Does something that takes long, away from the data cores. One such work runs at a time.
    Aside(Box<dyn FnOnce() + Send>),
    /// Executes an authorized request of the lock API.
    Lock {
        /// The request.
        request: LockRequest,
        /// Receives the response.
        reply: oneshot::Sender<LockResponse>,
    },
    /// Asks for the figures of all cores.
    Figures(oneshot::Sender<Result<Figures, ControlError>>),
}

/// Figures of the whole server.
pub struct Figures {
    /// Counters of every core that answers.
    pub cores: Vec<CoreReport>,
    /// What the buckets have on every core that answers.
    pub buckets: Vec<BucketsReport>,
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
