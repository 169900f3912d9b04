//! Executes the cores' metadata changes, and publishes each new snapshot to them.
//!
//! A response is sent only after every core has the state on which it is based. This includes
//! rejections: a client that gets "bucket exists" must find the bucket on any core. Runs on the
//! control thread.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use stria_base::PgId;
use stria_gateway::context::{cores::Cores, lease::MetadataLease};
use stria_meta::{Command, Consensus, ControlError, MetaStoreError, Snapshot};
use stria_placement::{MapChange, PgReport, apply_report};
use tokio::{
    sync::{Notify, watch},
    task::spawn_local,
    time::timeout,
};

/// Longest time between two verifications of the stored state.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3_600);

/// Proposes metadata changes and tracks which snapshot the cores have installed.
pub(super) struct MetadataWriter<C> {
    consensus: Rc<C>,
    cores: Cores,
    /// The latest epoch that all cores have installed.
    published: watch::Receiver<u64>,
    /// The newest epoch for which [`Self::propagate`] has returned.
    propagated: Cell<u64>,
}

impl<C: Consensus + 'static> MetadataWriter<C> {
    /// Starts publishing snapshots to the cores, beginning with the current one. Other nodes may
    /// have changed the metadata since the cores started.
    pub fn start(consensus: C, cores: Cores, lease: MetadataLease) -> Rc<Self> {
        let reached = consensus.published();
        reached.send_replace(0);
        let published = reached.subscribe();
        tokio::spawn(publish(consensus.snapshots(), cores.clone(), reached));
        let consensus = Rc::new(consensus);
        let changes =
            Rc::new(Self { consensus: consensus.clone(), cores, published, propagated: Cell::new(0) });
        lease.begin_serving();
        spawn_local(async move { lease.keep_renewed(&*consensus).await });
        changes
    }

    /// Verifies the stored state every hour, and whenever `requested` is notified. Sets `is_lost`
    /// if it is corrupt beyond repair.
    pub async fn scrub_periodically(self: Rc<Self>, requested: Arc<Notify>, is_lost: Arc<AtomicBool>) {
        loop {
            let _ = timeout(SCRUB_INTERVAL, requested.notified()).await;
            if let Err(ControlError::Store(error)) = self.consensus.scrub().await {
                tracing::error!(%error, "scrubbing the metadata failed");
                is_lost.fetch_or(error.is_corruption(), Ordering::Relaxed);
            }
        }
    }

    /// Tells the other nodes that this process serves no more requests.
    pub async fn release_lease(&self) {
        self.consensus.release_lease().await;
    }

    /// Hands this node's primaries and Raft leadership to other nodes before a shutdown.
    pub async fn step_down(&self) {
        self.consensus.step_down().await;
    }

    /// The data cores.
    pub fn cores(&self) -> &Cores {
        &self.cores
    }

    /// Commits a change, waits until all cores have seen it, and returns the resulting state.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn commit(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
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
        // The wait fails only during shutdown, when the response is no longer needed.
        let _ = self.published.clone().wait_for(|reached| *reached >= epoch).await;
        outcome
    }

    /// Waits until every core of every node that serves clients has this node's current state.
    pub async fn propagate(&self) {
        let epoch = self.consensus.snapshots().borrow().epoch;
        if epoch > self.propagated.get() {
            self.consensus.propagate().await;
            let _ = self.published.clone().wait_for(|reached| *reached >= epoch).await;
            self.propagated.set(self.propagated.get().max(epoch));
        }
    }

    /// Applies the primaries' PG reports to the cluster map. Reports from an outdated epoch are
    /// dropped. If the proposal fails, the core sees the unchanged map and reports again.
    pub async fn apply_pg_reports(&self, pgs: Vec<(PgId, u32, PgReport)>) {
        let map = self.consensus.snapshots().borrow().cluster.clone();
        let entries: Vec<_> = pgs.into_iter().filter_map(|report| apply_report(&map, report)).collect();
        if !entries.is_empty() {
            let _ = self.commit(Command::Cluster(MapChange::SetMappings(entries))).await;
        }
    }
}

/// Sends each new snapshot to the cores. If several arrive meanwhile, only the latest is sent.
async fn publish(mut snapshots: watch::Receiver<Arc<Snapshot>>, cores: Cores, reached: watch::Sender<u64>) {
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        cores.publish(&snapshot).await;
        reached.send_replace(snapshot.epoch);
        if snapshots.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use stria_datadir::open_meta;
    use stria_gateway::context::cores::CoreMessage;
    use stria_meta::{MetaError, SingleNode};

    use super::*;

    #[tokio::test]
    async fn responses_and_rejections_wait_for_the_cores() {
        tokio::task::LocalSet::new().run_until(check_responses_wait()).await;
    }

    async fn check_responses_wait() {
        let folder = tempfile::tempdir().expect("a folder");
        let node = SingleNode::start(open_meta(folder.path()).expect("opens")).expect("a thread");
        let (core, messages) = stria_runtime::inbox(4);
        let changes = MetadataWriter::start(node, Cores::new(vec![core]), MetadataLease::new(None));
        tokio::task::yield_now().await;
        let Some(CoreMessage::Snapshot(_, taken)) = messages.try_recv() else {
            panic!("the core must get the current snapshot")
        };
        taken.send(()).expect("the snapshot is waited for");
        let create = Command::CreateBucket {
            name: "a".into(),
            owner: "o".into(),
            region: String::new(),
            pgs: 4,
            configs: Default::default(),
            creator: None,
            now_ms: 5,
        };
        let mut made = Box::pin(changes.commit(create.clone()));
        let mut refused = Box::pin(changes.commit(create));
        let soon = async {
            tokio::select! { biased; _ = &mut made => {}, _ = &mut refused => {} }
        };
        let early = tokio::time::timeout(Duration::from_millis(200), soon).await;
        assert!(early.is_err(), "the core does not know the bucket yet");
        let Some(CoreMessage::Snapshot(snapshot, taken)) = messages.try_recv() else {
            panic!("the core gets the snapshot")
        };
        taken.send(()).expect("the snapshot is waited for");
        assert!(Arc::ptr_eq(&made.await.expect("the name is free"), &snapshot));
        assert!(matches!(refused.await, Err(ControlError::Refused(MetaError::BucketExists { .. }))));
    }
}
