//! Messages between the cores of one node, and the state needed to exchange them.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    collections::VecDeque,
    pin::pin,
};

use stria_base::{CoreId, PgId};
use stria_engine::{Call, Reply};
use stria_env::{
    Env, Port,
    sync::{Either, Notify, oneshot, race},
    wait::{self, CallTimes, Wait},
};

use super::pending::{PendingReplies, UnsentRequestGuard};
use crate::error::DeliveryFailure;
use crate::limits::{LimitRequest, LimitResponse};

/// A message from one core to another core of the same node.
#[derive(Debug)]
pub enum RouterMessage {
    /// A call for the receiver's engine.
    Call {
        /// The request id, which the receiver copies into its reply.
        id: u32,
        /// The PG that the receiver must own, or `None` if the call addresses the core regardless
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
    /// Asks the core that coordinates a quota or rate limit for a share of it. The `u32` is the
    /// request id, which the `LimitResponse` repeats.
    LimitRequest(u32, Box<LimitRequest>),
    /// The response to a `LimitRequest`. The `u32` is the id of that request.
    LimitResponse(u32, LimitResponse),
    /// The value that the sender addresses to the receiver in [`super::Router::exchange`], in which
    /// every core sends one value to every core.
    ExchangePart(Box<dyn Any + Send>),
    /// The sender has stopped. It sends no more replies and expects none.
    Stopped,
}

/// The state of the rings from one core to all cores of the node.
#[derive(Clone, Debug, Default)]
pub struct RingStats {
    /// Number of messages in the ring to each core.
    pub queued: Vec<u16>,
    /// Number of attempts to send that have found a ring full.
    pub full_count: u64,
}

impl RingStats {
    pub(crate) fn of<M: Send + 'static>(port: &impl Port<M>) -> Self {
        let queued = (0..port.cores()).map(|core| port.queued(CoreId(core)) as u16).collect();
        Self { queued, full_count: port.full_count() }
    }
}

/// This core's view of one core of the node, which may be itself.
#[derive(Default)]
struct CoreState {
    /// Number of the last WAL frame that the core has reported in a reply.
    last_written_frame: Cell<u64>,
    /// The values that the core has sent to this one in [`super::Router::exchange`] and that have
    /// not been consumed yet, oldest first.
    parts: RefCell<VecDeque<Box<dyn Any + Send>>>,
    has_stopped: Cell<bool>,
}

/// Request/response messaging over the ring buffers between the cores of a node. Every request gets
/// its reply, or fails when either core stops.
pub(super) struct CoreMesh<E: Env> {
    core: CoreId,
    port: E::Port<RouterMessage>,
    cores: Vec<CoreState>,
    calls: RefCell<PendingReplies<Box<(Reply, CallTimes)>>>,
    limit_requests: RefCell<PendingReplies<LimitResponse>>,
    /// Notified when a core stops, or a value sent in [`super::Router::exchange`] arrives.
    changed: Notify,
}

impl<E: Env> CoreMesh<E> {
    pub(super) fn new(core: CoreId, port: E::Port<RouterMessage>) -> Self {
        let cores = (0..port.cores()).map(|_| CoreState::default()).collect();
        let (calls, limit_requests, changed) = Default::default();
        Self { core, port, cores, calls, limit_requests, changed }
    }

    pub(super) fn core_count(&self) -> u16 {
        self.cores.len() as u16
    }

    pub(super) fn ring_stats(&self) -> RingStats {
        RingStats::of(&self.port)
    }

    pub(super) fn last_written_frame(&self, core: CoreId) -> u64 {
        self.state(core).last_written_frame.get()
    }

    /// Allocates a request id, sends `message(id)` to core `to`, and waits for the reply.
    pub(super) async fn call(
        &self,
        to: CoreId,
        message: impl FnOnce(u32) -> RouterMessage,
    ) -> Result<Reply, DeliveryFailure> {
        let (reply, times) = *wait::on(Wait::Ring, pin!(self.request(to, &self.calls, message))).await?;
        wait::report_remote(times);
        Ok(reply)
    }

