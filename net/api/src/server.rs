//! The messages of the admin routes about one server: health, scrubs, usage and background jobs.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The condition of a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Health {
    /// `ok`, or the first problem: `stopping`, `starting`, `read-only`, `excluded`, `partitioned`,
    /// `wrong clock`, `failing`, `degraded` or `full`.
    pub status: String,
    /// Its release.
    pub version: String,
    /// Its process id.
    pub pid: u32,
    /// The fields that are known once a drive serves.
    #[serde(flatten)]
    pub details: Option<HealthDetails>,
    /// The number of working drives, if it has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drives_up: Option<usize>,
    /// The other drives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drives_down: Option<Vec<PathBuf>>,
}

/// The causes of a server's status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HealthDetails {
    /// The URL of its S3 port for local clients.
    pub s3: String,
    /// The random id of the process, which `/-/v1/hello` on its S3 port also has.
    pub process: String,
    /// The time since its start.
    pub uptime_seconds: u64,
    /// The number of data cores.
    pub cores: u16,
    /// The cores that hang.
    pub cores_not_responding: Vec<u16>,
    /// The cores with a shard that accepts no writes yet.
    pub cores_loading_index: Vec<u16>,
    /// The cores with a shard whose WAL has failed.
    pub cores_with_failed_log: Vec<u16>,
    /// The cores with a shard that runs without its volume.
    pub cores_with_missing_volume: Vec<u16>,
    /// The cores with a shard whose volume is full.
    pub cores_with_full_volume: Vec<u16>,
    /// The cores with a shard that refuses writes, because the index has filled its memory.
    pub cores_with_full_index: Vec<u16>,
    /// Whether a drive hangs that cannot be left out.
    pub drive_not_responding: bool,
    /// Whether the metadata database is corrupt or gone.
    pub metadata_lost: bool,
    /// The placement groups that are read-only until a repair.
    pub pgs_needing_repair: u64,
    /// The placement groups of the cluster that do not serve.
    pub pgs_unavailable: usize,
    /// The placement groups that refuse new data, because they have too few copies.
    pub pgs_below_min_copies: usize,
    /// The erasure-coded objects that lack too many fragments.
    pub objects_unreadable: u64,
    /// The findings of scrubs that remain.
    pub corruptions_unrepaired: u64,
    /// The drives that are much slower than their peers.
    pub drives_slow: Vec<u16>,
    /// The drives that are up, but that this host cannot reach over its data connections.
    pub drives_unreachable: Vec<u16>,
    /// The drives whose metadata differs from that of the reporting drive.
    pub drives_with_different_metadata: Vec<u16>,
    /// The drives that another program has overwritten, and that still run because they are needed.
    #[serde(default)]
    pub drives_overwritten: Vec<String>,
    /// The declared buckets, identities and remotes that could not be applied.
    pub declarations_failed: usize,
    /// The ids of root keys that were in use, and that the key file lacks.
    pub root_keys_missing: Vec<String>,
    /// The time until the certificate in `--node-tls-cert` expires, if it is in the last tenth of
    /// its lifetime; 0 once it has expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_certificate_seconds_left: Option<u64>,
    /// Whether the files of that certificate have changed, but are invalid.
    #[serde(default)]
    pub host_certificate_reload_failed: bool,
    /// The durability policy.
    pub sync: String,
}

/// The scrub options.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ScrubSettings {
    /// The period of deep scrubs.
    pub period_seconds: u64,
    /// The period of shallow scrubs.
    pub shallow_period_seconds: u64,
    /// The maximum share of each shard's time.
    pub share_percent: u32,
    /// One in this many writes is read back; 0 disables this.
    pub readback_one_in: u64,
}

/// The drive to which an entry belongs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DriveLabel {
    /// Its path.
    pub drive: String,
    /// Its id; 0 on a standalone server.
    pub drive_id: u16,
}

