//! The erasure workload: 4 to 13 drives with tiny cells, under the faults of the cluster workload
//! and under changes of drives and profiles.
//!
//! Besides linearizability it checks two things. At all times, every current slot on a running
//! drive has its fragment. In the end, coded rows and layouts match one to one, and the fragments
//! on the disks are exactly those that the layouts name.
//!
//! The packs workload adds many small objects and requests for compaction. In its end, the live
//! members of each pack are exactly those that rows reference, and none overlaps another.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{DataId, MIB, PgId};
use stria_engine::{
    keys::{self, RowKind},
    layout::{Fragment, Layout},
};
use stria_env::Env;
use stria_pg::ErasureOptions;
use stria_placement::{
    BucketErasure, DriveId, DriveState, ErasureChange, ErasureProfile, ErasureSetting, ErasureStats,
    MapChange,
};
use stria_store::{BodyRef, CodedBody, FlushMethod, Row, StoreConfig, SyncPolicy, local_pg_of};

use super::{
    SimCluster,
    clients::{BUCKET, Clients, KEYS, PGS, Sizes},
    faults::{CLEAN_SECONDS, FaultInjector},
    rows,
};
use crate::{
    drive::{Machine, Starts},
    oplog,
    store::Outcome,
    world::{NetFaults, SimDisk, World},
};

const SECOND_NS: u64 = 1_000_000_000;
/// The size from which bodies are coded, in bytes. It is just above the size of inline bodies.
pub(super) const THRESHOLD_BYTES: u64 = 33_000;
/// Interval between two checks that current slots have their fragments, in nanoseconds.
const CHECK_INTERVAL_NS: u64 = SECOND_NS / 20;
const CLIENTS: u64 = 6;
/// The number of keys of the packs workload. Most objects then outlive the age at which they are
/// packed.
const PACKED_KEYS: u64 = 8 * KEYS;
/// Number of requested operations per round of faults.
const OPS_PER_ROUND: u64 = 50;

/// Cells of 4 KiB, and delays that fit into a simulation.
pub(crate) const OPTIONS: ErasureOptions = ErasureOptions {
    cell_log2: 12,
    pack_cell_log2: 16,
    reader_grace: Duration::from_secs(2),
    conversion_age: Duration::from_secs(4),
    urgent_down_time: Duration::from_secs(3),
};

/// Creates a cluster of `count` stopped drives, and one spare machine that may join.
pub fn new_cluster(seed: u64, count: u16, index_bytes_max: u64) -> Rc<SimCluster> {
    cluster_with_disks(seed, count, index_bytes_max, &[1, 1, 1, 2], 404 * MIB)
}

/// As [`new_cluster`]. Each drive has one of `shard_counts`, and `disk_bytes` for each shard.
#[must_use]
pub fn cluster_with_disks(
    seed: u64,
    count: u16,
    index_bytes_max: u64,
    shard_counts: &[u64],
    disk_bytes: u64,
) -> Rc<SimCluster> {
    let world = World::new(seed);
    let machine = |_| Machine {
        host: 0,
        joining: None,
        world: world.clone(),
        disks: (0..world.rng(|rng| *rng.pick(shard_counts)))
            .map(|shard| SimDisk::new(world.clone(), shard, disk_bytes))
            .collect(),
        formatted: Rc::default(),
        segment_log2: 21,
        starts: Starts::default(),
        traffic: Rc::default(),
    };
    let config = StoreConfig {
        shards: 1,
        pg_count: PGS,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Durable,
        index_bytes_max,
        checkpoint_log_bytes: 100_000,
        maintenance_share_percent: 100,
    };
    let cluster =
        SimCluster::new((0..=count).map(machine).collect(), config, &vec![DriveState::Active; count.into()]);
    Arc::make_mut(&mut cluster.map.borrow_mut()).policy.erasure_threshold = THRESHOLD_BYTES;
    // Tests of single bodies count fragments. Those of packs turn packing on.
    Arc::make_mut(&mut cluster.map.borrow_mut()).policy.packing = Some(false);
    cluster.erasure.set(OPTIONS);
    cluster.rebalance_bytes_per_s.update(|rate| rate.filter(|_| seed.is_multiple_of(5)));
    cluster.scrubs.set(false);
    cluster
}

