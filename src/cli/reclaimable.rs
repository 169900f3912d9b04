//! The part of `stria status` about noncurrent versions, history and incomplete multipart uploads.

use std::cmp::Reverse;

use stria_api::server::BucketUsage;
use stria_base::{counted, units::print_size};
use stria_bench::report::format;

use crate::status::Problem;

/// Returns the lines with the totals of each kind. A kind that does not occur has no line.
pub(super) fn totals(buckets: &[BucketUsage]) -> String {
    let sum = |value: fn(&BucketUsage) -> u64| buckets.iter().map(value).sum::<u64>();
    let line = |label: &str, count: u64, bytes: u64| match count {
        0 => String::new(),
        _ => format!("{label}: {count}, {}\n", print_size(bytes)),
    };
    line("noncurrent versions", sum(|it| it.noncurrent_versions), sum(|it| it.noncurrent_bytes))
        + &line("objects in history", sum(|it| it.history_objects), sum(|it| it.history_bytes))
        + &line("incomplete uploads", sum(|it| it.uploads), sum(|it| it.upload_bytes))
}

/// Names the space that history holds, for a store that is short of space.
pub(super) fn history_problem(buckets: &[BucketUsage]) -> Option<Problem> {
    let largest = buckets.iter().filter(|it| it.history_bytes > 0).max_by_key(|it| it.history_bytes)?;
    let total: u64 = buckets.iter().map(|it| it.history_bytes).sum();
    let share = match largest.history_bytes {
        bytes if bytes == total => String::new(),
        bytes => format!(", of which {} are", print_size(bytes)),
    };
    Some(Problem::new(
        format!(
            "undelete windows and snapshots hold {}{share} in bucket {}",
            print_size(total),
            largest.name
        ),
        "deleting objects frees no space while history keeps them; `stria history status` shows it, and `stria history purge` removes it permanently",
    ))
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

    #[test]
    fn history_is_named_only_where_there_is_some() {
        let bucket = |name: &str, history_objects| BucketUsage {
            name: name.to_owned(),
            history_objects,
            history_bytes: 1024 * history_objects,
            ..BucketUsage::default()
        };
        let buckets = [bucket("none", 0), bucket("large", 3), bucket("small", 1)];
        assert_eq!(totals(&buckets), "objects in history: 4, 4 KiB\n");
        assert!(totals(&buckets[..1]).is_empty() && history_problem(&buckets[..1]).is_none());
        let text = |buckets| history_problem(buckets).expect("a problem").to_string();
        assert!(text(&buckets[..2]).contains("hold 3 KiB in bucket large\n"));
        assert!(text(&buckets).contains("hold 4 KiB, of which 3 KiB are in bucket large\n"));
    }
}
