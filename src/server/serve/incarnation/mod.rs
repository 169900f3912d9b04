//! One incarnation of a drive: opens its directory, starts its shards, watches it, and stops it.
//!
//! In a cluster, a drive stops while its host keeps running:
//!
//! 1. **Withdraw.** The host no longer uses the drive's metadata lease or its Raft instance.
//! 2. **Fence.** Each core cancels its shard between two polls, which equals a crash.
//! 3. **Announce.** Another drive proposes [`MapChange::Stopped`], which moves the primaries.
//! 4. **Drain.** Submitted I/O completes, and the metadata process or a raw drive's thread exits.
//!
//! Only then may the next incarnation start, so no old write follows its recovery.

mod open;
mod start_watch;
mod watch;

use std::{
    mem::ManuallyDrop,
    pin::Pin,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use stria_base::ShardId;
use stria_config::Config;
use stria_datadir::{
    DataDir, StoreRecord,
    volumes::{StoreFiles, VolumePath},
};
use stria_gateway::context::{LocalDriveName, shards::Shards};
use stria_linux::drive::DriveThread;
use stria_meta::{Command, Consensus, MetadataProcess, MetadataProcessControl};
use stria_placement::{DriveId, MapChange};
use stria_runtime::{mesh, ring_capacity};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

pub(super) use self::open::StoreIdentity;
use self::open::{HostAccess, OpenedDrive};
pub use self::{open::drive_name, start_watch::StartWatch};
use super::{
    Host, ServeError,
    cluster::{ClusterMember, ControlPlane, JoinError, member_record},
    memory::ShardShares,
    outdated_metadata,
    shard::{self, ShardEvent, ShardPlan, ShardReady},
};
use crate::admin::{MetadataControl, RunningDrive, volume_watch::WatchedFile};
pub use crate::task::blocking;

/// The longest time for which the host tries to tell the cluster that a drive has stopped. Without
/// that, the usual timeouts cause the failover.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The data directory of a drive that is about to start.
pub struct DriveOptions {
    /// The host's options, adapted to this drive.
    pub config: Config,
    /// The number of the drive's shards.
    pub shards: u16,
    /// The locked directory.
    pub directory: DataDir,
    /// The drive's id and path.
    pub drive: Arc<LocalDriveName>,
    /// Observes the start, and can abort it.
    pub watch: Arc<StartWatch>,
    /// The evidence with which an earlier incarnation has found the metadata corrupt. Opening it
    /// might not: a corrupt end of its journal looks like an interrupted write.
    pub metadata_corruption: Option<String>,
}

/// The resources whose release blocks while the drive hangs.
struct IncarnationFiles {
    member: Option<ClusterMember>,
    watched: Arc<Vec<WatchedFile>>,
    directory: Arc<DataDir>,
}

/// A drive whose control plane runs.
pub struct DriveIncarnation {
    plan: Arc<ShardPlan>,
    start_watch: Arc<StartWatch>,
    record: StoreRecord,
    /// If the process ends first, the control thread must not wait for the drive to close these,
    /// nor unlock it while the cores may still write.
    files: ManuallyDrop<IncarnationFiles>,
    consensus: Rc<ControlPlane>,
    metadata_process: Option<MetadataControl>,
    events: mpsc::UnboundedReceiver<ShardEvent>,
    shards: Shards,
    /// Set once the shards are ready.
    running: Option<RunningDrive>,
    /// Completes when the shards have no I/O in flight and no open file; only in a cluster.
    drained: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

/// Kills a metadata process, and waits until it has released its drive.
pub async fn end_process(process: Option<&MetadataProcessControl>) {
    process.inspect(|process| process.kill());
    while process.is_some_and(|process| !process.has_exited()) {
        sleep(RETRY_INTERVAL).await;
    }
}

impl DriveIncarnation {
    /// Opens the data directory, joins the cluster, and starts the cores unless they run.
    ///
    /// # Errors
    /// See [`ServeError`]. Nothing of the drive is left running.
    pub async fn open(host: &Rc<Host>, options: DriveOptions) -> Result<Self, ServeError> {
        let (drive, watch) = (options.drive.clone(), options.watch.clone());
        let spawn = || MetadataProcess::spawn(MetadataProcess::command());
        let region = options.directory.database_region();
        let spawned = if host.port.is_some() && region.is_none() {
            Some(blocking(spawn).await.map_err(ServeError::Reactor)?)
        } else {
            None
        };
        let (metadata_process, control) = spawned.unzip();
        if let Some(control) =
            control.clone().map(MetadataControl::Process).or(region.clone().map(MetadataControl::Region))
        {
            watch.metadata_process.get_or_init(|| control);
        }
        let access = HostAccess {
            port: host.port.clone(),
            admin: host.admin_address,
            read_only: host.read_only.clone(),
            siblings: host.siblings.clone(),
            metadata_process,
            region,
            keyring: host.keyring(),
        };
        match blocking(move || open::open(options, access)).await {
            Ok(opened) => Ok(Self::new(host, opened, drive, watch)),
            Err(error) => {
                end_process(control.as_ref()).await;
                Err(error)
            }
        }
    }

    fn new(
        host: &Rc<Host>,
        opened: OpenedDrive,
        drive: Arc<LocalDriveName>,
        start_watch: Arc<StartWatch>,
    ) -> Self {
        let OpenedDrive {
            config,
            shards,
            directory,
            record,
            volumes,
            nearby_cpus,
            identity,
            consensus,
            member,
        } = opened;
        let (sender, events) = mpsc::unbounded_channel();
        let plan = Arc::new(ShardPlan {
            drive_id: config.cluster.as_ref().map(|cluster| cluster.id).unwrap_or_default(),
            drive,
            are_volumes_listed: (!volumes.iter().any(VolumePath::is_new)).into(),
            files: store_files(&config, shards, &record, volumes),
            cluster: member.as_ref().map(|member| member.shard_handle().clone()),
            snapshot: consensus.snapshots().borrow().clone(),
            shares: ShardShares::of(&host.config, host.drive_count.get() * usize::from(shards)),
            writable: Arc::default(),
            stalls: (0..shards).map(|_| 0.into()).collect(),
            events: sender,
            config,
            shards,
        });
        start_watch.plan.get_or_init(|| plan.clone());
        let placed = host.place(&plan, identity, &nearby_cpus);
        let files = IncarnationFiles { member, watched: Arc::default(), directory: Arc::new(directory) };
        let consensus = Rc::new(consensus);
        Self {
            plan,
            record,
            files: ManuallyDrop::new(files),
            consensus,
            metadata_process: start_watch.metadata_process.get().cloned(),
            start_watch,
            events,
            shards: placed,
            running: None,
            drained: None,
        }
    }

    /// Returns the id of the metadata process; `None` on a standalone server or a raw drive.
    #[must_use]
    pub fn metadata_pid(&self) -> Option<u32> {
        self.metadata_process.as_ref()?.process().map(MetadataProcessControl::pid)
    }

    /// Starts the shards, and makes the drive serve. Returns the reports of the shards.
    ///
    /// # Errors
    /// If the drive fails meanwhile. It must then be stopped with [`Self::stop`].
    pub async fn start(&mut self, host: &Rc<Host>) -> Result<Vec<ShardReady>, ServeError> {
        self.start_watch.is_waiting.store(true, Ordering::Relaxed);
        if self.plan.cluster.is_some() {
            self.start_isolated_shards(host).await?;
        } else {
            for core in self.shards.placement.iter() {
                let plan = self.plan.clone();
                self.shards.cores.send(*core, move |core| shard::start_standalone(core, plan)).await;
            }
        }
        let mut ready = Vec::new();
        while ready.len() < self.shards.placement.len() {
            match self.next_event().await? {
                Some(report) => ready.push(report),
                None => self.list_new_volumes().await?,
            }
        }
        open::note_settled(&ready, &mut self.record, self.plan.shards)?;
        let (directory, record, volumes) =
            (self.files.directory.clone(), self.record.clone(), self.plan.files.volumes.clone());
        let has_bootstrapped = self.plan.cluster.as_ref().is_some_and(|it| it.bootstrapping_raft.is_some());
        let watch = move || {
            directory.write_store(&record)?;
            if has_bootstrapped {
                member_record::record_bootstrapped(&directory)?;
            }
            let meta = (!directory.is_raw()).then(|| directory.meta_path()).transpose();
            meta.map(|meta| WatchedFile::all(&volumes, meta.as_deref()))
        };
        self.start_watch.is_waiting.store(false, Ordering::Relaxed);
        self.files.watched = Arc::new(blocking(watch).await?);
        self.start_watch.is_waiting.store(true, Ordering::Relaxed);
        let running = RunningDrive {
            drive: self.plan.drive.clone(),
            shards: self.shards.clone(),
            cluster: self.consensus.cluster_handle(),
            metadata_process: self.metadata_process.clone(),
            file_systems: self.files.watched.iter().map(WatchedFile::file_system).collect(),
            is_database_lost: Arc::default(),
            is_hung: Arc::default(),
            is_overwritten: Arc::default(),
            metadata_space: self.consensus.space(),
            scrub_metadata: Arc::default(),
        };
        self.running = Some(running.clone());
        host.admit(running, self.consensus.clone()).await?;
        Ok(ready)
    }

    /// Writes store.json with the volumes that were just formatted, and lets the shards use them.
    async fn list_new_volumes(&self) -> Result<(), ServeError> {
        let directory = self.files.directory.clone();
        let record = self.record.clone();
        self.start_watch.is_waiting.store(false, Ordering::Relaxed);
        blocking(move || directory.write_store(&record)).await?;
        self.start_watch.is_waiting.store(true, Ordering::Relaxed);
        self.plan.are_volumes_listed.store(true, Ordering::Release);
        Ok(())
    }

    async fn start_isolated_shards(&mut self, host: &Host) -> Result<(), ServeError> {
        let (thread, drained) = DriveThread::start().map_err(ServeError::Reactor)?;
        self.drained = Some(Box::pin(drained));
        host.publish(&self.plan.snapshot).await;
        let Shards { cores, drive, placement } = self.shards.clone();
        cores.run(move |core| core.transport.iter().for_each(|it| it.place(drive, placement.to_vec()))).await;
        let count = self.plan.shards;
        let ports = (0..count).map(ShardId).zip(mesh(count, ring_capacity(count)));
        for (core, (id, port)) in self.shards.placement.iter().zip(ports) {
            let (plan, thread) = (self.plan.clone(), thread.clone());
            cores.send(*core, move |core| shard::start_isolated(core, plan, id, port, thread)).await;
        }
        Ok(())
    }

    /// Waits until a shard is ready, the new volumes are formatted (`None`), or the drive fails.
    async fn next_event(&mut self) -> Result<Option<ShardReady>, ServeError> {
        let member = self.files.member.as_ref();
        match next_event(&mut self.events, member).await {
            Err(error) => {
                Err(outdated_metadata::record_refusal(error, self.files.directory.path(), member).await)
            }
            event => event,
        }
    }

    /// Stops the drive, and returns once it may start again. That never happens if its I/O never
    /// completes. The shards of a standalone server end only with the process.
    pub async fn stop(self, host: &Host) {
        let Some(incarnation) = self.plan.cluster.as_ref().map(|cluster| cluster.incarnation) else { return };
        let drive = self.plan.drive_id;
        let files = self.files;
        host.withdraw(&self.shards);
        files.member.iter().for_each(ClusterMember::detach);
        self.metadata_process.iter().for_each(MetadataControl::kill);
        let active = self.shards.cores.run(move |core| shard::fence(core, drive)).await.concat();
        let stopped = MapChange::Stopped { drive, incarnation, active };
        let _ = timeout(ANNOUNCEMENT_TIMEOUT, announce(host, drive, stopped)).await;
        if let Some(drained) = self.drained {
            drained.await;
        }
        end_process(self.metadata_process.as_ref().and_then(MetadataControl::process)).await;
        blocking(move || drop(ManuallyDrop::into_inner(files))).await;
    }

    /// Checks that the volumes are still in place after the logs were sealed, and records a clean
    /// shutdown.
    ///
    /// # Errors
    /// [`ServeError::NotDurable`] if a file was lost.
    pub async fn close_after_shutdown(self, host: &Host) -> Result<(), ServeError> {
        if let Some(drained) = self.drained {
            let drive = self.plan.drive_id;
            self.shards.cores.run(move |core| shard::fence(core, drive)).await;
            drained.await;
        } else {
            host.end_cores().await;
        }
        let IncarnationFiles { member, watched, directory } = ManuallyDrop::into_inner(self.files);
        let close = move || {
            drop(member);
            let losses = watched.iter().filter_map(|file| file.check().map(|loss| file.report(&loss)));
            if losses.count() > 0 {
                return Err(ServeError::NotDurable);
            }
            Arc::into_inner(directory).iter_mut().for_each(DataDir::end_serving);
            Ok(())
        };
        let closed = blocking(close).await;
        end_process(self.metadata_process.as_ref().and_then(MetadataControl::process)).await;
        closed
    }
}

async fn next_event(
    events: &mut mpsc::UnboundedReceiver<ShardEvent>,
    member: Option<&ClusterMember>,
) -> Result<Option<ShardReady>, ServeError> {
    let failure = async { Some(member?.failure().await) };
    tokio::select! {
        Some(failure) = failure => Err(JoinError::Failed(failure).into()),
        event = events.recv() => match event.expect("the drive's plan has a sender") {
            ShardEvent::Formatted => Ok(None),
            ShardEvent::Ready(ready) => Ok(Some(ready)),
            ShardEvent::Failed(error) => Err(error),
        },
    }
}

/// Commits the change which reports that `drive` has stopped, through any other drive of the host.
async fn announce(host: &Host, drive: DriveId, stopped: MapChange) {
    while let Some(cluster) = host.cluster_without(drive) {
        if cluster.raft.propose(Command::Cluster(stopped.clone())).await.is_ok() {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn store_files(config: &Config, shards: u16, record: &StoreRecord, volumes: Vec<VolumePath>) -> StoreFiles {
    StoreFiles {
        identity: (u128::from_str_radix(&record.uuid, 16).unwrap_or_default(), record.pg_count),
        volumes,
        // In a cluster, the PGs of an unreadable volume would report empty logs in peering.
        allow_missing_volumes: record.settled_cores == Some(shards) && config.cluster.is_none(),
    }
}
