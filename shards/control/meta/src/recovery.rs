//! The rules that the online and the offline recovery from a lost quorum have in common.

use std::collections::BTreeSet;

use stria_base::ids::pg_in_bucket;
use stria_placement::{ClusterMap, DriveId};

use crate::{ControlError, Snapshot};

/// Maximum number of buckets in a report.
const BUCKETS_MAX: usize = 1_000;

/// The reason why a recovery cannot be planned or committed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// Raft has no quorum.
    #[error(
        "the cluster has no Raft quorum\nhint: if a majority of the voters is permanently lost, stop one surviving server and run this command with its --data or --drive options; if the drives were restored from copies, start every host with --from-copies"
    )]
    NoQuorum,
    /// A drive that was declared lost does not exist.
    #[error("drive {0} does not exist\nhint: `stria cluster status` lists the drives")]
    NoSuchDrive(DriveId),
    /// A drive that was declared lost is running. Holds the description of the drive.
    #[error("{0} is running, so it is not lost\nhint: stop its host, or omit it from --lost")]
    Alive(String),
    /// A drive is neither reachable nor declared lost. Holds the description of the drive.
    #[error(
        "{0} does not respond\nhint: start its host, or see its log if it is still starting; if the drive is permanently lost, add it to --lost"
    )]
    Unreachable(String),
    /// No drive is left that could store a PG.
    #[error("no storage drive survives\nhint: restore a backup")]
    NoSurvivor,
    /// Raft did not commit the change.
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// Returns the map with the `lost` drives removed.
///
/// # Errors
/// If a drive does not exist.
pub fn without_lost_drives(map: &ClusterMap, lost: &[DriveId]) -> Result<ClusterMap, RecoverError> {
    let unknown = lost.iter().find(|id| !map.drives.contains_key(id)).copied().unwrap_or_default();
    map.without_lost_drives(lost).map_err(|_| RecoverError::NoSuchDrive(unknown))
}

/// Returns the names of the first 1,000 buckets that use one of `pgs`.
#[must_use]
pub fn buckets_using(state: &Snapshot, pgs: impl IntoIterator<Item = u16>) -> Vec<String> {
    let pgs = BTreeSet::from_iter(pgs);
    if pgs.is_empty() {
        return Vec::new();
    }
    let pg_count = state.cluster.pgs.len() as u16;
    let buckets = state.buckets.values().filter(|bucket| {
        (0..bucket.pgs).any(|nth| pgs.contains(&pg_in_bucket(bucket.bucket_id(), nth, pg_count).0))
    });
    buckets.map(|bucket| bucket.name.clone()).take(BUCKETS_MAX).collect()
}
