//! `stria bench`: the flags and output of the benchmarks. The crate `stria-bench` does the work.

mod drive;
mod flags;
mod report;
mod s3;
mod session;
mod warp;

use std::{io::Write, process::ExitCode};

use clap::{ArgMatches, Command};

/// The exit status when a comparison finds a regression.
const EXIT_REGRESSION: u8 = 1;
/// The exit status when a benchmark could not run. It is also that of a usage error.
const EXIT_NOT_RUN: u8 = 2;
/// The exit status when an operation failed or returned wrong data.
const EXIT_ERRORS: u8 = 3;

/// Returns the command with its subcommands.
#[must_use]
pub fn command() -> Command {
    let notes = "Examples:\n  \
                 stria bench get --size 1K --connections 64\n  \
                 stria bench put --size 1M --rate 200 --html report.html\n  \
                 stria bench mixed --endpoint https://s3.example.com --compare baseline.json\n\n\
                 Exit codes: 0 success; 1 regression; 2 could not run; 3 failed operations or wrong data; 130 interrupted";
    Command::new("bench")
        .about("Measure the throughput and latency of Stria, any other S3 server, or a drive")
        .after_help(notes)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(s3::commands())
        .subcommand(drive::command())
        .subcommand(warp::command())
        .subcommand(report::command())
}

/// Runs a subcommand, prints its result or error, and returns the exit status.
#[must_use]
pub fn run(flags: &ArgMatches) -> ExitCode {
    let outcome = match flags.subcommand().expect("clap demands a subcommand") {
        ("drive", flags) => drive::run(flags),
        ("warp", flags) => warp::run(flags),
        ("report", flags) => report::run(flags),
        (name, flags) => s3::run(name, flags),
    };
    ExitCode::from(outcome.unwrap_or_else(|message| {
        eprintln!("error: {message}");
        EXIT_NOT_RUN
    }))
}

/// Prints a paragraph. Ignores a closed standard output, so that result files are still written.
fn show(text: &str) {
    let _ = writeln!(std::io::stdout(), "{}", text.trim_end());
}

fn cannot_write(path: &std::path::Path, error: impl std::fmt::Display) -> String {
    format!("cannot write {}: {error}\nhint: use a path in an existing, writable directory", path.display())
}
