//! The responses that consist of some fields of the cluster's status.

use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterStatus, DriveStatus};

/// Defines structs that are built from a source. A field without a value is copied from the field
/// of the same name.
macro_rules! parts {
    ($(
        #[doc = $doc:literal]
        $name:ident($source:ident: $from:ty) { $($field:ident: $type:ty $(= $value:expr)?),+ $(,)? }
    )+) => {$(
        #[doc = $doc]
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[cfg_attr(test, derive(schemars::JsonSchema))]
        pub struct $name {
            $($field: $type),+
        }

        impl From<&$from> for $name {
            fn from($source: &$from) -> Self {
                Self { $($field: parts!(@value $source $field $($value)?)),+ }
            }
        }
    )+};
    (@value $source:ident $field:ident) => { $source.$field };
    (@value $source:ident $field:ident $value:expr) => { $value };
}

parts! {
    /// The fields of `ClusterStatus` about rebalancing.
    RebalanceStatus(status: ClusterStatus) {
        is_rebalance_paused: bool, pgs_moving: usize, replicas_missing: u64,
        drives: Vec<DriveRebalance> = status.drives.iter().map(From::from).collect(),
    }
    /// The fields of `DriveStatus` about rebalancing.
    DriveRebalance(drive: DriveStatus) { drive_id: u16, primary_pgs: usize, pgs: usize, pgs_backfilling: u64 }

    /// The fields of `ClusterStatus` about replicas.
    ReplicationMetrics(status: ClusterStatus) {
        min_replicas: usize, replicas_missing: u64, replicas_corrupt: u64,
        pgs: usize, pgs_degraded: u64, pgs_unavailable: usize,
        drives: Vec<DriveReplication> = status.drives.iter().map(From::from).collect(),
    }
    /// The fields of `DriveStatus` about replicas.
    DriveReplication(drive: DriveStatus) {
        drive_id: u16, is_up: bool, primary_pgs: usize, pgs_backfilling: u64, lag_records: Option<u64>,
    }

    /// The fields of `ClusterStatus` about space.
    StorageMetrics(status: ClusterStatus) {
        used_bytes: u64 = status.drives.iter().filter_map(|drive| drive.used_bytes).sum(),
        usable_bytes: u64,
        drives: Vec<DriveStorage> = status.drives.iter().map(From::from).collect(),
    }
    /// The fields of `DriveStatus` about space.
    DriveStorage(drive: DriveStatus) {
        drive_id: u16, pgs: usize, used_bytes: Option<u64>, used_percent: Option<u8>,
        is_full: bool, is_slow: bool, flush_ms: Option<f64>,
    }

    /// The fields of `ClusterStatus` about replicas and space.
    ClusterMetrics(status: ClusterStatus) {
        replication: ReplicationMetrics = status.into(),
        storage: StorageMetrics = status.into(),
    }
}
