//! The links between the sites, which lose, delay and repeat requests and responses.

use std::rc::Rc;

use stria_base::hlc::HLC_SKEW_MS_MAX;
use stria_bucket::outbox::{Destination, QueueId};
use stria_engine::{
    Engine, EngineError,
    bucket_replication::{
        DeleteReplica, MergeApproval, MergeReplica, PutReplica, ReplicationStatus, VersionState,
        merge::stamps_of,
    },
    calls::{ObjectLocator, Operation},
    object::VersionId,
    outbox::{JobResult, SentVersion, Task},
};
use stria_env::{
    Env,
    sync::{Receiver, oneshot},
};
use stria_services::outbox::{Courier, Delivery, DeliveryError, DeliveryErrorKind, Readiness};
use stria_store::NewBody;

use super::{MS_NS, Mesh, SECOND_NS, SITES, locator, name};
use crate::world::SimEnv;

/// Longest time that a request takes on a healthy link, and on any, in nanoseconds.
const LATENCY_NS_MAX: u64 = 50 * MS_NS;
pub(super) const DELAY_NS_MAX: u64 = 6 * SECOND_NS;

/// Sends the jobs of one site.
pub(super) struct SiteCourier {
    pub(super) mesh: Rc<Mesh>,
    pub(super) site: usize,
}

/// The state of one version, as a request carries it.
#[derive(Clone)]
struct Request {
    locator: ObjectLocator,
    version: VersionId,
    state: VersionState,
}

impl Request {
    async fn apply(self, engine: &Engine<SimEnv>) -> Result<(), EngineError> {
        let Self { locator, version, state } = self;
        let newest = match state {
            VersionState::Absent => return Ok(()),
            VersionState::Deleted(tombstone) => {
                DeleteReplica { locator, version, tombstone }.run(engine).await?;
                tombstone.stamp
            }
            VersionState::Present(mut meta) => {
                meta.replication.get_or_insert_default().is_from_peer = true;
                let (newest, meta) = (stamps_of(&meta).newest().max(version), *meta);
                let merge = MergeReplica {
                    locator: locator.clone(),
                    meta: meta.clone(),
                    approval: MergeApproval::Any,
                };
                let put = PutReplica { locator, meta, body: NewBody::None, upload: None, reservation: None };
                match put.run(engine).await {
                    Err(EngineError::VersionExists) => drop(merge.run(engine).await?),
                    result => result?,
                }
                newest
            }
        };
        let limit_ms = engine.store().wall_ms() + HLC_SKEW_MS_MAX;
        assert!(newest.hlc().wall_ms() <= limit_ms, "rule 3: a stamp from the future was accepted");
        Ok(())
    }
}

impl SiteCourier {
    /// Makes `request` arrive at `peer` within `delay_ns_max`, whatever happens to its sender.
    fn send(&self, peer: usize, request: Request, delay_ns_max: u64) -> Receiver<Result<(), EngineError>> {
        let (engine, in_transit) = (self.mesh.engine(peer).clone(), self.mesh.in_transit.clone());
        let ((sender, response), delay_ns) = (oneshot(), self.mesh.world.rng(|rng| rng.below(delay_ns_max)));
        self.mesh.engine(peer).env().spawn(async move {
            engine.env().sleep(delay_ns).await;
            sender.send(request.apply(&engine).await);
            drop(in_transit);
        });
        response
    }
}

impl Courier for SiteCourier {
    fn readiness(&self, queue: QueueId, _: &Destination) -> Readiness {
        let rules = self.mesh.engine(self.site).outbox().rules(queue.bucket);
        let has_rule = rules.is_some_and(|rules| rules.replication_target(queue).is_some());
        if has_rule { Readiness::Ready } else { Readiness::Removed }
    }

    async fn deliver(&self, delivery: &Delivery) -> Result<JobResult, DeliveryError> {
        let (mesh, destination) = (&self.mesh, &delivery.job.destination);
        let error = |kind| Err(DeliveryError { kind, message: format!("{kind:?}") });
        let Task::Replicate(task) = &delivery.job.task else { panic!("a site got {delivery:?}") };
        let peer = (0..SITES).find(|peer| *destination == Destination::Site(name(*peer))).expect("a site");
        let (engine, locator) = (mesh.engine(self.site), locator(task.key[0]));
        let state =
            engine.replication().version_state(&locator, task.version).await.expect("the drives are intact");
        let result = match &state {
            VersionState::Present(meta) => {
                let replication = meta.replication.clone().unwrap_or_default();
                let status = replication.destination(destination.id()).map(|state| state.status);
                if status == Some(ReplicationStatus::Completed) && !task.is_resend {
                    return Ok(JobResult::Done);
                }
                JobResult::Sent(SentVersion { revision: replication.revision, ..SentVersion::default() })
            }
            VersionState::Deleted(_) | VersionState::Absent => JobResult::Done,
        };
        if peer >= mesh.alive.get() || mesh.world.now_ns() < mesh.cut_until_ns[self.site][peer].get() {
            return error(DeliveryErrorKind::Unavailable);
        }
        let (request, one_in) = (Request { locator, version: task.version, state }, mesh.fault_one_in.get());
        let fault = mesh.world.rng(|rng| (one_in > 0 && rng.chance(1, one_in)).then(|| rng.below(4)));
        if matches!(fault, Some(0 | 1)) {
            drop(self.send(peer, request.clone(), DELAY_NS_MAX));
        }
        if matches!(fault, Some(1 | 2)) {
            return error(DeliveryErrorKind::TimedOut);
        }
        let response = self.send(peer, request, LATENCY_NS_MAX).await;
        let delay_ns_max = if fault == Some(3) { DELAY_NS_MAX } else { LATENCY_NS_MAX };
        engine.env().sleep(mesh.world.rng(|rng| rng.below(delay_ns_max))).await;
        match response {
            Some(Ok(())) => Ok(result),
            None | Some(Err(EngineError::ClockSkew { .. } | EngineError::NoSuchVersion)) => {
                error(DeliveryErrorKind::Unavailable)
            }
            Some(Err(other)) => panic!("site {peer} cannot apply {delivery:?}: {other}"),
        }
    }
}
