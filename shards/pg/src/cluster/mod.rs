//! Connects the components of one shard's data plane, and feeds them the cluster map.

mod client;
mod hold;
pub(crate) mod listing;
mod peer_monitor;
mod server;
mod ticks;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_engine::Engine;
use stria_env::{Env, sync::race};
use stria_placement::{
    BackfillStats, ClusterMap, DriveId, PgReport, PgSizes, REPORTED_PG_BYTES_MIN, SyncReport,
};
use stria_store::Replicator;

pub(crate) use self::client::ClusterClient;
use crate::{
    backend::{
        Backend,
        replicated::{BodyStaging, ReplicaReads},
    },
    fragments::{FragmentClient, FragmentCollector, FragmentHolder, LayoutTracker},
    limits::ClusterLimits,
    peering::{Epoch, PeeringState, PgSeq, Role},
    recovery::{DiscardedTailRecovery, Recovery, RecoverySource, StrayRemover},
    repair::{self, AntiEntropy, BodyRepairer},
    replica::PgStatus,
    replication::{
        Applier, CallExecutor, GrantedPins, InSyncTracker, LeaseRenewer, MessageQueues, SpaceTracker,
    },
    rpc::{ShardAddress, Transport},
    shard::{ClusterOptions, DriveFailure, RepairStats, Shard},
    timeouts::{self, Clock},
};

/// How far the replicas of one shard's PGs are behind.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicationLag {
    /// Number of local replicas that are recovering, need a backfill, or have not caught up since
    /// they discarded a corrupt WAL tail.
    pub backfilling_pgs: u64,
    /// The part of `backfilling_pgs` that are learners.
    pub backfilling_learners: u64,
    /// The progress of the running backfills of local replicas.
    pub backfill: BackfillStats,
    /// Number of live replicas on other drives that have not caught up with this shard's primaries.
    pub lagging_replicas: u64,
    /// Number of records that the slowest replica lacks, summed over this shard's primaries.
    pub records: u64,
    /// Memory of the in-memory PG logs, in bytes.
    pub log_bytes: u64,
}

/// The replication and recovery components of one shard. Each component owns its state and holds
/// references to the components that it calls.
pub(crate) struct DataPlane<E: Env> {
    pub(crate) shard: Rc<Shard<E>>,
    pub(crate) client: ClusterClient<E>,
    pub(crate) staging: Rc<BodyStaging<E>>,
    backend: Rc<Backend<E>>,
    pins: Rc<GrantedPins<E>>,
    pub(crate) reads: Rc<ReplicaReads<E>>,
    pub(crate) executor: Rc<CallExecutor<E>>,
    requests_received: Cell<u64>,
    pub(crate) fragments: Rc<FragmentClient<E>>,
    pub(crate) collector: Rc<FragmentCollector<E>>,
    pub(crate) layouts: Rc<LayoutTracker<E>>,
    limits: ClusterLimits<E>,
    /// When the calls of the PGs were last counted, and the calls per second of each since the time
    /// before.
    call_rates: RefCell<(Duration, Vec<(u16, u64)>)>,
    holder: Rc<FragmentHolder<E>>,
    outbox: Rc<MessageQueues<E>>,
    space: Rc<SpaceTracker<E>>,
    pub(crate) in_sync: Rc<InSyncTracker<E>>,
    leases: Rc<LeaseRenewer<E>>,
    applier: Rc<Applier<E>>,
    recovery: Rc<Recovery<E>>,
    source: RecoverySource<E>,
    strays: Rc<StrayRemover<E>>,
    tails: Rc<DiscardedTailRecovery<E>>,
    anti_entropy: Rc<AntiEntropy<E>>,
}

