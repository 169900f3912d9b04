//! The sample that `/top` returns. `stria top` shows the difference between two samples.

use serde::{Deserialize, Serialize};
use stria_env::phase::Phase;

use crate::{drives::LocalDriveStatus, histogram::Histogram};

/// A snapshot of a server's counters.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Sample {
    /// How long the server had run, in seconds.
    pub uptime_s: f64,
    /// The counters of each core.
    pub cores: Vec<CoreSample>,
    /// The size and I/O of each volume.
    pub volumes: Vec<VolumeSample>,
    /// The drives of a host with several, including those that are out of service.
    pub drives: Vec<LocalDriveStatus>,
    /// The busiest keys, PGs and tenants.
    pub hot_spots: HotSpotReport,
    /// The upper bounds of the buckets of all histograms, in microseconds.
    pub histogram_bounds_us: Vec<u64>,
}

/// A snapshot of one volume's size, and of the I/O of all cores to it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VolumeSample {
    /// The directory of the volume's drive; `None` on a host with one drive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drive: Option<String>,
    /// Number of the volume.
    pub volume: u16,
    /// The core that runs its shard.
    pub core: u16,
    /// Its size including possible growth.
    pub bytes: u64,
    /// The free part of `bytes`.
    pub free_bytes: u64,
    /// Number of I/O operations in flight.
    pub queue_depth: u64,
    /// The latencies of the finished I/O operations.
    pub latencies: Histogram,
}

/// A snapshot of one core's counters.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CoreSample {
    /// Id of the core.
    pub core: u16,
    /// CPU time that its thread took, in seconds; `None` when the kernel does not say.
    pub cpu_s: Option<f64>,
    /// Number of open connections.
    pub connections: u64,
    /// Number of requests that were being served.
    pub in_flight: u64,
    /// The counters of each operation, by name.
    pub operations: Vec<(String, OperationCount)>,
    /// How long the phases of requests took.
    pub phases: Phases,
    /// Number of messages from other cores that wait for the core.
    pub ring_messages: u64,
    /// Number of the core's attempts to send into a full ring.
    pub ring_full: u64,
    /// Number of socket and drive operations in flight.
    pub operations_in_flight: u64,
}

/// For each phase, in the order of [`Phase::ALL`], how long it took in the requests that had it.
pub type Phases = [Histogram; Phase::ALL.len()];

/// Request counts by outcome, bytes and latencies of one S3 operation.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OperationCount {
    /// Number of responses with a status below 400.
    pub ok: u64,
    /// Number of responses with a status from 400 to 499.
    pub client_errors: u64,
    /// Number of responses with status 503 (SlowDown and others) or 507.
    pub slowed: u64,
    /// Number of responses with another status from 500 on.
    pub server_errors: u64,
    /// Number of requests whose client left before the response.
    pub gone: u64,
    /// Number of bytes received for these requests.
    pub received_bytes: u64,
    /// Number of bytes sent as responses.
    pub sent_bytes: u64,
    /// Times from the first byte of a request to the end of its response.
    pub durations: Histogram,
    /// Times from the first byte of a request to the first byte of its response.
    pub first_bytes: Histogram,
    /// Sum of the times of each phase, nanoseconds, in the order of [`Phase::ALL`].
    pub phase_ns: [u64; Phase::ALL.len()],
}

impl OperationCount {
    /// Adds the counts of another core.
    pub fn add(&mut self, other: &Self) {
        self.ok += other.ok;
        self.client_errors += other.client_errors;
        self.slowed += other.slowed;
        self.server_errors += other.server_errors;
        self.gone += other.gone;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        self.durations.add(&other.durations);
        self.first_bytes.add(&other.first_bytes);
        self.phase_ns.iter_mut().zip(other.phase_ns).for_each(|(sum, ns)| *sum += ns);
    }
}

/// A frequently requested key, PG or tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HotKey {
    /// Bucket and key with a slash between them, the number of a PG, or the name of a tenant.
    pub name: String,
    /// An upper bound of the number of requests since tracking began.
    pub count: u64,
    /// The part of `count` that was inherited from evicted keys.
    pub doubtful: u64,
}

/// The busiest keys, PGs and tenants. Each may appear once per core.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HotSpotReport {
    /// Requests by object.
    pub keys: Vec<HotKey>,
    /// Calls to the storage engine by PG.
    pub pgs: Vec<HotKey>,
    /// Requests by account.
    pub tenants: Vec<HotKey>,
}

impl HotSpotReport {
    /// Adds the report of another core.
    pub fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.pgs.extend(other.pgs);
        self.tenants.extend(other.tenants);
    }
}
