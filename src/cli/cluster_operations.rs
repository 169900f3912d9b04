//! `stria cluster`: its subcommands, the admin requests that they make, and the text of plans and
//! upgrades.

use std::{
    fmt::Write,
    sync::Once,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use serde_json::json;
use stria_api::{
    operations::{ChangePlan, ClusterSettings, FailuresTolerated, UpgradePhase, UpgradeStatus},
    routes::*,
};
use stria_base::{counted, units::print_size};
use stria_placement::{DriveId, DriveNames};

use crate::{
    admin::{call, command, parameter, rendered},
    cluster::{self, list_drives, name_cell},
    erasure,
    output::Outcome,
    reclaimable, recover,
    table::Table,
    target::Target,
};

pub const NOTES: &str = "To add a host, run `stria cluster token` on an existing host, then run the command that it prints on the new machine.\n\n\
    Set --data to the directory of a local drive: requests go to its host, signed with its root credentials.";

/// The longest wait for a host to open its drives after `read-only on`.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The time between two health checks during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const SETTINGS: &str = "Settings:
  erasure         auto, off, or DATA+PARITY such as 8+4; applies to new objects
  ec-threshold    Size from which objects are erasure coded, such as 1M
  packing         on (the default) stores small objects in shared erasure-coded stripes; or off
  replicas        1, 2, 3, 5, or auto to follow the erasure profile
  min-copies      Copies below which a placement group takes no new data, or auto
  pair            on lets each of two hosts serve reads without the other, and neither write alone; or off
  rebalance-rate  Bytes per second that each drive may receive, or auto for its host's --rebalance-rate
  placement       straw2, ring or modulo";

#[derive(Subcommand)]
pub enum ClusterVerb {
    /// Show the Raft leader, and the health and PG counts of each host's drives
    #[command(visible_alias = "nodes")]
    Status,
    /// Create a join token that is valid for one hour, and print the command that starts a new host
    #[command(visible_alias = "add-node")]
    Token,
    /// Show a placement group's state and replicas, and why it cannot serve requests
    Pg {
        /// Placement group id
        id: u16,
    },
    /// List the erasure-coded objects that cannot be read. Exit codes: 0 none; 1 the check failed
    /// or is incomplete; 3 some objects are unreadable
    Damage,
    /// Give up permanently lost drives, or recover from copies; without --accept-loss, only show
    /// what would be lost
    Recover(recover::RecoverArgs),
    /// Serve reads on this host without a quorum; objects and credentials may be stale
    ReadOnly {
        /// Whether to serve them
        #[arg(value_parser = ["on", "off"])]
        mode: String,
    },
    /// Move primaries off a drive before maintenance; undo with `activate`
    Drain(DriveArg),
    /// Return a drained drive to service, or cancel its removal
    Activate(DriveArg),
    /// Remove a drive permanently, after its data has been copied to other drives; if the
    /// cluster has only three, add a fourth first
    RemoveNode(DriveArg),
    /// Change a storage setting of the whole cluster
    Set(SettingArgs),
    /// Check that the cluster keeps serving without a host and all its drives. Exit codes: 0 it
    /// does; 1 it does not, or the check failed
    OkToStop {
        /// Host name, --node-id, or any drive of the host as HOST:PATH, path or id
        #[arg(value_name = "TARGET")]
        stopped: String,
    },
    /// Show what a change would move and which failures the cluster would survive, without making
    /// it
    #[command(subcommand)]
    Plan(PlanVerb),
    /// Follow and finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(UpgradeVerb),
    /// List the holders and waiters of client locks
    Locks,
    /// Pause rebalancing (failover stays enabled)
    Pause,
    /// Resume rebalancing
    #[command(visible_alias = "rebalance")]
    Resume,
    /// Pause everything that moves or deletes data, so that the drives can be copied one by one
    Hold {
        /// End the hold after this time, such as 10m; at most 1d
        #[arg(long = "for", value_name = "TIME", value_parser = parse_hold_seconds)]
        seconds: u64,
        /// Also refuse the changes of clients, with 503
        #[arg(long)]
        writes: bool,
    },
    /// End a hold; fails if it has expired
    Release {
        /// Fail unless this hold is the current one
        #[arg(value_name = "ID")]
        hold_id: Option<u32>,
    },
}

#[derive(Subcommand)]
pub enum PlanVerb {
    /// Predict the effect of adding drives
    AddNode {
        /// Location of the new drives, such as zone=a,host=h4
        #[arg(value_name = "LOCATION")]
        new_location: Option<String>,
        /// Number of new drives [default: 1]
        #[arg(long, value_name = "N")]
        count: Option<u16>,
        /// Weight of each new drive [default: that of the last drive]
        #[arg(long = "node-weight", value_name = "N")]
        drive_weight: Option<u16>,
    },
    /// Predict the effect of removing drives
    RemoveNode {
        /// HOST:PATH, a path or host that only one drive has, or a drive id
        #[arg(value_name = "DRIVE", required = true)]
        leaving: Vec<String>,
    },
    /// Predict the effect of a setting
    Set(SettingArgs),
}

#[derive(Subcommand)]
pub enum UpgradeVerb {
    /// Show the protocol version of the cluster and of each drive
    Status,
    /// Keep rollback possible: do not finalize automatically after 24 hours
    Hold,
    /// Enable the new release's features; this ends the possibility of a rollback
    Finalize,
}

#[derive(Args)]
pub struct DriveArg {
    /// HOST:PATH, a path or host that only one drive has, or a drive id
    // Clap would confuse a field named `drive` with the option --drive.
    #[arg(value_name = "DRIVE")]
    member: String,
}

impl DriveArg {
    fn command<C: Call<Request = (), Response = String>>(self, target: &Target) -> Outcome {
        command::<C>(target, &[&drive_ids(target, &[self.member])?], &[])
    }
}

#[derive(Args)]
#[command(after_help = SETTINGS)]
pub struct SettingArgs {
    #[arg(value_parser = ["erasure", "ec-threshold", "packing", "replicas", "min-copies", "pair", "rebalance-rate", "placement"])]
    setting: String,
    value: String,
}

fn parse_hold_seconds(text: &str) -> Result<u64, &'static str> {
    stria_config::parse_duration(text).ok_or("expected a time such as 10m")
}

