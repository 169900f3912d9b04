//! The requests that share quotas and rate limits among the shards of a cluster. The protocol is
//! described in `limits::cluster`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_base::{Amount, BucketId, PgId};
use stria_engine::{BucketUsage, quota::QuotaShare};
use stria_placement::DriveId;

use crate::limits::LimitRequest;

/// Asks the coordinator of a limit for a share of it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestLimit(pub(crate) LimitRequest);

/// Orders the redistributions of a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub(crate) round: u64,
    /// The coordinator's drive.
    pub(crate) drive: DriveId,
}

/// Takes away a shard's credit under a quota. The response is the sum of its open reservations.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FreezeCredit {
    pub(crate) quota: Arc<str>,
    pub(crate) limit: Amount,
    pub(crate) ballot: Ballot,
}

/// Gives credit to a shard that was last frozen with the same ballot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GrantCredit {
    pub(crate) quota: Arc<str>,
    pub(crate) limit: Amount,
    pub(crate) ballot: Ballot,
    /// It includes the reservations that the shard reported.
    pub(crate) credit: QuotaShare,
}

/// Requests the usage of these buckets in a shard's replicas.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetUsage(pub(crate) Vec<BucketId>);

/// The response to [`GetUsage`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UsageReport {
    /// The PGs of which the shard is the serving primary.
    pub(crate) serving: Vec<PgId>,
    /// The usage of each bucket in each PG in which it has rows.
    pub(crate) usage: Vec<(PgId, BucketUsage)>,
}
