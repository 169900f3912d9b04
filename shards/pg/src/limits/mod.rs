//! Limits that all cores share: quotas of buckets, users and accounts, and rate limits of
//! access keys.
//!
//! Each limit has one coordinator core, chosen by a hash of the limit's name. The coordinator hands
//! out parts of the limit, and a core uses its part without further messages. The module `cluster`
//! extends this to the cores of other nodes.

mod cluster;
mod quotas;
mod rates;

use serde::{Deserialize, Serialize};

pub(crate) use self::cluster::{ClusterLimits, cluster_usage, request_share};
pub use self::{
    quotas::{QuotaOutcome, QuotaRequest},
    rates::{KEYS_MAX, TokenGrant, TokenRequest},
};

/// A core's request for a share of a quota or rate limit, sent to the core that coordinates that
/// limit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LimitRequest {
    /// Requests a larger share (allotment) of a quota for the sending core.
    Quota(QuotaRequest),
    /// Requests tokens from an access key's rate limit.
    Rate(TokenRequest),
}

impl LimitRequest {
    /// Returns the name of the limit, which determines its coordinator.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Quota(request) => &request.shortage.quota,
            Self::Rate(request) => &request.limit,
        }
    }
}

/// The response to the [`LimitRequest`] of the same kind.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum LimitResponse {
    /// The outcome of redistributing the quota.
    Quota(QuotaOutcome),
    /// The tokens that the core may spend.
    Rate(TokenGrant),
}

/// The state of the limits that one core coordinates.
#[derive(Default)]
pub(crate) struct LimitCoordinator {
    quotas: quotas::QuotaDistributor,
    rates: rates::TokenBuckets,
}

impl LimitCoordinator {
    /// Handles a request for a limit that this core coordinates. `round` redistributes a quota
    /// among the cores that share it.
    pub async fn handle(
        &self,
        now_ns: u64,
        request: LimitRequest,
        round: impl AsyncFnOnce(QuotaRequest) -> QuotaOutcome,
    ) -> LimitResponse {
        match request {
            LimitRequest::Quota(request) => {
                LimitResponse::Quota(self.quotas.redistribute(request, round).await)
            }
            LimitRequest::Rate(request) => LimitResponse::Rate(self.rates.take(now_ns, &request)),
        }
    }
}
