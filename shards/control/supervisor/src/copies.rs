//! Plans the start of a cluster from copies of its drives, such as snapshots or the disks of a
//! crashed machine.
//!
//! Each copy shows one drive at one instant, and the instants may differ. Every drive may thus have
//! forgotten votes and records that it acknowledged, and no quorum proves anything. The plan is
//! therefore made from *all* copies, while none of them takes part in Raft or in peering:
//!
//! - The highest Raft log contains every command that any copy has applied. Its drive becomes the
//!   only voter of a new generation, and the others receive its state before they vote again.
//! - A PG restarts from its most advanced complete copy, on whichever drive that is. A later epoch
//!   contains the commits of all earlier ones.
//! - Epochs, bucket ids and incarnations continue beyond those in the metadata and on all volumes.
//!
//! Carrying out a plan changes no volume. An interrupted recovery is therefore planned again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stria_placement::{
    ClusterGeneration, CopyRecovery, Drive, DriveId, DriveName, DriveState, HistoryPosition, MetadataHistory,
    PgMapping, RaftPosition,
};

use crate::disaster::{CopyQuality, SurvivingCopy, best_survivor, keeps_quorum};

/// The findings in the copy of one drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveCopy {
    /// The drive's id.
    pub drive: DriveId,
    /// The place of the copy.
    pub name: DriveName,
    /// The address at which other hosts reach the copy's host.
    pub address: String,
    /// The unique id of the drive's store.
    pub store: String,
    /// The drive's last incarnation.
    pub incarnation: u64,
    /// `None` if the metadata is missing or corrupt.
    pub metadata: Option<MetadataCopy>,
    /// Every PG of which the volumes have records, wherever the map places it.
    pub replicas: BTreeMap<u16, ReplicaCopy>,
    /// The highest bucket id that has rows in these replicas.
    pub last_bucket_id: Option<u64>,
    /// The time of the last write, in milliseconds since the Unix epoch.
    pub last_write_ms: Option<u64>,
    /// The ids of the root keys that the drive has.
    pub keys: BTreeSet<String>,
    /// The ids of the root keys that may have encrypted something.
    pub used_keys: BTreeSet<String>,
    /// The ids of the root keys that the drive has retired or declared lost.
    pub retired_keys: BTreeSet<String>,
}

/// The position of a copy's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataCopy {
    /// The last entry of the Raft log.
    pub log_end: RaftPosition,
    /// The last entry that the drive has applied.
    pub applied: RaftPosition,
    /// The same position in the history.
    pub history_position: HistoryPosition,
    /// The history up to the end of the log.
    pub history: MetadataHistory,
    /// The generation of the cluster.
    pub generation: ClusterGeneration,
}

/// A copy's replica of one PG.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCopy {
    /// The sequence number of the last record.
    pub last_seq: u64,
    /// The epoch of that record.
    pub epoch: u32,
    /// False if rows are missing, after an interrupted backfill or through corruption.
    pub is_complete: bool,
}

/// The parts of the metadata at the end of the highest Raft log on which a plan depends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestMetadata {
    /// All drives of the cluster map.
    pub drives: BTreeMap<DriveId, Drive>,
    /// The mapping of each PG, indexed by PG id.
    pub pgs: Vec<PgMapping>,
    /// The id of the next bucket.
    pub next_bucket_id: u64,
}

