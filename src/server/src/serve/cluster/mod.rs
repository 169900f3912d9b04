//! The server as a member of a cluster. This module wires together Raft (`stria-meta`), the node
//! port (`stria-peer`) and the control plane's decisions (`stria-supervisor`).
//!
//! ```text
//! "metadata" thread   Raft and LMDB; may block on the drive
//! "peers" thread      control connections, heartbeats, supervisor; never waits for a drive
//! control thread      metadata changes from the cores, admin port; calls the other two
//! ```
//!
//! Each start of the process is a new *incarnation* of the node. The incarnation number is durable
//! in the data directory before any peer learns of it, and the node serves requests only after the
//! cluster map has recorded it.

mod control_plane;
mod error;
mod generation;
pub mod integrity;
pub mod join;
mod local_node;
pub mod node_record;
mod startup;
mod supervisor;
mod transitions;
pub mod upgrade;

use std::{
    io,
    net::TcpListener,
    os::fd::OwnedFd,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    thread,
};

use stria_config::ClusterConfig;
use stria_gateway::context::lease::MetadataLease;
use stria_meta::{Command, Consensus, MetaStore, RaftNode, Snapshot, raft::RaftThread};
use stria_peer::{LocalStats, PeerConnections, PeerOptions, clock, identity::Identity, join::JoinBundle};
use stria_placement::{Location, MapChange, Node, NodeId, NodeState};
use stria_runtime::Inbox;
use stria_supervisor::{HEARTBEAT_INTERVAL, SupervisorConfig, bootstrap::StartingNode};
use tokio::{
    runtime::{Builder, Runtime},
    sync::oneshot,
    task::{LocalSet, spawn_local},
    time::sleep,
};

pub use self::{control_plane::ControlPlane, error::JoinError};
use self::{
    local_node::{RaftTransport, ServerNode},
    node_record::NodeRecord,
};
use crate::{
    admin::cluster::{ClusterHandle, UpgradeHold},
    serve::ServeError,
};

/// The values that a data core needs in order to replicate PGs with other nodes.
#[derive(Clone)]
pub struct ShardHandle {
    /// The node's id and TLS configuration.
    pub identity: Identity,
    /// The node's incarnation.
    pub incarnation: u64,
    /// The table in which the core publishes its statistics for heartbeats.
    pub stats: LocalStats,
}

/// The resources that a node hands over when it joins its cluster.
pub struct NodeResources {
    /// The opened metadata store.
    pub meta: MetaStore,
    /// The directory of the metadata store.
    pub meta_path: PathBuf,
    /// The operator's hold on an upgrade, as the data directory records it.
    pub upgrade_hold: UpgradeHold,
    /// The bound node port.
    pub listener: TcpListener,
    /// For each data core, the inbox that receives its connections from other nodes.
    pub data_cores: Vec<Inbox<OwnedFd>>,
    /// The settings and key files to give to joining nodes.
    pub bundle: JoinBundle,
}

/// A running member of a cluster. Dropping it stops the peer thread and then the metadata thread.
pub struct ClusterNode {
    shard_handle: ShardHandle,
    local: ServerNode,
    _peer_thread: PeerThread,
    _raft_thread: RaftThread,
}

impl ClusterNode {
    /// Starts Raft and the node port, and blocks until the cluster map has recorded this
    /// incarnation.
    ///
    /// # Errors
    /// If the cluster rejects this node, or a thread cannot be spawned.
    pub fn join(
        config: &ClusterConfig,
        record: &NodeRecord,
        resources: NodeResources,
    ) -> Result<Self, ServeError> {
        let NodeResources { meta, meta_path, upgrade_hold, listener, data_cores, bundle } = resources;
        let (id, cores, connections) = (record.node, data_cores.len() as u16, PeerConnections::default());
        let (raft, raft_thread) =
            RaftNode::start(meta, (id, record.incarnation), RaftTransport(connections.clone()), config.raft)?;
        let (identity, stats) = (Identity::new(id, config.secret()), LocalStats::new(cores));
        let shard_handle =
            ShardHandle { identity: identity.clone(), incarnation: record.incarnation, stats: stats.clone() };
        let lease = MetadataLease::new(Some(id));
        let cluster = ClusterHandle {
            node: id,
            secret: config.secret().clone(),
            raft,
            connections,
            lease,
            stats,
            cores: Arc::default(),
            upgrade_hold,
            rebalance_bytes_per_s: config.rebalance_bytes_per_s,
        };
        let local = ServerNode::new(cluster, record.clone(), data_cores);
        let starting = StartingNode {
            id,
            node: cluster_map_entry(record, config, cores),
            seeds: config.seeds.clone(),
            initial_nodes: config.search.as_ref().map(|search| search.initial_nodes),
            pg_count: bundle.pg_count,
            key_ids: bundle.key_ids.clone(),
            bootstraps_alone: record.bootstraps_alone,
            started_at: clock::mono_now(),
        };
        let supervisor = SupervisorConfig {
            phi_threshold: config.phi_threshold,
            ..SupervisorConfig::new(id, starting.initial_node_count(), bundle.pg_count)
        };
        let options = PeerOptions {
            identity,
            secret: config.secret().clone(),
            seeds: config.seeds.clone(),
            discovery: config.search.as_ref().map(|search| search.method.clone()),
            process_id: stria_datadir::random_uuid() as u64,
            bundle,
        };
        let peer_thread = PeerThread::spawn(
            local.clone(),
            options,
            listener,
            supervisor,
            meta_path,
            config.location.clone(),
        )
        .map_err(ServeError::Reactor)?;
        let runtime = Builder::new_current_thread().enable_time().build().map_err(ServeError::Reactor)?;
        runtime.block_on(startup::join(&starting, &local))?;
        warn_if_witness_flag_is_ignored(&local.cluster, config);
        Ok(Self { shard_handle, local, _peer_thread: peer_thread, _raft_thread: raft_thread })
    }

