//! Delivers calls to the shard that owns their PG.
//!
//! A [`Router`] connects the shards of one drive. A call to the calling shard is a plain function
//! call. Otherwise it is a message to the owner and one back ([`mesh`]). In a cluster the owner is
//! on the node that is the PG's primary, to which a [`Gateway`] forwards the call ([`forward`]).

mod consistency;
mod degraded;
mod forward;
mod gateway;
mod limits;
mod mesh;
mod pending;
mod pin_guard;

use std::{
    cell::{Cell, OnceCell},
    pin::pin,
    rc::Rc,
};

use stria_base::{CoreId, PgId};
use stria_engine::{Call, Engine, EngineError, Operation, Reply, calls::CallKind};
use stria_env::{
    Env, OutOfLine,
    sync::Notify,
    wait::{self, CallTimes},
};

use self::mesh::CoreMesh;
pub use self::{
    consistency::Levels,
    gateway::{Gateway, GatewayOptions},
    limits::QuotaShard,
    mesh::{RingStats, RouterMessage},
    pin_guard::PinGuard,
};
use crate::{cluster::Cluster, error::DeliveryFailure, limits::LimitCoordinator};

struct RouterState<E: Env> {
    env: E,
    mesh: CoreMesh<E>,
    /// Unset until the core has opened its store.
    engine: OnceCell<Engine<E>>,
    engine_attached: Notify,
    /// Unset on a standalone node.
    cluster: OnceCell<Cluster<E>>,
    limits: LimitCoordinator,
    /// Number of calls of each kind that this core has made, in the order of [`CallKind::NAMES`].
    call_counts: [Cell<u64>; CallKind::NAMES.len()],
}

/// One shard's engine, and its way to the other shards of its drive. It is cheap to clone and never
/// leaves its core. The methods call a shard a core, which it is on a host with one drive.
#[derive(Clone)]
pub struct Router<E: Env>(Rc<RouterState<E>>);

impl<E: Env> Router<E> {
    /// Connects this core to the others and starts to serve their calls. Calls that arrive before
    /// [`Router::attach`] wait for it.
    #[must_use]
    pub fn start(env: E, port: E::Port<RouterMessage>) -> Self {
        let router = Self(Rc::new(RouterState {
            mesh: CoreMesh::new(env.core(), port),
            env,
            engine: OnceCell::new(),
            engine_attached: Notify::default(),
            cluster: OnceCell::new(),
            limits: LimitCoordinator::default(),
            call_counts: std::array::from_fn(|_| Cell::default()),
        }));
        router.env().spawn(router.clone().serve());
        router
    }

