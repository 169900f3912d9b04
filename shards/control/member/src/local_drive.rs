//! Adapters between the peer port and Raft: inbound requests and heartbeat contents in one
//! direction, outbound Raft requests in the other.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use stria_base::PgId;
use stria_meta::{Command, Snapshot, raft::LocalDrives};
use stria_meta::{Consensus, raft::RaftTransport};
use stria_peer::{
    LocalDrive, MessageKind, PeerConnections, PendingResponse, clock::mono_now, drive_key::DriveKey,
};
use stria_placement::{ClusterMap, DriveId};
use stria_placement::{Drive, MapChange};
use stria_supervisor::HEARTBEAT_INTERVAL;
use stria_supervisor::{
    Heartbeat, Peer, RaftStatus, TransportError, is_any_serving, reachable_peers, typical_flush,
};
use tokio::time::sleep;

use crate::{MemberHandle, RegistrationQueue};

/// The parts of a drive and of its host that peers can ask about, outside the control plane. The
/// methods follow the rules of [`LocalDrive`].
pub trait DriveServices: Send + Sync + 'static {
    /// Returns the protocol version whose finalization is or last was on hold.
    fn upgrade_hold(&self) -> Option<u16>;

    /// See [`LocalDrive::replica_status`].
    fn replica_status(&self, pg: PgId) -> PendingResponse<'_>;

    /// See [`LocalDrive::load_samples`].
    fn load_samples(&self, first_slot: u64) -> Option<Vec<u8>>;
}

/// The durable facts by which peers recognize one start of a drive.
#[derive(Clone)]
pub struct MemberIdentity {
    /// The number of this start, counting from 1.
    pub incarnation: u64,
    /// The unique id of the drive's store.
    pub store: String,
    /// Whether this drive bootstraps the cluster as its only voter.
    pub bootstraps_alone: bool,
    /// The key by which other hosts authenticate the drive.
    pub key: DriveKey,
}

/// A drive's implementation of [`LocalDrive`]. Clones share their state.
#[derive(Clone)]
pub struct MemberDrive {
    /// The drive's Raft instance and control connections.
    pub cluster: MemberHandle,
    /// Set when a graceful shutdown begins.
    is_stopping: Arc<AtomicBool>,
    identity: MemberIdentity,
    pub(crate) registrations: RegistrationQueue,
    services: Arc<dyn DriveServices>,
}

impl MemberDrive {
    /// Creates a drive that has yet to join. All drives of a host share `registrations`.
    #[must_use]
    pub fn new(
        cluster: MemberHandle,
        identity: MemberIdentity,
        registrations: RegistrationQueue,
        services: Arc<dyn DriveServices>,
    ) -> Self {
        Self { cluster, is_stopping: Arc::default(), identity, registrations, services }
    }

    /// Whether the shards have started and no shutdown has begun.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        *self.cluster.raft.published().borrow() != u64::MAX && !self.is_stopping.load(Ordering::Relaxed)
    }

    /// Announces a graceful shutdown, so that writes stop waiting for this drive, and hands its
    /// primaries to other drives. Those can then peer with this drive at once, instead of waiting
    /// for its leases to expire as after a crash.
    pub async fn hand_over_primaries(&self) {
        let (raft, drive) = (&self.cluster.raft, self.cluster.drive);
        let is_pending = |state: &Arc<Snapshot>| {
            let map = &state.cluster;
            let can_take_over =
                |(id, other): (&DriveId, &Drive)| *id != drive && other.is_up && other.is_target();
            map.drives.iter().any(can_take_over)
                && (map.is_up(drive) || map.pgs.iter().any(|mapping| mapping.primary == drive))
        };
        let mut states = raft.snapshots();
        if !is_pending(&states.borrow()) {
            return;
        }
        self.is_stopping.store(true, Ordering::Relaxed);
        // Wait until the leader has seen in a heartbeat that this drive stopped serving. Otherwise
        // it would mark the drive up again after the shutdown announcement.
        sleep(HEARTBEAT_INTERVAL * 2).await;
        // If all hosts are stopping, nobody can take over, and this drive should stay in sync.
        if !self.cluster.connections.with_table(|table| is_any_serving(&table.peers, mono_now())) {
            return;
        }
        let shutdown = MapChange::Shutdown { drive, incarnation: self.identity.incarnation };
        let _ = raft.propose(Command::Cluster(shutdown)).await;
        let _ = states.wait_for(|state| !is_pending(state)).await;
        // Stay up while the new primaries peer with this drive.
        sleep(HEARTBEAT_INTERVAL * 2).await;
    }
}

