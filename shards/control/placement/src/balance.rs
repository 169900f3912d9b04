//! Evens out the replicated bytes of the drives with exceptions to placement, like Ceph's upmap.
//!
//! Hashing balances the number of PGs. But a bucket uses at most 256 of them, so in a large cluster
//! one drive gets several times its share of a large bucket. [`plan_exceptions`] therefore moves
//! replicas from the fullest drives to the emptiest, relative to their weights.
//!
//! An exception changes only a PG's target set, and the PG then moves like any other. It is checked
//! against the current topology whenever it is used, so an outdated one is harmless.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_base::MIB;

use crate::{
    ClusterMap, Drive, DriveId, DriveSet, Fullness, PlacementAlgorithm, Topology,
    topology::{DomainPath, weight},
};

/// A smaller PG is not reported. It counts as empty, and loses its exceptions.
pub const REPORTED_PG_BYTES_MIN: u64 = 4 * MIB;
/// A smaller PG gets no new exception.
const MOVED_PG_BYTES_MIN: u64 = 16 * MIB;
/// A drive gives up replicas while its load exceeds the mean, and the receiver's, by this factor.
const IMBALANCE_MAX: f64 = 1.1;
/// The receiver must have room below the giver's load for this multiple of the replica. With 1,
/// replicas of about equal size would move back and forth as they grow.
const HEADROOM: f64 = 1.5;
/// The most replicas that one plan moves.
const MOVES_MAX: usize = 256;

/// The replicated bytes of the PGs of one primary that have at least [`REPORTED_PG_BYTES_MIN`], by
/// PG id. `None` stands for a PG whose size is not known yet.
pub type PgSizes = BTreeMap<u16, Option<u64>>;

/// Puts one replica of a PG on another drive than hashing does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementException {
    /// The drive that hashing chooses.
    pub from: DriveId,
    /// The drive that takes its place.
    pub to: DriveId,
}

/// Applies [`MapChange::SetExceptions`](crate::MapChange::SetExceptions).
pub(crate) fn set_exceptions(map: &mut ClusterMap, changes: &[(u16, Vec<PlacementException>)]) {
    let exceptions = Arc::make_mut(&mut map.exceptions);
    exceptions.extend(changes.iter().cloned());
    exceptions.retain(|_, of_pg| !of_pg.is_empty());
}

/// Lets the drive `new` take the place of `old` in all exceptions.
pub(crate) fn inherit_exceptions(map: &mut ClusterMap, old: DriveId, new: DriveId) {
    let exceptions = Arc::make_mut(&mut map.exceptions).values_mut().flatten();
    let drives = exceptions.flat_map(|exception| [&mut exception.from, &mut exception.to]);
    drives.filter(|drive| **drive == old).for_each(|drive| *drive = new);
}

/// Returns the copyset of a PG, with those of its exceptions that still apply. None does if they
/// would change its spread over the failure domains.
pub(crate) fn balanced_targets(map: &ClusterMap, topology: &Topology, pg: u16) -> DriveSet {
    let hashed = topology.copyset(pg, map.replicas());
    let Some(exceptions) = map.exceptions.get(&pg) else { return hashed };
    let mut targets = hashed.clone();
    for PlacementException { from, to } in exceptions {
        if let Some(at) = targets.iter().position(|id| id == from)
            && !targets.contains(to)
            && map.drives.get(to).is_some_and(Drive::is_target)
        {
            targets[at] = *to;
        }
    }
    if spread(topology, &targets) == spread(topology, &hashed) { targets } else { hashed }
}

/// Counts, for each level, those of `others` that are in the same domain as `path`.
fn neighbors(path: &DomainPath, others: &[DomainPath]) -> DomainPath {
    std::array::from_fn(|level| others.iter().filter(|other| other[level] == path[level]).count())
}

/// Returns a value that is equal for sets whose domains have the same sizes at every level.
fn spread(topology: &Topology, drives: &[DriveId]) -> Vec<(usize, usize)> {
    let paths: Vec<DomainPath> = drives.iter().filter_map(|id| topology.path(*id)).collect();
    let mut sizes =
        Vec::from_iter(paths.iter().flat_map(|path| neighbors(path, &paths).into_iter().enumerate()));
    sizes.sort_unstable();
    sizes
}

/// Returns the PGs whose exceptions must change, with their new ones. `pg_bytes` has the replicated
/// bytes of the PGs that are not empty. Loads are those of the target sets, so moves that are still
/// in progress count as done.
#[must_use]
pub fn plan_exceptions(
    map: &ClusterMap,
    pg_bytes: &BTreeMap<u16, u64>,
) -> Vec<(u16, Vec<PlacementException>)> {
    let topology = Topology::of(map);
    let mut loads = ClusterLoads::new(map, &topology, pg_bytes);
    loads.balance();
    let emptied = map.exceptions.keys().filter(|pg| !pg_bytes.contains_key(pg));
    let mut changes = Vec::from_iter(emptied.map(|pg| (*pg, Vec::new())));
    for pg in &loads.pgs {
        let targets: DriveSet = pg.drives.iter().map(|at| loads.drives[*at].id).collect();
        let exceptions = exceptions_between(&topology, &topology.copyset(pg.id, map.replicas()), &targets);
        if exceptions != map.exceptions.get(&pg.id).map_or(&[][..], Vec::as_slice) {
            changes.push((pg.id, exceptions));
        }
    }
    changes
}

