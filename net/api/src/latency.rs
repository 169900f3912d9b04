//! The rows that `/debug/latency` returns.

use serde::{Deserialize, Serialize};

/// The percentiles of one phase of one operation. Durations are in microseconds.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LatencyRow {
    /// The core that accepted the requests; `None` for the sum of several cores.
    pub core: Option<u16>,
    /// The S3 operation.
    pub operation: String,
    /// The phase, or `total`.
    pub phase: String,
    /// Number of requests that went through the phase.
    pub count: u64,
    /// The phase's share of the operation's total time.
    pub share_percent: f64,
    /// The arithmetic mean.
    pub mean_us: f64,
    /// The median.
    pub p50_us: f64,
    /// The 90th percentile.
    pub p90_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// The 99.9th percentile.
    pub p999_us: f64,
    /// The maximum.
    pub max_us: f64,
}

/// The latencies of the requests that have finished during a recording.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LatencyReport {
    /// The length of the recording.
    pub seconds: u64,
    /// The cores that are missing from it.
    pub cores_not_responding: Vec<u16>,
    /// A row for each operation and phase.
    pub latencies: Vec<LatencyRow>,
}
