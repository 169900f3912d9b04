//! Messages between the shards of one drive, and the state needed to exchange them.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    collections::VecDeque,
    pin::pin,
};

use stria_base::{CoreId, PgId, ShardId};
use stria_engine::{Call, Reply};
use stria_env::{
    Env, Port,
    sync::{Either, Notify, oneshot, race},
    wait::{self, CallTimes, Wait},
};

use super::pending::{PendingReplies, UnsentRequestGuard};
use crate::error::DeliveryFailure;
use crate::limits::{LimitRequest, LimitResponse};

/// A message from one shard to another shard of the same drive.
#[derive(Debug)]
pub enum RouterMessage {
    /// A call for the receiver's engine.
    Call {
        /// The request id, which the receiver copies into its reply.
        id: u32,
        /// The PG that the receiver must own, or `None` if the call addresses the shard regardless
        /// of its PGs.
        pg: Option<PgId>,
        /// The call.
        call: Box<Call>,
    },
    /// In a cluster: a call that the receiver executes only if it is the primary of `pgs`.
    PrimaryCall {
        /// The request id, which the receiver copies into its reply.
        id: u32,
        /// The PGs that the call accesses.
        pgs: Vec<PgId>,
        /// The call.
        call: Box<Call>,
    },
    /// The reply to a call.
    Reply {
        /// The id of the call.
        id: u32,
        /// Number of the last frame in the sender's WAL.
        last_written_frame: u64,
        /// The engine's reply, and how the sender spent the time of the call.
        reply: Box<(Reply, CallTimes)>,
    },
    /// Sent instead of a `Reply` when a call could not be completed. Holds the call's request id
    /// and the reason.
    DeliveryFailure(u32, DeliveryFailure),
    /// Asks the shard that coordinates a quota or rate limit for a share of it. The `u32` is the
    /// request id, which the `LimitResponse` repeats.
    LimitRequest(u32, Box<LimitRequest>),
    /// The response to a `LimitRequest`. The `u32` is the id of that request.
    LimitResponse(u32, LimitResponse),
    /// The value that the sender addresses to the receiver in [`super::Router::exchange`], in which
    /// every shard sends one value to every shard.
    ExchangePart(Box<dyn Any + Send>),
    /// The sender has stopped. It sends no more replies and expects none.
    Stopped,
}

/// The state of the rings from one shard to all shards of its drive, or from one core to all cores.
#[derive(Clone, Debug, Default)]
pub struct RingStats {
    /// Number of messages that wait for each shard or core.
    pub queued: Vec<u32>,
    /// Number of attempts to send that have found a ring full.
    pub full_count: u64,
}

impl RingStats {
    pub(crate) fn of<M: Send + 'static>(port: &impl Port<M>) -> Self {
        let queued = (0..port.endpoints()).map(|shard| port.queued(shard) as u32).collect();
        Self { queued, full_count: port.full_count() }
    }

    /// Adds the rings of a shard to those of its core. Shard `n` of that drive runs on `cores[n]`.
    pub(crate) fn add_shard(&mut self, shard: &Self, cores: &[CoreId]) {
        for (core, queued) in cores.iter().zip(&shard.queued) {
            self.queued[usize::from(core.0)] += queued;
        }
        self.full_count += shard.full_count;
    }
}

/// This shard's view of one shard of the drive, which may be itself.
#[derive(Default)]
struct SiblingState {
    /// Number of the last WAL frame that the shard has reported in a reply.
    last_written_frame: Cell<u64>,
    /// The values that the shard has sent to this one in [`super::Router::exchange`] and that have
    /// not been consumed yet, oldest first.
    parts: RefCell<VecDeque<Box<dyn Any + Send>>>,
    has_stopped: Cell<bool>,
}

/// Request/response messaging over the ring buffers between the shards of a drive. Every request
/// gets its reply, or fails when either shard stops.
pub(super) struct ShardMesh<E: Env> {
    shard: ShardId,
    port: E::Port<RouterMessage>,
    shards: Vec<SiblingState>,
    calls: RefCell<PendingReplies<Box<(Reply, CallTimes)>>>,
    limit_requests: RefCell<PendingReplies<LimitResponse>>,
    /// Notified when a shard stops, or a value sent in [`super::Router::exchange`] arrives.
    changed: Notify,
}

impl<E: Env> ShardMesh<E> {
    pub(super) fn new(shard: ShardId, port: E::Port<RouterMessage>) -> Self {
        let shards = (0..port.endpoints()).map(|_| SiblingState::default()).collect();
        let (calls, limit_requests, changed) = Default::default();
        Self { shard, port, shards, calls, limit_requests, changed }
    }

    pub(super) fn shard_count(&self) -> u16 {
        self.shards.len() as u16
    }

    pub(super) fn ring_stats(&self) -> RingStats {
        RingStats::of(&self.port)
    }

    pub(super) fn last_written_frame(&self, shard: ShardId) -> u64 {
        self.state(shard).last_written_frame.get()
    }

    /// Allocates a request id, sends `message(id)` to shard `to`, and waits for the reply.
    pub(super) async fn call(
        &self,
        to: ShardId,
        message: impl FnOnce(u32) -> RouterMessage,
    ) -> Result<Reply, DeliveryFailure> {
        let (reply, times) = *wait::on(Wait::Ring, pin!(self.request(to, &self.calls, message))).await?;
        wait::report_remote(times);
        Ok(reply)
    }

    pub(super) async fn request_limit(
        &self,
        to: ShardId,
        request: LimitRequest,
    ) -> Result<LimitResponse, DeliveryFailure> {
        self.request(to, &self.limit_requests, |id| RouterMessage::LimitRequest(id, Box::new(request))).await
    }

