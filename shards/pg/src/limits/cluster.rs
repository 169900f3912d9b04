//! Quotas and rate limits across the drives of a cluster.
//!
//! Each limit is coordinated by one shard of the cluster, chosen by rendezvous hashing among the
//! drives that are up. It keeps only soft state, so any other shard can take over.
//!
//! In a cluster, a shard's allotment of a quota is *credit*: each write that the shard admits uses
//! some up, wherever its row is stored. When a shard runs out, the coordinator starts a round. It
//! freezes the credit of all shards and collects their open reservations. Then it sums the usage of
//! the PGs, and divides what is left. In that order, a write that ends meanwhile may be counted
//! twice but is never missed. Space that deletions have freed returns with the next round.
//!
//! Two drives may briefly both act as coordinator. Rounds therefore carry ballots, as in Paxos: a
//! shard accepts credit only from the highest round that has frozen it.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use stria_base::{Amount, BucketId, PgId, ShardId, hash::hash64};
use stria_engine::{
    BucketUsage, Operation, divide_quota,
    quota::{FreezeAllotment, QuotaShortage, SetAllotment},
};
use stria_env::{Env, sync::join_all};
use stria_placement::DriveId;

use super::{LimitCoordinator, LimitRequest, LimitResponse, QuotaOutcome, QuotaRequest};
use crate::{
    rpc::{Ballot, FreezeCredit, GetUsage, GrantCredit, RequestLimit, UsageReport},
    shard::{ClusterView, Shard},
    timeouts::{self, Clock},
};

/// One shard's part in the limits of the cluster.
pub(crate) struct ClusterLimits<E: Env> {
    shard: Rc<Shard<E>>,
    coordinator: LimitCoordinator,
    /// The highest round that this shard has started or received, for any quota.
    highest_round: Cell<u64>,
    /// The ballot that has last frozen each quota on this shard.
    ballots: std::cell::RefCell<BTreeMap<Arc<str>, Ballot>>,
}

impl<E: Env> ClusterLimits<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        let (coordinator, highest_round, ballots) = Default::default();
        Self { shard, coordinator, highest_round, ballots }
    }

    /// On the coordinator: handles [`RequestLimit`].
    pub(crate) async fn coordinate(&self, request: LimitRequest) -> LimitResponse {
        let round = async |request| {
            let outcome = self.redistribute(request).await;
            if outcome.is_none() {
                // The usual cause is a drive that is about to be marked down, so retries can wait.
                self.shard.env.sleep_for(timeouts::CALL_RETRY).await;
            }
            outcome.unwrap_or(QuotaOutcome::Unavailable)
        };
        self.coordinator.handle(self.shard.env.mono_ns(), request, round).await
    }

    async fn redistribute(&self, request: QuotaRequest) -> Option<QuotaOutcome> {
        let (shard, QuotaShortage { quota, limit, .. }) = (&self.shard, request.shortage.clone());
        let live_shards = shard.live_shards();
        let requester = live_shards.iter().position(|live| *live == (request.drive, request.shard))?;
        self.highest_round.update(|round| round + 1);
        let ballot = Ballot { round: self.highest_round.get(), drive: shard.drive() };
        let freezes = live_shards.iter().map(async |(drive, shard_id)| {
            let freeze = FreezeCredit { quota: quota.clone(), limit, ballot };
            match shard.call_within(*drive, PgId(shard_id.0), freeze, timeouts::FAST_RPC).await.ok()? {
                Ok(reserved) => Some(reserved),
                Err(seen) => {
                    self.highest_round.update(|round| round.max(seen.round));
                    None
                }
            }
        });
        let reserved: Vec<Amount> = join_all(freezes).await.into_iter().collect::<Option<_>>()?;
        let usage = usage_on(shard, &live_shards, shard.engine.buckets_under(&quota)).await?;
        let used = usage.values().fold(Amount::default(), |sum, one| sum.plus(one.amount()));
        let (credits, is_enough) = divide_quota(&request.shortage, used, &reserved, requester);
        let grants = live_shards.iter().zip(credits).map(|((drive, shard_id), credit)| {
            let grant = GrantCredit { quota: quota.clone(), limit, ballot, credit };
            shard.call_within(*drive, PgId(shard_id.0), grant, timeouts::FAST_RPC)
        });
        // A shard that misses its credit asks for it when it needs some.
        join_all(grants).await;
        let taken = reserved.iter().fold(used, |sum, one| sum.plus(*one));
        Some(if is_enough { QuotaOutcome::Redistributed } else { QuotaOutcome::Exceeded(taken) })
    }

    /// Handles [`FreezeCredit`]. It fails with this shard's ballot if that is higher, or if the
    /// shard knows another limit.
    pub(crate) async fn freeze(&self, request: FreezeCredit) -> Result<Amount, Ballot> {
        let FreezeCredit { quota, limit, ballot } = request;
        let highest = {
            let mut ballots = self.ballots.borrow_mut();
            if !ballots.contains_key(&quota) {
                ballots.retain(|quota, _| !self.shard.engine.buckets_under(quota).is_empty());
            }
            let known = ballots.entry(quota.clone()).or_default();
            std::mem::replace(known, ballot.max(*known))
        };
        if highest >= ballot {
            return Err(highest);
        }
        FreezeAllotment { quota, limit }.run(&self.shard.engine).await.ok_or(highest)
    }

    /// Handles [`GrantCredit`].
    pub(crate) async fn grant(&self, GrantCredit { quota, limit, ballot, credit }: GrantCredit) {
        if self.ballots.borrow().get(&quota) == Some(&ballot) {
            SetAllotment { quota, limit, allotment: credit }.run(&self.shard.engine).await;
        }
    }

    /// Handles [`GetUsage`].
    pub(crate) fn report_usage(&self, GetUsage(buckets): GetUsage) -> UsageReport {
        let (buckets, mut report) = (BTreeSet::from_iter(buckets), UsageReport::default());
        for (pg, replica) in self.shard.replicas() {
            let replica = replica.borrow();
            report.serving.extend(replica.is_serving().then_some(pg));
            if replica.mapping().includes(self.shard.drive()) {
                let usage = self.shard.engine.bucket_use_in(pg).into_iter();
                let wanted = usage.filter(|usage| buckets.contains(&usage.bucket));
                report.usage.extend(wanted.map(|usage| (pg, usage)));
            }
        }
        report
    }
}

