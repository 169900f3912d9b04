//! HDR histograms of request latency by operation and phase, for `/debug/latency`.
//!
//! Each core records into its own histograms without locks, and the control thread merges them at
//! the end. They exist only during a requested window: a histogram takes up to 30 KiB, so keeping
//! one for every core, operation and phase would take hundreds of MiB on a large server.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, SystemTime},
};

use hdrhistogram::{
    Histogram,
    serialization::{
        V2DeflateSerializer,
        interval_log::{IntervalLogWriterBuilder, Tag},
    },
};
use stria_api::latency::LatencyRow;
use stria_linux::phases::{Phase, Timing};
use stria_s3::Op;

/// The smallest distinguishable duration, in nanoseconds. It is about the cost of reading the
/// clock.
const RESOLUTION_NS: u64 = 64;
/// Longer durations are recorded as one hour, in nanoseconds.
const DURATION_NS_MAX: u64 = 3_600_000_000_000;
/// Percentiles are accurate to 1 %.
const SIGNIFICANT_DIGITS: u8 = 2;
/// The name under which the duration of whole requests is reported.
pub const TOTAL: &str = "total";

/// The distribution of one kind of duration.
#[derive(Clone, Debug)]
struct Durations {
    histogram: Histogram<u64>,
    /// The exact sum in nanoseconds, which the histogram has only to 1 %.
    sum_ns: u64,
}

impl Default for Durations {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(RESOLUTION_NS, 2 * RESOLUTION_NS, SIGNIFICANT_DIGITS);
        let mut histogram = histogram.expect("the bounds are valid");
        // The histogram grows to cover the longest duration so far.
        histogram.auto(true);
        Self { histogram, sum_ns: 0 }
    }
}

impl Durations {
    fn record(&mut self, ns: u64) {
        self.histogram.record(ns.min(DURATION_NS_MAX)).expect("the histogram grows");
        self.sum_ns += ns;
    }

    fn add(&mut self, other: &Self) {
        self.histogram.add(&other.histogram).expect("the histogram grows");
        self.sum_ns += other.sum_ns;
    }
}

/// The latencies of one operation. A request counts only in the phases that it went through.
#[derive(Clone, Debug, Default)]
struct OperationLatencies {
    total: Durations,
    /// In the order of [`Phase::ALL`].
    phases: [Durations; Phase::ALL.len()],
}

impl OperationLatencies {
    /// Returns the total and each phase that occurred, with their names.
    fn named(&self) -> impl Iterator<Item = (&'static str, &Durations)> {
        let phases = Phase::ALL.map(Phase::name).into_iter().zip(&self.phases);
        [(TOTAL, &self.total)].into_iter().chain(phases).filter(|(_, it)| !it.histogram.is_empty())
    }
}

/// The latencies of the requests that one core finished during a window.
#[derive(Debug, Default)]
pub struct CoreLatencies(BTreeMap<Op, OperationLatencies>);

/// The open recording windows of one core. Without any, a request costs one comparison.
#[derive(Default)]
pub struct LatencyRecorder(RefCell<Vec<Rc<RefCell<CoreLatencies>>>>);

impl LatencyRecorder {
    /// Whether a window is open.
    pub fn is_recording(&self) -> bool {
        !self.0.borrow().is_empty()
    }

    /// Records a finished request in every open window.
    pub fn record(&self, operation: Op, timing: &Timing) {
        for window in self.0.borrow().iter() {
            let mut window = window.borrow_mut();
            let latencies = window.0.entry(operation).or_default();
            latencies.total.record(timing.total_ns());
            let phases = latencies.phases.iter_mut().zip(timing.ns);
            phases.filter(|(_, ns)| *ns > 0).for_each(|(phase, ns)| phase.record(ns));
        }
    }

    /// Records requests until `end` completes. The returned future must not be cancelled.
    pub async fn record_until(&self, end: impl Future) -> CoreLatencies {
        let window = Rc::<RefCell<CoreLatencies>>::default();
        self.0.borrow_mut().push(window.clone());
        end.await;
        self.0.borrow_mut().retain(|other| !Rc::ptr_eq(other, &window));
        window.take()
    }
}

