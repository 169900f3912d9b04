//! Matches replies from other shards to the tasks that wait for them.

use std::cell::RefCell;

use stria_base::ShardId;
use stria_env::sync::{Receiver, Sender};

use crate::error::DeliveryFailure;

type ReplySender<T> = Sender<Result<T, DeliveryFailure>>;

/// The requests that await a reply, indexed by request id. An id is reused only after its reply has
/// arrived or its target shard has stopped.
pub(super) struct PendingReplies<T> {
    slots: Vec<Option<(ShardId, ReplySender<T>)>>,
    free: Vec<u32>,
}

impl<T> Default for PendingReplies<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> PendingReplies<T> {
    /// Registers a request to `shard` and returns its id.
    pub(super) fn insert(&mut self, shard: ShardId, sender: ReplySender<T>) -> u32 {
        if let Some(id) = self.free.pop() {
            self.slots[id as usize] = Some((shard, sender));
            return id;
        }
        self.slots.push(Some((shard, sender)));
        u32::try_from(self.slots.len() - 1).expect("calls in flight are bounded by the connections")
    }

    pub(super) fn remove(&mut self, id: u32) -> ReplySender<T> {
        let (_, sender) = self.slots[id as usize].take().expect("each request gets one reply");
        self.free.push(id);
        sender
    }

    /// Fails the requests to the shards for which `has_stopped` is true, by dropping their senders.
    pub(super) fn fail(&mut self, has_stopped: impl Fn(ShardId) -> bool) {
        for (id, slot) in self.slots.iter_mut().enumerate() {
            if slot.take_if(|(shard, _)| has_stopped(*shard)).is_some() {
                self.free.push(id as u32);
            }
        }
    }
}

/// Frees a request's id if its task is cancelled before the request was sent.
pub(super) struct UnsentRequestGuard<'a, T> {
    pub(super) pending: &'a RefCell<PendingReplies<T>>,
    pub(super) id: u32,
    pub(super) receiver: &'a Receiver<Result<T, DeliveryFailure>>,
}

impl<T> Drop for UnsentRequestGuard<'_, T> {
    fn drop(&mut self) {
        // Free the id only if the request is still pending. If the target shard has stopped, the id
        // was already freed and may now belong to another request.
        if self.receiver.is_expected() {
            drop(self.pending.borrow_mut().remove(self.id));
        }
    }
}
