//! Delivers calls to the shard that owns their PG.
//!
//! A [`Router`] connects the shards of one drive. A call to the calling shard is a plain function
//! call. Otherwise it is a message to the owner and one back ([`mesh`]). In a cluster the owner is
//! on the drive that is the PG's primary, to which a [`PgClient`] forwards the call ([`forward`]).

mod client;
mod consistency;
mod degraded;
mod forward;
mod limits;
mod link_test;
mod mesh;
mod pending;
mod pin_guard;

use std::{
    cell::{Cell, OnceCell},
    pin::pin,
    rc::Rc,
};

use stria_base::{PgId, ShardId};
use stria_engine::{Call, Engine, EngineError, Operation, Reply, calls::CallKind};
use stria_env::{
    Env, OutOfLine,
    sync::Notify,
    wait::{self, CallTimes},
};

use self::mesh::ShardMesh;
pub use self::{
    client::{GatewayOptions, PgClient},
    consistency::Levels,
    limits::QuotaShard,
    link_test::LinkSample,
    mesh::{RingStats, RouterMessage},
    pin_guard::PinGuard,
};
use crate::{cluster::Cluster, error::DeliveryFailure, limits::LimitCoordinator};

struct RouterState<E: Env> {
    env: E,
    mesh: ShardMesh<E>,
    /// Unset until the shard has opened its store.
    engine: OnceCell<Engine<E>>,
    engine_attached: Notify,
    /// Unset on a standalone server.
    cluster: OnceCell<Cluster<E>>,
    limits: LimitCoordinator,
    /// Number of calls of each kind that this shard has made, in the order of [`CallKind::NAMES`].
    call_counts: [Cell<u64>; CallKind::NAMES.len()],
}

/// One shard's engine, and its way to the other shards of its drive. It is cheap to clone and never
/// leaves its thread.
#[derive(Clone)]
pub struct Router<E: Env>(Rc<RouterState<E>>);

impl<E: Env> Router<E> {
    /// Connects this shard to the others and starts to serve their calls. Calls that arrive before
    /// [`Router::attach`] wait for it.
    #[must_use]
    pub fn start(env: E, port: E::Port<RouterMessage>) -> Self {
        let router = Self(Rc::new(RouterState {
            mesh: ShardMesh::new(env.shard(), port),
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

    /// Sets this shard's engine, once its store is open.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn attach(&self, engine: Engine<E>) {
        assert!(self.0.engine.set(engine).is_ok(), "a shard opens its store once");
        self.0.engine_attached.notify_all();
    }

    /// Routes calls through `cluster` from now on.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn join(&self, cluster: Cluster<E>) {
        assert!(self.0.cluster.set(cluster).is_ok(), "a shard joins one cluster");
    }

    /// Returns this shard's engine.
    ///
    /// # Panics
    /// Before [`Router::attach`].
    #[must_use]
    pub fn engine(&self) -> &Engine<E> {
        self.0.engine.get().expect("the shard has opened its store")
    }

    /// Returns this shard's replication state, or `None` on a standalone server.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster<E>> {
        self.0.cluster.get()
    }

    /// Returns this shard's environment.
    #[must_use]
    pub fn env(&self) -> &E {
        &self.0.env
    }

    /// Returns the ids of all shards of the drive.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<E> {
        (0..self.shard_count()).map(ShardId)
    }

