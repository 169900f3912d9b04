//! A node's identity, and its entry in the cluster map.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::MapError;
use crate::{DriveName, DriveSpace, Location, RecordedPosition};

/// Placement weight of a node that has no `--weight`.
pub const DEFAULT_WEIGHT: u16 = 100;

/// Identifies a node within its cluster. Ids start at 1 and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DriveId(pub u16);

/// The nodes of one host have the ids `host_id + DRIVE_ID_STRIDE * slot`.
pub const DRIVE_ID_STRIDE: u16 = 256;

impl DriveId {
    /// Whether the host with the id `host` may run this node. A host whose id is not below
    /// [`DRIVE_ID_STRIDE`] has only the node with that id.
    #[must_use]
    pub fn belongs_to(self, host: Self) -> bool {
        self == host || self.0 % DRIVE_ID_STRIDE == host.0
    }
}

impl fmt::Display for DriveId {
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

/// The administrative state of a node. It is independent of whether the node is up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveState {
    /// The node stores PGs and can be their primary.
    #[default]
    Active,
    /// The node keeps its PGs, but is primary only if no other replica is up. It can be stopped
    /// without a failover.
    Drained,
    /// The node votes in Raft and stores no PGs. It breaks ties in a cluster with two storage
    /// nodes.
    Witness,
    /// The node has been down for so long that its PGs are backfilled to other nodes, if there are
    /// enough. It becomes active again when it comes back up.
    Out,
    /// The node is being decommissioned: its PGs are moving to other nodes.
    Leaving,
    /// The node has left the cluster permanently and stores nothing.
    Removed,
}

/// The public identifiers of the keys with which a node has last started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveKeys {
    /// The node's own Ed25519 key, in base64. It never changes.
    pub public: String,
    /// The ids of the cluster secrets that the node has.
    pub secrets: Vec<u32>,
    /// The ids of the root encryption keys that the node has.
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

/// A node's entry in the cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// Address on which the node accepts peer connections, as `HOST:PORT`.
    pub address: String,
    /// The process in which this incarnation runs. All drives of a host share it.
    #[serde(default, skip_serializing_if = "ProcessId::is_unknown")]
    pub process_id: ProcessId,
    /// Number of shards. A host with one drive has a shard on each data core.
    pub cores: u16,
    /// UUID of the node's data directory, as 32 hex digits.
    pub store: String,
    /// Restart counter of the node's process.
    pub incarnation: u64,
    /// Whether the supervisor receives the node's heartbeats.
    pub is_up: bool,
    /// Whether the node's drives are much slower than those of its peers. A slow node keeps its
    /// PGs, but is primary only if no other replica is up. A restart clears the flag.
    pub is_slow: bool,
    /// Whether the node's wall clock is far from that of the majority. Such a node is treated like
    /// a slow one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_wrong_clock: bool,
    /// Whether the node is shutting down gracefully. Its PGs fail over, and it keeps forwarding
    /// client requests to the new primaries.
    pub is_stopping: bool,
    /// Whether [`Stopped`](super::MapChange::Stopped) has permanently ended this incarnation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_stopped: bool,
    /// The administrative state.
    pub state: DriveState,
    /// The zone, between the region and the rack of `location`. Empty if none was configured.
    pub zone: String,
    /// Relative share of PGs that the node stores. 0 means [`DEFAULT_WEIGHT`].
    pub weight: u16,
    /// The node whose place in every ranking this one has inherited by replacing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_id: Option<DriveId>,
    /// The supervisor's decisions about the node's free space. They outlast restarts.
    #[serde(default, skip_serializing_if = "DriveSpace::is_default")]
    pub space: DriveSpace,
    /// How far the node's drive is known to have got.
    #[serde(default, skip_serializing_if = "RecordedPosition::is_default")]
    pub position: RecordedPosition,
    /// Random ids of the node's recent boots, oldest first. They reveal a data directory that was
    /// restored from an old copy: it lacks the last boot id that the cluster has seen.
    pub boot_ids: Vec<u64>,
    /// The region, rack and host.
    #[serde(default, skip_serializing_if = "Location::is_empty")]
    pub location: Location,
    /// The host and the drive, as operators know them.
    #[serde(default, skip_serializing_if = "DriveName::is_empty")]
    pub name: DriveName,
    /// The keys by which peers authenticate the node, and those that it can use.
    #[serde(default, skip_serializing_if = "DriveKeys::is_empty")]
    pub keys: DriveKeys,
}

impl Drive {
    /// Whether the operator intends the node to store data. It may be down or out.
    #[must_use]
    pub fn is_storage(&self) -> bool {
        matches!(self.state, DriveState::Active | DriveState::Drained | DriveState::Out)
    }

    /// Whether placement treats both entries alike.
    pub(crate) fn is_placed_like(&self, other: &Self) -> bool {
        (self.state, self.weight, self.cores, &self.zone, &self.location)
            == (other.state, other.weight, other.cores, &other.zone, &other.location)
            && (self.placement_id, self.space.weight_cut_percent)
                == (other.placement_id, other.space.weight_cut_percent)
    }

    /// Whether the node is a preferred primary, provided that it is up.
    #[must_use]
    pub fn is_preferred_primary(&self) -> bool {
        self.state == DriveState::Active && !self.is_slow && !self.has_wrong_clock && !self.space.is_bypassed
    }

    /// Checks that `next` is a restart of this node with the same, current data directory.
    ///
    /// # Errors
    /// [`MapError::DifferentStore`], [`MapError::Removed`] or [`MapError::StaleIncarnation`].
    pub fn check_restart(&self, next: &Self) -> Result<(), MapError> {
        let is_known = |boot_id: &u64| next.boot_ids.contains(boot_id);
        match () {
            () if self.store != next.store || self.keys.public != next.keys.public => {
                Err(MapError::DifferentStore)
            }
            () if self.state == DriveState::Removed => Err(MapError::Removed),
            () if self.incarnation > next.incarnation || !self.boot_ids.last().is_none_or(is_known) => {
                Err(MapError::StaleIncarnation)
            }
            () => Ok(()),
        }
    }
}