    pub(super) async fn request_limit(
        &self,
        to: CoreId,
        request: LimitRequest,
    ) -> Result<LimitResponse, DeliveryFailure> {
        self.request(to, &self.limit_requests, |id| RouterMessage::LimitRequest(id, Box::new(request))).await
    }

    /// Sends a reply. An error is ignored, because it means that the receiver has stopped and no
    /// longer waits for the reply.
    pub(super) async fn reply(&self, to: CoreId, message: RouterMessage) {
        let _ = self.send(to, message).await;
    }

    /// Returns the next request from another core. All other messages are handled here.
    pub(super) async fn next_request(&self) -> (CoreId, RouterMessage) {
        loop {
            let (from, message) = self.port.recv().await;
            // Ignore messages from a stopped core: one that waited for space in the ring buffer can
            // arrive after the `Stopped` message. If this core has stopped itself, its requests
            // have already failed, so ignore everything except `Stopped`.
            let is_relevant = !self.has_stopped(self.core) || matches!(message, RouterMessage::Stopped);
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

    /// Sends `parts[n]` to core `n`, and returns the value that each core sent to this one. See
    /// [`super::Router::exchange`].
    pub(super) async fn exchange<T: Send + 'static>(&self, parts: Vec<T>) -> Result<Vec<T>, DeliveryFailure> {
        assert_eq!(parts.len(), self.cores.len(), "one part for each core");
        for (core, part) in (0..).map(CoreId).zip(parts) {
            // Ignore a failure to send to a stopped core, which may have sent its own value before
            // it stopped. If it did not, receiving fails below.
            let _ = self.send(core, RouterMessage::ExchangePart(Box::new(part))).await;
        }
        let mut received = Vec::with_capacity(self.cores.len());
        for core in (0..self.core_count()).map(CoreId) {
            let part = self.receive_all_to_all_value(core).await?;
            received.push(*part.downcast().expect("all cores perform the same exchanges"));
        }
        Ok(received)
    }

    /// Fails this core's pending requests and notifies the other cores that it has stopped.
    pub(super) async fn stop(&self) {
        self.on_stopped(self.core);
        for core in (0..self.core_count()).map(CoreId) {
            // Errors are expected: sending fails for every core that has stopped, including this
            // one.
            let _ = self.send(core, RouterMessage::Stopped).await;
        }
    }

    fn state(&self, core: CoreId) -> &CoreState {
        &self.cores[usize::from(core.0)]
    }

    fn has_stopped(&self, core: CoreId) -> bool {
        self.state(core).has_stopped.get()
    }

    fn on_stopped(&self, core: CoreId) {
        self.state(core).has_stopped.set(true);
        let is_own = core == self.core;
        self.calls.borrow_mut().fail(|target| is_own || target == core);
        self.limit_requests.borrow_mut().fail(|target| is_own || target == core);
        self.changed.notify_all();
    }

    async fn request<T>(
        &self,
        to: CoreId,
        pending: &RefCell<PendingReplies<T>>,
        message: impl FnOnce(u32) -> RouterMessage,
    ) -> Result<T, DeliveryFailure> {
        if self.has_stopped(to) || self.has_stopped(self.core) {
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
    async fn send(&self, to: CoreId, message: RouterMessage) -> Result<(), DeliveryFailure> {
        let mut sending = pin!(self.port.send(to, message));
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

    async fn receive_all_to_all_value(&self, from: CoreId) -> Result<Box<dyn Any + Send>, DeliveryFailure> {
        loop {
            let changed = self.changed.notified();
            if let Some(part) = self.state(from).parts.borrow_mut().pop_front() {
                return Ok(part);
            }
            if self.has_stopped(from) || self.has_stopped(self.core) {
                return Err(DeliveryFailure::Unreachable);
            }
            changed.await;
        }
    }
}
