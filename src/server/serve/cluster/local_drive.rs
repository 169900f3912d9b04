//! Adapters between the peer port and Raft: inbound requests and heartbeat contents in one
//! direction, outbound Raft requests in the other.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use stria_base::PgId;
use stria_meta::{Command, ControlError, Snapshot, bucket_ids, raft::LocalDrives};
use stria_meta::{Consensus, raft::RaftTransport};
use stria_peer::{
    LocalDrive, MessageKind, PeerConnections, PendingResponse, clock::mono_now, drive_key::DriveKey,
};
use stria_placement::{ClusterMap, DriveId};
use stria_placement::{Drive, DriveState, MapChange};
use stria_supervisor::HEARTBEAT_INTERVAL;
use stria_supervisor::{Heartbeat, Peer, RaftStatus, TransportError, reachable_peers};
use tokio::time::sleep;

use super::{member_record::MemberRecord, registration::RegistrationQueue};
use crate::admin::cluster::ClusterHandle;

/// A drive's implementation of [`LocalDrive`]. Clones share their state.
#[derive(Clone)]
pub struct ServerDrive {
    pub cluster: ClusterHandle,
    /// Set once the bootstrap checks allow this drive to respond to Raft requests.
    pub is_raft_enabled: Arc<AtomicBool>,
    /// Set when a graceful shutdown begins.
    pub is_stopping: Arc<AtomicBool>,
    /// The number of restarts in the cluster when this drive last left a gap in the bucket ids.
    restarts_at_gap: Arc<AtomicU64>,
    record: MemberRecord,
    pub(super) registrations: RegistrationQueue,
}

impl ServerDrive {
    pub(super) fn new(
        cluster: ClusterHandle,
        record: MemberRecord,
        registrations: RegistrationQueue,
    ) -> Self {
        Self {
            cluster,
            is_raft_enabled: Arc::default(),
            is_stopping: Arc::default(),
            restarts_at_gap: Arc::default(),
            record,
            registrations,
        }
    }

    /// Proposes a command. Any restart may have been one from restored metadata, so a gap precedes
    /// the first bucket after it. See [`bucket_ids`].
    pub(super) async fn propose(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        let raft = &self.cluster.raft;
        if bucket_ids::may_allocate(&command) {
            let state = raft.snapshots().borrow().clone();
            let drives = state.cluster.drives.values();
            let restarts: u64 = drives.map(|drive| drive.incarnation.saturating_sub(1)).sum();
            if restarts != self.restarts_at_gap.load(Ordering::Relaxed) {
                let last = bucket_ids::end_of_gap(&state, stria_datadir::random_uuid() as u64);
                raft.propose(Command::SkipBucketIds { last }).await?;
                self.restarts_at_gap.store(restarts, Ordering::Relaxed);
            }
        }
        raft.propose(command).await
    }

    /// Whether the shards have started and no shutdown has begun.
    pub fn is_serving(&self) -> bool {
        *self.cluster.raft.published().borrow() != u64::MAX && !self.is_stopping.load(Ordering::Relaxed)
    }

    /// Hands this drive's primaries to other drives before a graceful shutdown. The new primaries
    /// can then peer with this drive at once, instead of waiting for its leases to expire as after
    /// a crash.
    pub async fn hand_over_primaries(&self) {
        let (raft, drive) = (&self.cluster.raft, self.cluster.drive);
        let has_primaries_to_move = |state: &Arc<Snapshot>| {
            let can_take_over = |(id, other): (&DriveId, &Drive)| {
                *id != drive && other.is_up && matches!(other.state, DriveState::Active | DriveState::Drained)
            };
            state.cluster.drives.iter().any(can_take_over)
                && state.cluster.pgs.iter().any(|mapping| mapping.primary == drive)
        };
        let mut states = raft.snapshots();
        if !has_primaries_to_move(&states.borrow()) {
            return;
        }
        self.is_stopping.store(true, Ordering::Relaxed);
        // Wait until the leader has seen in a heartbeat that this drive stopped serving. Otherwise
        // it would mark the drive up again after the shutdown announcement.
        sleep(HEARTBEAT_INTERVAL * 2).await;
        let shutdown = MapChange::Shutdown { drive, incarnation: self.record.incarnation };
        let _ = raft.propose(Command::Cluster(shutdown)).await;
        let _ = states.wait_for(|state| !has_primaries_to_move(state)).await;
        // Stay up while the new primaries peer with this drive.
        sleep(HEARTBEAT_INTERVAL * 2).await;
    }
}

impl LocalDrive for ServerDrive {
    fn heartbeat(&self) -> Heartbeat {
        // Read the position first, so that it is not newer than the generation.
        let (applied, status) = (self.cluster.raft.applied(), self.cluster.raft.status());
        // Almost every drive of the cluster is a learner, so that set is not copied.
        let raft = {
            let raft = status.borrow();
            RaftStatus { voters: raft.voters.clone(), learners: [].into(), failure: None, ..*raft }
        };
        Heartbeat {
            applied: Some(applied).filter(|_| raft.has_cluster() && !raft.is_recovering),
            generation: Some(self.cluster_map().generation).filter(|generation| generation.number > 0),
            incarnation: self.record.incarnation,
            store: self.record.store.clone(),
            has_cluster: raft.has_cluster() || self.record.bootstraps_alone,
            is_serving: self.is_serving(),
            stats: self.cluster.local_stats(),
            pg_sizes: self.cluster.stats.pg_sizes(),
            digests: self.cluster.raft.digests(),
            is_metadata_full: raft.is_disk_full,
            voters: (raft.leader == Some(self.record.drive)).then_some(raft.voters),
            upgrade_hold: self.cluster.upgrade_hold.version(),
            ..Heartbeat::default()
        }
    }

    fn cluster_map(&self) -> Arc<ClusterMap> {
        self.cluster.state().cluster.clone()
    }

    fn key(&self) -> &DriveKey {
        &self.record.key
    }

    fn raft_status(&self) -> RaftStatus {
        self.cluster.raft_status()
    }

    fn handle_raft_request(&self, request: Vec<u8>) -> PendingResponse<'_> {
        Box::pin(async move {
            if !self.is_raft_enabled.load(Ordering::Acquire) {
                return None;
            }
            self.cluster.raft.handle_request(request).await
        })
    }

    fn replica_status(&self, pg: PgId) -> PendingResponse<'_> {
        Box::pin(async move { serde_json::to_vec(&self.cluster.local_replica_status(pg).await?).ok() })
    }

    fn load_samples(&self, first_slot: u64) -> Option<Vec<u8>> {
        Some(self.cluster.history.get()?.share(first_slot))
    }
}

/// Carries Raft requests to siblings, and over the control connections.
#[derive(Clone)]
pub(super) struct PeerRaftTransport {
    pub connections: PeerConnections,
    pub local_drives: LocalDrives,
}

impl RaftTransport for PeerRaftTransport {
    async fn call(&self, drive: DriveId, request: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        self.connections.call(drive, MessageKind::Raft, request).await
    }

    fn local_drives(&self) -> LocalDrives {
        self.local_drives.clone()
    }

    fn is_local(&self, drive: DriveId) -> bool {
        self.connections.is_local(drive)
    }

    fn peers(&self) -> Vec<DriveId> {
        self.connections.with_table(|table| table.reachable(mono_now())).into_iter().collect()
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