/// Runs one seed, with one round of faults per 50 of `ops`.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    run_seed(seed, ops, false)
}

/// Like [`run`], for the packs workload.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run_with_packs(seed: u64, ops: u64) -> Outcome {
    run_seed(seed, ops, true)
}

fn run_seed(seed: u64, ops: u64, packs: bool) -> Outcome {
    let count = [4, 5, 6, 7, 4, 5, 9, 13][seed as usize % 8];
    let cluster = new_cluster(seed, count, if seed.is_multiple_of(3) { 0 } else { u64::MAX });
    let (world, rounds) = (cluster.world.clone(), ops.div_ceil(OPS_PER_ROUND));
    Arc::make_mut(&mut cluster.map.borrow_mut()).policy.packing = Some(packs);
    let acked = world.run(run_faults(cluster, rounds, packs)).expect("it ends");
    super::finish_run(&world, acked, rounds)
}

async fn run_faults(cluster: Rc<SimCluster>, rounds: u64, packs: bool) -> u64 {
    let world = cluster.world.clone();
    start(&cluster).await;
    if world.rng(|rng| rng.chance(1, 3)) {
        cluster.network.set_faults(NetFaults { stall_one_in: 1_000, reset_one_in: 3_000, cut_one_in: 0 });
    }
    let sizes = Sizes { extents_one_in: 1, relayed_one_in: 0 };
    let clients = Clients::with_keys(cluster.clone(), sizes, if packs { PACKED_KEYS } else { KEYS });
    for key in (0..clients.key_count).filter(|_| packs) {
        clients.write(cluster.any(), key, 10 * SECOND_NS).await;
    }
    let injector = FaultInjector::new(cluster.clone(), clients.clone(), SECOND_NS);
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(if packs { SECOND_NS / 2 } else { 2 * SECOND_NS }));
    }
    for _ in 0..rounds {
        sleep(&cluster, world.rng(|rng| rng.below(3 * SECOND_NS))).await;
        operate(&cluster).await;
        if packs && world.rng(|rng| rng.chance(1, 2)) {
            compact(&cluster);
            // The next fault should often hit a pack that is being written.
            sleep(&cluster, world.rng(|rng| rng.below(SECOND_NS))).await;
        }
        match world.rng(|rng| rng.below(8)) {
            0 => injector.blackout().await,
            1..4 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
    }
    drop(injector);
    finish(&cluster, clients).await
}

/// Stops the clients, and checks their history and the final state of the disks. Returns the
/// number of acknowledged writes.
pub(super) async fn finish(cluster: &SimCluster, clients: Rc<Clients>) -> u64 {
    cluster.network.heal_all();
    clients.stop().await;
    // A release that was lost together with its sender is otherwise noticed only a day later.
    wait_until_repaired(cluster).await;
    audit(cluster);
    wait_until_consistent(cluster).await;
    for key in 0..clients.key_count {
        assert!(
            clients.read(cluster.any(), key, 10 * SECOND_NS).await,
            "key {key} cannot be read{}",
            cluster.describe()
        );
    }
    clients.check_linearizable();
    rows::compare(cluster, PGS).await;
    clients.acked.get()
}

/// Starts all drives but the spare one, and the continuous check of fragments.
pub async fn start(cluster: &Rc<SimCluster>) {
    for drive in 1..cluster.count() {
        cluster.start(drive).await;
    }
    let watched = cluster.clone();
    cluster.world.spawn(async move {
        loop {
            sleep(&watched, CHECK_INTERVAL_NS).await;
            check_current_slots(&watched);
        }
    });
}

/// Waits for `ns` nanoseconds of simulated time.
pub async fn sleep(cluster: &SimCluster, ns: u64) {
    cluster.world.sleep_until(cluster.world.now_ns() + ns).await;
}

