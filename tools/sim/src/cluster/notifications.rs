//! The outbox workload: the clients and faults of the cluster workload, in a bucket whose changes
//! are notified to a receiver that fails, times out and goes down.
//!
//! Every committed write must be delivered, unless a later gap stands for it. No other write may be
//! delivered, and the first deliveries of each key must be in commit order.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::PgId;
use stria_bucket::outbox::{BucketRules, ChangeFeed, Destination};
use stria_engine::outbox::{
    GetQueues, Job, JobOrder, MaintainQueue, ObjectEvent, OutboxConfig, QueueAction, Task,
};
use stria_pg::Router;
use stria_placement::{DriveId, DriveState, MapChange};

use super::{
    SimCluster,
    clients::{BUCKET, Clients, KEYS, PGS, Sizes, get, has_versions, locator, pg_of},
    erasure::sleep,
    faults::{CLEAN_SECONDS, FaultInjector},
    rows,
    workload::{Topology, cluster_with_segments},
};
use crate::{
    outbox::{SimReceiver, notification_target, rules_of, versions},
    store::Outcome,
    world::SimEnv,
};

const SECOND_NS: u64 = 1_000_000_000;
const CLIENTS: u64 = 8;
/// Number of requested operations per round of faults.
const OPS_PER_ROUND: u64 = 50;
const REMOTE: Destination = Destination::Remote(1);
const FEED: ChangeFeed = ChangeFeed { id: 2, keep_ms: u64::MAX };
/// The longest backoff of a worker, and then some, in seconds.
const DRAIN_SECONDS: u64 = 150;

/// The bound that a seed makes the queue meet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    /// The queue never overflows. A change feed then shows which changes have committed.
    None,
    /// The queue has space for three jobs per PG.
    Rows,
    /// One drive is filled before the first fault.
    Volume,
}

/// Runs one seed, with one round of faults per 50 of `ops`.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let overflow = match seed % 16 {
        7 => Overflow::Volume,
        1 | 5 | 9 | 13 => Overflow::Rows,
        _ => Overflow::None,
    };
    let segments = [if overflow == Overflow::Volume { 20 } else { 200 }, 200, 200, 200];
    let cluster = cluster_with_segments(seed, 1 + seed.is_multiple_of(3) as u16, Topology::Three, segments);
    cluster.scrubs.set(false);
    let rules = BucketRules {
        pgs: PGS,
        notifications: vec![notification_target(REMOTE.id())],
        change_feed: (overflow == Overflow::None).then_some(FEED),
        ..BucketRules::default()
    };
    let mut config = OutboxConfig::default();
    if overflow == Overflow::Rows {
        config.queue_rows_max = 3 * u64::from(PGS);
    }
    let receiver = SimReceiver::new(&cluster.world, rules_of(BUCKET, rules), config);
    cluster.receiver.replace(Some(receiver.clone()));
    let (world, rounds) = (cluster.world.clone(), ops.div_ceil(OPS_PER_ROUND));
    let all = async move {
        let clients = run_faults(&cluster, &receiver, overflow, rounds).await;
        drain(&cluster).await;
        let oracle = Oracle::new(&cluster, &receiver, overflow);
        for key in 0..KEYS {
            oracle.check_key(&clients, key).await;
        }
        if overflow == Overflow::None {
            oracle.check_feed().await;
        }
        clients.check_linearizable();
        assert!(
            cluster.wait_until_clean(CLEAN_SECONDS).await,
            "the cluster is not clean{}",
            cluster.describe()
        );
        rows::compare(&cluster, PGS).await;
        clients.acked.get()
    };
    let acked = world.run(all).expect("it ends");
    super::finish_run(&world, acked, rounds)
}

