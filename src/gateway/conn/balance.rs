//! Spreads client connections evenly over the cores.
//!
//! The kernel chooses a listener by a hash. The listener's core hands each new connection to the
//! core with the fewest. Connections may close unevenly, so a core with a surplus also hands over
//! connections that wait for their next request, with their TLS sessions.
//!
//! No connection waits long for a stalled core unless that core already serves it. The sender takes
//! back a connection that is not picked up, and a core without heartbeats is not chosen. The
//! running core before it accepts from its listener.

use std::{net::IpAddr, os::fd::OwnedFd, rc::Rc, sync::Arc};

use stria_env::Env;
use stria_runtime::{TcpListener, TcpStream};

use super::{ForwardedClient, Handler, input::Input, serve, wire::WireState};
use crate::context::{
    CoreState,
    connections::{ConnectionCount, HEARTBEAT_INTERVAL_NS, STALL_NS},
    cores::CoreTask,
};

/// A connection stays on its core if its receive does not end within this many nanoseconds.
const CANCEL_TIMEOUT_NS: u64 = 100_000_000;

/// The state in which a connection reaches the core that serves it.
pub(super) enum Arrival {
    /// Nothing has been received yet.
    New(Option<ForwardedClient>),
    /// Another core has served it so far.
    Moved(Box<IdleConnection>),
}

/// Everything but the socket of a connection that waits for a request.
pub(super) struct IdleConnection {
    pub wire: WireState,
    /// The address of the client, or of the proxy if `is_proxy` is set.
    pub peer: Option<IpAddr>,
    pub is_proxy: bool,
    pub idle_since_ns: Option<u64>,
}

/// A connection between two cores.
struct DetachedConnection {
    socket: OwnedFd,
    arrival: Arrival,
    count: ConnectionCount,
}

/// Holds a connection for whichever of two cores takes it first.
#[expect(clippy::disallowed_types, reason = "no core waits for it: the loser of `try_lock` gives up")]
struct Handover(std::sync::Mutex<Option<DetachedConnection>>);

impl Handover {
    /// Serves the connection on this core, and returns true, unless the other core has taken it.
    fn take(&self, handler: impl Handler, state: &Rc<CoreState>) -> bool {
        let taken = self.0.try_lock().ok().and_then(|mut connection| connection.take());
        let Some(DetachedConnection { socket, arrival, mut count }) = taken else { return false };
        if count.core() != state.env.core() {
            count.move_to(state.env.core());
        }
        if let Ok(stream) = state.env.runtime().adopt(socket) {
            state.env.spawn(serve(handler, state.clone(), Some(count), stream, arrival));
        }
        true
    }
}

/// Applies the connection limit to a new connection, and has the least loaded core serve it.
pub(crate) fn admit(
    handler: impl Handler,
    state: &Rc<CoreState>,
    stream: TcpStream,
    forwarded: Option<ForwardedClient>,
) {
    let arrival = Arrival::New(forwarded);
    if state.stopping.get() {
        return state.env.spawn(serve(handler, state.clone(), None, stream, arrival));
    }
    let counters = &state.counters;
    counters.accepted.set(counters.accepted.get() + 1);
    let mut count = state.shared.connections.open(state.env.core(), state.env.runtime().now_ns());
    if state.shared.connections.total() > state.shared.connections_max {
        // The limit applies to all cores together, but a core evicts only its own connections.
        if !state.shares.shed() {
            counters.refused.set(counters.refused.get() + 1);
            return stream.abort();
        }
        count.move_to(state.env.core());
    }
    dispatch(handler, state, count, stream, arrival);
}

/// Has the core of `count` serve a connection that has no operation in flight.
pub(super) fn dispatch(
    handler: impl Handler,
    state: &Rc<CoreState>,
    count: ConnectionCount,
    stream: TcpStream,
    arrival: Arrival,
) {
    let target = count.core();
    if target == state.env.core() {
        return state.env.spawn(serve(handler, state.clone(), Some(count), stream, arrival));
    }
    let socket = stream.into_descriptor().expect("the connection is new, or its receive was cancelled");
    let handover = Arc::new(Handover(Some(DetachedConnection { socket, arrival, count }).into()));
    let sent = handover.clone();
    let task: CoreTask = Box::new(move |state| _ = sent.take(handler, state));
    let is_sent = state.shared.entrances[usize::from(target.0)].inbox.try_send(task).is_ok();
    let sender = state.clone();
    state.env.spawn(async move {
        if is_sent {
            sender.env.sleep(STALL_NS).await;
        }
        if handover.take(handler, &sender) {
            sender.shared.connections.record_stall(target);
        }
    });
}

/// Returns whether an interrupted connection shall move. It is then counted for its new core, and
/// ready for [`dispatch`].
pub(super) async fn prepare_move(state: &CoreState, input: &mut Input, count: &mut ConnectionCount) -> bool {
    let runtime = state.env.runtime();
    if state.stopping.get() || !input.is_idle() || !count.rebalance(runtime.now_ns()) {
        return false;
    }
    let cancelling = runtime.timeout(CANCEL_TIMEOUT_NS, input.wire.cancel_receive());
    let is_movable = cancelling.await.unwrap_or(false);
    if !is_movable {
        count.move_to(state.env.core());
    }
    is_movable
}

/// Makes this core, which has begun to listen, take part in balancing. `accept` gets the
/// connections from the listeners of stalled cores.
pub fn start(state: &Rc<CoreState>, listener: &TcpListener, accept: fn(&Rc<CoreState>, TcpStream)) {
    if state.shared.cores > 1 {
        let core = state.env.core();
        state.shared.entrances[usize::from(core.0)].listener.get_or_init(|| listener.handle());
        state.shared.connections.record_heartbeat(core, state.env.mono_ns());
        state.env.spawn(balance_periodically(state.clone(), accept));
    }
}

async fn balance_periodically(state: Rc<CoreState>, accept: fn(&Rc<CoreState>, TcpStream)) {
    let core = state.env.core();
    let counts = &state.shared.connections;
    loop {
        state.env.next_poll(HEARTBEAT_INTERVAL_NS).await;
        if counts.has_surplus(core, state.env.mono_ns()) {
            state.interrupt_idle.notify_all();
        }
        let mut may_have_backlog = true;
        while std::mem::take(&mut may_have_backlog) {
            let now_ns = state.env.mono_ns();
            counts.record_heartbeat(core, now_ns);
            for stalled in counts.stalled_after(core, now_ns) {
                let Some(listener) = state.shared.entrances[usize::from(stalled.0)].listener.get() else {
                    continue;
                };
                for stream in state.env.runtime().accept_from(listener).await {
                    may_have_backlog = true;
                    accept(&state, stream);
                }
                stria_env::yield_now().await;
            }
        }
    }
}
