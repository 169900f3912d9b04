//! The report of `stria bench hardware`, as text and as an HTML page.

use stria_base::counted;

use super::{
    format,
    html::{page_head, problem, problems},
    table::{Table, escape_html},
};
use crate::hardware::{HardwareReport, Resource, WorkloadRun};

const UNKNOWN: &str = "-";

/// Returns the tables, without the warnings.
#[must_use]
pub fn hardware_text(report: &HardwareReport) -> String {
    let tables = [drives(report), links(report), passes(report), workloads(report)];
    Vec::from_iter(tables.iter().filter(|table| table.has_rows()).map(Table::text)).join("\n")
}

/// Returns a page that needs no scripts and no other files.
#[must_use]
pub fn hardware_html(report: &HardwareReport) -> String {
    let store = &report.store;
    let (hosts, drive_count) =
        (counted(store.hosts, "host", "hosts"), counted(store.drives, "drive", "drives"));
    let mut subtitle = format!("{hosts}, {drive_count}");
    if let Some(first) = report.runs.first().map(|run| &run.measurement) {
        let (environment, time) = (&first.environment, format::timestamp(first.started_unix_ms));
        subtitle += &format!(" · {} · stria {} · {time}", environment.machine, environment.version);
    }
    let mut page = page_head("Stria and the limits of its hardware", &escape_html(&subtitle));
    page.extend(report.warnings.iter().map(|warning| problem(&format!("Warning: {warning}"))));
    page += &workloads(report).html();
    page += "<p>Rates are measured. The hardware's limit is modelled from the measurements at the end of this page. \
             The bars show the share of each resource that a workload has used.</p>\n";
    page.extend(report.runs.iter().map(|run| workload_section(report, run)));
    let sections = [
        ("Drives of this host, all busy at once", drives(report)),
        ("Links from this host, all busy at once", links(report)),
        ("Hashes and codes on one core, and how often the workloads apply them to each byte", passes(report)),
    ];
    for (title, table) in sections.iter().filter(|(_, table)| table.has_rows()) {
        page += &format!("<h2>{title}</h2>\n{}", table.html());
    }
    page + "</html>\n"
}

fn title(report: &HardwareReport, run: &WorkloadRun) -> String {
    format!("{}{}", run.measurement.workload.title, if report.is_cached(run) { ", cached" } else { "" })
}

fn workload_section(report: &HardwareReport, run: &WorkloadRun) -> String {
    let utilization = report.utilization(run);
    let bottleneck = utilization.bottleneck();
    let bars = utilization.0.iter().map(|(resource, share)| {
        let class = if bottleneck == Some(*resource) { "share limit" } else { "share" };
        let (name, width, text) = (resource.name(), format::percent(share.min(1.0)), format::percent(*share));
        format!(
            "<div class=\"{class}\"><span>{name}</span><span><i style=\"width: {width}\"></i></span>\
             <span class=\"number\">{text}</span></div>\n"
        )
    });
    let (title, bars) = (escape_html(&title(report, run)), String::from_iter(bars));
    let advice = match run.measurement.total.per_second == 0.0 {
        true => "No operation has completed in time. Try a longer <code>--duration</code>.",
        false => advice(bottleneck),
    };
    format!("<h2>{title}</h2>\n{}{bars}<p>{advice}</p>\n", problems(&run.measurement))
}

fn advice(bottleneck: Option<Resource>) -> &'static str {
    match bottleneck {
        Some(Resource::Drives) => "The drives are saturated. More or faster drives would help.",
        Some(Resource::FlushLatency) => {
            "Each write waits for a flush. More connections would help, or drives with power-loss protection."
        }
        Some(Resource::Links) => "The links between hosts are saturated. Spread the clients over more hosts.",
        Some(Resource::Hashes | Resource::ServerCpu) => {
            "The server's cores are saturated. More cores would help."
        }
        Some(Resource::ClientCpu) => {
            "The benchmark itself is saturated, so the server may be faster. Run clients on other machines."
        }
        None => {
            "No measured resource is saturated. Try more <code>--connections</code>, \
             and check whether the client and the server compete for CPUs."
        }
    }
}

fn workloads(report: &HardwareReport) -> Table {
    let header = ["Workload", "Limited by", "op/s", "MiB/s", "p99", "Hardware's limit, op/s", "Reached"];
    let mut table = Table::new(2, header);
    for run in &report.runs {
        let (total, utilization) = (&run.measurement.total, report.utilization(run));
        // The drives are most likely the limit of a PUT, and raw ones in use are only read.
        let is_known = !run.is_put || report.drives.iter().any(|it| it.write_bytes_per_second.is_some());
        let hardware = utilization.of_hardware().filter(|(_, share)| is_known && *share > 0.0);
        let limit = |(resource, share): (Resource, f64)| {
            format!("{} ({})", format::number(total.per_second / share), resource.name())
        };
        table.push([
            title(report, run),
            match (utilization.bottleneck(), utilization.busiest()) {
                _ if total.per_second == 0.0 => UNKNOWN.to_owned(),
                (Some(resource), _) => resource.name().to_owned(),
                (None, Some((resource, share))) => {
                    format!("nothing saturated ({}: {})", resource.name(), format::percent(share))
                }
                (None, None) => "nothing saturated".to_owned(),
            },
            format::number(total.per_second),
            format::mebibytes(total.bytes_per_second),
            format::time(total.latency.p99_us),
            hardware.map_or(UNKNOWN.to_owned(), limit),
            hardware.map_or(UNKNOWN.to_owned(), |(_, share)| format::percent(share)),
        ]);
    }
    table
}

fn drives(report: &HardwareReport) -> Table {
    let mut table = Table::new(1, ["Drive", "Read, MiB/s", "Reads of 4 KiB/s", "Write, MiB/s", "Flush"]);
    for drive in &report.drives {
        table.push([
            drive.name.clone(),
            format::mebibytes(drive.read_bytes_per_second),
            format::number(drive.reads_per_second),
            drive.write_bytes_per_second.map_or(UNKNOWN.to_owned(), format::mebibytes),
            drive.flush_us.map_or(UNKNOWN.to_owned(), format::time),
        ]);
    }
    table
}

fn links(report: &HardwareReport) -> Table {
    let mut table = Table::new(1, ["Link to", "MiB/s", "Round trip"]);
    for link in &report.links {
        table.push([
            link.name.clone(),
            format::mebibytes(link.bytes_per_second),
            format::time(link.round_trip_us),
        ]);
    }
    table
}

fn passes(report: &HardwareReport) -> Table {
    let mut table = Table::new(1, ["Computation", "MiB/s per core", "Times per PUT", "Times per GET"]);
    for pass in &report.passes {
        let [put, get] =
            [pass.per_put, pass.per_get].map(|count| ((count * 100.0).round() / 100.0).to_string());
        table.push([pass.name.clone(), format::mebibytes(pass.bytes_per_second), put, get]);
    }
    table
}