impl<E: Env> DataPlane<E> {
    fn new(shard: Rc<Shard<E>>) -> Self {
        let staging = Rc::new(BodyStaging::new(shard.clone()));
        let backend = Rc::new(Backend::new(shard.clone(), staging.clone()));
        let reads = Rc::new(ReplicaReads::new(shard.clone()));
        let outbox = Rc::new(MessageQueues::new(shard.clone()));
        let pins = Rc::new(GrantedPins::new(shard.clone(), outbox.clone()));
        let space = Rc::new(SpaceTracker::new(shard.clone(), outbox.clone()));
        let leases = Rc::new(LeaseRenewer::new(shard.clone(), space.clone()));
        let in_sync = Rc::new(InSyncTracker::new(shard.clone()));
        let applier = Rc::new(Applier::new(
            shard.clone(),
            outbox.clone(),
            backend.clone(),
            pins.clone(),
            in_sync.clone(),
        ));
        let executor = Rc::new(CallExecutor::new(
            shard.clone(),
            space.clone(),
            backend.clone(),
            reads.clone(),
            pins.clone(),
            in_sync.clone(),
        ));
        let recovery =
            Rc::new(Recovery::new(shard.clone(), outbox.clone(), applier.clone(), backend.clone()));
        let source = RecoverySource::new(shard.clone());
        let strays = Rc::new(StrayRemover::new(shard.clone(), recovery.clone()));
        let tails = Rc::new(DiscardedTailRecovery::new(shard.clone(), outbox.clone(), applier.clone()));
        let ClusterOptions { incarnation, log_bytes_max, .. } = shard.options;
        let fragments = Rc::new(FragmentClient::new(shard.view.clone(), incarnation, log_bytes_max));
        let holder = Rc::new(FragmentHolder::new(shard.clone(), backend.clone()));
        Self {
            anti_entropy: Rc::new(AntiEntropy::new(shard.clone(), recovery.clone())),
            collector: Rc::new(FragmentCollector::new(shard.clone(), fragments.clone(), holder.clone())),
            layouts: Rc::new(LayoutTracker::new(shard.clone())),
            limits: ClusterLimits::new(shard.clone()),
            client: ClusterClient::new(fragments.clone()),
            call_rates: RefCell::default(),
            fragments,
            holder,
            shard,
            staging,
            backend,
            pins,
            reads,
            executor,
            requests_received: Cell::new(0),
            outbox,
            space,
            in_sync,
            leases,
            applier,
            recovery,
            source,
            strays,
            tails,
        }
    }

    /// Cancels waits on the drives that went down or restarted between the cluster maps `before`
    /// and `map`.
    fn handle_drive_failures(&self, before: &ClusterMap, map: &ClusterMap) {
        for DriveFailure { drive, old, still_responds } in DriveFailure::between(before, map) {
            if drive == self.shard.drive() {
                continue;
            }
            if !still_responds {
                self.shard.disconnect(drive, old);
                self.staging.on_drive_down(drive);
            }
            for (pg, replica) in self.shard.replicas() {
                let writes = replica.borrow_mut().on_drive_down(drive);
                // A large cluster restarts many drives at once, and each stores few of the PGs.
                if !writes.is_empty() || replica.borrow().mapping().includes(self.shard.drive()) {
                    self.applier.apply(pg, writes);
                }
            }
        }
    }
}

/// Notifies the [`Applier`] when the store sequences or flushes records. The reference is weak to
/// avoid a cycle: the applier owns the store, which owns this listener.
struct StoreListener<E: Env>(Weak<Applier<E>>);

impl<E: Env> Replicator for StoreListener<E> {
    fn sequenced(&self, pg: PgId, seq: PgSeq, buffers: &[Bytes]) {
        if let Some(applier) = self.0.upgrade() {
            applier.on_sequenced(pg, seq, buffers);
        }
    }

    fn flushed(&self, records: &[(PgId, PgSeq)]) {
        if let Some(applier) = self.0.upgrade() {
            applier.on_flushed(records);
        }
    }
}

/// Replicates one shard's PGs with the shards that own them on other drives.
///
/// It is cheap to clone and never leaves its core.
#[derive(Clone)]
pub struct Cluster<E: Env>(pub(crate) Rc<DataPlane<E>>);