    /// Sets this core's engine, once its store is open.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn attach(&self, engine: Engine<E>) {
        assert!(self.0.engine.set(engine).is_ok(), "a core opens its store once");
        self.0.engine_attached.notify_all();
    }

    /// Routes calls through `cluster` from now on.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn join(&self, cluster: Cluster<E>) {
        assert!(self.0.cluster.set(cluster).is_ok(), "a core joins one cluster");
    }

    /// Returns this core's engine.
    ///
    /// # Panics
    /// Before [`Router::attach`].
    #[must_use]
    pub fn engine(&self) -> &Engine<E> {
        self.0.engine.get().expect("the core has opened its store")
    }

    /// Returns this core's replication state, or `None` on a standalone node.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster<E>> {
        self.0.cluster.get()
    }

    /// Returns this core's environment.
    #[must_use]
    pub fn env(&self) -> &E {
        &self.0.env
    }

    /// Returns the ids of all data cores of the node.
    pub fn cores(&self) -> impl Iterator<Item = CoreId> + use<E> {
        (0..self.core_count()).map(CoreId)
    }

    /// Returns the number of data cores of the node.
    #[must_use]
    pub fn core_count(&self) -> u16 {
        self.0.mesh.core_count()
    }

    /// Returns how many calls of each kind this core has made, in the order of [`CallKind::NAMES`].
    #[must_use]
    pub fn call_counts(&self) -> [u64; CallKind::NAMES.len()] {
        std::array::from_fn(|kind| self.0.call_counts[kind].get())
    }

    /// Returns the state of the rings from this core to all cores.
    #[must_use]
    pub fn ring_stats(&self) -> RingStats {
        self.0.mesh.ring_stats()
    }

    /// Returns the core that owns `pg` on this node.
    #[must_use]
    pub fn owner(&self, pg: PgId) -> CoreId {
        pg.owner(self.core_count())
    }

    /// Whether this core owns `pg` and, in a cluster, is its serving primary.
    #[must_use]
    pub fn is_serving(&self, pg: PgId) -> bool {
        self.owner(pg) == self.0.env.core() && self.cluster().is_none_or(|cluster| cluster.is_serving(pg))
    }

    /// Returns the number of the last WAL frame that `core` is known to have written. Every write
    /// that `core` has acknowledged to this core is in that frame or an earlier one.
    #[must_use]
    pub fn last_written_frame(&self, core: CoreId) -> u64 {
        if core == self.0.env.core() {
            return self.engine().store().last_written_frame();
        }
        self.0.mesh.last_written_frame(core)
    }

    /// Executes a call on the core that owns `pg`. In a cluster that core is on the PG's primary.
    ///
    /// # Errors
    /// Those of the call, and `WrongShard` or `Unreachable` as in [`DeliveryFailure`].
    pub async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.gateway().call(pg, operation).await
    }

    /// Executes a fallible call on a core of this node, without replication.
    ///
    /// # Errors
    /// Those of the call, and `Unreachable` if the core has stopped.
    pub async fn call_core<T, O>(&self, core: CoreId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.run(core, None, operation).await?
    }

    /// Executes any call on a core of this node, without replication.
    ///
    /// # Errors
    /// `Unreachable` if the core has stopped.
    pub async fn run_on<O: Operation>(
        &self,
        core: CoreId,
        operation: O,
    ) -> Result<O::Output, DeliveryFailure> {
        self.run(core, None, operation).await
    }

    /// Sends `parts[n]` to core `n`, and returns the value that each core sent to this one, like
    /// MPI's all-to-all. All cores must make the same sequence of calls to this method.
    ///
    /// # Errors
    /// If this core has stopped, or another core stopped before it sent its value.
    ///
    /// # Panics
    /// If `parts` does not have exactly one element per core.
    pub async fn exchange<T: Send + 'static>(&self, parts: Vec<T>) -> Result<Vec<T>, DeliveryFailure> {
        self.0.mesh.exchange(parts).await
    }

    /// Announces that this core has stopped. All pending and future calls between it and other
    /// cores fail with `Unreachable`.
    pub async fn stop(&self) {
        self.0.mesh.stop().await;
    }

    async fn run<O: Operation>(
        &self,
        core: CoreId,
        pg: Option<PgId>,
        operation: O,
    ) -> Result<O::Output, DeliveryFailure> {
        let count = &self.0.call_counts[O::KIND as usize];
        count.set(count.get() + 1);
        if core == self.0.env.core() {
            return Ok(operation.run(self.engine()).await);
        }
        let message = |id| RouterMessage::Call { id, pg, call: Box::new(operation.into()) };
        self.0.mesh.call(core, message).await.map(O::output)
    }

    /// Executes a replicated call on a core of this node, if that is the primary of `pgs`.
    async fn call_primary(&self, core: CoreId, pgs: &[PgId], call: Call) -> Result<Reply, DeliveryFailure> {
        if core == self.0.env.core() {
            return self.execute_as_primary(pgs, call).await;
        }
        self.0
            .mesh
            .call(core, |id| RouterMessage::PrimaryCall { id, pgs: pgs.to_vec(), call: Box::new(call) })
            .await
    }

    async fn execute_as_primary(&self, pgs: &[PgId], call: Call) -> Result<Reply, DeliveryFailure> {
        // `cluster` is unset while this core is still opening its store. `WrongShard` makes the
        // caller retry.
        let cluster = self.cluster().ok_or(DeliveryFailure::WrongShard)?;
        OutOfLine(pin!(cluster.0.executor.execute(pgs, call))).await
    }

    /// Serves the requests of other cores, each in its own task.
    async fn serve(self) {
        loop {
            let (from, request) = self.0.mesh.next_request().await;
            let router = self.clone();
            match request {
                RouterMessage::Call { id, pg, call } => {
                    self.env().spawn(router.serve_call(from, id, pg, call))
                }
                RouterMessage::PrimaryCall { id, pgs, call } => self.env().spawn(async move {
                    let (outcome, times) =
                        wait::measure(router.env(), pin!(router.execute_as_primary(&pgs, *call))).await;
                    router.0.mesh.reply(from, router.reply_message(id, outcome, times)).await;
                }),
                RouterMessage::LimitRequest(id, request) => self.env().spawn(async move {
                    let response = router.coordinate_limit(*request).await;
                    router.0.mesh.reply(from, RouterMessage::LimitResponse(id, response)).await;
                }),
                other => unreachable!("{other:?} is not a request"),
            }
        }
    }

    async fn serve_call(self, from: CoreId, id: u32, pg: Option<PgId>, call: Box<Call>) {
        if pg.is_some_and(|pg| self.owner(pg) != self.0.env.core()) {
            let failure = RouterMessage::DeliveryFailure(id, DeliveryFailure::WrongShard);
            return self.0.mesh.reply(from, failure).await;
        }
        while self.0.engine.get().is_none() {
            self.0.engine_attached.notified().await;
        }
        let (reply, times) = wait::measure(self.env(), pin!(call.run(self.engine()))).await;
        self.0.mesh.reply(from, self.reply_message(id, Ok(reply), times)).await;
    }

    fn reply_message(
        &self,
        id: u32,
        outcome: Result<Reply, DeliveryFailure>,
        times: CallTimes,
    ) -> RouterMessage {
        match outcome {
            Ok(reply) => {
                let last_written_frame = self.engine().store().last_written_frame();
                RouterMessage::Reply { id, last_written_frame, reply: Box::new((reply, times)) }
            }
            Err(error) => RouterMessage::DeliveryFailure(id, error),
        }
    }
}
