//! The snapshots workload: snapshots of single buckets and of all are taken, read and deleted in a
//! failing cluster. Meanwhile clients write, rules expire versions, bodies are packed and tiered,
//! and keys are rotated. Each drive gets the metadata late.
//!
//! Every snapshot must equal the oracle at one instant of its creation, and never change. One
//! client writes the keys 1, 2, 3..., of which each snapshot must have a gapless prefix. In the end
//! everything is deleted, and no row, fragment or segment may remain.

mod oracle;
mod readers;
mod writers;

use std::{
    cell::OnceCell,
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
    sync::Arc,
};

use stria_base::{
    Versioning,
    history::{AsOf, SnapshotId},
    ids,
};
use stria_engine::{
    calls::{AbortUpload, List, UploadLocator},
    keys::{self, RESERVED_BUCKET},
    list::{ListKind, ListQuery},
};
use stria_env::sync::{Either, Notify, race};
use stria_services::history::take_cuts;

use self::{
    oracle::{Contents, ModelVersion, Oracle},
    readers::{SnapshotReader, TakenSnapshot},
    writers::ActiveKey,
};
use super::*;
use crate::{
    cluster::{clients, erasure},
    history::{SimMetadata, collect_pg, delete, list_pages},
    oplog,
    world::{Clock, NetFaults, Rng},
};

/// A bucket without versions, which has an undelete window.
const PLAIN: BucketId = BucketId(0);
const VERSIONED: BucketId = BucketId(1);
/// Each key of this bucket begins without versions, which are then enabled and suspended at random.
const MIXED: BucketId = BucketId(2);
/// The bucket of the keys 1, 2, 3...
const SEQUENCE: BucketId = BucketId(3);
/// The buckets that the oracle follows.
const MODELLED: [BucketId; 3] = [PLAIN, VERSIONED, MIXED];
/// All buckets that have rows. The last is that of the fault injector's probes.
const BUCKETS: [BucketId; 5] = [PLAIN, VERSIONED, MIXED, SEQUENCE, clients::BUCKET];
const WINDOW_MS: u64 = 10_000;
const LIVE_SNAPSHOTS_MAX: usize = 6;

fn pg_count(bucket: BucketId) -> u16 {
    match bucket {
        PLAIN | VERSIONED | MIXED => 2,
        SEQUENCE => 4,
        _ => PGS,
    }
}

fn pgs_of(bucket: BucketId) -> Vec<PgId> {
    match pg_count(bucket) {
        PGS => (0..PGS).map(PgId).collect(),
        count => (0..count).map(|nth| ids::pg_in_bucket(bucket, nth, PGS)).collect(),
    }
}

fn locate(bucket: BucketId, key: Bytes) -> ObjectLocator {
    ObjectLocator { pg: ids::pg_of(bucket, &key, pg_count(bucket), PGS), bucket, key }
}

/// Returns each PG of each of `buckets`.
fn places(buckets: &[BucketId]) -> Vec<(PgId, BucketId)> {
    buckets.iter().flat_map(|bucket| pgs_of(*bucket).into_iter().map(|pg| (pg, *bucket))).collect()
}

fn sequence_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn any_gateway(run: &Run) -> Option<PgClient<SimEnv>> {
    run.cluster.gateways(run.cluster.any()).pop()
}

/// Runs `work` on a random drive. Returns `None` if the drive is down or crashes.
async fn attempt<T: 'static, F: Future<Output = T> + 'static>(
    run: &Run,
    work: impl FnOnce(PgClient<SimEnv>) -> F,
) -> Option<T> {
    let gateway = any_gateway(run)?;
    gateway.env().run(work(gateway.clone())).await
}

