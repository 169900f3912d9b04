//! The decisions of a disaster recovery: which PGs restart from a single survivor, and which peers
//! a generation of the cluster admits. `stria_placement::Recovery` describes the procedure.

use std::collections::BTreeMap;

use stria_placement::{ClusterGeneration, ClusterMap, DriveId, DriveState, PgMapping, RaftPosition, quorum};

use crate::Heartbeat;

/// The state of one surviving drive's copy of a PG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurvivingCopy {
    /// The sequence number of the last record in its log; 0 if it has none.
    pub last_seq: u64,
    /// False if a backfill or the removal of the copy was interrupted, so that rows are missing.
    pub is_complete: bool,
    /// False if the drive may have lost records that it acknowledged.
    pub is_confirmed: bool,
}

/// The quality of the copy from which a PG restarts, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyQuality {
    /// The drive has no rows of the PG, or only remnants.
    Empty,
    /// The drive was being backfilled.
    Partial,
    /// The drive has all rows up to the last record of its log.
    Complete,
}

fn is_removed(map: &ClusterMap, id: DriveId) -> bool {
    map.drives.get(&id).is_some_and(|drive| drive.state == DriveState::Removed)
}

/// Whether a removed drive belongs to the PG's current or last acting set.
#[must_use]
pub fn has_lost_replica(map: &ClusterMap, mapping: &PgMapping) -> bool {
    mapping.acting.iter().chain(&mapping.last_acting).any(|id| is_removed(map, *id))
}

/// Whether a PG can peer and commit with only the drives in `copies`, and so loses nothing.
#[must_use]
pub fn keeps_quorum(mapping: &PgMapping, copies: &BTreeMap<DriveId, SurvivingCopy>) -> bool {
    let peers = || mapping.last_acting.iter().filter_map(|id| copies.get(id));
    let can_peer =
        peers().filter(|copy| copy.is_confirmed).count() >= quorum::peering(mapping.last_acting.len());
    let longest = peers().max_by_key(|copy| (copy.last_seq, copy.is_complete));
    // An acting set of two shrinks to its survivor, which has every committed record.
    let needed = if mapping.acting.len() == 2 { 1 } else { quorum::write(mapping.acting.len()) };
    let has_majority =
        can_peer && mapping.acting.iter().filter(|id| copies.contains_key(id)).count() >= needed;
    let is_in_sync =
        |id| mapping.in_sync.contains(id) && copies.get(id).is_some_and(|copy| copy.is_confirmed);
    let can_re_form = mapping.last_acting.iter().any(is_in_sync);
    (has_majority || can_re_form) && longest.is_some_and(|copy| copy.is_complete)
}

/// Returns the PGs that have no quorum without the removed drives. This is an estimate from the map
/// alone, which assumes that all surviving replicas are intact.
pub fn pgs_without_quorum(map: &ClusterMap) -> impl Iterator<Item = (u16, &PgMapping)> {
    let intact = SurvivingCopy { last_seq: 1, is_complete: true, is_confirmed: true };
    let survivors = map.drives.keys().filter(|id| !is_removed(map, **id));
    let copies: BTreeMap<DriveId, SurvivingCopy> = survivors.map(|id| (*id, intact)).collect();
    let mappings = (0..).zip(map.pgs.iter().map(|mapping| &**mapping));
    mappings.filter(move |(_, mapping)| has_lost_replica(map, mapping) && !keeps_quorum(mapping, &copies))
}

/// Returns the best copy of a PG: a complete one if there is any, and then the most advanced.
#[must_use]
pub fn best_survivor(
    mapping: &PgMapping,
    copies: &BTreeMap<DriveId, SurvivingCopy>,
) -> Option<(DriveId, CopyQuality)> {
    let quality = |id: DriveId, copy: &SurvivingCopy| match copy.is_complete {
        // A drive that has never stored the PG is complete too.
        true if copy.last_seq > 0 => CopyQuality::Complete,
        false if mapping.includes(id) => CopyQuality::Partial,
        true | false => CopyQuality::Empty,
    };
    let ranked =
        copies.iter().map(|(id, copy)| (quality(*id, copy), copy.last_seq, mapping.includes(*id), *id));
    ranked.max().map(|(quality, .., id)| (id, quality))
}