/// The merged latencies of one window, by core and operation. The core is `None` for the sum of
/// several cores.
#[derive(Default)]
pub struct Latencies(BTreeMap<(Option<u16>, &'static str), OperationLatencies>);

impl Latencies {
    /// Adds a core's latencies to the group `core`.
    pub fn add(&mut self, core: Option<u16>, latencies: &CoreLatencies) {
        for (operation, more) in &latencies.0 {
            let sum = self.0.entry((core, operation.name())).or_default();
            sum.total.add(&more.total);
            sum.phases.iter_mut().zip(&more.phases).for_each(|(sum, more)| sum.add(more));
        }
    }

    /// Returns a row for the total and for each phase of every operation.
    #[must_use]
    pub fn rows(&self) -> Vec<LatencyRow> {
        let (mut rows, us) = (Vec::new(), |ns: u64| (ns as f64 / 100.0).round() / 10.0);
        for ((core, operation), latencies) in &self.0 {
            rows.extend(latencies.named().map(|(phase, Durations { histogram, sum_ns })| LatencyRow {
                core: *core,
                operation: (*operation).to_owned(),
                phase: phase.to_owned(),
                count: histogram.len(),
                share_percent: (1e3 * *sum_ns as f64 / latencies.total.sum_ns.max(1) as f64).round() / 10.0,
                mean_us: us(sum_ns / histogram.len()),
                p50_us: us(histogram.value_at_quantile(0.5)),
                p90_us: us(histogram.value_at_quantile(0.9)),
                p99_us: us(histogram.value_at_quantile(0.99)),
                p999_us: us(histogram.value_at_quantile(0.999)),
                max_us: us(histogram.max()),
            }));
        }
        rows
    }

    /// Returns the histograms as an HdrHistogram interval log with one interval. Values are in
    /// nanoseconds, and tags have the form `GetObject.disk` or `core-3.GetObject.disk`.
    #[must_use]
    pub fn interval_log(&self, started: SystemTime, duration: Duration) -> Vec<u8> {
        const INFALLIBLE: &str = "writing to a vector cannot fail";
        let (mut log, mut serializer) = (Vec::new(), V2DeflateSerializer::new());
        let mut writer = IntervalLogWriterBuilder::new()
            .add_comment("Request latencies in nanoseconds; the maximum of each line is in milliseconds")
            .with_start_time(started)
            .with_base_time(started)
            .with_max_value_divisor(1e6)
            .begin_log_with(&mut log, &mut serializer)
            .expect(INFALLIBLE);
        for ((core, operation), latencies) in &self.0 {
            let core = core.map(|core| format!("core-{core}.")).unwrap_or_default();
            for (phase, Durations { histogram, .. }) in latencies.named() {
                let tag = format!("{core}{operation}.{phase}");
                writer
                    .write_histogram(histogram, Duration::ZERO, duration, Tag::new(&tag))
                    .expect(INFALLIBLE);
            }
        }
        drop(writer);
        log
    }
}

/// Formats rows as an aligned table, with an empty line before each operation.
#[must_use]
pub fn table(rows: &[LatencyRow]) -> String {
    let width = rows.iter().map(|row| row.operation.len()).max().unwrap_or(0).max("operation".len());
    let line = |core: &str, operation: &str, phase: &str, numbers: [String; 8]| {
        let numbers: String = numbers.iter().map(|number| format!(" {number:>9}")).collect();
        format!("{core:<4}  {operation:<width$}  {phase:<11}{numbers}\n")
    };
    let head = ["count", "share_%", "mean_us", "p50_us", "p90_us", "p99_us", "p99.9_us", "max_us"];
    let mut text = line("core", "operation", "phase", head.map(str::to_owned));
    for row in rows {
        let core = row.core.map_or("all".to_owned(), |core| core.to_string());
        let (count, share) = (row.count.to_string(), format!("{:.1}", row.share_percent));
        let [mean, p50, p90, p99, p999, max] =
            [row.mean_us, row.p50_us, row.p90_us, row.p99_us, row.p999_us, row.max_us]
                .map(|us| format!("{us:.1}"));
        text += if row.phase == TOTAL { "\n" } else { "" };
        text += &line(&core, &row.operation, &row.phase, [count, share, mean, p50, p90, p99, p999, max]);
    }
    text
}
