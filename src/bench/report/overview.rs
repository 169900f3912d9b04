//! The report of many runs: tables for each layout, and the findings across layouts.
//!
//! The system of the first run is the *subject*. The report lists every workload in which another
//! system of the same layout has a better median, however small the difference is.

use stria_base::counted;

use super::{
    Comparison, ReportError, Tolerance,
    compare::Metric,
    format,
    matrix::{Matrix, Plot, distinct, drive_read_ratio},
    table::Table,
};
use crate::{Measurement, median};

/// The share of the payload that may come from drives in a cached run, or from a cache in an
/// uncached one, before the report points it out.
const CACHE_TOLERANCE: f64 = 0.1;

/// Runs, grouped by layout, workload and label, each in the order of its first appearance.
#[derive(Debug)]
pub struct Overview<'a> {
    runs: &'a [Measurement],
    subject: &'a str,
    layouts: Vec<Matrix<'a>>,
}

impl<'a> Overview<'a> {
    /// Groups `runs`.
    #[must_use]
    pub fn new(runs: &'a [Measurement]) -> Self {
        let names = distinct(runs.iter().map(|run| run.layout.as_str()));
        Self {
            runs,
            subject: runs.first().map_or("", |run| &run.label),
            layouts: names.into_iter().map(|layout| Matrix::new(runs, layout)).collect(),
        }
    }

