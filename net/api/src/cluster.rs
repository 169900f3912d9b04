//! The JSON responses of the `/cluster` routes.
//!
//! The server, the CLI, the metrics page and the load generator all use these types. Field names
//! are part of the public admin API. Drives are identified by their ids.

use std::fmt;

use serde::{Deserialize, Serialize};
use stria_placement::{DriveId, DriveName, DriveNames, DriveState, Fullness, Location, SyncState};

use crate::{
    erasure::ErasureStatus,
    operations::{ClusterSettings, FailuresTolerated},
};

/// The state of the cluster as one drive sees it. Response of `GET /cluster/status`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// The drive that produced this response.
    pub reported_by: u16,
    /// The Raft leader; `None` if there is none, or the reporting drive is partitioned from it.
    pub leader: Option<u16>,
    /// The Raft voters.
    pub voters: Vec<u16>,
    /// The current Raft term of the reporting drive.
    #[serde(default)]
    pub raft_term: u64,
    /// The index of the last Raft entry that the reporting drive knows to be committed.
    #[serde(default)]
    pub raft_commit_index: u64,
    /// Whether an operator has paused rebalancing. Failover still happens.
    pub is_rebalance_paused: bool,
    /// The operator's hold, if there is one.
    pub hold: Option<HoldStatus>,
    /// Number of replicas that each PG must keep when a drive is removed.
    pub min_replicas: usize,
    /// Number of placement groups (PGs).
    pub pgs: usize,
    /// Number of PGs with a backfill or a primary transfer in progress.
    pub pgs_moving: usize,
    /// Number of PGs that rebalancing has yet to move.
    pub pgs_misplaced: usize,
    /// Number of PGs with too few usable replicas.
    pub pgs_degraded: u64,
    /// Number of PGs whose primary is down, that have no quorum, or that make no progress.
    pub pgs_unavailable: usize,
    /// Number of PGs that refuse new data, because they have fewer copies than `min_copies`.
    pub pgs_below_min_copies: usize,
    /// Number of PGs that were restarted from a single survivor, and wait for `recover --resume`.
    pub pgs_frozen: usize,
    /// Number of replicas that are down, out of sync, incomplete or corrupt.
    pub replicas_missing: u64,
    /// A lower bound of the log records that drives which are not in sync lack.
    pub records_at_risk: u64,
    /// Number of replicas with known corruption.
    pub replicas_corrupt: u64,
    /// The ids of the unavailable PGs.
    pub unavailable_pgs: Vec<u16>,
    /// The buckets that use an unavailable PG, up to 1,000 of them.
    pub unavailable_buckets: Vec<String>,
    /// All drives that have not been removed.
    pub drives: Vec<DriveStatus>,
    /// The storage settings.
    pub settings: ClusterSettings,
    /// The further failures that the cluster survives now.
    pub failures_tolerated: Vec<FailuresTolerated>,
    /// The hardware that several drives of the reporting host share.
    #[serde(default)]
    pub shared_hardware: Vec<SharedHardware>,
    /// The state of the erasure-coded objects, summed over the reachable drives.
    pub erasure: ErasureStatus,
    /// Number of PGs whose objects `erasure` may omit or show with outdated margins, because the
    /// PGs are unavailable or still counting.
    #[serde(default)]
    pub pgs_uncounted: usize,
    /// Number of PGs that may still have fragments on drives that are being removed.
    pub pgs_unevacuated: usize,
    /// The percentage of their rows that the running backfills have copied; `None` without any.
    pub backfill_percent: Option<u64>,
    /// The time that the slowest running backfill still needs, if that is known.
    pub backfill_eta_seconds: Option<u64>,
    /// Number of PGs whose backfill is running or has yet to start.
    pub pgs_to_backfill: u64,
    /// The percentage of the PGs of the whole recovery that are done; `None` without one.
    pub recovery_percent: Option<u64>,
    /// The time that all running and waiting backfills still need, if that is known.
    pub recovery_eta_seconds: Option<u64>,
    /// The rebalance rate of the cluster, or else of the reporting host; `None` without a limit.
    pub rebalance_bytes_per_second: Option<u64>,
    /// The bytes of large objects that still fit, after redundancy.
    pub usable_bytes: u64,
    /// Whether the reporting host serves only reads, because it lacks a quorum.
    pub is_read_only: bool,
    /// Whether the operator lets the reporting host serve reads that may be stale.
    pub serves_stale_reads: bool,
}