impl<E: Env> Cluster<E> {
    /// Starts to replicate the PGs of `engine` as `map` places them, and serves the requests
    /// that `transport` delivers. Call it before the engine's store is started.
    pub async fn start(
        engine: &Engine<E>,
        transport: Transport<E>,
        options: ClusterOptions,
        has_metadata_lease: crate::HasMetadataLease,
        map: Arc<ClusterMap>,
    ) -> Self {
        let (env, store) = (engine.env(), engine.store());
        let shard = Shard::recover(engine, transport.clone(), options, has_metadata_lease).await;
        let plane = Rc::new(DataPlane::new(Rc::new(shard)));
        store.enable_replication(Rc::new(StoreListener(Rc::downgrade(&plane.applier))));
        engine.set_layout_observer(Rc::downgrade(&plane.layouts) as _);
        engine.history().set_peer_replicas(Rc::downgrade(&plane.executor) as _);
        transport.attach(ShardAddress { drive: options.drive, shard: env.shard() }, plane.clone());
        env.spawn(plane.leases.clone().run());
        env.spawn(plane.in_sync.clone().run());
        env.spawn(plane.recovery.clone().run());
        env.spawn(plane.strays.clone().run());
        env.spawn(plane.clone().run_ticks());
        env.spawn(plane.anti_entropy.clone().run());
        env.spawn(BodyRepairer::new(plane.shard.clone(), plane.backend.clone()).run());
        repair::mark_damaged_replicas(&plane.shard, &map);
        let cluster = Self(plane);
        cluster.on_map(map);
        cluster
    }

    /// Applies a new cluster map.
    ///
    /// The map must already be durable on this drive. A replica's promise to reject older epochs is
    /// not written to the WAL, so after a restart the epochs in the stored map take its place.
    pub fn on_map(&self, map: Arc<ClusterMap>) {
        let shard = &self.0.shard;
        let before = shard.set_map(map.clone());
        let has_just_registered = shard.detect_registration();
        if has_just_registered {
            self.0.tails.begin(&map);
        }
        shard.activity.on_roles_changed();
        self.0.handle_drive_failures(&before, &map);
        self.0.client.pins.hold_standby_pins();
        self.0.collector.on_map(&before, &map);
        // The coordinators of quotas do not reclaim the credit of a drive that is down.
        if !before.is_participating(shard.drive()) {
            shard.engine.reset_quota_credit();
        }
        for (pg, replica) in shard.replicas().filter(|_| shard.is_registered()) {
            let Some(mapping) = map.mapping(pg) else { continue };
            if has_just_registered
                || before.mapping(pg).is_none_or(|old| !Arc::ptr_eq(old, mapping) && old != mapping)
            {
                self.0.strays.on_mapping(pg, replica.borrow().mapping(), mapping);
                let writes = replica.borrow_mut().on_mapping((**mapping).clone());
                self.0.applier.apply(pg, writes);
                // The primary would repeat its message only with its next probe.
                if replica.borrow_mut().missed_epoch.take_if(|epoch| *epoch <= mapping.epoch).is_some() {
                    self.0.outbox.request_resend(pg);
                }
            }
        }
        for pg in self.0.in_sync.on_map() {
            self.0.applier.apply(pg, Vec::new());
        }
        if before.topology != map.topology {
            shard.signals.topology_changed.notify_all();
        }
        shard.signals.changed.notify_all();
    }

    /// Whether `map` is the very one that [`Self::on_map`] has applied last.
    #[must_use]
    pub fn has_map(&self, map: &Arc<ClusterMap>) -> bool {
        Arc::ptr_eq(&self.0.shard.map(), map)
    }