/// Does what an operator or a failing drive may do between two rounds of faults.
async fn operate(cluster: &Rc<SimCluster>) {
    let note = |what, drive: u16| oplog::record(cluster.world.now_ns(), what, [u64::from(drive), 0, 0, 0]);
    let (storage_drives, spare) = (cluster.map.borrow().storage_drives().count(), cluster.count());
    match cluster.world.rng(|rng| rng.below(6)) {
        0 if cluster.incarnations[usize::from(spare) - 1].borrow().number == 0 => {
            note("drive joins", spare);
            cluster.start(spare).await;
        }
        choice @ (1 | 2) if storage_drives > cluster.map.borrow().replicas() => {
            if choice == 2 {
                wait_until_repaired(cluster).await;
            }
            let drive = cluster.any();
            note(if choice == 2 { "drive is lost" } else { "drive leaves" }, drive);
            if choice == 2 {
                cluster.kill(drive, true);
            }
            cluster.change(&MapChange::SetState(DriveId(drive), DriveState::Leaving));
        }
        3 if storage_drives >= 4 => {
            let data = cluster.world.rng(|rng| rng.between(1, storage_drives as u64 - 2)) as u8;
            note("bucket is re-encoded", data.into());
            reencode(
                cluster,
                if data == 1 {
                    ErasureSetting::Off
                } else {
                    ErasureSetting::Fixed(ErasureProfile { data, parity: 2 })
                },
            );
        }
        _ => {}
    }
}

/// Changes the erasure setting of the clients' bucket, also for its existing objects.
pub fn reencode(cluster: &Rc<SimCluster>, setting: ErasureSetting) {
    let (bucket, erasure) = (BUCKET.0, Some(setting));
    cluster.change(&MapChange::Erasure(ErasureChange::SetBucket {
        bucket,
        erasure,
        threshold: None,
        reencode: true,
        packing: None,
        compaction_ms: None,
        deleted: Vec::new(),
    }));
}

/// Requests the compaction of the clients' bucket.
pub fn compact(cluster: &Rc<SimCluster>) {
    let map = cluster.map.borrow().clone();
    let BucketErasure { erasure, threshold, packing, .. } = map.erasure.of_bucket(BUCKET);
    let now_ms = members(cluster).flat_map(|drive| cluster.routers(drive)).map(|it| it.env().wall_ms()).max();
    cluster.change(&MapChange::Erasure(ErasureChange::SetBucket {
        bucket: BUCKET.0,
        erasure,
        threshold,
        reencode: map.is_reencoding(BUCKET),
        packing,
        compaction_ms: now_ms,
        deleted: Vec::new(),
    }));
}

/// Makes all drives compare their layouts and fragments.
pub fn audit(cluster: &SimCluster) {
    members(cluster)
        .flat_map(|drive| cluster.routers(drive))
        .for_each(|router| router.cluster().expect("it joined").request_erasure_audit());
}

fn members(cluster: &SimCluster) -> impl Iterator<Item = u16> + '_ {
    (1..=cluster.count()).filter(|drive| cluster.serves(*drive))
}

/// Returns the sum of the statistics of all running drives.
pub fn stats(cluster: &SimCluster) -> ErasureStats {
    let mut stats = ErasureStats::default();
    members(cluster)
        .flat_map(|drive| cluster.routers(drive))
        .for_each(|router| stats.merge(&router.cluster().expect("it joined").erasure_stats()));
    stats
}

fn describe(cluster: &SimCluster) -> String {
    let map = cluster.map.borrow().clone();
    let states: Vec<_> = map.drives.iter().map(|(id, drive)| (id.0, drive.state, drive.is_up)).collect();
    format!(
        "{:?}\n{states:?}; {:?}; clean: {}{}",
        stats(cluster),
        map.erasure,
        cluster.is_clean(),
        cluster.describe()
    )
}

