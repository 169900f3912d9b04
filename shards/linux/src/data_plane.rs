//! Starts the store, the engine and replication on [`LinuxEnv`].
//!
//! These functions only call their generic counterparts. Because they are neither generic nor
//! inlined, the tasks of a data core are compiled in this crate, once and fully optimized. They run
//! on the core of `router`.

use std::rc::Rc;

use stria_drive::{ClusterJoin, Maintenance, Opened, Plan, StartError, VolumeOpener};
use stria_env::LocalBoxFuture;
use stria_pg::{GatewayOptions, HostMessage, RouterMessage, TransportOptions};
use stria_runtime::{MeshPort, SlabBuf};
use stria_store::{ReplayReport, ScrubConfig};

use crate::{
    disk::LinuxDisk,
    env::{LinuxEnv, PgClient, Router, Transport},
    net::TcpNet,
};

/// Calls [`stria_pg::Router::start`].
#[inline(never)]
#[must_use]
pub fn start_router(env: LinuxEnv, port: MeshPort<RouterMessage>) -> Router {
    Router::start(env, port)
}

/// Calls [`stria_pg::Transport::start`].
#[inline(never)]
#[must_use]
pub fn start_transport(
    env: LinuxEnv,
    net: TcpNet,
    port: MeshPort<HostMessage<SlabBuf>>,
    options: TransportOptions,
) -> Transport {
    Transport::start(env, net, port, options)
}

/// Calls [`stria_pg::PgClient::for_host`].
#[inline(never)]
#[must_use]
pub fn start_gateway(env: LinuxEnv, transport: Transport, options: GatewayOptions) -> PgClient {
    PgClient::for_host(env, transport, options)
}

/// Calls [`stria_drive::open`].
#[inline(never)]
pub fn open<'a>(
    router: &'a Router,
    plan: &'a Plan,
    opener: &'a dyn VolumeOpener<LinuxDisk>,
    allow_early_reads: bool,
) -> LocalBoxFuture<'a, Result<Opened<LinuxEnv>, StartError>> {
    Box::pin(stria_drive::open(router, plan, opener, allow_early_reads))
}

/// Calls [`stria_drive::begin`] with the store of the attached engine.
#[inline(never)]
pub fn begin(
    router: &Router,
    joining: Option<ClusterJoin<LinuxEnv>>,
) -> LocalBoxFuture<'_, Result<ReplayReport, StartError>> {
    Box::pin(stria_drive::begin(router, router.engine().store(), joining))
}

/// Calls [`Maintenance::start`].
#[inline(never)]
pub fn start_maintenance(maintenance: &Rc<Maintenance<LinuxEnv>>, scrubbing: ScrubConfig) {
    maintenance.start(scrubbing);
}