    /// Returns Markdown with a few workloads of the first layout, and the number of the subject's
    /// losses in all layouts.
    #[must_use]
    pub fn summary(&self) -> String {
        let Some(first) = self.layouts.first() else { return String::new() };
        let parts = [
            Some(section(first.layout, &first.summary())),
            Some(self.caption()),
            self.warnings(),
            Self::cache_notes(&self.layouts[..1]),
            self.find_losses().map(|(sentence, _)| sentence + "\n"),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("\n")
    }

    /// Returns Markdown with all results.
    #[must_use]
    pub fn details(&self) -> String {
        let tables = self.layouts.iter().map(|matrix| section(matrix.layout, &matrix.details()));
        let findings = [
            Some(self.caption()),
            self.warnings(),
            Self::cache_notes(&self.layouts),
            self.rebuilds(),
            self.cpu_ratios(),
            self.losses(),
        ];
        tables.chain(findings.into_iter().flatten()).collect::<Vec<_>>().join("\n")
    }

    /// Returns the medians of each layout, workload and system as JSON objects.
    #[must_use]
    pub fn medians(&self) -> Vec<serde_json::Value> {
        let cells = self.layouts.iter().flat_map(Matrix::cells);
        let medians = cells.map(|(workload, label, runs)| {
            serde_json::json!({
                "layout": runs.first().map(|run| &run.layout),
                "workload": workload,
                "label": label,
                "runs": runs.len(),
                "per_second": Metric::Throughput.median(&runs),
                "bytes_per_second": median(runs.iter().map(|run| run.total.bytes_per_second)),
                "p50_us": Metric::P50.median(&runs),
                "p99_us": Metric::P99.median(&runs),
                "server_cpu_us": Metric::ServerCpu.median(&runs),
                "warnings": distinct(runs.iter().flat_map(|run| &run.warnings)),
                "errors": runs.iter().map(|run| run.error_count()).sum::<u64>(),
            })
        });
        medians.collect()
    }

    /// Returns a bar chart for each layout and metric. From the second layout on, the file names
    /// have its number.
    #[must_use]
    pub fn plots(&self) -> Vec<Plot> {
        let suffix = |index: usize| if index == 0 { String::new() } else { format!("-{}", index + 1) };
        self.layouts.iter().enumerate().flat_map(|(index, matrix)| matrix.plots(&suffix(index))).collect()
    }

    /// Compares every other system with the one labelled `baseline` in the same layout. Returns a
    /// heading and a comparison for each of their workloads.
    ///
    /// # Errors
    /// If a layout has nothing to compare, or the baseline has no successful runs of a workload.
    pub fn compare(
        &self,
        baseline: &str,
        tolerance: Tolerance,
    ) -> Result<Vec<(String, Comparison)>, ReportError> {
        let comparisons = self.layouts.iter().map(|matrix| matrix.compare(baseline, tolerance));
        Ok(comparisons.collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// Says how the numbers were obtained.
    fn caption(&self) -> String {
        let repetitions = self.layouts.iter().flat_map(Matrix::cells).map(|(.., runs)| runs.len() as f64);
        let repetitions = span(repetitions);
        let noun = if repetitions == "1" { "run" } else { "runs" };
        let load_runs = || self.runs.iter().filter(|run| run.rebuild_delay_seconds.is_none());
        let seconds = span(load_runs().map(|run| (run.seconds * 10.0).round() / 10.0));
        let environments = load_runs().map(|run| &run.environment);
        let tools =
            distinct(environments.map(|it| format!("`stria bench` {} on {}", it.version, it.machine)));
        format!(
            "Medians of {repetitions} {noun} of {seconds} s, measured with {}.\n",
            tools.join(" and with ")
        )
    }

    /// Lists the warnings of each system, such as that it is a development build.
    fn warnings(&self) -> Option<String> {
        let all = || self.runs.iter().flat_map(|run| run.warnings.iter().map(move |text| (&run.label, text)));
        let mut notes = String::new();
        for (label, text) in distinct(all()) {
            let runs =
                counted(format::count(all().filter(|it| *it == (label, text)).count() as u64), "run", "runs");
            notes += &format!("- Warning in {runs} of {label}: {text}.\n");
        }
        (!notes.is_empty()).then_some(notes)
    }

    /// Lists the results whose drive reads contradict their condition.
    fn cache_notes(layouts: &[Matrix<'_>]) -> Option<String> {
        let mut notes = String::new();
        for matrix in layouts {
            for (workload, label, runs) in matrix.cells() {
                let Some(ratio) = drive_read_ratio(&runs) else { continue };
                let is_contradicted = match workload.parameters.get("condition").map(String::as_str) {
                    Some("cached") => ratio > CACHE_TOLERANCE,
                    Some("uncached" | "degraded") => ratio < 1.0 - CACHE_TOLERANCE,
                    _ => false,
                };
                if is_contradicted {
                    let title = matrix.qualify(&workload.title);
                    let share = format::percent(ratio);
                    notes += &format!("- {title}. {label} read {share} of the payload from its drives.\n");
                }
            }
        }
        (!notes.is_empty()).then(|| format!("These runs did not have the intended cache state:\n\n{notes}"))
    }

    fn rebuilds(&self) -> Option<String> {
        let header = ["Layout", "System", "Until the first repair", "Repairing", "Objects, MiB/s"];
        let mut table = Table::new(2, header);
        for matrix in &self.layouts {
            for (_, label, runs) in matrix.cells() {
                let Some(delay) = median(runs.iter().filter_map(|run| run.rebuild_delay_seconds)) else {
                    continue;
                };
                table.push([
                    matrix.layout.to_owned(),
                    label.to_owned(),
                    format!("{delay:.1} s"),
                    format!("{:.1} s", median(runs.iter().map(|run| run.seconds))?),
                    format::mebibytes(median(runs.iter().map(|run| run.total.bytes_per_second))?),
                ]);
            }
        }
        table.has_rows().then(|| section("Rebuild of one drive", &table.markdown()))
    }

    /// Shows the subject's CPU time per operation as a multiple of that in the last layout.
    fn cpu_ratios(&self) -> Option<String> {
        let (reference, others) = self.layouts.split_last().filter(|(_, others)| !others.is_empty())?;
        let names = others.iter().map(|matrix| matrix.layout);
        let mut table = Table::new(1, ["Workload", reference.layout].into_iter().chain(names));
        for workload in &reference.workloads {
            let cpu =
                |matrix: &Matrix<'_>| Metric::ServerCpu.median(&matrix.repetitions(workload, self.subject));
            let Some(base) = cpu(reference).filter(|base| *base > 0.0) else { continue };
            let ratios = others.iter().map(|matrix| match cpu(matrix) {
                Some(time) => format!("{} ×", format::number(time / base)),
                None => "–".to_owned(),
            });
            table.push([workload.title.clone(), format::time(base)].into_iter().chain(ratios));
        }
        let heading = format!("{}'s CPU per operation by layout", self.subject);
        table.has_rows().then(|| section(&heading, &table.markdown()))
    }

    /// Lists the workloads in which another system is better; `None` if there is no other system.
    fn losses(&self) -> Option<String> {
        let (sentence, table) = self.find_losses()?;
        let text = match table.has_rows() {
            true => format!("{sentence} Its own value comes first.\n\n{}", table.markdown()),
            false => sentence + "\n",
        };
        Some(section(&format!("Where {} loses", self.subject), &text))
    }

    /// Returns a sentence that counts the subject's losses, and a table of them.
    fn find_losses(&self) -> Option<(String, Table)> {
        let subject = self.subject;
        let mut table = Table::new(2, ["Workload", "Against", "Op/s", "CPU/op", "p99"]);
        let mut compared = 0;
        let mut lost = 0;
        for matrix in &self.layouts {
            for (workload, label, runs) in matrix.cells().filter(|(_, label, _)| *label != subject) {
                let own_runs = matrix.repetitions(workload, subject);
                compared += u64::from(!own_runs.is_empty());
                let losses = [Metric::Throughput, Metric::ServerCpu, Metric::P99]
                    .map(|metric| loss(metric, &own_runs, &runs));
                if losses.iter().any(Option::is_some) {
                    lost += 1;
                    let names = [matrix.qualify(&workload.title), label.to_owned()];
                    table.push(names.into_iter().chain(losses.map(Option::unwrap_or_default)));
                }
            }
        }
        let comparisons = counted(format::count(compared), "comparison", "comparisons");
        let sentence = match lost {
            0 => format!("{subject} loses none of {comparisons} in throughput, CPU time or p99 latency."),
            _ => format!("{subject} loses {lost} of {comparisons} in at least one metric."),
        };
        (compared > 0).then_some((sentence, table))
    }
}

/// Formats both medians if that of `own` is worse.
fn loss(metric: Metric, own: &[&Measurement], other: &[&Measurement]) -> Option<String> {
    let own = metric.median(own)?;
    let other = metric.median(other)?;
    metric.is_worse(own, other).then(|| format!("{} vs. {}", metric.format(own), metric.format(other)))
}

fn section(heading: &str, text: &str) -> String {
    if heading.is_empty() { text.to_owned() } else { format!("### {heading}\n\n{text}") }
}

/// Formats the extremes of `values` as `1 to 3`, or as `3` if they are equal.
fn span(values: impl Iterator<Item = f64>) -> String {
    let values: Vec<f64> = values.collect();
    let low = values.iter().copied().reduce(f64::min).unwrap_or(0.0);
    let high = values.iter().copied().fold(low, f64::max);
    if low < high { format!("{low} to {high}") } else { low.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Statistics, Workload};

    fn run(layout: &str, label: &str, per_second: f64, cpu_us: f64) -> Measurement {
        Measurement {
            layout: layout.to_owned(),
            label: label.to_owned(),
            workload: Workload::new("get", "GET".to_owned()),
            seconds: 2.0,
            server_cpu_seconds: vec![cpu_us / 2.0; 2],
            total: Statistics { count: 1_000_000, bytes: 1000, per_second, ..Statistics::default() },
            ..Measurement::default()
        }
    }

    fn two_layouts() -> [Measurement; 4] {
        [
            run("Six", "A", 200.0, 300.0),
            run("Six", "B", 100.0, 400.0),
            run("One", "A", 500.0, 200.0),
            run("One", "B", 600.0, 250.0),
        ]
    }

    #[track_caller]
    fn assert_contains(text: &str, expected: &str) {
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn the_summary_shows_the_first_layout_and_the_losses_of_all() {
        let summary = Overview::new(&two_layouts()).summary();
        assert!(summary.starts_with("### Six\n") && !summary.contains("### One"), "{summary}");
        assert_contains(&summary, "| GET | 200 | 100 | 300 µs | 400 µs |");
        assert_contains(&summary, "A loses 1 of 2 comparisons");
        assert_contains(&Overview::new(&two_layouts()).details(), "| One: GET | B | 500 vs. 600 |  |  |");
    }

    #[test]
    fn the_summary_has_four_evenly_spaced_workloads_and_all_warnings() {
        let runs = Vec::from_iter((0..10).map(|nth| Measurement {
            workload: Workload::new("get", format!("W{nth}")),
            warnings: Vec::from_iter((nth == 1).then(|| "slow".to_owned())),
            ..run("", "A", 1.0, 1.0)
        }));
        let summary = Overview::new(&runs).summary();
        let shown = Vec::from_iter((0..10).filter(|nth| summary.contains(&format!("| W{nth} |"))));
        assert_eq!(shown, [0, 3, 6, 9]);
        assert_contains(&summary, "Warning in 1 run of A: slow.");
    }

    #[test]
    fn more_cpu_is_a_loss_despite_more_throughput() {
        let runs = [run("", "A", 200.0, 401.0), run("", "B", 100.0, 400.0)];
        assert_contains(&Overview::new(&runs).details(), "| GET | B |  | 401 µs vs. 400 µs |  |");
    }

    #[test]
    fn a_win_is_claimed_only_after_a_comparison() {
        let runs = two_layouts();
        assert_contains(&Overview::new(&runs[..2]).details(), "A loses none of 1 comparison");
        assert_eq!(Overview::new(&runs[..1]).losses(), None);
        assert_eq!(Overview::new(&runs[1..3]).losses(), None);
    }

    #[test]
    fn cpu_is_relative_to_the_last_layout() {
        assert_contains(&Overview::new(&two_layouts()).details(), "| GET | 200 µs | 1.50 × |");
    }

    #[test]
    fn layouts_have_their_own_baselines_and_charts() {
        let runs = two_layouts();
        let overview = Overview::new(&runs);
        let comparisons = overview.compare("B", Tolerance { percent: 10.0, p99_percent: 50.0 }).unwrap();
        let regressions: Vec<_> = comparisons.iter().map(|(_, it)| it.has_regression()).collect();
        assert_eq!(regressions, [false, true]);
        let files: Vec<_> = overview.plots().into_iter().map(|plot| plot.file_name).collect();
        assert_eq!(files, ["throughput.svg", "cpu.svg", "throughput-2.svg", "cpu-2.svg"]);
    }

    #[test]
    fn drive_reads_that_contradict_the_condition_are_reported() {
        for (condition, read_bytes, is_reported) in [
            ("cached", 50, false),
            ("cached", 500, true),
            ("uncached", 1000, false),
            ("uncached", 500, true),
            ("degraded", 0, true),
        ] {
            let mut run = run("", "A", 1.0, 1.0);
            run.workload = run.workload.with_condition(condition);
            run.server_read_bytes = Some(read_bytes);
            assert_eq!(
                Overview::new(&[run]).summary().contains("intended cache state"),
                is_reported,
                "{condition} {read_bytes}"
            );
        }
    }

    #[test]
    fn a_rebuild_shows_its_delay_and_rate() {
        let rebuild = r#"{"layout": "Six", "label": "A", "seconds": 4, "rebuild_delay_seconds": 10,
            "total": {"bytes_per_second": 104857600}}"#;
        let read = run("Six", "A", 1.0, 1.0);
        let runs = [read.clone(), read, serde_json::from_str(rebuild).unwrap()];
        let details = Overview::new(&runs).details();
        assert_contains(&details, "| Six | A | 10.0 s | 4.0 s | 100 |");
        assert_contains(&details, "Medians of 1 to 2 runs of 2 s,");
    }
}
