//! `stria jobs`: shows the background work of a running server.

use clap::{ArgMatches, Command};
use serde_json::json;
use stria_api::{routes::admin::ListJobs, server::JobSummary};
use stria_base::units::print_size;

use super::{switch, table::Table, with_server_options};
use crate::target::Target;

pub(super) fn command() -> Command {
    let about = "Show the background work of the running server, with its progress and last error";
    with_server_options(Command::new("jobs").about(about))
        .arg(switch("all", "Also show the jobs that are idle"))
        .arg(switch("json", "Print all jobs as JSON"))
}

/// Returns the output of the command.
///
/// # Errors
/// If the server is unreachable or refuses.
pub(super) fn run(config: &Target, flags: &ArgMatches) -> Result<String, String> {
    let list = config.admin()?.call::<ListJobs>(&[]);
    let list = list.map_err(|error| error.to_string())?;
    if flags.get_flag("json") {
        return Ok(format!("{:#}", json!(list)));
    }
    let (shown, idle): (Vec<_>, Vec<_>) =
        list.jobs.iter().partition(|job| flags.get_flag("all") || job.state != "idle");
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
    let note = (!idle.is_empty()).then(|| format!("{} jobs are idle; --all shows them.", idle.len()));
    Ok(table.to_text() + &note.unwrap_or_default())
}

fn progress(job: &JobSummary) -> Option<String> {
    let (remaining, unit) = (job.remaining?, job.unit.as_deref()?);
    let amount = |count| if unit == "bytes" { print_size(count) } else { format!("{count} {unit}") };
    Some(match job.done {
        Some(done) => {
            format!("{} % of {}", (100 * done).checked_div(done + remaining)?, amount(done + remaining))
        }
        None => format!("{} left", amount(remaining)),
    })
}