/// The scrub progress of one shard. Times are in milliseconds since 1970, or 0 for never.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShardScrub {
    /// Its drive.
    #[serde(flatten)]
    pub label: DriveLabel,
    /// The core on which it runs.
    pub core: u16,
    /// The bytes verified since the start.
    pub bytes_verified: u64,
    /// The bytes that the running pass has verified.
    pub bytes_of_pass: u64,
    /// The bytes that a whole pass verifies.
    pub bytes_in_use: u64,
    /// The step of the running pass: 0 for the log, 1 for the index, and 2 to 3 for the rows.
    pub position: f64,
    /// Whether an operator has paused the deep pass.
    pub is_paused: bool,
    /// The deep passes since the start.
    pub deep_passes: u64,
    /// The shallow passes since the start.
    pub shallow_passes: u64,
    /// The start of the running deep pass.
    pub deep_begun_ms: u64,
    /// The end of the last deep pass.
    pub deep_done_ms: u64,
    /// The end of the last shallow pass.
    pub shallow_done_ms: u64,
    /// The writes that were verified at once.
    pub writes_read_back: u64,
    /// The findings since the start.
    pub corruptions_found: u64,
    /// The findings that remain.
    pub corruptions_unrepaired: u64,
    /// The placement groups that are read-only until a repair.
    pub read_only: u64,
}

/// One finding of a scrub or a read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KnownCorruption {
    /// Its drive.
    #[serde(flatten)]
    pub label: DriveLabel,
    /// The kind of structure.
    pub kind: String,
    /// The volume.
    pub volume: u16,
    /// The offset in the volume, in bytes.
    pub offset: u64,
    /// The placement group.
    pub pg: Option<u16>,
    /// The key of the row, in hex.
    pub row: String,
    /// Whether it has been repaired.
    pub repaired: bool,
    /// The time of the finding, in milliseconds since 1970.
    pub found_ms: u64,
    /// A description.
    pub text: String,
}

/// The scrubs of a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ScrubStatus {
    /// The options.
    #[serde(flatten)]
    pub settings: ScrubSettings,
    /// The progress of each shard.
    pub shards: Vec<ShardScrub>,
    /// The findings.
    pub corruptions: Vec<KnownCorruption>,
    /// Whether the metadata database is corrupt or gone.
    pub metadata_lost: bool,
}

/// The space of a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VolumeUsage {
    /// Its drive.
    #[serde(flatten)]
    pub label: DriveLabel,
    /// Its number.
    pub volume: u16,
    /// Its size.
    pub bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
}

/// The limits of a bucket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BucketQuota {
    /// The limit on its size.
    pub bytes: Option<u64>,
    /// The limit on its objects.
    pub objects: Option<u64>,
}

/// The content of a bucket in the whole store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BucketUsage {
    /// Its name.
    pub name: String,
    /// The number of objects.
    pub objects: u64,
    /// The stored bytes, including noncurrent versions, history and incomplete multipart uploads.
    pub bytes: u64,
    /// The number of noncurrent versions, without delete markers.
    #[serde(default)]
    pub noncurrent_versions: u64,
    /// The size of the noncurrent versions, including those in cold tiers.
    #[serde(default)]
    pub noncurrent_bytes: u64,
    /// The number of objects, versions and delete markers that only the bucket's history has.
    #[serde(default)]
    pub history_objects: u64,
    /// Their size, without those in cold tiers.
    #[serde(default)]
    pub history_bytes: u64,
    /// The number of incomplete multipart uploads.
    #[serde(default)]
    pub uploads: u64,
    /// The size of their parts.
    #[serde(default)]
    pub upload_bytes: u64,
    /// Whether an upload is older than a day, and no lifecycle rule aborts the uploads of all keys.
    #[serde(default)]
    pub has_abandoned_uploads: bool,
    /// Its limits.
    pub quota: BucketQuota,
}

/// The space usage of a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Usage {
    /// Its volumes.
    pub volumes: Vec<VolumeUsage>,
    /// Its buckets.
    pub buckets: Vec<BucketUsage>,
}

