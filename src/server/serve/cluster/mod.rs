//! A drive as a member of a cluster. This module runs `stria-member` on the server's threads, with
//! the server's options and files.
//!
//! ```text
//! "metadata" thread   one per drive: Raft and LMDB; may block on the disk
//! "peers" thread      one per host: connections, heartbeats, supervisors; never waits for a drive
//! control thread      metadata changes from the cores, admin port; calls the other two
//! ```
//!
//! Each start of a drive is a new *incarnation*. The incarnation number is durable in the data
//! directory before any peer learns of it, and the drive serves requests only after the cluster map
//! has recorded it. A drive that must stop detaches itself from the port and reports a
//! [`DriveFailure`]; it never ends the process.

mod awaited;
mod control_plane;
mod error;
pub mod integrity;
pub mod join;
pub mod member_record;
mod server_drive;
mod transitions;
mod upgrade;

use std::{
    convert::Infallible,
    sync::{Arc, mpsc},
};

use stria_config::ClusterConfig;
pub use stria_member::DriveFailure;
use stria_member::{
    MemberHandle, PeerRaftTransport, RegistrationQueue,
    lease::{LeaseHolder, MetadataLease},
    startup, supervise,
};
use stria_meta::{
    MetaStore, RaftMember,
    raft::{LocalDrives, RaftThread},
};
use stria_peer::{
    Attachment, Cancellation, LocalStats, PeerPort, clock, identity::Identity, join::JoinBundle,
};
use stria_placement::{Drive, DriveKeys, DriveName, DriveState, ProcessId};
use stria_supervisor::{InitialPolicy, bootstrap::StartingDrive};
use tokio::sync::watch;
use tracing::{Instrument, Span};

pub use self::{control_plane::ControlPlane, error::JoinError};
use self::{member_record::MemberRecord, server_drive::ServerDrive};
use crate::{
    admin::cluster::{ClusterHandle, HostHardware, UpgradeHold, recover::RecoveryPlan},
    serve::ServeError,
};

/// The values that a shard needs in order to replicate PGs with other drives.
#[derive(Clone)]
pub struct ShardHandle {
    /// The host's id and TLS configuration.
    pub identity: Identity,
    /// The drive's incarnation.
    pub incarnation: u64,
    /// The drive's metadata lease.
    pub lease: MetadataLease,
    /// The table in which the shard publishes its statistics for heartbeats.
    pub stats: LocalStats,
    /// The Raft instance, if this drive bootstraps its cluster alone.
    pub bootstrapping_raft: Option<RaftMember>,
}

/// The state that the drives of one host share. Clones refer to the same state.
#[derive(Clone, Default)]
pub struct Siblings {
    raft: LocalDrives,
    registrations: RegistrationQueue,
    /// Held by the drive that logs the cluster's transitions.
    logger: Arc<tokio::sync::Mutex<()>>,
    /// The hardware beneath the drives.
    pub hardware: HostHardware,
    /// The drives that wait for their cluster.
    pub joining: awaited::JoiningDrives,
}

/// The resources that a drive hands over when it joins its cluster.
pub struct DriveResources {
    /// The name under which the drive registers.
    pub name: DriveName,
    /// The opened metadata store.
    pub meta: MetaStore,
    /// The operator's hold on an upgrade, as the data directory records it.
    pub upgrade_hold: UpgradeHold,
    /// The host's peer port.
    pub port: PeerPort,
    /// The state that the drive shares with the others of its host.
    pub siblings: Siblings,
    /// The number of the drive's shards.
    pub shards: u16,
    /// The settings and key files to give to joining drives.
    pub bundle: JoinBundle,
    /// Ends the wait for the cluster. It has no effect once the drive has joined.
    pub cancellation: Cancellation,
    /// Lets a drive that has served before start without a quorum.
    pub read_only: stria_gateway::context::read_only::ReadOnlySwitch,
}

/// A running member of a cluster. Dropping it detaches the drive and waits until it has stopped
/// using its drive, which blocks while that drive hangs.
pub struct ClusterMember {
    shard_handle: ShardHandle,
    local: ServerDrive,
    attachment: Arc<Attachment>,
    failure: watch::Sender<Option<DriveFailure>>,
    /// Disconnects once the upgrade task and all its writes to the data directory have ended.
    upgrade_writers: mpsc::Receiver<Infallible>,
    _raft_thread: RaftThread,
    _port: PeerPort,
}

