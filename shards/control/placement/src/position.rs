//! The last known position of each drive, which reveals a rollback.
//!
//! A drive that is restored from a snapshot has forgotten records and votes that it acknowledged.
//! Boot ids reveal a snapshot from before the drive's last start. For later ones, the leader
//! periodically records how far each drive has durably got, and a starting drive compares:
//!
//! - If its Raft state is behind, it recovers its metadata from its peers before it votes.
//! - If its WALs are behind, it treats them as if their tails had been discarded.
//!
//! A rollback to a time after the last record cannot be detected.

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, DriveId, RaftPosition};

/// The progress of a drive that no crash can undo.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurablePosition {
    /// The number of flushed WAL frames on all its volumes.
    pub frames: u64,
    /// The last Raft entry that it has applied.
    pub applied: RaftPosition,
    /// The cluster time of the reading, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// The entry of the cluster map about a drive's [`DurablePosition`]. It outlasts restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPosition {
    /// The position that the leader has recorded last.
    pub last: DurablePosition,
    /// A time at which the drive was in sync, in milliseconds since the Unix epoch; 0 if none is
    /// known. It has every write that was acknowledged before then.
    pub in_sync_ms: u64,
}

impl RecordedPosition {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Applies [`MapChange::RecordPositions`](crate::MapChange::RecordPositions).
pub(crate) fn record_positions(map: &mut ClusterMap, positions: &[(DriveId, DurablePosition)]) {
    for (id, position) in positions {
        let Some(drive) = map.drives.get_mut(id) else { continue };
        drive.position.last = *position;
        if map.sync.is_in_sync(*id) {
            drive.position.in_sync_ms = position.time_ms;
        }
    }
}
