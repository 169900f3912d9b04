//! `stria bench`: the flags and output of the benchmarks. The crate `stria-bench` does the work.

mod builds;
mod drive;
mod flags;
mod hardware;
mod passes;
mod report;
mod s3;
mod session;
mod warp;

use std::process::ExitCode;

use clap::Subcommand;

/// The exit status when a comparison finds a regression.
const EXIT_REGRESSION: u8 = 1;
/// The exit status when a benchmark could not run. It is also that of a usage error.
const EXIT_NOT_RUN: u8 = 2;
/// The exit status when an operation failed or returned wrong data.
const EXIT_ERRORS: u8 = 3;

pub const NOTES: &str = "Examples:\n  \
    stria bench hardware\n  \
    stria bench get --size 1K --connections 64\n  \
    stria bench put --size 1M --rate 200 --html report.html\n  \
    stria bench mixed --endpoint https://s3.example.com --compare baseline.json\n\n\
    Exit codes: 0 success; 1 regression; 2 could not run; 3 failed operations or wrong data; 130 interrupted";

#[derive(Subcommand)]
pub enum Benchmark {
    #[command(flatten)]
    S3(Box<s3::S3Benchmark>),
    /// Measure a drive through Stria's own disk back ends
    Drive(drive::DriveArgs),
    /// Measure the drives, links and hashes, then the server, and report what limits each workload
    Hardware(Box<hardware::HardwareArgs>),
    /// Run MinIO's warp, and report its result with the server's CPU time
    Warp(warp::WarpArgs),
    /// Summarize saved results by layout, workload and label, with the medians of repeated runs
    Report(report::ReportArgs),
}

impl Benchmark {
    /// Runs the benchmark, prints its result or error, and returns the exit status.
    pub fn run(self) -> ExitCode {
        let outcome = match self {
            Self::S3(benchmark) => s3::run(*benchmark),
            Self::Drive(args) => drive::run(args),
            Self::Hardware(args) => hardware::run(&args),
            Self::Warp(args) => warp::run(args),
            Self::Report(args) => report::run(&args),
        };
        ExitCode::from(outcome.unwrap_or_else(|message| {
            eprintln!("error: {message}");
            EXIT_NOT_RUN
        }))
    }
}

fn cannot_write(path: &std::path::Path, error: impl std::fmt::Display) -> String {
    format!("cannot write {}: {error}\nhint: use a path in an existing, writable directory", path.display())
}
