//! The metrics of the host as a whole: build, process, file systems, bucket usage and quotas.
//!
//! Unknown values are omitted. Runs on the control thread.

use std::path::Path;

use stria_base::Amount;
use stria_config::BuildInfo;
use stria_engine::BucketUsage;

use super::{BucketsReport, Exposition, bucket_sums, usage::used};
use crate::telemetry::{logs::Writers, process};

/// Adds the metrics of the process, its logs and its file systems. `file_systems` has the free and
/// total bytes for each file of the store, and `memory_bytes` is the memory budget.
pub fn process(
    out: &mut Exposition,
    memory_bytes: u64,
    file_systems: &[(&Path, (u64, u64))],
    logs: &Writers,
) {
    let build = out.gauge("stria_build_info", "Always 1; the labels identify the release.");
    build.add(&[("version", &env!("CARGO_PKG_VERSION")), ("commit", &BuildInfo::current().commit)], 1u64);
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
            "Bytes stored in the bucket, including noncurrent versions and unfinished uploads.",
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
    quotas(out, report);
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
