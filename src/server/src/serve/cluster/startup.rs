//! The steps by which a node enters its cluster at every start, before it serves requests.
//!
//! 1. Become a Raft member. A node without a Raft log follows `stria_supervisor::bootstrap`.
//! 2. If the metadata store was lost, wait until Raft has recovered it from the other nodes.
//! 3. Register this incarnation and its address in the cluster map.
//! 4. Wait until the cluster time is known.
//! 5. Wait until the leader has created the initial PG mappings.
//!
//! Each step waits indefinitely for other nodes, and periodically logs what it is waiting for. Runs
//! on the main thread.

use std::{sync::atomic::Ordering, time::Duration};

use stria_meta::{Command, Consensus, ControlError, MetaError};
use stria_peer::clock::{self, mono_now};
use stria_placement::{MapChange, Node, VersionChange};
use stria_supervisor::bootstrap::{BootstrapError, BootstrapStep, PEER_WAIT, StartingNode};
use tokio::time::{Instant, sleep};

use super::{JoinError, local_node::ServerNode};
use crate::admin::cluster::ClusterHandle;

/// Time between two checks of a condition that the node is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two log messages about such a condition.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Paces the polling loops and rate-limits their log messages.
struct Poller {
    logged_at: Instant,
}

impl Poller {
    /// Sleeps until the next poll. Calls `log` first if a message is due.
    async fn wait(&mut self, log: impl FnOnce()) {
        if self.logged_at.elapsed() >= LOG_INTERVAL {
            self.logged_at = Instant::now();
            log();
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Performs all steps, and returns when the node may start its data cores.
pub(super) async fn join(starting: &StartingNode, local: &ServerNode) -> Result<(), JoinError> {
    let (cluster, mut poller) = (&local.cluster, Poller { logged_at: Instant::now() });
    become_raft_member(starting, local, &mut poller).await?;
    while cluster.raft_status().is_recovering {
        poller.wait(|| tracing::warn!("waiting to recover the metadata: the other nodes must elect a Raft leader, which needs a majority of all voters without this one; if this is the only node, see docs/how-to/recover-from-failures.md")).await;
    }
    register(starting, cluster, &mut poller).await?;
    while !clock::update(
        starting.id,
        &cluster.connections.table().peers,
        &cluster.raft_status().voters,
        &cluster.state().cluster,
    ) {
        poller
            .wait(|| {
                tracing::warn!(
                    "waiting for the clocks of a majority of the nodes to agree; synchronize them with NTP"
                )
            })
            .await;
    }
    while !cluster.state().cluster.has_mappings() {
        let registered: Vec<u16> = cluster.state().cluster.nodes.keys().map(|id| id.0).collect();
        poller
            .wait(|| {
                tracing::warn!(
                    ?registered,
                    "waiting for all initial nodes to register; check the logs of the others"
                )
            })
            .await;
    }
    match cluster.state().cluster.pgs.len() {
        theirs if theirs == usize::from(starting.pg_count) => Ok(()),
        theirs => {
            Err(BootstrapError::PgCountMismatch { node: starting.id, theirs, ours: starting.pg_count }.into())
        }
    }
}

async fn become_raft_member(
    starting: &StartingNode,
    local: &ServerNode,
    poller: &mut Poller,
) -> Result<(), BootstrapError> {
    let cluster = &local.cluster;
    // If this voter's data directory was restored from an old copy, its vote could undo committed
    // entries. Wait briefly for a peer's heartbeat, which would show that the directory is
    // outdated.
    while cluster.raft_status().voters.len() > 1
        && cluster.connections.with_table(|table| table.peers.is_empty())
        && mono_now().duration_since(starting.started_at) < PEER_WAIT
    {
        sleep(POLL_INTERVAL).await;
    }
    starting.check_identity(&cluster.connections.table())?;
    while !cluster.raft_status().has_cluster() {
        let table = cluster.connections.table();
        let step = starting.next_step(&table, mono_now())?;
        if step != BootstrapStep::WaitForPeers {
            local.is_raft_enabled.store(true, Ordering::Release);
        }
        if let BootstrapStep::Initialize(voters) = step {
            cluster.raft.bootstrap(voters).await;
        }
        poller
            .wait(|| {
                let missing = starting.describe_wait(&table, &starting.missing_initial_nodes(&table));
                tracing::warn!(%missing, "waiting for all initial nodes in --seeds to respond");
            })
            .await;
    }
    local.is_raft_enabled.store(true, Ordering::Release);
    Ok(())
}

/// Gives a new cluster the newest protocol version that all its initial nodes support. Returns
/// `false` if the attempt must be repeated before this node registers.
async fn initialize_version(starting: &StartingNode, cluster: &ClusterHandle) -> bool {
    let (map, voters) = (cluster.state().cluster.clone(), cluster.raft_status().voters);
    match cluster.connections.with_table(|table| starting.initial_version(table, &voters)) {
        Some(version) if map.nodes.is_empty() && version > map.version.active => {
            let change = MapChange::Version(VersionChange::Initialize(version));
            cluster.raft.propose(Command::Cluster(change)).await.is_ok()
        }
        _ => true,
    }
}

/// Registers this incarnation in the cluster map.
async fn register(
    starting: &StartingNode,
    cluster: &ClusterHandle,
    poller: &mut Poller,
) -> Result<(), BootstrapError> {
    loop {
        let table = cluster.connections.table();
        starting.check_identity(&table)?;
        // A node that bootstraps alone has no peer to tell it its address, so it uses its seed
        // address. The supervisor corrects the address later if needed.
        let own_seed = table.own_seed.filter(|_| starting.bootstraps_alone).map(|own| own.resolved);
        // Nor does the last node after a disaster, which keeps its address.
        let map = cluster.state().cluster.clone();
        let is_alone = map.generation.number > 0 && cluster.raft_status().voters == [starting.id].into();
        let previous =
            map.nodes.get(&starting.id).filter(|_| is_alone).and_then(|node| node.address.parse().ok());
        if let Some(address) = table.external_address.or(own_seed).or(previous)
            && initialize_version(starting, cluster).await
        {
            // In an existing cluster, the supervisor marks the node up once its cores serve.
            let is_up = !cluster.state().cluster.has_mappings();
            let node = Node { address: address.to_string(), is_up, ..starting.node.clone() };
            match cluster.raft.propose(Command::Cluster(MapChange::RegisterNode(starting.id, node))).await {
                Ok(_) => return Ok(()),
                Err(ControlError::Refused(MetaError::Cluster(error))) => return Err(error.into()),
                // There is no quorum yet, or the outcome is unknown. Registering is idempotent.
                Err(_) => {}
            }
        }
        poller
            .wait(|| {
                let table = cluster.connections.table();
                let unreachable = table.unreachable(&cluster.state().cluster, starting.id, mono_now());
                let missing = starting.describe_wait(&table, &unreachable);
                tracing::warn!(%missing, "waiting for a majority of the cluster to respond");
            })
            .await;
    }
}