/// Waits until all drives are up, none is leaving, and no fragment is missing or has to move.
pub async fn wait_until_repaired(cluster: &SimCluster) {
    let until_ns = cluster.world.now_ns() + 3 * CLEAN_SECONDS * SECOND_NS;
    let is_repaired = || {
        let (stats, map) = (stats(cluster), cluster.map.borrow().clone());
        let is_settled = map
            .drives
            .values()
            .all(|drive| drive.state == DriveState::Removed || drive.is_up && drive.is_storage());
        is_settled && stats.repair_bytes == 0 && stats.margin().is_none_or(|margin| margin > 0)
    };
    // The statistics follow a change within a few seconds. Clients may still be writing, so the
    // replicas are equal only now and then.
    let mut since_ns = cluster.world.now_ns();
    let (mut is_clean, mut was_clean, mut pin_ns) = (false, false, 0);
    while cluster.world.now_ns() < since_ns + 3 * SECOND_NS || !is_clean {
        // A pin that outlives its reader or its primary keeps a member, and thus its pack, for five
        // minutes. The cluster may by then have too few drives for new packs.
        if stats(cluster).packed_bytes > 0 {
            pin_ns = 300 * SECOND_NS;
        }
        assert!(cluster.world.now_ns() < until_ns + pin_ns, "repairs do not end: {}", describe(cluster));
        sleep(cluster, SECOND_NS / 4).await;
        is_clean = cluster.is_clean();
        was_clean = is_repaired() && (was_clean || is_clean);
        if !was_clean {
            since_ns = cluster.world.now_ns();
        }
    }
}

