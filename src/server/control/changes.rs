//! Changes of buckets and accounts, from a request of a core to its answer.
//!
//! Invariant: an answer comes when every core has the state on which it rests. That holds for refusals too: who hears that a bucket
//! exists finds it on whichever core he looks. Runs on the control thread.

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
use stria_meta::{Command, Consensus, ControlError, MetaStoreError, Snapshot};
use stria_placement::{MapChange, PgReport, apply_report};
use tokio::{
    sync::{Notify, watch},
    task::spawn_local,
    time::timeout,
};

use crate::context::{cores::Cores, lease::MetadataLease};

/// Longest time between two verifications of the stored state.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3_600);

/// Proposes changes, and knows which states the cores have.
pub(super) struct Changes<C> {
    consensus: Rc<C>,
    cores: Cores,
    /// Epoch of the newest state that every core has.
    published: watch::Receiver<u64>,
    /// The newest epoch for which [`Self::propagate`] has returned.
    propagated: Cell<u64>,
}

impl<C: Consensus + 'static> Changes<C> {
    /// Begins to give every new state to the cores, and the one that `consensus` has now: other nodes may have changed it since the cores
    /// started.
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

    /// Verifies the stored state every hour, and whenever `requested` is notified. Sets `is_lost` if
    /// it is corrupt beyond repair.
    pub async fn keep_scrubbing(self: Rc<Self>, requested: Arc<Notify>, is_lost: Arc<AtomicBool>) {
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

    /// Prepares the cluster for the end of this process.
    pub async fn step_down(&self) {
        self.consensus.step_down().await;
    }

    /// The data cores.
    pub fn cores(&self) -> &Cores {
        &self.cores
    }

    /// Makes a change, durable and known to every core. Returns the state that it left.
    ///
    /// # Errors
    /// See [`ControlError`]: nothing changed.
    pub async fn make(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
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
        // The wait fails only when the server ends, and then nobody hears the answer.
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

    /// Notes in the map of the cluster how far PGs have come in their epochs. An epoch that is over by now is left out; when the cluster does
    /// not decide, the core that asked sees it in the map and asks again.
    pub async fn sync_migration_phase(&self, pgs: Vec<(PgId, u32, PgReport)>) {
        let map = self.consensus.snapshots().borrow().cluster.clone();
        let entries: Vec<_> = pgs.into_iter().filter_map(|report| apply_report(&map, report)).collect();
        if !entries.is_empty() {
            let _ = self.make(Command::Cluster(MapChange::SetMappings(entries))).await;
        }
    }
}

/// Gives the cores each new state. States that come while the cores take one are skipped, but for the last.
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
    use stria_meta::{MetaError, SingleNode};

    use super::*;
    use crate::{context::cores::CoreMessage, datadir::open_meta};

    #[tokio::test]
    async fn answers_wait_for_the_cores_refusals_too() {
        tokio::task::LocalSet::new().run_until(answers_wait()).await;
    }

    async fn answers_wait() {
        let folder = tempfile::tempdir().expect("a folder");
        let node = SingleNode::start(open_meta(folder.path()).expect("opens")).expect("a thread");
        let (core, messages) = stria_runtime::inbox(4);
        let changes = Changes::start(node, Cores::new(vec![core]), MetadataLease::new(None));
        tokio::task::yield_now().await;
        let Some(CoreMessage::Snapshot(_, taken)) = messages.try_recv() else {
            panic!("the core gets the state of now")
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
        let mut made = Box::pin(changes.make(create.clone()));
        let mut refused = Box::pin(changes.make(create));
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
