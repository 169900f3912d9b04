//! `stria scrub`: starts or pauses a scrub of a running server, or shows its progress.

use clap::Args;
use stria_api::routes::{GetScrub, ListJobs, PauseScrub, ResumeScrub, StartDeepScrub, StartShallowScrub};

use crate::{
    info,
    output::{Outcome, Report},
    target::Target,
};

#[derive(Args)]
pub struct ScrubArgs {
    /// Start a shallow scrub: verify volume headers, the on-disk index and space accounting
    #[arg(long)]
    shallow: bool,
    /// Start a deep scrub: read and verify all data, as fast as --scrub-share allows
    #[arg(long)]
    deep: bool,
    /// Pause the deep scrub until --resume, --deep or a restart
    #[arg(long, conflicts_with_all = ["deep", "resume"])]
    pause: bool,
    /// Resume the deep scrub
    #[arg(long)]
    resume: bool,
}

pub fn run(ScrubArgs { shallow, deep, pause, resume }: ScrubArgs, target: &Target) -> Outcome {
    let admin = target.admin()?;
    if shallow {
        eprintln!("shallow scrub {}", admin.call::<StartShallowScrub>(&[])?.trim_end());
    }
    if deep {
        eprintln!("deep scrub {}", admin.call::<StartDeepScrub>(&[])?.trim_end());
    }
    if pause {
        eprintln!("deep scrub {}", admin.call::<PauseScrub>(&[])?.trim_end());
    }
    if resume {
        eprintln!("deep scrub {}", admin.call::<ResumeScrub>(&[])?.trim_end());
    }
    let status = admin.call::<GetScrub>(&[])?;
    let jobs = admin.call::<ListJobs>(&[]).map(|list| list.jobs).unwrap_or_default();
    let is_corrupt = status.metadata_lost || status.corruptions.iter().any(|found| !found.repaired);
    let is_query = !(shallow || deep || pause || resume);
    Ok(Report::new(info::scrub_text(&status, &jobs), &status).with_problem(is_corrupt && is_query))
}
