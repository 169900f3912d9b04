//! Background maintenance of erasure-coded bodies, on the primary of each PG.
//!
//! Four tasks run on every shard, so that a long piece of work in one never delays the others:
//!
//! | Task | Work |
//! |---|---|
//! | Tracking | Notices changes of the cluster, removes the layouts of deleted bodies (`reaper`) |
//! | Survey | Walks the layouts of each PG, and counts and queues what needs repair (`survey`, `queue`) |
//! | Repair | Starts the queued repairs (`dispatch`), which rebuild or move fragments (`repair`) |
//! | Conversion | Rewrites bodies that are not in the form that their bucket asks for (`convert`, `pack`) |
//!
//! Repairs begin with a survey's first finding. The survey runs ahead of them, and whenever it
//! finds a less redundant body, that goes first. A [`Pacer`] decides how many repairs run at once.

mod convert;
mod dispatch;
mod expiry;
mod pack;
mod pack_plan;
mod queue;
mod reaper;
mod repair;
mod reserved;
mod survey;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{BucketId, DataId, PgId};
use stria_bucket::lifecycle::Lifecycle;
use stria_engine::keys::{RESERVED_BUCKET, RowKind};
use stria_env::{
    Env,
    sync::{Notify, join_all, race},
};
use stria_placement::{
    ClusterMap, Drive, DriveId, DriveState, ErasureChange, ErasureStats, Fullness, MapChange, RecoveryPhase,
    highest_fullness, may_pack,
};

use self::{
    convert::BodyConverter,
    dispatch::ANY_REBUILD,
    queue::{BodyRange, RepairQueue},
    reserved::ReservedDrives,
};
use crate::{
    Cluster, Router,
    cluster::DataPlane,
    fragments::{ErasureOptions, PgLayouts},
    peering::Epoch,
    rpc::{ErasureReport, GetErasureReport},
    shard::{Pacer, Priority, Shard},
    timeouts::{self, Clock},
};

/// The erasure maintenance of one shard.
pub struct ErasureMaintenance<E: Env> {
    router: Router<E>,
    plane: Rc<DataPlane<E>>,
    shard: Rc<Shard<E>>,
    /// The cluster map as of the last tick.
    map: RefCell<Arc<ClusterMap>>,
    reserved: ReservedDrives,
    /// The number of times that drives or settings have changed.
    drive_changes: Cell<u64>,
    /// Since when this shard has seen each drive down.
    down_since: RefCell<BTreeMap<DriveId, Duration>>,
    /// The bodies that could not be decoded from their corrupt fragments, and when to try again.
    /// An entry is dropped at that time, because its body may have been deleted.
    failed_salvages: RefCell<BTreeMap<DataId, Duration>>,
    /// The recovered PGs whose retired rows this primary has recomputed, with the epoch of that.
    recomputed: RefCell<BTreeMap<PgId, Epoch>>,
    /// Notified when a change of the cluster has made surveys due.
    surveys_due: Notify,
    queue: RefCell<RepairQueue>,
    /// Notified when repairs are queued or have ended.
    queue_changed: Notify,
    critical_rebuilds: Pacer<E>,
    rebuilds: Pacer<E>,
    moves: Pacer<E>,
    /// Whether some drive was nearly full at the last tick. Bodies are then packed at any age.
    is_short_of_space: Cell<bool>,
    lifecycle: RefCell<Box<LifecycleLookup>>,
}

/// Returns the lifecycle rules of a bucket, if it has any that are in effect.
type LifecycleLookup = dyn Fn(BucketId) -> Option<Lifecycle>;

