//! The JSON responses of `/drives` and `/cluster/membership`.

use std::{fmt, path::PathBuf};

use serde::{Deserialize, Serialize};
use stria_placement::{DriveId, DriveName};

use crate::cluster::DriveRole;

/// The problem of a drive that `stria serve --from-copies` has read.
pub const AWAITS_RECOVERY_FROM_COPIES: &str = "it waits for `stria cluster recover --from-copies`";

/// One drive of a server. `GET /drives` returns a list of these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LocalDriveStatus {
    /// The name of the drive's host.
    pub host: String,
    /// The drive's directory. For a missing drive it is the last one that the cluster has recorded,
    /// or `None` if another drive is at that path now.
    pub path: Option<PathBuf>,
    /// The raw device that holds the objects, if any.
    pub device: Option<PathBuf>,
    /// The drive's id, if that is known.
    pub drive_id: Option<u16>,
    /// The drive's condition.
    pub state: DriveCondition,
    /// The reason why the drive is not in service, or does not keep up with the others.
    pub problem: Option<String>,
    /// The id of the drive's metadata process while it runs.
    pub pid: Option<u32>,
    /// Number of PGs of which the drive holds a replica.
    pub pgs: Option<usize>,
    /// Bytes in use on the drive's volumes.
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
    /// The drive is starting, or waits for a quorum.
    #[default]
    Starting,
    /// The drive serves requests.
    Up,
    /// The device works, but the drive cannot serve: it reaches no Raft quorum, or has no space for
    /// its metadata.
    Unavailable,
    /// The drive has stopped, or its device hangs or cannot be used.
    Failed,
    /// The directory holds no data: the drive is new, or it is not mounted.
    Empty,
    /// The cluster expects this drive on this host, but none of its directories holds it.
    Missing,
    /// The drive's data is moving to the other drives.
    Leaving,
    /// The drive has left the cluster, and can be unplugged.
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

/// Every drive that the cluster has ever had, from a map that the Raft leader has confirmed to be
/// current. Response of `GET /cluster/membership`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Membership {
    /// Number of replicas that each PG must keep when a drive is removed.
    pub min_replicas: usize,
    /// The drives, including removed ones.
    pub drives: Vec<Member>,
}

impl Membership {
    /// Returns the drive with this id.
    #[must_use]
    pub fn drive(&self, id: u16) -> Option<&Member> {
        self.drives.iter().find(|member| member.drive_id == id)
    }
}

/// A drive, and the quorums that depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Member {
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
    /// Whether the drive is up and responds to the reporting drive.
    pub is_up: bool,
    /// Number of PGs of which the drive holds a replica.
    pub pgs: usize,
    /// Bytes in use on the drive's volumes; `None` while it is unreachable.
    pub used_bytes: Option<u64>,
    /// Number of the drive's PGs that have no quorum without it.
    pub dependent_pgs: usize,
    /// Whether the Raft voters that are up have no majority without this drive.
    pub is_needed_for_raft: bool,
}

impl Member {
    /// Returns the form in which messages refer to the drive.
    #[must_use]
    pub fn describe(&self) -> String {
        self.name.describe(DriveId(self.drive_id))
    }
}