    /// Hands this node's primaries to other nodes before a graceful shutdown. The new primaries can
    /// then peer with this node at once, instead of waiting for its leases to expire as after a
    /// crash.
    async fn hand_over_primaries(&self) {
        let (raft, node) = (&self.local.cluster.raft, self.local.cluster.node);
        let has_primaries_to_move = |state: &Arc<Snapshot>| {
            let can_take_over = |(id, other): (&NodeId, &Node)| {
                *id != node && other.is_up && matches!(other.state, NodeState::Active | NodeState::Drained)
            };
            state.cluster.nodes.iter().any(can_take_over)
                && state.cluster.pgs.iter().any(|mapping| mapping.primary == node)
        };
        let mut states = raft.snapshots();
        if !has_primaries_to_move(&states.borrow()) {
            return;
        }
        self.local.is_stopping.store(true, Ordering::Relaxed);
        // Wait until the leader has seen in a heartbeat that this node stopped serving. Otherwise
        // it would mark the node up again after the shutdown announcement.
        sleep(HEARTBEAT_INTERVAL * 2).await;
        let shutdown = MapChange::Shutdown { node, incarnation: self.shard_handle.incarnation };
        let _ = raft.propose(Command::Cluster(shutdown)).await;
        let _ = states.wait_for(|state| !has_primaries_to_move(state)).await;
        // Stay up while the new primaries peer with this node.
        sleep(HEARTBEAT_INTERVAL * 2).await;
    }
}

/// Builds this incarnation's entry for the cluster map. The address is filled in at registration.
fn cluster_map_entry(record: &NodeRecord, config: &ClusterConfig, cores: u16) -> Node {
    Node {
        cores,
        store: record.store.clone(),
        incarnation: record.incarnation,
        is_up: true,
        state: if config.is_witness { NodeState::Witness } else { NodeState::Active },
        zone: config.zone.clone(),
        location: config.location.clone(),
        weight: config.weight,
        boot_ids: record.boot_ids.clone(),
        ..Node::default()
    }
}

/// Warns if `--witness` contradicts the cluster map. The flag takes effect only at a node's first
/// start.
fn warn_if_witness_flag_is_ignored(cluster: &ClusterHandle, config: &ClusterConfig) {
    let role = match cluster.state().cluster.nodes.get(&config.node).map(|node| node.state) {
        Some(NodeState::Witness) if !config.is_witness => "witness",
        Some(NodeState::Active | NodeState::Drained) if config.is_witness => "storage",
        _ => return,
    };
    tracing::warn!(
        role,
        "--witness is ignored after a node's first start; to change the role, add a new node and remove this one"
    );
}

/// The thread that runs the node port, the supervisor and the integrity checks. Dropping it stops
/// them.
struct PeerThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl PeerThread {
    fn spawn(
        local: ServerNode,
        options: PeerOptions,
        listener: TcpListener,
        supervisor: SupervisorConfig,
        meta_path: PathBuf,
        location: Location,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || async move {
            let connections = local.cluster.connections.clone();
            let listener = tokio::net::TcpListener::from_std(listener);
            if let Err(error) =
                listener.and_then(|listener| stria_peer::spawn(options, listener, connections, local.clone()))
            {
                return tracing::error!(%error, "cannot serve the node port");
            }
            spawn_local(generation::watch(local.cluster.clone()));
            spawn_local(transitions::log_transitions(local.cluster.clone()));
            spawn_local(upgrade::run(local.clone(), location));
            tokio::select! {
                _ = stopped => {}
                reason = supervisor::run(&local, supervisor) => {
                    // Exit when Raft has stopped, because this node's metadata would never be
                    // updated again.
                    tracing::error!("{reason}");
                    std::process::exit(1)
                }
                reason = integrity::monitor(&local.cluster) => {
                    let error = integrity::restart_to_recover(&meta_path, &reason);
                    tracing::error!(%error, "cannot restart the process; start this node again");
                    std::process::exit(1)
                }
            }
        };
        let thread = thread::Builder::new()
            .name("peers".into())
            .spawn(move || block_on_and_shut_down(runtime, run()))?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for PeerThread {
    fn drop(&mut self) {
        self.stop = None;
        // A panic in the thread has already aborted the process.
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

/// Runs `work`, then shuts the runtime down without waiting for DNS lookups, which cannot be
/// cancelled and may take a minute.
fn block_on_and_shut_down<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let output = LocalSet::new().block_on(&runtime, work);
    runtime.shutdown_background();
    output
}