/// Waits until rows, layouts and fragments agree exactly.
pub async fn wait_until_consistent(cluster: &SimCluster) {
    let (begun_ns, mut was_pinned) = (cluster.world.now_ns(), false);
    loop {
        let census = Census::take(cluster).await;
        let Err(difference) = census.check() else { break };
        // The pin of a reader that has crashed keeps a retired body for five minutes.
        let seconds_max =
            if census.retired.is_empty() && !was_pinned { CLEAN_SECONDS } else { 300 + CLEAN_SECONDS };
        was_pinned |=
            cluster.world.now_ns() > begun_ns + CLEAN_SECONDS * SECOND_NS / 2 && !census.retired.is_empty();
        assert!(
            cluster.world.now_ns() < begun_ns + seconds_max * SECOND_NS,
            "{difference}; {}",
            describe(cluster)
        );
        sleep(cluster, SECOND_NS).await;
    }
    assert!(cluster.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", cluster.describe());
}

/// Checks that each current slot of the serving primaries has its fragment, if its holder runs.
/// Paged PGs cannot be read without I/O and are skipped.
fn check_current_slots(cluster: &SimCluster) {
    for pg in (0..PGS).map(PgId) {
        let mapping = cluster.map.borrow().mapping(pg).expect("all have one").clone();
        let is_current = |router: &stria_pg::Router<_>| {
            router.is_serving(pg)
                && router
                    .cluster()
                    .and_then(|shard| shard.pg_status(pg))
                    .is_some_and(|status| status.epoch == mapping.epoch)
        };
        let Some(router) = cluster.routers(mapping.primary.0).into_iter().find(is_current) else { continue };
        let store = router.engine().store();
        if !store.is_resident(pg) {
            continue;
        }
        store.scan(pg, Bound::Included(&keys::layout(DataId(0))), |key, row| {
            let layout = keys::reserved_id(RowKind::Layout, key).and_then(|_| Layout::decode(row.meta));
            for fragment in layout.iter().flat_map(|layout| &layout.current).flat_map(|set| set.fragments()) {
                assert!(
                    has_fragment(cluster, fragment) != Some(false),
                    "{fragment:?} of {layout:?} is missing{}",
                    cluster.describe()
                );
            }
            ControlFlow::Continue(())
        });
    }
}

fn has_fragment(cluster: &SimCluster, fragment: Fragment) -> Option<bool> {
    if cluster.corrupted_drive.get() == Some(fragment.drive) {
        return None;
    }
    let (holder, pg) = (
        cluster.serves(fragment.drive).then(|| cluster.drive(fragment.drive))?,
        local_pg_of(fragment.id, PGS),
    );
    let store = holder.store_of(pg);
    store
        .is_resident(pg)
        .then(|| store.row(pg, &keys::reserved(RowKind::Fragment, fragment.id), |row| row.is_some()))
}

/// The coded rows and layouts of all primaries, and the fragments of all running drives.
#[derive(Default)]
pub struct Census {
    /// The coded bodies and the packs that object rows refer to.
    pub coded: BTreeSet<DataId>,
    /// The members that object rows refer to, by the id of their pack and their offset.
    pub members: BTreeMap<DataId, BTreeMap<u32, Arc<CodedBody>>>,
    /// The number of bodies that are replicated in extents.
    pub replicated: usize,
    /// The layout of each coded body.
    pub layouts: BTreeMap<DataId, Layout>,
    pub(crate) retired: BTreeSet<DataId>,
    /// The rows of the fragments that the drives hold.
    pub fragments: BTreeMap<Fragment, Row>,
}

impl Census {
    /// Reads the rows of the cluster.
    pub async fn take(cluster: &SimCluster) -> Self {
        let mut census = Self::default();
        for drive in members(cluster) {
            for store in cluster.drive(drive).stores {
                let pgs: Vec<PgId> = store
                    .pgs()
                    .filter(|pg| store.is_local_pg(*pg) || cluster.primary(*pg) == drive)
                    .collect();
                for pg in pgs {
                    let scan = store.scan_rows(pg, Bound::Unbounded, |key, row| {
                        census.add(drive, key, row.to_row());
                        ControlFlow::Continue(())
                    });
                    scan.await.expect("the drives are intact");
                }
            }
        }
        census
    }

    fn add(&mut self, drive: u16, key: &[u8], row: Row) {
        self.retired.extend(keys::reserved_id(RowKind::Retired, key));
        self.layouts.extend(
            keys::reserved_id(RowKind::Layout, key).map(|id| (id, Layout::decode(&row.meta).expect("valid"))),
        );
        match (keys::reserved_id(RowKind::Fragment, key), &row.body) {
            (Some(id), _) => drop(self.fragments.insert(Fragment { drive, id }, row)),
            (None, BodyRef::Coded(body)) if body.member.is_some() => {
                let offset = body.member.map_or(0, |member| member.offset);
                let other = self.members.entry(body.layout_id()).or_default().insert(offset, body.clone());
                assert_eq!(other, None, "two rows have the member {body:?}");
                self.coded.insert(body.layout_id());
            }
            (None, BodyRef::Coded(body)) => {
                assert!(self.coded.insert(body.id), "two rows have the body {:?}", body.id)
            }
            (None, BodyRef::Extents(_)) => self.replicated += 1,
            (None, _) => {}
        }
    }

    fn check(&self) -> Result<(), String> {
        let named: BTreeSet<Fragment> = self.layouts.values().flat_map(Layout::fragments).collect();
        let stored: BTreeSet<Fragment> = self.fragments.keys().copied().collect();
        let is_complete = |layout: &&Layout| {
            layout.pending.is_none()
                && layout.current.as_ref().is_some_and(|set| set.fragments().count() == set.slots.len())
        };
        if let Some(layout) = self.layouts.values().find(|layout| !is_complete(layout)) {
            return Err(format!("{layout:?} is incomplete"));
        }
        if !self.retired.is_empty() || !self.coded.iter().eq(self.layouts.keys()) {
            return Err(format!(
                "{} coded rows have {} layouts and {} retired rows",
                self.coded.len(),
                self.layouts.len(),
                self.retired.len()
            ));
        }
        self.layouts.iter().try_for_each(|(id, layout)| self.check_members(*id, layout))?;
        match named.symmetric_difference(&stored).next() {
            Some(fragment) if named.contains(fragment) => Err(format!("{fragment:?} is missing")),
            Some(fragment) => Err(format!("{fragment:?} is an orphan")),
            None => Ok(()),
        }
    }

    fn check_members(&self, id: DataId, layout: &Layout) -> Result<(), String> {
        let (mut numbers, mut bytes, mut end) = (BTreeSet::new(), 0, 0);
        for body in self.members.get(&id).into_iter().flat_map(BTreeMap::values) {
            let member = body.member.expect("it is one");
            assert!(end <= u64::from(member.offset), "{body:?} overlaps another member");
            assert_eq!(u64::from(member.pack_bytes), layout.bytes);
            end = u64::from(member.offset) + body.bytes;
            bytes += body.bytes;
            numbers.insert(member.number);
        }
        let usage = layout.pack.unwrap_or_default();
        if usage.members().eq(numbers) && u64::from(usage.live_bytes) == bytes {
            return Ok(());
        }
        Err(format!("the rows have other members than {layout:?}"))
    }
}
