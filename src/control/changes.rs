//! Changes of buckets and accounts, from a request of a core to its answer.
//!
//! Invariant: an answer comes when every core has the state on which it rests. That holds for refusals too: who hears that a bucket
//! exists finds it on whichever core he looks. Runs on the control thread.

use std::{rc::Rc, sync::Arc, time::Duration};

use stria_base::PgId;
use stria_meta::{Command, Consensus, ControlError, Snapshot};
use stria_placement::{Change, Progress, after};
use stria_runtime::mono_ns;
use tokio::{sync::watch, task::spawn_local, time::sleep};

use super::Cores;

/// Time between two looks whether this node is cut off.
const CUT_LOOK: Duration = Duration::from_millis(500);
/// How long the state of the cores counts as current after such a look, nanoseconds.
const CURRENT_NS: u64 = 4_000_000_000;

/// Proposes changes, and knows which states the cores have.
pub(super) struct Changes<C> {
    consensus: Rc<C>,
    cores: Cores,
    /// Epoch of the newest state that every core has.
    published: watch::Receiver<u64>,
}

impl<C: Consensus + 'static> Changes<C> {
    /// Begins to give every new state to the cores, and the one that `consensus` has now: other nodes may have changed it since the cores
    /// started.
    pub fn start(consensus: C, cores: Cores) -> Rc<Self> {
        let reached = consensus.published();
        reached.send_replace(0);
        let published = reached.subscribe();
        tokio::spawn(publish(consensus.snapshots(), cores.clone(), reached));
        let consensus = Rc::new(consensus);
        let changes = Rc::new(Self { consensus, cores, published });
        if !changes.consensus.snapshots().borrow().cluster.nodes.is_empty() {
            spawn_local(changes.clone().keep_current());
        }
        changes
    }

    /// Tells the cores again and again that their state is current, unless this node is cut off from its cluster. They stop by their own clock when they
    /// hear nothing, as after a pause of the process: no flag that another thread sets would reach them before the requests that have waited.
    async fn keep_current(self: Rc<Self>) {
        let (mut until_ns, mut was_current) = (mono_ns() + CURRENT_NS, true);
        loop {
            let now_ns = mono_ns();
            // What is heard right after a pause may be as old as the pause is long. A command that is applied here comes behind all that was decided before.
            let barrier = async || self.make(Command::Cluster(Change::SetEntries(Vec::new()))).await.is_ok();
            let is_current = self.consensus.is_current() && (now_ns < until_ns || barrier().await);
            until_ns = if is_current { now_ns + CURRENT_NS } else { 0 };
            self.cores.current_until(until_ns).await;
            match (std::mem::replace(&mut was_current, is_current), is_current) {
                (false, true) => tracing::info!("this node is part of the cluster again, and serves clients"),
                (true, false) => {
                    tracing::warn!("this node is cut off from the cluster: clients get 503 until it is not");
                }
                _ => {}
            }
            sleep(CUT_LOOK).await;
        }
    }

    /// Prepares the cluster for the end of this process.
    pub async fn step_back(&self) {
        self.consensus.step_back().await;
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
        if let Err(ControlError::Store(error)) = &outcome {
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

    /// Notes in the map of the cluster how far PGs have come in their epochs. An epoch that is over by now is left out; when the cluster does
    /// not decide, the core that asked sees it in the map and asks again.
    pub async fn note_progress(&self, pgs: Vec<(PgId, u32, Progress)>) {
        let map = self.consensus.snapshots().borrow().cluster.clone();
        let entries: Vec<_> = pgs.into_iter().filter_map(|report| after(&map, report)).collect();
        if !entries.is_empty() {
            let _ = self.make(Command::Cluster(Change::SetEntries(entries))).await;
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
    use crate::{control::CoreMessage, offline::open_meta};

    #[tokio::test]
    async fn answers_wait_for_the_cores_refusals_too() {
        tokio::task::LocalSet::new().run_until(answers_wait()).await;
    }

    async fn answers_wait() {
        let folder = tempfile::tempdir().expect("a folder");
        let node = SingleNode::start(open_meta(folder.path()).expect("opens")).expect("a thread");
        let (core, messages) = stria_runtime::inbox(4);
        let changes = Changes::start(node, Cores::new(vec![core]));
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
            maker: None,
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
