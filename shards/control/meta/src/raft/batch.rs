//! Combines concurrent proposals into one log entry, so that they share the leader's flush.
//!
//! openraft syncs each entry before it accepts the next. The leader therefore batches as Nagle's
//! algorithm does (RFC 896): a proposal is logged at once unless an earlier batch is still being
//! committed. It then waits until that batch is done, or until its own is full. A lone proposal
//! thus waits for nothing.

use std::{
    cell::{Cell, RefCell},
    iter, mem,
    rc::Rc,
    time::Duration,
};

use openraft::Raft;
use serde::{Deserialize, Serialize};
use stria_placement::DriveId;
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    task::spawn_local,
    time::timeout,
};

use super::{Proposal, RaftTuning, RaftTypes, network::ProposeResponse};
use crate::{Command, space_limit::command_bytes};

/// Size limit for the commands of a batch. A larger command has an entry of its own.
const BATCH_BYTES: u64 = 64 << 10;

/// The payload of a log entry: one or more proposals, in the order in which they take effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "StoredBatch", into = "StoredBatch")]
pub struct ProposalBatch(pub(super) Vec<Proposal>);

/// The encoding of a batch, which for a single proposal is that of the proposal.
#[derive(Serialize, Deserialize)]
struct StoredBatch {
    proposer: (DriveId, u64),
    sequence: u64,
    command: Command,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    others: Vec<Proposal>,
}

impl From<Proposal> for ProposalBatch {
    fn from(proposal: Proposal) -> Self {
        Self(vec![proposal])
    }
}

impl From<StoredBatch> for ProposalBatch {
    fn from(StoredBatch { proposer, sequence, command, others }: StoredBatch) -> Self {
        Self(iter::once(Proposal { proposer, sequence, command }).chain(others).collect())
    }
}

impl From<ProposalBatch> for StoredBatch {
    fn from(ProposalBatch(mut others): ProposalBatch) -> Self {
        let Proposal { proposer, sequence, command } = others.remove(0);
        Self { proposer, sequence, command, others }
    }
}

/// A proposal that the leader has admitted, and not yet logged.
struct QueuedProposal {
    proposal: Proposal,
    bytes: u64,
    /// It is kept while the entry is in the log and not applied, even if the proposer gives up.
    permit: Option<OwnedSemaphorePermit>,
    response: oneshot::Sender<ProposeResponse>,
}

/// The leader's queue of proposals.
pub(super) struct Batcher {
    raft: Raft<RaftTypes>,
    tuning: RaftTuning,
    queue: RefCell<Vec<QueuedProposal>>,
    /// The number of batches for which the queue waits.
    in_flight: Cell<usize>,
}

impl Batcher {
    pub fn new(raft: Raft<RaftTypes>, tuning: RaftTuning) -> Rc<Self> {
        Rc::new(Self { raft, tuning, queue: RefCell::default(), in_flight: Cell::new(0) })
    }

    /// Logs `proposal` with others, and waits until it is applied or this drive stops leading.
    pub async fn write(
        self: &Rc<Self>,
        proposal: Proposal,
        permit: Option<OwnedSemaphorePermit>,
    ) -> ProposeResponse {
        let bytes = command_bytes(&proposal.command);
        let queued_bytes: u64 = self.queue.borrow().iter().map(|queued| queued.bytes).sum();
        if queued_bytes + bytes > BATCH_BYTES {
            self.flush();
        }
        let (response, outcome) = oneshot::channel();
        self.queue.borrow_mut().push(QueuedProposal { proposal, bytes, permit, response });
        let is_full = self.queue.borrow().len() as u64 >= self.tuning.batch_entries || bytes >= BATCH_BYTES;
        if is_full || self.in_flight.get() == 0 {
            self.flush();
        }
        outcome.await.unwrap_or(ProposeResponse::Unknown)
    }

    /// Like [`Self::write`], but logs `proposal` at once, in an entry of its own.
    pub async fn write_alone(
        &self,
        proposal: Proposal,
        permit: Option<OwnedSemaphorePermit>,
    ) -> ProposeResponse {
        let (response, outcome) = oneshot::channel();
        let queued = QueuedProposal { proposal, bytes: 0, permit, response };
        spawn_local(commit(self.raft.clone(), vec![queued]));
        outcome.await.unwrap_or(ProposeResponse::Unknown)
    }

    /// Logs the queued proposals now.
    pub fn flush(self: &Rc<Self>) {
        let queued = mem::take(&mut *self.queue.borrow_mut());
        if queued.is_empty() {
            return;
        }
        self.in_flight.update(|batches| batches + 1);
        let (this, committed) = (self.clone(), spawn_local(commit(self.raft.clone(), queued)));
        spawn_local(async move {
            // A leader without a quorum may never learn the outcome.
            let _ = timeout(Duration::from_millis(this.tuning.heartbeat_ms), committed).await;
            this.in_flight.update(|batches| batches - 1);
            this.flush();
        });
    }
}

async fn commit(raft: Raft<RaftTypes>, queued: Vec<QueuedProposal>) {
    let (proposals, waiters): (Vec<_>, Vec<_>) =
        queued.into_iter().map(|queued| (queued.proposal, (queued.response, queued.permit))).unzip();
    let is_committed = raft.client_write(ProposalBatch(proposals)).await.is_ok();
    for (response, _permit) in waiters {
        // If this drive lost leadership, the next leader may still commit the entry.
        let _ =
            response.send(if is_committed { ProposeResponse::Committed } else { ProposeResponse::Unknown });
    }
}
