//! The load of the whole cluster during the last hour, which `/history` returns.

use serde::{Deserialize, Serialize};

/// The load of all hosts, as far as the responding host knows it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LoadHistory {
    /// The time between two points, in seconds.
    pub interval_seconds: u64,
    /// The current members of the cluster. A standalone server is the host 0, and has no name.
    pub hosts: Vec<HistoryHost>,
    /// One point for each interval, oldest first.
    pub points: Vec<HistoryPoint>,
}

/// A host whose load belongs to the history.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryHost {
    /// The host's id.
    pub id: u16,
    /// The name under which its drives have registered.
    pub name: String,
}

/// One interval of the history.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryPoint {
    /// The end of the interval, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The ids of the hosts whose load is unknown.
    pub missing_hosts: Vec<u16>,
    /// The load of the other hosts; `None` if that of no host is known.
    pub load: Option<Load>,
}

/// The average load during an interval.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Load {
    /// Requests to the S3, IAM and STS APIs.
    pub requests_per_s: f64,
    /// Responses with a status from 500 on, except for 503 and 507.
    pub errors_per_s: f64,
    /// Bytes of requests.
    pub received_bytes_per_s: f64,
    /// Bytes of responses.
    pub sent_bytes_per_s: f64,
    /// Bytes read from all drives.
    pub read_bytes_per_s: f64,
    /// Bytes written to all drives.
    pub written_bytes_per_s: f64,
    /// The median time to the first byte of a response, in seconds; `None` without requests.
    pub first_byte_median_s: Option<f64>,
    /// The 99th percentile of that time.
    pub first_byte_p99_s: Option<f64>,
}