/// The name of the job that is listed while key versions are fenced and may still have rows.
pub const REWRAP_JOB: &str = "rewrap";
/// The name of the job that is listed while a remote is paused, or requests to a key service or a
/// cold tier fail. Its subject is the remote.
pub const REMOTE_JOB: &str = "remote";
/// The name of the job that is listed while the check of the LDAP directory's users fails.
pub const DIRECTORY_JOB: &str = "directory-sync";
/// The name of the job that is listed while other hosts have different root credentials.
pub const CREDENTIALS_JOB: &str = "root-credentials";
/// The name of the job that is listed while a restore has left lifecycle rules paused.
pub const LIFECYCLE_RULES_JOB: &str = "lifecycle-rules";
/// The name of the job that is listed while a restored store only reads a tier. Its subject is the
/// storage class.
pub const TIER_OWNERSHIP_JOB: &str = "tier-ownership";
/// The name of the job that is listed from a recovery from copies until the operator resumes.
pub const RECOVERED_COPIES_JOB: &str = "recovered-copies";
/// The name of the job that is listed while a ledger is frozen. Its subject is the ledger.
pub const LEDGER_APPENDS_JOB: &str = "ledger-appends";
/// The name of the job that is listed while segments of a tier are missing or corrupt. Its subject
/// is the storage class.
pub const TIER_SEGMENTS_JOB: &str = "tier-segments";
/// The name of the job that is listed while the store has more failed queue entries than the queues
/// of this host show.
pub const FAILED_ENTRIES_JOB: &str = "failed-entries";
/// The name of the entry that says that the metadata has nearly filled its share of the memory.
pub const METADATA_MEMORY_JOB: &str = "metadata-memory";
/// The name of the entry that says that the metadata has nearly filled its space on a raw drive.
pub const METADATA_SPACE_JOB: &str = "metadata-space";

/// One kind of background work.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JobSummary {
    /// The kind, such as `deep-scrub`, `lifecycle`, `replication` or `backfill`.
    pub name: String,
    /// The drive, bucket or queue that it works on.
    pub subject: Option<String>,
    /// The bucket of its queue, if it works on one.
    pub bucket: Option<String>,
    /// The destination of that queue, as the queue routes name it.
    pub remote: Option<String>,
    /// `idle`, `waiting`, `running`, `paused`, `failing` or `not responding`.
    pub state: String,
    /// The work that the present run has finished.
    pub done: Option<u64>,
    /// The work that is left.
    pub remaining: Option<u64>,
    /// The unit of both, such as `bytes` or `PGs`.
    pub unit: Option<String>,
    /// The error of the last run, unless a later one has succeeded.
    pub last_error: Option<String>,
}

/// The background work of a server, and that of its whole cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JobList {
    /// One summary for each background job.
    pub jobs: Vec<JobSummary>,
}

/// The response of an OpenID Connect provider to a sign-in, with the secret of its PKCE challenge.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AuthorizationGrant {
    /// The authorization code.
    pub code: String,
    /// The URL to which the provider has sent it.
    pub redirect_uri: String,
    /// The code verifier (RFC 7636).
    pub code_verifier: String,
}

/// The token for which a grant was exchanged.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct IdToken {
    /// The ID token.
    pub id_token: String,
}

/// The identity of a host and of its store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Greeting {
    /// Always `stria`.
    pub product: String,
    /// The version of the routes below `/-/v1/`.
    pub protocol: u32,
    /// The random id of the process, as in its health check.
    pub process: String,
    /// The id that all hosts of the store report.
    pub store: Option<String>,
    /// The number of the admin port.
    pub admin_port: u16,
    /// Whether the admin port requires TLS.
    pub admin_tls: bool,
}

impl Greeting {
    /// The value of `product`.
    pub const PRODUCT: &str = "stria";

    /// Returns whether Stria has sent it. Another product may respond with any JSON.
    #[must_use]
    pub fn is_stria(&self) -> bool {
        self.product == Self::PRODUCT
    }
}