    /// Returns the number of shards of the drive.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.0.mesh.shard_count()
    }

    /// Returns how many calls of each kind this shard has made, in the order of
    /// [`CallKind::NAMES`].
    #[must_use]
    pub fn call_counts(&self) -> [u64; CallKind::NAMES.len()] {
        std::array::from_fn(|kind| self.0.call_counts[kind].get())
    }

    /// Returns the state of the rings from this shard to all shards.
    #[must_use]
    pub fn ring_stats(&self) -> RingStats {
        self.0.mesh.ring_stats()
    }

    /// Returns the shard that owns `pg` on this drive.
    #[must_use]
    pub fn owner(&self, pg: PgId) -> ShardId {
        pg.owner(self.shard_count())
    }

    /// Whether this shard owns `pg` and, in a cluster, is its serving primary.
    #[must_use]
    pub fn is_serving(&self, pg: PgId) -> bool {
        self.owner(pg) == self.0.env.shard() && self.cluster().is_none_or(|cluster| cluster.is_serving(pg))
    }

    /// Returns the number of the last WAL frame that `shard` is known to have written. Every write
    /// that `shard` has acknowledged to this shard is in that frame or an earlier one.
    #[must_use]
    pub fn last_written_frame(&self, shard: ShardId) -> u64 {
        if shard == self.0.env.shard() {
            return self.engine().store().last_written_frame();
        }
        self.0.mesh.last_written_frame(shard)
    }

    /// Executes a call on the shard that owns `pg`. In a cluster that shard is on the PG's primary.
    ///
    /// # Errors
    /// Those of the call, and `WrongShard` or `Unreachable` as in [`DeliveryFailure`].
    pub async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.pg_client().call(pg, operation).await
    }

    /// Executes a fallible call on a shard of this drive, without replication.
    ///
    /// # Errors
    /// Those of the call, and `Unreachable` if the shard has stopped.
    pub async fn call_shard<T, O>(&self, shard: ShardId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.run(shard, None, operation).await?
    }

    /// Executes any call on a shard of this drive, without replication.
    ///
    /// # Errors
    /// `Unreachable` if the shard has stopped.
    pub async fn run_on<O: Operation>(
        &self,
        shard: ShardId,
        operation: O,
    ) -> Result<O::Output, DeliveryFailure> {
        self.run(shard, None, operation).await
    }

    /// Sends `parts[n]` to shard `n`, and returns the value that each shard sent to this one, like
    /// MPI's all-to-all. All shards must make the same sequence of calls to this method.
    ///
    /// # Errors
    /// If this shard has stopped, or another shard stopped before it sent its value.
    ///
    /// # Panics
    /// If `parts` does not have exactly one element per shard.
    pub async fn exchange<T: Send + 'static>(&self, parts: Vec<T>) -> Result<Vec<T>, DeliveryFailure> {
        self.0.mesh.exchange(parts).await
    }

    /// Announces that this shard has stopped. All pending and future calls between it and other
    /// shards fail with `Unreachable`.
    pub async fn stop(&self) {
        self.0.mesh.stop().await;
    }

    async fn run<O: Operation>(
        &self,
        shard: ShardId,
        pg: Option<PgId>,
        operation: O,
    ) -> Result<O::Output, DeliveryFailure> {
        let count = &self.0.call_counts[O::KIND as usize];
        count.set(count.get() + 1);
        if shard == self.0.env.shard() {
            return Ok(operation.run(self.engine()).await);
        }
        let message = |id| RouterMessage::Call { id, pg, call: Box::new(operation.into()) };
        self.0.mesh.call(shard, message).await.map(O::output)
    }

    /// Executes a replicated call on a shard of this drive, if that is the primary of `pgs`.
    async fn call_primary(&self, shard: ShardId, pgs: &[PgId], call: Call) -> Result<Reply, DeliveryFailure> {
        if shard == self.0.env.shard() {
            return self.execute_as_primary(pgs, call).await;
        }
        self.0
            .mesh
            .call(shard, |id| RouterMessage::PrimaryCall { id, pgs: pgs.to_vec(), call: Box::new(call) })
            .await
    }

    async fn execute_as_primary(&self, pgs: &[PgId], call: Call) -> Result<Reply, DeliveryFailure> {
        // `cluster` is unset while this shard is still opening its store. `WrongShard` makes the
        // caller retry.
        let cluster = self.cluster().ok_or(DeliveryFailure::WrongShard)?;
        OutOfLine(pin!(cluster.0.executor.execute(pgs, call))).await
    }

    /// Serves the requests of other shards, each in its own task.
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

    async fn serve_call(self, from: ShardId, id: u32, pg: Option<PgId>, call: Box<Call>) {
        if pg.is_some_and(|pg| self.owner(pg) != self.0.env.shard()) {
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