/// Sends a request to the coordinator of its limit among the drives that `is_eligible`. Returns
/// `None` if that does not respond.
pub(crate) async fn request_share<E: Env>(
    view: &ClusterView<E>,
    request: LimitRequest,
    is_eligible: impl Fn(DriveId) -> bool,
) -> Option<LimitResponse> {
    let name = request.name().as_bytes();
    let drives = view.live_shards().into_iter().map(|(drive, _)| drive).filter(|drive| is_eligible(*drive));
    let drive = drives.max_by_key(|drive| hash64(drive.0.into(), name))?;
    // Any PG id selects a shard, whatever the number of shards of that drive.
    let shard = PgId(hash64(0, name) as u16);
    let timeout = if let LimitRequest::Rate(_) = request { timeouts::FAST_RPC } else { timeouts::DATA_RPC };
    view.call_within(drive, shard, RequestLimit(request), timeout).await.ok()
}

/// Returns the usage of `buckets` in the whole cluster, or `None` if a shard does not respond.
pub(crate) async fn cluster_usage<E: Env>(
    view: &ClusterView<E>,
    buckets: Vec<BucketId>,
) -> Option<Vec<BucketUsage>> {
    Some(usage_on(view, &view.live_shards(), buckets).await?.into_values().collect())
}

async fn usage_on<E: Env>(
    view: &ClusterView<E>,
    live_shards: &[(DriveId, ShardId)],
    buckets: Vec<BucketId>,
) -> Option<BTreeMap<BucketId, BucketUsage>> {
    let requests = live_shards.iter().map(|(drive, shard_id)| {
        view.call_within(*drive, PgId(shard_id.0), GetUsage(buckets.clone()), timeouts::FAST_RPC)
    });
    Some(sum_usage(&join_all(requests).await.into_iter().collect::<Result<Vec<_>, _>>().ok()?))
}

/// Sums the usage of each bucket over its PGs. A PG counts as its primary reports it, or during a
/// failover as its largest replica.
fn sum_usage(reports: &[UsageReport]) -> BTreeMap<BucketId, BucketUsage> {
    let served: BTreeSet<PgId> = reports.iter().flat_map(|report| &report.serving).copied().collect();
    let mut of_pgs: BTreeMap<(BucketId, PgId), BucketUsage> = BTreeMap::new();
    for report in reports {
        let counts = |pg: &PgId| !served.contains(pg) || report.serving.contains(pg);
        for (pg, usage) in report.usage.iter().filter(|(pg, _)| counts(pg)) {
            of_pgs.entry((usage.bucket, *pg)).or_insert(*usage).combine(usage, u64::max);
        }
    }
    let mut sums: BTreeMap<BucketId, BucketUsage> = BTreeMap::new();
    for ((bucket, _), usage) in of_pgs {
        sums.entry(bucket).and_modify(|sum| sum.combine(&usage, u64::saturating_add)).or_insert(usage);
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pg_counts_once_and_its_primary_is_believed() {
        let report = |serving: &[u16], usage: &[(u16, u64)]| UsageReport {
            serving: serving.iter().copied().map(PgId).collect(),
            usage: usage
                .iter()
                .map(|&(pg, body_bytes)| {
                    (PgId(pg), BucketUsage { body_bytes, objects: 1, ..BucketUsage::empty(BucketId(7)) })
                })
                .collect(),
        };
        // PG 1 is behind on the second drive, PG 2 was emptied, and PG 3 has no primary.
        let reports = [report(&[1, 2], &[(1, 10), (3, 300)]), report(&[], &[(1, 20), (2, 5), (3, 400)])];
        assert_eq!(sum_usage(&reports)[&BucketId(7)].amount(), Amount { bytes: 410, objects: 2 });
    }
}