/// A pause of all work that moves or deletes data. Response of `POST /cluster/hold`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HoldStatus {
    /// The id with which exactly this hold can be released.
    pub id: u32,
    /// Whether the changes of clients are refused too.
    pub pauses_writes: bool,
    /// The time until the hold expires.
    pub seconds_left: u64,
}

impl ClusterStatus {
    /// Whether the cluster is a pair, and no drive of one of its hosts is up.
    #[must_use]
    pub fn is_broken_pair(&self) -> bool {
        let up = self.drives.iter().filter(|drive| drive.is_up);
        let hosts = Vec::from_iter(up.map(|drive| DriveId(drive.drive_id).host()));
        self.settings.is_pair && self.leader.is_none() && hosts.iter().all(|host| *host == hosts[0])
    }

    /// Returns the drive with this id.
    #[must_use]
    pub fn drive(&self, id: u16) -> Option<&DriveStatus> {
        self.drives.iter().find(|drive| drive.drive_id == id)
    }

    /// Returns the names of all drives.
    #[must_use]
    pub fn names(&self) -> DriveNames {
        DriveNames(self.drives.iter().map(|drive| (DriveId(drive.drive_id), drive.name.clone())).collect())
    }

    /// Counts the drives that match `predicate`.
    pub fn count_drives(&self, predicate: impl Fn(&DriveStatus) -> bool) -> usize {
        self.drives.iter().filter(|drive| predicate(drive)).count()
    }

    /// Whether the cluster has a leader and all PGs are available.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.leader.is_some() && self.pgs_unavailable == 0
    }
}

/// The state of one drive. Optional statistics are `None` while the drive is unreachable.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DriveStatus {
    /// The drive's id.
    pub drive_id: u16,
    /// The drive's host and path.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "crate::openapi::DriveName"))]
    pub name: DriveName,
    /// The address of its host's peer port.
    pub address: String,
    /// The drive's administrative state.
    pub state: DriveRole,
    /// Whether the drive is up.
    pub is_up: bool,
    /// Whether the drive has every acknowledged write that it should have.
    #[cfg_attr(test, schemars(with = "String"))]
    pub sync: SyncState,
    /// Whether the drive is the Raft leader.
    pub is_leader: bool,
    /// Whether the drive is so slow that its primaries were moved.
    pub is_slow: bool,
    /// Whether the drive is out of space.
    pub is_full: bool,
    /// The highest threshold that the drive's usage has reached.
    #[cfg_attr(test, schemars(with = "String"))]
    pub fullness: Fullness,
    /// Whether writes continue without the drive, because it is full and most others are not.
    pub is_bypassed: bool,
    /// The percentage by which the drive's weight is lowered, because it is short of space.
    pub weight_cut_percent: u8,
    /// How full the drive's fullest shard is. New data is refused at 95.
    pub used_percent: Option<u8>,
    /// The bytes that new data can still take on the drive.
    pub available_bytes: Option<u64>,
    /// Whether its host's wall clock is far from the cluster time.
    pub has_wrong_clock: bool,
    /// How far its host's wall clock is ahead of the cluster time.
    pub clock_offset_seconds: Option<f64>,
    /// While its host is excluded, one drive of each host to which a link is broken.
    pub broken_links: Vec<u16>,
    /// Number of shards.
    pub shards: u16,
    /// Number of times that the drive has started.
    pub incarnation: u64,
    /// The drive's zone; empty if none is configured.
    pub zone: String,
    /// The drive's region, rack and host.
    #[cfg_attr(test, schemars(with = "crate::openapi::Location"))]
    pub location: Location,
    /// The drive's share of the data, relative to the weights of the other drives.
    pub weight: u16,
    /// Number of PGs of which the drive holds a replica.
    pub pgs: usize,
    /// Number of PGs of which the drive is the primary.
    pub primary_pgs: usize,
    /// Number of PGs that are being backfilled to the drive.
    pub pgs_backfilling: u64,
    /// Number of the drive's replicas with known corruption.
    pub corrupt_replicas: Option<u64>,
    /// Number of log records that the drive's primaries have yet to replicate.
    pub lag_records: Option<u64>,
    /// Bytes in use on the drive's volumes.
    pub used_bytes: Option<u64>,
    /// WAL flush latency of the slowest shard, in milliseconds. Also `None` while the drive is
    /// idle.
    pub flush_ms: Option<f64>,
    /// The coded objects whose primary is this drive, and the fragments that it holds.
    pub erasure: Option<ErasureStatus>,
}