/// Injects faults under load, and returns the stopped clients once the cluster is clean again.
async fn run_faults(
    cluster: &Rc<SimCluster>,
    receiver: &SimReceiver,
    overflow: Overflow,
    rounds: u64,
) -> Rc<Clients> {
    let world = &cluster.world;
    for drive in 1..cluster.count() {
        cluster.start(drive).await;
    }
    let clients = Clients::new(cluster.clone(), Sizes { extents_one_in: 50, relayed_one_in: 0 });
    let injector = FaultInjector::new(cluster.clone(), clients.clone(), SECOND_NS / 5);
    if overflow == Overflow::Volume {
        receiver.set_down(world.rng(|rng| rng.chance(1, 2)));
        injector.fill_up().await;
    }
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(SECOND_NS));
    }
    let moves_pgs = world.rng(|rng| rng.chance(1, 3));
    for round in 0..rounds {
        receiver.set_down(world.rng(|rng| rng.chance(1, 4)));
        receiver.fault_one_in.set(world.rng(|rng| *rng.pick(&[0, 30, 4])));
        sleep(cluster, world.rng(|rng| rng.below(3 * SECOND_NS))).await;
        if moves_pgs && round == 1 {
            cluster.start(cluster.count()).await;
            cluster.change(&MapChange::SetState(DriveId(cluster.any()), DriveState::Leaving));
        }
        match world.rng(|rng| rng.below(8)) {
            0 => injector.blackout().await,
            1..4 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
    }
    receiver.set_down(false);
    receiver.fault_one_in.set(0);
    cluster.network.heal_all();
    drop(injector);
    clients.stop().await;
    sleep(cluster, SECOND_NS).await;
    assert!(cluster.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", cluster.describe());
    clients
}

/// Returns the shard that owns `pg` on its primary.
fn owner(cluster: &SimCluster, pg: PgId) -> Router<SimEnv> {
    let primary = cluster.primary(pg);
    cluster.routers(primary).swap_remove(usize::from(pg.owner(cluster.shards(primary)).0))
}

async fn stored_jobs(cluster: &SimCluster, pg: PgId, destination: &Destination) -> Vec<(JobOrder, Job)> {
    let (router, part) = (owner(cluster, pg), (pg, destination.queue(BUCKET)));
    router
        .engine()
        .queues()
        .read_jobs(part, JobOrder::default(), usize::MAX)
        .await
        .expect("the drives are intact")
}

/// Retries the failed jobs, and waits until the queue is empty by its rows and by its counts.
async fn drain(cluster: &SimCluster) {
    let (until_ns, queue) = (cluster.world.now_ns() + DRAIN_SECONDS * SECOND_NS, REMOTE.queue(BUCKET));
    for pg in (0..PGS).map(PgId) {
        loop {
            let router = owner(cluster, pg);
            let retried =
                router.call(pg, MaintainQueue { pg, queue, action: QueueAction::RetryFailed }).await;
            let stats = router.call(pg, GetQueues { pgs: vec![pg] }).await;
            let jobs = stored_jobs(cluster, pg, &REMOTE).await.len();
            let is_counted = !stats.as_ref().is_ok_and(|stats| stats.iter().all(|it| it.queue != queue));
            if matches!(retried, Ok(0)) && !is_counted && jobs == 0 {
                break;
            }
            assert!(
                cluster.world.now_ns() < until_ns,
                "{pg:?} keeps {jobs} jobs: {stats:?}{}",
                cluster.describe()
            );
            sleep(cluster, SECOND_NS).await;
        }
    }
}

/// Returns the number of the write that caused an event, which is 0 for a deletion.
fn number_of(event: &ObjectEvent) -> u64 {
    event.content.map_or(0, |(size, _)| size >> 32)
}

/// The first delivery of each job.
struct Oracle<'a> {
    cluster: &'a SimCluster,
    /// The events in the order of their arrival, each with its position and whether it went
    /// through the failed list. A job that did gets a new position when it is retried.
    events: Vec<(PgId, JobOrder, ObjectEvent, bool)>,
    /// The time at which the last gap of each PG arrived, in nanoseconds.
    gaps: BTreeMap<PgId, u64>,
}

