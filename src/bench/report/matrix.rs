//! Summarizes the runs of one layout by workload and system. Every number is the median of the
//! repetitions.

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
    pub file_name: String,
    /// The layout and the metric that it shows.
    pub title: String,
    /// The image.
    pub svg: String,
}

/// Runs, grouped by workload and label. Both keep the order of their first appearance.
#[derive(Debug)]
pub(super) struct Matrix<'a> {
    pub layout: &'a str,
    runs: Vec<&'a Measurement>,
    pub workloads: Vec<&'a Workload>,
    pub labels: Vec<&'a str>,
}

pub(super) fn distinct<T: PartialEq>(values: impl Iterator<Item = T>) -> Vec<T> {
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

/// Returns the median of [`Measurement::drive_read_ratio`].
pub(super) fn drive_read_ratio(runs: &[&Measurement]) -> Option<f64> {
    median(runs.iter().filter_map(|run| run.drive_read_ratio()))
}

impl<'a> Matrix<'a> {
    /// Groups those of `runs` that have `layout`.
    pub fn new(runs: &'a [Measurement], layout: &'a str) -> Self {
        let runs: Vec<_> = runs.iter().filter(|run| run.layout == layout).collect();
        let workloads = distinct(runs.iter().map(|run| &run.workload));
        let labels = distinct(runs.iter().map(|run| run.label.as_str()));
        Self { layout, runs, workloads, labels }
    }

    /// Prefixes `text` with the name of the layout, if it has one.
    pub fn qualify(&self, text: &str) -> String {
        if self.layout.is_empty() { text.to_owned() } else { format!("{}: {text}", self.layout) }
    }

    pub fn repetitions(&self, workload: &Workload, label: &str) -> Vec<&'a Measurement> {
        self.runs.iter().copied().filter(|run| run.workload == *workload && run.label == label).collect()
    }

    /// Returns every combination of a workload and a label that was measured, with its runs.
    pub fn cells(&self) -> impl Iterator<Item = (&'a Workload, &'a str, Vec<&'a Measurement>)> {
        let pairs = self
            .workloads
            .iter()
            .flat_map(|workload| self.labels.iter().map(move |label| (*workload, *label)));
        let cells = pairs.map(|(workload, label)| (workload, label, self.repetitions(workload, label)));
        cells.filter(|(.., runs)| !runs.is_empty())
    }

    /// Returns a Markdown table with the throughput and CPU time of each system side by side. Its
    /// workloads are evenly spaced from the first to the last, whatever their results are.
    #[must_use]
    pub fn summary(&self) -> String {
        const ROWS_MAX: usize = 4;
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
        let last = self.workloads.len().saturating_sub(1);
        let shown = (0..ROWS_MAX).filter_map(|row| self.workloads.get(row * last / (ROWS_MAX - 1)));
        for workload in distinct(shown) {
            let cells = columns.iter().map(|(label, metric, _)| {
                let runs = self.repetitions(workload, label);
                let note = if runs.iter().any(|run| run.error_count() > 0) { " (errors)" } else { "" };
                cell(*metric, &runs) + note
            });
            table.push([workload.title.clone()].into_iter().chain(cells));
        }
        table.markdown()
    }

    /// Returns a Markdown table with a row for each workload and system.
    #[must_use]
    pub fn details(&self) -> String {
        let header = [
            "Workload",
            "System",
            "Runs",
            "Op/s",
            "Range",
            "MiB/s",
            "p50",
            "p99",
            "CPU/op",
            "Drive reads",
            "Errors",
        ];
        let mut table = Table::new(2, header);
        for (workload, label, runs) in self.cells() {
            let rates = || runs.iter().map(|run| run.total.per_second);
            let [low, high] = [f64::min, f64::max].map(|extreme| rates().reduce(extreme).unwrap_or(0.0));
            let bandwidth =
                median(runs.iter().map(|run| run.total.bytes_per_second)).filter(|rate| *rate > 0.0);
            table.push([
                workload.title.clone(),
                label.to_owned(),
                runs.len().to_string(),
                cell(Metric::Throughput, &runs),
                format!("{}–{}", format::number(low), format::number(high)),
                bandwidth.map_or_else(|| "–".to_owned(), format::mebibytes),
                cell(Metric::P50, &runs),
                cell(Metric::P99, &runs),
                cell(Metric::ServerCpu, &runs),
                drive_read_ratio(&runs).map_or_else(|| "–".to_owned(), format::percent),
                format::count(runs.iter().map(|run| run.error_count()).sum()),
            ]);
        }
        table.markdown()
    }

    /// Returns a bar chart for each metric that was measured. `suffix` ends the files' stems.
    #[must_use]
    pub fn plots(&self, suffix: &str) -> Vec<Plot> {
        let plot = |(metric, stem): (Metric, &str)| {
            metric.median(&self.runs)?;
            let group = |workload: &&'a Workload| {
                let values =
                    self.labels.iter().map(|label| metric.median(&self.repetitions(workload, label)));
                let bars = values.map(|value| value.map(|value| (value, metric.format(value)))).collect();
                BarGroup { name: &workload.title, bars }
            };
            let groups: Vec<_> = self
                .workloads
                .iter()
                .map(group)
                .filter(|group| group.bars.iter().any(Option::is_some))
                .collect();
            let better = if metric == Metric::Throughput { "higher" } else { "lower" };
            let title = self.qualify(metric.name());
            let svg = plot::bars(&format!("{title} ({better} is better)"), &self.labels, &groups);
            Some(Plot { file_name: format!("{stem}{suffix}.svg"), title, svg })
        };
        let charts = [(Metric::Throughput, "throughput"), (Metric::ServerCpu, "cpu"), (Metric::P99, "p99")];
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
            self.runs.iter().copied().filter(|run| run.label == baseline).cloned().collect();
        if reference.is_empty() || self.labels.len() < 2 {
            return Err(ReportError::NothingToCompare { label: baseline.to_owned() });
        }
        let compare = |(workload, label, runs): (&Workload, &str, Vec<&Measurement>)| {
            let comparison = Baseline::select(&reference, workload, None)?.compare(&runs, tolerance);
            Ok((format!("{}: {label} against {baseline}", self.qualify(&workload.title)), comparison))
        };
        self.cells().filter(|(_, label, _)| *label != baseline).map(compare).collect()
    }
}
