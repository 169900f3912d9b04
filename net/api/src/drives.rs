//! The JSON responses of `/drives` and `/cluster/membership`.

use std::{fmt, path::PathBuf};

use serde::{Deserialize, Serialize};
use stria_placement::{DriveId, DriveName};

use crate::cluster::DriveRole;

/// One drive of a server. `GET /drives` returns a list of these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LocalDriveStatus {
    /// The drive's directory. For a missing drive it is the last one that the cluster has recorded,
    /// or `None` if another drive is at that path now.
    pub path: Option<PathBuf>,
    /// The raw device that holds the objects, if any.
    pub device: Option<PathBuf>,
    /// The node that the drive belongs to, if that is known.
    pub drive_id: Option<u16>,
    /// The drive's condition.
    pub state: DriveCondition,
    /// The reason why the drive is not in service, or does not keep up with the others.
    pub problem: Option<String>,
    /// The id of the drive's metadata process while it runs.
    pub pid: Option<u32>,
    /// Number of PGs of which the node holds a replica.
    pub pgs: Option<usize>,
    /// Bytes in use on the node's volumes.
    pub used_bytes: Option<u64>,
    /// How full the drive is. It refuses new data at 95.
    pub used_percent: Option<u8>,
    /// Bytes that new data can still take on it.
    pub available_bytes: Option<u64>,
}

/// The condition of a drive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DriveCondition {
    /// The node is starting, or waits for a quorum.
    #[default]
    Starting,
    /// The node serves requests.
    Up,
    /// The drive works, but its node cannot serve: it reaches no Raft quorum, or has no space for
    /// its metadata.
    Unavailable,
    /// The node has stopped, or the drive hangs or cannot be used.
    Failed,
    /// The directory holds no data: the drive is new, or it is not mounted.
    Empty,
    /// The cluster expects this node on this server, but none of its drives has it.
    Missing,
    /// The node's data is moving to the other drives.
    Leaving,
    /// The node has left the cluster, and the drive can be unplugged.
    Removed,
}

impl DriveCondition {
    /// Whether the drive itself works. It may be unable to serve because others have failed.
    #[must_use]
    pub fn is_working(self) -> bool {
        matches!(self, Self::Up | Self::Unavailable)
    }
}

impl fmt::Display for DriveCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Every node that the cluster has ever had, from a map that the Raft leader has confirmed to be
/// current. Response of `GET /cluster/membership`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Membership {
    /// Number of replicas that each PG must keep when a node is removed.
    pub min_replicas: usize,
    /// The nodes, including removed ones.
    pub drives: Vec<Member>,
}

impl Membership {
    /// Returns the node with this id.
    #[must_use]
    pub fn drive(&self, id: u16) -> Option<&Member> {
        self.drives.iter().find(|member| member.drive_id == id)
    }
}

/// A node, and the quorums that depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Member {
    /// The node's id.
    pub drive_id: u16,
    /// The host and the drive of the node.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "crate::openapi::DriveName"))]
    pub name: DriveName,
    /// The address of its node port.
    pub address: String,
    /// The node's administrative state.
    pub state: DriveRole,
    /// Whether the node is up and responds to the reporting node.
    pub is_up: bool,
    /// Number of PGs of which the node holds a replica.
    pub pgs: usize,
    /// Bytes in use on the node's volumes; `None` while it is unreachable.
    pub used_bytes: Option<u64>,
    /// Number of the node's PGs that have no quorum without it.
    pub dependent_pgs: usize,
    /// Whether the Raft voters that are up have no majority without this node.
    pub is_needed_for_raft: bool,
}

impl Member {
    /// Returns the form in which messages refer to the node.
    #[must_use]
    pub fn describe(&self) -> String {
        self.name.describe(DriveId(self.drive_id))
    }
}
