//! Builds the sample that `/top` returns.

use stria_api::{
    drives::LocalDriveStatus,
    top::{CoreSample, HotSpotReport, Sample, VolumeSample},
};

use super::{
    metrics::{CoreReport, Histogram, ring_depths, volume_io, volume_spaces},
    process,
};

/// Makes a sample of what the cores reported.
#[must_use]
pub fn sample(
    uptime_s: f64,
    reports: &[CoreReport],
    drives: Vec<LocalDriveStatus>,
    hot_spots: HotSpotReport,
) -> Sample {
    let (cpu_s, ring_depths, io) = (process::cpu_by_thread(), ring_depths(reports), volume_io(reports));
    let volumes = volume_spaces(reports).into_iter().map(|space| {
        let io = io.get(&(&*space.drive, space.volume)).copied().unwrap_or_default();
        let mut latencies = Histogram::default();
        io.latencies.iter().for_each(|of_kind| latencies.add(of_kind));
        VolumeSample {
            drive: Some(space.drive.to_string()),
            volume: space.volume,
            core: space.core,
            bytes: space.bytes,
            free_bytes: space.free_bytes,
            queue_depth: io.in_flight,
            latencies,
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
    Sample {
        uptime_s,
        cores: cores.collect(),
        volumes: volumes.collect(),
        drives,
        hot_spots,
        histogram_bounds_us,
    }
}