#[derive(Default)]
struct Snapshots {
    metadata: SimMetadata,
    oracle: RefCell<Oracle>,
    active_keys: RefCell<BTreeMap<(BucketId, u64), ActiveKey>>,
    /// The last number that a key or a write has got.
    last_number: Cell<u64>,
    sequence_acked: Cell<u64>,
    /// The number of snapshots that cover the sequence and are being taken.
    running_cuts: Cell<u32>,
    cut_begins: Notify,
    live: RefCell<Vec<Rc<TakenSnapshot>>>,
    rotation: Rc<rewrap::Rotation>,
    tiering: tiers::Tiering,
}

/// Runs one seed, with one round of faults per 50 of `ops`.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let index_bytes_max = if seed.is_multiple_of(3) { 0 } else { u64::MAX };
    let cluster = erasure::new_cluster(seed, 4 + seed as u16 % 2, index_bytes_max);
    Arc::make_mut(&mut cluster.map.borrow_mut()).policy.packing = Some(true);
    let (world, rounds) = (cluster.world.clone(), ops.div_ceil(OPS_PER_ROUND));
    let workload = Rc::new(Snapshots::default());
    workload.metadata.set_window(PLAIN, WINDOW_MS, false);
    for drive in 1..=cluster.count() {
        let faster_permille = world.rng(|rng| *rng.pick(&Clock::DRIFTS_PERMILLE));
        let ahead_ms = world.rng(|rng| *rng.pick(&[0, 400, -400]));
        world.set_clock(drive, Clock { faster_permille, ahead_ms });
        cluster.set_bucket_states(drive, workload.metadata.states());
        world.spawn(workload.clone().deliver_metadata(cluster.clone(), drive));
    }
    let all = async move {
        erasure::start(&cluster).await;
        run_under_faults(Run::new(cluster), workload, rounds).await
    };
    let acked = world.run(all).expect("it ends");
    crate::cluster::finish_run(&world, acked, rounds)
}

impl Snapshots {
    async fn deliver_metadata(self: Rc<Self>, cluster: Rc<SimCluster>, drive: u16) {
        loop {
            let lag_ns_max = cluster.world.rng(|rng| *rng.pick(&[SECOND_NS / 10, SECOND_NS, 8 * SECOND_NS]));
            sleep(&cluster, cluster.world.rng(|rng| rng.below(lag_ns_max))).await;
            cluster.set_bucket_states(drive, self.metadata.states());
        }
    }

    fn delete_snapshot(&self, run: &Run, scope: BucketId, id: SnapshotId) {
        oplog::record(run.cluster.world.now_ns(), "snapshot is deleted", [scope.0, id.0, 0, 0]);
        self.metadata.delete(scope, id);
    }

    /// Tries to take a snapshot of `scope`. Returns whether it has become ready.
    async fn take_snapshot(&self, run: &Run, scope: BucketId) -> bool {
        let (world, network) = (&run.cluster.world, &run.cluster.network);
        let Some(id) = self.metadata.begin(scope, world.wall_ms()) else { return false };
        let (begun_ns, acked) = (world.now_ns(), self.sequence_acked.get());
        let covers_sequence = !MODELLED.contains(&scope);
        if covers_sequence {
            self.running_cuts.update(|count| count + 1);
            self.cut_begins.notify_all();
        }
        // Stalls spread the cuts over more time than writes take.
        let stall_one_in = if run.is_over.get() { 0 } else { world.rng(|rng| *rng.pick(&[0, 30])) };
        network.set_faults(NetFaults { stall_one_in, ..NetFaults::default() });
        let cuts =
            attempt(run, async move |gateway| take_cuts(&gateway, scope, &pgs_of(scope), id).await).await;
        network.set_faults(NetFaults::default());
        self.running_cuts.update(|count| count - u32::from(covers_sequence));
        if !matches!(cuts, Some(Ok(()))) || !self.metadata.finish(scope, id) {
            self.delete_snapshot(run, scope, id);
            return false;
        }
        oplog::record(world.now_ns(), "snapshot is ready", [scope.0, id.0, begun_ns, 0]);
        self.live.borrow_mut().push(Rc::new(TakenSnapshot {
            scope,
            id,
            during_ns: [begun_ns, world.now_ns()],
            sequence_acked: [acked, self.sequence_acked.get()],
            contents: OnceCell::new(),
            sequence_length: OnceCell::new(),
            is_deleted: Cell::new(false),
        }));
        true
    }

