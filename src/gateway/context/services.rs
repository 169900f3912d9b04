//! The parts of a core's state that the background services share with the request handlers.

use std::{rc::Rc, sync::Arc};

use stria_base::{BucketId, PgId, SiteName, hash::hash64, ids::pg_in_bucket};
use stria_bucket::outbox::{BucketRules, Destination, QueueKind};
use stria_engine::{
    EngineError, Operation,
    outbox::{AttributedWrite, Cause, GetQueues, QueueStats},
};
use stria_identity::Identities;
use stria_meta::{Bucket, BucketProperty, Snapshot};

use super::{CoreState, ShardState, remotes::Remotes};
use crate::telemetry::metrics::outbox::{OutboxReport, QueueLabels, QueueMetrics, SiteMetrics};

/// The number of PGs of a new bucket unless an option sets it. Even a standalone server gives it
/// 64, because the bucket keeps them when the store grows, and 64 can fill 200 drives evenly.
#[must_use]
pub fn automatic_bucket_pgs(snapshot: &stria_meta::Snapshot) -> u16 {
    let shards: u32 = snapshot.cluster.storage_drives().map(|(_, drive)| u32::from(drive.shards)).sum();
    (4 * shards).next_power_of_two().clamp(64, 256) as u16
}

impl CoreState {
    /// Applies the services of the snapshot that has just replaced `previous`.
    pub(super) fn install_services(&self, previous: &Arc<Snapshot>) {
        let snapshot = self.snapshot.borrow().clone();
        let is_first = Arc::ptr_eq(previous, &snapshot);
        if is_first || !Arc::ptr_eq(&previous.services, &snapshot.services) {
            // Stores with the same root key have the same canonical id, but different accounts.
            let operator = self.identities.borrow().operator().principal.clone();
            if let Some((account, id)) = snapshot.services.adopted_operator()
                && (*operator.canonical_id != *id || operator.account.as_deref() != Some(account))
            {
                let fixed = self.shared.identities.with_operator_of(account, id);
                self.identities.replace(Rc::new(Identities::new(Arc::new(fixed), snapshot.accounts.clone())));
                self.sessions.borrow_mut().clear();
            }
            self.endpoints.clear();
        }
        if !previous.cluster.drives.keys().eq(snapshot.cluster.drives.keys()) {
            self.endpoints.clear();
        }
        for change in snapshot.buckets.changes_since(&previous.buckets).iter().filter(|it| it.new.is_none()) {
            self.counters.traffic.remove(change.key);
        }
        self.access_logs.is_enabled.set(snapshot.buckets_with(BucketProperty::Logging, "").next().is_some());
    }

    /// Returns the rules for the outbox of `bucket`, if it has any.
    #[must_use]
    pub fn outbox_rules(&self, bucket: BucketId) -> Option<Arc<BucketRules>> {
        self.snapshot.borrow().outbox.get(&bucket).cloned()
    }

    /// Whether the events of `bucket` have a destination, or a watcher that this core knows of.
    #[must_use]
    pub fn has_listeners(&self, bucket: BucketId) -> bool {
        let is_watched =
            |shard: &Rc<ShardState>| shard.is_open.get() && shard.router.engine().outbox().is_watched(bucket);
        self.snapshot.borrow().outbox.get(&bucket).is_some_and(|rules| rules.has_events())
            || self.shards.borrow().iter().any(is_watched)
    }

    /// Returns the time on the clock that version ids of this site use, in milliseconds since 1970.
    #[must_use]
    pub fn site_clock_ms(&self) -> u64 {
        self.now_ms().saturating_add_signed(self.shared.services.config.clock_offset_ms)
    }

    /// The name of this site: the one it has in its mesh, the configured one, or else one that is
    /// derived from the store's random first account.
    #[must_use]
    pub fn site_name(&self) -> SiteName {
        let derived = || {
            let identities = self.identities.borrow();
            let account = identities.operator().principal.account.as_deref().unwrap_or_default();
            let name = format!("s{:011x}", hash64(0, account.as_bytes()) >> 20);
            SiteName::parse(&name).expect("a letter and 11 hex digits")
        };
        let linked = self.snapshot.borrow().services.sites.as_ref().map(|sites| sites.local);
        linked.or(self.shared.services.config.site).unwrap_or_else(derived)
    }

    /// The number of PGs of a new bucket: by default about four for each shard of the cluster's
    /// storage drives, from 64 to 256. It never exceeds the PGs of the store.
    #[must_use]
    pub fn default_bucket_pgs(&self) -> u16 {
        let automatic = automatic_bucket_pgs(&self.snapshot.borrow());
        self.shared.bucket_pgs.unwrap_or(automatic).min(self.shared.pg_count)
    }

    /// The PGs of a bucket, in its own order.
    pub fn pgs_of(&self, bucket: &Bucket) -> impl Iterator<Item = PgId> + Clone + use<> {
        let (id, pg_count) = (bucket.bucket_id(), self.shared.pg_count);
        (0..bucket.pgs).map(move |nth| pg_in_bucket(id, nth, pg_count))
    }

