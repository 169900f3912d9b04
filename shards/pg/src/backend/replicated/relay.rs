//! Forwards a large body to the replicas of its PG while the client is still sending it.
//!
//! The primary relays the body. If the client's gateway is on another host that has a replica, the
//! gateway feeds that replica itself, so that the body does not cross the network twice.
//!
//! The client is slowed down to the pace of the primary's fastest replica. It waits for the others
//! only briefly. A replica that stays behind is dropped from the relay and pulls the body
//! afterwards, which costs a second transfer. Runs on the core that receives the body.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
    time::Duration,
};

use stria_env::{
    Env, IoBuf,
    sync::{Notify, race},
};
use stria_store::BlockChecksums;

use crate::{
    error::RpcError,
    peering::DriveId,
    rpc::{
        AbortBody, Attachment, AttachmentBudget, BeginRelay, BodyHeader, FinishBody, QueuedChunk, WriteChunk,
    },
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// The upload waits while even the fastest replica has this many chunks queued.
const FASTEST_REPLICA_QUEUE_MAX: usize = 2;
/// A replica that has this many chunks queued is a straggler.
const QUEUE_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamState {
    Open,
    /// All chunks have been queued. `checksum` covers the entire body.
    Finished {
        checksum: u32,
    },
    Aborted,
}

/// The stream of chunks to one replica.
struct PeerStream<B: IoBuf> {
    /// Unacknowledged chunks, oldest first, including the one being sent.
    queue: RefCell<VecDeque<Rc<QueuedChunk<B>>>>,
    state: Cell<StreamState>,
    /// Shared by all streams of a relay. Notified when a queue or a state changes.
    changed: Rc<Notify>,
}

impl<B: IoBuf> PeerStream<B> {
    /// Closes the stream. Only the first call has an effect.
    fn close(&self, state: StreamState) {
        if self.state.get() == StreamState::Open {
            self.state.set(state);
            if state == StreamState::Aborted {
                self.queue.borrow_mut().clear();
            }
            self.changed.notify_all();
        }
    }

    /// Sends the queued chunks to the replica `to` until the stream is closed.
    async fn send<E: Env<Buf = B>>(
        self: Rc<Self>,
        view: Rc<ClusterView<E>>,
        to: DriveId,
        header: BodyHeader,
    ) {
        let BodyHeader { pg, id, .. } = header;
        let begun = view.call(to, pg, BeginRelay(header)).await;
        if let Err(RpcError::Rejected(_)) = begun {
            return self.close(StreamState::Aborted);
        }
        let mut is_healthy = begun.is_ok();
        while is_healthy && self.state.get() != StreamState::Aborted {
            let changed = self.changed.notified();
            let next = self.queue.borrow().front().cloned();
            match (next, self.state.get()) {
                (last, StreamState::Finished { checksum }) if self.queue.borrow().len() <= 1 => {
                    let last = last.map(|chunk| chunk.bytes.clone()).unwrap_or_default();
                    // Errors are ignored: if this request is lost, the replica copies the body from
                    // the primary later.
                    return drop(view.send_chunk(to, pg, FinishBody { id, checksum }, last).await);
                }
                (Some(chunk), _) => {
                    is_healthy =
                        view.send_chunk(to, pg, WriteChunk { id }, chunk.bytes.clone()).await.is_ok();
                    self.queue.borrow_mut().pop_front();
                    self.changed.notify_all();
                }
                (None, _) => changed.await,
            }
        }
        self.close(StreamState::Aborted);
        self.queue.borrow_mut().clear();
        drop(view.call(to, pg, AbortBody { id }).await);
    }
}

/// Streams one body to replicas during its upload. If it is dropped before
/// [`Self::finish`], the replicas discard the partial body.
pub(crate) struct BodyRelay<E: Env> {
    env: E,
    streams: Vec<Rc<PeerStream<E::Buf>>>,
    changed: Rc<Notify>,
    budget: AttachmentBudget,
    /// Whether the write needs one of these replicas for its quorum.
    is_needed: bool,
    started_at: Duration,
    /// The time for which the upload has waited for stragglers or for the budget.
    delay: Cell<Duration>,
}

impl<E: Env> BodyRelay<E> {
    /// Starts to relay a body to `targets`. Returns `None` if there are none, or if half of the
    /// budget is in use.
    pub(crate) fn start(
        view: &Rc<ClusterView<E>>,
        header: BodyHeader,
        targets: Vec<DriveId>,
        is_needed: bool,
    ) -> Option<Self> {
        let budget = view.peers.attachments();
        if targets.is_empty() || !budget.can_queue(budget.queued_bytes_max() / 2) {
            return None;
        }
        let changed = Rc::new(Notify::default());
        let open = |drive| {
            let (queue, state) = (RefCell::default(), Cell::new(StreamState::Open));
            let stream = Rc::new(PeerStream { queue, state, changed: changed.clone() });
            view.env.spawn(stream.clone().send(view.clone(), drive, header));
            stream
        };
        Some(Self {
            env: view.env.clone(),
            streams: targets.into_iter().map(open).collect(),
            changed,
            budget: budget.clone(),
            is_needed,
            started_at: view.env.now(),
            delay: Cell::default(),
        })
    }

    /// Queues the next chunk for all replicas that keep up.
    pub(crate) async fn push(&self, bytes: &Attachment<E::Buf>) {
        let queue_lengths = || self.open_streams().map(|stream| stream.queue.borrow().len());
        let are_all_behind = || self.is_needed && queue_lengths().min() >= Some(FASTEST_REPLICA_QUEUE_MAX);
        self.wait_while(timeouts::RELAY_STALL, are_all_behind).await;
        if are_all_behind() {
            return self.open_streams().for_each(|stream| stream.close(StreamState::Aborted));
        }
        // Stragglers may delay the upload by a fixed time, and by as long as it takes without them.
        let arrived_at = self.env.now();
        let timeout =
            (timeouts::STRAGGLERS + (arrived_at - self.started_at)).saturating_sub(2 * self.delay.get());
        let is_full = |length| length >= QUEUE_MAX || length > 0 && !self.budget.can_queue(bytes.len());
        self.wait_while(timeout.min(timeouts::RELAY_STALL), || queue_lengths().any(is_full)).await;
        self.delay.update(|delay| delay + (self.env.now() - arrived_at));

        let fits = self.budget.can_queue(bytes.len());
        let chunk = Rc::new(self.budget.queue(bytes.clone()));
        for stream in self.open_streams() {
            if fits && stream.queue.borrow().len() < QUEUE_MAX {
                stream.queue.borrow_mut().push_back(chunk.clone());
                self.changed.notify_all();
            } else {
                stream.close(StreamState::Aborted);
            }
        }
    }

    fn open_streams(&self) -> impl Iterator<Item = &Rc<PeerStream<E::Buf>>> {
        self.streams.iter().filter(|stream| stream.state.get() == StreamState::Open)
    }

    async fn wait_while(&self, timeout: Duration, condition: impl Fn() -> bool) {
        let deadline = self.env.now() + timeout;
        while condition() && self.env.now() < deadline {
            race(self.changed.notified(), self.env.sleep_for(deadline.saturating_sub(self.env.now()))).await;
        }
    }

    /// Marks the end of the body. Chunks that are still queued are sent in the background.
    pub(crate) fn finish(self, checksums: &BlockChecksums) {
        let checksum = checksums.summary();
        self.streams.iter().for_each(|stream| stream.close(StreamState::Finished { checksum }));
    }
}

impl<E: Env> Drop for BodyRelay<E> {
    fn drop(&mut self) {
        self.streams.iter().for_each(|stream| stream.close(StreamState::Aborted));
    }
}