/// Whether a drive with `map` may talk to `peer`, as far as their generations are concerned.
///
/// A survivor of an older generation is admitted, so that Raft can replace its metadata. It must
/// not have applied anything that the new generation lacks, because its replicas may have acted on
/// that.
#[must_use]
pub fn admits_generation(map: &ClusterMap, peer: &Heartbeat) -> bool {
    let (ours, theirs) = (map.generation, peer.generation.unwrap_or_default());
    if theirs.number < ours.number {
        return !is_removed(map, peer.drive) && peer.applied.unwrap_or_default() <= ours.base;
    }
    theirs.number > ours.number || theirs.id == ours.id
}

/// Whether `peer` belongs to a newer generation that does not admit the drive `local`, which is in
/// `generation` and has applied the Raft log up to `applied`.
#[must_use]
pub fn is_superseded(
    local: DriveId,
    generation: ClusterGeneration,
    applied: RaftPosition,
    peer: &Heartbeat,
) -> bool {
    let is_removed = peer.drives.get(&local).is_some_and(|drive| drive.state == DriveState::Removed);
    peer.generation
        .is_some_and(|theirs| theirs.number > generation.number && (is_removed || applied > theirs.base))
}

#[cfg(test)]
mod tests {
    use stria_placement::Drive;

    use super::*;

    fn mapping(acting: &[u16], learners: &[u16]) -> PgMapping {
        let ids = |ids: &[u16]| Vec::from_iter(ids.iter().copied().map(DriveId));
        PgMapping {
            acting: ids(acting),
            last_acting: ids(acting),
            learners: ids(learners),
            ..PgMapping::default()
        }
    }

    fn copies(copies: &[(u16, u64, bool)]) -> BTreeMap<DriveId, SurvivingCopy> {
        let copy = |&(id, last_seq, is_complete)| {
            (DriveId(id), SurvivingCopy { last_seq, is_complete, is_confirmed: true })
        };
        copies.iter().map(copy).collect()
    }

    #[test]
    fn a_pg_keeps_its_quorum_only_with_a_complete_copy_of_the_longest_log() {
        let three = mapping(&[1, 2, 3], &[4]);
        assert!(keeps_quorum(&three, &copies(&[(1, 9, true), (2, 9, false)])));
        assert!(!keeps_quorum(&three, &copies(&[(1, 8, true), (2, 9, false)])));
        assert!(!keeps_quorum(&three, &copies(&[(1, 9, true), (4, 9, true)])), "a learner does not count");
        assert!(keeps_quorum(&mapping(&[1, 2], &[]), &copies(&[(1, 9, true)])));
    }

    #[test]
    fn a_complete_survivor_beats_a_partial_one_which_beats_an_empty_one() {
        let best =
            |all: &[_]| best_survivor(&mapping(&[1, 2, 3], &[4]), &copies(all)).map(|(id, it)| (id.0, it));
        assert_eq!(best(&[(1, 9, false), (2, 5, true), (4, 7, true)]), Some((4, CopyQuality::Complete)));
        assert_eq!(best(&[(4, 0, false), (5, 0, true), (6, 3, false)]), Some((4, CopyQuality::Partial)));
        assert_eq!(best(&[(5, 0, true)]), Some((5, CopyQuality::Empty)));
    }

    #[test]
    fn a_generation_admits_only_survivors_that_are_not_ahead_of_it() {
        let at = |index| RaftPosition { term: 3, index };
        let generation = ClusterGeneration { number: 1, id: 7, base: at(10), is_pending: true };
        let removed = Drive { state: DriveState::Removed, ..Drive::default() };
        let map = ClusterMap { generation, drives: [(DriveId(2), removed)].into(), ..ClusterMap::default() };
        let newer = Heartbeat {
            generation: Some(generation),
            drives: map.drives.clone().into(),
            ..Heartbeat::default()
        };
        for (drive, index, is_admitted) in [(1, 10, true), (1, 11, false), (2, 10, false)] {
            let older = Heartbeat { drive: DriveId(drive), applied: Some(at(index)), ..Heartbeat::default() };
            assert_eq!(admits_generation(&map, &older), is_admitted);
            assert_eq!(
                is_superseded(older.drive, ClusterGeneration::default(), at(index), &newer),
                !is_admitted
            );
        }
        let rival =
            Heartbeat { generation: Some(ClusterGeneration { id: 8, ..generation }), ..newer.clone() };
        assert!(admits_generation(&map, &newer) && !admits_generation(&map, &rival));
    }
}
