//! `stria bucket reshard`: its flags, its progress bar and the text that it prints.

use std::time::Duration;

use clap::Args;
use stria_api::{
    operations::BucketSharding,
    routes::{GetSharding, Reshard},
};
use stria_base::reshard::ReshardPhase;

use crate::{admin, offline::Progress, output::Outcome, target::Target};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LACKS_SPACE: &str = "warning: a drive is nearly full, and the copies need as much space as the objects that move\n\
    hint: free or add space, or pass --cancel so that the bucket takes writes again";

#[derive(Args)]
pub struct ReshardArgs {
    /// Name of the bucket
    bucket: String,
    /// New number of PGs, a power of two [default: twice as many]
    #[arg(long, value_name = "N")]
    pgs: Option<u16>,
    /// Stop copying, and keep the old number of PGs
    #[arg(long, conflicts_with = "pgs")]
    cancel: bool,
    /// Show the bucket's PGs and any progress, and change nothing
    #[arg(long, conflicts_with_all = ["pgs", "cancel"])]
    status: bool,
    /// Return at once; the work continues in the background
    #[arg(long)]
    no_wait: bool,
}

pub fn run(args: ReshardArgs, target: &Target) -> Outcome {
    let read = || admin::call::<GetSharding>(target, &[&args.bucket], &[]);
    if !args.status {
        let query = [("pgs", &*admin::parameter(args.pgs)), ("cancel", &*args.cancel.to_string())];
        admin::call::<Reshard>(target, &[&args.bucket], &query)?;
        if !args.no_wait {
            wait(read)?;
        }
    }
    Ok(admin::rendered(&read()?, render))
}

/// Polls the state of a bucket with `read` until its resharding has ended, and shows the progress.
///
/// # Errors
/// Those of `read`.
#[expect(clippy::disallowed_methods, reason = "a command-line tool may block")]
fn wait(read: impl Fn() -> Outcome<BucketSharding>) -> Outcome<()> {
    for (phase, label) in [(ReshardPhase::Copying, "copying PGs"), (ReshardPhase::Cleaning, "cleaning PGs")] {
        let (mut bar, mut total, mut has_warned) = (Progress::new(label, 0), 0, false);
        while let Some(status) = Some(read()?).filter(|status| status.phase == phase) {
            if status.lacks_space && !std::mem::replace(&mut has_warned, true) {
                bar.end();
                eprintln!("{LACKS_SPACE}");
            }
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
    let warning = if status.lacks_space { format!("\n{LACKS_SPACE}") } else { String::new() };
    format!("bucket {bucket} has {pgs} PGs{progress}{warning}")
}
