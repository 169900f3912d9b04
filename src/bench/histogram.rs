//! Latency histograms with three significant digits, and HdrHistogram interval logs of them.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    time::{Duration, SystemTime},
};

use hdrhistogram::{
    Histogram,
    serialization::{
        Deserializer, Serializer, V2DeflateSerializer, V2Serializer,
        interval_log::{IntervalLogWriterBuilder, Tag},
    },
};

/// Longer latencies are recorded as this one, which bounds the size of a histogram.
const LATENCY_MAX: Duration = Duration::from_secs(86_400);

/// A distribution of latencies. Its memory grows with the largest value, not with the count.
#[derive(Clone, Debug)]
pub struct LatencyHistogram(Histogram<u64>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self(Histogram::new(3).expect("three digits are a valid precision"))
    }
}

impl LatencyHistogram {
    /// Adds a sample.
    pub fn record(&mut self, latency: Duration) {
        self.record_many(latency, 1);
    }

    /// Adds `count` equal samples.
    pub fn record_many(&mut self, latency: Duration, count: u64) {
        self.0.record_n(latency.min(LATENCY_MAX).as_nanos() as u64, count).expect("the histogram grows");
    }

    /// Adds the samples of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("the histogram grows");
    }

    /// The number of samples.
    #[must_use]
    pub fn samples(&self) -> u64 {
        self.0.len()
    }

    /// The latency that `percent` (0 to 100) of the samples do not exceed; zero without samples.
    #[must_use]
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_percentile(percent))
    }

    /// The arithmetic mean; zero without samples.
    #[must_use]
    pub fn mean(&self) -> Duration {
        Duration::from_nanos(self.0.mean() as u64)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        V2Serializer::new().serialize(&self.0, &mut bytes).expect("writing to memory succeeds");
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Self {
        let mut histogram = Deserializer::new().deserialize(&mut bytes).expect("`encode` wrote it");
        histogram.auto(true);
        Self(histogram)
    }
}

impl FromIterator<Duration> for LatencyHistogram {
    fn from_iter<I: IntoIterator<Item = Duration>>(latencies: I) -> Self {
        let mut histogram = Self::default();
        latencies.into_iter().for_each(|latency| histogram.record(latency));
        histogram
    }
}

/// The latencies of a run, by interval and operation.
#[derive(Clone, Debug, Default)]
pub struct IntervalLog {
    /// Histograms are kept encoded, which takes about a tenth of the memory.
    histograms: BTreeMap<(u32, &'static str), Vec<u8>>,
}

impl IntervalLog {
    pub(crate) fn add(&mut self, interval: u32, operation: &'static str, mut latency: LatencyHistogram) {
        let encoded = self.histograms.entry((interval, operation)).or_default();
        if !encoded.is_empty() {
            latency.merge(&LatencyHistogram::decode(encoded));
        }
        *encoded = latency.encode();
    }

    /// Writes the log format of HdrHistogram, with values in nanoseconds and the operations as
    /// tags.
    pub(crate) fn write(
        &self,
        start: SystemTime,
        interval: Duration,
        out: &mut impl Write,
    ) -> io::Result<()> {
        let mut serializer = V2DeflateSerializer::new();
        let mut log = IntervalLogWriterBuilder::new()
            .add_comment("Latencies in nanoseconds; the maximum of each interval in milliseconds")
            .with_start_time(start)
            .with_base_time(start)
            .with_max_value_divisor(1e6)
            .begin_log_with(out, &mut serializer)?;
        for ((index, operation), encoded) in &self.histograms {
            let histogram = LatencyHistogram::decode(encoded).0;
            log.write_histogram(&histogram, interval * *index, interval, Tag::new(operation))
                .map_err(|error| io::Error::other(error.to_string()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;

    #[test]
    fn the_log_merges_the_threads_of_an_interval() {
        let mut log = IntervalLog::default();
        for (interval, ms) in [(0, 900), (0, 2), (1, 3)] {
            log.add(interval, "get", [Duration::from_millis(ms)].into_iter().collect());
        }
        assert_eq!(LatencyHistogram::decode(&log.histograms[&(0, "get")]).samples(), 2);
        let mut text = Vec::new();
        log.write(SystemTime::UNIX_EPOCH, Duration::from_secs(5), &mut text).unwrap();
        let intervals = IntervalLogIterator::new(&text).filter_map(|entry| match entry.unwrap() {
            LogEntry::Interval(it) => {
                Some((it.tag()?.as_str(), it.start_timestamp().as_secs(), it.max() as u64))
            }
            _ => None,
        });
        assert_eq!(intervals.collect::<Vec<_>>(), [("get", 0, 900), ("get", 5, 3)]);
    }
}
