//! The JSON responses about a cluster's settings, fault tolerance, upgrade and planned changes.
//!
//! Field names are part of the public admin API.

use serde::{Deserialize, Serialize};
use stria_placement::{ClusterMap, DriveName, FailureDomains};

/// The cluster-wide storage settings. Response of `GET /cluster/settings`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterSettings {
    /// Number of replicas of each PG.
    pub replicas: usize,
    /// The number of copies below which a PG refuses new data.
    pub min_copies: usize,
    /// Whether the operator has chosen that number. Otherwise it applies only after re-forming.
    pub is_min_copies_chosen: bool,
    /// Whether the cluster is a pair of hosts, of which neither writes alone.
    pub is_pair: bool,
    /// The erasure setting: `auto`, `off` or a profile such as `8+4`.
    pub erasure: String,
    /// The profile of new large objects; `None` if they are replicated.
    pub erasure_profile: Option<String>,
    /// The size from which objects are erasure coded.
    pub ec_threshold_bytes: u64,
    /// Whether small objects are packed, in the buckets that erasure code large ones.
    pub packing: bool,
    /// The rate at which a drive may receive data; `None` if each host has its own.
    pub rebalance_bytes_per_second: Option<u64>,
    /// The placement algorithm.
    pub placement: String,
    /// The highest level over which data is spread: `region`, `zone`, `rack`, `host` or `drive`.
    pub failure_domain: String,
}

/// The link to one other host, in the response of `POST /cluster/link-test`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HostLink {
    /// The name of the other host.
    pub host: String,
    /// The address of its peer port.
    pub address: String,
    /// The shortest time of an empty request, in microseconds.
    pub round_trip_us: f64,
    /// The rate at which all cores have sent to it, while they were sending to all other hosts too.
    pub bytes_per_second: u64,
}

impl From<&ClusterMap> for ClusterSettings {
    fn from(map: &ClusterMap) -> Self {
        Self {
            replicas: map.replicas(),
            min_copies: map.redundancy().min_copies(),
            is_min_copies_chosen: map.policy.min_copies.is_some(),
            is_pair: map.is_pair(),
            erasure: map.policy.erasure.to_string(),
            erasure_profile: map.erasure_profile().map(|profile| profile.to_string()),
            ec_threshold_bytes: map.policy.erasure_threshold,
            packing: map.policy.packs(),
            rebalance_bytes_per_second: map.policy.rebalance_bytes_per_s,
            placement: map.policy.placement.to_string(),
            failure_domain: FailureDomains::of(map).level().to_string(),
        }
    }
}

/// How many failures of one kind the cluster survives at the same time, in the worst case.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FailuresTolerated {
    /// The kind: `drive`, `host`, and the cluster's failure domain if that is larger.
    pub domain: String,
    /// Failures after which the cluster still serves all requests.
    pub service: usize,
    /// Failures after which the data still exists, although it may need recovery.
    pub data: usize,
}

/// The progress of a rolling upgrade. Response of `GET /cluster/upgrade`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UpgradeStatus {
    /// The protocol version that is in use.
    pub active_version: u16,
    /// The newest protocol version that any reachable host supports.
    pub newest_version: u16,
    /// The phase of the upgrade from the first to the second.
    pub phase: UpgradePhase,
    /// Whether the operator has suspended automatic finalization.
    pub is_held: bool,
    /// The drives for which the next phase waits.
    pub waiting_for: Vec<u16>,
    /// All drives that have not been removed.
    pub drives: Vec<DriveVersion>,
}

/// A phase of a rolling upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum UpgradePhase {
    /// Some hosts run an older release, or some drives are unreachable.
    Upgrading,
    /// All hosts run the new release, and any of them can still be rolled back.
    Ready,
    /// The drives are recording the new version in their data directories.
    Finalizing,
    /// The newest version is active.
    Complete,
}

/// The protocol version of one drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DriveVersion {
    /// The drive's id.
    pub drive_id: u16,
    /// The drive's host and path.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "crate::openapi::DriveName"))]
    pub name: DriveName,
    /// The newest version that its host supports; `None` while the drive is unreachable.
    pub newest_version: Option<u16>,
}

/// The predicted effect of a change. Response of the routes under `GET /cluster/plan/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ChangePlan {
    /// Number of PG replicas that would be copied.
    pub replicas_copied: usize,
    /// Number of PG replicas afterwards.
    pub replicas_total: usize,
    /// The bytes to copy, estimated from the mean size of a replica.
    pub copied_bytes: u64,
    /// The time that the busiest drive needs for its share at the rebalance rate; 0 without one.
    pub seconds_min: u64,
    /// The settings afterwards.
    pub settings: ClusterSettings,
    /// The fault tolerance afterwards, with all drives up.
    pub failures_tolerated: Vec<FailuresTolerated>,
    /// The storage drives before and after the change.
    pub drives: Vec<DrivePlan>,
}

/// The predicted effect of a change on one drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DrivePlan {
    /// The drive's id. A planned drive gets an unused one.
    pub drive_id: u16,
    /// The drive's host and path; empty for a planned one.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "crate::openapi::DriveName"))]
    pub name: DriveName,
    /// Number of PGs that the drive stores now.
    pub pgs_before: usize,
    /// Number of PGs that the drive would store.
    pub pgs_after: usize,
    /// The estimated bytes of those and of its fragments.
    pub bytes_after: u64,
    /// How full the drive would be, in percent; `None` if it does not report its space.
    pub used_percent_after: Option<u8>,
}

/// The PGs of a bucket, and the progress of changing them. Response of `GET /cluster/reshard/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BucketSharding {
    /// The name of the bucket.
    pub bucket: String,
    /// The number of PGs that serve the bucket now.
    pub pgs: u16,
    /// The phase of the resharding: `idle`, `copying` or `cleaning`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub phase: stria_base::reshard::ReshardPhase,
    /// The number of PGs that was asked for; `None` while idle.
    pub target_pgs: Option<u16>,
    /// The number of PGs that have work left in this phase.
    pub pgs_pending: usize,
    /// Whether the copying may be waiting for space, because a drive is nearly full.
    pub lacks_space: bool,
}

/// The state of rebalancing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MaintenanceStatus {
    /// Whether it is paused.
    pub is_enabled: bool,
}
