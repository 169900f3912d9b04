//! `stria cluster set`, `upgrade`, `ok-to-stop` and `plan`: their flags, the admin requests that
//! they make, and the text that they print.

use std::{fmt::Write, time::Duration};

use clap::{ArgMatches, Command, arg, value_parser};
use serde_json::json;
use stria_api::operations::{ChangePlan, ClusterSettings, FailuresTolerated, UpgradePhase, UpgradeStatus};
use stria_base::units::print_size;
use stria_http::percent::{Keep, encode};

use super::{NODE_HELP, cluster::name_cell, switch, table::Table, with_server_options};

const SETTINGS: &str = "Settings:
  erasure         auto, off, or DATA+PARITY such as 8+4; applies to new objects
  ec-threshold    Size from which objects are erasure coded, such as 1M
  replicas        1, 2, 3, 5, or auto to follow the erasure profile
  rebalance-rate  Bytes per second that each node may receive, or auto for its --rebalance-rate
  placement       straw2, ring or modulo";

fn leaf(name: &'static str, about: &'static str) -> Command {
    with_server_options(Command::new(name).about(about))
}

fn set(about: &'static str) -> Command {
    let names = ["erasure", "ec-threshold", "replicas", "rebalance-rate", "placement"];
    leaf("set", about).arg(arg!(<SETTING>).value_parser(names)).arg(arg!(<VALUE>)).after_help(SETTINGS)
}

/// Returns these subcommands of `stria cluster`.
pub(super) fn commands() -> [Command; 4] {
    let group =
        |name, about| Command::new(name).about(about).subcommand_required(true).arg_required_else_help(true);
    let json = || switch("json", "Print JSON");
    let add_node = leaf("add-node", "Predict the effect of adding nodes")
        .arg(arg!([LOCATION] "Location of the new nodes, such as zone=a,host=h4"))
        .arg(arg!(--count <N> "Number of new nodes [default: 1]").value_parser(value_parser!(u16)))
        .arg(
            arg!(--"node-weight" <N> "Weight of each new node [default: that of the last node]")
                .value_parser(value_parser!(u16)),
        );
    let remove_node =
        leaf("remove-node", "Predict the effect of removing nodes").arg(arg!(<NODE>...).help(NODE_HELP));
    [
        set("Change a storage setting of the whole cluster"),
        leaf("ok-to-stop", "Check that the cluster keeps serving without a host or node. Exit codes: 0 it does; 1 it does not, or the check failed")
            .arg(arg!(<TARGET> "Host name, HOST:PATH, path or node id")),
        group("plan", "Show what a change would move and which failures the cluster would survive, without making it")
            .subcommands([add_node, remove_node, set("Predict the effect of a setting")].map(|it| it.arg(json()))),
        group("upgrade", "Follow and finalize a rolling upgrade")
            .subcommand(leaf("status", "Show the protocol version of the cluster and of each node").arg(json()))
            .subcommand(leaf("hold", "Keep rollback possible: do not finalize automatically after 24 hours"))
            .subcommand(leaf("finalize", "Enable the new release's features; this ends the possibility of a rollback")),
    ]
}

/// Returns the percent-encoded text of an argument, which is empty if it was not given.
pub(super) fn encoded(flags: &ArgMatches, name: &str) -> String {
    let given: Vec<_> = flags.get_raw(name).into_iter().flatten().map(|it| it.to_string_lossy()).collect();
    let mut out = Vec::new();
    encode(given.join(",").as_bytes(), Keep::Unreserved, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// Returns the route under `/cluster/` or `/cluster/plan/` for `set`, `ok-to-stop` and
/// `add-node`.
#[must_use]
pub fn route(verb: &str, flags: &ArgMatches) -> String {
    let of = |name| encoded(flags, name);
    match verb {
        "set" => format!("settings/{}?value={}", of("SETTING"), of("VALUE")),
        "ok-to-stop" => format!("ok-to-stop?target={}", of("TARGET")),
        _ => {
            format!("add-node?count={}&location={}&weight={}", of("count"), of("LOCATION"), of("node-weight"))
        }
    }
}

/// Renders the settings and the fault tolerance, one line each. `drives` store data.
pub(super) fn render_redundancy(
    settings: &ClusterSettings,
    drives: usize,
    tolerated: &[FailuresTolerated],
) -> String {
    let replicas = match settings.replicas {
        wanted if drives >= wanted => format!("{wanted} replicas"),
        wanted => {
            format!("{drives} replica{} ({wanted} with more drives)", if drives == 1 { "" } else { "s" })
        }
    };
    let mut text = format!("storage: {replicas}, spread over {}s", settings.failure_domain);
    if let Some(profile) = &settings.erasure_profile {
        let _ = write!(text, "; erasure coding {profile} from {}", print_size(settings.ec_threshold_bytes));
    }
    text.push('\n');
    let list = |count: fn(&FailuresTolerated) -> usize| {
        let of = |it: &FailuresTolerated| {
            format!("{} {}{}", count(it), it.domain, if count(it) == 1 { "" } else { "s" })
        };
        tolerated.iter().map(of).collect::<Vec<_>>().join(" or ")
    };
    if !tolerated.is_empty() {
        let _ = writeln!(
            text,
            "failures tolerated: service {}; data {}",
            list(|it| it.service),
            list(|it| it.data)
        );
    }
    text
}

/// Renders the output of `stria cluster plan`.
#[must_use]
pub fn render_plan(plan: &ChangePlan) -> String {
    let mut table =
        Table::new("nodes", &["host", "drive", "node", "pgs now", "pgs after", "estimated bytes", "% full"]);
    for node in &plan.nodes {
        table.push(vec![
            name_cell(&node.name.host),
            name_cell(&node.name.drive),
            json!(node.node),
            json!(node.pgs_before),
            json!(node.pgs_after),
            json!(node.bytes_after),
            json!(node.used_percent_after),
        ]);
    }
    format!(
        "would copy {} of {} replicas, about {}, in at least {}; afterwards:\n{}{}",
        plan.replicas_copied,
        plan.replicas_total,
        print_size(plan.copied_bytes),
        humantime::format_duration(Duration::from_secs(plan.seconds_min)),
        render_redundancy(
            &plan.settings,
            plan.nodes.iter().filter(|node| node.pgs_after > 0).count(),
            &plan.failures_tolerated
        ),
        table.to_text()
    )
}

/// Renders the output of `stria cluster upgrade status`.
#[must_use]
pub fn render_upgrade(status: &UpgradeStatus) -> String {
    let UpgradeStatus { active_version, newest_version, waiting_for, .. } = status;
    let phase = match status.phase {
        UpgradePhase::Complete => "nothing is left to finalize".to_owned(),
        UpgradePhase::Upgrading => {
            format!("version {newest_version} waits for nodes {waiting_for:?} to run the new release")
        }
        UpgradePhase::Ready if status.is_held => format!("version {newest_version} is ready to be finalized"),
        UpgradePhase::Ready => format!(
            "version {newest_version} is ready, and is finalized automatically 24 hours after the last node was upgraded"
        ),
        UpgradePhase::Finalizing => {
            format!("finalizing version {newest_version} waits for nodes {waiting_for:?}")
        }
    };
    let mut table = Table::new("nodes", &["host", "drive", "node", "newest version"]);
    for node in &status.nodes {
        table.push(vec![
            name_cell(&node.name.host),
            name_cell(&node.name.drive),
            json!(node.node),
            json!(node.newest_version),
        ]);
    }
    let hold = if status.is_held { "; ON HOLD" } else { "" };
    format!("protocol version {active_version} is active; {phase}{hold}\n{}", table.to_text())
}
