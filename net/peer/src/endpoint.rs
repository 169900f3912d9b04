//! The state and the main loop of the `peers` thread.
//!
//! One timer drives the whole host. Every [`TICK_INTERVAL`] it updates the cluster time and wakes
//! the tasks of the attached nodes. Every [`HEARTBEAT_INTERVAL`], and whenever a node attaches or
//! detaches, it also starts a round of heartbeats: in memory among the attached nodes, and on each
//! outbound connection.

use std::{
    cell::RefCell, collections::BTreeSet, net::SocketAddr, os::fd::OwnedFd, rc::Rc, sync::Arc, time::Duration,
};

use stria_placement::NodeId;
use stria_runtime::Inbox;
use stria_supervisor::{HEARTBEAT_INTERVAL, Heartbeat, HostTable, MonoTime, NodeStats, Peer};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::spawn_local,
    time::{MissedTickBehavior, interval},
};

use crate::{
    addresses::AddressBook,
    attached::{AttachedNode, Route},
    clock::{self, mono_now},
    connections::Dialer,
    discovery,
    drive_tables::NodeTableCache,
    heartbeats::{HostHeader, HostHeartbeat},
    listener,
    port::{AttachedNodes, Host, HostCredentials, TaskSpawner},
    reachability::ReachabilityCache,
    trust::{Distrust, PeerProcess, PeerProcesses},
};

/// Time between two ticks of a host's timer.
pub const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The request that all outbound connections send in one round. Responses are built on demand,
/// because their receiver reads the clock from them.
#[derive(Default)]
pub(crate) struct HeartbeatRound {
    /// The nodes that were attached.
    pub senders: Arc<AttachedNodes>,
    pub request: HostHeartbeat,
}

/// The state that the listener, the outbound connections and discovery share.
pub(crate) struct Endpoint {
    pub host: Arc<Host>,
    pub credentials: HostCredentials,
    /// For each data core, the inbox that receives its connections from other hosts.
    pub data_cores: Vec<Inbox<OwnedFd>>,
    pub addresses: RefCell<AddressBook>,
    /// Changes when a round of heartbeats starts.
    pub rounds: watch::Sender<Rc<HeartbeatRound>>,
    pub node_tables: NodeTableCache,
    pub processes: PeerProcesses,
    /// The node whose cluster map decides on trust, as of the last round.
    member: RefCell<Option<Arc<AttachedNode>>>,
    reachability: RefCell<ReachabilityCache>,
    initial_nodes: Arc<BTreeSet<NodeId>>,
}

