//! Executes the cores' metadata changes, and publishes each new snapshot to them.
//!
//! A response is sent only after every core has the state on which it is based. This includes
//! rejections: a client that gets "bucket exists" must find the bucket on any core. Runs on the
//! control thread.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use stria_base::PgId;
use stria_gateway::context::cores::Cores;
use stria_meta::{Command, Consensus, ControlError, MetaStoreError, Snapshot, memory_limit::MetadataLimits};
use stria_peer::Cancellation;
use stria_placement::{DriveId, MapChange, PgReport, SyncReport, apply_report};
use stria_s3::config::settings::compile;
use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};
use tracing::Instrument;

use crate::{admin::RunningDrive, serve::cluster::ControlPlane, task};

/// Longest time between two verifications of the stored state.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3_600);
/// The cores change to the snapshots of another drive when that is so far ahead.
const SOURCE_LAG_MAX: Duration = Duration::from_millis(100);

/// Gives the gateways and engines of all cores the newest snapshot that any drive of the host has
/// applied.
pub(in crate::serve) struct SnapshotPublisher {
    cores: Cores,
    /// The epoch that all cores have. It is locked while they receive a newer one.
    epoch: Mutex<u64>,
    /// The drive whose snapshots the cores follow, and the last epoch that it has published.
    source: watch::Sender<Option<(DriveId, u64)>>,
}

impl SnapshotPublisher {
    /// Creates the publisher for cores that have started with the snapshot of `epoch`.
    pub fn new(cores: Cores, epoch: u64) -> Self {
        Self { cores, epoch: Mutex::new(epoch), source: watch::Sender::new(None) }
    }

    /// Like [`Self::publish`], but prefers the drive that published before. Only the snapshots of
    /// one drive share their structure, so a change of drive makes each core compare all buckets.
    async fn publish_from(&self, drive: DriveId, snapshot: &Arc<Snapshot>) {
        let mut source = self.source.subscribe();
        let turn = source.wait_for(|it| it.is_none_or(|(id, epoch)| id == drive || epoch >= snapshot.epoch));
        drop(timeout(SOURCE_LAG_MAX, turn).await);
        self.publish(snapshot).await;
        if source.borrow().is_none_or(|(_, epoch)| epoch < snapshot.epoch) {
            self.source.send_replace(Some((drive, snapshot.epoch)));
        }
    }

    /// Returns once all cores have `snapshot` or a newer one.
    pub async fn publish(&self, snapshot: &Arc<Snapshot>) {
        let (mut epoch, newest) = (self.epoch.lock().await, snapshot.clone());
        if snapshot.epoch <= *epoch {
            return;
        }
        let install = self.cores.run(move |core| {
            // A call that was cancelled may have reached only some cores.
            if newest.epoch > core.snapshot.borrow().epoch {
                core.install_snapshot(newest);
            }
        });
        install.await;
        *epoch = snapshot.epoch;
    }
}

/// Proposes metadata changes through one drive, and keeps its shards and its lease up to date.
pub(in crate::serve) struct MetadataWriter {
    /// The drive.
    pub drive: RunningDrive,
    consensus: Rc<ControlPlane>,
    publisher: Rc<SnapshotPublisher>,
    /// The latest epoch that all cores and the drive's shards have installed.
    published: watch::Sender<u64>,
    /// The newest epoch for which [`Self::propagate`] has returned.
    propagated: Cell<u64>,
    stopped: Cancellation,
}

impl MetadataWriter {
    /// Starts publishing the drive's snapshots, beginning with the current one. Other drives may
    /// have changed the metadata since the shards started. Calls `on_renewed` when its lease
    /// changes.
    pub fn start(
        drive: RunningDrive,
        consensus: Rc<ControlPlane>,
        publisher: Rc<SnapshotPublisher>,
        on_renewed: impl Fn() + 'static,
    ) -> Rc<Self> {
        let published = consensus.published();
        published.send_replace(0);
        let writer = Rc::new(Self {
            drive,
            consensus,
            publisher,
            published,
            propagated: Cell::new(0),
            stopped: Cancellation::default(),
        });
        let this = writer.clone();
        let maintain = async move {
            let lease = this.consensus.lease();
            let renew = lease.keep_renewed(&*this.consensus, on_renewed);
            this.stopped.run(async { tokio::join!(this.publish(), renew, this.scrub_periodically()) }).await;
        };
        task::spawn_local(maintain.in_current_span());
        writer
    }

