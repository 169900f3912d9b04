//! The part of a drive's entry in the cluster map that concerns its free space.

use serde::{Deserialize, Serialize};
use stria_base::{
    PgId,
    space::{BACKFILL_FULL_PERCENT, FULL_PERCENT, NEAR_FULL_PERCENT},
};

use crate::{ClusterMap, Drive, DriveId, DriveState, REPLICATION_FACTOR, min_replicas};

/// The highest threshold that a drive's usage has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fullness {
    /// The drive is below all thresholds.
    #[default]
    Normal,
    /// The status warns about the drive.
    NearFull,
    /// The drive receives no further PGs and rebuilt fragments.
    BackfillFull,
    /// The drive refuses new data.
    Full,
}

impl std::fmt::Display for Fullness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

impl Fullness {
    /// Returns the fullness of a drive that is `percent` full.
    #[must_use]
    pub fn of_percent(percent: u8) -> Self {
        match percent {
            FULL_PERCENT.. => Self::Full,
            BACKFILL_FULL_PERCENT.. => Self::BackfillFull,
            NEAR_FULL_PERCENT.. => Self::NearFull,
            _ => Self::Normal,
        }
    }
}

/// The supervisor's decisions about the space of one drive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveSpace {
    /// The drive's fullness.
    pub fullness: Fullness,
    /// Whether writes continue without the drive, because it became full while most others had
    /// space. Such a drive is out of sync, and is primary only if no other replica is up.
    pub is_bypassed: bool,
    /// The percentage by which placement lowers the drive's weight, so that data moves away. It is
    /// below 100.
    pub weight_cut_percent: u8,
}

impl DriveSpace {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the decisions about the space of a drive. An unknown drive has the defaults.
#[must_use]
pub fn space_of(map: &ClusterMap, drive: DriveId) -> DriveSpace {
    map.drives.get(&drive).map(|drive| drive.space).unwrap_or_default()
}

/// Returns the fullness of the fullest drive that is up and stores data.
#[must_use]
pub fn highest_fullness(map: &ClusterMap) -> Fullness {
    let live = map.storage_drives().filter(|(_, drive)| drive.is_up);
    live.map(|(_, drive)| drive.space.fullness).max().unwrap_or_default()
}

/// Whether `primary` must refuse new data for `pg`, because it is the only replica and another
/// drive is full. The planner drops full replicas so that deletions can commit, not to accept new
/// data.
///
/// A full drive that is down counts only if the PG is not meant to continue on one replica.
#[must_use]
pub fn refuses_single_copy(map: &ClusterMap, pg: PgId, primary: DriveId) -> bool {
    let counts =
        |drive: &Drive| drive.is_up || drive.state != DriveState::Removed && needs_second_replica(map, pg);
    let mut others = map.drives.iter().filter(|(id, _)| **id != primary);
    map.mapping(pg).is_some_and(|mapping| mapping.acting == [primary])
        && map.replicas() > 1
        && others.any(|(_, drive)| drive.space.fullness == Fullness::Full && counts(drive))
}

/// Whether a full drive must stay [`Fullness::Full`] even if it has space again, because a PG that
/// may have dropped it still has a single replica.
///
/// The map has no other record of why a PG has one replica. A PG of a store that grows from one
/// drive looks the same, and has to accept writes.
#[must_use]
pub fn must_stay_full(map: &ClusterMap, drive: DriveId) -> bool {
    let mut pgs = (0..).map(PgId).zip(&map.pgs);
    space_of(map, drive).fullness == Fullness::Full
        && pgs.any(|(pg, mapping)| mapping.primary != drive && needs_second_replica(map, pg))
}

/// Whether `pg` has one replica, although it should and could have three or more. A PG that the
/// operator has recovered from a single survivor is exempt.
fn needs_second_replica(map: &ClusterMap, pg: PgId) -> bool {
    map.mapping(pg).is_some_and(|mapping| mapping.acting.len() == 1)
        && min_replicas(map) >= REPLICATION_FACTOR
        && map.storage_drives().count() >= REPLICATION_FACTOR
        && !map.is_recovered(pg)
}

/// Returns the drive among `others` that is down and whose placement `drive` has inherited.
#[must_use]
pub fn dead_predecessor(
    map: &ClusterMap,
    drive: DriveId,
    others: impl Iterator<Item = DriveId>,
) -> Option<&Drive> {
    let inherited = map.drives.get(&drive)?.placement_id?;
    let mut known = others.filter_map(|id| map.drives.get_key_value(&id));
    let found = known.find(|(id, other)| !other.is_up && other.placement_id.unwrap_or(**id) == inherited);
    found.map(|(_, predecessor)| predecessor)
}

/// Whether `drive` replaces one of `others` that was [`Fullness::BackfillFull`] when it failed.
/// That drive's data may then take the space that is kept for clients, or an equal drive could not
/// hold it.
#[must_use]
pub fn replaces_full_drive(map: &ClusterMap, drive: DriveId, others: impl Iterator<Item = DriveId>) -> bool {
    dead_predecessor(map, drive, others).is_some_and(|old| old.space.fullness >= Fullness::BackfillFull)
}

/// Applies [`MapChange::SetSpace`](crate::MapChange::SetSpace).
pub(crate) fn set_space(map: &mut ClusterMap, changes: &[(DriveId, DriveSpace)]) {
    for (id, space) in changes {
        let Some(drive) = map.drives.get_mut(id) else { continue };
        drive.space = DriveSpace { weight_cut_percent: space.weight_cut_percent.min(99), ..*space };
        if space.is_bypassed {
            map.sync.mark_out_of_sync(*id);
        }
    }
}
