//! Delivers requests for shares of quotas and rate limits to their coordinators.

use stria_base::{Amount, BucketId, CoreId, hash::hash64};
use stria_engine::{
    BucketUsage,
    quota::{FreezeAllotment, GetBucketUsage, QuotaShortage, SetAllotment},
};
use stria_env::{Env, sync::join_all};

use super::Router;
use crate::{
    error::DeliveryFailure,
    limits::{ClusterLimits, LimitRequest, LimitResponse, QuotaOutcome, QuotaRequest},
};

impl<E: Env> Router<E> {
    fn cluster_limits(&self) -> Option<&ClusterLimits<E>> {
        Some(&self.cluster()?.0.limits).filter(|limits| limits.are_shared())
    }

    /// Returns the number of cores that share each limit.
    #[must_use]
    pub fn cores_sharing_limits(&self) -> u64 {
        match self.cluster().filter(|_| self.cluster_limits().is_some()) {
            Some(cluster) => cluster.0.shard.live_cores().len().max(1) as u64,
            None => self.core_count().into(),
        }
    }

    /// Sends a request to the core that coordinates the quota or rate limit that it names. While a
    /// cluster's coordinator of a rate does not respond, this node applies the rate by itself.
    ///
    /// # Errors
    /// `Unreachable` if the coordinator is on this node and has stopped.
    pub async fn request_limit(&self, request: LimitRequest) -> Result<LimitResponse, DeliveryFailure> {
        if let Some(limits) = self.cluster_limits() {
            match (Box::pin(limits.request(request.clone())).await, &request) {
                (Some(response), _) => return Ok(response),
                (None, LimitRequest::Quota(_)) => return Ok(LimitResponse::Quota(QuotaOutcome::Unavailable)),
                (None, LimitRequest::Rate(_)) => {}
            }
        }
        let coordinator =
            CoreId((hash64(0, request.name().as_bytes()) % u64::from(self.core_count())) as u16);
        if coordinator == self.0.env.core() {
            return Ok(self.coordinate_limit(request).await);
        }
        self.0.mesh.request_limit(coordinator, request).await
    }

    /// Returns the usage of at least `buckets`, as entries that must be summed. Returns `None` if a
    /// core of the cluster does not respond.
    pub async fn bucket_usage(&self, buckets: Vec<BucketId>) -> Option<Vec<BucketUsage>> {
        if let Some(limits) = self.cluster_limits() {
            return limits.usage(buckets).await;
        }
        let used = join_all(self.cores().map(|core| self.run_on(core, GetBucketUsage))).await;
        Some(used.into_iter().flatten().flatten().collect())
    }

    pub(super) async fn coordinate_limit(&self, request: LimitRequest) -> LimitResponse {
        self.0
            .limits
            .handle(self.env().mono_ns(), request, async |request| redistribute(self, request).await)
            .await
    }
}

/// Redistributes a quota among the cores of this node.
async fn redistribute<E: Env>(
    router: &Router<E>,
    QuotaRequest { shortage, core: requester }: QuotaRequest,
) -> QuotaOutcome {
    let QuotaShortage { quota, limit, needed } = shortage;
    let level = |core| router.run_on(core, FreezeAllotment { quota: quota.clone(), limit });
    let levels = join_all(router.cores().map(level)).await;
    let used: Option<Vec<Amount>> = levels.into_iter().map(|level| level.ok().flatten()).collect();
    let Some(used) = used else { return QuotaOutcome::Unavailable };
    let (allotments, is_enough) = stria_engine::divide_quota(limit, &used, needed, usize::from(requester.0));
    let raise =
        |(core, allotment)| router.run_on(core, SetAllotment { quota: quota.clone(), limit, allotment });
    join_all(router.cores().zip(allotments).map(raise)).await;
    if is_enough {
        return QuotaOutcome::Redistributed;
    }
    QuotaOutcome::Exceeded(used.iter().fold(Amount::default(), |sum, one| sum.plus(*one)))
}