    /// Ends the drive's tasks, and fails the calls in progress.
    pub fn stop(&self) {
        self.stopped.cancel();
    }

    /// Sends each new snapshot to the cores. If several arrive meanwhile, only the latest is sent.
    async fn publish(&self) {
        let mut snapshots = self.consensus.snapshots();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let epoch = snapshot.epoch;
            self.publisher.publish_from(self.drive.shards.drive, &snapshot).await;
            let map = snapshot.cluster.clone();
            self.drive.shards.run(move |shard| async move { shard.install_durable_map(&map) }).await;
            self.published.send_replace(epoch);
            if snapshots.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until all cores and the drive's shards have the state of `epoch`.
    async fn wait_for_cores(&self, epoch: u64) {
        let _ = self.published.subscribe().wait_for(|reached| *reached >= epoch).await;
    }

    /// Verifies the stored state every hour, and whenever the admin port asks for it.
    async fn scrub_periodically(&self) {
        loop {
            let _ = timeout(SCRUB_INTERVAL, self.drive.scrub_metadata.notified()).await;
            if let Err(ControlError::Store(error)) = self.consensus.scrub().await {
                tracing::error!(%error, "scrubbing the metadata failed");
                self.drive.is_database_lost.fetch_or(error.is_corruption(), Ordering::Relaxed);
            }
        }
    }

    /// Stops renewing the drive's lease, and tells the other drives that it has ended.
    pub async fn release_lease(&self) {
        self.stop();
        self.consensus.release_lease().await;
    }

    /// Hands this drive's primaries and Raft leadership to other drives before a shutdown.
    pub async fn step_down(&self) {
        self.stopped.run(self.consensus.step_down()).await;
    }

    /// Returns the newest state that the drive has applied.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.consensus.snapshots().borrow().clone()
    }