impl ClusterMember {
    /// Starts Raft, attaches the drive to its host's port, and blocks until the cluster map has
    /// recorded this incarnation or the operator enables reads without a quorum. The drives of a
    /// host must join concurrently, because each may need the others for a quorum.
    ///
    /// # Errors
    /// If the host or the cluster rejects this drive, it fails, the wait is cancelled, or a thread
    /// cannot be spawned.
    pub fn join(
        config: &ClusterConfig,
        record: &MemberRecord,
        resources: DriveResources,
    ) -> Result<Self, ServeError> {
        let (options, cancellation) = (resources.port.options(), resources.cancellation.clone());
        let starting = StartingDrive {
            id: record.drive,
            drive: Drive {
                process_id: ProcessId(options.process_id),
                name: resources.name.clone(),
                keys: DriveKeys {
                    public: record.key.public(),
                    secrets: stria_peer::secret::ids(config.secret()),
                    roots: resources.bundle.key_ids.clone(),
                },
                metadata_limit_bytes: resources.meta.limit_bytes(),
                ..cluster_map_entry(record, config, resources.shards)
            },
            host: options.host,
            host_initial_drives: options.initial_drives.iter().copied().collect(),
            local_address: resources.port.local_address(),
            seeds: options.seeds.clone(),
            initial_hosts: config.search.as_ref().map(|search| search.initial_hosts),
            pg_count: resources.bundle.pg_count,
            key_ids: resources.bundle.key_ids.clone(),
            initial_policy: InitialPolicy { replicas: config.replicas, is_pair: config.is_pair },
            is_secondary: config.is_secondary,
            bootstraps_alone: record.bootstraps_alone,
            started_at: clock::mono_now(),
        };
        let joining = resources.siblings.joining.clone();
        let drive = Self::start(config, record, resources, starting.clone())?;
        let wait = async {
            tokio::select! {
                biased;
                failure = drive.failure() => Err(JoinError::Failed(failure).into()),
                joined = startup::join(&starting, &drive.local.member) => Ok(joined.map(|()| true).map_err(JoinError::from)?),
                refusal = join::late_refusal(&starting, &drive.local.cluster) => Err(refusal.into()),
                () = startup::wait_for_read_only_mode(&drive.local.cluster) => Ok(false),
            }
        };
        let is_registered =
            joining.during(&starting, &drive.local.cluster, || join::block_on(&cancellation, wait))?;
        if !is_registered {
            drive.register_in_background(starting);
        }
        warn_if_witness_flag_is_ignored(&drive.local.cluster, config);
        Ok(drive)
    }

    /// Completes the start of a drive that serves reads meanwhile.
    fn register_in_background(&self, starting: StartingDrive) {
        let (local, failure) = (self.local.clone(), self.failure.clone());
        self.attachment.spawn(move || async move {
            if let Err(error) = startup::join(&starting, &local.member).await {
                failure.send_replace(Some(DriveFailure::Rejected(error.to_string())));
            }
        });
    }