impl<E: Env> ErasureMaintenance<E> {
    /// Starts the maintenance of the shard of `router`. Returns `None` on a standalone server.
    ///
    /// # Panics
    /// If the Reed-Solomon library computes wrong parity on this processor.
    #[must_use]
    pub fn start(router: &Router<E>, options: ErasureOptions) -> Option<Rc<Self>> {
        let plane = router.cluster()?.0.clone();
        assert!(stria_erasure::self_test(), "the Reed-Solomon self-test has failed on this processor");
        plane.fragments.options.set(options);
        let (map, drive_changes, down_since, recomputed) = Default::default();
        let this = Rc::new(Self {
            router: router.clone(),
            shard: plane.shard.clone(),
            surveys_due: Notify::default(),
            queue: RefCell::default(),
            queue_changed: Notify::default(),
            critical_rebuilds: Pacer::new(plane.shard.clone(), Priority::Critical),
            rebuilds: Pacer::new(plane.shard.clone(), Priority::Normal),
            moves: Pacer::new(plane.shard.clone(), Priority::Low),
            is_short_of_space: Cell::new(false),
            lifecycle: RefCell::new(Box::new(|_| None)),
            plane,
            map,
            reserved: ReservedDrives::default(),
            drive_changes,
            down_since,
            failed_salvages: RefCell::default(),
            recomputed,
        });
        let env = router.env();
        env.spawn(this.plane.collector.clone().run());
        env.spawn(this.plane.collector.clone().run_scans());
        env.spawn(this.clone().run_tracking());
        env.spawn(this.clone().run_surveys());
        env.spawn(this.clone().run_repairs());
        env.spawn(BodyConverter::new(this.clone()).run());
        Some(this)
    }

    /// Sets the source of lifecycle rules, so that bodies which are about to expire are not packed.
    /// A scan asks once for each bucket.
    pub fn set_lifecycle_rules(&self, rules_of: impl Fn(BucketId) -> Option<Lifecycle> + 'static) {
        drop(self.lifecycle.replace(Box::new(rules_of)));
    }

    /// Returns the time for which changes collect before a scan looks for bodies to pack.
    fn packing_delay(&self) -> Duration {
        let age = self.plane.fragments.options.get().conversion_age;
        if self.is_short_of_space.get() { age.min(timeouts::REPAIR_RETRY) } else { age }
    }

    /// Waits until this shard's primaries have progress to record in the cluster map. A change is
    /// repeated until the map reflects it.
    pub async fn next_changes(&self) -> Vec<MapChange> {
        loop {
            self.shard.env.next_period(timeouts::ERASURE_TICK).await;
            let changes: Vec<MapChange> =
                self.evacuation_report().into_iter().chain(self.recovery_report()).collect();
            if !changes.is_empty() {
                return changes;
            }
        }
    }

    fn evacuation_report(&self) -> Option<MapChange> {
        let map = self.shard.map().clone();
        let evacuation = map.erasure.evacuation.as_ref()?;
        // The report must also hold if the PG is later recovered from any one of its replicas.
        let is_evacuated = |(pg, state): &(&PgId, &PgLayouts)| {
            let replica = self.shard.replica(**pg);
            let stays = |drive: &&DriveId| {
                map.drives.get(drive).is_some_and(|drive| drive.state != DriveState::Leaving)
            };
            let has_records = |seq| {
                replica
                    .mapping()
                    .acting
                    .iter()
                    .filter(stays)
                    .all(|drive| replica.peering.progress().matched(*drive) >= seq)
            };
            replica.epoch() == state.epoch
                && !evacuation.pgs.contains(&pg.0)
                && state
                    .evacuated
                    .is_some_and(|(topology, seq)| topology >= evacuation.topology && has_records(seq))
        };
        let pgs: Vec<u16> =
            self.plane.layouts.pgs().iter().filter(is_evacuated).map(|(pg, _)| pg.0).collect();
        (!pgs.is_empty())
            .then_some(MapChange::Erasure(ErasureChange::Evacuated { topology: evacuation.topology, pgs }))
    }

    fn recovery_report(&self) -> Option<MapChange> {
        let mut recomputed = self.recomputed.borrow_mut();
        recomputed
            .retain(|pg, epoch| is_resuming(&self.shard.map(), *pg) && self.shard.is_current(*pg, *epoch));
        (!recomputed.is_empty())
            .then(|| MapChange::FinishRecovery(recomputed.keys().map(|pg| pg.0).collect()))
    }

