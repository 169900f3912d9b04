//! The part of `stria status` about noncurrent versions and incomplete multipart uploads.

use std::cmp::Reverse;

use stria_api::server::BucketUsage;
use stria_base::{counted, units::print_size};
use stria_bench::report::format;

use crate::status::Problem;

/// Returns the lines with the totals of both kinds. A kind that does not occur has no line.
pub(super) fn totals(buckets: &[BucketUsage]) -> String {
    let sum = |value: fn(&BucketUsage) -> u64| buckets.iter().map(value).sum::<u64>();
    let line = |label: &str, count: u64, bytes: u64| match count {
        0 => String::new(),
        _ => format!("{label}: {count}, {}\n", print_size(bytes)),
    };
    line("noncurrent versions", sum(|it| it.noncurrent_versions), sum(|it| it.noncurrent_bytes))
        + &line("incomplete uploads", sum(|it| it.uploads), sum(|it| it.upload_bytes))
}

/// Returns one problem for all buckets with abandoned uploads. It names the one with most bytes.
pub(super) fn upload_problem(buckets: &[BucketUsage]) -> Option<Problem> {
    let affected = || buckets.iter().filter(|bucket| bucket.has_abandoned_uploads);
    let largest = affected().min_by_key(|bucket| Reverse(bucket.upload_bytes))?;
    let mut problem = format!(
        "bucket {} has {} with {}, and the oldest began more than a day ago",
        largest.name,
        counted(format::count(largest.uploads), "incomplete upload", "incomplete uploads"),
        print_size(largest.upload_bytes),
    );
    let others = affected().count() as u64 - 1;
    if others > 0 {
        problem += &format!(
            "; there are also old uploads in {}",
            counted(format::count(others), "other bucket", "other buckets")
        );
    }
    let remedy = "uploads never expire by themselves: abort them, or add a lifecycle rule with \
                  AbortIncompleteMultipartUpload; `stria bucket list` shows the uploads of each bucket";
    Some(Problem::new(problem, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_uploads_are_counted_but_only_abandoned_ones_are_a_problem() {
        let bucket = |name: &str, upload_bytes, has_abandoned_uploads| BucketUsage {
            name: name.to_owned(),
            uploads: 2,
            upload_bytes,
            has_abandoned_uploads,
            ..BucketUsage::default()
        };
        let buckets = [bucket("busy", 4096, false), bucket("small", 1024, true), bucket("large", 2048, true)];
        assert_eq!(totals(&buckets), "incomplete uploads: 6, 7 KiB\n");
        assert!(upload_problem(&buckets[..1]).is_none());
        let text = upload_problem(&buckets).expect("a problem").to_string();
        assert!(text.starts_with("warning: bucket large has 2 incomplete uploads with 2 KiB"), "{text}");
        assert!(text.contains("in 1 other bucket\nhint: "), "{text}");
    }
}