    /// Deletes random snapshots until `count` are left.
    fn keep_snapshots(&self, run: &Run, count: usize) {
        let mut live = self.live.borrow_mut();
        while live.len() > count {
            let index = run.cluster.world.rng(|rng| rng.below(live.len() as u64));
            let snapshot = live.remove(index as usize);
            snapshot.is_deleted.set(true);
            self.delete_snapshot(run, snapshot.scope, snapshot.id);
        }
    }

    /// Checks the newest snapshot that has never been read, or else any.
    async fn check_some_snapshot(&self, run: &Run) {
        let live = self.live.borrow().clone();
        let is_unread = |it: &&Rc<TakenSnapshot>| it.contents.get().is_none();
        let any = (!live.is_empty()).then(|| run.cluster.world.rng(|rng| rng.pick(&live)));
        if let Some(snapshot) = live.iter().rfind(is_unread).or(any) {
            SnapshotReader { workload: self, run, snapshot }.check(4).await;
        }
    }

    /// Checks all of every snapshot of a clean cluster.
    async fn check_all_snapshots(&self, run: &Run) {
        let live = self.live.borrow().clone();
        for snapshot in &live {
            let reader = SnapshotReader { workload: self, run, snapshot };
            until_done(run, "a snapshot cannot be read", async || reader.check(1).await.is_some()).await;
        }
    }

    async fn collect(&self, run: &Run, bucket: BucketId) {
        let expired_ms = self.metadata.states().history.expired_ms(bucket, run.cluster.world.wall_ms());
        for pg in pgs_of(bucket) {
            attempt(run, async move |gateway| collect_pg(&gateway, pg, bucket, expired_ms).await).await;
        }
    }

    /// Runs the collection and the tier passes everywhere.
    async fn collect_all(&self, run: &Run) {
        for bucket in BUCKETS.into_iter().chain([RESERVED_BUCKET]) {
            self.collect(run, bucket).await;
        }
        for (pg, bucket) in places(&MODELLED) {
            self.tiering.make_pass(run, (pg, bucket), pgs_of(bucket)).await;
        }
    }

    /// Describes something that a drive or the tier still has.
    async fn leftover(&self, cluster: &SimCluster) -> Option<String> {
        let mut found = None;
        for drive in (1..=cluster.count()).filter(|drive| cluster.serves(*drive)) {
            for store in cluster.drive(drive).stores {
                let is_kept = |pg: &PgId| store.is_local_pg(*pg) || cluster.acting(*pg).contains(&drive);
                for pg in Vec::from_iter(store.pgs().filter(is_kept)) {
                    let scan = store.scan_rows(pg, Bound::Unbounded, |key, _| {
                        found = Some(format!("drive {drive} has {:?} in {pg:?}", keys::bucket_and_kind(key)));
                        ControlFlow::Break(())
                    });
                    scan.await.expect("the drives are intact");
                }
            }
        }
        let remote = &self.tiering.remote;
        // Only the grace period keeps an upload from arriving after its deletion, and it is short.
        let segment =
            remote.segments.borrow().keys().copied().find(|id| !remote.deleted.borrow().contains(id));
        found.or(segment.map(|id| format!("the tier has {id:?}")))
    }
}

async fn until_done(run: &Run, failure: &str, work: impl AsyncFn() -> bool) {
    for _ in 0..20 {
        if work().await {
            return;
        }
        sleep(&run.cluster, SECOND_NS).await;
    }
    panic!("{failure}{}", run.cluster.describe());
}

