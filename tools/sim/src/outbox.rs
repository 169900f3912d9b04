//! A simulated receiver of outbox jobs, and the rules that send jobs to it.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    ops::{Bound, ControlFlow},
    rc::Rc,
    sync::Arc,
};

use stria_base::{BucketId, PgId};
use stria_bucket::{
    events::{EventFilter, NotificationRule},
    outbox::{BucketRules, Destination, NotificationTarget, OutboxRules, QueueId},
};
use stria_engine::{
    Engine, ObjectMeta,
    bucket_replication::VersionState,
    calls::ObjectLocator,
    codec, keys,
    outbox::{JobOrder, JobResult, OutboxConfig, SentVersion, Task},
};
use stria_env::Env;
use stria_pg::Router;
use stria_services::outbox::{Courier, Delivery, DeliveryError, DeliveryErrorKind, Readiness, Runner};

use crate::world::{SimEnv, World};

/// Longest time that a healthy receiver takes for one direction of a request, in nanoseconds.
const LATENCY_NS_MAX: u64 = 20_000_000;
/// The time after which an attempt times out, in nanoseconds.
const TIMEOUT_NS: u64 = 2_000_000_000;

/// Returns a target that receives all creations and removals.
pub fn notification_target(remote: u64) -> NotificationTarget {
    let mut filter = EventFilter::default();
    ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"].into_iter().for_each(|pattern| filter.add(pattern));
    let rule = NotificationRule { id: "all".into(), remote: "receiver".into(), is_minio: false, filter };
    NotificationTarget { remote, blocks_when_full: false, rules: vec![rule] }
}

/// Returns the rules of a store in which only `bucket` has any.
pub fn rules_of(bucket: BucketId, rules: BucketRules) -> Arc<OutboxRules> {
    Arc::new([(bucket, Arc::new(rules))].into_iter().collect())
}

/// Returns the committed version rows of a key, newest first.
pub async fn versions(engine: &Engine<SimEnv>, locator: &ObjectLocator) -> Vec<ObjectMeta> {
    let (prefix, mut versions) = (keys::versions_from(locator.bucket, &locator.key, None), Vec::new());
    let scan = engine.store().scan_rows(locator.pg, Bound::Included(&prefix), |key, row| {
        if !key.starts_with(&prefix) {
            return ControlFlow::Break(());
        }
        versions.push(codec::decode(row.meta).expect("the row is valid"));
        ControlFlow::Continue(())
    });
    scan.await.expect("the drives are intact");
    versions
}

/// Records the deliveries that take effect, and fails attempts on request.
pub struct SimReceiver {
    world: Rc<World>,
    rules: Arc<OutboxRules>,
    config: OutboxConfig,
    /// The deliveries that have taken effect, each with its time in nanoseconds.
    pub received: RefCell<Vec<(u64, Delivery)>>,
    /// The jobs that were refused permanently at least once.
    pub(crate) refused: RefCell<BTreeSet<(PgId, JobOrder)>>,
    /// One in this many attempts fails in a random way. 0 means none.
    pub(crate) fault_one_in: Cell<u64>,
    /// Returns the error with which an attempt fails before it takes effect.
    pub failure: Cell<fn(&Delivery) -> Option<DeliveryErrorKind>>,
    /// The readiness of all destinations.
    pub readiness: Cell<Readiness>,
}

impl SimReceiver {
    /// Creates a receiver for engines that have these rules and this configuration.
    pub fn new(world: &Rc<World>, rules: Arc<OutboxRules>, config: OutboxConfig) -> Rc<Self> {
        let (received, refused, fault_one_in) = Default::default();
        let failure: fn(&Delivery) -> _ = |_| None;
        Rc::new(Self {
            world: world.clone(),
            rules,
            config,
            received,
            refused,
            fault_one_in,
            failure: failure.into(),
            readiness: Cell::new(Readiness::Ready),
        })
    }

    /// Gives a core the rules, and starts to run its jobs.
    pub fn attach(self: &Rc<Self>, router: &Router<SimEnv>) {
        router.engine().outbox().configure(self.config);
        router.engine().outbox().set_rules(&self.rules);
        Runner::start(router, SimCourier { receiver: self.clone(), engine: router.engine().clone() });
    }

    /// Makes the receiver unavailable, or available again.
    pub fn set_down(&self, is_down: bool) {
        self.failure.set(if is_down { |_| Some(DeliveryErrorKind::Unavailable) } else { |_| None });
    }

    fn receive(&self, delivery: Delivery) {
        self.received.borrow_mut().push((self.world.now_ns(), delivery));
    }
}

struct SimCourier {
    receiver: Rc<SimReceiver>,
    engine: Engine<SimEnv>,
}

impl SimCourier {
    /// Returns the result that an attempt which starts now has if it succeeds.
    async fn success(&self, delivery: &Delivery) -> JobResult {
        let Task::Replicate(task) = &delivery.job.task else { return JobResult::Done };
        let locator = ObjectLocator { pg: delivery.pg, bucket: delivery.queue.bucket, key: task.key.clone() };
        match self.engine.replication().version_state(&locator, task.version).await {
            Ok(VersionState::Present(meta)) => {
                let revision = meta.replication.map_or(0, |it| it.revision);
                JobResult::Sent(SentVersion { revision, ..SentVersion::default() })
            }
            _ => JobResult::Done,
        }
    }
}

impl Courier for SimCourier {
    fn readiness(&self, _: QueueId, _: &Destination) -> Readiness {
        self.receiver.readiness.get()
    }

    async fn deliver(&self, delivery: &Delivery) -> Result<JobResult, DeliveryError> {
        let (receiver, env, world) = (&self.receiver, self.engine.env(), &self.receiver.world);
        let error = |kind| Err(DeliveryError { kind, message: format!("{kind:?}") });
        let success = self.success(delivery).await;
        env.sleep(world.rng(|rng| rng.below(LATENCY_NS_MAX))).await;
        if let Some(kind) = receiver.failure.get()(delivery) {
            return error(kind);
        }
        let one_in = receiver.fault_one_in.get();
        match world.rng(|rng| (one_in > 0 && rng.chance(1, one_in)).then(|| rng.below(8))) {
            None => {
                receiver.receive(delivery.clone());
                env.sleep(world.rng(|rng| rng.below(LATENCY_NS_MAX))).await;
                Ok(success)
            }
            Some(0) => {
                receiver.refused.borrow_mut().insert((delivery.pg, delivery.order));
                Ok(JobResult::Failed("refused".into()))
            }
            Some(1..4) => {
                // The request lands before or after the timeout, even if its sender has crashed.
                let (late, delivery) = (receiver.clone(), delivery.clone());
                let at_ns = world.now_ns() + world.rng(|rng| rng.below(3 * TIMEOUT_NS));
                world.spawn(async move {
                    late.world.sleep_until(at_ns).await;
                    late.receive(delivery);
                });
                env.sleep(TIMEOUT_NS).await;
                error(DeliveryErrorKind::TimedOut)
            }
            Some(4..6) => error(DeliveryErrorKind::Rejected),
            Some(_) => error(DeliveryErrorKind::Unavailable),
        }
    }
}
