//! Messages between the cores of one node.

use std::future::Future;

use stria_base::CoreId;

/// One core's end of the rings that join the cores of a node. Messages from one core to another
/// arrive in the order in which they were sent; between different pairs of cores there is no order.
pub trait Port<M>: 'static {
    /// Number of cores of the node.
    fn cores(&self) -> u16;
    /// Number of messages in the ring to the core `to`.
    fn queued(&self, to: CoreId) -> usize;
    /// Number of attempts to send that have found a ring full.
    fn full_count(&self) -> u64;
    /// Sends a message to a core, which may be this one; waits while the ring is full. A dropped
    /// future has not sent it.
    fn send(&self, to: CoreId, message: M) -> impl Future<Output = ()>;
    /// Waits for the next message; returns it with its sender. One task of the core receives.
    fn recv(&self) -> impl Future<Output = (CoreId, M)>;
}