    /// Sends a reply. An error is ignored, because it means that the receiver has stopped and no
    /// longer waits for the reply.
    pub(super) async fn reply(&self, to: ShardId, message: RouterMessage) {
        let _ = self.send(to, message).await;
    }

    /// Returns the next request from another shard. All other messages are handled here.
    pub(super) async fn next_request(&self) -> (ShardId, RouterMessage) {
        loop {
            let (from, message) = self.port.recv().await;
            let from = ShardId(from);
            // Ignore messages from a stopped shard: one that waited for space in the ring buffer
            // can arrive after the `Stopped` message. If this shard has stopped itself, its
            // requests have already failed, so ignore everything except `Stopped`.
            let is_relevant = !self.has_stopped(self.shard) || matches!(message, RouterMessage::Stopped);
            if !is_relevant || self.has_stopped(from) {
                continue;
            }
            match message {
                RouterMessage::Reply { id, last_written_frame, reply } => {
                    self.state(from).last_written_frame.set(last_written_frame);
                    self.calls.borrow_mut().remove(id).send(Ok(reply));
                }
                RouterMessage::DeliveryFailure(id, error) => {
                    self.calls.borrow_mut().remove(id).send(Err(error))
                }
                RouterMessage::LimitResponse(id, response) => {
                    self.limit_requests.borrow_mut().remove(id).send(Ok(response))
                }
                RouterMessage::ExchangePart(part) => {
                    self.state(from).parts.borrow_mut().push_back(part);
                    self.changed.notify_all();
                }
                RouterMessage::Stopped => self.on_stopped(from),
                request => return (from, request),
            }
        }
    }

    /// Sends `parts[n]` to shard `n`, and returns the value that each shard sent to this one. See
    /// [`super::Router::exchange`].
    pub(super) async fn exchange<T: Send + 'static>(&self, parts: Vec<T>) -> Result<Vec<T>, DeliveryFailure> {
        assert_eq!(parts.len(), self.shards.len(), "one part for each shard");
        for (shard, part) in (0..).map(ShardId).zip(parts) {
            // Ignore a failure to send to a stopped shard, which may have sent its own value before
            // it stopped. If it did not, receiving fails below.
            let _ = self.send(shard, RouterMessage::ExchangePart(Box::new(part))).await;
        }
        let mut received = Vec::with_capacity(self.shards.len());
        for shard in (0..self.shard_count()).map(ShardId) {
            let part = self.receive_all_to_all_value(shard).await?;
            received.push(*part.downcast().expect("all shards perform the same exchanges"));
        }
        Ok(received)
    }

    /// Fails this shard's pending requests and notifies the other shards that it has stopped.
    pub(super) async fn stop(&self) {
        self.on_stopped(self.shard);
        for shard in (0..self.shard_count()).map(ShardId) {
            // Errors are expected: sending fails for every shard that has stopped, including this
            // one.
            let _ = self.send(shard, RouterMessage::Stopped).await;
        }
    }

    fn state(&self, shard: ShardId) -> &SiblingState {
        &self.shards[usize::from(shard.0)]
    }

    fn has_stopped(&self, shard: ShardId) -> bool {
        self.state(shard).has_stopped.get()
    }

    fn on_stopped(&self, shard: ShardId) {
        self.state(shard).has_stopped.set(true);
        let is_own = shard == self.shard;
        self.calls.borrow_mut().fail(|target| is_own || target == shard);
        self.limit_requests.borrow_mut().fail(|target| is_own || target == shard);
        self.changed.notify_all();
    }

    async fn request<T>(
        &self,
        to: ShardId,
        pending: &RefCell<PendingReplies<T>>,
        message: impl FnOnce(u32) -> RouterMessage,
    ) -> Result<T, DeliveryFailure> {
        if self.has_stopped(to) || self.has_stopped(self.shard) {
            return Err(DeliveryFailure::Unreachable);
        }
        let (sender, receiver) = oneshot();
        let id = pending.borrow_mut().insert(to, sender);
        let unsent = UnsentRequestGuard { pending, id, receiver: &receiver };
        self.send(to, message(id)).await?;
        // The request was sent, so disarm the guard. The id is now freed when the reply arrives.
        std::mem::forget(unsent);
        receiver.await.unwrap_or(Err(DeliveryFailure::Unreachable))
    }

    /// Sends a message. Fails if the receiver stops before its ring has space.
    async fn send(&self, to: ShardId, message: RouterMessage) -> Result<(), DeliveryFailure> {
        let mut sending = pin!(self.port.send(to.0, message));
        loop {
            let changed = self.changed.notified();
            if self.has_stopped(to) {
                return Err(DeliveryFailure::Unreachable);
            }
            if let Either::First(()) = race(sending.as_mut(), changed).await {
                return Ok(());
            }
        }
    }

    async fn receive_all_to_all_value(&self, from: ShardId) -> Result<Box<dyn Any + Send>, DeliveryFailure> {
        loop {
            let changed = self.changed.notified();
            if let Some(part) = self.state(from).parts.borrow_mut().pop_front() {
                return Ok(part);
            }
            if self.has_stopped(from) || self.has_stopped(self.shard) {
                return Err(DeliveryFailure::Unreachable);
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CoreId, RingStats};

    #[test]
    fn messages_between_shards_count_for_the_core_of_the_receiver() {
        let mut core = RingStats { queued: vec![1, 0, 0, 2], full_count: 1 };
        let shard = RingStats { queued: vec![10, 0, 30], full_count: 4 };
        core.add_shard(&shard, &[CoreId(3), CoreId(0), CoreId(1)]);
        assert_eq!((core.queued, core.full_count), (vec![1, 30, 0, 12], 5));
    }
}
