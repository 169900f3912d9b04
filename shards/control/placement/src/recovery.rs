//! Disaster recovery: the changes of the map with which an operator gives up drives that are lost
//! together with a quorum.
//!
//! [`Recovery`] removes the lost drives, and restarts each PG that has lost its quorum from a
//! single survivor. That survivor may lack committed records, so rows that were deleted or
//! overwritten can return, together with their references to fragments. The PG is therefore
//! *recovered*: nothing that its rows may have named is deleted until the operator resumes it, and
//! its primary has recomputed what is garbage.
//!
//! If the Raft voters have lost their majority too, one survivor first starts a new
//! [`ClusterGeneration`] offline, with itself as the only voter. The lost drives may return with a
//! quorum of their own, so every control connection compares generations.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_base::PgId;

use crate::{ClusterMap, DriveId, DriveState, MapError, PairMode, PgMapping};

/// The state of a PG that was restarted from a single survivor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecoveryPhase {
    /// No background work deletes data of the PG, until the operator resumes.
    Frozen,
    /// The operator has resumed. The primary recomputes the PG's garbage, and then proposes
    /// [`MapChange::FinishRecovery`](crate::MapChange::FinishRecovery).
    Resuming,
}

/// The position of an entry in the Raft log. Positions compare as in a Raft election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RaftPosition {
    /// The term of the entry's leader.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// One period between two offline resets of the Raft voters. The default is a cluster's first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterGeneration {
    /// Number of resets so far.
    pub number: u32,
    /// A random id, which distinguishes independent resets of the same cluster.
    pub id: u64,
    /// The last entry of the previous generation that this one includes.
    pub base: RaftPosition,
    /// Whether the PGs that lost their quorum have yet to be recovered. The leader does that once
    /// all remaining drives are up.
    pub is_pending: bool,
}

/// The replica from which a PG restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgSurvivor {
    /// The PG's id.
    pub pg: u16,
    /// The PG's epoch when its replicas were compared.
    pub epoch: u32,
    /// The drive that becomes the PG's only replica.
    #[serde(rename = "node")]
    pub drive: DriveId,
}

/// An operator's decision to give up drives, and the writes that only they had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The drives to remove. They must be down.
    pub lost: Vec<DriveId>,
    /// The PGs that have no quorum without these drives.
    pub survivors: Vec<PgSurvivor>,
}

impl ClusterMap {
    /// Whether `pg` was restarted from a single survivor, and must not delete fragments yet.
    #[must_use]
    pub fn is_recovered(&self, pg: PgId) -> bool {
        self.recovered.contains_key(&pg.0)
    }

    /// Returns this map with the `lost` drives down and removed. PGs that still have a quorum
    /// replace them through ordinary rebalancing.
    ///
    /// # Errors
    /// [`MapError::NoSuchDrive`].
    pub fn without_lost_drives(&self, lost: &[DriveId]) -> Result<Self, MapError> {
        let mut next = self.clone();
        for id in lost {
            let drive = next.drives.get_mut(id).ok_or(MapError::NoSuchDrive)?;
            (drive.state, drive.is_up, drive.is_stopping) = (DriveState::Removed, false, false);
            next.sync.mark_out_of_sync(*id);
        }
        Ok(next)
    }

    /// Returns this map after a reset of the voters, which gives up the `lost` drives.
    ///
    /// The survivor may have missed that some of the others went out of sync, so none stays in
    /// sync. Only one host of a pair cannot have missed that.
    ///
    /// # Errors
    /// [`MapError::NoSuchDrive`].
    pub fn after_reset(&self, lost: &[DriveId]) -> Result<Self, MapError> {
        let mut next = self.without_lost_drives(lost)?;
        next.policy.pair = PairMode::Off;
        if !self.pair().is_host_of_pair(lost) {
            mark_all_out_of_sync(&mut next);
        }
        Ok(next)
    }

