//! Forwards a large body from the primary to its replicas while the client is still sending it.
//!
//! The client is slowed down only to the pace of the fastest replica. A replica that falls further
//! behind is dropped from the relay and pulls the body afterwards. Runs on the core that receives
//! the body.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
};

use stria_env::{
    Env, IoBuf,
    sync::{Notify, race},
};
use stria_store::BlockChecksums;

use crate::{
    error::RpcError,
    peering::NodeId,
    rpc::{AbortBody, Attachment, BeginRelay, BodyHeader, FinishBody},
    shard::Shard,
    timeouts::{self, Clock},
};

/// The upload waits while even the fastest replica has this many chunks queued.
const FASTEST_REPLICA_QUEUE_MAX: usize = 2;
/// Streaming to a replica is aborted if it has this many chunks queued when the next chunk arrives.
const QUEUE_MAX: usize = 8;
/// Bounds of a core's memory for queued chunks, in bytes.
const BUDGET_BYTES_MIN: usize = 4 << 20;
const BUDGET_BYTES_MAX: usize = 16 << 20;

/// The memory that all relays of a core share for their queued chunks.
#[derive(Clone)]
pub(crate) struct RelayBudget {
    used_bytes: Rc<Cell<usize>>,
    bytes_max: usize,
}

impl RelayBudget {
    /// Creates a budget of `bytes`, clamped to [`BUDGET_BYTES_MIN`] and [`BUDGET_BYTES_MAX`].
    pub(super) fn new(bytes: usize) -> Self {
        Self { used_bytes: Rc::default(), bytes_max: bytes.clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX) }
    }

    fn charge<B: IoBuf>(&self, bytes: Attachment<B>) -> QueuedChunk<B> {
        self.used_bytes.set(self.used_bytes.get() + bytes.len());
        QueuedChunk { bytes, used_bytes: self.used_bytes.clone() }
    }
}

/// A chunk that counts against the [`RelayBudget`] until it is dropped.
struct QueuedChunk<B: IoBuf> {
    bytes: Attachment<B>,
    used_bytes: Rc<Cell<usize>>,
}

impl<B: IoBuf> Drop for QueuedChunk<B> {
    fn drop(&mut self) {
        self.used_bytes.set(self.used_bytes.get() - self.bytes.len());
    }
}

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
    async fn send<E: Env<Buf = B>>(self: Rc<Self>, shard: Rc<Shard<E>>, to: NodeId, header: BodyHeader) {
        let BodyHeader { pg, id, .. } = header;
        let begun = shard.call(to, pg, BeginRelay(header)).await;
        if let Err(RpcError::Rejected(_)) = begun {
            return self.close(StreamState::Aborted);
        }
        let mut is_healthy = begun.is_ok();
        while is_healthy && self.state.get() != StreamState::Aborted {
            let changed = self.changed.notified();
            let next = self.queue.borrow().front().cloned();
            match (next, self.state.get()) {
                (Some(chunk), _) => {
                    is_healthy = shard.send_chunk(to, pg, id, chunk.bytes.clone()).await.is_ok();
                    self.queue.borrow_mut().pop_front();
                    self.changed.notify_all();
                }
                (None, StreamState::Finished { checksum }) => {
                    // Errors are ignored: if this request is lost, the replica copies the body from
                    // the primary later.
                    return drop(shard.call(to, pg, FinishBody { id, checksum }).await);
                }
                (None, _) => changed.await,
            }
        }
        self.close(StreamState::Aborted);
        self.queue.borrow_mut().clear();
        drop(shard.call(to, pg, AbortBody { id }).await);
    }
}

/// Streams one body from the primary to the replicas during its upload. If it is dropped before
/// [`Self::finish`], the replicas discard the partial body.
pub(crate) struct BodyRelay<E: Env> {
    env: E,
    streams: Vec<Rc<PeerStream<E::Buf>>>,
    changed: Rc<Notify>,
    budget: RelayBudget,
}

impl<E: Env> BodyRelay<E> {
    /// Starts to relay a body. Returns `None` if this node is not the PG's primary, half
    /// of the budget is in use, or no other replica is healthy.
    pub(super) fn start(shard: &Rc<Shard<E>>, budget: &RelayBudget, header: BodyHeader) -> Option<Self> {
        if budget.used_bytes.get() > budget.bytes_max / 2 {
            return None;
        }
        let (map, changed) = (shard.map(), Rc::new(Notify::default()));
        let mapping = map.mapping(header.pg).filter(|mapping| mapping.primary == shard.node())?;
        let targets = mapping.acting.iter().filter(|node| **node != shard.node() && shard.is_healthy(**node));
        let open = |node: &NodeId| {
            let (queue, state) = (RefCell::default(), Cell::new(StreamState::Open));
            let stream = Rc::new(PeerStream { queue, state, changed: changed.clone() });
            shard.env.spawn(stream.clone().send(shard.clone(), *node, header));
            stream
        };
        let streams: Vec<_> = targets.map(open).collect();
        (!streams.is_empty()).then(|| Self {
            env: shard.env.clone(),
            streams,
            changed,
            budget: budget.clone(),
        })
    }

    /// Queues the next chunk for all replicas. Waits while even the fastest one is behind.
    pub(crate) async fn push(&self, bytes: &Attachment<E::Buf>) {
        let deadline = self.env.now() + timeouts::RELAY_STALL;
        let open = || self.streams.iter().filter(|stream| stream.state.get() == StreamState::Open);
        loop {
            let changed = self.changed.notified();
            let Some(shortest) = open().map(|stream| stream.queue.borrow().len()).min() else { return };
            if shortest < FASTEST_REPLICA_QUEUE_MAX {
                break;
            }
            if self.env.now() >= deadline {
                return open().for_each(|stream| stream.close(StreamState::Aborted));
            }
            race(changed, self.env.sleep_for(deadline.saturating_sub(self.env.now()))).await;
        }
        let fits = self.budget.used_bytes.get() + bytes.len() <= self.budget.bytes_max;
        let chunk = Rc::new(self.budget.charge(bytes.clone()));
        for stream in open() {
            if fits && stream.queue.borrow().len() < QUEUE_MAX {
                stream.queue.borrow_mut().push_back(chunk.clone());
                self.changed.notify_all();
            } else {
                stream.close(StreamState::Aborted);
            }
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