    /// Like [`Self::call`], for a write whose events name `cause`.
    ///
    /// # Errors
    /// Those of the write.
    pub async fn write<T, O>(
        &self,
        pg: PgId,
        cause: Option<Box<Cause>>,
        operation: O,
    ) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        let Some(cause) = cause else { return self.call(pg, operation).await };
        let write = AttributedWrite { cause: *cause, write: Box::new(operation.into()) };
        O::output(*Box::pin(self.call(pg, write)).await?)
    }

    /// Returns the statistics of all queues, summed over the cluster.
    ///
    /// # Errors
    /// If a PG is unavailable.
    pub async fn all_queues(&self) -> Result<Vec<QueueStats>, EngineError> {
        let parts =
            self.gateway.call_each((0..self.shared.pg_count).map(PgId), |pgs| GetQueues { pgs }).await?;
        Ok(self.with_idle_queues(parts.into_iter().flatten()))
    }

    /// Sums up `parts`, and adds the queues that have a rule and no jobs. Change feeds and delayed
    /// checks are left out, because they are no backlog.
    fn with_idle_queues(&self, parts: impl Iterator<Item = QueueStats>) -> Vec<QueueStats> {
        let all_rules = self.snapshot.borrow().outbox.clone();
        let idle = all_rules.iter().flat_map(|(bucket, rules)| {
            rules.destinations().map(|it| QueueStats::empty(it.queue(*bucket), &rules.bucket, &it))
        });
        let is_backlog = |stats: &QueueStats| {
            matches!(stats.queue.kind, QueueKind::Event | QueueKind::Replication | QueueKind::Tier)
        };
        QueueStats::sum(parts.chain(idle).filter(is_backlog))
    }

    /// The name of a queue's destination in commands and metrics; `None` if it was removed.
    #[must_use]
    pub fn destination_name(&self, destination: &Destination) -> Option<String> {
        match destination {
            Destination::Remote(id) | Destination::RemoteBucket(id, _) => {
                self.snapshot.borrow().services.remote_by_id(*id).map(|remote| remote.name.clone())
            }
            Destination::LocalBucket(_, bucket) => Some(format!(":{bucket}")),
            Destination::Site(name) => Some(name.to_string()),
            Destination::Tier(class) => {
                let remote = self.snapshot.borrow().services.tiers.get(class).map(|tier| tier.remote);
                remote
                    .and_then(|id| self.destination_name(&Destination::Remote(id)))
                    .or_else(|| Some(class.clone()))
            }
            Destination::ChangeFeed(_) => None,
        }
    }

    /// Copies this core's part of the services' metrics.
    pub(super) fn report_outbox(&self) -> OutboxReport {
        let (shards, now_ms, mut report) = (self.open_shards(), self.now_ms(), OutboxReport::default());
        let labels = |kind: QueueKind, bucket: &str, destination: &Destination| {
            let kind = (kind != QueueKind::Verification).then_some(kind.name())?;
            Some(QueueLabels { kind, bucket: bucket.to_owned(), remote: self.destination_name(destination)? })
        };
        let queues = shards.iter().flat_map(|shard| {
            let (router, engine) = (&shard.router, shard.router.engine());
            let pgs = engine
                .store()
                .object_pgs()
                .filter(|pg| engine.queues().has_outbox_work() && router.is_serving(*pg));
            pgs.flat_map(|pg| engine.queues().queue_stats(pg))
        });
        for stats in self.with_idle_queues(queues) {
            let (pending, failed) = (stats.pending + stats.scans, stats.failed);
            let oldest_ms = stats.oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
            let metrics = QueueMetrics { pending, failed, oldest_ms, ..QueueMetrics::default() };
            let labels = labels(stats.queue.kind, &stats.bucket, &stats.destination);
            report.errors.extend(labels.clone().zip(stats.last_error));
            report.queues.extend(labels.zip(Some(metrics)));
        }
        for (queue, totals) in shards.iter().flat_map(|shard| shard.router.engine().queues().queue_totals()) {
            let metrics =
                QueueMetrics { done: totals.done, dropped: totals.dropped, ..QueueMetrics::default() };
            report.queues.extend(labels(queue.kind, &totals.bucket, &totals.destination).zip(Some(metrics)));
        }
        for (id, outcome) in Remotes(self).outcomes() {
            report.remotes.extend(self.destination_name(&Destination::Remote(id)).zip(Some(outcome.is_ok())));
        }
        if self.env.core().0 == 0 {
            for (id, expiry_ms) in Remotes(self).token_expiries() {
                let ttl_s = expiry_ms.saturating_sub(now_ms) / 1000;
                report.token_ttls_s.extend(self.destination_name(&Destination::Remote(id)).zip(Some(ttl_s)));
            }
            let snapshot = self.snapshot.borrow();
            let missing = self.shared.services.missing_segments.load(std::sync::atomic::Ordering::Relaxed);
            report.missing_segments = (!snapshot.services.tiers.is_empty()).then_some(missing);
            report.remotes.extend(snapshot.rules_without_remote().map(|(_, name)| (name.to_owned(), false)));
        }
        for (name, status) in self.peer_statuses() {
            let (is_up, clock_offset_ms) = (status.is_up(now_ms), status.clock_offset_ms);
            report.sites.push(SiteMetrics { name: name.to_string(), is_up, clock_offset_ms });
        }
        OutboxReport { dropped_log_lines: self.access_logs.dropped.get(), ..report }
    }
}
