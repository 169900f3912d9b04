//! A *pair*: two hosts without a witness, of which neither writes alone.
//!
//! A host cannot tell a crash of the other from a partition. It may serve reads by itself only if
//! it has every acknowledged write and every acknowledged revocation. These rules ensure that:
//!
//! 1. Every PG keeps a replica on each host in [`PgMapping::in_sync`], so each commit needs both.
//! 2. A replica leaves that list only together with a new epoch. The next commit needs a replica
//!    of its host in that epoch, so the host learns which of its replicas it may still read.
//! 3. A change of the metadata is acknowledged only once both hosts have applied it.
//! 4. Bodies are replicated, and the weak consistency levels run at `quorum`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, DriveId, DriveState, HostId, PgMapping, PolicyError};

/// Whether a cluster is a pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PairMode {
    /// The cluster is not a pair.
    #[default]
    Off,
    /// Neither host writes alone, and each serves reads without the other.
    On,
    /// Neither host writes alone or serves reads alone. The mode may be turned off once both hosts
    /// have this state.
    Leaving,
}

impl PairMode {
    pub(crate) fn is_off(&self) -> bool {
        *self == Self::Off
    }
}

fn hosts_of<'a>(drives: impl Iterator<Item = &'a DriveId>) -> BTreeSet<HostId> {
    drives.map(|id| id.host()).collect()
}

impl ClusterMap {
    /// Whether every write needs both hosts. See [`PairMode`].
    #[must_use]
    pub fn is_pair(&self) -> bool {
        !self.policy.pair.is_off()
    }

    /// Returns the rules that apply if the cluster is a pair.
    #[must_use]
    pub fn pair(&self) -> PairRules<'_> {
        PairRules(self)
    }

    /// Returns the hosts that have a drive which is not removed.
    #[must_use]
    pub fn hosts(&self) -> BTreeSet<HostId> {
        hosts_of(self.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed).map(|(id, _)| id))
    }
}

/// The rules of a pair, applied to one map.
#[derive(Clone, Copy)]
pub struct PairRules<'a>(&'a ClusterMap);

impl PairRules<'_> {
    /// Whether the cluster is a pair, and `lost` are exactly the drives of one of its hosts.
    #[must_use]
    pub fn is_host_of_pair(self, lost: &[DriveId]) -> bool {
        let Some(host) = lost.first().map(|id| id.host()) else { return false };
        let mut members = self.0.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
        self.0.is_pair() && members.all(|(id, _)| (id.host() == host) == lost.contains(id))
    }

    /// Whether each host has a replica that is up, and for which commits wait.
    pub(crate) fn is_up_on_both_hosts(self, mapping: &PgMapping) -> bool {
        let counts = |id: &&DriveId| mapping.in_sync.contains(id) && self.0.is_up(**id);
        hosts_of(mapping.acting.iter().filter(counts)).len() == 2
    }

    /// Whether a PG may go from the mapping `known` to an epoch with the acting set `acting`. In a
    /// pair, each host needs a replica that is in sync, or that enters with this epoch.
    pub(crate) fn admits_acting_set(self, known: &PgMapping, acting: &[DriveId]) -> bool {
        let counts = |id: &&DriveId| known.in_sync.contains(id) || !known.last_acting.contains(id);
        !self.0.is_pair() || hosts_of(acting.iter().filter(counts)).len() == 2
    }

    /// Whether the cluster is a pair, and `id` is the last storage drive of its host.
    pub(crate) fn is_last_drive_of_pair(self, id: DriveId) -> bool {
        self.0.is_pair() && self.0.storage_drives().all(|(other, _)| other == id || other.host() != id.host())
    }

    fn check_pair(self) -> Result<(), PolicyError> {
        let has_witness = self.0.drives.values().any(|drive| drive.state == DriveState::Witness);
        if self.0.hosts().len() != 2 || has_witness {
            return Err(PolicyError::NotTwoHosts);
        }
        let mut settings = self.0.erasure.buckets.values().filter_map(|bucket| bucket.erasure);
        if self.0.erasure_profile().is_some() || settings.any(|it| self.0.resolve_erasure(it).is_some()) {
            return Err(PolicyError::PairIsCoded);
        }
        let is_ready = |it: &PgMapping| it.acting == it.last_acting && self.is_up_on_both_hosts(it);
        match self.0.pgs.iter().filter(|mapping| !is_ready(mapping)).count() {
            0 => Ok(()),
            pgs => Err(PolicyError::PairOutOfSync { pgs }),
        }
    }
}

/// Adds to `in_sync`, the next list of `mapping`, the replicas that a host of a pair would
/// otherwise lack. Those that are up take precedence, so that the first to return ends the wait.
pub(crate) fn keep_both_hosts_in_sync(map: &ClusterMap, mapping: &PgMapping, in_sync: &mut Vec<DriveId>) {
    for host in hosts_of(mapping.acting.iter()) {
        let replicas = || mapping.acting.iter().filter(move |id| id.host() == host);
        if replicas().any(|id| in_sync.contains(id) && map.is_up(*id)) {
            continue;
        }
        let known = || replicas().filter(|id| mapping.in_sync.contains(id));
        let is_any_up = known().any(|id| map.is_up(*id));
        in_sync.extend(known().filter(|id| map.is_up(**id) || !is_any_up));
    }
}

