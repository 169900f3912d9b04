//! The drives that writes wait for, like the in-sync replicas of Kafka.
//!
//! Invariant: an acknowledged write is durable on each of its replicas and fragment holders that is
//! in sync. The stated tolerance counts only those drives.
//!
//! ```text
//! in sync     -> out of sync   the drive is down, slow or removed, or has delayed a write
//! out of sync -> rejoining     the supervisor lets the drive try again
//! rejoining   -> in sync       the drive has stored that map, and every PG has confirmed the drive
//! rejoining   -> out of sync   as from in sync
//! ```
//!
//! A response omits a drive only after the map says that it is out of sync. A primary confirms a
//! rejoining drive once it has made its writes wait for the drive, and the drive has all earlier
//! ones.
//!
//! # The in-sync replicas of a PG
//!
//! [`PgMapping::in_sync`] follows these states, with one exception. While a PG cannot commit
//! anyway, a replica stays in the list although its drive is out of sync, like the eligible leader
//! replicas of Kafka (KIP-966). The PG can then continue from whichever of them returns first.
//!
//! Safety depends only on how replicas enter the list, and any may leave it at any time. A replica
//! enters once its primary has confirmed it, or with the epoch that adds it to the acting set.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_base::PgId;

use crate::{ClusterMap, Drive, DriveId, DriveState, PgMapping, pair::keep_both_hosts_in_sync, quorum};

/// Whether a drive has every acknowledged write that it should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncState {
    /// Writes wait for the drive, and the tolerance counts it.
    #[default]
    InSync,
    /// Writes do not wait for the drive. It still receives them while it is up.
    OutOfSync,
    /// The drive is catching up. The writes of a PG wait for it once it is nearly there.
    Rejoining,
}

/// The progress of a drive that is [rejoining](SyncState::Rejoining).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejoin {
    /// Identifies this attempt, so that confirmations of an earlier one do not count.
    pub attempt: u64,
    /// Whether the drive has stored a map with this attempt, and thus all earlier metadata.
    pub has_metadata: bool,
    /// The PGs that have confirmed the drive. Every later primary of them waits for it.
    pub pgs: BTreeSet<u16>,
}

/// The drives that are not in sync.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncTable {
    /// The number of times that drives have begun to rejoin.
    attempts: u64,
    /// `None` for a drive that is out of sync.
    #[serde(rename = "nodes")]
    drives: BTreeMap<DriveId, Option<Rejoin>>,
}

impl SyncTable {
    /// Returns the state of a drive. A new drive is in sync, because it should have nothing yet.
    #[must_use]
    pub fn state(&self, drive: DriveId) -> SyncState {
        match self.drives.get(&drive) {
            None => SyncState::InSync,
            Some(None) => SyncState::OutOfSync,
            Some(Some(_)) => SyncState::Rejoining,
        }
    }

    /// Returns the number of times that drives have begun to rejoin.
    #[must_use]
    pub fn attempts(&self) -> u64 {
        self.attempts
    }

    /// Whether a drive is [in sync](SyncState::InSync).
    #[must_use]
    pub fn is_in_sync(&self, drive: DriveId) -> bool {
        !self.drives.contains_key(&drive)
    }

    /// Returns the progress of a drive, if it is rejoining.
    #[must_use]
    pub fn rejoin(&self, drive: DriveId) -> Option<&Rejoin> {
        self.drives.get(&drive)?.as_ref()
    }

    /// Returns all drives that are rejoining.
    pub fn rejoins(&self) -> impl Iterator<Item = (DriveId, &Rejoin)> {
        self.drives.iter().filter_map(|(drive, rejoin)| Some((*drive, rejoin.as_ref()?)))
    }

    /// Whether a drive is in sync, or is rejoining and the primary of `pg` has confirmed it.
    fn is_in_sync_in(&self, drive: DriveId, pg: u16) -> bool {
        self.is_in_sync(drive) || self.rejoin(drive).is_some_and(|rejoin| rejoin.pgs.contains(&pg))
    }

    pub(crate) fn mark_out_of_sync(&mut self, drive: DriveId) {
        self.drives.insert(drive, None);
    }
}

/// One step of the [`Rejoin`] of a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RejoinConfirmation {
    /// The rejoining drive.
    #[serde(rename = "node")]
    pub drive: DriveId,
    /// The [`Rejoin::attempt`] that the sender has seen.
    pub attempt: u64,
    /// The PG and the epoch whose primary confirms the drive. `None` is sent by the drive itself,
    /// and sets [`Rejoin::has_metadata`].
    pub pg: Option<(PgId, u32)>,
}