impl<'a> Oracle<'a> {
    fn new(cluster: &'a SimCluster, receiver: &SimReceiver, overflow: Overflow) -> Self {
        let (mut oracle, mut seen) =
            (Self { cluster, events: Vec::new(), gaps: BTreeMap::new() }, BTreeMap::new());
        for (at_ns, delivery) in receiver.received.borrow().iter() {
            let (pg, order, job) = (delivery.pg, delivery.order, &delivery.job);
            if let Some(earlier) = seen.insert((pg, order), job.clone()) {
                assert_eq!(earlier, *job, "two jobs of {pg:?} have the position {order:?}");
            } else if let Task::Event { event, .. } = &job.task {
                let has_failed =
                    job.created_ms != event.time_ms || receiver.refused.borrow().contains(&(pg, order));
                oracle.events.push((pg, order, event.clone(), has_failed));
            } else {
                assert!(overflow != Overflow::None, "{pg:?} has a gap although its queue had room");
                oracle.gaps.insert(pg, *at_ns);
            }
        }
        oracle
    }

    async fn check_key(&self, clients: &Clients, key: u64) {
        let (locator, router, gap_ns) =
            (locator(key), owner(self.cluster, pg_of(key)), self.gaps.get(&pg_of(key)));
        let of_key = || self.events.iter().filter(|(_, _, event, _)| event.key == locator.key);
        let orders: Vec<_> =
            of_key().filter(|(.., has_failed)| !has_failed).map(|(_, order, ..)| order).collect();
        assert!(orders.is_sorted(), "the events of key {key} arrive out of order: {orders:?}");

        let mut numbers: BTreeSet<u64> = of_key().map(|(_, _, event, _)| number_of(event)).collect();
        // The deletion of a key that has no object is no event.
        numbers.insert(0);
        let current = get(&router, key).await.expect("the cluster is clean");
        for (number, begun_ns) in clients.acknowledged_writes(key).into_iter().chain([(current, 0)]) {
            let is_covered = numbers.contains(&number) || gap_ns.is_some_and(|gap_ns| *gap_ns > begun_ns);
            assert!(is_covered, "write {number} of key {key} was never delivered");
        }
        if has_versions(key) {
            let stored = versions(router.engine(), &locator).await;
            let stored: BTreeSet<_> = stored.iter().filter_map(|meta| Some(meta.version?.id)).collect();
            let delivered: BTreeSet<_> =
                of_key().filter_map(|(_, _, event, _)| Some(event.version?.id)).collect();
            assert!(delivered.is_subset(&stored), "a version of key {key} was delivered, but rolled back");
            assert!(gap_ns.is_some() || delivered == stored, "a version of key {key} was never delivered");
        }
    }

    /// Compares the deliveries with the change feed, whose rows stay and share their records.
    async fn check_feed(&self) {
        let (mut committed, feed) = (Vec::new(), Destination::ChangeFeed(FEED.id));
        for pg in (0..PGS).map(PgId) {
            let jobs = stored_jobs(self.cluster, pg, &feed).await;
            // A primary may have moved just now, back to a drive that is no longer slow.
            let router = owner(self.cluster, pg);
            router.engine().queues().load_queues(pg).await.expect("the cluster is clean");
            let counted = router.engine().queues().pending_jobs(pg, feed.queue(BUCKET));
            assert_eq!(counted, jobs.len() as u64, "the count of {pg:?} is wrong");
            for (order, job) in jobs {
                let Task::Event { event, .. } = job.task else { panic!("the feed has a gap") };
                assert!(
                    self.events.iter().any(|(_, _, it, _)| *it == event),
                    "{event:?} was never delivered"
                );
                committed.push((pg, order.pg_seq, event));
            }
        }
        for (pg, order, event, has_failed) in &self.events {
            let is_it =
                |(of, seq, it): &(_, _, _)| of == pg && it == event && (*has_failed || *seq == order.pg_seq);
            assert!(committed.iter().any(is_it), "{event:?} was delivered, but rolled back");
        }
    }
}
