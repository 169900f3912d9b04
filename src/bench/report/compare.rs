//! Compares runs with a baseline of the same workload.
//!
//! Each side may have several runs, and is represented by their medians. The metrics cover all
//! operations together, because the rarer operations of a mix have few samples.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{ReportError, format, table::Table};
use crate::{Measurement, Workload, median};

/// By how much a metric may become worse without being a regression.
#[derive(Clone, Copy, Debug)]
pub struct Tolerance {
    /// The limit for throughput, median latency and server CPU time, in percent of the baseline.
    pub percent: f64,
    /// The limit for the 99th percentile, which varies more between runs.
    pub p99_percent: f64,
}

/// A number by which runs are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Metric {
    Throughput,
    P50,
    P99,
    ServerCpu,
}

impl Metric {
    pub fn name(self) -> &'static str {
        match self {
            Self::Throughput => "Operations per second",
            Self::P50 => "Median latency",
            Self::P99 => "99th percentile latency",
            Self::ServerCpu => "Server CPU per operation",
        }
    }

    /// Returns the median over those of `runs` that have the metric.
    pub fn median(self, runs: &[&Measurement]) -> Option<f64> {
        median(runs.iter().filter_map(|run| {
            let latency = Some(&run.total.latency).filter(|latency| latency.samples > 0);
            match self {
                Self::Throughput => Some(run.total.per_second),
                Self::P50 => Some(latency?.p50_us),
                Self::P99 => Some(latency?.p99_us),
                Self::ServerCpu => run.server_cpu_us(),
            }
        }))
    }

    pub fn format(self, value: f64) -> String {
        if self == Self::Throughput { format::number(value) } else { format::time(value) }
    }

    pub fn is_worse(self, value: f64, other: f64) -> bool {
        if self == Self::Throughput { value < other } else { value > other }
    }

    fn is_regression(self, change_percent: f64, tolerance: Tolerance) -> bool {
        match self {
            Self::Throughput => -change_percent > tolerance.percent,
            Self::P50 | Self::ServerCpu => change_percent > tolerance.percent,
            Self::P99 => change_percent > tolerance.p99_percent,
        }
    }
}

/// Successful runs of one workload on one system.
#[derive(Clone, Debug)]
pub struct Baseline(Vec<Measurement>);

impl Baseline {
    /// Selects the runs of `workload`. If several systems ran it, `label` must name one of them.
    ///
    /// # Errors
    /// If there is no such run, the system is ambiguous, or one of its runs did not succeed.
    pub fn select(
        runs: &[Measurement],
        workload: &Workload,
        label: Option<&str>,
    ) -> Result<Self, ReportError> {
        let is_same = |run: &&Measurement| run.workload.parameters == workload.parameters;
        let mut selected: Vec<Measurement> = runs.iter().filter(is_same).cloned().collect();
        if selected.is_empty() {
            let closest = runs.iter().map(|run| differences(&run.workload, workload)).min_by_key(Vec::len);
            return Err(ReportError::DifferentWorkload {
                differences: closest.unwrap_or_default().join(", "),
            });
        }
        let labels: BTreeSet<String> = selected.iter().map(|run| run.label.clone()).collect();
        match label.filter(|label| labels.contains(*label)) {
            Some(label) => selected.retain(|run| run.label == label),
            None if labels.len() > 1 => {
                return Err(ReportError::Ambiguous { labels: Vec::from_iter(labels).join(", ") });
            }
            None => {}
        }
        if selected.iter().any(|run| run.interrupted || run.error_count() > 0 || run.total.count == 0) {
            return Err(ReportError::InvalidBaseline { title: workload.title.clone() });
        }
        Ok(Self(selected))
    }