    /// Whether the cluster map has recorded this incarnation.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        let (cluster, incarnation) = (&self.local.cluster, self.shard_handle.incarnation);
        cluster
            .state()
            .cluster
            .drives
            .get(&cluster.drive)
            .is_some_and(|drive| drive.incarnation == incarnation)
    }

    /// Starts Raft, attaches the drive, and spawns its tasks on the `peers` thread.
    fn start(
        config: &ClusterConfig,
        record: &MemberRecord,
        resources: DriveResources,
        starting: StartingDrive,
    ) -> Result<Self, ServeError> {
        let DriveResources { meta, upgrade_hold, port, siblings, shards, bundle, read_only, .. } = resources;
        let local_drives = siblings.raft;
        let identity = port.identity(config.secret(), bundle.restore_id).map_err(JoinError::Attach)?;
        let (id, connections) = (record.drive, port.connections(record.drive));
        let (raft, raft_thread) = RaftMember::start(
            meta,
            (id, record.incarnation),
            PeerRaftTransport { connections: connections.clone(), local_drives },
            config.raft,
        )?;
        let stats = LocalStats::new(shards);
        let lease = MetadataLease::new(LeaseHolder::Drive(id), read_only);
        let shard_handle = ShardHandle {
            identity,
            incarnation: record.incarnation,
            lease: lease.clone(),
            stats: stats.clone(),
            bootstrapping_raft: record.bootstraps_alone.then(|| raft.clone()),
        };
        let member = MemberHandle {
            drive: id,
            raft,
            connections: connections.clone(),
            lease,
            diverged_peers: watch::Sender::default(),
            stats,
        };
        let cluster = ClusterHandle {
            member,
            secret: config.secret().clone(),
            key: record.key.clone(),
            shards: Arc::default(),
            history: Arc::default(),
            recovery: watch::Sender::default(),
            hardware: siblings.hardware,
            upgrade_hold,
            rebalance_bytes_per_s: config.rebalance_bytes_per_s,
            root_credentials_hash: bundle.root_credentials_hash,
        };
        let local = ServerDrive::new(cluster.clone(), record, siblings.registrations);
        let attachment = connections.attach(local.member.clone(), config.secret(), bundle);
        let attachment = Arc::new(attachment.map_err(JoinError::Attach)?);
        attachment.spawn(move || transitions::log_transitions(cluster, siblings.logger));
        let (writer, upgrade_writers) = mpsc::channel();
        let upgrading = local.clone();
        let span = Span::current();
        attachment.spawn(move || upgrade::run(upgrading, writer).instrument(span));
        let failure = watch::Sender::default();
        let (supervised, phi_threshold) = (local.clone(), config.phi_threshold);
        let (to_detach, to_report) = (attachment.clone(), failure.clone());
        attachment.spawn(move || async move {
            let ServerDrive { cluster, member, .. } = &supervised;
            let complete_recovery =
                async || Ok(RecoveryPlan::new(cluster, Some(&[])).await?.commit(cluster).await?.pgs.len());
            let failure = supervise(member, &starting, phi_threshold, complete_recovery).await;
            to_detach.detach();
            to_report.send_replace(Some(failure));
        });
        Ok(Self {
            shard_handle,
            local,
            attachment,
            failure,
            upgrade_writers,
            _raft_thread: raft_thread,
            _port: port,
        })
    }

    /// Returns the handle that reads and changes the cluster state through this drive.
    #[must_use]
    pub fn control_plane(&self) -> ControlPlane {
        ControlPlane::Cluster(Box::new(self.local.clone()))
    }

    /// Returns the values that the drive's shards need.
    #[must_use]
    pub fn shard_handle(&self) -> &ShardHandle {
        &self.shard_handle
    }

    /// Detaches the drive from the port and ends its tasks, without blocking. Its Raft instance can
    /// then neither send nor receive, and stops when the drive is dropped.
    pub fn detach(&self) {
        self.attachment.detach();
    }

    /// Returns a future that yields the reason why this drive must stop, after it has detached
    /// itself. The future stays pending if the drive is detached or dropped without a failure.
    pub fn failure(&self) -> impl Future<Output = DriveFailure> + Send + use<> {
        let mut failure = self.failure.subscribe();
        async move {
            let reported = failure.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
            match reported {
                Some(failure) => failure,
                None => std::future::pending().await,
            }
        }
    }
}

impl Drop for ClusterMember {
    fn drop(&mut self) {
        self.detach();
        // A late write of an upgrade step must not overtake the next incarnation's.
        let _ = self.upgrade_writers.recv();
    }
}

/// Builds this incarnation's entry for the cluster map. The address is filled in at registration.
fn cluster_map_entry(record: &MemberRecord, config: &ClusterConfig, shards: u16) -> Drive {
    Drive {
        shards,
        store: record.store.clone(),
        incarnation: record.incarnation,
        is_up: true,
        state: if config.is_witness { DriveState::Witness } else { DriveState::Active },
        zone: config.zone.clone(),
        location: config.location.clone(),
        weight: config.weight,
        boot_ids: record.boot_ids.clone(),
        ..Drive::default()
    }
}

/// Warns if `--witness` contradicts the cluster map. The flag takes effect only at a drive's first
/// start.
fn warn_if_witness_flag_is_ignored(cluster: &ClusterHandle, config: &ClusterConfig) {
    let role = match cluster.state().cluster.drives.get(&config.id).map(|drive| drive.state) {
        Some(DriveState::Witness) if !config.is_witness => "witness",
        Some(DriveState::Active | DriveState::Drained) if config.is_witness => "storage",
        _ => return,
    };
    tracing::warn!(
        role,
        "--witness is ignored after a drive's first start; to change the role, add a new host and remove this one"
    );
}

#[cfg(test)]
mod tests;
