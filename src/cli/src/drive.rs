//! `stria drive`: lists, adds, removes and replaces the drives of a running server.

use clap::{Arg, ArgMatches, Command, arg};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use stria_api::drives::{DriveState, DriveStatus};
use stria_datadir::drives::DriveSpec;

use super::{switch, table::Table, with_server_options};
use crate::target::Target;

/// Returns the definition of the subcommand.
#[must_use]
pub fn command() -> Command {
    let verb = |name, about| with_server_options(Command::new(name).about(about));
    let drive = Arg::new("DRIVE").help("DIR, or DIR=DEVICE");
    let node = |help| arg!(--node <ID>).value_parser(clap::value_parser!(u16)).help(help);
    Command::new("drive")
        .about("List, add, remove and replace the drives of a server that was started with --drive")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(verb("list", "Show the state of each drive").arg(switch("json", "Print JSON")))
        .subcommand(
            verb("add", "Format an empty drive and move a share of the data to it")
                .arg(drive.clone().required(true)),
        )
        .subcommand(
            verb("remove", "Move the data of a drive to the others, so that it can be unplugged")
                .arg(drive.clone().required_unless_present("node"))
                .arg(node("Remove this node, whose drive is missing")),
        )
        .subcommand(
            verb("replace", "Format an empty drive in place of a failed one, and rebuild its data")
                .arg(drive.required(true))
                .arg(node("The failed node, if the path does not identify it")),
        )
}

/// Runs a verb of the subcommand, and returns its output.
///
/// # Errors
/// If the server is unreachable or refuses the change.
pub fn run(config: &Target, verb: &str, flags: &ArgMatches) -> Result<String, String> {
    let drives = list(config)?;
    if verb == "list" {
        return Ok(if flags.get_flag("json") { format!("{:#}", json!(drives)) } else { render(&drives) });
    }
    let spec = flags.get_one::<String>("DRIVE").map(|text| text.parse::<DriveSpec>()).transpose()?;
    let spec = spec.map(|spec| spec.to_string()).unwrap_or_default();
    let mut path = format!("/drives/{verb}?drives={}", utf8_percent_encode(&spec, NON_ALPHANUMERIC));
    if let Ok(Some(node)) = flags.try_get_one::<u16>("node") {
        path += &format!("&node={node}");
    }
    let root = config.credentials()?.credentials;
    match config.admin()?.request_signed("POST", &path, &root).map_err(|error| error.to_string())? {
        (200..300, message) => Ok(message),
        (_, reason) => Err(reason.trim_end().to_owned()),
    }
}

fn list(config: &Target) -> Result<Vec<DriveStatus>, String> {
    match config.admin()?
        .request("GET", "/drives")
        .map_err(|error| error.to_string())?
    {
        (200, body) => serde_json::from_str(&body).map_err(|error| error.to_string()),
        (404, _) => {
            Err("this server was not started with --drive\nhint: to give it more drives, restart it with --drive DIR for its data directory and for each new drive; see docs/how-to/grow.md"
                .into())
        }
        (_, reason) => Err(reason.trim_end().to_owned()),
    }
}

fn render(drives: &[DriveStatus]) -> String {
    let mut table =
        Table::new("drives", &["path", "device", "node", "state", "pgs", "used bytes", "% full", "problem"]);
    for DriveStatus { path, device, node, state, problem, pgs, used_bytes, used_percent, .. } in drives {
        table.push(vec![
            json!(path),
            json!(device),
            json!(node),
            json!(state),
            json!(pgs),
            json!(used_bytes),
            json!(used_percent),
            json!(problem),
        ]);
    }
    let is_lost = |drive: &DriveStatus| matches!(drive.state, DriveState::Failed | DriveState::Empty);
    let hint =
        "\nhint: if a drive is lost, mount an empty one in its place and run `stria drive replace DIR`";
    table.to_text().trim_end().to_owned() + if drives.iter().any(is_lost) { hint } else { "" }
}
