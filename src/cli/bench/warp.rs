//! `stria bench warp`: MinIO's benchmark, with the output of the other benchmarks.

use std::path::PathBuf;

use clap::Args;
use stria_bench::{
    Interrupt,
    warp::{Warp, WarpError},
};

use super::{
    flags::ServerPids,
    session::{IntervalFiles, Session, SessionArgs},
};

#[derive(Args)]
#[command(
    after_help = "warp reads WARP_HOST, WARP_ACCESS_KEY and WARP_SECRET_KEY. It deletes all objects in its bucket."
)]
pub struct WarpArgs {
    /// The benchmark of warp
    #[arg(default_value = "mixed", value_parser = ["get", "put", "mixed"])]
    benchmark: String,
    /// Further options of warp, which are saved with the result
    #[arg(value_name = "OPTION", last = true)]
    options: Vec<String>,
    /// Run this program
    #[arg(long, value_name = "FILE", default_value = "warp")]
    binary: PathBuf,
    #[command(flatten)]
    pids: ServerPids,
    #[command(flatten)]
    session: SessionArgs,
}

/// Runs the command, and returns the exit status.
pub(super) fn run(args: WarpArgs) -> Result<u8, String> {
    let warp = Warp { binary: args.binary, benchmark: args.benchmark, options: args.options };
    // The result has no intervals to plot or log.
    let session = Session::new(args.session, IntervalFiles::default(), args.pids.pid, &warp.describe())?;
    match warp.run(&session.plan) {
        Ok(measurement) => session.finish(measurement),
        Err(WarpError::Interrupted) => Ok(Interrupt::EXIT_STATUS),
        Err(error) => Err(error.to_string()),
    }
}
