//! The decision which commands change the state of the control plane, and in which order.
//!
//! Invariant: all who watch see the same states in the same order, and none that could still be lost. Used on the control thread.

use std::{future::Future, sync::Arc};

use tokio::sync::watch;

use crate::{Command, MetaError, MetaStoreError, Snapshot};

/// Why the control plane did not do what it was asked.
#[derive(Debug)]
pub enum ControlError {
    /// The change is not allowed, for example because the bucket exists already.
    Refused(MetaError),
    /// The database of buckets (LMDB) failed; nothing changed.
    Store(MetaStoreError),
    /// The control plane is ending, too much waits for it, or no majority of the cluster can be reached; nothing changed.
    Unavailable,
    /// The cluster did not decide in time: the change may be made yet, or not.
    Undecided,
}

/// Decides on commands and applies them. One node decides alone ([`SingleNode`](crate::SingleNode)); several have to agree
/// ([`RaftNode`](crate::RaftNode)).
pub trait Consensus {
    /// Proposes a command, and waits until it is decided, durable and applied. Returns the state that this command left.
    /// A caller that stops waiting does not take its command back.
    ///
    /// # Errors
    /// See [`ControlError`]: nothing changed, but for [`ControlError::Undecided`].
    fn propose(&self, command: Command) -> impl Future<Output = Result<Arc<Snapshot>, ControlError>>;

    /// The state that the last command left, and notice of newer ones. Whoever looks seldom misses those in between. A state can
    /// be seen here before the command that made it is answered, never after.
    fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>>;

    /// Where the control thread notes the epoch of the newest state that all cores of this node have; `u64::MAX` until they serve.
    /// Commands of other nodes are answered when it has come that far here.
    fn published(&self) -> watch::Sender<u64>;

    /// Returns a state that includes every command that any node had acknowledged when the call
    /// began; `None` if no quorum confirms one in time. See [`raft::LEASE`](crate::raft::LEASE).
    fn confirmed_state(&self) -> impl Future<Output = Option<Arc<Snapshot>>>;

    /// Waits until no other node can serve a request from a state older than this node's. A request
    /// that finds its change already made must do so before it reports success, because the request
    /// that made the change may still be waiting.
    fn propagate(&self) -> impl Future<Output = ()> {
        async {}
    }

    /// Verifies the stored state. A standalone server rewrites corrupt records from memory, and so
    /// does a sole voter. Any other node stops its Raft instance, and has to recover the state from the other nodes.
    ///
    /// # Errors
    /// [`ControlError::Store`] if the store is corrupt and was not repaired.
    fn scrub(&self) -> impl Future<Output = Result<(), ControlError>>;

    /// Tells the other nodes that this process serves no more requests, so that their changes need
    /// not wait for its lease to expire.
    fn release_lease(&self) -> impl Future<Output = ()> {
        async {}
    }

    /// Prepares for an orderly end: nobody should have to wait for this process when it is gone. Takes some seconds at most.
    fn step_back(&self) -> impl Future<Output = ()> {
        async {}
    }
}
