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
};

use super::{
    limits::{LimitRequest, LimitResponse},
    pending::{PendingReplies, UnsentGuard},
};
use crate::error::Undelivered;

/// A message from one core to another core of the same node.
#[derive(Debug)]
pub enum RouterMessage {
    /// A call for the receiver's engine.
    Call {
        /// Identifies the request in the reply.
        id: u32,
        /// The PG that the receiver must own, or `None` for a call to the core itself.
        pg: Option<PgId>,
        /// The call.
        call: Box<Call>,
    },
    /// In a cluster: a call that the receiver executes only if it is the primary of `pgs`.
    PrimaryCall {
        /// Identifies the request in the reply.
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
        /// The engine's reply.
        reply: Box<Reply>,
    },
    /// The call with this id has no reply, for the given reason.
    Undelivered(u32, Undelivered),
    /// A request to the coordinator of a quota or rate limit, with its id.
    LimitRequest(u32, Box<LimitRequest>),
    /// The response to the limit request with this id.
    LimitResponse(u32, LimitResponse),
    /// The sender's contribution to an all-to-all exchange.
    ExchangePart(Box<dyn Any + Send>),
    /// The sender has stopped. It sends no more replies and expects none.
    Stopped,
}

/// This core's view of one core of the node, which may be itself.
#[derive(Default)]
struct CoreState {
    /// Number of the last WAL frame that the core has reported in a reply.
    last_written_frame: Cell<u64>,
    /// Exchange parts that the core has sent and this one has not yet consumed, oldest first.
    parts: RefCell<VecDeque<Box<dyn Any + Send>>>,
    has_stopped: Cell<bool>,
}

/// Request/response messaging over the rings between cores. Every request gets its reply, or fails
/// when either core stops.
pub(super) struct CoreMesh<E: Env> {
    core: CoreId,
    port: E::Port<RouterMessage>,
    cores: Vec<CoreState>,
    calls: RefCell<PendingReplies<Reply>>,
    limit_requests: RefCell<PendingReplies<LimitResponse>>,
    /// Notified when an exchange part arrives or a core stops.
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

    pub(super) fn last_written_frame(&self, core: CoreId) -> u64 {
        self.state(core).last_written_frame.get()
    }

    /// Sends the call that `message` builds from a request id, and waits for its reply.
    pub(super) async fn call(
        &self,
        to: CoreId,
        message: impl FnOnce(u32) -> RouterMessage,
    ) -> Result<Reply, Undelivered> {
        self.request(to, &self.calls, message).await
    }

    pub(super) async fn request_limit(
        &self,
        to: CoreId,
        request: LimitRequest,
    ) -> Result<LimitResponse, Undelivered> {
        self.request(to, &self.limit_requests, |id| RouterMessage::LimitRequest(id, Box::new(request))).await
    }

    /// Sends a reply. If the receiver has stopped, it no longer waits for one.
    pub(super) async fn reply(&self, to: CoreId, message: RouterMessage) {
        let _ = self.send(to, message).await;
    }

    /// Returns the next request from another core. All other messages are handled here.
    pub(super) async fn next_request(&self) -> (CoreId, RouterMessage) {
        loop {
            let (from, message) = self.port.recv().await;
            // A message that waited for ring space may arrive after its sender's `Stopped`. Once
            // this core has stopped, its requests have failed and only the stops of others matter.
            let is_relevant = !self.has_stopped(self.core) || matches!(message, RouterMessage::Stopped);
            if !is_relevant || self.has_stopped(from) {
                continue;
            }
            match message {
                RouterMessage::Reply { id, last_written_frame, reply } => {
                    self.state(from).last_written_frame.set(last_written_frame);
                    self.calls.borrow_mut().remove(id).send(Ok(*reply));
                }
                RouterMessage::Undelivered(id, error) => self.calls.borrow_mut().remove(id).send(Err(error)),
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

    /// See [`super::Router::exchange`].
    pub(super) async fn exchange<T: Send + 'static>(&self, parts: Vec<T>) -> Result<Vec<T>, Undelivered> {
        assert_eq!(parts.len(), self.cores.len(), "one part for each core");
        for (core, part) in (0..).map(CoreId).zip(parts) {
            // A core that has stopped may have sent its part before. If not, receiving fails below.
            let _ = self.send(core, RouterMessage::ExchangePart(Box::new(part))).await;
        }
        let mut received = Vec::with_capacity(self.cores.len());
        for core in (0..self.core_count()).map(CoreId) {
            let part = self.receive_part(core).await?;
            received.push(*part.downcast().expect("all cores perform the same exchanges"));
        }
        Ok(received)
    }

    /// See [`super::Router::stop`].
    pub(super) async fn stop(&self) {
        self.on_stopped(self.core);
        for core in (0..self.core_count()).map(CoreId) {
            // Sending fails for the cores that have stopped, including this one.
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
    ) -> Result<T, Undelivered> {
        if self.has_stopped(to) || self.has_stopped(self.core) {
            return Err(Undelivered::Unreachable);
        }
        let (sender, receiver) = oneshot();
        let id = pending.borrow_mut().insert(to, sender);
        let unsent = UnsentGuard { pending, id, receiver: &receiver };
        self.send(to, message(id)).await?;
        // From here on, the reply frees the id.
        std::mem::forget(unsent);
        receiver.await.unwrap_or(Err(Undelivered::Unreachable))
    }

    /// Sends a message. Fails if the receiver stops before its ring has space.
    async fn send(&self, to: CoreId, message: RouterMessage) -> Result<(), Undelivered> {
        let mut sending = pin!(self.port.send(to, message));
        loop {
            let changed = self.changed.notified();
            if self.has_stopped(to) {
                return Err(Undelivered::Unreachable);
            }
            if let Either::First(()) = race(sending.as_mut(), changed).await {
                return Ok(());
            }
        }
    }

    async fn receive_part(&self, from: CoreId) -> Result<Box<dyn Any + Send>, Undelivered> {
        loop {
            let changed = self.changed.notified();
            if let Some(part) = self.state(from).parts.borrow_mut().pop_front() {
                return Ok(part);
            }
            if self.has_stopped(from) || self.has_stopped(self.core) {
                return Err(Undelivered::Unreachable);
            }
            changed.await;
        }
    }
}
