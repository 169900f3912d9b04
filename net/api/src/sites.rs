//! The messages of the routes for sites.

use serde::{Deserialize, Serialize};

/// The number of conflicts that a [`ConflictList`] has at most.
pub const CONFLICTS_MAX: usize = 1000;

/// The settings of a site that is added.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SiteSettings {
    /// The URL of its S3 port.
    pub url: String,
    /// Its root access key, which is used only for this request.
    pub user: String,
    /// The secret of that key.
    pub secret: String,
    /// Whether it refuses the writes of clients.
    #[serde(default)]
    pub read_only: bool,
    /// Certificates to trust in addition to the system's.
    pub ca_pem: Option<String>,
}

/// A site as the responding one sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SiteStatus {
    /// Its name.
    pub name: String,
    /// The URL of its S3 port.
    pub url: String,
    /// Whether it refuses the writes of clients.
    pub read_only: bool,
    /// `up`, `down`, `skewed`, `leaving` or `removed`.
    pub state: String,
    /// The round-trip time.
    pub rtt_ms: f64,
    /// The lead of its clock.
    pub clock_offset_ms: i64,
    /// The jobs and scans that are queued for it.
    pub pending: u64,
    /// The unfinished scans among them.
    pub scans: u64,
    /// The jobs for it that have failed.
    pub failed: u64,
    /// The age of the oldest job for it.
    pub lag_seconds: f64,
}

/// The linked sites.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MeshStatus {
    /// The responding site.
    pub site: String,
    /// The site that orders changes of buckets and accounts.
    pub primary: String,
    /// The number of its term.
    pub term: u64,
    /// All sites; none before the first link.
    pub sites: Vec<SiteStatus>,
    /// Problems that need the operator.
    pub warnings: Vec<String>,
}

/// The sites that store and write a bucket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BucketPlacementSettings {
    /// `active`, `home` or `local`.
    pub mode: String,
    /// The new home site.
    pub home: Option<String>,
}

/// The placement of a bucket among sites.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BucketPlacement {
    /// Its name.
    pub bucket: String,
    /// `active`, `home` or `local`.
    pub mode: String,
    /// Its home site.
    pub home: String,
}

/// One of two concurrent writes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConflictingVersion {
    /// The version.
    pub version_id: String,
    /// The site that has written it.
    pub site: String,
}

/// Two writes of one key at different sites, each made before the other had been replicated there.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Conflict {
    /// The key.
    pub key: String,
    /// The time of the later write, in RFC 3339.
    pub time: String,
    /// The version that is current.
    pub winner: ConflictingVersion,
    /// The version that `winner` has superseded.
    pub loser: ConflictingVersion,
}

/// The conflicts between writes that different sites have made to a bucket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConflictList {
    /// The bucket's most recent conflicts, newest first. At most 1,000 are listed.
    pub conflicts: Vec<Conflict>,
}