/// Returns the exceptions that turn `hashed` into `targets`. Drives are paired in the order of
/// their domains, so that the other exceptions tend to keep the spread if one stops applying.
fn exceptions_between(
    topology: &Topology,
    hashed: &[DriveId],
    targets: &[DriveId],
) -> Vec<PlacementException> {
    let only_in = |one: &[DriveId], other: &[DriveId]| {
        let mut drives: DriveSet = one.iter().copied().filter(|id| !other.contains(id)).collect();
        drives.sort_unstable_by_key(|id| (topology.path(*id), *id));
        drives
    };
    let pairs = only_in(hashed, targets).into_iter().zip(only_in(targets, hashed));
    pairs.map(|(from, to)| PlacementException { from, to }).collect()
}

struct DriveLoad {
    id: DriveId,
    path: DomainPath,
    weight: f64,
    bytes: f64,
    may_receive: bool,
    /// It is cleared once none of the drive's replicas can move.
    may_give: bool,
}

impl DriveLoad {
    /// Returns the bytes for each unit of weight, after receiving `more`.
    fn load_with(&self, more: f64) -> f64 {
        (self.bytes + more) / self.weight
    }

    fn load(&self) -> f64 {
        self.load_with(0.0)
    }
}

struct PgLoad {
    id: u16,
    bytes: u64,
    /// The positions of its targets in [`ClusterLoads::drives`].
    drives: Vec<usize>,
    may_move: bool,
}

/// The state of one plan.
struct ClusterLoads {
    /// The drives that are targets, in the order of their ids.
    drives: Vec<DriveLoad>,
    /// The PGs that are not empty, largest first.
    pgs: Vec<PgLoad>,
}

impl ClusterLoads {
    fn new(map: &ClusterMap, topology: &Topology, pg_bytes: &BTreeMap<u16, u64>) -> Self {
        let has_weights = map.policy.placement != PlacementAlgorithm::Modulo;
        let empty = |(id, drive): (&DriveId, &Drive)| DriveLoad {
            id: *id,
            path: topology.path(*id).expect("the topology has all drives"),
            weight: if has_weights { f64::from(weight(drive)) } else { 1.0 },
            bytes: 0.0,
            may_receive: drive.is_up
                && drive.is_preferred_primary()
                && drive.space.fullness == Fullness::Normal,
            may_give: true,
        };
        let mut drives = Vec::from_iter(map.drives.iter().filter(|(_, drive)| drive.is_target()).map(empty));
        let mut pgs = Vec::new();
        for (&id, &bytes) in pg_bytes {
            let targets = balanced_targets(map, topology, id);
            let position =
                |id: &DriveId| drives.binary_search_by_key(id, |drive| drive.id).expect("a target");
            let positions: Vec<usize> = targets.iter().map(position).collect();
            positions.iter().for_each(|at| drives[*at].bytes += bytes as f64);
            let may_move = bytes >= MOVED_PG_BYTES_MIN && map.count_up_drives(&targets) == targets.len();
            pgs.push(PgLoad { id, bytes, drives: positions, may_move });
        }
        pgs.sort_by_key(|pg| Reverse(pg.bytes));
        Self { drives, pgs }
    }

    /// Moves replicas away from the fullest drives. Each move leaves both its drives below the
    /// giver's former load, so repeated plans come to an end.
    fn balance(&mut self) {
        let sum = |value: fn(&DriveLoad) -> f64| self.drives.iter().map(value).sum::<f64>();
        let limit = IMBALANCE_MAX * sum(|drive| drive.bytes) / sum(|drive| drive.weight);
        let mut moves = 0;
        while moves < MOVES_MAX
            && let Some(giver) = self.fullest_above(limit)
        {
            let has_moved = self.move_replica_from(giver);
            self.drives[giver].may_give = has_moved;
            moves += usize::from(has_moved);
        }
    }

    fn fullest_above(&self, limit: f64) -> Option<usize> {
        let givers =
            self.drives.iter().enumerate().filter(|(_, drive)| drive.may_give && drive.load() > limit);
        givers.max_by(|(_, one), (_, other)| one.load().total_cmp(&other.load())).map(|(at, _)| at)
    }

    /// Moves the largest replica of `giver` for which there is a receiver, if any.
    fn move_replica_from(&mut self, giver: usize) -> bool {
        let mut own = self.pgs.iter().enumerate().filter(|(_, pg)| pg.may_move && pg.drives.contains(&giver));
        let Some((at, receiver)) = own.find_map(|(at, pg)| Some((at, self.receiver(pg, giver)?))) else {
            return false;
        };
        let pg = &mut self.pgs[at];
        pg.drives.retain(|drive| *drive != giver);
        pg.drives.push(receiver);
        self.drives[giver].bytes -= pg.bytes as f64;
        self.drives[receiver].bytes += pg.bytes as f64;
        true
    }

    /// Returns the emptiest drive that can replace `giver` in `pg` with the same spread.
    fn receiver(&self, pg: &PgLoad, giver: usize) -> Option<usize> {
        let others =
            Vec::from_iter(pg.drives.iter().filter(|at| **at != giver).map(|at| self.drives[*at].path));
        let giver_neighbors = neighbors(&self.drives[giver].path, &others);
        let giver_load = self.drives[giver].load();
        let bytes = pg.bytes as f64;
        let receivers = self.drives.iter().enumerate().filter(|(at, drive)| {
            drive.may_receive
                && drive.load_with(HEADROOM * bytes) <= giver_load
                && drive.load() * IMBALANCE_MAX < giver_load
                && !pg.drives.contains(at)
                && neighbors(&drive.path, &others) == giver_neighbors
        });
        let emptiest =
            receivers.min_by(|(_, one), (_, other)| one.load_with(bytes).total_cmp(&other.load_with(bytes)));
        emptiest.map(|(at, _)| at)
    }
}

#[cfg(test)]
mod tests;
