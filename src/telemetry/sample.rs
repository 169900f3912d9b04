//! The sample that `/top` returns. `stria top` shows the difference between two samples.

use serde::{Deserialize, Serialize};

use super::{
    hot_keys::HotSpotReport,
    metrics::{CoreReport, Histogram, OperationCount, Phases, ring_depths, volume_io, volume_spaces},
    process,
};

/// A snapshot of a server's counters.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    /// How long the server had run, in seconds.
    pub uptime_s: f64,
    /// The counters of each core.
    pub cores: Vec<CoreSample>,
    /// The size and I/O of each volume.
    pub volumes: Vec<VolumeSample>,
    /// The busiest keys, PGs and tenants.
    pub hot_spots: HotSpotReport,
    /// The upper bounds of the buckets of all histograms, in microseconds.
    #[serde(default)]
    pub histogram_bounds_us: Vec<u64>,
}

/// A snapshot of one volume's size, and of the I/O of all cores to it.
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumeSample {
    /// Number of the volume.
    pub volume: u16,
    /// The core that owns it.
    pub core: u16,
    /// Its size including possible growth.
    pub bytes: u64,
    /// The free part of `bytes`.
    pub free_bytes: u64,
    /// Number of I/O operations in flight.
    pub queue_depth: u64,
    /// Number of finished I/O operations.
    pub operations: u64,
    /// Sum of their latencies, in nanoseconds.
    pub io_ns: u64,
}

/// A snapshot of one core's counters.
#[derive(Debug, Serialize, Deserialize)]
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

/// Makes a sample of what the cores reported.
#[must_use]
pub fn sample(uptime_s: f64, reports: &[CoreReport], hot_spots: HotSpotReport) -> Sample {
    let (cpu_s, ring_depths, io) = (process::cpu_by_thread(), ring_depths(reports), volume_io(reports));
    let volumes = volume_spaces(reports).into_iter().map(|space| {
        let io = io.get(&space.volume).copied().unwrap_or_default();
        VolumeSample {
            volume: space.volume,
            core: space.core,
            bytes: space.bytes,
            free_bytes: space.free_bytes,
            queue_depth: io.in_flight,
            operations: io.operations.iter().sum(),
            io_ns: io.ns.iter().sum(),
        }
    });
    let cores = reports.iter().map(|report| CoreSample {
        core: report.core,
        cpu_s: cpu_s.get(&format!("core-{}", report.core)).copied(),
        connections: report.connections,
        in_flight: report.in_flight,
        operations: report.operations.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
        phases: report.phases,
        ring_messages: ring_depths[usize::from(report.core)],
        ring_full: report.rings.full_count,
        operations_in_flight: report.runtime.operations_in_flight,
    });
    let histogram_bounds_us = Histogram::bounds_us().to_vec();
    Sample { uptime_s, cores: cores.collect(), volumes: volumes.collect(), hot_spots, histogram_bounds_us }
}
