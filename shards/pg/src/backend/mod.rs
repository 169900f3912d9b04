//! Redundancy of large bodies.
//!
//! Rows and small bodies travel inside records. A large body is stored in extents, and its record
//! only references it, so the body needs its own way to the other nodes. [`BodyBackend`] is all
//! that replication and recovery know about that. [`replicated`] implements it with a full copy on
//! every replica.

pub(crate) mod replicated;

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_store::{ExtentBody, NewBody, StoreError};

use crate::{
    error::ReplicationError,
    peering::{NodeId, PgSeq},
};

/// The back end that all PGs use.
pub(crate) type Backend<E> = replicated::ReplicatedBackend<E>;

/// The node whose drives hold the extents of an [`ExtentBody`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BodyLocation {
    Local,
    /// The node that has the body. This may be the local node, if a peer described the body.
    Remote(NodeId),
}

impl BodyLocation {
    /// Decodes a node id in which 0 stands for the local node, as the store and the engine use it.
    pub(crate) fn from_raw(node: u16) -> Self {
        if node == 0 { Self::Local } else { Self::Remote(NodeId(node)) }
    }

    pub(crate) fn of(body: &ExtentBody) -> Self {
        Self::from_raw(body.node)
    }

    pub(crate) fn assign_to(self, body: &mut ExtentBody) {
        body.node = if let Self::Remote(node) = self { node.0 } else { 0 };
    }

    /// Returns `body` with this location.
    pub(crate) fn applied_to(self, mut body: ExtentBody) -> ExtentBody {
        self.assign_to(&mut body);
        body
    }
}

/// A row of another node, whose body this node needs.
#[derive(Clone, Copy)]
pub(crate) struct SourceRow<'a> {
    pub(crate) node: NodeId,
    pub(crate) pg: PgId,
    /// The record that wrote the row, or the point in the log that a backfill reproduces.
    pub(crate) seq: PgSeq,
    pub(crate) key: &'a [u8],
}

/// Stores large bodies redundantly. All methods except `read` run on the core that owns the PG.
///
/// A method that returns a body has allocated its extents. The caller must release them unless a
/// row comes to reference them. After an error there is nothing to release.
pub(crate) trait BodyBackend {
    /// On the primary: distributes a local body before the record that references it is created.
    /// Returns once a write quorum has it. Replicas that did not respond obtain it in `receive`.
    ///
    /// # Errors
    /// If there is no quorum because replicas are full or fail, or the body is unreadable.
    async fn write(&self, pg: PgId, body: &ExtentBody) -> Result<(), StoreError>;

    /// On the primary: frees what `write` distributed, because no record will reference it.
    fn abort(&self, pg: PgId, id: DataId);

    /// On a new primary: copies the body of a pending call from the previous primary `from`.
    async fn import(&self, from: NodeId, body: &ExtentBody) -> Result<ExtentBody, ReplicationError>;

    /// On a replica: obtains the body that a replicated record references. Returns `None` if the
    /// row has been replaced on the source, so that a later record supersedes it.
    async fn receive(
        &self,
        row: SourceRow<'_>,
        body: &ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError>;

    /// Obtains the body of a row during a backfill. Returns `None` as `receive` does.
    async fn recover(
        &self,
        row: SourceRow<'_>,
        body: ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError>;

    /// Obtains a body that the source cannot read from any other place.
    ///
    /// If no node can read it, the result is a placeholder that fails its checksums. The object
    /// then stays corrupt, but does not prevent the replica from becoming complete.
    async fn rescue(&self, row: SourceRow<'_>, lost: ExtentBody) -> Result<NewBody, ReplicationError>;

    /// Reads between 1 and `bytes` bytes at `offset` of a body on `node`, verified by that node.
    async fn read(
        &self,
        node: NodeId,
        body: &ExtentBody,
        offset: u64,
        bytes: u64,
    ) -> Result<Bytes, ReplicationError>;
}
