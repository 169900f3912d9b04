//! The part of the page `/metrics` that is not about cores: the build, the process, file systems, and what buckets have.
//!
//! Invariant: what is not known is left out of the page. Runs on the control thread.

use std::{fmt::Write, path::Path};

use stria_base::Amount;
use stria_meta::Snapshot;

use super::{BucketsReport, bucket_sums, page::begin};
use crate::{
    COMMIT,
    telemetry::{logs::Writers, metrics::usage::used, process},
};

/// Appends the figures of this process, of its logs of requests, and of the file systems with its files; `memory_bytes` is its
/// memory budget.
pub fn node(out: &mut String, memory_bytes: u64, file_systems: &[(&Path, (u64, u64))], logs: &Writers) {
    let (name, version) = ("stria_build_info", env!("CARGO_PKG_VERSION"));
    begin(out, name, "Always 1; the labels say which release runs.", "gauge");
    let _ = writeln!(out, "{name}{{version=\"{version}\",commit=\"{COMMIT}\"}} 1");
    let name = "stria_memory_budget_bytes";
    begin(out, name, "Memory budget of the process.", "gauge");
    let _ = writeln!(out, "{name} {memory_bytes}");
    for (name, help, kind, value) in process::metrics() {
        begin(out, name, help, kind);
        let _ = writeln!(out, "{name} {value}");
    }
    for log in logs.all() {
        let name = format!("stria_{}_dropped_total", log.name().replace(' ', "_"));
        begin(
            out,
            &name,
            "Lines that the log lacks because it is written too slowly, or not at all.",
            "counter",
        );
        let _ = writeln!(out, "{name} {}", log.dropped());
    }
    let volume_spaces: Vec<_> =
        file_systems.iter().map(|(path, room)| (label(&path.to_string_lossy()), *room)).collect();
    let metrics: [(_, _, fn((u64, u64)) -> u64); 2] = [
        ("stria_file_system_bytes", "Size of the file system with this file of the store.", |(_, all)| all),
        (
            "stria_file_system_free_bytes",
            "What programs may still write to that file system.",
            |(free, _)| free,
        ),
    ];
    for (name, help, value) in metrics {
        begin(out, name, help, "gauge");
        for (path, room) in &volume_spaces {
            let _ = writeln!(out, "{name}{{path=\"{path}\"}} {}", value(*room));
        }
    }
}

/// Escapes the value of a label.
fn label(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Appends what each bucket has, and the quotas, from the reports of all cores.
pub fn buckets(out: &mut String, reports: &[BucketsReport]) {
    let Some(first) = reports.first() else { return };
    let sums = bucket_sums(reports);
    let metrics: [(_, _, fn((u64, u64)) -> u64); 2] = [
        ("stria_bucket_objects", "Objects that a listing of the bucket shows.", |(objects, _)| objects),
        (
            "stria_bucket_bytes",
            "Stored bytes of the bucket: objects, their older versions, and parts of uploads.",
            |(_, bytes)| bytes,
        ),
    ];
    for (name, help, value) in metrics {
        begin(out, name, help, "gauge");
        for (bucket, sum) in &sums {
            let _ = writeln!(out, "{name}{{bucket=\"{}\"}} {}", bucket.name, value(*sum));
        }
    }
    quotas(out, &first.snapshot, reports);
}

/// Appends the quotas and what counts for them, from the reports of all cores.
fn quotas(out: &mut String, snapshot: &Snapshot, reports: &[BucketsReport]) {
    let used = used(snapshot, reports.iter().flat_map(|report| &report.used));
    let metrics: [(_, _, fn(Amount, Amount) -> u64); 4] = [
        ("stria_quota_bytes", "Most bytes that the quota permits.", |limit, _| limit.bytes),
        ("stria_quota_objects", "Most objects that the quota permits.", |limit, _| limit.objects),
        ("stria_quota_used_bytes", "Stored bytes that count for the quota.", |_, used| used.bytes),
        ("stria_quota_used_objects", "Objects that count for the quota.", |_, used| used.objects),
    ];
    for (name, help, value) in metrics.into_iter().filter(|_| !used.is_empty()) {
        begin(out, name, help, "gauge");
        for (arn, limit) in &snapshot.quotas.limits {
            let value = value(*limit, used.get(arn).copied().unwrap_or_default());
            // What is not limited has no figure.
            if value != u64::MAX {
                let _ = writeln!(out, "{name}{{resource=\"{arn}\"}} {value}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::label;

    #[test]
    fn a_label_ends_where_its_text_ends() {
        assert_eq!(label("/a \"b\"\\\nc"), r#"/a \"b\"\\\nc"#);
    }
}