/// The reason why the copies cannot be recovered. Each message includes the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopiesError {
    /// No copy has a Raft log.
    #[error(
        "no copy has usable metadata\nhint: start the other hosts with --from-copies too, and list all hosts in --seeds; otherwise run `stria restore` on a new store"
    )]
    NoMetadata,
    /// These members have no copy, and are not declared lost.
    #[error(
        "there is no usable copy of {}\nhint: attach every drive, start every host with --from-copies, and list all hosts in --seeds; only if a copy is permanently lost, add its drive to --lost",
        .0.join(", ")
    )]
    Missing(Vec<String>),
    /// Two copies have the same drive id.
    #[error("{0} and {1} are copies of the same drive\nhint: start only one of them")]
    Duplicate(String, String),
    /// The first copy does not share the history of the second, which has the highest Raft log.
    #[error(
        "{0} and {1} do not belong together: they are from different clusters, or from different recoveries or restarts of one\nhint: use copies that were taken in one round; otherwise add the drives of one side to --lost"
    )]
    Mixed(String, String),
    /// A drive that was declared lost has a usable copy.
    #[error("{0} has a usable copy\nhint: omit it from --lost")]
    Intact(String),
    /// A drive that was declared lost does not exist.
    #[error("drive {0} does not exist\nhint: omit it from --lost")]
    NoSuchDrive(DriveId),
    /// A drive lacks a root key that another one has used.
    #[error(
        "{drive} lacks the root key {key}, which {user} has used\nhint: give all drives the key file that has it, and start their hosts with --from-copies again; see docs/how-to/encryption.md if no file has it"
    )]
    KeyMissing {
        /// The drive that lacks the key.
        drive: String,
        /// The key's id.
        key: String,
        /// A drive that has used it.
        user: String,
    },
    /// Only witnesses are left.
    #[error("no storage drive has a copy\nhint: run `stria restore` on a new store")]
    NoStorage,
}

/// The reason why a PG may lack writes that were acknowledged before the first copy was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyLoss {
    /// Its latest records were only on lost drives, or on incomplete replicas.
    LatestWrites,
    /// Only a former replica is complete.
    WritesSinceMove,
    /// No replica is complete.
    SomeObjects,
    /// No drive has its rows.
    AllObjects,
}

/// A recovery from copies, and its consequences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopiesPlan {
    /// The drive whose metadata the cluster continues with.
    pub leader: DriveId,
    /// The end of that drive's Raft log.
    pub log_end: RaftPosition,
    /// The members that are given up.
    pub lost: Vec<DriveId>,
    /// The change of the map.
    pub recovery: CopyRecovery,
    /// The highest bucket id that has rows on any volume.
    pub last_bucket_id: Option<u64>,
    /// Whether the volumes have epochs or buckets that no metadata knows.
    pub is_metadata_outdated: bool,
    /// The number of PGs with a replica that must catch up with the best copy.
    pub differing_pgs: usize,
    /// The PGs that have lost more than the writes during the copying.
    pub losses: BTreeMap<u16, CopyLoss>,
}

impl DriveCopy {
    fn describe(&self) -> String {
        self.name.describe(self.drive)
    }

    fn log_end(&self) -> Option<(RaftPosition, DriveId)> {
        Some((self.metadata.as_ref()?.log_end, self.drive))
    }

    /// Whether this copy's metadata proves that the copies are from different histories. Its Raft
    /// log must be at least as high as that of `older`.
    fn excludes(&self, older: &Self) -> bool {
        let (Some(newer), Some(older)) = (&self.metadata, &older.metadata) else { return false };
        let is_in_generation = match older.generation.number < newer.generation.number {
            true => older.applied <= newer.generation.base,
            false => older.generation.id == newer.generation.id,
        };
        !is_in_generation
            || newer.history.contradicts(older.history_position)
            || newer.history.position(0).marks < older.history_position.marks
    }
}

/// Returns the copy with the highest Raft log, apart from those of the `lost` drives.
pub fn newest_copy<'a>(
    copies: impl IntoIterator<Item = &'a DriveCopy>,
    lost: &[DriveId],
) -> Option<&'a DriveCopy> {
    let usable = copies.into_iter().filter(|copy| copy.metadata.is_some() && !lost.contains(&copy.drive));
    usable.max_by_key(|copy| copy.log_end())
}

