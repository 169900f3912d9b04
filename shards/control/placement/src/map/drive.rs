//! A drive's identity, and its entry in the cluster map.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::MapError;
use crate::{DriveName, DriveSpace, Location, RecordedPosition, topology::names};

/// Placement weight of a drive that has no `--weight`.
pub const DEFAULT_WEIGHT: u16 = 100;

/// Identifies a drive within its cluster. Ids start at 1 and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DriveId(pub u16);

/// The drives of one host have the ids `host_id + DRIVE_ID_STRIDE * slot`.
pub const DRIVE_ID_STRIDE: u16 = 256;

impl DriveId {
    /// Returns the host that has formatted this drive.
    #[must_use]
    pub fn host(self) -> HostId {
        HostId(self.0 % DRIVE_ID_STRIDE)
    }

    /// Whether the host with the id `host` may run this drive. A host whose id is not below
    /// [`DRIVE_ID_STRIDE`] has only the drive with that id.
    #[must_use]
    pub fn belongs_to(self, host: HostId) -> bool {
        self == host.first_drive() || self.0 % DRIVE_ID_STRIDE == host.0
    }
}

impl fmt::Display for DriveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a host within its cluster. Ids start at 1; a standalone server has 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostId(pub u16);

impl HostId {
    /// Returns the id of the drive in this host's first slot. That drive may have been removed.
    #[must_use]
    pub fn first_drive(self) -> DriveId {
        DriveId(self.0)
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies one run of a host's server. It is random, and 0 if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId(pub u64);

impl ProcessId {
    fn is_unknown(&self) -> bool {
        self.0 == 0
    }
}

/// The administrative state of a drive. It is independent of whether the drive is up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveState {
    /// The drive stores PGs and can be their primary.
    #[default]
    Active,
    /// The drive keeps its PGs, but is primary only if no other replica is up. It can be stopped
    /// without a failover.
    Drained,
    /// The drive votes in Raft and stores no PGs. It breaks ties in a cluster with two storage
    /// drives.
    Witness,
    /// The drive has been down for so long that its PGs are backfilled to other drives, if there
    /// are enough. It becomes active again when it comes back up.
    Out,
    /// The drive is being decommissioned: its PGs are moving to other drives.
    Leaving,
    /// The drive has left the cluster permanently and stores nothing.
    Removed,
}

/// The public identifiers of the keys with which a drive has last started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveKeys {
    /// The drive's own Ed25519 key, in base64. It never changes.
    pub public: String,
    /// The ids of the cluster secrets that the drive has.
    pub secrets: Vec<u32>,
    /// The ids of the root encryption keys that the drive has.
    pub roots: Vec<String>,
}

impl DriveKeys {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the members that do not have the root key `id`. It may encrypt data once there are none.
pub fn drives_without_root_key<'a>(
    drives: &'a BTreeMap<DriveId, Drive>,
    id: &'a str,
) -> impl Iterator<Item = DriveId> + 'a {
    let lacks = move |drive: &Drive| {
        drive.state != DriveState::Removed && !drive.keys.roots.iter().any(|it| it == id)
    };
    drives.iter().filter(move |(_, drive)| lacks(drive)).map(|(id, _)| *id)
}

