//! A latency histogram with fixed buckets.
//!
//! Each core records into its own histograms; copies from several cores can be added.

use serde::{Deserialize, Serialize};

/// The upper bounds of the buckets, in nanoseconds and as Prometheus labels in seconds. An
/// additional bucket holds larger values.
const BOUNDS: [(u64, &str); 18] = [
    (100_000, "0.0001"),
    (250_000, "0.00025"),
    (600_000, "0.0006"),
    (1_000_000, "0.001"),
    (2_500_000, "0.0025"),
    (6_000_000, "0.006"),
    (10_000_000, "0.01"),
    (25_000_000, "0.025"),
    (60_000_000, "0.06"),
    (100_000_000, "0.1"),
    (250_000_000, "0.25"),
    (600_000_000, "0.6"),
    (1_000_000_000, "1"),
    (2_500_000_000, "2.5"),
    (6_000_000_000, "6"),
    (10_000_000_000, "10"),
    (25_000_000_000, "25"),
    (60_000_000_000, "60"),
];

/// The number of durations in each bucket, and their sum.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Histogram {
    counts: [u64; BOUNDS.len() + 1],
    sum_ns: u64,
}

impl Histogram {
    /// Records a duration in nanoseconds.
    pub fn record(&mut self, ns: u64) {
        self.counts[BOUNDS.partition_point(|(bound, _)| *bound < ns)] += 1;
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
        for ((bound_ns, _), count) in BOUNDS.iter().zip(self.counts) {
            let (bound_ns, count) = (*bound_ns as f64, count as f64);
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

    /// For each bound, in seconds as metrics name it, how many times lie at or below it. The last bound is infinite.
    pub fn up_to_bounds(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let names = BOUNDS.iter().map(|(_, name)| *name).chain(["+Inf"]);
        names.zip(self.counts).scan(0, |sum, (name, count)| {
            *sum += count;
            Some((name, *sum))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_counts_up_to_its_bound_and_above() {
        let mut times = Histogram::default();
        for ns in [0, 100_000, 100_001, 61_000_000_000] {
            times.record(ns);
        }
        let mut twice = times;
        twice.add(&times);
        let counts: Vec<_> = twice.up_to_bounds().collect();
        assert_eq!((counts[0], counts[1], counts[17]), (("0.0001", 4), ("0.00025", 6), ("60", 6)));
        assert_eq!((counts[18], twice.count()), (("+Inf", 8), 8));
        assert!((twice.sum_seconds() - 122.000_400_002).abs() < 1e-9);
        let later = twice.since(&times);
        assert_eq!((later.quantile(0.5), later.quantile(0.99)), (Some(0.0001), Some(60.0)));
        assert_eq!(later.quantile(0.25), Some(0.00005), "times are spread evenly between two bounds");
        assert_eq!(Histogram::default().quantile(0.5), None);
        for (bound, name) in BOUNDS {
            assert_eq!(name.parse::<f64>().map(|seconds| (seconds * 1e9).round() as u64), Ok(bound));
        }
    }
}
