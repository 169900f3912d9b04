//! The metrics of the host as a whole: build, process, file systems, bucket usage and quotas.
//!
//! Unknown values are omitted. Runs on the control thread.

use std::path::Path;

use stria_base::Amount;
use stria_config::BuildInfo;
use stria_engine::BucketUsage;
use stria_meta::{
    Bucket,
    services::{BucketHistory, SnapshotPeriod},
};

use super::{BucketsReport, Exposition, bucket_sums, usage::used};
use crate::telemetry::{logs::Writers, process};

/// Adds the metrics of the process, its logs and its file systems. `file_systems` has the free and
/// total bytes for each file of the store, and `memory_bytes` is the memory budget.
pub fn process(
    out: &mut Exposition,
    cluster_name: &str,
    memory_bytes: u64,
    file_systems: &[(&Path, (u64, u64))],
    logs: &Writers,
) {
    let build = out.gauge("stria_build_info", "Always 1; the labels identify the release and the cluster.");
    build.add(
        &[
            ("version", &env!("CARGO_PKG_VERSION")),
            ("commit", &BuildInfo::current().commit),
            ("cluster_name", &cluster_name),
        ],
        1u64,
    );
    out.gauge("stria_memory_budget_bytes", "Memory budget of the process.").add(&[], memory_bytes);
    for (name, help, kind, value) in process::metrics() {
        out.family(name, help, kind).add(&[], value);
    }
    for log in logs.all() {
        let name = format!("stria_{}_dropped_total", log.name().replace(' ', "_"));
        let help = "Log lines dropped because the destination was too slow or failed.";
        out.counter(&name, help).add(&[], log.dropped());
    }
    let metrics: [(_, _, fn((u64, u64)) -> u64); 2] = [
        ("stria_file_system_bytes", "Size of the file system that holds this file.", |(_, all)| all),
        (
            "stria_file_system_free_bytes",
            "Available space on the file system that holds this file.",
            |(free, _)| free,
        ),
    ];
    for (name, help, value) in metrics {
        let family = out.gauge(name, help);
        file_systems.iter().for_each(|(path, space)| family.add(&[("path", &path.display())], value(*space)));
    }
}

/// Adds the usage of each bucket and quota in the whole store.
pub fn buckets(out: &mut Exposition, report: &BucketsReport) {
    let sums = bucket_sums(report);
    let metrics: [(_, _, fn(BucketUsage) -> u64); 7] = [
        ("stria_bucket_objects", "Current objects in the bucket.", |usage| usage.objects),
        (
            "stria_bucket_bytes",
            "Bytes stored in the bucket, including noncurrent versions, history and unfinished uploads.",
            |usage| usage.body_bytes,
        ),
        (
            "stria_bucket_noncurrent_versions",
            "Noncurrent versions in the bucket, without delete markers.",
            |usage| usage.noncurrent_versions,
        ),
        (
            "stria_bucket_noncurrent_bytes",
            "Size of the noncurrent versions in the bucket, including those in cold tiers.",
            |usage| usage.noncurrent_bytes,
        ),
        ("stria_bucket_delete_markers", "Delete markers in the bucket.", |usage| usage.delete_markers),
        ("stria_bucket_uploads", "Incomplete multipart uploads in the bucket.", |usage| usage.uploads),
        (
            "stria_bucket_upload_bytes",
            "Size of the parts of incomplete multipart uploads in the bucket.",
            |usage| usage.upload_bytes,
        ),
    ];
    for (name, help, value) in metrics {
        let family = out.gauge(name, help);
        sums.iter().for_each(|(bucket, sum)| family.add(&[("bucket", &bucket.name)], value(*sum)));
    }
    history(out, &sums);
    quotas(out, report);
}

/// Adds the history and the snapshots of the buckets that have any.
fn history(out: &mut Exposition, sums: &[(&Bucket, BucketUsage)]) {
    let metrics: [(_, _, fn(&BucketHistory, &BucketUsage) -> Option<u64>); 5] = [
        (
            "stria_bucket_history_objects",
            "Overwritten or deleted objects, versions and delete markers that the bucket keeps.",
            |_, usage| (usage.history_objects > 0).then_some(usage.history_objects),
        ),
        (
            "stria_bucket_history_bytes",
            "Bytes that only the undelete window and the snapshots of the bucket hold.",
            |_, usage| (usage.history_objects > 0).then_some(usage.history_bytes),
        ),
        ("stria_bucket_snapshots", "Snapshots of the bucket.", |history, _| {
            Some(history.snapshots().count() as u64).filter(|count| *count > 0)
        }),
        (
            "stria_bucket_newest_snapshot_timestamp_seconds",
            "Creation time of the newest snapshot of the bucket.",
            |history, _| history.snapshots().next_back().map(|snapshot| snapshot.created_ms / 1000),
        ),
        (
            "stria_bucket_snapshot_interval_seconds",
            "Shortest period in the snapshot schedule of the bucket.",
            |history, _| {
                let period = SnapshotPeriod::ALL.into_iter().find(|it| history.schedule.count(*it) > 0)?;
                Some(match period {
                    SnapshotPeriod::Hourly => 3600,
                    SnapshotPeriod::Daily => 24 * 3600,
                    SnapshotPeriod::Weekly => 7 * 24 * 3600,
                })
            },
        ),
    ];
    for (name, help, value) in metrics {
        let family = out.gauge(name, help);
        for (bucket, usage) in sums {
            if let Some(value) = value(bucket.history(), usage) {
                family.add(&[("bucket", &bucket.name)], value);
            }
        }
    }
}

fn quotas(out: &mut Exposition, report: &BucketsReport) {
    let snapshot = &report.snapshot;
    let used = used(snapshot, report.used.iter());
    let metrics: [(_, _, fn(Amount, Amount) -> u64); 4] = [
        ("stria_quota_bytes", "Size limit of the quota.", |limit, _| limit.bytes),
        ("stria_quota_objects", "Object limit of the quota.", |limit, _| limit.objects),
        ("stria_quota_used_bytes", "Bytes charged to the quota.", |_, used| used.bytes),
        ("stria_quota_used_objects", "Objects charged to the quota.", |_, used| used.objects),
    ];
    for (name, help, value) in metrics.into_iter().filter(|_| !used.is_empty()) {
        let family = out.gauge(name, help);
        for (arn, limit) in &snapshot.quotas.limits {
            let value = value(*limit, used.get(arn).copied().unwrap_or_default());
            // An unset limit has no series.
            if value != u64::MAX {
                family.add(&[("resource", arn)], value);
            }
        }
    }
}
