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

use clap::Args;
use stria_base::counted;
use stria_bench::{
    Interrupt, Measurement, Plan, Workload, cpu_time,
    report::{self, Baseline, Comparison, format},
};
use stria_config::BuildInfo;

use super::{
    EXIT_ERRORS, EXIT_REGRESSION, builds, cannot_write,
    flags::{self, OUTPUT, Tolerances},
};
use crate::output::{Format, show};

const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// The flags of every benchmark.
#[derive(Args)]
pub struct SessionArgs {
    /// Measure for this long [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = flags::duration::<100>)]
    duration: Option<Duration>,
    /// Run for this long before measuring
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = flags::duration::<0>)]
    warmup: Duration,
    #[command(flatten)]
    format: Format,
    /// Append the result to this file, as one line of JSON
    #[arg(long, value_name = "FILE", help_heading = OUTPUT)]
    save: Option<PathBuf>,
    /// Name the measured system in reports [default: the target]
    #[arg(long, value_name = "NAME", help_heading = OUTPUT)]
    label: Option<String>,
    /// Name the system's drives and hosts; reports have a table for each layout
    #[arg(long, value_name = "NAME", help_heading = OUTPUT)]
    layout: Option<String>,
    /// Name the state of the server, such as cached, uncached or degraded
    #[arg(long, value_name = "NAME", help_heading = OUTPUT)]
    condition: Option<String>,
    /// Exit with 1 if the result is worse than the same workload in this file
    #[arg(long = "compare", value_name = "FILE", help_heading = OUTPUT)]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    tolerances: Tolerances,
}

/// The flags of a benchmark that measures intervals.
#[derive(Args, Default)]
pub struct IntervalFiles {
    /// Write a report with throughput and latency plots
    #[arg(long, value_name = "FILE", help_heading = OUTPUT)]
    html: Option<PathBuf>,
    /// Write the latencies of each interval as an HdrHistogram log
    #[arg(long, value_name = "FILE", help_heading = OUTPUT)]
    hdr_log: Option<PathBuf>,
}

/// One invocation of a benchmark.
pub(super) struct Session {
    /// The timing of the run. `SIGINT` and `SIGTERM` set its interrupt.
    pub plan: Plan,
    args: SessionArgs,
    files: IntervalFiles,
    baseline: Option<Baseline>,
}

impl Session {
    /// Checks the flags and the baseline, and installs the signal handlers.
    pub fn new(
        args: SessionArgs,
        files: IntervalFiles,
        server_pids: Vec<u32>,
        workload: &Workload,
    ) -> Result<Self, String> {
        let workload = &with_condition(&args, workload.clone());
        let select = |path: &PathBuf| Baseline::select(&report::read(path)?, workload, args.label.as_deref());
        let baseline = args.baseline.as_ref().map(select).transpose().map_err(|error| error.to_string())?;
        for path in [&args.save, &files.html, &files.hdr_log].into_iter().flatten() {
            check_writable(path).map_err(|error| cannot_write(path, error))?;
        }
        for pid in &server_pids {
            cpu_time(*pid).map_err(|error| {
                format!("cannot read the CPU time of process {pid}: {error}\nhint: --pid needs a process on this machine")
            })?;
        }
        let plan = Plan {
            warmup: args.warmup,
            duration: args.duration.unwrap_or(DEFAULT_DURATION),
            server_pids,
            interrupt: Interrupt::on_signal().map_err(|error| format!("cannot handle signals: {error}"))?,
            shows_progress: true,
        };
        Ok(Self { plan, args, files, baseline })
    }

    /// Plans a run without a warm-up that ends with its work, unless `--duration` limits it.
    pub fn plan_single_pass(&mut self) {
        self.plan.warmup = Duration::ZERO;
        self.plan.duration = self.args.duration.unwrap_or(Plan::UNLIMITED);
    }

    /// Prints and saves the result. Returns the exit status.
    pub fn finish(self, mut measurement: Measurement) -> Result<u8, String> {
        BuildInfo::current().version.clone_into(&mut measurement.environment.version);
        builds::add_warnings(&mut measurement);
        if let Some(label) = &self.args.label {
            measurement.label.clone_from(label);
        }
        measurement.layout = self.args.layout.clone().unwrap_or_default();
        measurement.workload = with_condition(&self.args, measurement.workload);
        let baseline = self.baseline.as_ref().filter(|_| !measurement.interrupted);
        let comparison =
            baseline.map(|baseline| baseline.compare(&[&measurement], self.args.tolerances.get()));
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
        if self.args.format.json {
            show(&serde_json::to_string_pretty(measurement).expect("all keys are strings"));
            if !comparison.is_empty() {
                eprintln!("{}", comparison.trim_end());
            }
        } else {
            show(&format!("{}\n{comparison}", report::text(measurement)));
        }
        for warning in &measurement.warnings {
            eprintln!("warning: {warning}");
        }
        for (message, count) in &measurement.errors {
            eprintln!("error: {message} ({})", counted(format::count(*count), "time", "times"));
        }
    }

    fn write_files(&self, measurement: &Measurement, comparison: Option<&Comparison>) -> Result<(), String> {
        let write = |path: &Option<PathBuf>, write: &dyn Fn(&Path) -> io::Result<()>| match path {
            Some(path) => write(path).map_err(|error| cannot_write(path, error)),
            None => Ok(()),
        };
        // A partial run would distort the medians of the file.
        if !measurement.interrupted {
            write(&self.args.save, &|path| {
                let line = serde_json::to_string(measurement)? + "\n";
                OpenOptions::new().create(true).append(true).open(path)?.write_all(line.as_bytes())
            })?;
        }
        write(&self.files.html, &|path| fs::write(path, report::html(measurement, comparison)))?;
        write(&self.files.hdr_log, &|path| {
            let mut log = Vec::new();
            measurement.write_hdr_log(&mut log)?;
            fs::write(path, log)
        })
    }
}

fn with_condition(args: &SessionArgs, workload: Workload) -> Workload {
    match &args.condition {
        Some(condition) => workload.with_condition(condition),
        None => workload,
    }
}

/// Checks that `path` can be written, without changing or leaving a file.
pub(super) fn check_writable(path: &Path) -> io::Result<()> {
    match OpenOptions::new().write(true).create_new(true).open(path) {
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            OpenOptions::new().append(true).open(path).map(drop)
        }
        Err(error) => Err(error),
    }
}