pub(crate) fn set_pair_mode(map: &mut ClusterMap, mode: PairMode) -> Result<(), PolicyError> {
    map.policy.pair = match (map.policy.pair, mode) {
        (PairMode::Off, PairMode::On) => map.pair().check_pair().map(|()| mode)?,
        (PairMode::Off, PairMode::Leaving) => PairMode::Off,
        // Some host may still serve reads by itself.
        (PairMode::On, PairMode::Off) => return Err(PolicyError::IsPair),
        _ => mode,
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        Drive, Location, MapChange, MapError, PolicyChange, RebalanceLimits, initial_mappings, plan_changes,
    };

    fn drive(id: u16) -> MapChange {
        let location = Location { host: DriveId(id).host().to_string(), ..Location::default() };
        MapChange::RegisterDrive(DriveId(id), Drive { location, is_up: true, shards: 1, ..Drive::default() })
    }

    fn apply(map: &ClusterMap, changes: impl IntoIterator<Item = MapChange>) -> ClusterMap {
        changes.into_iter().fold(map.clone(), |map, change| map.apply(&change).expect("accepted"))
    }

    fn set(mode: PairMode) -> MapChange {
        MapChange::SetPolicy(PolicyChange::Pair(mode))
    }

    fn set_up(id: u16, is_up: bool) -> MapChange {
        MapChange::SetLiveness { drive: DriveId(id), incarnation: 0, is_up }
    }

    fn cluster(ids: &[u16]) -> ClusterMap {
        let map = apply(&ClusterMap::default(), ids.iter().copied().map(drive));
        apply(&map, [MapChange::SetMappings(initial_mappings(&map, 32))])
    }

    fn planned(map: &ClusterMap) -> ClusterMap {
        apply(map, [MapChange::SetMappings(plan_changes(map, RebalanceLimits::NONE))])
    }

    fn awaited_hosts(mapping: &Arc<PgMapping>) -> usize {
        hosts_of(mapping.acting.iter().filter(|id| mapping.in_sync.contains(id))).len()
    }

    #[test]
    fn no_pg_continues_without_a_host() {
        for ids in [&[1, 2][..], &[1, 257, 2, 258]] {
            let map = apply(&cluster(ids), [set(PairMode::On)]);
            let second_host = ids.iter().filter(|id| *id % 2 == 0).map(|id| set_up(*id, false));
            let map = planned(&apply(&map, second_host));
            assert!(map.pgs.iter().all(|mapping| awaited_hosts(mapping) == 2 && !map.has_quorum(mapping)));
            assert_eq!(plan_changes(&map, RebalanceLimits::NONE), [], "no rejected change is repeated");
            let alone =
                PgMapping { epoch: map.pgs[0].epoch + 1, acting: vec![DriveId(1)], ..Default::default() };
            assert_eq!(apply(&map, [MapChange::SetMappings(vec![(0, alone)])]), map);
        }
    }

    #[test]
    fn a_replica_is_omitted_only_in_a_new_epoch_and_the_last_of_a_host_is_replaced() {
        let before = apply(&cluster(&[1, 257, 2, 258]), [set(PairMode::On)]);
        let after = apply(&before, [set_up(258, false)]);
        for (before, after) in before.pgs.iter().zip(&after.pgs) {
            assert_eq!(after.epoch - before.epoch, u32::from(before.in_sync != after.in_sync));
        }
        assert!(after.pgs.iter().any(|mapping| !after.has_quorum(mapping)), "258 is the last of some PGs");
        let map = planned(&after);
        assert!(map.pgs.iter().all(|mapping| map.has_quorum(mapping) && awaited_hosts(mapping) == 2));
    }

    #[test]
    fn a_replica_returns_to_the_acting_set_if_its_substitute_fails() {
        let pair = apply(&cluster(&[1, 257, 2, 258]), [set(PairMode::On)]);
        let substituted = planned(&apply(&pair, [set_up(258, false)]));
        let map = planned(&apply(&substituted, [set_up(2, false), set_up(258, true)]));
        assert!(map.pgs.iter().all(|mapping| mapping.acting.contains(&DriveId(258))));
        let suffices = |mapping: &PgMapping| map.redundancy().has_every_commit(mapping, DriveId(258));
        for (before, after) in substituted.pgs.iter().zip(&map.pgs) {
            assert!(before.in_sync.contains(&DriveId(258)) || !suffices(after), "it may lack writes");
        }
    }

    #[test]
    fn the_mode_needs_two_hosts_in_sync_and_keeps_them() {
        let refusal = |map: &ClusterMap, change| map.apply(&change).expect_err("refused");
        let (two, policy) = (cluster(&[1, 2]), MapError::Policy);
        assert_eq!(refusal(&cluster(&[1, 2, 3]), set(PairMode::On)), policy(PolicyError::NotTwoHosts));
        let degraded = apply(&two, [set_up(2, false)]);
        assert_eq!(refusal(&degraded, set(PairMode::On)), policy(PolicyError::PairOutOfSync { pgs: 32 }));
        let pair = apply(&two, [set(PairMode::On)]);
        for change in [
            drive(3),
            set(PairMode::Off),
            MapChange::SetState(DriveId(2), DriveState::Leaving),
            MapChange::SetPolicy(PolicyChange::Replicas(Some(1))),
        ] {
            assert_eq!(refusal(&pair, change), policy(PolicyError::IsPair));
        }
        assert!(!apply(&pair, [drive(257), set(PairMode::Leaving), set(PairMode::Off), drive(3)]).is_pair());
    }

    #[test]
    fn the_survivor_keeps_its_replicas_in_sync_when_the_other_host_is_given_up() {
        let pair = apply(&cluster(&[1, 257, 2, 258]), [set(PairMode::On)]);
        let reset = |lost: &[u16]| {
            let lost = lost.iter().copied().map(DriveId).collect();
            planned(&apply(&pair, [MapChange::StartGeneration(pair.generation, lost)]))
        };
        let map = reset(&[2, 258]);
        assert!(!map.is_pair() && map.pgs.iter().all(|mapping| map.has_quorum(mapping)));
        assert!(reset(&[2, 257]).pgs.iter().all(|mapping| mapping.in_sync.is_empty()));
    }
}