impl DriveStatus {
    /// Returns the reason why the drive does not take its share of new writes, if there is one.
    #[must_use]
    pub fn problem(&self) -> Option<&'static str> {
        let problems = [
            (!self.is_up, "the cluster has marked it down"),
            (self.is_full || self.is_bypassed, "it is full"),
            (self.is_slow, "it is much slower than the others"),
            (self.sync != SyncState::InSync, "it is out of sync"),
        ];
        problems.into_iter().find_map(|(applies, problem)| applies.then_some(problem))
    }

    /// Returns the drive's id and name, for messages.
    #[must_use]
    pub fn describe(&self) -> String {
        self.name.describe(DriveId(self.drive_id))
    }
}

/// A drive's [`DriveState`] in the admin API, which is independent of the stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DriveRole {
    /// The drive stores PGs and can be a primary.
    #[default]
    Active,
    /// The drive stores PGs, but its primaries are moved to other drives.
    Drained,
    /// The drive takes part in Raft but stores no PGs.
    Witness,
    /// The drive has been down for so long that its replicas are rebuilt elsewhere.
    Out,
    /// The drive's PGs are being moved away so that it can be removed.
    Leaving,
    /// The drive has been removed permanently.
    Removed,
}

impl From<DriveState> for DriveRole {
    fn from(state: DriveState) -> Self {
        match state {
            DriveState::Active => Self::Active,
            DriveState::Drained => Self::Drained,
            DriveState::Witness => Self::Witness,
            DriveState::Out => Self::Out,
            DriveState::Leaving => Self::Leaving,
            DriveState::Removed => Self::Removed,
        }
    }
}

impl fmt::Display for DriveRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Response of `GET /cluster/health`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterHealth {
    /// `ok` if the cluster has a leader and all PGs are available, otherwise `failing`.
    pub status: String,
    /// Whether the cluster has a Raft leader.
    pub has_leader: bool,
    /// Number of drives.
    pub drives: usize,
    /// Number of drives that are up.
    pub drives_up: usize,
    /// Number of drives that are out of space.
    pub drives_full: usize,
    /// Number of PGs with too few usable replicas.
    pub pgs_degraded: u64,
    /// Number of PGs that cannot serve requests.
    pub pgs_unavailable: usize,
    /// The further failures that the cluster survives now.
    pub failures_tolerated: Vec<FailuresTolerated>,
    /// The state of the erasure-coded objects.
    pub erasure: ErasureStatus,
}

impl From<&ClusterStatus> for ClusterHealth {
    fn from(status: &ClusterStatus) -> Self {
        let is_degraded = status.pgs_degraded > 0 || status.erasure.degraded_bytes > 0;
        let summary = match (status.is_available(), is_degraded) {
            (false, _) => "failing",
            (true, true) => "degraded",
            (true, false) => "ok",
        };
        Self {
            status: summary.to_owned(),
            has_leader: status.leader.is_some(),
            drives: status.drives.len(),
            drives_up: status.count_drives(|drive| drive.is_up),
            drives_full: status.count_drives(|drive| drive.is_full),
            pgs_degraded: status.pgs_degraded,
            pgs_unavailable: status.pgs_unavailable,
            failures_tolerated: status.failures_tolerated.clone(),
            erasure: status.erasure.clone(),
        }
    }
}

/// The PG of an object key and the drives that store it. Response of `GET /cluster/placement`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ObjectPlacement {
    /// The PG's id.
    pub pg: u16,
    /// The PG's current epoch.
    pub epoch: u32,
    /// The PG's primary.
    pub primary: u16,
    /// The acting set: the drives whose replicas count towards the quorum.
    pub acting: Vec<u16>,
    /// The drives that are being backfilled in order to join the acting set.
    pub learners: Vec<u16>,
    /// The hosts and paths of these drives.
    #[cfg_attr(test, schemars(with = "std::collections::BTreeMap<u16, crate::openapi::DriveName>"))]
    pub names: DriveNames,
}

