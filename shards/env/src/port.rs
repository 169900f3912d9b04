//! Messages between the cores of a host, or the shards of a drive.

use std::future::Future;

/// One endpoint of a mesh of rings. Endpoints are numbered from 0, as the cores or shards that own
/// them are. Messages between two endpoints arrive in order; different pairs have no common order.
pub trait Port<M>: 'static {
    /// Number of endpoints.
    fn endpoints(&self) -> u16;
    /// Number of messages in the ring to the endpoint `to`.
    fn queued(&self, to: u16) -> usize;
    /// Number of attempts to send that have found a ring full.
    fn full_count(&self) -> u64;
    /// Sends a message to any endpoint; waits while the ring is full. A dropped future
    /// has not sent it.
    fn send(&self, to: u16, message: M) -> impl Future<Output = ()>;
    /// Waits for the next message; returns it with its sender. Only one task receives.
    fn recv(&self) -> impl Future<Output = (u16, M)>;
}
