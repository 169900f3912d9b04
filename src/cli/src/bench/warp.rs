//! `stria bench warp`: MinIO's benchmark, with the output of the other benchmarks.

use clap::{Arg, ArgMatches, Command};
use stria_bench::{
    Interrupt,
    warp::{Warp, WarpError},
};

use super::{
    flags::{path, value},
    session::{self, Session},
};

pub(super) fn command() -> Command {
    // The result has no intervals to plot or log.
    let is_supported = |flag: &Arg| !["html", "hdr-log"].contains(&flag.get_id().as_str());
    Command::new("warp")
        .about("Run MinIO's warp, and report its result with the server's CPU time")
        .after_help("warp reads WARP_HOST, WARP_ACCESS_KEY and WARP_SECRET_KEY. It deletes all objects in its bucket.")
        .arg(Arg::new("BENCHMARK").help("The benchmark of warp").value_parser(["get", "put", "mixed"]).default_value("mixed"))
        .arg(Arg::new("OPTION").help("Further options of warp, which are saved with the result").num_args(1..).last(true))
        .arg(path("binary", "FILE", "Run this program").default_value("warp"))
        .arg(session::pid_flag())
        .args(session::flags().into_iter().filter(is_supported))
}

/// Runs the command, and returns the exit status.
pub(super) fn run(flags: &ArgMatches) -> Result<u8, String> {
    let warp = Warp {
        binary: value(flags, "binary"),
        benchmark: value(flags, "BENCHMARK"),
        options: flags.get_many("OPTION").into_iter().flatten().cloned().collect(),
    };
    let session = Session::new(flags, &warp.describe())?;
    match warp.run(&session.plan) {
        Ok(measurement) => session.finish(measurement),
        Err(WarpError::Interrupted) => Ok(Interrupt::EXIT_STATUS),
        Err(error) => Err(error.to_string()),
    }
}
