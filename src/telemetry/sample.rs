//! The sample that `/top` returns. `stria top` shows the difference between two samples.

use serde::{Deserialize, Serialize};

use super::{
    hot_keys::HotKey,
    metrics::{CoreReport, OperationCount, Phases, volume_spaces},
    process,
};

/// A snapshot of a server's counters.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    /// How long the server had run, in seconds.
    pub uptime_s: f64,
    /// The counters of each core.
    pub cores: Vec<CoreSample>,
    /// The most requested keys. A key may appear once per core.
    pub hot_keys: Vec<HotKey>,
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
    /// For each of the core's volumes: its number, its size including possible growth, and its free
    /// bytes.
    pub volumes: Vec<(u16, u64, u64)>,
}

/// Makes a sample of what the cores reported.
#[must_use]
pub fn sample(uptime_s: f64, reports: &[CoreReport], hot_keys: Vec<HotKey>) -> Sample {
    let volume_spaces = volume_spaces(reports);
    let of_core = |core| volume_spaces.iter().filter(move |room| room.core == core);
    let cores = reports.iter().map(|report| CoreSample {
        core: report.core,
        cpu_s: process::cpu_of_thread(&format!("core-{}", report.core)),
        connections: report.connections,
        in_flight: report.in_flight,
        operations: report.operations.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
        phases: report.phases,
        volumes: of_core(report.core).map(|room| (room.volume, room.bytes, room.free_bytes)).collect(),
    });
    Sample { uptime_s, cores: cores.collect(), hot_keys }
}