/// Waits for the cluster secret, and then serves the port. Never returns.
pub(crate) async fn run(
    host: Arc<Host>,
    listener: TcpListener,
    data_cores: Vec<Inbox<OwnedFd>>,
    mut tasks: mpsc::UnboundedReceiver<TaskSpawner>,
) {
    let mut attached = host.attached.subscribe();
    drop(attached.wait_for(|_| host.credentials.get().is_some()).await);
    let credentials = host.credentials.get().expect("the wait has ended").clone();
    let endpoint = Rc::new(Endpoint {
        processes: PeerProcesses::new(&credentials.secret, credentials.identity.trusted.clone()),
        member: RefCell::default(),
        credentials,
        initial_nodes: Arc::new(host.options.initial_nodes.iter().copied().collect()),
        host,
        data_cores,
        addresses: RefCell::default(),
        rounds: watch::Sender::default(),
        node_tables: NodeTableCache::default(),
        reachability: RefCell::default(),
    });
    spawn_local(listener::accept_connections(listener, endpoint.clone()));
    spawn_local(discovery::run(endpoint.clone()));
    let (mut dialer, mut ticks) = (Dialer::default(), interval(TICK_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut next_round_at, mut clock) = (MonoTime::default(), clock::ClockMonitor::default());
    loop {
        let is_round_due = tokio::select! {
            _ = ticks.tick() => {
                // The woken tasks run after the rest of this iteration.
                endpoint.host.tick.notify_waiters();
                mono_now() >= next_round_at
            }
            _ = attached.changed() => true,
            Some(spawn) = tasks.recv() => {
                spawn();
                false
            }
        };
        let nodes = endpoint.host.nodes();
        if is_round_due {
            // Aim between two ticks, so that jitter does not postpone a round.
            next_round_at = mono_now() + (HEARTBEAT_INTERVAL - TICK_INTERVAL / 2);
            endpoint.reachability.borrow_mut().start_round();
            endpoint.member.replace(endpoint.host.cluster_member());
            endpoint.processes.check_all(endpoint.member.borrow().as_deref());
            let request = endpoint.heartbeat(&nodes);
            endpoint.exchange_among_siblings(&nodes, &request);
            dialer.update(&endpoint, &nodes);
            endpoint.rounds.send_replace(Rc::new(HeartbeatRound { senders: nodes.clone(), request }));
        }
        clock.update(&nodes);
    }
}

impl Endpoint {
    /// Decides whether `process` is trusted now.
    pub fn check_trust(&self, process: &PeerProcess) -> Result<(), Distrust> {
        let member = self.member.borrow().clone().or_else(|| self.host.cluster_member());
        self.processes.check(process, member.as_deref())
    }

    /// Builds the current heartbeat of `nodes`.
    pub fn heartbeat(&self, nodes: &AttachedNodes) -> HostHeartbeat {
        let options = &self.host.options;
        let header = HostHeader {
            process_id: options.process_id,
            clock_ms: Some(clock::local_ms()),
            cluster_time_ms: clock::cluster_ms(),
            initial_nodes: self.initial_nodes.clone(),
            uses_discovery: options.discovery.is_some(),
            advertised_address: self.addresses.borrow().hosts.own_seed.as_ref().map(|own| own.seed.clone()),
            ..HostHeader::new(options.host)
        };
        let heartbeat_of = |(id, node): (&NodeId, &Arc<AttachedNode>)| {
            let (state, now) = (node.local.heartbeat(), mono_now());
            let reachability =
                node.connections.with_table(|table| self.reachability.borrow_mut().summary(*id, table, now));
            let heartbeat = Heartbeat {
                node: *id,
                stats: NodeStats { round_trip_us: reachability.round_trip_us, ..state.stats },
                reachable: reachability.nodes,
                nodes: self.node_tables.table_of(&node.local.cluster_map()),
                pg_count: node.bundle.pg_count,
                key_ids: node.bundle.key_ids.clone(),
                root_credentials_hash: Some(node.bundle.root_credentials_hash),
                ..state
            };
            Arc::new(header.complete(heartbeat))
        };
        let proofs = nodes.values().map(|node| node.proof.clone()).collect();
        let nodes = nodes.iter().map(heartbeat_of).collect();
        HostHeartbeat { header, nodes, proofs }
    }

    /// Gives each attached node the heartbeats of the others.
    fn exchange_among_siblings(&self, nodes: &AttachedNodes, heartbeat: &HostHeartbeat) {
        let now = mono_now();
        let peers = heartbeat.nodes.iter().map(|heartbeat| Peer::sibling(heartbeat.clone(), now));
        let responses: Vec<_> = peers.zip(nodes.values().cloned().map(Route::Sibling)).collect();
        for node in nodes.values() {
            node.set_hosts(&self.addresses.borrow().hosts);
        }
        self.record_heartbeats(nodes, &heartbeat.header, Ok(()), &responses, nodes);
    }

    /// Records the `responses` of the process of `sender` in the peer tables of `receivers`.
    pub fn record_heartbeats(
        &self,
        receivers: &AttachedNodes,
        sender: &HostHeader,
        trust: Result<(), Distrust>,
        responses: &[(Peer, Route)],
        attached: &AttachedNodes,
    ) {
        for (id, node) in receivers {
            node.record_heartbeats(sender, trust, responses, attached, &self.node_tables);
            let responders = responses.iter().map(|(peer, _)| peer.heartbeat.node).filter(|_| trust.is_ok());
            self.reachability
                .borrow_mut()
                .on_reached(*id, responders.filter(|peer| node.has_route_to(*peer)));
        }
    }

    /// Changes the host table, and publishes it to all attached nodes.
    pub fn update_hosts(&self, update: impl FnOnce(&mut HostTable)) {
        let hosts = &mut self.addresses.borrow_mut().hosts;
        update(Arc::make_mut(hosts));
        self.host.nodes().values().for_each(|node| node.set_hosts(hosts));
    }
}

/// Whether a connection that was opened to `dialed` was accepted at that same address.
///
/// Discovery can lead to an attacker who merely relays the bytes. The relay's address must not
/// enter the cluster map, because all traffic would then depend on it.
pub(crate) fn is_direct_connection(dialed: SocketAddr, accepted: SocketAddr) -> bool {
    let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    canonical(dialed) == canonical(accepted)
}
