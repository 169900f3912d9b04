//! The messages of the routes for remotes, queues and the background work of buckets.

use serde::{Deserialize, Serialize};
use stria_client::Login;

/// The behavior of a full notification queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum OnFull {
    /// Events are dropped, and `stria:EventsLost` says so.
    #[default]
    Drop,
    /// Changes are refused, including deletions, so that none loses its event.
    Block,
}

/// The settings of a remote. Its secret, headers and login are stored encrypted, and never
/// returned.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoteSettings {
    /// The endpoint. Its scheme selects the kind.
    pub url: String,
    /// The access key or user name.
    pub user: Option<String>,
    /// The secret key, password or token; for a webhook, the key of its signatures.
    pub secret: Option<String>,
    /// The source of credentials that expire: its `method`, and the `role`, `file` and `at` that it
    /// needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<std::collections::BTreeMap<String, String>>"))]
    pub login: Option<Login>,
    /// The region for which requests to AWS are signed.
    pub region: Option<String>,
    /// The names and values of headers that every request gets.
    #[serde(default)]
    pub headers: Vec<(String, String)>,
    /// Whether a broker is reached over TLS.
    #[serde(default)]
    pub tls: bool,
    /// Certificates to trust in addition to the system's.
    pub ca_pem: Option<String>,
    /// The behavior of a full notification queue.
    #[serde(default)]
    pub on_full: OnFull,
    /// Whether all accounts may use the remote.
    #[serde(default)]
    pub shared: bool,
    /// The buckets of a shared S3 remote that are open to other accounts, as `ACCOUNT:BUCKET` or
    /// `ACCOUNT:PREFIX*`.
    #[serde(default)]
    pub grants: Vec<String>,
}

/// A remote and its state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RemoteStatus {
    /// Its name.
    pub name: String,
    /// Its protocol, such as `webhook` or `s3`.
    pub kind: Option<String>,
    /// Its endpoint; empty for the remote of another account.
    pub url: String,
    /// The ARN by which rules name it.
    pub arn: String,
    /// `up`, `down`, `paused` or `unknown`.
    pub state: String,
    /// The error of the last request.
    pub last_error: Option<String>,
    /// The behavior of a full notification queue.
    pub on_full: OnFull,
    /// Whether all accounts may use it.
    pub shared: bool,
    /// The grants that concern the caller.
    pub grants: Vec<String>,
}

/// The remotes that the caller may manage or use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RemoteList {
    /// The remotes.
    pub remotes: Vec<RemoteStatus>,
}

/// The outcome of testing a remote.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TestResult {
    /// Whether the remote has accepted the event or the credentials.
    pub ok: bool,
    /// The reason why it has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The jobs of one bucket for one destination.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QueueStatus {
    /// The source bucket.
    pub bucket: String,
    /// The kind of its jobs, or `rule` for rules whose remote does not exist.
    pub kind: String,
    /// The remote, the site, or `:BUCKET` for a bucket of this store.
    pub remote: String,
    /// The number of jobs and unfinished scans.
    pub pending: u64,
    /// The length of the failed list.
    pub failed: u64,
    /// The age of the oldest job, which is the lag.
    pub oldest_seconds: f64,
    /// The number of places at which a full queue has dropped jobs.
    pub gaps: u64,
    /// The error of the last attempt, unless a later one has succeeded.
    pub last_error: Option<String>,
}

/// The queues that the caller may manage.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QueueList {
    /// The queues.
    pub queues: Vec<QueueStatus>,
}

/// One job of a queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QueueEntry {
    /// The object key; null for a gap.
    pub key: Option<String>,
    /// The version.
    pub version_id: Option<String>,
    /// The type of the event, such as `s3:ObjectCreated:Put`; null for other jobs.
    pub event: Option<String>,
    /// The time at which the job was added, in RFC 3339.
    pub time: String,
    /// The reason why the job has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The start of a failed list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FailedEntries {
    /// Up to 1,000 jobs.
    pub failed: Vec<QueueEntry>,
}

/// The start of a queue in each placement group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PendingEntries {
    /// Up to 1,000 jobs.
    pub pending: Vec<QueueEntry>,
}

/// The effect of a change of a queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EntryCount {
    /// The number of jobs that it has affected.
    pub count: u64,
}

/// The settings of a change feed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ChangeFeedSettings {
    /// The time for which changes are kept. The default is a day, and a response has null for a
    /// disabled feed.
    pub keep_seconds: Option<u32>,
}

/// A report that has been written.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InventoryReport {
    /// The key of its manifest.
    pub manifest: String,
    /// The number of objects that it lists.
    pub objects: u64,
}

/// A bucket with lifecycle rules.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LifecycleStatus {
    /// Its name.
    pub bucket: String,
    /// `active`, or `paused` after a restore.
    pub state: String,
}

/// The buckets with lifecycle rules.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LifecycleList {
    /// The buckets.
    pub buckets: Vec<LifecycleStatus>,
}