impl LocalDrive for MemberDrive {
    fn heartbeat(&self) -> Heartbeat {
        // Read the position first, so that it is not newer than the generation.
        let (applied, status) = (self.cluster.raft.applied(), self.cluster.raft.status());
        // Almost every drive of the cluster is a learner, so that set is not copied.
        let raft = {
            let raft = status.borrow();
            RaftStatus { voters: raft.voters.clone(), learners: [].into(), failure: None, ..*raft }
        };
        let state = self.cluster.state();
        Heartbeat {
            history: raft.has_cluster().then(|| state.cluster.history.position(state.epoch)),
            applied: (raft.has_cluster() && !raft.is_recovering).then_some(applied),
            generation: Some(self.cluster_map().generation).filter(|generation| generation.number > 0),
            incarnation: self.identity.incarnation,
            store: self.identity.store.clone(),
            has_cluster: raft.has_cluster() || self.identity.bootstraps_alone,
            is_serving: self.is_serving(),
            stats: self.cluster.local_stats(),
            pg_sizes: self.cluster.stats.pg_sizes(),
            failed_probes: self.cluster.stats.failed_probes(),
            digests: self.cluster.raft.digests(),
            is_metadata_full: raft.is_disk_full,
            voters: (raft.leader == Some(self.cluster.drive)).then_some(raft.voters),
            upgrade_hold: self.services.upgrade_hold(),
            ..Heartbeat::default()
        }
    }

    fn cluster_map(&self) -> Arc<ClusterMap> {
        self.cluster.state().cluster.clone()
    }

    fn key(&self) -> &DriveKey {
        &self.identity.key
    }

    fn raft_status(&self) -> RaftStatus {
        self.cluster.raft_status()
    }

    fn handle_raft_request(&self, request: Vec<u8>) -> PendingResponse<'_> {
        Box::pin(self.cluster.raft.handle_request(request))
    }

    fn replica_status(&self, pg: PgId) -> PendingResponse<'_> {
        self.services.replica_status(pg)
    }

    fn load_samples(&self, first_slot: u64) -> Option<Vec<u8>> {
        self.services.load_samples(first_slot)
    }
}

/// Carries Raft requests to siblings, and over the control connections.
#[derive(Clone)]
pub struct PeerRaftTransport {
    /// The drive's handle to its peers.
    pub connections: PeerConnections,
    /// The Raft instances of the drive's host.
    pub local_drives: LocalDrives,
}

impl RaftTransport for PeerRaftTransport {
    async fn call(&self, drive: DriveId, request: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        self.connections.call(drive, MessageKind::Raft, request).await
    }

    fn local_drives(&self) -> LocalDrives {
        self.local_drives.clone()
    }

    fn process_id(&self) -> Option<stria_placement::ProcessId> {
        Some(self.connections.process_id())
    }

    fn is_local(&self, drive: DriveId) -> bool {
        self.connections.is_local(drive)
    }

    fn peers(&self) -> Vec<DriveId> {
        self.connections.with_table(|table| table.reachable(mono_now())).into_iter().collect()
    }

    fn is_suspected(&self, drive: DriveId) -> bool {
        self.connections
            .with_table(|table| table.peers.get(&drive).is_none_or(|it| it.is_suspected(mono_now())))
    }

    fn typical_flush(&self) -> std::time::Duration {
        self.connections.with_table(|table| typical_flush(&table.peers, mono_now()))
    }

    fn is_any_peer_full(&self) -> bool {
        self.connections.with_table(|table| {
            // The cluster continues without a bypassed drive, which catches up once it has space.
            let is_bypassed =
                |id, peer: &Peer| peer.heartbeat.drives.get(&id).is_some_and(|it| it.space.is_bypassed);
            reachable_peers(&table.peers, mono_now())
                .any(|(id, peer)| peer.heartbeat.is_metadata_full && !is_bypassed(id, peer))
        })
    }
}
