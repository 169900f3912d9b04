//! Stores large object bodies redundantly across drives.
//!
//! Rows and small bodies are replicated inside log records. A large body is stored in extents and
//! its record only references it, so the body must be sent to the other drives separately.
//! Replication and recovery do that through the [`BodyBackend`] trait. [`replicated`] implements
//! the trait with a full copy on every replica.

pub(crate) mod replicated;

use stria_base::{DataId, PgId};
use stria_store::{ExtentBody, NewBody, StoreError};

use crate::{
    error::ReplicationError,
    peering::{DriveId, PgSeq},
};

/// The back end that all PGs use.
pub(crate) type Backend<E> = replicated::ReplicatedBackend<E>;

/// The drive that holds the extents of an [`ExtentBody`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BodyLocation {
    Local,
    /// The body is on the drive with this id. That can be the local drive, because a peer refers to
    /// a body on this drive by the drive's id.
    Remote(DriveId),
}

impl BodyLocation {
    /// Decodes a drive id in which 0 stands for the local drive, as the store and the engine use
    /// it.
    pub(crate) fn from_raw(drive: u16) -> Self {
        if drive == 0 { Self::Local } else { Self::Remote(DriveId(drive)) }
    }

    pub(crate) fn of(body: &ExtentBody) -> Self {
        Self::from_raw(body.drive)
    }

    pub(crate) fn assign_to(self, body: &mut ExtentBody) {
        body.drive = if let Self::Remote(drive) = self { drive.0 } else { 0 };
    }

    /// Returns `body` with its `drive` field set to this location.
    pub(crate) fn applied_to(self, mut body: ExtentBody) -> ExtentBody {
        self.assign_to(&mut body);
        body
    }
}

/// Identifies a row on the drive that this replica copies from (the source), in order to fetch the
/// row's body.
#[derive(Clone, Copy)]
pub(crate) struct BodyOwnerRow<'a> {
    pub(crate) drive: DriveId,
    pub(crate) pg: PgId,
    /// The record that wrote the row. In a backfill: its base, which the source has applied.
    pub(crate) seq: PgSeq,
    pub(crate) key: &'a [u8],
}

/// Stores large bodies redundantly. All methods run on the shard that owns the PG.
///
/// A method that returns a body has allocated its extents. The caller must release them unless a
/// row comes to reference them. After an error there is nothing to release.
pub(crate) trait BodyBackend {
    /// On the primary: copies a local body to the replicas, before the record that references it is
    /// created. Returns once a write quorum has the body or all requests have ended. Replicas that
    /// missed the body fetch it in `copy_body_for_record`.
    ///
    /// # Errors
    /// If no quorum has the body because replicas are full or have drive errors, or because the
    /// body is unreadable.
    async fn write(&self, pg: PgId, body: &ExtentBody) -> Result<(), StoreError>;

    /// On the primary: asks the replicas to free the copies of body `id` that a relay or `write`
    /// sent them, because no record will reference the body.
    fn free_replica_copies(&self, pg: PgId, id: DataId);

    /// On a new primary: copies a body that a client uploaded to the previous primary `from`, so
    /// that the client's write can be retried here.
    async fn copy_from_previous_primary(
        &self,
        from: DriveId,
        body: &ExtentBody,
    ) -> Result<ExtentBody, ReplicationError>;

    /// On a replica: obtains a local copy of the body that a replicated record references. Returns
    /// `None` if a later record has already overwritten or deleted the row on the sending drive.
    async fn copy_body_for_record(
        &self,
        row: BodyOwnerRow<'_>,
        body: &ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError>;

    /// Copies the body of a row from the backfill's source drive. Returns `None` if the row has
    /// been overwritten or deleted there in the meantime.
    async fn copy_body_for_backfill(
        &self,
        row: BodyOwnerRow<'_>,
        body: ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError>;

    /// Obtains a body from this drive or a third replica, because the copy on `row.drive` is
    /// unreadable.
    ///
    /// If no drive can read the body, the result is a placeholder that fails its checksums. Reads
    /// of the object then fail, but replication or backfill can continue. If
    /// `row.drive` is failing, the result is an error instead.
    async fn copy_body_from_any_replica(
        &self,
        row: BodyOwnerRow<'_>,
        lost: ExtentBody,
    ) -> Result<NewBody, ReplicationError>;
}
