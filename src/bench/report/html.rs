//! The report of one run as an HTML page that needs no scripts and no other files.

use stria_base::counted;

use super::{
    Comparison,
    compare::Metric,
    format,
    plot::{self, Axis, Line},
    table::{Table, escape_html},
    text::{cpu_usage, statistics_table},
};
use crate::{Measurement, Statistics};

/// Returns the page for `run`, with its comparison to a baseline if there is one.
#[must_use]
pub fn html(run: &Measurement, comparison: Option<&Comparison>) -> String {
    let title = escape_html(&run.workload.title);
    let subtitle = format!("{} · {}", escape_html(&run.label), format::timestamp(run.started_unix_ms));
    let comparison =
        comparison.map(|it| format!("<h2>Comparison with the baseline</h2>\n{}", it.table().html()));
    format!(
        "{head}{problems}<div class=\"figures\">{headline}</div>\n{statistics}{comparison}\
         <h2>Throughput over time</h2>\n{throughput}\
         <h2>Latency by percentile</h2>\n{latency}\
         <h2>Details</h2>\n{details}</html>\n",
        head = page_head(&title, &subtitle),
        problems = problems(run),
        headline = headline_metrics(run),
        statistics = statistics_table(run).html(),
        comparison = comparison.unwrap_or_default(),
        throughput = throughput_plot(run),
        latency = latency_plot(run),
        details = details(run).html(),
    )
}

/// Returns the start of a page, up to its subtitle. Both arguments are HTML.
pub(super) fn page_head(title: &str, subtitle: &str) -> String {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n<style>\n{style}</style>\n\
         <h1>{title}</h1>\n<p class=\"subtitle\">{subtitle}</p>\n",
        style = include_str!("style.css"),
    )
}

pub(super) fn problem(text: &str) -> String {
    format!("<p class=\"problem\">{}</p>\n", escape_html(text))
}

pub(super) fn problems(run: &Measurement) -> String {
    let errors = run
        .errors
        .iter()
        .map(|(message, count)| format!("{}: {message}", counted(format::count(*count), "error", "errors")));
    let warnings = run.warnings.iter().map(|warning| format!("Warning: {warning}"));
    let interrupted = run.interrupted.then(|| "The run was interrupted.".to_owned());
    let all = errors.chain(warnings).chain(interrupted);
    all.map(|text| problem(&text)).collect()
}

fn headline_metrics(run: &Measurement) -> String {
    let figure = |metric: Metric| Some((metric.name(), metric.format(metric.median(&[run])?)));
    let bandwidth =
        (run.total.bytes > 0).then(|| ("MiB per second", format::mebibytes(run.total.bytes_per_second)));
    let all = [
        figure(Metric::Throughput),
        bandwidth,
        figure(Metric::P50),
        figure(Metric::P99),
        figure(Metric::ServerCpu),
    ];
    all.into_iter().flatten().map(|(name, value)| format!("<div><b>{value}</b>{name}</div>")).collect()
}

fn lines(run: &Measurement, points: impl Fn(&Statistics) -> Vec<(f64, f64)>) -> Vec<Line<'_>> {
    run.operations.iter().map(|operation| Line { name: &operation.name, points: points(operation) }).collect()
}

fn throughput_plot(run: &Measurement) -> String {
    let interval = run.interval_seconds;
    let point = |(index, count): (usize, &u64)| ((index as f64 + 0.5) * interval, *count as f64 / interval);
    let seconds = |value: &f64| format!("{}", (value * 1e3).round() / 1e3);
    plot::lines(
        &lines(run, |operation| operation.timeline.iter().enumerate().map(point).collect()),
        &[],
        &Axis {
            title: "Seconds after the warm-up",
            end: Some(run.seconds.max(interval)),
            ticks: 12,
            format: &seconds,
        },
        &Axis {
            title: "Operations per second",
            end: None,
            ticks: 8,
            format: &|value| format::number(*value),
        },
    )
}

/// Plots latency over the number of nines of the percentile, which stretches the tail.
fn latency_plot(run: &Measurement) -> String {
    let point = |(percent, latency): &(f64, f64)| (-(1.0 - percent / 100.0).log10(), *latency);
    let lines = lines(run, |operation| operation.latency.percentiles.iter().map(point).collect());
    let nines = lines.iter().filter_map(|line| line.points.last()).map(|point| point.0).fold(2.0, f64::max);
    let nines = (nines - 0.01).ceil();
    let percentile = |nines: &f64| {
        let decimals = (nines - 2.0).max(0.0).round() as usize;
        format!("{:.decimals$} %", 100.0 - 100.0 * 0.1_f64.powf(*nines))
    };
    plot::lines(
        &lines,
        &[],
        &Axis { title: "Percentile", end: Some(nines), ticks: nines as usize + 1, format: &percentile },
        &Axis { title: "Latency", end: None, ticks: 8, format: &|value| format::time(*value) },
    )
}

fn details(run: &Measurement) -> Table {
    let mut table = Table::new(2, ["Property", "Value"]);
    let parameters = run.workload.parameters.iter().map(|(name, value)| format!("{name} {value}"));
    let properties = [
        ("Target", run.target.clone()),
        ("Workload", parameters.collect::<Vec<_>>().join(", ")),
        ("Measured time", format!("{} s", format::number(run.seconds))),
        (
            "Client",
            format!(
                "stria {}, {}",
                run.environment.version,
                counted(format::count(run.threads as u64), "thread", "threads")
            ),
        ),
        ("Client machine", run.environment.machine.clone()),
    ];
    for (name, value) in properties.into_iter().chain(cpu_usage(run)) {
        table.push([name.to_owned(), value]);
    }
    table
}
