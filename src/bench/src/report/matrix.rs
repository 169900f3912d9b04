//! Summarizes many runs by workload and system. Every number is the median of the repetitions.

use super::{
    Baseline, Comparison, ReportError, Tolerance,
    compare::Metric,
    format,
    plot::{self, BarGroup},
    table::Table,
};
use crate::{Measurement, Workload, median};

/// A chart that compares the systems.
#[derive(Clone, Debug)]
pub struct Plot {
    /// A file name for the chart.
    pub file_name: &'static str,
    /// The metric that it shows.
    pub title: &'static str,
    /// The image.
    pub svg: String,
}

/// Runs, grouped by workload and label. Both keep the order of their first appearance.
#[derive(Debug)]
pub struct Matrix<'a> {
    runs: &'a [Measurement],
    workloads: Vec<&'a Workload>,
    labels: Vec<&'a str>,
}

fn distinct<T: PartialEq>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for value in values {
        if !distinct.contains(&value) {
            distinct.push(value);
        }
    }
    distinct
}

fn cell(metric: Metric, runs: &[&Measurement]) -> String {
    metric.median(runs).map_or_else(|| "–".to_owned(), |value| metric.format(value))
}

impl<'a> Matrix<'a> {
    /// Groups `runs`.
    #[must_use]
    pub fn new(runs: &'a [Measurement]) -> Self {
        let workloads = distinct(runs.iter().map(|run| &run.workload));
        Self { runs, workloads, labels: distinct(runs.iter().map(|run| run.label.as_str())) }
    }

    fn repetitions(&self, workload: &Workload, label: &str) -> Vec<&'a Measurement> {
        self.runs.iter().filter(|run| run.workload == *workload && run.label == label).collect()
    }

    /// Returns every combination of a workload and a label that was measured, with its runs.
    fn cells(&self) -> impl Iterator<Item = (&'a Workload, &'a str, Vec<&'a Measurement>)> {
        let pairs = self
            .workloads
            .iter()
            .flat_map(|workload| self.labels.iter().map(move |label| (*workload, *label)));
        let cells = pairs.map(|(workload, label)| (workload, label, self.repetitions(workload, label)));
        cells.filter(|(.., runs)| !runs.is_empty())
    }

    /// Returns a Markdown table with the throughput and CPU time of each system side by side.
    #[must_use]
    pub fn summary(&self) -> String {
        let has_cpu =
            |label: &str| self.runs.iter().any(|run| run.label == label && run.server_cpu_us().is_some());
        let throughput = self.labels.iter().map(|label| (*label, Metric::Throughput, "op/s"));
        let cpu = self
            .labels
            .iter()
            .filter(|label| has_cpu(label))
            .map(|label| (*label, Metric::ServerCpu, "CPU/op"));
        let columns: Vec<_> = throughput.chain(cpu).collect();
        let header = columns.iter().map(|(label, _, unit)| format!("{label}, {unit}"));
        let mut table = Table::new(1, ["Workload".to_owned()].into_iter().chain(header));
        for workload in &self.workloads {
            let cells = columns.iter().map(|(label, metric, _)| {
                let runs = self.repetitions(workload, label);
                let note = if runs.iter().any(|run| run.error_count() > 0) { " (errors)" } else { "" };
                cell(*metric, &runs) + note
            });
            table.push([workload.title.clone()].into_iter().chain(cells));
        }
        format!("{}\n{}\n", table.markdown(), self.caption())
    }

    /// Returns a Markdown table with a row for each workload and system.
    #[must_use]
    pub fn details(&self) -> String {
        let header = ["Workload", "System", "Op/s", "Range", "MiB/s", "p50", "p99", "CPU/op", "Errors"];
        let mut table = Table::new(2, header);
        for (workload, label, runs) in self.cells() {
            let rates = || runs.iter().map(|run| run.total.per_second);
            let [low, high] = [f64::min, f64::max].map(|extreme| rates().reduce(extreme).unwrap_or(0.0));
            let bandwidth =
                median(runs.iter().map(|run| run.total.bytes_per_second)).filter(|rate| *rate > 0.0);
            table.push([
                workload.title.clone(),
                label.to_owned(),
                cell(Metric::Throughput, &runs),
                format!("{}–{}", format::number(low), format::number(high)),
                bandwidth.map_or_else(|| "–".to_owned(), format::mebibytes),
                cell(Metric::P50, &runs),
                cell(Metric::P99, &runs),
                cell(Metric::ServerCpu, &runs),
                format::count(runs.iter().map(|run| run.error_count()).sum()),
            ]);
        }
        format!("{}\n{}\n", table.markdown(), self.caption())
    }

    /// Says how the numbers were obtained.
    fn caption(&self) -> String {
        let repetitions = self.cells().map(|(.., runs)| runs.len()).min().unwrap_or(0);
        let seconds = median(self.runs.iter().map(|run| run.seconds)).unwrap_or(0.0);
        let environments = distinct(self.runs.iter().map(|run| &run.environment));
        let describe = |it: &&crate::Environment| format!("`stria bench` {} on {}", it.version, it.machine);
        format!(
            "Medians of {} of {} s, measured with {}.",
            format::plural(repetitions as u64, "run"),
            (seconds * 10.0).round() / 10.0,
            environments.iter().map(describe).collect::<Vec<_>>().join(" and with "),
        )
    }

    /// Returns a bar chart for each metric that was measured.
    #[must_use]
    pub fn plots(&self) -> Vec<Plot> {
        let all: Vec<&Measurement> = self.runs.iter().collect();
        let plot = |(metric, file_name): (Metric, &'static str)| {
            metric.median(&all)?;
            let group = |workload: &&'a Workload| {
                let values =
                    self.labels.iter().map(|label| metric.median(&self.repetitions(workload, label)));
                let bars = values.map(|value| value.map(|value| (value, metric.format(value)))).collect();
                BarGroup { name: &workload.title, bars }
            };
            let groups: Vec<_> = self.workloads.iter().map(group).collect();
            let better = if metric == Metric::Throughput { "higher" } else { "lower" };
            let svg = plot::bars(&format!("{} ({better} is better)", metric.name()), &self.labels, &groups);
            Some(Plot { file_name, title: metric.name(), svg })
        };
        let charts = [
            (Metric::Throughput, "throughput.svg"),
            (Metric::ServerCpu, "cpu.svg"),
            (Metric::P99, "p99.svg"),
        ];
        charts.into_iter().filter_map(plot).collect()
    }

    /// Compares every other system with the one labelled `baseline`. Returns a heading and a
    /// comparison for each of their workloads.
    ///
    /// # Errors
    /// If there is nothing to compare, or the baseline has no successful runs of a workload.
    pub fn compare(
        &self,
        baseline: &str,
        tolerance: Tolerance,
    ) -> Result<Vec<(String, Comparison)>, ReportError> {
        let reference: Vec<Measurement> =
            self.runs.iter().filter(|run| run.label == baseline).cloned().collect();
        if reference.is_empty() || self.labels.len() < 2 {
            return Err(ReportError::NothingToCompare { label: baseline.to_owned() });
        }
        let compare = |(workload, label, runs): (&Workload, &str, Vec<&Measurement>)| {
            let comparison = Baseline::select(&reference, workload, None)?.compare(&runs, tolerance);
            Ok((format!("{}: {label} against {baseline}", workload.title), comparison))
        };
        self.cells().filter(|(_, label, _)| *label != baseline).map(compare).collect()
    }
}
