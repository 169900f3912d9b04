//! The result of a run, in the form in which it is stored as JSON.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

use crate::{IntervalLog, LatencyHistogram, recorder::Tally};

/// The version of the JSON format. It changes when a field is removed or changes its meaning.
pub(crate) const FORMAT: u32 = 1;
/// The number of points of a percentile curve for each further nine, as in 90, 99 and 99.9.
const POINTS_PER_NINE: u32 = 10;

/// The work that a run performs. Only runs of equal workloads can be compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// A short description for tables, such as `GET 1 KiB, 64 connections`.
    pub title: String,
    /// Every setting that changes the work, by the name of its flag.
    pub parameters: BTreeMap<String, String>,
}

impl Workload {
    /// Describes a workload of the subcommand `benchmark`.
    #[must_use]
    pub fn new(benchmark: &str, title: String) -> Self {
        Self { title, parameters: BTreeMap::new() }.with("benchmark", benchmark)
    }

    /// Adds the state of the server, such as `cached` or `degraded`, to the title and parameters.
    #[must_use]
    pub fn with_condition(mut self, condition: &str) -> Self {
        self.title = format!("{}, {condition}", self.title);
        self.with("condition", condition)
    }

    /// Adds a parameter.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.parameters.insert(name.to_owned(), value.to_string());
        self
    }
}

/// The program and the machine that generated the load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Environment {
    /// The version of `stria bench`.
    pub version: String,
    /// The processors and the kernel.
    pub machine: String,
}

/// A latency distribution, in microseconds. All values are zero without samples.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Latency {
    /// The number of samples. It includes operations that were in flight or unsent at the end.
    pub samples: u64,
    /// The arithmetic mean.
    pub mean_us: f64,
    /// The median.
    pub p50_us: f64,
    /// The 90th percentile.
    pub p90_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// The 99.9th percentile.
    pub p999_us: f64,
    /// The maximum.
    pub max_us: f64,
    /// Pairs of a percentile and its latency, up to the percentile that the samples resolve.
    pub percentiles: Vec<(f64, f64)>,
}

impl Latency {
    fn of(histogram: &LatencyHistogram) -> Self {
        let microseconds = |time: Duration| time.as_nanos() as f64 / 1e3;
        let at = |percent| microseconds(histogram.percentile(percent));
        let samples = histogram.samples();
        let tails = (0..).map(|point| 0.1_f64.powf(f64::from(point) / f64::from(POINTS_PER_NINE)));
        let resolved = tails.take_while(|tail| tail * samples as f64 >= 1.0);
        let percents = resolved.map(|tail| ((1.0 - tail) * 1e10).round() / 1e8);
        Self {
            samples,
            mean_us: microseconds(histogram.mean()),
            p50_us: at(50.0),
            p90_us: at(90.0),
            p99_us: at(99.0),
            p999_us: at(99.9),
            max_us: at(100.0),
            percentiles: percents.map(|percent| (percent, at(percent))).collect(),
        }
    }
}

/// Throughput and latency of one kind of operation, or of all together.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Statistics {
    /// The name of the operation, or `total`.
    pub name: String,
    /// Operations that succeeded within the measured time.
    pub count: u64,
    /// Payload bytes of these operations.
    pub bytes: u64,
    /// Operations that failed, also during the warm-up.
    pub errors: u64,
    /// Operations of an open loop that were due but still waited for a connection at the end.
    pub unsent: u64,
    /// `count` per second.
    pub per_second: f64,
    /// `bytes` per second.
    pub bytes_per_second: f64,
    /// The latency of the operations that did not fail.
    pub latency: Latency,
    /// `count` for each whole interval of the run.
    pub timeline: Vec<u64>,
}

impl Statistics {
    pub(crate) fn new(name: &str, tally: &Tally, elapsed: Duration, timeline: Vec<u64>) -> Self {
        let rate = |amount: u64| if elapsed.is_zero() { 0.0 } else { amount as f64 / elapsed.as_secs_f64() };
        Self {
            name: name.to_owned(),
            count: tally.count,
            bytes: tally.bytes,
            errors: tally.errors,
            unsent: tally.unsent,
            per_second: rate(tally.count),
            bytes_per_second: rate(tally.bytes),
            latency: Latency::of(&tally.latency),
            timeline,
        }
    }
}

/// The result of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Measurement {
    /// The version of this format.
    pub format: u32,
    /// The name of the measured system in reports. Runs with the same label are repetitions.
    pub label: String,
    /// The drives and hosts of the system. Reports compare only systems with the same layout.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub layout: String,
    /// The URLs of the endpoints, separated by `, `, or the device.
    pub target: String,
    /// The work that was performed.
    pub workload: Workload,
    /// The load generator.
    pub environment: Environment,
    /// The end of the warm-up, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    /// The measured time.
    pub seconds: f64,
    /// The length of an interval of [`Statistics::timeline`].
    pub interval_seconds: f64,
    /// Whether a signal ended the run.
    pub interrupted: bool,
    /// The number of threads that generated load.
    pub threads: usize,
    /// CPU time of the load generator during the measured time.
    pub client_cpu_seconds: Option<f64>,
    /// CPU time of each of [`Plan::server_pids`](crate::Plan::server_pids) during the measured
    /// time; empty if one of them ended.
    pub server_cpu_seconds: Vec<f64>,
    /// The bytes that those processes read from block devices during the measured time.
    pub server_read_bytes: Option<u64>,
    /// Set for the rebuild of a drive, whose operations are the repaired objects: the time
    /// from the replacement of the drive to the first repair, at which the measured time starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebuild_delay_seconds: Option<f64>,
    /// All operations together.
    pub total: Statistics,
    /// Each kind of operation.
    pub operations: Vec<Statistics>,
    /// Error messages and how often each occurred, including those of checks after the run.
    pub errors: BTreeMap<String, u64>,
    /// Reasons to distrust the numbers, and problems with the cleanup.
    pub warnings: Vec<String>,
    /// The latencies of each interval. They are not part of the JSON form.
    #[serde(skip)]
    pub log: IntervalLog,
}

impl Measurement {
    /// Returns the URLs of the measured servers. The benchmark of a drive has none.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.target.split(", ").filter(|url| url.starts_with("http://") || url.starts_with("https://"))
    }

    /// The number of errors of all kinds.
    #[must_use]
    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    /// CPU time of all server processes per operation, in microseconds, if it was measured.
    #[must_use]
    pub fn server_cpu_us(&self) -> Option<f64> {
        let is_known = !self.server_cpu_seconds.is_empty() && self.total.count > 0;
        is_known.then(|| self.server_cpu_seconds.iter().sum::<f64>() * 1e6 / self.total.count as f64)
    }

    /// The bytes that the servers read from drives per payload byte, if that was measured.
    #[must_use]
    pub fn drive_read_ratio(&self) -> Option<f64> {
        let read_bytes = self.server_read_bytes.filter(|_| self.total.bytes > 0)?;
        Some(read_bytes as f64 / self.total.bytes as f64)
    }

    /// Writes the latencies of each interval in the log format of HdrHistogram.
    ///
    /// # Errors
    /// If writing to `out` fails.
    pub fn write_hdr_log(&self, out: &mut impl Write) -> io::Result<()> {
        let start = SystemTime::UNIX_EPOCH + Duration::from_millis(self.started_unix_ms);
        self.log.write(start, Duration::from_secs_f64(self.interval_seconds), out)
    }
}

/// Returns the median, which is the mean of the middle two for an even count; `None` without
/// values.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let last = values.len().checked_sub(1)?;
    Some(f64::midpoint(values[last / 2], values[last.div_ceil(2)]))
}