/// Plans the recovery with the restore id `id`. `newest` is the metadata of the [`newest_copy`].
///
/// # Errors
/// See [`CopiesError`].
pub fn plan(
    copies: &[DriveCopy],
    newest: &NewestMetadata,
    lost: &[DriveId],
    id: u64,
) -> Result<CopiesPlan, CopiesError> {
    let leader = newest_copy(copies, lost).ok_or(CopiesError::NoMetadata)?;
    let (log_end, _) = leader.log_end().ok_or(CopiesError::NoMetadata)?;
    let members = select_members(copies, leader, newest, lost)?;
    check_keys(&members)?;
    let incarnations = members.values().map(|copy| copy.incarnation);
    let incarnation =
        incarnations.chain(newest.drives.values().map(|drive| drive.incarnation)).max().unwrap_or(0) + 1;
    let addresses = members.iter().map(|(id, copy)| (*id, copy.address.clone())).collect();
    let last_bucket_id = members.values().filter_map(|copy| copy.last_bucket_id).max();
    let is_given_up = |id: &DriveId| is_member(newest, *id) && !members.contains_key(id);
    let mut plan = CopiesPlan {
        leader: leader.drive,
        log_end,
        lost: newest.drives.keys().copied().filter(is_given_up).collect(),
        recovery: CopyRecovery { id, incarnation, addresses, pgs: Vec::new() },
        last_bucket_id,
        is_metadata_outdated: last_bucket_id >= Some(newest.next_bucket_id),
        differing_pgs: 0,
        losses: BTreeMap::new(),
    };
    let mut storage = members;
    storage.retain(|id, _| newest.drives[id].state != DriveState::Witness);
    for (pg, mapping) in (0..).zip(&newest.pgs) {
        plan.restart_pg(pg, mapping, &storage)?;
    }
    Ok(plan)
}

fn is_member(newest: &NewestMetadata, id: DriveId) -> bool {
    newest.drives.get(&id).is_some_and(|drive| drive.state != DriveState::Removed)
}

/// Returns the copies that take part, after checking that they account for all members.
fn select_members<'a>(
    copies: &'a [DriveCopy],
    leader: &DriveCopy,
    newest: &NewestMetadata,
    lost: &[DriveId],
) -> Result<BTreeMap<DriveId, &'a DriveCopy>, CopiesError> {
    let mut members = BTreeMap::new();
    for copy in copies {
        let entry = newest.drives.get(&copy.drive);
        // A drive that has not registered has nothing to recover, and joins as a new one.
        if entry.map_or(copy.replicas.is_empty(), |entry| entry.state == DriveState::Removed) {
            continue;
        }
        let is_newer = copy.log_end() > leader.log_end();
        let is_foreign = entry.is_none_or(|entry| entry.store != copy.store)
            || if is_newer { copy.excludes(leader) } else { leader.excludes(copy) };
        match (is_foreign, lost.contains(&copy.drive)) {
            (true, true) => {}
            (true, false) => return Err(CopiesError::Mixed(copy.describe(), leader.describe())),
            (false, true) => return Err(CopiesError::Intact(copy.describe())),
            (false, false) => {
                if let Some(other) = members.insert(copy.drive, copy) {
                    return Err(CopiesError::Duplicate(other.describe(), copy.describe()));
                }
            }
        }
    }
    let exists = |id: &DriveId| newest.drives.contains_key(id) || copies.iter().any(|copy| copy.drive == *id);
    if let Some(unknown) = lost.iter().find(|id| !exists(id)) {
        return Err(CopiesError::NoSuchDrive(*unknown));
    }
    let is_missing = |id: DriveId| is_member(newest, id) && !members.contains_key(&id) && !lost.contains(&id);
    let missing = newest.drives.iter().filter(|(id, _)| is_missing(**id));
    let missing = Vec::from_iter(missing.map(|(id, drive)| drive.name.describe(*id)));
    if !missing.is_empty() {
        return Err(CopiesError::Missing(missing));
    }
    // The log of a drive can end with its own removal.
    if !members.contains_key(&leader.drive) {
        return Err(CopiesError::Mixed(leader.describe(), "the other copies".to_owned()));
    }
    Ok(members)
}

/// Checks that every drive has each root key that any drive has used and none has retired.
fn check_keys(members: &BTreeMap<DriveId, &DriveCopy>) -> Result<(), CopiesError> {
    let used = members.values().flat_map(|copy| copy.used_keys.iter().map(move |key| (key, *copy)));
    let mut used = BTreeMap::from_iter(used);
    used.retain(|key, _| members.values().all(|copy| !copy.retired_keys.contains(*key)));
    for (key, user) in used {
        if let Some(copy) = members.values().find(|copy| !copy.keys.contains(key)) {
            return Err(CopiesError::KeyMissing {
                drive: copy.describe(),
                key: key.clone(),
                user: user.describe(),
            });
        }
    }
    Ok(())
}

