//! The state and the main loop of the `peers` thread.
//!
//! One timer drives the whole host. Every [`TICK_INTERVAL`] it updates the cluster time and wakes
//! the tasks of the attached drives. Every [`HEARTBEAT_INTERVAL`], and whenever a drive attaches or
//! detaches, it also starts a round of heartbeats: in memory among the attached drives, and on each
//! outbound connection.

use std::{
    cell::RefCell, collections::BTreeSet, net::SocketAddr, os::fd::OwnedFd, rc::Rc, sync::Arc, time::Duration,
};

use stria_placement::DriveId;
use stria_runtime::Inbox;
use stria_supervisor::{DriveStats, HEARTBEAT_INTERVAL, Heartbeat, HostTable, MonoTime, Peer};
use tokio::{
    sync::{mpsc, watch},
    task::spawn_local,
    time::{MissedTickBehavior, interval},
};

use crate::{
    PeerNetwork,
    addresses::AddressBook,
    attached::{AttachedDrive, Route},
    clock::{self, mono_now},
    connections::Dialer,
    discovery,
    drive_tables::DriveTableCache,
    heartbeats::{HostHeader, HostHeartbeat},
    listener,
    port::{AttachedDrives, Host, HostCredentials, TaskSpawner},
    reachability::ReachabilityCache,
    trust::{Distrust, PeerProcess, PeerProcesses},
};

/// Time between two ticks of a host's timer.
pub const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Once attachments have caused rounds among this many pairs of siblings, further ones wait for the
/// next tick. A round for each would make the cost of a start cubic in the number of drives.
const EXTRA_PAIRS_PER_TICK: usize = 1_024;

/// The request that all outbound connections send in one round. Responses are built on demand,
/// because their receiver reads the clock from them.
#[derive(Default)]
pub(crate) struct HeartbeatRound {
    /// The drives that were attached.
    pub senders: Arc<AttachedDrives>,
    pub request: HostHeartbeat,
}

/// The state that the listener, the outbound connections and discovery share.
pub(crate) struct Endpoint {
    pub host: Arc<Host>,
    pub network: Box<dyn PeerNetwork>,
    pub credentials: HostCredentials,
    /// For each data core, the inbox that receives its connections from other hosts.
    pub data_cores: Vec<Inbox<OwnedFd>>,
    pub addresses: RefCell<AddressBook>,
    /// Changes when a round of heartbeats starts.
    pub rounds: watch::Sender<Rc<HeartbeatRound>>,
    pub drive_tables: DriveTableCache,
    pub processes: PeerProcesses,
    /// The drive whose cluster map decides on trust, as of the last round.
    member: RefCell<Option<Arc<AttachedDrive>>>,
    reachability: RefCell<ReachabilityCache>,
    initial_drives: Arc<BTreeSet<DriveId>>,
}

