//! The cluster map: all drives, and the mapping of each PG to drives.
//!
//! Raft stores these types as JSON. The names of fields and variants are part of the on-disk format
//! and must not change; `golden.rs` checks them.

mod drive;
mod incarnation;

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_base::PgId;

pub use self::drive::{
    DEFAULT_WEIGHT, DRIVE_ID_STRIDE, Drive, DriveId, DriveKeys, DriveState, HostId, ProcessId,
    drives_without_root_key,
};
use self::incarnation::{
    drive_with_incarnation, register_drive, register_drives, replace_drive, running_drive, set_liveness,
    stop_drive,
};
use crate::{
    ClusterGeneration, ClusterHold, ClusterVersion, DriveSpace, ErasureChange, ErasureState, Feature,
    PgRedundancy, PlacementException, PolicyChange, PolicyError, Recovery, RecoveryPhase, SharedTopology,
    StoragePolicy, SyncReport, SyncTable, VersionChange, quorum, sync,
};

/// The drives that store a PG in one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PgMapping {
    /// The PG's epoch. It grows by one whenever the primary or the acting set changes, and is 0
    /// until the PG is first placed.
    pub epoch: u32,
    /// The member of the acting set that serves requests.
    pub primary: DriveId,
    /// Incarnation of the primary. A primary that restarts needs a new epoch before it serves
    /// again.
    pub incarnation: u64,
    /// The acting set: the replicas that form the write quorum in this epoch.
    pub acting: Vec<DriveId>,
    /// The last acting set that was activated. A quorum of it holds every committed record, so a
    /// new primary peers with it. It is set to `acting` when the primary activates the epoch.
    pub last_acting: Vec<DriveId>,
    /// The replicas that have every committed record, as far as they are in `last_acting`. Commits
    /// wait for those in `acting`, so one of them suffices for peering. Only the map changes this
    /// list, and ignores it in proposals; see [`crate::SyncState`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_sync: Vec<DriveId>,
    /// The replicas without which the PG has re-formed. The map clears the list once the PG has all
    /// its replicas again, and one of these has returned or all have been given up. The planner
    /// clears it if they are up, but no longer among the PG's targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<DriveId>,
    /// Drives that are being backfilled in order to join the acting set. They receive records but
    /// do not count towards a quorum.
    pub learners: Vec<DriveId>,
    /// The replica that becomes primary as soon as it has caught up.
    pub transfer_target: Option<DriveId>,
    /// Whether the primary has reported that it cannot finish peering although a quorum of replicas
    /// has responded. Cleared by the primary, and with each new epoch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blocked: bool,
    /// Whether a primary has reported that the PG has not become active, or has made no progress,
    /// for several seconds. It lasts until an active primary makes progress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stalled: bool,
    /// The last epoch whose primary was active when its drive [stopped](MapChange::Stopped), or 0.
    /// The epoch directly after it need not wait for leases to expire.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stopped_epoch: u32,
}

fn is_zero(epoch: &u32) -> bool {
    *epoch == 0
}

impl PgMapping {
    /// Whether `drive` stores the PG or may still be needed for peering.
    #[must_use]
    pub fn includes(&self, drive: DriveId) -> bool {
        [&self.acting, &self.last_acting, &self.learners].iter().any(|drives| drives.contains(&drive))
    }

    /// Whether the PG has continued without a majority of its replicas, and is not restored yet.
    #[must_use]
    pub fn is_re_formed(&self) -> bool {
        !self.former.is_empty()
    }

    /// Whether the PG serves requests, as far as `map` knows.
    #[must_use]
    pub fn is_available(&self, map: &ClusterMap) -> bool {
        map.count_up_drives(&[self.primary]) == 1 && map.has_quorum(self) && !self.is_stalled
    }
}

