//! The metrics of queues, remotes, sites and access logs.
//!
//! A host reports the PGs whose primary it is, so dashboards sum the queues over all hosts.

use std::collections::BTreeMap;

use super::{CoreReport, Exposition, exposition::Family};

/// The labels of a queue's series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueLabels {
    /// `event` or `replication`.
    pub kind: &'static str,
    /// The source bucket.
    pub bucket: String,
    /// The remote, the site, or `:BUCKET` for a bucket of this store.
    pub remote: String,
}

/// The values of a queue's series, or a part of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueMetrics {
    /// The number of jobs and unfinished scans.
    pub pending: u64,
    /// The length of the failed list.
    pub failed: u64,
    /// The age of the oldest job, in milliseconds.
    pub oldest_ms: u64,
    /// The number of jobs that have succeeded.
    pub done: u64,
    /// The number of jobs that a gap has replaced.
    pub dropped: u64,
}

/// The health of another site.
#[derive(Clone, Debug)]
pub struct SiteMetrics {
    /// The site's name.
    pub name: String,
    /// Whether it responds.
    pub is_up: bool,
    /// The lead of its clock, in milliseconds.
    pub clock_offset_ms: i64,
}

/// One core's part of these metrics.
#[derive(Clone, Debug, Default)]
pub struct OutboxReport {
    /// The queues. Labels may repeat.
    pub queues: Vec<(QueueLabels, QueueMetrics)>,
    /// The errors of the queues whose last attempt has failed.
    pub errors: Vec<(QueueLabels, String)>,
    /// Whether the last request to each remote has succeeded.
    pub remotes: Vec<(String, bool)>,
    /// The seconds until the token of each remote expires. Only the first core reports them.
    pub token_ttls_s: Vec<(String, u64)>,
    /// The findings of tier scrubs, if there are tiers. Only the first core reports them.
    pub missing_segments: Option<u64>,
    /// The other sites.
    pub sites: Vec<SiteMetrics>,
    /// The number of access log lines that were never written.
    pub dropped_log_lines: u64,
}

/// Adds up the parts of each queue.
#[must_use]
pub fn queue_sums(reports: &[CoreReport]) -> BTreeMap<&QueueLabels, QueueMetrics> {
    let mut queues: BTreeMap<&QueueLabels, QueueMetrics> = BTreeMap::new();
    for (labels, part) in reports.iter().flat_map(|report| &report.outbox.queues) {
        let sum = queues.entry(labels).or_default();
        sum.pending += part.pending;
        sum.failed += part.failed;
        sum.oldest_ms = sum.oldest_ms.max(part.oldest_ms);
        sum.done += part.done;
        sum.dropped += part.dropped;
    }
    queues
}

/// Adds the metrics of all cores to `out`.
pub fn write(out: &mut Exposition, reports: &[CoreReport]) {
    let queues = queue_sums(reports);
    let fill = |family: &mut Family, value: fn(&QueueMetrics) -> f64| {
        for (QueueLabels { kind, bucket, remote }, metrics) in &queues {
            family.add(&[("kind", kind), ("bucket", bucket), ("remote", remote)], value(metrics));
        }
    };
    if !queues.is_empty() {
        fill(out.gauge("stria_outbox_pending", "Jobs that wait in a queue"), |it| it.pending as f64);
        fill(out.gauge("stria_outbox_failed", "Jobs in the failed list of a queue"), |it| it.failed as f64);
        let oldest =
            out.gauge("stria_outbox_oldest_seconds", "Age of the oldest job, which is the lag of a queue");
        fill(oldest, |it| it.oldest_ms as f64 / 1e3);
        fill(out.counter("stria_outbox_done_total", "Jobs that have succeeded"), |it| it.done as f64);
        fill(out.counter("stria_outbox_dropped_total", "Jobs that a full queue did not take"), |it| {
            it.dropped as f64
        });
    }
    let remotes: BTreeMap<_, _> =
        reports.iter().flat_map(|report| report.outbox.remotes.iter().cloned()).collect();
    if !remotes.is_empty() {
        let up = out.gauge("stria_remote_up", "Whether the last request to a remote has succeeded");
        remotes.iter().for_each(|(name, is_up)| up.add(&[("remote", name)], *is_up));
    }
    if let Some(first) = reports.first().filter(|report| !report.outbox.token_ttls_s.is_empty()) {
        let ttl =
            out.gauge("stria_remote_token_ttl_seconds", "Time until the Vault token of a remote expires");
        first.outbox.token_ttls_s.iter().for_each(|(name, ttl_s)| ttl.add(&[("remote", name)], *ttl_s));
    }
    if let Some(missing) = reports.first().and_then(|report| report.outbox.missing_segments) {
        out.counter(
            "stria_tier_missing_segments_total",
            "Segments that scrubs have found missing or corrupt",
        )
        .add(&[], missing);
    }
    if let Some(sites) = reports.first().map(|report| &report.outbox.sites).filter(|sites| !sites.is_empty())
    {
        let up = out.gauge("stria_site_up", "Whether another site responds");
        sites.iter().for_each(|site| up.add(&[("site", &site.name)], site.is_up));
        let offset =
            out.gauge("stria_site_clock_offset_seconds", "Lead of another site's clock over this one's");
        sites.iter().for_each(|site| offset.add(&[("site", &site.name)], site.clock_offset_ms as f64 / 1e3));
    }
    let dropped: u64 = reports.iter().map(|report| report.outbox.dropped_log_lines).sum();
    out.counter("stria_access_log_dropped_total", "Lines of server access logs that were never written")
        .add(&[], dropped);
}
