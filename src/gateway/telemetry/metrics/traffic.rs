//! Counts requests and their bytes for each bucket, with `--bucket-metrics`.
//!
//! Only buckets that exist are counted, so a client cannot create series by naming others.

use std::{cell::RefCell, collections::BTreeMap};

use super::{CoreReport, Exposition, OUTCOMES, Served};

/// The requests to one bucket.
#[derive(Clone, Copy, Debug, Default)]
pub struct BucketTraffic {
    /// The number of requests with each of [`OUTCOMES`].
    requests: [u64; OUTCOMES.len()],
    received_bytes: u64,
    sent_bytes: u64,
}

/// One core's counters, by the name of the bucket.
#[derive(Default)]
pub struct TrafficCounters(RefCell<BTreeMap<String, BucketTraffic>>);

impl TrafficCounters {
    /// Counts a request to a bucket that exists.
    pub fn record(&self, bucket: &str, served: &Served) {
        let mut all = self.0.borrow_mut();
        let traffic = match all.get_mut(bucket) {
            Some(traffic) => traffic,
            None => all.entry(bucket.to_owned()).or_default(),
        };
        traffic.requests[served.outcome()] += 1;
        traffic.received_bytes += served.received_bytes;
        traffic.sent_bytes += served.sent_bytes;
    }

    /// Forgets a bucket that no longer exists.
    pub fn remove(&self, bucket: &str) {
        self.0.borrow_mut().remove(bucket);
    }

    /// Returns a copy of the counters.
    pub fn report(&self) -> BTreeMap<String, BucketTraffic> {
        self.0.borrow().clone()
    }
}

/// Adds the traffic of each bucket, summed over all cores.
pub fn traffic(out: &mut Exposition, reports: &[CoreReport]) {
    let mut sums = BTreeMap::<&str, BucketTraffic>::new();
    for (bucket, traffic) in reports.iter().flat_map(|report| &report.traffic) {
        let sum = sums.entry(bucket).or_default();
        sum.requests.iter_mut().zip(traffic.requests).for_each(|(sum, requests)| *sum += requests);
        sum.received_bytes += traffic.received_bytes;
        sum.sent_bytes += traffic.sent_bytes;
    }
    if sums.is_empty() {
        return;
    }
    let family = out.counter("stria_bucket_requests_total", "Requests to the bucket by outcome.");
    for (bucket, sum) in &sums {
        for (outcome, requests) in OUTCOMES.iter().zip(sum.requests) {
            family.add(&[("bucket", bucket), ("outcome", outcome)], requests);
        }
    }
    let family = out.counter("stria_bucket_received_bytes_total", "Bytes of the requests to the bucket.");
    sums.iter().for_each(|(bucket, sum)| family.add(&[("bucket", bucket)], sum.received_bytes));
    let family = out.counter("stria_bucket_sent_bytes_total", "Bytes of the responses of the bucket.");
    sums.iter().for_each(|(bucket, sum)| family.add(&[("bucket", bucket)], sum.sent_bytes));
}