/// The cluster's drives and PG mappings. The map of a standalone server is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// All drives, including removed ones.
    pub drives: BTreeMap<DriveId, Drive>,
    /// The mapping of each PG, indexed by PG id.
    pub pgs: Vec<Arc<PgMapping>>,
    /// Whether the operator has paused rebalancing. Failover continues.
    pub rebalance_paused: bool,
    /// The operator's pause of all work that moves or deletes data, while the drives are copied.
    pub hold: Option<ClusterHold>,
    /// Signatures of recent admin commands, oldest first. A command with one of these signatures is
    /// a replay and is rejected.
    pub admin_signatures: Vec<String>,
    /// The protocol version.
    pub version: ClusterVersion,
    /// The replica count, erasure coding and placement.
    pub policy: StoragePolicy,
    /// Counts the changes of the policy, of the set of drives, and of their states, weights, shards
    /// and locations. Liveness is not among them.
    pub topology: u64,
    /// The PGs that a disaster recovery has restarted from a single survivor, by PG id.
    pub recovered: BTreeMap<u16, RecoveryPhase>,
    /// Whether the store was recovered from copies, and the operator has yet to resume it. Its
    /// original may still run, so notifications, replication and writes to cold tiers must wait.
    pub is_from_copies: bool,
    /// The marks by which drives recognize that they share their past.
    pub history: crate::MetadataHistory,
    /// The generation, which changes when the Raft voters are reset.
    pub generation: ClusterGeneration,
    /// The erasure settings of buckets, and the evacuation of fragments.
    pub erasure: ErasureState,
    /// The primaries that load balancing has chosen, by PG id. Each applies for as long as its
    /// drive is in the PG's target set.
    pub preferred_primaries: BTreeMap<u16, DriveId>,
    /// The replicas that balancing by size has moved, by PG id. No list is empty.
    pub exceptions: Arc<BTreeMap<u16, Vec<PlacementException>>>,
    /// The drives that may lack acknowledged writes.
    pub sync: SyncTable,
    /// The cache behind [`Topology::of`](crate::Topology::of). It is not stored.
    pub compiled: SharedTopology,
}

/// Number of admin request signatures that the map keeps for replay protection. It exceeds the
/// number of commands that an operator issues before a signature expires.
const REPLAY_CACHE_ENTRIES_MAX: usize = 1_000;

/// Marks the signature in a [`MapChange::Admin`] as that of a user other than root. Such signatures
/// evict only each other, or a user could flush root's and then replay root's requests.
pub const DELEGATED_PREFIX: &str = "user:";

fn has_seen_signature(map: &ClusterMap, signature: &str) -> bool {
    let signature = signature.trim_start_matches(DELEGATED_PREFIX);
    map.admin_signatures.iter().any(|seen| seen.trim_start_matches(DELEGATED_PREFIX) == signature)
}

/// Adds a signature to the replay cache, and evicts the oldest of its class if that is full.
fn record_signature(map: &mut ClusterMap, signature: &str) {
    let is_delegated = |signature: &str| signature.starts_with(DELEGATED_PREFIX);
    let is_same_class = |seen: &String| is_delegated(seen) == is_delegated(signature);
    let cache = &mut map.admin_signatures;
    if cache.iter().filter(|seen| is_same_class(seen)).count() >= REPLAY_CACHE_ENTRIES_MAX {
        cache.remove(cache.iter().position(is_same_class).expect("the class is full"));
    }
    cache.push(signature.to_owned());
}

/// The supervisor's verdict on one drive, in a [`MapChange::SetLivenessOfDrives`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveLiveness {
    /// The drive.
    #[serde(rename = "node")]
    pub drive: DriveId,
    /// The incarnation that was observed.
    pub incarnation: u64,
    /// Whether the drive is up.
    pub is_up: bool,
}

