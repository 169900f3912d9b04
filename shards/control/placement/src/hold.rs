//! The hold, under which an operator can copy the drives of a running cluster one after another.
//!
//! The copies show different moments. A row in a later copy may name fragments that an earlier copy
//! lacks, and a later copy may lack what an earlier row names. A hold therefore pauses everything
//! that moves or deletes data without a client's request, and optionally clients' changes too.
//!
//! A hold lasts until a Raft command ends it, so no drive consults its clock. The supervisor ends
//! it once its time is up. A release that succeeds thus proves that the hold was never interrupted.

use serde::{Deserialize, Serialize};
use stria_base::PgId;

use crate::{ClusterMap, DriveId, MapError};

/// A pause of the background work of all hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHold {
    /// Distinguishes this hold from earlier and later ones.
    pub id: u32,
    /// The cluster time at which the hold expires, in milliseconds since 1970.
    pub until_ms: u64,
    /// Whether the changes of clients are refused too.
    pub pauses_writes: bool,
}

impl ClusterMap {
    /// Whether background work must neither delete nor move the rows and bodies of `pg`. That is so
    /// under a hold, and after a disaster recovery until the operator has resumed the PG.
    #[must_use]
    pub fn is_deletion_paused(&self, pg: PgId) -> bool {
        self.hold.is_some() || self.is_from_copies || self.is_recovered(pg)
    }

    /// Whether `drive` is new and must wait for the end of a hold, whose copies would lack it.
    #[must_use]
    pub fn is_join_deferred(&self, drive: DriveId) -> bool {
        self.hold.is_some() && !self.drives.contains_key(&drive)
    }

    /// Whether no PG may start to move, and no body may be converted.
    #[must_use]
    pub fn are_moves_paused(&self) -> bool {
        self.rebalance_paused || self.hold.is_some()
    }
}

/// Applies [`MapChange::BeginHold`](crate::MapChange::BeginHold).
pub(crate) fn begin(map: &mut ClusterMap, hold: ClusterHold) -> Result<(), MapError> {
    map.hold.replace(hold).map_or(Ok(()), |_| Err(MapError::HoldExists))
}

/// Applies [`MapChange::EndHold`](crate::MapChange::EndHold).
pub(crate) fn end(map: &mut ClusterMap, id: u32) -> Result<(), MapError> {
    map.hold.take_if(|hold| hold.id == id).map(drop).ok_or(MapError::NoSuchHold)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterGeneration, Drive, MapChange};

    const HOLD: ClusterHold = ClusterHold { id: 1, until_ms: 2, pauses_writes: true };

    #[test]
    fn only_the_current_hold_can_be_released() {
        let held = ClusterMap::default().apply(&MapChange::BeginHold(HOLD)).expect("there is none");
        assert!(held.is_deletion_paused(PgId(0)) && held.are_moves_paused());
        let second = MapChange::BeginHold(ClusterHold { id: 7, ..HOLD });
        assert_eq!(held.apply(&second), Err(MapError::HoldExists));
        let expired = held.apply(&MapChange::EndHold(1)).expect("it is current");
        assert_eq!(expired, ClusterMap::default());
        assert_eq!(expired.apply(&MapChange::EndHold(1)), Err(MapError::NoSuchHold));
        let held_again = expired.apply(&second).expect("there is none");
        assert_eq!(held_again.apply(&MapChange::EndHold(1)), Err(MapError::NoSuchHold));
        let restored = held.apply(&MapChange::StartGeneration(ClusterGeneration::default(), Vec::new()));
        assert_eq!(restored.expect("no drive is lost").hold, None);
    }

    #[test]
    fn a_drive_can_restart_under_a_hold_but_not_join() {
        let start = |id, incarnation| {
            MapChange::RegisterDrives(vec![(DriveId(id), Drive { incarnation, ..Drive::default() })])
        };
        let map = ClusterMap::default().apply(&start(1, 1)).expect("it is new");
        let held = map.apply(&MapChange::BeginHold(HOLD)).expect("there is none");
        assert!(held.apply(&start(1, 2)).is_ok());
        assert_eq!(held.apply(&start(2, 1)), Err(MapError::HoldExists));
    }

    #[test]
    fn a_hold_keeps_its_stored_form() {
        let changes = serde_json::to_string(&[MapChange::BeginHold(HOLD), MapChange::EndHold(1)]);
        let stored = r#"[{"BeginHold":{"id":1,"until_ms":2,"pauses_writes":true}},{"EndHold":1}]"#;
        assert_eq!(changes.expect("it encodes"), stored);
    }
}