impl CopiesPlan {
    /// Adds the mapping with which `pg` restarts. `old` is its mapping in the newest metadata.
    fn restart_pg(
        &mut self,
        pg: u16,
        old: &PgMapping,
        storage: &BTreeMap<DriveId, &DriveCopy>,
    ) -> Result<(), CopiesError> {
        let empty = ReplicaCopy { is_complete: true, ..ReplicaCopy::default() };
        let replica_on = |copy: &DriveCopy| copy.replicas.get(&pg).copied().unwrap_or(empty);
        let replicas = BTreeMap::from_iter(storage.iter().map(|(id, copy)| (*id, replica_on(copy))));
        let survivors = BTreeMap::from_iter(replicas.iter().map(|(id, replica)| {
            let ReplicaCopy { last_seq, is_complete, .. } = *replica;
            (*id, SurvivingCopy { last_seq, is_complete, is_confirmed: true })
        }));
        let (best, quality) = best_survivor(old, &survivors).ok_or(CopiesError::NoStorage)?;
        let stored_epoch = replicas.values().map(|replica| replica.epoch).max().unwrap_or(0);
        // An incomplete survivor continues its log in the epoch that is skipped here.
        let epoch = old.epoch.max(stored_epoch) + 2;
        let (acting, last_acting) = match quality {
            CopyQuality::Complete => acting_sets(old, best, &replicas),
            CopyQuality::Partial | CopyQuality::Empty => (vec![best], vec![best]),
        };
        let has_lost_replica = old.last_acting.iter().any(|id| !replicas.contains_key(id));
        let loss = match quality {
            CopyQuality::Empty => Some(CopyLoss::AllObjects),
            CopyQuality::Partial => Some(CopyLoss::SomeObjects),
            CopyQuality::Complete if !old.includes(best) && replicas[&best].epoch <= old.epoch => {
                Some(CopyLoss::WritesSinceMove)
            }
            CopyQuality::Complete => {
                let trails = replicas.values().any(|other| other.last_seq > replicas[&best].last_seq);
                // The replicas may be copies of earlier times, whatever the map says of them.
                let old = PgMapping { in_sync: Vec::new(), ..PgMapping::clone(old) };
                (trails || has_lost_replica && !keeps_quorum(&old, &survivors))
                    .then_some(CopyLoss::LatestWrites)
            }
        };
        self.losses.extend(loss.map(|loss| (pg, loss)));
        self.is_metadata_outdated |= stored_epoch > old.epoch;
        let differs = |id| replicas.get(id).is_some_and(|replica| *replica != replicas[&best]);
        self.differing_pgs += usize::from(old.acting.iter().any(differs));
        let (primary, incarnation) = (last_acting[0], self.recovery.incarnation);
        let mapping = PgMapping { epoch, primary, incarnation, acting, last_acting, ..PgMapping::default() };
        self.recovery.pgs.push(mapping);
        Ok(())
    }
}

/// Returns the acting set and the last acting set of a PG whose best copy is complete.
///
/// Peering asks only the last acting set, whose replicas equal the best one. The other complete
/// replicas stay in the acting set, so they catch up at once and writes keep their quorum. An
/// incomplete one returns as a learner, because it accepts no backfill from a shorter log.
fn acting_sets(
    old: &PgMapping,
    best: DriveId,
    replicas: &BTreeMap<DriveId, ReplicaCopy>,
) -> (Vec<DriveId>, Vec<DriveId>) {
    let is_equal = |id: &DriveId| replicas.get(id) == Some(&replicas[&best]);
    let elsewhere = replicas.keys().filter(|id| !old.acting.contains(id));
    let equal = old.acting.iter().chain(elsewhere).copied().filter(is_equal);
    let last_acting = Vec::from_iter(equal.take(old.acting.len().max(1)));
    let is_behind =
        |id: &DriveId| !is_equal(id) && replicas.get(id).is_some_and(|replica| replica.is_complete);
    let behind = old.acting.iter().copied().filter(is_behind);
    let acting = last_acting.iter().copied().chain(behind).take(old.acting.len().max(1)).collect();
    (acting, last_acting)
}

#[cfg(test)]
mod tests;