/// A change of the cluster map, replicated as a Raft command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "changes are rare and short-lived")]
pub enum MapChange {
    /// Writes the entry of a drive even if its start is recorded, as the correction of an address
    /// requires. Starts use [`Self::RegisterDrives`], except in older logs.
    #[serde(rename = "RegisterNode")]
    RegisterDrive(DriveId, Drive),
    /// Marks a drive up or down.
    SetLiveness {
        /// The drive.
        #[serde(rename = "node")]
        drive: DriveId,
        /// The incarnation that was observed. The change is rejected if the drive has restarted
        /// since.
        incarnation: u64,
        /// Whether the drive is up.
        is_up: bool,
    },
    /// Announces the graceful shutdown of a drive, so that its PGs fail over at once.
    Shutdown {
        /// The drive.
        #[serde(rename = "node")]
        drive: DriveId,
        /// The incarnation that is shutting down.
        incarnation: u64,
    },
    /// Reports that an incarnation can never again serve a request or send a message. It is marked
    /// down permanently, and its PGs fail over in the same change.
    Stopped {
        /// The drive.
        #[serde(rename = "node")]
        drive: DriveId,
        /// The incarnation that has stopped.
        incarnation: u64,
        /// The PGs of which it was the active primary at that moment, with their epochs.
        active: Vec<(PgId, u32)>,
    },
    /// Sets or clears [`Drive::is_slow`].
    SetSlow {
        /// The drive.
        #[serde(rename = "node")]
        drive: DriveId,
        /// The incarnation that was observed. The change is rejected if the drive has restarted
        /// since.
        incarnation: u64,
        /// Whether the drive is slow.
        is_slow: bool,
    },
    /// Sets or clears [`Drive::has_wrong_clock`].
    SetWrongClock {
        /// The drive.
        #[serde(rename = "node")]
        drive: DriveId,
        /// The incarnation whose clock was measured.
        incarnation: u64,
        /// Whether the clock is wrong.
        is_wrong: bool,
    },
    /// A change requested by an operator, with the request's signature to reject replays.
    Admin(String, Box<MapChange>),
    /// Pauses (`true`) or resumes rebalancing.
    PauseRebalance(bool),
    /// Sets the administrative state of a drive.
    SetState(DriveId, DriveState),
    /// Updates the mappings of PGs, given by PG id. An update that was computed from an outdated
    /// map is skipped.
    SetMappings(Vec<(u16, PgMapping)>),
    /// Takes a step towards a new protocol version.
    Version(VersionChange),
    /// Changes the storage policy.
    SetPolicy(PolicyChange),
    /// Gives up lost drives.
    Recover(Recovery),
    /// Starts a generation without these drives. It is applied offline, by a reset of the voters.
    StartGeneration(ClusterGeneration, Vec<DriveId>),
    /// Moves all frozen PGs to [`RecoveryPhase::Resuming`].
    ResumeRecovery,
    /// Clears the recovery state of those of these PGs that are [`RecoveryPhase::Resuming`].
    FinishRecovery(Vec<u16>),
    /// Changes the erasure state.
    Erasure(ErasureChange),
    /// Prefers a drive as the primary of a PG.
    PreferPrimary(u16, DriveId),
    /// Marks several drives up or down at once, such as the drives of one host. A drive that has
    /// stopped or restarted since it was observed is skipped, so that it does not delay the others.
    #[serde(rename = "SetLivenessOfNodes")]
    SetLivenessOfDrives(Vec<DriveLiveness>),
    /// Lets those of these drives rejoin that are up and out of sync.
    StartRejoin(Vec<DriveId>),
    /// Takes drives out of sync, and records the progress of those that are rejoining.
    ReportSync(SyncReport),
    /// Sets [`Drive::space`] of these drives. One that is bypassed goes out of sync.
    SetSpace(Vec<(DriveId, DriveSpace)>),
    /// Updates [`Drive::position`] of these drives.
    RecordPositions(Vec<(DriveId, crate::DurablePosition)>),
    /// Starts the removal of a drive, and gives its share of the data to another.
    Replace {
        /// The drive that has failed.
        old: DriveId,
        /// The drive that takes its place.
        new: DriveId,
    },
    /// Replaces the [`ClusterMap::exceptions`] of these PGs.
    SetExceptions(Vec<(u16, Vec<PlacementException>)>),
    /// Records the starts of several drives, except those that are recorded already. The first is
    /// the proposer, whose rejection rejects the change. Any other rejected drive is skipped.
    RegisterDrives(Vec<(DriveId, Drive)>),
    /// Begins a hold, unless there is one.
    BeginHold(ClusterHold),
    /// Ends the hold with this id, because it was released or has expired.
    EndHold(u32),
    /// Restarts all drives and PGs from copies. It is applied offline, after `StartGeneration`.
    RecoverFromCopies(crate::CopyRecovery),
    /// Begins the commands of the leader in this process. The metadata's state machine, which knows
    /// its epoch, adds the mark to [`ClusterMap::history`].
    MarkHistory(ProcessId),
    /// Excludes a host or none, and ends the exclusion of any other.
    SetExclusion(Option<crate::HostExclusion>),
}