/// Waits for the cluster secret, and then serves the port. Never returns.
pub(crate) async fn run(
    host: Arc<Host>,
    network: Box<dyn PeerNetwork>,
    data_cores: Vec<Inbox<OwnedFd>>,
    mut tasks: mpsc::UnboundedReceiver<TaskSpawner>,
) {
    let mut attached = host.attached.subscribe();
    drop(attached.wait_for(|_| host.credentials.get().is_some()).await);
    let credentials = host.credentials.get().expect("the wait has ended").clone();
    let endpoint = Rc::new(Endpoint {
        processes: PeerProcesses::new(
            &credentials.secret,
            &credentials.identity,
            host.options.certificate.clone(),
        ),
        member: RefCell::default(),
        credentials,
        initial_drives: Arc::new(host.options.initial_drives.iter().copied().collect()),
        host,
        network,
        data_cores,
        addresses: RefCell::default(),
        rounds: watch::Sender::default(),
        drive_tables: DriveTableCache::default(),
        reachability: RefCell::default(),
    });
    spawn_local(listener::accept_connections(endpoint.clone()));
    spawn_local(discovery::run(endpoint.clone()));
    let (mut dialer, mut ticks) = (Dialer::default(), interval(TICK_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut next_round_at, mut clock) = (MonoTime::default(), clock::ClockMonitor::default());
    let mut extra_pairs = 0;
    loop {
        let is_round_due = tokio::select! {
            _ = ticks.tick() => {
                // The woken tasks run after the rest of this iteration.
                endpoint.host.tick.notify_waiters();
                extra_pairs = 0;
                mono_now() >= next_round_at
            }
            _ = attached.changed(), if extra_pairs < EXTRA_PAIRS_PER_TICK => {
                extra_pairs += endpoint.host.drives().len().pow(2);
                true
            }
            Some(spawn) = tasks.recv() => {
                spawn();
                continue;
            }
        };
        let drives = endpoint.host.drives();
        if is_round_due {
            // Aim between two ticks, so that jitter does not postpone a round.
            next_round_at = mono_now() + (HEARTBEAT_INTERVAL - TICK_INTERVAL / 2);
            endpoint.reachability.borrow_mut().start_round();
            endpoint.member.replace(endpoint.host.cluster_member());
            endpoint.processes.check_all(endpoint.member.borrow().as_deref());
            let request = endpoint.heartbeat(&drives);
            endpoint.exchange_among_siblings(&drives, &request);
            dialer.update(&endpoint, &drives);
            endpoint.rounds.send_replace(Rc::new(HeartbeatRound { senders: drives.clone(), request }));
        }
        clock.update(&drives);
    }
}

impl Endpoint {
    /// Decides whether `process` is trusted now.
    pub fn check_trust(&self, process: &PeerProcess) -> Result<(), Distrust> {
        let member = self.member.borrow().clone().or_else(|| self.host.cluster_member());
        self.processes.check(process, member.as_deref())
    }

    /// Builds the current heartbeat of `drives`.
    pub fn heartbeat(&self, drives: &AttachedDrives) -> HostHeartbeat {
        let options = &self.host.options;
        let header = HostHeader {
            process_id: options.process_id,
            clock_ms: Some(clock::local_ms()),
            cluster_time_ms: clock::cluster_ms(),
            initial_drives: self.initial_drives.clone(),
            uses_discovery: options.discovery.is_some(),
            advertised_address: self.addresses.borrow().hosts.own_seed.as_ref().map(|own| own.seed.clone()),
            ..HostHeader::new(options.host)
        };
        let heartbeat_of = |(id, drive): (&DriveId, &Arc<AttachedDrive>)| {
            let (state, now) = (drive.local.heartbeat(), mono_now());
            let reachability =
                drive.connections.with_table(|table| self.reachability.borrow_mut().summary(*id, table, now));
            let heartbeat = Heartbeat {
                drive: *id,
                stats: DriveStats { round_trip_us: reachability.round_trip_us, ..state.stats },
                reachable: reachability.drives,
                drives: self.drive_tables.table_of(&drive.local.cluster_map()),
                pg_count: drive.bundle.pg_count,
                key_ids: drive.bundle.key_ids.clone(),
                root_credentials_hash: Some(drive.bundle.root_credentials_hash),
                ..state
            };
            Arc::new(header.complete(heartbeat))
        };
        let proofs = drives.values().map(|drive| drive.proof.clone()).collect();
        let drives = drives.iter().map(heartbeat_of).collect();
        HostHeartbeat { header, drives, proofs }
    }

    /// Gives each attached drive the heartbeats of the others.
    fn exchange_among_siblings(&self, drives: &AttachedDrives, heartbeat: &HostHeartbeat) {
        let now = mono_now();
        let peers = heartbeat.drives.iter().map(|heartbeat| Peer::sibling(heartbeat.clone(), now));
        let responses: Vec<_> = peers.zip(drives.values().cloned().map(Route::Sibling)).collect();
        for drive in drives.values() {
            drive.set_hosts(&self.addresses.borrow().hosts);
        }
        self.record_heartbeats(drives, &heartbeat.header, Ok(()), &responses, drives);
    }

    /// Records the `responses` of the process of `sender` in the peer tables of `receivers`.
    pub fn record_heartbeats(
        &self,
        receivers: &AttachedDrives,
        sender: &HostHeader,
        trust: Result<(), Distrust>,
        responses: &[(Peer, Route)],
        attached: &AttachedDrives,
    ) {
        for (id, drive) in receivers {
            drive.record_heartbeats(sender, trust, responses, attached, &self.drive_tables);
            let responders = responses.iter().map(|(peer, _)| peer.heartbeat.drive).filter(|_| trust.is_ok());
            self.reachability
                .borrow_mut()
                .on_reached(*id, responders.filter(|peer| drive.has_route_to(*peer)));
        }
    }

    /// Changes the host table, and publishes it to all attached drives.
    pub fn update_hosts(&self, update: impl FnOnce(&mut HostTable)) {
        let hosts = &mut self.addresses.borrow_mut().hosts;
        update(Arc::make_mut(hosts));
        self.host.drives().values().for_each(|drive| drive.set_hosts(hosts));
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
