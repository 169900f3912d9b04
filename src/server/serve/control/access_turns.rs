//! The order in which this host changes who may access a bucket; see
//! [`stria_gateway::context::access_changes`]. Runs on the control thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use stria_base::BucketId;
use stria_gateway::context::access_changes::AccessTurn;
use stria_meta::{ControlError, Snapshot};
use stria_placement::DriveState;
use tokio::{
    sync::{Mutex, oneshot},
    time::{Instant, sleep},
};

/// After a turn, the host waits this many times its length for each rival, but at most
/// [`PAUSE_MAX`]. The changes of other hosts, which have lost against it, commit meanwhile.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A bucket, and the signer unless the queue is the one for all of them.
type QueueId = (BucketId, Option<u64>);

/// The queues that are in use.
static QUEUES: Mutex<BTreeMap<QueueId, Arc<Mutex<()>>>> = Mutex::const_new(BTreeMap::new());

/// Returns the number of other hosts and sites that can change the same buckets.
pub(super) fn rivals(snapshot: &Snapshot) -> u32 {
    let members = snapshot.cluster.drives.values().filter(|drive| drive.state != DriveState::Removed);
    let hosts = BTreeSet::from_iter(members.map(|drive| &drive.address)).len();
    let sites = snapshot.services.sites.as_ref().map_or(0, |sites| sites.mesh.members.len());
    (hosts.saturating_sub(1) + sites.saturating_sub(1)) as u32
}

/// Waits for the turn of `signer` at `bucket`, and keeps it until the receiver of `reply` drops it.
pub(super) async fn grant(
    bucket: BucketId,
    signer: u64,
    rivals: u32,
    reply: oneshot::Sender<Result<AccessTurn, ControlError>>,
) {
    let [of_signer, of_bucket] = {
        let mut queues = QUEUES.lock().await;
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        [Some(signer), None].map(|signer| queues.entry((bucket, signer)).or_default().clone())
    };
    // The queue of the bucket thus has one change of each signer, however many cores it uses.
    let _first_of_signer = of_signer.lock().await;
    let _first = of_bucket.lock().await;
    let (turn, ended) = oneshot::channel();
    let started = Instant::now();
    drop(reply.send(Ok(turn)));
    let _ = ended.await;
    if rivals > 0 {
        sleep((PAUSE_FACTOR * rivals * started.elapsed()).min(PAUSE_MAX)).await;
    }
}