/// The reason why a [`MapChange`] was rejected. The map is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// The drive id belongs to another data directory.
    #[error(
        "this drive id belongs to another data directory; start the host with the original directory. If that is lost, \
         empty this directory, start with a new id (see `stria cluster token`), and remove the old id with \
         `stria cluster remove-node`; a pair needs `stria cluster recover` on its other host first. If this is a \
         new host with a name, the name stands for an id that is taken; choose another"
    )]
    DifferentStore,
    /// The cluster has seen a later incarnation of the drive.
    #[error(
        "the cluster has seen a later restart of this drive: either its data directory is an old copy, or another \
         process uses its id\nhint: start the original; if most drives were restored, start every host with \
         --from-copies; otherwise replace this drive"
    )]
    StaleIncarnation,
    /// The drive does not exist, or has restarted since it was observed.
    #[error("the drive does not exist or has restarted")]
    NoSuchDrive,
    /// The drive was removed from the cluster.
    #[error(
        "this drive was removed from the cluster; to use it again, empty its directory or erase its device, and add it as a new drive with a new id; a host with --data needs another --node-id and a join token"
    )]
    Removed,
    /// The change was decided on an older map and no longer applies.
    #[error("the state of the drive has changed in the meantime")]
    Outdated,
    /// The drive still stores PGs.
    #[error("this drive still stores placement groups")]
    HasPgs,
    /// Some PG has not reported that it has no fragments on the drive.
    #[error("this drive may still store fragments of erasure-coded objects")]
    HasFragments,
    /// The change does not apply to a witness.
    #[error("this drive is a witness and stores no data; it can be stopped at any time")]
    Witness,
    /// The cluster would tolerate no drive failure without this witness.
    #[error("without this witness the cluster would tolerate no drive failure; add another drive first")]
    WitnessNeeded,
    /// An admin command with the same signature was already applied.
    #[error(
        "rejected a replayed admin request: its signature was already used; sign each request separately"
    )]
    Replayed,
    /// Some drive has not recorded the version that is to be activated in its data directory.
    #[error("not all drives have prepared for the new protocol version")]
    NotPrepared,
    /// A hold exists already.
    #[error(
        "the cluster is on hold already\nhint: wait until that hold ends, or run `stria cluster release`"
    )]
    HoldExists,
    /// The hold has ended.
    #[error(
        "the hold has expired, or was released already\nhint: copies that were not finished by then may be inconsistent; make them again under a longer hold"
    )]
    NoSuchHold,
    /// A setting of the storage policy is impossible.
    #[error(transparent)]
    Policy(#[from] PolicyError),
}

impl ClusterMap {
    /// Returns the mapping of a PG, or `None` if the PG has not been placed yet.
    #[must_use]
    pub fn mapping(&self, pg: PgId) -> Option<&Arc<PgMapping>> {
        self.pgs.get(usize::from(pg.0)).filter(|mapping| !mapping.acting.is_empty())
    }

    /// Returns the drives that are [meant to store data](Drive::is_storage).
    pub fn storage_drives(&self) -> impl Iterator<Item = (DriveId, &Drive)> {
        self.drives.iter().filter(|(_, drive)| drive.is_storage()).map(|(id, drive)| (*id, drive))
    }