pub fn run(verb: ClusterVerb, target: &Target) -> Outcome {
    Ok(match verb {
        ClusterVerb::Status => status(target)?,
        ClusterVerb::Token => rendered(&call::<CreateToken>(target, &[], &[])?, cluster::render_token),
        ClusterVerb::Pg { id } => {
            rendered(&call::<GetPg>(target, &[&id.to_string()], &[])?, cluster::render_pg)
        }
        ClusterVerb::Damage => {
            let damage = call::<GetDamage>(target, &[], &[])?;
            rendered(&damage, erasure::render_damage)
                .with_status(u8::from(damage.pgs_unchecked > 0))
                .with_problem(damage.unreadable_bodies > 0)
        }
        ClusterVerb::Recover(args) => recover::run(args, target)?,
        ClusterVerb::ReadOnly { mode } if mode == "on" => enable_stale_reads(target)?,
        ClusterVerb::ReadOnly { .. } => command::<DisableStaleReads>(target, &[], &[])?,
        ClusterVerb::Drain(drive) => drive.command::<DrainDrive>(target)?,
        ClusterVerb::Activate(drive) => drive.command::<ActivateDrive>(target)?,
        ClusterVerb::RemoveNode(drive) => drive.command::<RemoveClusterDrive>(target)?,
        ClusterVerb::Set(args) => {
            command::<ChangeSetting>(target, &[&args.setting], &[("value", &args.value)])?
        }
        ClusterVerb::OkToStop { stopped } => command::<CheckOkToStop>(target, &[], &[("target", &stopped)])?,
        ClusterVerb::Plan(verb) => rendered(&plan(verb, target)?, render_plan),
        ClusterVerb::Upgrade(UpgradeVerb::Status) => {
            rendered(&call::<GetUpgrade>(target, &[], &[])?, render_upgrade)
        }
        ClusterVerb::Upgrade(UpgradeVerb::Hold) => command::<HoldUpgrade>(target, &[], &[])?,
        ClusterVerb::Upgrade(UpgradeVerb::Finalize) => command::<FinalizeUpgrade>(target, &[], &[])?,
        ClusterVerb::Locks => rendered(&call::<ListLocks>(target, &[], &[])?, |it| cluster::render_locks(it)),
        ClusterVerb::Pause => command::<PauseRebalance>(target, &[], &[])?,
        ClusterVerb::Hold { seconds, writes } => {
            let query = [("seconds", &*seconds.to_string()), ("writes", &*writes.to_string())];
            rendered(&call::<BeginHold>(target, &[], &query)?, |hold| {
                let id = hold.id;
                format!(
                    "{}\ncopy the drives now, and then run `stria cluster release {id}`",
                    cluster::describe_hold(hold)
                )
            })
        }
        ClusterVerb::Release { hold_id } => {
            command::<ReleaseHold>(target, &[], &[("id", &parameter(hold_id))])?
        }
        ClusterVerb::Resume => command::<ResumeRebalance>(target, &[], &[])?,
    })
}