/// Deletes all versions and uploads.
async fn empty_buckets(gateway: PgClient<SimEnv>) -> Result<(), EngineError> {
    for (pg, bucket) in places(&BUCKETS) {
        for kind in [ListKind::Versions, ListKind::Uploads] {
            let list = List { bucket, pgs: vec![pg], query: ListQuery::new(kind, 1000) };
            let pages = list_pages(&gateway, list).await?;
            for entry in Vec::from_iter(pages.iter().flat_map(|page| page.entries())) {
                let locator = ObjectLocator { pg, bucket, key: Bytes::copy_from_slice(entry.key) };
                if let Some((id, _)) = entry.upload().filter(|_| kind == ListKind::Uploads) {
                    gateway.call(pg, AbortUpload { upload: UploadLocator { locator, id } }).await?;
                    continue;
                }
                let (id, head) = entry.version().expect("there is no delimiter");
                let version = if head.is_null { VersionSelector::Null } else { VersionSelector::Id(id) };
                delete(&gateway, locator, version, Versioning::Enabled).await?;
            }
        }
    }
    Ok(())
}

impl Scenario for Snapshots {
    const CLIENTS: u8 = 9;

    async fn write(self: &Rc<Self>, run: &Run, client: u8) {
        let any_of = |buckets: &[BucketId]| run.cluster.world.rng(|rng| *rng.pick(buckets));
        match client {
            0..3 => {
                for _ in 0..3 {
                    self.change_key(run, MODELLED[usize::from(client)]).await;
                }
            }
            3 => self.extend_sequence(run).await,
            // Two coordinators supersede each other's snapshots.
            4 | 5 => {
                self.take_snapshot(run, any_of(&[PLAIN, VERSIONED, MIXED, SEQUENCE, RESERVED_BUCKET])).await;
                self.keep_snapshots(run, LIVE_SNAPSHOTS_MAX);
                run.pause(2 * SECOND_NS).await;
            }
            6 => self.check_some_snapshot(run).await,
            7 => self.collect(run, any_of(&[PLAIN, VERSIONED, MIXED, SEQUENCE, RESERVED_BUCKET])).await,
            _ => {
                let (pg, bucket) = run.cluster.world.rng(|rng| *rng.pick(&places(&MODELLED)));
                self.tiering.make_pass(run, (pg, bucket), pgs_of(bucket)).await;
            }
        }
    }

    async fn serve(self: &Rc<Self>, run: &Run) -> bool {
        run.pause(10 * SECOND_NS).await;
        self.rotation.rotate(run, places(&MODELLED)).await
    }

    async fn check(self: &Rc<Self>, run: &Run) {
        let cluster = &run.cluster;
        self.tiering.remote.is_healthy.set(true);
        self.tiering.wait_for_passes(run).await;
        until_done(run, "no snapshot succeeds", async || self.take_snapshot(run, RESERVED_BUCKET).await)
            .await;
        let empty = async || matches!(attempt(run, empty_buckets).await, Some(Ok(())));
        until_done(run, "the buckets cannot be emptied", empty).await;
        // Only history has references now. It takes three passes to delete a segment.
        run.serve_to_the_end(self).await;
        for _ in 0..3 {
            self.collect_all(run).await;
            sleep(cluster, SECOND_NS).await;
        }
        self.check_all_snapshots(run).await;

        self.keep_snapshots(run, 0);
        self.metadata.set_window(PLAIN, 0, false);
        // A release that was lost together with its sender is otherwise noticed only a day later.
        erasure::audit(cluster);
        let mut rounds = 0;
        while let Some(leftover) = self.leftover(cluster).await {
            assert!(rounds < 30, "all is deleted, but {leftover}{}", cluster.describe());
            rounds += 1;
            self.collect_all(run).await;
            // A reader that has crashed pins its object for five minutes.
            sleep(cluster, if rounds <= 15 { 2 } else { 30 } * SECOND_NS).await;
        }
    }
}
