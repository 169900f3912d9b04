//! Delivers requests for shares of quotas and rate limits to their coordinators.

use stria_base::{Amount, BucketId, PgId, ShardId, hash::hash64};
use stria_engine::{
    BucketUsage, Operation,
    quota::{FreezeAllotment, GetBucketUsage, QuotaShortage, SetAllotment},
};
use stria_env::{Env, sync::join_all};
use stria_placement::DriveId;

use super::{PgClient, Router};
use crate::{
    error::DeliveryFailure,
    limits::{self, LimitRequest, LimitResponse, QuotaOutcome, QuotaRequest},
    rpc::{RunOnShard, ShardAddress},
    shard::ClusterView,
    timeouts,
};

/// The shard of this host whose share of a quota a write uses.
#[derive(Clone, Copy, Debug)]
pub struct QuotaShard {
    /// The shard's drive; 0 on a standalone server.
    drive: DriveId,
    incarnation: u64,
    shard: ShardId,
}

impl QuotaShard {
    /// Returns the request for a larger share of a quota for this shard.
    #[must_use]
    pub fn request(self, shortage: QuotaShortage) -> LimitRequest {
        LimitRequest::Quota(QuotaRequest { shortage, drive: self.drive, shard: self.shard })
    }
}

impl<E: Env> PgClient<E> {
    /// Returns the view of the cluster whose drives share the limits; `None` on a standalone
    /// server.
    fn shared_limits(&self) -> Option<&ClusterView<E>> {
        Some(&*self.client()?.view)
    }

    /// Returns the number of shards that share each limit.
    #[must_use]
    pub fn shards_sharing_limits(&self) -> u64 {
        match self.shared_limits() {
            Some(view) => view.live_shards().len().max(1) as u64,
            None => self.router().map_or(1, |router| router.shard_count().into()),
        }
    }

    /// Chooses the shard that reserves quota for a write to `pg`; `None` if no drive of this host
    /// is up. On a standalone server it is the PG's owner, whose engine ends the reservation with
    /// the write.
    ///
    /// # Panics
    /// If this handle acts as a shard of a cluster, in which only gateways reserve quota.
    #[must_use]
    pub fn quota_shard(&self, pg: PgId) -> Option<QuotaShard> {
        if let Some(router) = self.router() {
            assert!(router.cluster().is_none(), "a shard of a cluster reserves quota for a client");
            return Some(QuotaShard { drive: DriveId::default(), incarnation: 0, shard: router.owner(pg) });
        }
        let view = &self.client()?.view;
        let transport = view.peers.transport();
        let is_live = |drive| view.is_reachable(drive) && !view.is_removed(drive);
        let healthy = transport.nearest_shard(|drive| is_live(drive) && view.is_healthy(drive));
        let ShardAddress { drive, shard } = healthy.or_else(|| transport.nearest_shard(is_live))?;
        Some(QuotaShard { drive, incarnation: view.map().drives[&drive].incarnation, shard })
    }

    /// Whether the reservations of `shard` still count. Those of a drive that has stopped do not.
    #[must_use]
    pub fn has_reservations(&self, shard: QuotaShard) -> bool {
        let Some(client) = self.client() else {
            return true;
        };
        let map = client.view.map();
        map.is_participating(shard.drive) && map.drives[&shard.drive].incarnation == shard.incarnation
    }

    /// Runs a call about quota reservations on `shard`.
    ///
    /// # Errors
    /// `Unreachable` if the shard has stopped.
    pub async fn run_on<O: Operation>(
        &self,
        shard: QuotaShard,
        operation: O,
    ) -> Result<O::Output, DeliveryFailure> {
        if let Some(router) = self.router() {
            return router.run_on(shard.shard, operation).await;
        }
        let view = &self.client().ok_or(DeliveryFailure::Unreachable)?.view;
        let request = RunOnShard { incarnation: shard.incarnation, call: Box::new(operation.into()) };
        // Within a host no response is lost, and giving up early would leak a reservation.
        let reply = view.call_within(shard.drive, PgId(shard.shard.0), request, timeouts::call(0)).await;
        reply.map(|reply| O::output(*reply)).map_err(|_| DeliveryFailure::Unreachable)
    }

