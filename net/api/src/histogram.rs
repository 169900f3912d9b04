//! A latency histogram, whose buckets are the same in the whole process.
//!
//! Each core records into its own histograms; copies from several cores can be added.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// The number of bounds that a latency histogram may have.
pub const HISTOGRAM_BOUNDS_MAX: usize = 18;

const DEFAULT_BOUNDS_US: [u64; HISTOGRAM_BOUNDS_MAX] = [
    100, 250, 600, 1_000, 2_500, 6_000, 10_000, 25_000, 60_000, 100_000, 250_000, 600_000, 1_000_000,
    2_500_000, 6_000_000, 10_000_000, 25_000_000, 60_000_000,
];

static BOUNDS_US: OnceLock<Vec<u64>> = OnceLock::new();

/// The number of durations in each bucket, and their sum.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Histogram {
    counts: [u64; HISTOGRAM_BOUNDS_MAX + 1],
    sum_ns: u64,
}

impl Histogram {
    /// Replaces the default bounds by a list that is not empty, before any histogram is used.
    pub fn configure(bounds_us: &[u64]) {
        if (1..=HISTOGRAM_BOUNDS_MAX).contains(&bounds_us.len()) {
            BOUNDS_US.get_or_init(|| bounds_us.to_vec());
        }
    }

    /// The upper bounds of the buckets, in microseconds. An additional bucket holds larger values.
    #[must_use]
    pub fn bounds_us() -> &'static [u64] {
        BOUNDS_US.get().map_or(&DEFAULT_BOUNDS_US, Vec::as_slice)
    }

    /// Records a duration in nanoseconds.
    #[inline]
    pub fn record(&mut self, ns: u64) {
        self.counts[Self::bounds_us().partition_point(|bound| bound * 1_000 < ns)] += 1;
        self.sum_ns += ns;
    }

    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        self.sum_ns += other.sum_ns;
    }

    /// Returns the durations recorded since `earlier`, an older copy of this histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let counts = std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at]));
        Self { counts, sum_ns: self.sum_ns.saturating_sub(earlier.sum_ns) }
    }

    /// Estimates the quantile `of` (0 to 1) in seconds, by interpolating within a bucket; `None` if
    /// the histogram is empty. Values above the last bound count as that bound.
    #[must_use]
    pub fn quantile(&self, of: f64) -> Option<f64> {
        let wanted = of * self.count() as f64;
        let (mut below, mut from_ns) = (0.0, 0.0);
        for (bound_us, count) in Self::bounds_us().iter().zip(self.counts) {
            let (bound_ns, count) = (*bound_us as f64 * 1e3, count as f64);
            if count > 0.0 && below + count >= wanted {
                return Some((from_ns + (bound_ns - from_ns) * (wanted - below) / count) / 1e9);
            }
            (below, from_ns) = (below + count, bound_ns);
        }
        (self.count() > 0).then_some(from_ns / 1e9)
    }

    /// Returns the number of recorded durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of the recorded durations in seconds.
    #[must_use]
    pub fn sum_seconds(&self) -> f64 {
        self.sum_ns as f64 / 1e9
    }

    /// Returns each bucket's upper bound in seconds and its own (not cumulative) count. The last
    /// bound is infinite.
    #[must_use]
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = Self::bounds_us().iter().map(|bound| *bound as f64 / 1e6).chain([f64::INFINITY]);
        bounds.zip(self.counts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_fall_into_inclusive_buckets() {
        let mut times = Histogram::default();
        for ns in [0, 100_000, 100_001, 61_000_000_000] {
            times.record(ns);
        }
        let mut twice = times;
        twice.add(&times);
        let counts = twice.buckets();
        assert_eq!((counts[0], counts[1], counts[17]), ((0.0001, 4), (0.00025, 2), (60.0, 0)));
        assert_eq!((counts[18], twice.count()), ((f64::INFINITY, 2), 8));
        assert!((twice.sum_seconds() - 122.000_400_002).abs() < 1e-9);
        let later = twice.since(&times);
        assert_eq!((later.quantile(0.5), later.quantile(0.99)), (Some(0.0001), Some(60.0)));
        assert_eq!(later.quantile(0.25), Some(0.00005), "times are spread evenly between two bounds");
        assert_eq!(Histogram::default().quantile(0.5), None);
    }
}