/// A drive's entry in the cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// Address on which the drive's host accepts peer connections, as `HOST:PORT`.
    pub address: String,
    /// The process in which this incarnation runs. All drives of a host share it.
    #[serde(default, skip_serializing_if = "ProcessId::is_unknown")]
    pub process_id: ProcessId,
    /// Number of shards. A host with one drive has a shard on each data core.
    #[serde(rename = "cores")]
    pub shards: u16,
    /// UUID of the drive's data directory, as 32 hex digits.
    pub store: String,
    /// Counts the starts of the drive.
    pub incarnation: u64,
    /// Whether the supervisor receives the drive's heartbeats.
    pub is_up: bool,
    /// Whether the drive is much slower than its peers. A slow drive keeps its PGs, but is primary
    /// only if no other replica is up. A restart clears the flag.
    pub is_slow: bool,
    /// Whether the wall clock of the drive's host is far from that of the majority. Such a drive is
    /// treated like a slow one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_wrong_clock: bool,
    /// Whether the drive is shutting down gracefully. Its PGs fail over, and its host keeps
    /// forwarding client requests to the new primaries.
    pub is_stopping: bool,
    /// Whether [`Stopped`](super::MapChange::Stopped) has permanently ended this incarnation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_stopped: bool,
    /// The administrative state.
    pub state: DriveState,
    /// The zone, between the region and the rack of `location`. Empty if none was configured.
    pub zone: String,
    /// Relative share of PGs that the drive stores. 0 means [`DEFAULT_WEIGHT`].
    pub weight: u16,
    /// The drive whose place in every ranking this one has inherited by replacing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_id: Option<DriveId>,
    /// The supervisor's decisions about the drive's free space. They outlast restarts.
    #[serde(default, skip_serializing_if = "DriveSpace::is_default")]
    pub space: DriveSpace,
    /// How far the drive is known to have got.
    #[serde(default, skip_serializing_if = "RecordedPosition::is_default")]
    pub position: RecordedPosition,
    /// Random ids of the drive's recent boots, oldest first. They reveal a data directory that was
    /// restored from an old copy: it lacks the last boot id that the cluster has seen.
    pub boot_ids: Vec<u64>,
    /// The region, rack and host.
    #[serde(default, skip_serializing_if = "Location::is_empty")]
    pub location: Location,
    /// The host and the path, as operators know them.
    #[serde(default, skip_serializing_if = "DriveName::is_empty")]
    pub name: DriveName,
    /// The keys by which peers authenticate the drive, and those that it can use.
    #[serde(default, skip_serializing_if = "DriveKeys::is_empty")]
    pub keys: DriveKeys,
    /// The largest replicated metadata that the drive accepts, in bytes. Only a raw drive has a
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_limit_bytes: Option<u64>,
    /// While the drive's host is [excluded](crate::HostExclusion), one drive of each host to which
    /// its link is broken. Otherwise the list is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_links: Vec<DriveId>,
}

impl Drive {
    /// Whether the operator intends the drive to store data. It may be down or out.
    #[must_use]
    pub fn is_storage(&self) -> bool {
        matches!(self.state, DriveState::Active | DriveState::Drained | DriveState::Out)
    }

    /// Whether placement assigns replicas and fragments to the drive. It may be down.
    #[must_use]
    pub fn is_target(&self) -> bool {
        matches!(self.state, DriveState::Active | DriveState::Drained)
    }

    /// Whether placement treats both entries alike.
    pub(crate) fn is_placed_like(&self, other: &Self) -> bool {
        (self.state, self.weight, self.shards, names(self))
            == (other.state, other.weight, other.shards, names(other))
            && (self.placement_id, self.space.weight_cut_percent)
                == (other.placement_id, other.space.weight_cut_percent)
    }

    /// Whether the drive is a preferred primary, provided that it is up.
    #[must_use]
    pub fn is_preferred_primary(&self) -> bool {
        self.state == DriveState::Active
            && !self.is_slow
            && !self.has_wrong_clock
            && !self.space.is_bypassed
            && !self.is_excluded()
    }

    /// Whether the drive's host is [excluded](crate::HostExclusion).
    #[must_use]
    pub fn is_excluded(&self) -> bool {
        !self.broken_links.is_empty()
    }

    /// Whether both entries describe the same start of a drive.
    #[must_use]
    pub fn is_same_start(&self, other: &Self) -> bool {
        self.process_id == other.process_id
            && self.incarnation == other.incarnation
            && self.boot_ids == other.boot_ids
    }

    /// Checks that `next` is a restart of this drive with the same, current data directory.
    ///
    /// # Errors
    /// [`MapError::DifferentStore`], [`MapError::Removed`] or [`MapError::StaleIncarnation`].
    pub fn check_restart(&self, next: &Self) -> Result<(), MapError> {
        let is_known = |boot_id: &u64| next.boot_ids.contains(boot_id);
        match () {
            // This comes first, because the original data directory would not help either.
            () if self.state == DriveState::Removed => Err(MapError::Removed),
            () if self.store != next.store || self.keys.public != next.keys.public => {
                Err(MapError::DifferentStore)
            }
            () if self.incarnation > next.incarnation || !self.boot_ids.last().is_none_or(is_known) => {
                Err(MapError::StaleIncarnation)
            }
            () => Ok(()),
        }
    }
}