    /// Sends a request to the shard that coordinates the quota or rate limit that it names. While a
    /// cluster's coordinator of a rate does not respond, this host applies the rate by itself.
    ///
    /// # Errors
    /// `Unreachable` if the coordinator is on this host and has stopped.
    pub async fn request_limit(&self, request: LimitRequest) -> Result<LimitResponse, DeliveryFailure> {
        if let Some(view) = self.shared_limits() {
            match (Box::pin(limits::request_share(view, request.clone(), |_| true)).await, &request) {
                (Some(response), _) => return Ok(response),
                (None, LimitRequest::Quota(_)) => return Ok(LimitResponse::Quota(QuotaOutcome::Unavailable)),
                (None, LimitRequest::Rate(_)) => {}
            }
        }
        if let Some(router) = self.router() {
            return router.request_limit(request).await;
        }
        let (view, fallback) = (self.shared_limits(), self.quota_shard(PgId(0)));
        let (view, fallback) = view.zip(fallback).ok_or(DeliveryFailure::Unreachable)?;
        let response = Box::pin(limits::request_share(view, request, |drive| drive == fallback.drive)).await;
        response.ok_or(DeliveryFailure::Unreachable)
    }

    /// Returns the usage of at least `buckets`, as entries that must be summed. Returns `None` if a
    /// shard of the cluster does not respond.
    pub async fn bucket_usage(&self, buckets: Vec<BucketId>) -> Option<Vec<BucketUsage>> {
        if let Some(view) = self.shared_limits() {
            return limits::cluster_usage(view, buckets).await;
        }
        let router = self.router()?;
        let used = join_all(router.shards().map(|shard| router.run_on(shard, GetBucketUsage))).await;
        Some(used.into_iter().flatten().flatten().collect())
    }
}

impl<E: Env> Router<E> {
    /// Sends a request to the shard of this drive that coordinates the limit that it names.
    async fn request_limit(&self, request: LimitRequest) -> Result<LimitResponse, DeliveryFailure> {
        let coordinator =
            ShardId((hash64(0, request.name().as_bytes()) % u64::from(self.shard_count())) as u16);
        if coordinator == self.0.env.shard() {
            return Ok(self.coordinate_limit(request).await);
        }
        self.0.mesh.request_limit(coordinator, request).await
    }

    pub(super) async fn coordinate_limit(&self, request: LimitRequest) -> LimitResponse {
        self.0
            .limits
            .handle(self.env().mono_ns(), request, async |request| redistribute(self, request).await)
            .await
    }
}

/// Redistributes a quota among the shards of this drive.
async fn redistribute<E: Env>(
    router: &Router<E>,
    QuotaRequest { shortage, shard: requester, .. }: QuotaRequest,
) -> QuotaOutcome {
    let QuotaShortage { quota, limit, .. } = shortage.clone();
    let level = |shard| router.run_on(shard, FreezeAllotment { quota: quota.clone(), limit });
    let levels = join_all(router.shards().map(level)).await;
    let used: Option<Vec<Amount>> = levels.into_iter().map(|level| level.ok().flatten()).collect();
    let Some(used) = used else { return QuotaOutcome::Unavailable };
    let (allotments, is_enough) =
        stria_engine::divide_quota(&shortage, Amount::default(), &used, usize::from(requester.0));
    let raise =
        |(shard, allotment)| router.run_on(shard, SetAllotment { quota: quota.clone(), limit, allotment });
    join_all(router.shards().zip(allotments).map(raise)).await;
    if is_enough {
        return QuotaOutcome::Redistributed;
    }
    QuotaOutcome::Exceeded(used.iter().fold(Amount::default(), |sum, one| sum.plus(*one)))
}
