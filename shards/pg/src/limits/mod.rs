//! Limits that all shards share: quotas of buckets, users and accounts, and rate limits of
//! access keys and anonymous clients.
//!
//! Each limit has one coordinator shard, chosen by a hash of the limit's name. The coordinator
//! hands out parts of the limit, and a shard uses its part without further messages. The module
//! `cluster` extends this to the shards of other drives.

mod cluster;
mod quotas;
mod rates;

use serde::{Deserialize, Serialize};

pub(crate) use self::cluster::{ClusterLimits, cluster_usage, request_share};
pub use self::{
    quotas::{QuotaOutcome, QuotaRequest},
    rates::{ANONYMOUS_PREFIX, KEYS_MAX, TokenGrant, TokenRequest},
};

/// A shard's request for a share of a quota or rate limit, sent to the shard that coordinates that
/// limit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LimitRequest {
    /// Requests a larger share (allotment) of a quota for the sending shard.
    Quota(QuotaRequest),
    /// Requests tokens from a rate limit.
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
    /// The tokens that the shard may spend.
    Rate(TokenGrant),
}

/// The state of the limits that one shard coordinates.
#[derive(Default)]
pub(crate) struct LimitCoordinator {
    quotas: quotas::QuotaDistributor,
    rates: rates::TokenBuckets,
}

impl LimitCoordinator {
    /// Handles a request for a limit that this shard coordinates. `round` redistributes a quota
    /// among the shards that share it.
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
