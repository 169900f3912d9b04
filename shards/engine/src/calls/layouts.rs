//! The calls that read and change the layouts of erasure-coded bodies.
//!
//! Every change is a compare-and-swap on fragment ids, which the PG's log orders. A call that loses
//! fails with [`EngineError::LayoutChanged`](crate::EngineError::LayoutChanged).

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, DataId, PgId};
use stria_store::{CodedBody, NewBody, SpaceLevel};

use crate::{
    layout::{FragmentSet, PendingSet},
    locator::ObjectLocator,
};

/// Names the layout row of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutLocator {
    /// The PG of the body's object.
    pub pg: PgId,
    /// The id of the body.
    pub body: DataId,
}

/// Returns the current fragments of a body, or `None` if it has none any more.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetLayout(pub LayoutLocator);

/// Records the fragments that are about to be written. None of them may be made durable before this
/// call has succeeded, and it must not be repeated with the same fragment ids.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenLayout {
    /// The layout row.
    pub locator: LayoutLocator,
    /// The bucket of the body's object.
    pub bucket: BucketId,
    /// The length of the body in bytes.
    pub bytes: u64,
    /// The current fragments as the writer has read them, or `None` for a new body.
    pub expected: Option<FragmentSet>,
    /// The new fragments. They replace any that another writer has left pending.
    pub pending: PendingSet,
    /// The space that each replica needs.
    pub space: SpaceLevel,
}

/// Ends a repair: moves the pending fragments that were sealed into their slots, and discards the
/// others. The first write of a body is ended by the call that puts its row instead.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommitLayout {
    /// The layout row.
    pub locator: LayoutLocator,
    /// The pending fragments, as they were opened.
    pub pending: FragmentSet,
    /// Bit `i` is set if the pending fragment of slot `i` is durable.
    pub sealed: u32,
}

/// Discards pending fragments, and removes the layout if it has no others. Returns whether the
/// layout has changed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CancelLayout {
    /// The layout row.
    pub locator: LayoutLocator,
    /// The pending fragments to discard, or `None` for those of the body's first write.
    pub pending: Option<FragmentSet>,
}

/// Removes retired bodies, except those that are still being read, and returns their number. The
/// layout of a pack is removed with its last member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReapLayouts {
    /// The PG of the bodies.
    pub pg: PgId,
    /// The bodies. Those without a retired row are skipped.
    pub bodies: Vec<DataId>,
}

/// Replaces the body of a row by a copy of it that is stored in another form: replicated, or with
/// another erasure profile. The row's metadata stays, and no event is emitted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplaceBody {
    /// The object that the row belongs to.
    pub locator: ObjectLocator,
    /// The key of an object, version or part row.
    pub row: Box<[u8]>,
    /// The id of the body that the row must still have.
    pub expected: DataId,
    /// The copy.
    pub body: NewBody,
}

/// Replaces the bodies of rows by their copies in a new pack, as [`ReplaceBody`] does for one.
/// Rows that have changed, or are being changed, are skipped. Returns the numbers of the members
/// that were taken, and fails if there is none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommitPack {
    /// The PG of the rows.
    pub pg: PgId,
    /// Their bucket.
    pub bucket: BucketId,
    /// The pack, whose fragments are sealed.
    pub pack: NewBody,
    /// The rows, each with a member of its own.
    pub rows: Vec<PackedRow>,
}

/// One row of a [`CommitPack`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PackedRow {
    /// The key of an object or version row.
    pub row: Box<[u8]>,
    /// The id of the body that the row must still have.
    pub expected: DataId,
    /// The copy, which is a member of the pack.
    pub body: CodedBody,
}
