//! The parts that all benchmarks share: the timing of the run, its output, and the comparison with
//! a baseline.
//!
//! Everything that can be checked before the run is checked then, so that no run is wasted.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Arg, ArgAction, ArgMatches, value_parser};
use stria_bench::{
    Interrupt, Measurement, Plan, Workload, cpu_time,
    report::{self, Baseline, Comparison, format},
};
use stria_config::BuildInfo;

use super::{
    EXIT_ERRORS, EXIT_REGRESSION, cannot_write,
    flags::{self, duration, option, optional, path, value},
    show,
};
use crate::switch;

/// Returns the flags that [`Session`] reads.
pub(super) fn flags() -> Vec<Arg> {
    let run = [
        duration("duration", "10s", Duration::from_millis(100), "Measure for this long"),
        duration("warmup", "2s", Duration::ZERO, "Run for this long before measuring"),
    ];
    let output = [
        switch("json", "Print JSON"),
        path("save", "FILE", "Append the result to this file, as one line of JSON"),
        path("html", "FILE", "Write a report with throughput and latency plots"),
        path("hdr-log", "FILE", "Write the latencies of each interval as an HdrHistogram log"),
        option("label", "NAME", "Name the measured system in reports [default: the target]"),
        option("layout", "NAME", "Name the system's drives and hosts; reports have a table for each layout"),
        option("condition", "NAME", "Name the state of the server, such as cached, uncached or degraded"),
        path("compare", "FILE", "Exit with 1 if the result is worse than the same workload in this file"),
    ];
    let output = output.into_iter().chain(flags::tolerances("compare"));
    run.into_iter().chain(output.map(|flag| flag.help_heading("Output"))).collect()
}

/// Returns the flag `--pid`, for benchmarks of a server.
pub(super) fn pid_flag() -> Arg {
    option("pid", "PID", "Report the CPU time per operation of these local server processes")
        .value_parser(value_parser!(u32))
        .value_delimiter(',')
        .action(ArgAction::Append)
}

/// One invocation of a benchmark.
pub(super) struct Session<'a> {
    /// The timing of the run. `SIGINT` and `SIGTERM` set its interrupt.
    pub plan: Plan,
    flags: &'a ArgMatches,
    baseline: Option<Baseline>,
}

impl<'a> Session<'a> {
    /// Checks the flags and the baseline, and installs the signal handlers.
    pub fn new(flags: &'a ArgMatches, workload: &Workload) -> Result<Self, String> {
        let workload = &with_condition(flags, workload.clone());
        let label = flags.get_one::<String>("label").map(String::as_str);
        let select = |path: &PathBuf| Baseline::select(&report::read(path)?, workload, label);
        let baseline = flags.get_one("compare").map(select).transpose().map_err(|error| error.to_string())?;
        for path in
            ["save", "html", "hdr-log"].into_iter().filter_map(|name| optional::<PathBuf>(flags, name))
        {
            check_writable(path).map_err(|error| cannot_write(path, error))?;
        }
        let server_pids: Vec<u32> =
            flags.try_get_many("pid").ok().flatten().into_iter().flatten().copied().collect();
        for pid in &server_pids {
            cpu_time(*pid).map_err(|error| {
                format!("cannot read the CPU time of process {pid}: {error}\nhint: --pid needs a process on this machine")
            })?;
        }
        let plan = Plan {
            warmup: value(flags, "warmup"),
            duration: value(flags, "duration"),
            server_pids,
            interrupt: Interrupt::on_signal().map_err(|error| format!("cannot handle signals: {error}"))?,
            shows_progress: true,
        };
        Ok(Self { plan, flags, baseline })
    }

    /// Prints and saves the result. Returns the exit status.
    pub fn finish(self, mut measurement: Measurement) -> Result<u8, String> {
        BuildInfo::current().version.clone_into(&mut measurement.environment.version);
        if let Some(label) = self.flags.get_one::<String>("label") {
            measurement.label.clone_from(label);
        }
        measurement.layout = self.flags.get_one("layout").cloned().unwrap_or_default();
        measurement.workload = with_condition(self.flags, measurement.workload);
        let baseline = self.baseline.as_ref().filter(|_| !measurement.interrupted);
        let comparison =
            baseline.map(|baseline| baseline.compare(&[&measurement], flags::tolerance(self.flags)));
        self.print(&measurement, comparison.as_ref());
        self.write_files(&measurement, comparison.as_ref())?;
        Ok(if measurement.error_count() > 0 {
            EXIT_ERRORS
        } else if measurement.interrupted {
            Interrupt::EXIT_STATUS
        } else if comparison.is_some_and(|comparison| comparison.has_regression()) {
            EXIT_REGRESSION
        } else {
            0
        })
    }

    fn print(&self, measurement: &Measurement, comparison: Option<&Comparison>) {
        let comparison = comparison.map(|comparison| format!("\n{}", comparison.text())).unwrap_or_default();
        if self.flags.get_flag("json") {
            show(&serde_json::to_string_pretty(measurement).expect("all keys are strings"));
            eprint!("{comparison}");
        } else {
            show(&format!("{}\n{comparison}", report::text(measurement)));
        }
        for warning in &measurement.warnings {
            eprintln!("warning: {warning}");
        }
        for (message, count) in &measurement.errors {
            eprintln!("error: {message} ({})", format::plural(*count, "time"));
        }
    }

    fn write_files(&self, measurement: &Measurement, comparison: Option<&Comparison>) -> Result<(), String> {
        let write =
            |flag: &str, write: &dyn Fn(&Path) -> io::Result<()>| match optional::<PathBuf>(self.flags, flag)
            {
                Some(path) => write(path).map_err(|error| cannot_write(path, error)),
                None => Ok(()),
            };
        // A partial run would distort the medians of the file.
        if !measurement.interrupted {
            write("save", &|path| {
                let line = serde_json::to_string(measurement)? + "\n";
                OpenOptions::new().create(true).append(true).open(path)?.write_all(line.as_bytes())
            })?;
        }
        write("html", &|path| fs::write(path, report::html(measurement, comparison)))?;
        write("hdr-log", &|path| {
            let mut log = Vec::new();
            measurement.write_hdr_log(&mut log)?;
            fs::write(path, log)
        })
    }
}

fn with_condition(flags: &ArgMatches, workload: Workload) -> Workload {
    match flags.get_one::<String>("condition") {
        Some(condition) => workload.with_condition(condition),
        None => workload,
    }
}

/// Checks that `path` can be written, without changing or leaving a file.
fn check_writable(path: &Path) -> io::Result<()> {
    match OpenOptions::new().write(true).create_new(true).open(path) {
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            OpenOptions::new().append(true).open(path).map(drop)
        }
        Err(error) => Err(error),
    }
}
