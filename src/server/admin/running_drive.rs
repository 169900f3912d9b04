//! The handles through which the control thread uses a drive that has started.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use stria_datadir::raw::DatabaseRegion;
use stria_gateway::context::{LocalDriveName, shards::Shards};
use stria_meta::{MetadataProcessControl, space_limit::MetadataSpace};

use super::{ClusterHandle, volume_watch::FileSystemSpace};

/// A drive whose metadata process has been busy with one call for this long is avoided.
const STALL_MIN: Duration = Duration::from_millis(500);

/// A handle to a running drive. It holds no open file, so dropping it never blocks.
#[derive(Clone)]
pub struct RunningDrive {
    /// The drive's id and path.
    pub drive: Arc<LocalDriveName>,
    /// The drive's shards.
    pub shards: Shards,
    /// `None` on a standalone server.
    pub cluster: Option<ClusterHandle>,
    /// `None` on a standalone server.
    pub metadata_process: Option<MetadataControl>,
    /// The space of the file system of each of the drive's files.
    pub file_systems: Arc<[Arc<FileSystemSpace>]>,
    /// Whether the metadata database is corrupt, or was removed or unmounted.
    pub is_database_lost: Arc<AtomicBool>,
    /// Whether the drive hangs, and still runs only because the host or a quorum needs it.
    pub is_hung: Arc<AtomicBool>,
    /// Whether another program has overwritten a volume, or the front of a raw drive.
    pub is_overwritten: Arc<AtomicBool>,
    /// The use of the space for metadata on the smallest raw drive of the store, if it has one.
    pub metadata_space: tokio::sync::watch::Receiver<Option<MetadataSpace>>,
    /// Starts a verification of the metadata database.
    pub scrub_metadata: Arc<tokio::sync::Notify>,
}

/// Observes and stops the I/O of a drive's metadata from any thread. No method waits for the drive.
#[derive(Clone)]
pub enum MetadataControl {
    /// The child process that has the database of a directory open.
    Process(MetadataProcessControl),
    /// The database of a raw drive, which needs no process because nothing of it is mapped.
    Region(Arc<DatabaseRegion>),
}

impl MetadataControl {
    /// Makes the call in progress and all later ones fail at once.
    pub fn kill(&self) {
        match self {
            Self::Process(process) => process.kill(),
            Self::Region(region) => region.cancel(),
        }
    }

    /// Returns how long the call in progress has been waiting; zero if there is none.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        match self {
            Self::Process(process) => process.stalled_for(),
            Self::Region(region) => region.stalled_for(),
        }
    }

    /// Returns the child process, if there is one.
    #[must_use]
    pub fn process(&self) -> Option<&MetadataProcessControl> {
        match self {
            Self::Process(process) => Some(process),
            Self::Region(_) => None,
        }
    }
}

impl RunningDrive {
    /// Ranks the drives of a host by how soon they are likely to commit a change. The greatest is
    /// the Raft leader, unless its drive is slow or it has no lease.
    #[must_use]
    pub fn responsiveness(&self) -> impl Ord + use<> {
        let is_prompt =
            self.metadata_process.as_ref().is_none_or(|process| process.stalled_for() < STALL_MIN);
        let rank = |cluster: &ClusterHandle| {
            let is_leader = cluster.raft.status().borrow().leader == Some(cluster.drive);
            (cluster.lease.is_valid(), cluster.lease.has_quorum(), is_prompt, is_leader)
        };
        self.cluster.as_ref().map(rank)
    }
}