    async fn run_tracking(self: Rc<Self>) {
        let (mut samples, mut tracked_version) = (VecDeque::new(), None);
        loop {
            let tick = self.shard.env.next_period(timeouts::ERASURE_TICK);
            let topology_changed = self.shard.signals.topology_changed.notified();
            race(race(topology_changed, until_serving_with_lost_drive(&self.shard)), tick).await;
            measure_repair_rate(&self, &mut samples);
            self.shard.peers.transport().sample_clients();
            let roles_version = self.shard.activity.roles_version();
            if tracked_version.replace(roles_version) != Some(roles_version) {
                self.track_primaries();
            }
            self.track_drives();
            self.plane.layouts.expire_damage_reports();
            let now = self.shard.env.now();
            // A writer replicates a body if it cannot code it at the time.
            let convert_at = now + self.plane.fragments.options.get().conversion_age;
            for pg in self.plane.executor.uncoded_pgs.take() {
                self.plane.layouts.update(pg, |state| state.convert_at = state.convert_at.min(convert_at));
            }
            let mut changed = self.plane.layouts.reaped_pgs.take();
            let written = self.plane.executor.changed_pgs.take();
            if !written.is_empty() && may_pack(&self.shard.map()) {
                changed.extend(written);
            }
            for pg in changed {
                self.plane.layouts.on_rows_changed(pg, now + self.packing_delay());
            }
            self.failed_salvages.borrow_mut().retain(|_, retry_at| now < *retry_at);
            // These are from the last tick, so the replicas know by now that they are committed.
            self.plane.layouts.releases.send(&self.shard, &self.plane.in_sync).await;
            reaper::reap(&self.plane).await;
        }
    }

    /// Starts to track the PGs that this shard has begun to serve, and forgets those that it has
    /// lost.
    fn track_primaries(&self) {
        let (now, options) = (self.shard.env.now(), self.plane.fragments.options.get());
        let mut pgs = self.plane.layouts.pgs_mut();
        pgs.retain(|pg, _| self.shard.replica(*pg).mapping().primary == self.shard.drive());
        self.queue.borrow_mut().retain_pgs(|pg| pgs.contains_key(&pg));
        let has_lost_drive = self.shard.map().drives.values().any(is_lost);
        for (pg, replica) in self.shard.replicas() {
            let (epoch, is_serving) = (replica.borrow().epoch(), replica.borrow().is_serving());
            let known = pgs.get(&pg).map(|state| state.epoch);
            if !is_serving || known == Some(epoch) {
                continue;
            }
            let state = pgs.entry(pg).or_insert_with(|| PgLayouts {
                convert_at: now + self.packing_delay(),
                ..PgLayouts::default()
            });
            // Another drive may have served readers, unless this one was primary in the epoch
            // before.
            if known.unwrap_or(0) + 1 != epoch {
                state.reap_at = now + options.reader_grace;
            }
            state.epoch = epoch;
            state.evacuated = None;
            state.request_survey();
            self.surveys_due.notify_all();
            self.queue_changed.notify_all();
            if known.is_none() && has_lost_drive {
                self.search_for_rebuilds(pg);
            }
        }
    }

    /// Schedules surveys and conversions if drives or settings have changed, or a recovery has
    /// ended.
    fn track_drives(&self) {
        let (map, now) = (self.shard.map().clone(), self.shard.env.now());
        let before = self.map.replace(map.clone());
        // The surveys of a recovered PG have counted its deleted bodies too.
        for pg in before.recovered.keys().copied().map(PgId).filter(|pg| !map.is_recovered(*pg)) {
            self.plane.layouts.update(pg, PgLayouts::request_survey);
            self.surveys_due.notify_all();
        }
        let condition = |(id, drive): (&DriveId, &Drive)| (*id, drive.is_up, drive.incarnation, drive.space);
        if !self.reserved.take_release(&self.shard)
            && (before.topology, before.rebalance_paused) == (map.topology, map.rebalance_paused)
            && before.drives.iter().map(condition).eq(map.drives.iter().map(condition))
        {
            return;
        }
        self.drive_changes.update(|count| count + 1);
        self.failed_salvages.take();
        let down = map.drives.iter().filter(|(_, drive)| !drive.is_up).map(|(id, _)| *id);
        self.down_since
            .replace_with(|since| down.map(|id| (id, since.get(&id).copied().unwrap_or(now))).collect());
        self.is_short_of_space.set(highest_fullness(&map) > Fullness::Normal && may_pack(&map));
        let convert_at = if self.is_short_of_space.get() { now } else { now + self.packing_delay() };
        let has_lost_drive = map
            .drives
            .iter()
            .any(|(id, drive)| is_lost(drive) && !before.drives.get(id).is_some_and(is_lost));
        for (pg, state) in self.plane.layouts.pgs_mut().iter_mut() {
            state.request_survey();
            state.is_surveyed = false;
            state.convert_at = state.convert_at.min(convert_at);
            if has_lost_drive {
                self.search_for_rebuilds(*pg);
            }
        }
        self.surveys_due.notify_all();
    }