    /// Whether the map has recorded this incarnation, so that the shard takes part in replication.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.0.shard.is_registered()
    }

    /// Waits until this shard's primaries have found drives that lag or have caught up. The caller
    /// proposes the result as [`stria_placement::MapChange::ReportSync`].
    pub async fn next_sync_report(&self) -> SyncReport {
        self.0.in_sync.next_report().await
    }

    /// Returns [`stria_placement::SyncTable::attempts`] in the map of this shard.
    #[must_use]
    pub fn rejoin_attempts(&self) -> u64 {
        self.0.shard.map().sync.attempts()
    }

    /// Waits until primaries on this shard have reports for [`stria_placement::apply_report`], and
    /// returns each with its PG and epoch. A report is repeated until the map reflects it.
    pub async fn next_reports(&self) -> Vec<(PgId, Epoch, PgReport)> {
        let shard = &self.0.shard;
        loop {
            let report_due = shard.signals.report_due.notified();
            let reports = shard.activity.unsettled().into_iter().filter_map(|pg| {
                let report = shard.replica_mut(pg).report()?;
                Some((pg, shard.replica(pg).epoch(), report))
            });
            let reports: Vec<_> = reports.collect();
            if !reports.is_empty() {
                return reports;
            }
            let interval = async {
                shard.activity.until_unsettled().await;
                shard.env.sleep_for(timeouts::REPORT_INTERVAL).await;
            };
            race(report_due, interval).await;
        }
    }

    /// Returns the PGs of which this shard is the active primary, with their epochs, for
    /// [`stria_placement::MapChange::Stopped`].
    ///
    /// Their next primaries will not wait for this shard's leases. The result may therefore be
    /// proposed only once this shard can never serve a call or send a message again.
    #[must_use]
    pub fn active_pgs(&self) -> Vec<(PgId, Epoch)> {
        let replicas = self.0.shard.replicas();
        let active = replicas.filter(|(_, replica)| replica.borrow().peering.role() == Role::Active);
        active.map(|(pg, replica)| (pg, replica.borrow().epoch())).collect()
    }

    /// Returns this drive's view of a PG, or `None` if another shard owns it.
    #[must_use]
    pub fn pg_status(&self, pg: PgId) -> Option<PgStatus> {
        let mut replica = self.0.shard.find_replica(pg).ok()?.borrow_mut();
        replica.may_serve(self.0.shard.env.now());
        Some(PgStatus::of(&replica))
    }

    /// Drops the expired leases of `pg`, then calls `check` with its protocol state. Used to check
    /// invariants.
    ///
    /// # Panics
    /// If another shard owns the PG.
    pub fn inspect<T>(&self, pg: PgId, check: impl FnOnce(&PeeringState) -> T) -> T {
        self.0.shard.may_serve(pg);
        check(&self.0.shard.replica(pg).peering)
    }

    /// Changes the memory for the recent records of this shard's PGs, which starts as
    /// [`ClusterOptions::log_bytes_max`].
    pub fn set_log_bytes_max(&self, bytes: usize) {
        self.0.shard.log.borrow_mut().set_bytes_max(bytes);
        self.0.shard.signals.changed.notify_all();
    }

    /// Returns how far the replicas of this shard's PGs are behind.
    #[must_use]
    pub fn lag(&self) -> ReplicationLag {
        let (shard, own) = (&self.0.shard, self.drive());
        let mut lag = ReplicationLag {
            backfill: self.0.recovery.backfill_stats(),
            log_bytes: shard.log.borrow().bytes() as u64,
            ..ReplicationLag::default()
        };
        for pg in shard.activity.unsettled() {
            let replica = shard.replica(pg);
            let (peering, progress) = (&replica.peering, replica.peering.progress());
            let is_recovering = replica.is_recovering() || self.0.recovery.is_backfill_queued(pg);
            let is_unusable = is_recovering || !peering.is_complete() || !peering.is_confirmed();
            let is_backfilling = is_unusable && replica.mapping().includes(own);
            lag.backfilling_pgs += u64::from(is_backfilling);
            lag.backfilling_learners += u64::from(is_backfilling && !replica.mapping().acting.contains(&own));
            lag.records += progress.max_lag();
            if peering.role() == Role::Active {
                // A quorum activates an epoch, so the last replica acknowledges it a little later.
                // Every move of a PG begins an epoch, and must not show that replica as missing.
                let is_overdue = replica.activation.is_some_and(|(epoch, at)| {
                    epoch == replica.epoch() && shard.env.now() >= at + timeouts::FIRST_ACKNOWLEDGEMENT
                });
                let is_joining = |id: DriveId| {
                    !is_overdue && !progress.is_following(id) && shard.map().sync.is_in_sync(id)
                };
                let is_lagging = |id: &&DriveId| {
                    **id != own
                        && shard.is_reachable(**id)
                        && !progress.is_caught_up(**id)
                        && !is_joining(**id)
                };
                lag.lagging_replicas += replica.mapping().acting.iter().filter(is_lagging).count() as u64;
            }
        }
        lag
    }

    /// Returns how many records each other drive lacks, summed over this shard's primaries.
    #[must_use]
    pub fn lag_by_drive(&self) -> BTreeMap<DriveId, u64> {
        let mut lags = BTreeMap::new();
        for (_, replica) in self.0.shard.replicas() {
            let peering = &replica.borrow().peering;
            for drive in
                peering.mapping().acting.iter().filter(|drive| peering.progress().replicates_to(**drive))
            {
                *lags.entry(*drive).or_default() += peering.progress().lag(*drive);
            }
        }
        lags
    }

    /// Returns the ids of the PGs that this shard has recently served, with their calls per second.
    #[must_use]
    pub fn call_rates(&self) -> Vec<(u16, u64)> {
        let (shard, (since, rates)) = (&self.0.shard, &mut *self.0.call_rates.borrow_mut());
        let now = shard.env.now();
        if now >= *since + timeouts::LOAD_WINDOW {
            let elapsed_ms = (now - *since).as_millis() as u64;
            rates.clear();
            if shard.activity.last_call_at.get() >= *since {
                let calls =
                    shard.replicas().map(|(pg, it)| (pg, std::mem::take(&mut it.borrow_mut().recent_calls)));
                let calls = calls.filter(|(_, calls)| *calls > 0);
                rates.extend(calls.map(|(pg, calls)| (pg.0, calls * 1_000 / elapsed_ms)));
            }
            *since = now;
        }
        rates.clone()
    }

    /// Returns the sizes of the PGs of which the map makes this shard the primary.
    #[must_use]
    pub fn pg_sizes(&self) -> PgSizes {
        let shard = &self.0.shard;
        let map = shard.map();
        let is_primary = |pg: &PgId| map.mapping(*pg).is_some_and(|mapping| mapping.primary == shard.drive());
        let primaries = shard.store().object_pgs().filter(is_primary);
        let sizes = primaries.map(|pg| (pg.0, shard.store().replicated_bytes(pg)));
        sizes.filter(|(_, bytes)| bytes.is_none_or(|bytes| bytes >= REPORTED_PG_BYTES_MIN)).collect()
    }

    /// Returns how many times this shard's scans over its PGs have looked at one. The number hardly
    /// grows while the shard is idle.
    #[must_use]
    pub fn pg_visits(&self) -> u64 {
        self.0.shard.activity.visits()
    }

    /// Returns the number of requests that this shard has received, except lease renewals.
    #[must_use]
    pub fn requests_received(&self) -> u64 {
        self.0.requests_received.get()
    }

    /// Returns the number of reads at the level `one` that this shard has served as a replica.
    #[must_use]
    pub fn replica_reads(&self) -> u64 {
        self.0.executor.replica_reads.get()
    }

    /// Has the replicas of every PG that is stored on this shard compared, and repaired if they
    /// differ. The work is done in the background, by the primaries.
    pub fn compare_replicas(&self) {
        self.0.anti_entropy.request_all();
    }

    /// Returns the counters of this shard's repairs.
    #[must_use]
    pub fn repair_stats(&self) -> RepairStats {
        RepairStats { inconsistent_pgs: self.0.anti_entropy.inconsistent_pgs(), ..self.0.shard.repairs.get() }
    }

    /// Returns this drive's id.
    #[must_use]
    pub fn drive(&self) -> DriveId {
        self.0.shard.drive()
    }

    /// Whether this drive was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.0.shard.is_removed(self.drive())
    }

    /// Whether this shard is the serving primary of `pg`.
    #[must_use]
    pub fn is_serving(&self, pg: PgId) -> bool {
        self.0.shard.is_serving(pg)
    }

    /// Whether gateways or other drives are uploading bodies to this shard, reading bodies from it,
    /// or waiting for the response to a write. A graceful shutdown waits for them.
    #[must_use]
    pub fn has_peer_transfers(&self) -> bool {
        self.0.staging.is_in_use_by_peers()
            || self.0.holder.is_in_use_by_peers()
            || self.0.in_sync.has_waiting_writes()
    }
}