    /// Whether the PGs have been placed. All PGs get their first mappings in one change.
    #[must_use]
    pub fn has_mappings(&self) -> bool {
        self.pgs.iter().any(|mapping| !mapping.acting.is_empty())
    }

    /// Returns the map for a data directory that was detached from its cluster, such as a backup.
    /// The epochs are kept, so that a cluster bootstrapped from it continues after the epochs in
    /// its WAL.
    #[must_use]
    pub fn without_drives(&self) -> Self {
        let pgs = self
            .pgs
            .iter()
            .map(|mapping| Arc::new(PgMapping { epoch: mapping.epoch, ..PgMapping::default() }));
        Self { pgs: pgs.collect(), ..Self::default() }
    }

    /// Whether a drive may serve or forward client requests: it is up or shutting down gracefully.
    /// A drive that is down may have stale buckets and accounts.
    #[must_use]
    pub fn is_participating(&self, id: DriveId) -> bool {
        self.drives.get(&id).is_some_and(|drive| drive.is_up || drive.is_stopping)
    }

    /// Returns the process of each drive that participates.
    pub fn participating_processes(&self) -> impl Iterator<Item = ProcessId> {
        let participates =
            |drive: &&Drive| (drive.is_up || drive.is_stopping) && drive.state != DriveState::Removed;
        self.drives.values().filter(participates).map(|drive| drive.process_id)
    }

    /// Whether some PG has this drive in its acting set and no other replica that is up.
    #[must_use]
    pub fn is_last_replica(&self, id: DriveId) -> bool {
        let is_other_up =
            |other: &DriveId| *other != id && self.drives.get(other).is_some_and(|drive| drive.is_up);
        self.pgs.iter().any(|mapping| mapping.acting.contains(&id) && !mapping.acting.iter().any(is_other_up))
    }

    /// Whether a drive exists and is up.
    #[must_use]
    pub fn is_up(&self, id: DriveId) -> bool {
        self.drives.get(&id).is_some_and(|drive| drive.is_up)
    }

    /// Counts those of `drives` that are up.
    #[must_use]
    pub fn count_up_drives(&self, drives: &[DriveId]) -> usize {
        drives.iter().filter(|id| self.is_up(**id)).count()
    }

    /// Whether enough replicas of a PG are up to peer and to commit, and peering is not blocked.
    #[must_use]
    pub fn has_quorum(&self, mapping: &PgMapping) -> bool {
        let can_commit = self.count_up_drives(&mapping.acting) >= quorum::write(mapping.acting.len())
            && (!self.is_pair() || self.pair().is_up_on_both_hosts(mapping));
        can_commit && self.redundancy().can_peer(mapping) && !mapping.is_blocked
    }

