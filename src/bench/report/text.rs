//! The summary of one run for a terminal.

use super::{format, table::Table};
use crate::{Measurement, Statistics};

/// Returns a table with a row for each kind of operation, and their total if there are several.
pub(super) fn statistics_table(run: &Measurement) -> Table {
    let header =
        ["Operation", "Count", "Op/s", "MiB/s", "Mean", "p50", "p90", "p99", "p99.9", "Max", "Errors"];
    let mut table = Table::new(1, header);
    for statistics in run.operations.iter().chain((run.operations.len() != 1).then_some(&run.total)) {
        let Statistics { name, count, errors, latency, .. } = statistics;
        let bandwidth = (statistics.bytes > 0).then(|| format::mebibytes(statistics.bytes_per_second));
        let mut row = vec![name.clone(), format::count(*count), format::number(statistics.per_second)];
        row.push(bandwidth.unwrap_or_else(|| "–".to_owned()));
        let times = [
            latency.mean_us,
            latency.p50_us,
            latency.p90_us,
            latency.p99_us,
            latency.p999_us,
            latency.max_us,
        ];
        row.extend(times.map(|time| if latency.samples > 0 { format::time(time) } else { "–".to_owned() }));
        row.push(format::count(*errors));
        table.push(row);
    }
    table
}

/// Returns the CPU usage of the server and of the client, as pairs of a name and a description.
pub(super) fn cpu_usage(run: &Measurement) -> Vec<(&'static str, String)> {
    let server = (!run.server_cpu_seconds.is_empty()).then(|| run.server_cpu_seconds.iter().sum());
    let describe = |(name, seconds): (&'static str, Option<f64>)| {
        let seconds = seconds.filter(|_| run.total.count > 0)?;
        let per_operation = format::time(seconds * 1e6 / run.total.count as f64);
        Some((name, format!("{per_operation} per operation, {:.2} cores", seconds / run.seconds)))
    };
    [("Server CPU", server), ("Client CPU", run.client_cpu_seconds)]
        .into_iter()
        .filter_map(describe)
        .collect()
}

/// Returns the summary of a run, without its error messages and warnings.
#[must_use]
pub fn text(run: &Measurement) -> String {
    let ending = if run.interrupted { " (interrupted)" } else { "" };
    let heading =
        format!("{}: {} s on {}{ending}", run.workload.title, format::number(run.seconds), run.target);
    let cpu: String = cpu_usage(run).iter().map(|(name, usage)| format!("\n{name}: {usage}")).collect();
    format!("{heading}\n\n{}{cpu}", statistics_table(run).text()).trim_end().to_owned()
}