    pub(crate) fn recover(&mut self, Recovery { lost, survivors }: &Recovery) -> Result<(), MapError> {
        if self.count_up_drives(lost) > 0 {
            return Err(MapError::Outdated);
        }
        *self = self.without_lost_drives(lost)?;
        if !survivors.is_empty() || self.hosts().len() < 2 {
            self.policy.pair = PairMode::Off;
        }
        for &PgSurvivor { pg, epoch, drive } in survivors {
            let is_current = self.mapping(PgId(pg)).is_some_and(|mapping| mapping.epoch == epoch);
            let survivor = self.drives.get(&drive).filter(|drive| is_current && drive.is_up);
            let incarnation = survivor.ok_or(MapError::Outdated)?.incarnation;
            self.pgs[usize::from(pg)] = Arc::new(PgMapping {
                incarnation,
                // An incomplete survivor continues its log in the epoch that is skipped here.
                epoch: epoch + 2,
                primary: drive,
                acting: vec![drive],
                last_acting: vec![drive],
                ..PgMapping::default()
            });
            self.recovered.insert(pg, RecoveryPhase::Frozen);
        }
        self.generation.is_pending = false;
        Ok(())
    }
}

pub(crate) fn mark_all_out_of_sync(map: &mut ClusterMap) {
    map.drives.keys().for_each(|id| map.sync.mark_out_of_sync(*id));
    map.pgs.iter_mut().for_each(|mapping| Arc::make_mut(mapping).in_sync.clear());
}

pub(crate) fn finish_recovery(map: &mut ClusterMap, pgs: &[u16]) {
    map.recovered.retain(|pg, phase| *phase == RecoveryPhase::Frozen || !pgs.contains(pg));
}

pub(crate) fn resume_recovered_pgs(map: &mut ClusterMap) {
    map.is_from_copies = false;
    map.recovered.values_mut().for_each(|phase| *phase = RecoveryPhase::Resuming);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Drive, MapChange, initial_mappings};

    /// Returns a map of two PGs on three drives, of which only the first is up.
    fn after_a_disaster() -> ClusterMap {
        let drive = |id| (DriveId(id), Drive { is_up: id == 1, incarnation: 4, ..Drive::default() });
        let map = ClusterMap { drives: (1..=3).map(drive).collect(), ..ClusterMap::default() };
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 2))).expect("accepted")
    }

    fn recovery(lost: &[u16], epoch: u32, drive: u16) -> MapChange {
        let survivors = vec![PgSurvivor { pg: 1, epoch, drive: DriveId(drive) }];
        MapChange::Recover(Recovery { lost: lost.iter().copied().map(DriveId).collect(), survivors })
    }

    #[test]
    fn a_recovered_pg_stays_frozen_until_it_is_resumed_and_finished() {
        let map = after_a_disaster().apply(&recovery(&[2, 3], 1, 1)).expect("accepted");
        assert!(map.has_quorum(&map.pgs[1]) && map.drives[&DriveId(3)].state == DriveState::Removed);
        let finish = |map: &ClusterMap| map.apply(&MapChange::FinishRecovery(vec![1])).expect("accepted");
        assert!(finish(&map).is_recovered(PgId(1)) && !map.is_recovered(PgId(0)));
        let resumed = map.apply(&MapChange::ResumeRecovery).expect("accepted");
        assert!(resumed.is_recovered(PgId(1)) && !finish(&resumed).is_recovered(PgId(1)));
    }

    #[test]
    fn a_recovery_that_was_planned_on_an_outdated_map_is_rejected() {
        for change in [recovery(&[1, 2], 1, 1), recovery(&[2, 3], 0, 1), recovery(&[3], 1, 2)] {
            assert_eq!(after_a_disaster().apply(&change), Err(MapError::Outdated));
        }
    }

    #[test]
    fn recovery_keeps_its_stored_names() {
        for json in [
            r#"{"Recover":{"lost":[2],"survivors":[{"pg":1,"epoch":3,"node":4}]}}"#,
            r#"{"StartGeneration":[{"number":1,"id":2,"base":{"term":3,"index":4},"is_pending":true},[5]]}"#,
            r#""ResumeRecovery""#,
            r#"{"FinishRecovery":[7]}"#,
        ] {
            let change: MapChange = serde_json::from_str(json).expect("decodes");
            assert_eq!(serde_json::to_string(&change).expect("encodes"), json);
        }
        let phases = serde_json::to_string(&[RecoveryPhase::Frozen, RecoveryPhase::Resuming]);
        assert_eq!(phases.expect("encodes"), r#"["frozen","resuming"]"#);
    }
}