/// The findings of some primaries. They repeat each one until the map reflects it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncReport {
    /// The drives for which a write has waited too long. They go out of sync.
    pub lagging: BTreeSet<DriveId>,
    /// The progress of rejoining drives. An outdated confirmation is ignored.
    pub confirmations: BTreeSet<RejoinConfirmation>,
}

impl SyncReport {
    /// Whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lagging.is_empty() && self.confirmations.is_empty()
    }

    /// Adds the findings of other primaries.
    pub fn merge(&mut self, mut other: Self) {
        self.lagging.append(&mut other.lagging);
        self.confirmations.append(&mut other.confirmations);
    }
}

/// Whether a drive is up and in sync, which the stated tolerance requires of it.
#[must_use]
pub fn is_up_and_in_sync(map: &ClusterMap, id: DriveId) -> bool {
    map.sync.is_in_sync(id) && map.drives.get(&id).is_some_and(|drive| drive.is_up)
}

/// Updates [`PgMapping::in_sync`] and [`PgMapping::former`] of every PG, after a change of the map
/// `before`.
pub(crate) fn update_in_sync_replicas(map: &mut ClusterMap, before: &ClusterMap) {
    for pg in 0..map.pgs.len() {
        let known = &map.pgs[pg];
        let in_sync = in_sync_replicas(map, pg as u16, known);
        let is_restored = known.is_re_formed() && map.redundancy().is_restored(known);
        if in_sync == known.in_sync && !is_restored {
            continue;
        }
        let leaves = |id: &DriveId| known.in_sync.contains(id) && !in_sync.contains(id);
        let needs_epoch =
            map.is_pair() && known.acting.iter().any(leaves) && known.epoch == before.pgs[pg].epoch;
        let mapping = Arc::make_mut(&mut map.pgs[pg]);
        mapping.in_sync = in_sync;
        mapping.epoch += u32::from(needs_epoch);
        if is_restored {
            mapping.former.clear();
        }
    }
}

fn in_sync_replicas(map: &ClusterMap, pg: u16, mapping: &PgMapping) -> Vec<DriveId> {
    let PgMapping { acting, last_acting, in_sync, .. } = mapping;
    let stays =
        |id: &DriveId| in_sync.contains(id) && last_acting.contains(id) && !delays_pg(map, mapping, *id);
    let replicas = acting.iter().chain(last_acting).copied();
    let mut next = Vec::from_iter(replicas.filter(|id| map.sync.is_in_sync_in(*id, pg) || stays(id)));
    if map.is_pair() {
        keep_both_hosts_in_sync(map, mapping, &mut next);
    }
    next.sort_unstable();
    next.dedup();
    next
}

/// Whether a PG could peer and commit without the replica `id`, but would wait for it.
fn delays_pg(map: &ClusterMap, mapping: &PgMapping, id: DriveId) -> bool {
    let PgMapping { acting, last_acting, .. } = mapping;
    let can_peer = map.count_up_drives(last_acting) >= quorum::peering(last_acting.len())
        || !map.is_up(id) && map.redundancy().can_peer(mapping);
    can_peer && acting.contains(&id) && map.count_up_drives(acting) >= quorum::write(acting.len())
}

/// Applies [`MapChange::StartRejoin`](crate::MapChange::StartRejoin).
pub(crate) fn start_rejoin(map: &mut ClusterMap, drives: &[DriveId]) {
    map.sync.attempts += 1;
    let may_rejoin = |drive: &Drive| drive.is_up && drive.state != DriveState::Removed;
    for id in drives.iter().filter(|id| map.drives.get(id).is_some_and(may_rejoin)) {
        if let Some(rejoin @ None) = map.sync.drives.get_mut(id) {
            *rejoin = Some(Rejoin { attempt: map.sync.attempts, ..Rejoin::default() });
        }
    }
}

