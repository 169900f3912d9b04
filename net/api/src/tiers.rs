//! The messages of the routes for cold tiers, encryption keys and reverted objects.

use serde::{Deserialize, Serialize};

/// The location of a tier.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TierSettings {
    /// The name of an S3 remote.
    pub remote: String,
    /// An existing bucket there.
    pub bucket: String,
    /// The start of all keys.
    pub prefix: Option<String>,
    /// The level of compression from 0 to 9; 6 by default.
    pub gzip: Option<u32>,
}

/// A tier and its content.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TierStatus {
    /// Its storage class.
    pub class: String,
    /// Its remote.
    pub remote: Option<String>,
    /// Its bucket there.
    pub bucket: String,
    /// The start of all its keys.
    pub prefix: String,
    /// The level of compression.
    pub gzip: u32,
    /// `open`, `paused`, `not owned`, or `closed` after an interrupted removal.
    pub state: String,
    /// The number of segments.
    pub segments: u64,
    /// The segments that the last scrub has found missing or corrupt.
    pub missing_segments: u64,
    /// The number of bodies, as of the last pass.
    pub objects: u64,
    /// Their size before compression.
    pub live_bytes: u64,
    /// The size of all segments, including dead bytes.
    pub stored_bytes: u64,
}

/// The tiers of the store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TierList {
    /// The tiers.
    pub tiers: Vec<TierStatus>,
    /// Problems with the bucket of the tier that the request has set.
    pub warnings: Vec<String>,
}

/// The effect of a tiering pass.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TieringResult {
    /// The objects and parts that it has moved.
    pub moved_bodies: u64,
    /// Their size.
    pub moved_bytes: u64,
    /// The unused segments that it has deleted.
    pub deleted_segments: u64,
    /// The stored bytes that have matched their checksums.
    pub verified_bytes: u64,
}

/// The key of an external service that protects one of ours.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct KeySettings {
    /// The name of the service's remote.
    pub remote: String,
    /// The service's name for its key.
    pub key: String,
    /// The names or ids of further accounts whose buckets may use the key.
    #[serde(default)]
    pub accounts: Vec<String>,
    /// Those of accounts that no longer may.
    #[serde(default)]
    pub revoked_accounts: Vec<String>,
}

/// One version of a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeyVersionStatus {
    /// Its id.
    pub id: String,
    /// Whether new objects get it.
    pub active: bool,
    /// The versions, parts, uploads and stored secrets that use it; null if counting would take too
    /// long.
    pub rows: Option<u64>,
    /// Whether a rewrap has left it unused.
    pub retirable: bool,
}

/// An external key, or the root keys under the name `root`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeyStatus {
    /// Its name in SSE-KMS requests.
    pub name: String,
    /// Its key service.
    pub remote: Option<String>,
    /// The service's name for its key.
    pub key: Option<String>,
    /// The accounts whose buckets may use it, besides the operator's.
    pub accounts: Vec<String>,
    /// Its versions, oldest first.
    pub versions: Vec<KeyVersionStatus>,
}

/// The keys of the store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeyList {
    /// The keys.
    pub keys: Vec<KeyStatus>,
    /// The names for SSE-KMS whose keys are derived from the root keys.
    pub built_in: Vec<String>,
}

/// The effect of a rewrap.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RewrapResult {
    /// The rows that it has changed.
    pub rows: u64,
    /// The stored secrets that it has changed.
    pub secrets: u64,
}