    /// Returns the rules for PGs that lack replicas.
    #[must_use]
    pub fn redundancy(&self) -> PgRedundancy<'_> {
        PgRedundancy(self)
    }

    /// Returns the map that results from `change`.
    ///
    /// # Errors
    /// See [`MapError`].
    pub fn apply(&self, change: &MapChange) -> Result<Self, MapError> {
        let mut next = self.with_change(change)?;
        // The entries of older logs must have the same effect on every drive.
        if next.supports(Feature::ReForming) {
            sync::update_in_sync_replicas(&mut next, self);
        }
        if !have_same_topology(self, &next) || crate::policy::can_widen_since(&next, self) {
            next.topology += 1;
            next.update_automatic_settings();
            crate::erasure::update_evacuation(&mut next, self);
        }
        next.compiled = SharedTopology::of(&next);
        Ok(next)
    }

    fn with_change(&self, change: &MapChange) -> Result<Self, MapError> {
        let mut next = self.clone();
        match change {
            MapChange::RegisterDrive(id, drive) => register_drive(&mut next, *id, drive)?,
            MapChange::RegisterDrives(drives) => register_drives(&mut next, drives)?,
            MapChange::Admin(signature, _) if has_seen_signature(self, signature) => {
                return Err(MapError::Replayed);
            }
            MapChange::Admin(signature, change) => {
                next = self.with_change(change)?;
                record_signature(&mut next, signature);
            }
            MapChange::PauseRebalance(rebalance_paused) => next.rebalance_paused = *rebalance_paused,
            MapChange::BeginHold(hold) => crate::hold::begin(&mut next, *hold)?,
            MapChange::EndHold(id) => crate::hold::end(&mut next, *id)?,
            MapChange::SetSlow { drive, incarnation, is_slow } => {
                drive_with_incarnation(&mut next, *drive, *incarnation)?.is_slow = *is_slow;
                if *is_slow {
                    next.sync.mark_out_of_sync(*drive);
                }
            }
            MapChange::SetWrongClock { drive, incarnation, is_wrong } => {
                drive_with_incarnation(&mut next, *drive, *incarnation)?.has_wrong_clock = *is_wrong;
            }
            MapChange::Shutdown { drive, incarnation } => {
                let known = running_drive(&mut next, *drive, *incarnation)?;
                (known.is_up, known.is_stopping) = (false, true);
                next.sync.mark_out_of_sync(*drive);
            }
            MapChange::Stopped { drive, incarnation, active } => {
                stop_drive(&mut next, *drive, *incarnation, active)?
            }
            MapChange::SetLiveness { drive, incarnation, is_up } => {
                set_liveness(
                    &mut next,
                    DriveLiveness { drive: *drive, incarnation: *incarnation, is_up: *is_up },
                )?;
            }
            MapChange::SetLivenessOfDrives(drives) => {
                drives.iter().for_each(|liveness| set_liveness(&mut next, *liveness).unwrap_or_default());
            }
            MapChange::StartRejoin(drives) => sync::start_rejoin(&mut next, drives),
            MapChange::ReportSync(report) => sync::apply_sync_report(&mut next, report),
            MapChange::RecordPositions(positions) => crate::position::record_positions(&mut next, positions),
            MapChange::SetSpace(changes) => crate::space::set_space(&mut next, changes),
            MapChange::Replace { old, new } => replace_drive(&mut next, *old, *new)?,
            MapChange::SetExceptions(changes) => crate::balance::set_exceptions(&mut next, changes),
            MapChange::SetState(id, state) => next.set_state(*id, *state)?,
            MapChange::Version(change) => crate::version::change_version(&mut next, *change)?,
            MapChange::SetPolicy(change) => next.change_policy(*change)?,
            MapChange::Recover(recovery) => next.recover(recovery)?,
            MapChange::StartGeneration(generation, lost) => {
                next = Self { generation: *generation, hold: None, ..self.after_reset(lost)? };
                next.drives.values_mut().for_each(|drive| drive.position.last.applied = Default::default());
            }
            MapChange::RecoverFromCopies(recovery) => recovery.apply_to(&mut next),
            MapChange::MarkHistory(_) => {}
            MapChange::SetExclusion(exclusion) => {
                crate::exclusion::set_exclusion(&mut next, exclusion.as_ref())
            }
            MapChange::ResumeRecovery => crate::recovery::resume_recovered_pgs(&mut next),
            MapChange::FinishRecovery(pgs) => crate::recovery::finish_recovery(&mut next, pgs),
            MapChange::PreferPrimary(pg, drive) => drop(next.preferred_primaries.insert(*pg, *drive)),
            MapChange::Erasure(change) => crate::erasure::change_erasure(&mut next, change)?,
            MapChange::SetMappings(mappings) => {
                for (pg, mapping) in mappings {
                    next.set_mapping(usize::from(*pg), mapping);
                }
            }
        }
        Ok(next)
    }

    fn set_state(&mut self, id: DriveId, state: DriveState) -> Result<(), MapError> {
        let drive = self.drives.get(&id).ok_or(MapError::NoSuchDrive)?;
        if drive.state == DriveState::Removed {
            return Err(MapError::Removed);
        }
        if drive.state == DriveState::Witness && ![DriveState::Leaving, DriveState::Removed].contains(&state)
        {
            return Err(MapError::Witness);
        }
        let stays = |drive: &&Drive| !matches!(drive.state, DriveState::Leaving | DriveState::Removed);
        if drive.state == DriveState::Witness
            && self.drives.values().filter(stays).count() == crate::REPLICATION_FACTOR
        {
            return Err(MapError::WitnessNeeded);
        }
        if state == DriveState::Leaving && self.pair().is_last_drive_of_pair(id) {
            return Err(PolicyError::IsPair.into());
        }
        if state == DriveState::Removed && self.pgs.iter().any(|mapping| mapping.includes(id)) {
            return Err(MapError::HasPgs);
        }
        if state == DriveState::Removed && drive.state == DriveState::Leaving && self.unevacuated_pgs() > 0 {
            return Err(MapError::HasFragments);
        }
        // A previous leader may have decided this from an older map.
        let is_outdated = match state {
            DriveState::Out => drive.is_up || drive.state != DriveState::Active,
            DriveState::Removed => drive.state != DriveState::Leaving,
            _ => false,
        };
        if is_outdated {
            return Err(MapError::Outdated);
        }
        if state == DriveState::Removed {
            self.sync.mark_out_of_sync(id);
        }
        self.drives.entry(id).and_modify(|drive| drive.state = state);
        Ok(())
    }

    fn set_mapping(&mut self, pg: usize, mapping: &PgMapping) {
        if self.pgs.len() <= pg {
            self.pgs.resize_with(pg + 1, Arc::default);
        }
        if self.pgs[pg].epoch.checked_add(1) == Some(mapping.epoch) {
            return begin_epoch(self, pg, mapping.clone());
        }
        let known = &mut self.pgs[pg];
        // Other changes set these fields, and the proposer may have missed one.
        let PgMapping { stopped_epoch, in_sync, mut former, .. } = PgMapping::clone(known);
        former.retain(|id| mapping.former.contains(id));
        let mapping = &PgMapping { stopped_epoch, in_sync, former, ..mapping.clone() };
        let PgMapping { last_acting, former, learners, transfer_target, is_blocked, is_stalled, .. } =
            mapping.clone();
        let next = PgMapping {
            last_acting,
            former,
            learners,
            transfer_target,
            is_blocked,
            is_stalled,
            ..PgMapping::clone(known)
        };
        if *mapping == next
            && (mapping.last_acting == known.last_acting || mapping.last_acting == known.acting)
        {
            *known = Arc::new(next);
        }
    }
}

