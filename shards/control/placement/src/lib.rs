//! The cluster map and the placement of placement groups (PGs) on drives.
//!
//! The [`ClusterMap`] lists the drives and, for each PG, its acting set and primary. It changes
//! only through [`MapChange`]s that Raft has committed, so all drives see the same sequence of
//! maps. The supervisor on the Raft leader calls [`plan_changes`] to fail over and rebalance, and
//! primaries report their progress through [`apply_report`].
//!
//! Everything here is a value or a pure function: there is no I/O and no clock. Only
//! [`version_max`] depends on the environment of the process, and no change of the map does.

mod backfill_stats;
mod balance;
mod copies;
mod erasure;
mod exclusion;
mod forecast;
#[cfg(test)]
mod golden;
mod history;
mod hold;
mod map;
mod names;
mod pair;
mod plan;
mod policy;
mod position;
pub mod quorum;
mod recovery;
mod redundancy;
mod space;
mod sync;
mod timeouts;
mod topology;
mod version;

pub use backfill_stats::BackfillStats;
pub use balance::{PgSizes, PlacementException, REPORTED_PG_BYTES_MIN, plan_exceptions};
pub use copies::CopyRecovery;
pub use erasure::{
    BodyForm, BucketErasure, COMPACTION_SKEW_MS, ErasureChange, ErasureCounters, ErasureState, ErasureStats,
    Evacuation, MARGINS, may_pack, packing_profile,
};
pub use exclusion::HostExclusion;
pub use forecast::Forecast;
pub use history::{HistoryPosition, MetadataHistory};
pub use hold::ClusterHold;
pub use map::{
    ClusterMap, DEFAULT_WEIGHT, DELEGATED_PREFIX, DRIVE_ID_STRIDE, Drive, DriveId, DriveKeys, DriveLiveness,
    DriveState, HostId, MapChange, MapError, PgMapping, ProcessId, drives_without_root_key,
};
pub use names::{DriveName, DriveNameError, DriveNames};
pub use pair::{PairMode, PairRules};
pub use plan::{
    PgReport, PlanningHints, REPLICATION_FACTOR, RebalanceLimits, apply_report, drives_reserved_for_replicas,
    initial_mappings, is_mirror, min_replicas, misplaced_pgs, plan_changes, plan_changes_with_hints,
    replicas_for_write_all, should_store, target_replicas,
};
pub use policy::{
    ERASURE_THRESHOLD_MIN, ErasureProfile, ErasureSetting, FRAGMENTS_MAX, PlacementAlgorithm, PolicyChange,
    PolicyError, StoragePolicy,
};
pub use position::{DurablePosition, RecordedPosition};
pub use recovery::{ClusterGeneration, PgSurvivor, RaftPosition, Recovery, RecoveryPhase};
pub use redundancy::PgRedundancy;
pub use space::{
    DriveSpace, Fullness, dead_predecessor, highest_fullness, must_stay_full, refuses_single_copy,
    replaces_full_drive, space_of,
};
pub use sync::{Rejoin, RejoinConfirmation, SyncReport, SyncState, SyncTable, is_up_and_in_sync};
pub use timeouts::{METADATA_LEASE, METADATA_LEASE_EXPIRY, flush_allowance};
pub use topology::{
    DomainLevel, DriveSet, FailureDomains, InvalidLocation, Location, SharedTopology, Topology, coded_body_id,
};
pub use version::{
    ClusterVersion, Feature, TEST_NEXT_RELEASE, VERSION_MIN, VersionChange, acts_as_next_release, version_max,
};
