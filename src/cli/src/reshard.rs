//! `stria bucket reshard`: its flags, its progress bar and the text that it prints.

use std::time::Duration;

use clap::{ArgMatches, Command, arg, value_parser};
use stria_api::operations::BucketSharding;
use stria_base::reshard::ReshardPhase;

use super::{cluster_operations::encoded, offline::Progress, switch, with_server_options};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the command `stria bucket reshard`.
pub(super) fn command() -> Command {
    let about = "Spread a bucket over more placement groups, so that it can use more cores. Writes to the bucket get 503 meanwhile";
    with_server_options(Command::new("reshard").about(about))
        .arg(arg!(<BUCKET> "Name of the bucket"))
        .arg(
            arg!(--pgs <N> "New number of PGs, a power of two [default: twice as many]")
                .value_parser(value_parser!(u16)),
        )
        .arg(switch("cancel", "Stop copying, and keep the old number of PGs").conflicts_with("pgs"))
        .arg(
            switch("status", "Show the bucket's PGs and any progress, and change nothing")
                .conflicts_with_all(["pgs", "cancel"]),
        )
        .arg(switch("no-wait", "Return at once; the work continues in the background"))
        .arg(switch("json", "Print JSON"))
}

/// Returns the admin route of the bucket in `flags`, and the query of the change, if there is one.
#[must_use]
pub fn route(flags: &ArgMatches) -> (String, Option<String>) {
    let query = format!("pgs={}&cancel={}", encoded(flags, "pgs"), flags.get_flag("cancel"));
    (
        format!("/cluster/reshard/{}", encoded(flags, "BUCKET")),
        Some(query).filter(|_| !flags.get_flag("status")),
    )
}

/// Polls the state of a bucket with `read` until its resharding has ended, and shows the progress.
///
/// # Errors
/// Those of `read`.
#[expect(clippy::disallowed_methods, reason = "a command-line tool may block")]
pub fn wait(read: impl Fn() -> Result<BucketSharding, String>) -> Result<(), String> {
    for (phase, label) in [(ReshardPhase::Copying, "copying PGs"), (ReshardPhase::Cleaning, "cleaning PGs")] {
        let (mut bar, mut total) = (Progress::new(label, 0), 0);
        while let Some(status) = Some(read()?).filter(|status| status.phase == phase) {
            total = total.max(status.pgs_pending as u64);
            bar.set(total - status.pgs_pending as u64, total);
            std::thread::sleep(POLL_INTERVAL);
        }
        bar.end();
    }
    Ok(())
}

/// Renders the output of `stria bucket reshard`.
#[must_use]
pub fn render(status: &BucketSharding) -> String {
    let BucketSharding { bucket, pgs, pgs_pending, .. } = status;
    let progress = match (status.phase, status.target_pgs) {
        (ReshardPhase::Copying, Some(target)) => {
            format!("; copying to {target} PGs, {pgs_pending} PGs left; writes are paused")
        }
        (ReshardPhase::Cleaning, _) => {
            format!("; deleting surplus copies, {pgs_pending} PGs left; writes and listings are paused")
        }
        _ => String::new(),
    };
    format!("bucket {bucket} has {pgs} PGs{progress}")
}
