//! Queue depths: the rings between the cores, and the I/O of each volume.
//!
//! Every core reports its own side of these queues, and they are summed here, so the number of
//! series is linear in the number of cores. Runs on the control thread.

use std::collections::BTreeMap;

use stria_linux::io_queue::{IoKind, IoStats};

use super::{CoreReport, Exposition, exposition::MetricType, shards};
use crate::telemetry::LocalDriveName;

/// Returns the number of messages that wait for each core, as their senders report it. It is
/// therefore known even for a core that does not respond.
#[must_use]
pub fn ring_depths(reports: &[CoreReport]) -> Vec<u64> {
    let mut depths = vec![0; reports.first().map_or(0, |report| report.rings.queued.len())];
    for report in reports {
        depths.iter_mut().zip(&report.rings.queued).for_each(|(sum, queued)| *sum += u64::from(*queued));
    }
    depths
}

/// Returns the I/O of all shards to each volume, by its drive and number.
#[must_use]
pub fn volume_io(reports: &[CoreReport]) -> BTreeMap<(&LocalDriveName, u16), IoStats> {
    let mut volumes = BTreeMap::<_, IoStats>::new();
    for shard in shards(reports) {
        for (volume, stats) in &shard.io {
            volumes.entry((&*shard.drive, *volume)).or_default().add(stats);
        }
    }
    volumes
}

/// Adds the metrics of rings and volume queues.
pub fn queues(out: &mut Exposition, reports: &[CoreReport]) {
    let family = out.gauge("stria_ring_messages", "Messages from other cores that wait for the core.");
    for (core, depth) in ring_depths(reports).into_iter().enumerate() {
        family.add(&[("core", &core)], depth);
    }
    let family = out.counter("stria_ring_full_total", "Attempts of the core to send into a full ring.");
    reports.iter().for_each(|report| family.add(&[("core", &report.core)], report.rings.full_count));
    let help = "Socket and drive operations that the core has submitted and that have not completed.";
    let family = out.gauge("stria_reactor_operations_in_flight", help);
    for report in reports {
        family.add(&[("core", &report.core)], report.runtime.operations_in_flight);
    }
    let volumes = volume_io(reports);
    drive_latencies(out, &volumes);
    let family =
        out.gauge("stria_volume_queue_depth", "I/O operations in flight on the volume, from all cores.");
    for ((drive, volume), stats) in &volumes {
        family.add_for_drive(drive, &[("volume", volume)], stats.in_flight);
    }
    let counters: [(_, _, fn(&IoStats, usize) -> f64); 3] = [
        ("stria_volume_io_operations_total", "I/O operations finished, by kind.", |stats, kind| {
            stats.latencies[kind].count() as f64
        }),
        ("stria_volume_io_bytes_total", "Bytes read and written.", |stats, kind| stats.bytes[kind] as f64),
        (
            "stria_volume_io_seconds_total",
            "Sum of the latencies of I/O operations. Its rate is the average queue depth.",
            |stats, kind| stats.latencies[kind].sum_seconds(),
        ),
    ];
    for (name, help, value) in counters {
        let family = out.counter(name, help);
        for ((drive, volume), stats) in &volumes {
            for kind in IoKind::ALL {
                family.add_for_drive(
                    drive,
                    &[("volume", volume), ("kind", &kind.name())],
                    value(stats, kind as usize),
                );
            }
        }
    }
}

/// Adds a histogram for each drive. One for each volume would multiply the series by the shards.
fn drive_latencies(out: &mut Exposition, volumes: &BTreeMap<(&LocalDriveName, u16), IoStats>) {
    let mut drives = BTreeMap::<_, IoStats>::new();
    for ((drive, _), stats) in volumes {
        drives.entry(*drive).or_default().add(stats);
    }
    let help = "Latency of the drive's I/O operations, by kind.";
    let family = out.family("stria_drive_io_duration_seconds", help, MetricType::Histogram);
    for (drive, stats) in drives {
        for (kind, latencies) in IoKind::ALL.iter().zip(&stats.latencies) {
            family.add_for_drive(drive, &[("kind", &kind.name())], latencies);
        }
    }
}