    /// Lets the repairs of `pg` run ahead of its survey, which may have to wait for probes.
    fn search_for_rebuilds(&self, pg: PgId) {
        self.queue_repairs(pg, ANY_REBUILD, BodyRange::ALL);
    }
}

/// Updates the repair rate. `samples` has the repaired bytes at each recent tick. A shard
/// without recent repairs starts over, so that the wait for a new drive does not lower the
/// rate. One that has just finished keeps its rate, because the others take over its share.
fn measure_repair_rate<E: Env>(maintenance: &ErasureMaintenance<E>, samples: &mut VecDeque<(Duration, u64)>) {
    let ErasureMaintenance { shard, plane, queue, .. } = maintenance;
    let (now, bytes) = (shard.env.now(), plane.fragments.counters.borrow().repaired_bytes);
    let has_repaired = samples.front().is_some_and(|(_, before)| *before < bytes);
    let is_idle = !has_repaired && queue.borrow().is_empty();
    samples.retain(|(at, _)| !is_idle && now < *at + timeouts::REPAIR_RATE_WINDOW);
    let oldest = samples.front().filter(|(at, _)| *at < now);
    let rate = oldest.map_or(0.0, |(at, before)| (bytes - before) as f64 / (now - *at).as_secs_f64());
    samples.push_back((now, bytes));
    plane.fragments.repair_rate.set(rate as u64);
}

fn is_resuming(map: &ClusterMap, pg: PgId) -> bool {
    map.recovered.get(&pg.0) == Some(&RecoveryPhase::Resuming)
}

/// Whether the fragments of a drive must be rebuilt.
fn is_lost(drive: &Drive) -> bool {
    !drive.is_up && matches!(drive.state, DriveState::Out | DriveState::Leaving)
}

impl<E: Env> Cluster<E> {
    /// Returns the state of the coded bodies whose primary is this shard, and of the fragments that
    /// it holds.
    #[must_use]
    pub fn erasure_stats(&self) -> ErasureStats {
        let fragments = self.0.shard.store().usage_of_prefix(RESERVED_BUCKET.0, RowKind::Fragment);
        ErasureStats {
            fragments: fragments.rows,
            fragment_bytes: fragments.body_bytes,
            repair_bytes_per_s: self.0.fragments.repair_rate.get(),
            counters: *self.0.fragments.counters.borrow(),
            ..self.0.layouts.summary().stats
        }
    }

    /// Returns the number of this shard's primaries that have not counted their coded bodies since
    /// they began to serve, or since the drives last changed.
    #[must_use]
    pub fn unsurveyed_pgs(&self) -> u64 {
        self.0.layouts.summary().unsurveyed_pgs
    }

    /// Makes this shard compare all its layouts and fragments with those of the other drives, and
    /// look for bodies to convert. That otherwise happens daily.
    pub fn request_erasure_audit(&self) {
        self.0.layouts.request_audit();
        self.0.collector.request_scan();
    }

    /// Collects the findings of all primaries of the cluster. The PGs of a shard that does not
    /// respond are missing from [`ErasureReport::pgs`].
    pub async fn erasure_report(&self) -> ErasureReport {
        let shard = &self.0.shard;
        let requests = shard
            .live_shards()
            .into_iter()
            .map(|(drive, shard_id)| shard.call(drive, PgId(shard_id.0), GetErasureReport));
        let mut report = ErasureReport::default();
        join_all(requests).await.iter().flatten().for_each(|part| report.merge(part));
        report
    }
}

/// Waits until a PG starts serving while a drive is lost. The PGs of that drive peer in the
/// middle of its rebuild, when their backfills end, and often get another primary.
async fn until_serving_with_lost_drive<E: Env>(shard: &Shard<E>) {
    loop {
        shard.signals.started_serving.notified().await;
        if shard.map().drives.values().any(is_lost) {
            return;
        }
    }
}