/// Turns reads without a quorum on, and waits until the host serves them. One that was waiting for
/// its cluster opens its volumes only now.
#[expect(clippy::disallowed_methods, reason = "a command-line tool may block")]
fn enable_stale_reads(target: &Target) -> Outcome {
    let report = command::<EnableStaleReads>(target, &[], &[])?;
    let (admin, deadline) = (target.admin()?, Instant::now() + START_TIMEOUT);
    let is_starting = || admin.send(&GetHealth::request(&[])).map(|it| it.json()["status"] == "starting");
    let notice = Once::new();
    while is_starting()? {
        notice.call_once(|| eprintln!("waiting for the host to open its drives"));
        if Instant::now() >= deadline {
            return Err("the mode is on, but the host serves no reads yet\n\
                hint: its log says what it waits for, and `stria health` succeeds once it serves"
                .into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(report)
}

fn plan(verb: PlanVerb, target: &Target) -> Outcome<ChangePlan> {
    match verb {
        PlanVerb::AddNode { new_location, count, drive_weight } => {
            let query = [
                ("count", &*parameter(count)),
                ("location", &*parameter(new_location)),
                ("weight", &*parameter(drive_weight)),
            ];
            call::<PlanAddDrive>(target, &[], &query)
        }
        PlanVerb::RemoveNode { leaving } => {
            call::<PlanRemoveDrive>(target, &[], &[("node", &drive_ids(target, &leaving)?)])
        }
        PlanVerb::Set(args) => call::<PlanSetting>(target, &[&args.setting], &[("value", &args.value)]),
    }
}

/// Returns the ids of the named drives, separated by commas.
fn drive_ids(target: &Target, given: &[String]) -> Outcome<String> {
    // A user may be allowed to run a command, but not to read the status.
    let names = match given.iter().all(|text| text.parse::<u16>().is_ok()) {
        true => DriveNames::default(),
        false => call::<GetClusterStatus>(target, &[], &[])?.names(),
    };
    let ids = given.iter().map(|text| names.find(text).map(|id| id.to_string()));
    Ok(ids.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Renders the settings and the fault tolerance, one line each. `drives` store data.
pub(super) fn render_redundancy(
    settings: &ClusterSettings,
    drives: usize,
    tolerated: &[FailuresTolerated],
) -> String {
    let replicas = match settings.replicas {
        wanted if drives >= wanted => counted(wanted, "replica", "replicas"),
        wanted => {
            format!("{drives} replica{} ({wanted} with more drives)", if drives == 1 { "" } else { "s" })
        }
    };
    let mut text = format!("storage: {replicas}, spread over {}s", settings.failure_domain);
    if let Some(profile) = &settings.erasure_profile {
        let _ = write!(text, "; erasure coding {profile} from {}", print_size(settings.ec_threshold_bytes));
        text.push_str(if settings.packing { ", with packing" } else { "" });
    }
    if settings.is_min_copies_chosen {
        let _ = write!(text, "; new data needs {}", counted(settings.min_copies, "copy", "copies"));
    }
    if settings.is_pair {
        text.push_str("; the two hosts are a pair");
    }
    text.push('\n');
    if !tolerated.is_empty() {
        let lacks_copies =
            |it: &FailuresTolerated| it.service > 0 && it.service + settings.min_copies > settings.replicas;
        let wait =
            if tolerated.iter().any(lacks_copies) { "; some writes then wait for a new copy" } else { "" };
        let _ = writeln!(text, "tolerance: {}{wait}", tolerance_sentence(tolerated));
    }
    text
}

/// States in one sentence which further failures the store survives.
fn tolerance_sentence(tolerated: &[FailuresTolerated]) -> String {
    let list = |count: fn(&FailuresTolerated) -> usize| {
        let of = |it: &FailuresTolerated| counted(count(it), &it.domain, &format!("{}s", it.domain));
        let some = Vec::from_iter(tolerated.iter().filter(|it| count(it) > 0).map(of));
        (!some.is_empty()).then(|| format!("the loss of any {}", some.join(" or ")))
    };
    match (list(|it| it.service), list(|it| it.data)) {
        (_, None) => "the next failure may lose data".to_owned(),
        (None, Some(data)) => {
            format!("all data survives {data}, but the next failure may stop reads or writes")
        }
        (Some(service), Some(data)) if service == data => {
            format!("reads and writes continue through {service}")
        }
        (Some(service), Some(data)) => {
            format!("reads and writes continue through {service}, and all data survives {data}")
        }
    }
}

/// Renders the output of `stria cluster plan`.
#[must_use]
pub fn render_plan(plan: &ChangePlan) -> String {
    let mut table =
        Table::new("drives", &["host", "drive", "id", "pgs now", "pgs after", "estimated bytes", "% full"]);
    for drive in &plan.drives {
        table.push(vec![
            name_cell(&drive.name.host),
            name_cell(&drive.name.path),
            json!(drive.drive_id),
            json!(drive.pgs_before),
            json!(drive.pgs_after),
            json!(drive.bytes_after),
            json!(drive.used_percent_after),
        ]);
    }
    let time = match plan.seconds_min {
        0 => String::new(),
        seconds => format!(", in at least {}", humantime::format_duration(Duration::from_secs(seconds))),
    };
    format!(
        "would copy {} of {} replicas, about {}{time}; afterwards:\n{}{}",
        plan.replicas_copied,
        plan.replicas_total,
        print_size(plan.copied_bytes),
        render_redundancy(
            &plan.settings,
            plan.drives.iter().filter(|drive| drive.pgs_after > 0).count(),
            &plan.failures_tolerated
        ),
        table.to_text()
    )
}

/// Renders the output of `stria cluster upgrade status`.
#[must_use]
pub fn render_upgrade(status: &UpgradeStatus) -> String {
    let UpgradeStatus { active_version, newest_version, waiting_for, .. } = status;
    let names = DriveNames(status.drives.iter().map(|it| (DriveId(it.drive_id), it.name.clone())).collect());
    let waiting_for = list_drives(&names, waiting_for);
    let phase = match status.phase {
        UpgradePhase::Complete => "nothing is left to finalize".to_owned(),
        UpgradePhase::Upgrading => {
            format!("version {newest_version} waits for {waiting_for} to come up with the new release")
        }
        UpgradePhase::Ready if status.is_held => format!("version {newest_version} is ready to be finalized"),
        UpgradePhase::Ready => format!(
            "version {newest_version} is ready, and is finalized automatically 24 hours after the last host was upgraded"
        ),
        UpgradePhase::Finalizing => {
            format!("finalizing version {newest_version} waits for {waiting_for}")
        }
    };
    let mut table = Table::new("drives", &["host", "drive", "id", "newest version"]);
    for drive in &status.drives {
        table.push(vec![
            name_cell(&drive.name.host),
            name_cell(&drive.name.path),
            json!(drive.drive_id),
            json!(drive.newest_version),
        ]);
    }
    let hold = if status.is_held { "; ON HOLD" } else { "" };
    format!("protocol version {active_version} is active; {phase}{hold}\n{}", table.to_text())
}

/// Shows the status of the cluster, and the space that history holds if a drive lacks space.
fn status(target: &Target) -> Outcome {
    let status = call::<GetClusterStatus>(target, &[], &[])?;
    let usage = cluster::lacks_space(&status).then(|| call::<GetUsage>(target, &[], &[]).ok()).flatten();
    let history = usage.and_then(|usage| reclaimable::history_problem(&usage.buckets));
    let warning = history.map(|problem| problem.to_string()).unwrap_or_default();
    Ok(rendered(&status, |status| cluster::render_status(status) + &warning))
}
