//! `stria scrub`: starts a scrub of a running server, or shows its progress.

use std::time::Duration;

use clap::Args;
use stria_api::routes::admin::GetScrub;

use crate::{
    info,
    output::{Outcome, Report},
    target::Target,
};

#[derive(Args)]
pub struct ScrubArgs {
    /// Start a shallow scrub: verify volume headers, the on-disk index and space accounting
    #[arg(long, alias = "light")]
    shallow: bool,
    /// Start a deep scrub: read and verify all data, as fast as --scrub-share allows
    #[arg(long)]
    deep: bool,
}

pub fn run(ScrubArgs { shallow, deep }: ScrubArgs, target: &Target) -> Outcome {
    let admin = target.admin()?;
    for pass in [shallow.then_some("shallow"), deep.then_some("deep")].into_iter().flatten() {
        let text = admin.download("POST", &format!("/scrub/{pass}"), Duration::ZERO)?;
        eprintln!("{pass} scrub {}", String::from_utf8_lossy(&text).trim_end());
    }
    let status = admin.call::<GetScrub>(&[])?;
    let is_corrupt = status.metadata_lost || status.corruptions.iter().any(|found| !found.repaired);
    Ok(Report::new(info::scrub_text(&status), &status).with_problem(is_corrupt && !shallow && !deep))
}
