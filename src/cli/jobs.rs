//! `stria jobs`: shows the background work of a running server.

use clap::Args;
use serde_json::json;
use stria_api::{routes::ListJobs, server::JobSummary};
use stria_base::{counted, units::print_size};

use crate::{
    output::{Outcome, Report},
    table::Table,
    target::Target,
};

#[derive(Args)]
pub struct JobsArgs {
    /// Also show the jobs that are idle, as --json does
    #[arg(long)]
    all: bool,
}

pub fn run(args: JobsArgs, target: &Target) -> Outcome {
    let list = target.admin()?.call::<ListJobs>(&[])?;
    let (shown, idle): (Vec<_>, Vec<_>) = list.jobs.iter().partition(|job| args.all || job.state != "idle");
    let mut table = Table::new("jobs", &["name", "subject", "state", "progress", "last_error"]);
    for job in shown {
        // Errors may come from other parties, so they must not control the terminal.
        let error = job.last_error.as_ref().map(|error| error.replace(char::is_control, " "));
        table.push(vec![
            json!(job.name),
            json!(job.subject),
            json!(job.state),
            json!(progress(job)),
            json!(error),
        ]);
    }
    let note = (!idle.is_empty())
        .then(|| format!("{} idle; --all shows every job.", counted(idle.len(), "job is", "jobs are")));
    Ok(Report::new(table.to_text() + &note.unwrap_or_default(), &list))
}

fn progress(job: &JobSummary) -> Option<String> {
    let (remaining, unit) = (job.remaining?, job.unit.as_deref()?);
    let singular = unit
        .strip_suffix("ies")
        .map_or_else(|| unit.trim_end_matches('s').to_owned(), |stem| format!("{stem}y"));
    let amount = |count| if unit == "bytes" { print_size(count) } else { counted(count, &singular, unit) };
    Some(match job.done {
        Some(done) => {
            format!("{} % of {}", (100 * done).checked_div(done + remaining)?, amount(done + remaining))
        }
        None => format!("{} left", amount(remaining)),
    })
}