    /// Commits a change, waits until all cores have seen it, and returns the resulting state.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn commit(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        // A change would not survive a restart.
        if self.drive.is_database_lost.load(Ordering::Relaxed) {
            return Err(ControlError::Unavailable);
        }
        let commit = async {
            let outcome = self.consensus.propose(command).await;
            if let Err(ControlError::Store(error)) = &outcome
                && !matches!(error, MetaStoreError::Full)
            {
                tracing::error!("{error}");
            }
            let epoch = match &outcome {
                Ok(snapshot) => snapshot.epoch,
                Err(_) => self.consensus.snapshots().borrow().epoch,
            };
            self.wait_for_cores(epoch).await;
            outcome
        };
        self.stopped.run(commit).await.unwrap_or(Err(ControlError::OutcomeUnknown))
    }

    /// Like [`Self::commit`], unless the metadata would outgrow `limits`.
    pub async fn commit_within(
        &self,
        limits: MetadataLimits,
        mut command: Command,
    ) -> Result<Arc<Snapshot>, ControlError> {
        /// Keeps the evaluations from filling the pool of blocking threads.
        static EVALUATION: Mutex<()> = Mutex::const_new(());
        if limits.may_refuse(&self.snapshot(), &command) {
            let _turn = EVALUATION.lock().await;
            let state = self.snapshot();
            let check = move || limits.check(&state, &command, compile).map(|()| command);
            let checked = tokio::task::spawn_blocking(check).await.map_err(|_| ControlError::Unavailable)?;
            command = checked.map_err(ControlError::Refused)?;
        }
        self.commit(command).await
    }

    /// Waits until every core of every host that serves clients has the state of this host's cores.
    ///
    /// # Errors
    /// `Unavailable` if the drive stops first.
    pub async fn propagate(&self) -> Result<(), ControlError> {
        let propagate = async {
            // The cores may have their state from another drive.
            let epoch = *self.publisher.epoch.lock().await;
            if epoch > self.propagated.get() {
                self.wait_for_cores(epoch).await;
                self.consensus.propagate().await?;
                self.propagated.set(self.propagated.get().max(epoch));
            }
            Ok(())
        };
        self.stopped.run(propagate).await.unwrap_or(Err(ControlError::Unavailable))
    }

    /// Applies the primaries' PG reports to the cluster map. Reports from an outdated epoch are
    /// dropped. If the proposal fails, the shard sees the unchanged map and reports again.
    pub async fn apply_pg_reports(&self, pgs: Vec<(PgId, u32, PgReport)>) {
        let map = self.consensus.snapshots().borrow().cluster.clone();
        let entries: Vec<_> = pgs.into_iter().filter_map(|report| apply_report(&map, report)).collect();
        if !entries.is_empty() {
            let _ = self.commit(Command::Cluster(MapChange::SetMappings(entries))).await;
        }
    }

    /// Proposes a report about lagging and rejoining drives, unless the map reflects it already.
    pub async fn apply_sync_report(&self, report: SyncReport) {
        if report.is_empty() {
            return;
        }
        let (map, change) =
            (self.consensus.snapshots().borrow().cluster.clone(), MapChange::ReportSync(report));
        if map.apply(&change).is_ok_and(|next| next.sync != map.sync) {
            let _ = self.commit(Command::Cluster(change)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use stria_base::CoreId;
    use stria_datadir::open_meta;
    use stria_gateway::context::shards::Shards;
    use stria_meta::{LocalConsensus, MetaError};

    use super::*;

    #[tokio::test]
    async fn cores_follow_one_drive_until_it_lags() {
        let publisher = SnapshotPublisher::new(Cores::new(Vec::new()), 0);
        let publish = async |drive, epoch| {
            publisher
                .publish_from(DriveId(drive), &Arc::new(Snapshot { epoch, ..Snapshot::default() }))
                .await;
        };
        publish(1, 1).await;
        tokio::join!(publish(2, 2), publish(1, 2));
        assert_eq!(*publisher.source.borrow(), Some((DriveId(1), 2)));
        publish(2, 3).await;
        assert_eq!(*publisher.source.borrow(), Some((DriveId(2), 3)));
        assert_eq!(*publisher.epoch.lock().await, 3);
    }

    #[tokio::test]
    async fn responses_and_rejections_wait_for_the_cores() {
        tokio::task::LocalSet::new().run_until(check_responses_wait()).await;
    }

    async fn check_responses_wait() {
        let folder = tempfile::tempdir().expect("a folder");
        let consensus = LocalConsensus::start(open_meta(folder.path()).expect("opens")).expect("a thread");
        let publisher = Rc::new(SnapshotPublisher::new(Cores::new(Vec::new()), 0));
        let (inbox, shard_tasks) = stria_runtime::inbox(4);
        let shards = Shards {
            cores: Cores::new(vec![inbox]),
            drive: Default::default(),
            placement: [CoreId(0)].into(),
        };
        let drive = RunningDrive {
            drive: Arc::default(),
            shards,
            cluster: None,
            metadata_process: None,
            file_systems: Arc::default(),
            is_database_lost: Arc::default(),
            is_hung: Arc::default(),
            is_overwritten: Arc::default(),
            metadata_space: consensus.space(),
            scrub_metadata: Arc::default(),
        };
        let writer =
            MetadataWriter::start(drive, Rc::new(ControlPlane::Single(consensus)), publisher.clone(), || {});
        tokio::task::yield_now().await;
        // A shard's task counts as finished once it is dropped.
        drop(shard_tasks.try_recv().expect("the shard gets the current snapshot"));

        let create = Command::CreateBucket {
            name: "a".into(),
            owner: "o".into(),
            region: String::new(),
            pgs: 4,
            configs: Default::default(),
            creator: None,
            now_ms: 5,
        };
        let (mut made, mut refused) = (pin!(writer.commit(create.clone())), pin!(writer.commit(create)));
        let mut has_response = async || {
            let first = async {
                tokio::select! { biased; _ = &mut made => {}, _ = &mut refused => {} }
            };
            timeout(Duration::from_millis(200), first).await.is_ok()
        };
        let cores_are_busy = publisher.epoch.lock().await;
        assert!(!has_response().await, "the cores do not know the bucket yet");
        drop(cores_are_busy);
        let install = loop {
            assert!(!has_response().await, "the shard does not know the bucket yet");
            if let Some(task) = shard_tasks.try_recv() {
                break task;
            }
        };
        drop(install);
        assert_eq!(made.await.expect("the name is free").epoch, *publisher.epoch.lock().await);
        assert!(matches!(refused.await, Err(ControlError::Refused(MetaError::BucketExists { .. }))));
    }
}