    /// Compares `runs` of the baseline's workload with the baseline.
    #[must_use]
    pub fn compare(&self, runs: &[&Measurement], tolerance: Tolerance) -> Comparison {
        let baseline: Vec<&Measurement> = self.0.iter().collect();
        let change = |metric: Metric| {
            let (before, after) =
                (metric.median(&baseline).filter(|before| *before > 0.0)?, metric.median(runs)?);
            let percent = (after / before - 1.0) * 100.0;
            Some(Change {
                metric,
                before,
                after,
                percent,
                is_regression: metric.is_regression(percent, tolerance),
            })
        };
        let metrics = [Metric::Throughput, Metric::P50, Metric::P99, Metric::ServerCpu];
        Comparison(metrics.into_iter().filter_map(change).collect())
    }
}

/// Describes each parameter that differs, such as `size is 1024 there and 4096 here`.
fn differences(baseline: &Workload, current: &Workload) -> Vec<String> {
    let names: BTreeSet<&String> = baseline.parameters.keys().chain(current.parameters.keys()).collect();
    let describe = |name: &String| {
        let [there, here] =
            [baseline, current].map(|it| it.parameters.get(name).map_or("not set", String::as_str));
        (there != here).then(|| format!("{name} is {there} there and {here} here"))
    };
    names.into_iter().filter_map(describe).collect()
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Change {
    metric: Metric,
    before: f64,
    after: f64,
    percent: f64,
    is_regression: bool,
}

/// The changes of all metrics that both sides have.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison(Vec<Change>);

impl Comparison {
    /// Whether any metric became worse by more than its tolerance.
    #[must_use]
    pub fn has_regression(&self) -> bool {
        self.0.iter().any(|change| change.is_regression)
    }

    /// Returns an aligned table of the changes.
    #[must_use]
    pub fn text(&self) -> String {
        self.table().text()
    }

    pub(super) fn table(&self) -> Table {
        let mut table = Table::new(1, ["Metric", "Baseline", "Current", "Change", "Result"]);
        for Change { metric, before, after, percent, is_regression } in self.0.iter().copied() {
            table.push([
                metric.name().to_owned(),
                metric.format(before),
                metric.format(after),
                format!("{percent:+.1} %"),
                if is_regression { "REGRESSION" } else { "ok" }.to_owned(),
            ]);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(label: &str, [per_second, p50_us, p99_us, cpu_seconds]: [f64; 4]) -> Measurement {
        let mut run = Measurement { label: label.to_owned(), ..Measurement::default() };
        (run.total.count, run.total.per_second, run.server_cpu_seconds) = (1, per_second, vec![cpu_seconds]);
        run.total.latency = crate::Latency { samples: 1, p50_us, p99_us, ..Default::default() };
        run
    }

    #[test]
    fn only_changes_for_the_worse_beyond_the_tolerance_are_regressions() {
        let runs = [run("a", [1.0; 4]), run("a", [100.0; 4]), run("a", [900.0; 4]), run("b", [5.0; 4])];
        let baseline = Baseline::select(&runs, &Workload::default(), Some("a")).unwrap();
        for (values, is_regression) in [
            ([91.0, 109.0, 149.0, 109.0], false),
            ([500.0, 1.0, 1.0, 1.0], false),
            ([89.0, 100.0, 100.0, 100.0], true),
            ([100.0, 111.0, 100.0, 100.0], true),
            ([100.0, 100.0, 151.0, 100.0], true),
            ([100.0, 100.0, 100.0, 111.0], true),
        ] {
            let comparison =
                baseline.compare(&[&run("c", values)], Tolerance { percent: 10.0, p99_percent: 50.0 });
            assert_eq!(comparison.has_regression(), is_regression, "{values:?}");
        }
        assert!(matches!(
            Baseline::select(&runs, &Workload::default(), None),
            Err(ReportError::Ambiguous { .. })
        ));
    }

    #[test]
    fn a_failed_run_is_no_baseline() {
        let mut failed = run("a", [1.0; 4]);
        failed.errors.insert("timed out".to_owned(), 1);
        let selected = Baseline::select(&[failed], &Workload::default(), None);
        assert!(matches!(selected, Err(ReportError::InvalidBaseline { .. })));
    }
}