/// Replaces the mapping of `pg` with `next`, which has the following epoch.
fn begin_epoch(map: &mut ClusterMap, pg: usize, mut next: PgMapping) {
    let known = &map.pgs[pg];
    if !map.pair().admits_acting_set(known, &next.acting) {
        return;
    }
    // Take `last_acting` from the map, not from the proposal. The proposer may have missed that
    // the previous epoch was activated, and would then name replicas that lack the records
    // committed in that epoch.
    if !known.last_acting.is_empty() {
        next.last_acting.clone_from(&known.last_acting);
    }
    next.stopped_epoch = known.stopped_epoch;
    next.in_sync.clone_from(&known.in_sync);
    if map.is_pair() {
        // A new member may be the only replica of its host, whatever the state of its drive.
        next.in_sync.extend(next.acting.iter().filter(|id| !known.last_acting.contains(id)));
    }
    map.pgs[pg] = Arc::new(next);
}

/// Whether both maps agree in everything that [`ClusterMap::topology`] covers.
fn have_same_topology(map: &ClusterMap, other: &ClusterMap) -> bool {
    let mut pairs = map.drives.iter().zip(&other.drives);
    map.policy == other.policy
        && map.drives.len() == other.drives.len()
        && pairs.all(|((id, drive), (other_id, other))| id == other_id && drive.is_placed_like(other))
}

#[cfg(test)]
mod tests;