/// The state of one PG and of its replicas. Response of `GET /cluster/pgs/ID`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PgDetail {
    /// The PG's id.
    pub pg: u16,
    /// The state of the primary, such as `active` or `peering`; `unknown` if it did not report one.
    pub state: String,
    /// The PG's current epoch.
    pub epoch: u32,
    /// The primary of that epoch.
    pub primary: u16,
    /// The acting set: the drives whose replicas count towards the quorum.
    pub acting: Vec<u16>,
    /// The acting set of the last epoch in which the PG was active.
    pub last_acting: Vec<u16>,
    /// The drives that are being backfilled in order to join the acting set.
    pub learners: Vec<u16>,
    /// The drive to which the primary role is being transferred, if any.
    pub transfer_target: Option<u16>,
    /// The reason why the PG cannot serve requests; `None` if it can.
    pub blocker: Option<String>,
    /// One entry for each drive in `acting`, `last_acting` or `learners`.
    pub replicas: Vec<ReplicaDetail>,
}

/// The progress of one replica of a PG.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReplicaDetail {
    /// The drive that stores the replica.
    pub drive_id: u16,
    /// That drive's host and path.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "crate::openapi::DriveName"))]
    pub name: DriveName,
    /// Whether that drive is up.
    pub is_up: bool,
    /// The replica's own view; `None` if its drive did not respond.
    pub reported: Option<ReplicaState>,
    /// The last record that the replica has acknowledged to the primary in this epoch. `None` if
    /// the primary is not replicating or did not respond.
    pub acknowledged: Option<LogPosition>,
    /// Whether the primary considers the replica caught up. `None` like `acknowledged`.
    pub is_caught_up: Option<bool>,
}

/// The state that a replica reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReplicaState {
    /// The replica's state, such as `active`, `replica` or `backfilling`.
    pub state: String,
    /// The newest epoch that the replica has seen.
    pub epoch: u32,
    /// The last record in the replica's log.
    pub last: LogPosition,
    /// The last record that the replica knows to be committed.
    pub committed: LogPosition,
    /// Whether the replica has all rows. If not, it needs a backfill.
    pub is_complete: bool,
}

/// A position in a PG's log. Displayed as `epoch.index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LogPosition {
    /// The epoch in which the record was written.
    pub epoch: u32,
    /// The record's index within that epoch.
    pub index: u64,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.index)
    }
}

/// A disk, controller or server whose failure would affect several drives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SharedHardware {
    /// Its name, such as `disk sda`.
    pub name: String,
    /// The drives on it.
    pub drives: Vec<u16>,
    /// Whether the host has `--allow-shared-drives`. The failures tolerated then count these drives
    /// as independent, and otherwise as failing together.
    pub is_allowed: bool,
}

/// Response of `POST /cluster/token`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JoinTokenResponse {
    /// The join token.
    pub token: String,
    /// The token's expiry time, in seconds since the Unix epoch.
    pub valid_until_s: u64,
    /// The addresses at which the new host looks for the cluster.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// An example command that starts a new host with this token.
    pub command: String,
}

/// A client lock with its holders and waiters. Response of `GET /cluster/locks/NAME`, and an
/// element of the response of `GET /cluster/locks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LockStatus {
    /// The account that owns the lock. Present only in listings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The lock's name.
    pub name: String,
    /// The number of slots, if this is a lock or a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<u16>,
    /// The number of parties, if this is a barrier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parties: Option<u16>,
    /// The granted requests.
    pub holders: Vec<LockRequestStatus>,
    /// The waiting requests, oldest first.
    pub waiting: Vec<LockRequestStatus>,
}

/// One client's request for a lock. Response of acquiring or renewing it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LockRequestStatus {
    /// The id with which the client renews or releases the request.
    pub ticket: u64,
    /// The name that the client chose for the requesting task.
    pub owner: String,
    /// Whether the request has been granted.
    pub holds: bool,
    /// The fencing token, once the request has been granted.
    pub fence: Option<u64>,
    /// Number of waiting requests ahead of this one.
    pub ahead: usize,
    /// The lease duration.
    pub lease_seconds: u32,
}