/// Applies [`MapChange::ReportSync`](crate::MapChange::ReportSync).
pub(crate) fn apply_sync_report(map: &mut ClusterMap, report: &SyncReport) {
    for drive in &report.lagging {
        if map.drives.contains_key(drive) {
            map.sync.mark_out_of_sync(*drive);
        }
    }
    for RejoinConfirmation { drive, attempt, pg } in &report.confirmations {
        // The primary of a later epoch may have found the PG unconfirmed, and not waited.
        if pg.is_some_and(|(pg, epoch)| map.mapping(pg).is_none_or(|it| it.epoch != epoch)) {
            continue;
        }
        let rejoin = map.sync.drives.get_mut(drive).and_then(Option::as_mut);
        let Some(rejoin) = rejoin.filter(|rejoin| rejoin.attempt == *attempt) else { continue };
        match pg {
            Some((pg, _)) => drop(rejoin.pgs.insert(pg.0)),
            None => rejoin.has_metadata = true,
        }
    }
    let placed = map.pgs.iter().filter(|mapping| !mapping.acting.is_empty()).count();
    let is_complete = |rejoin: &Rejoin| rejoin.has_metadata && rejoin.pgs.len() >= placed;
    map.sync.drives.retain(|_, rejoin| !rejoin.as_ref().is_some_and(is_complete));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MapChange, PgReport, apply_report, initial_mappings, topology::tests::hosts};

    const DRIVE: DriveId = DriveId(2);

    fn apply(map: &ClusterMap, change: MapChange) -> ClusterMap {
        map.apply(&change).expect("accepted")
    }

    fn cluster() -> ClusterMap {
        let map = hosts(1, 3);
        apply(&map, MapChange::SetMappings(initial_mappings(&map, 2)))
    }

    fn lag_and_rejoin(map: &ClusterMap) -> ClusterMap {
        let report = SyncReport { lagging: [DRIVE].into(), ..SyncReport::default() };
        apply(&apply(map, MapChange::ReportSync(report)), MapChange::StartRejoin(vec![DRIVE]))
    }

    fn confirm(map: &ClusterMap, attempt: u64, steps: &[Option<(u16, u32)>]) -> ClusterMap {
        let steps = steps.iter().map(|step| step.map(|(pg, epoch)| (PgId(pg), epoch)));
        let confirmations = steps.map(|pg| RejoinConfirmation { drive: DRIVE, attempt, pg }).collect();
        apply(map, MapChange::ReportSync(SyncReport { confirmations, ..SyncReport::default() }))
    }

    #[test]
    fn a_drive_that_is_down_or_slow_is_out_of_sync_until_it_has_rejoined() {
        for change in [
            MapChange::SetLiveness { drive: DRIVE, incarnation: 0, is_up: false },
            MapChange::Shutdown { drive: DRIVE, incarnation: 0 },
            MapChange::Stopped { drive: DRIVE, incarnation: 0, active: Vec::new() },
            MapChange::SetSlow { drive: DRIVE, incarnation: 0, is_slow: true },
        ] {
            let map = apply(&cluster(), change.clone());
            let restarted = Drive { incarnation: 1, is_up: true, ..map.drives[&DRIVE].clone() };
            let map = apply(&map, MapChange::RegisterDrive(DRIVE, restarted));
            assert_eq!(map.sync.state(DRIVE), SyncState::OutOfSync, "{change:?}");
        }
    }

    #[test]
    fn a_drive_is_in_sync_once_it_and_every_pg_have_confirmed_its_attempt() {
        let (map, all) = (lag_and_rejoin(&cluster()), [None, Some((0, 1)), Some((1, 1))]);
        for omitted in 0..all.len() {
            let partial = confirm(&map, 1, &[&all[..omitted], &all[omitted + 1..]].concat());
            assert_eq!(partial.sync.state(DRIVE), SyncState::Rejoining);
            assert_eq!(confirm(&partial, 1, &[all[omitted]]).sync.state(DRIVE), SyncState::InSync);
        }
        let again = lag_and_rejoin(&map);
        assert_eq!(confirm(&again, 1, &all), again, "they confirm the earlier attempt");
    }

    #[test]
    fn a_restart_or_a_disaster_ends_an_attempt() {
        let map = lag_and_rejoin(&cluster());
        let restarted = Drive { incarnation: 1, ..map.drives[&DRIVE].clone() };
        for change in [
            MapChange::RegisterDrive(DRIVE, restarted),
            MapChange::StartGeneration(map.generation, vec![DRIVE]),
            MapChange::StartGeneration(map.generation, vec![DriveId(1)]),
        ] {
            assert_eq!(apply(&map, change.clone()).sync.state(DRIVE), SyncState::OutOfSync, "{change:?}");
        }
    }

    #[test]
    fn a_confirmation_from_an_earlier_epoch_is_ignored() {
        let map = lag_and_rejoin(&cluster());
        let next = apply_report(&map, (PgId(0), 1, PgReport::SteppedDown(None))).expect("a new epoch");
        let map = apply(&map, MapChange::SetMappings(vec![next]));
        assert_eq!(confirm(&map, 1, &[Some((0, 1))]), map);
    }
}
