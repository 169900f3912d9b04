//! Renders the responses of the `/cluster` routes as text for `stria cluster`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    net::SocketAddr,
};

use serde_json::{Value, json};
use stria_api::cluster::{
    ClusterStatus, DriveRole, DriveStatus, HoldStatus, JoinTokenResponse, LockRequestStatus, LockStatus,
    PgDetail,
};
use stria_base::units::print_size;
use stria_base::{
    counted,
    space::{BACKFILL_FULL_PERCENT, NEAR_FULL_PERCENT},
};
use stria_placement::{DRIVE_ID_STRIDE, DriveId, DriveNames, Fullness, SyncState};

use crate::status::Problem;
use crate::{
    cluster_operations::render_redundancy,
    erasure::{render_erasure, render_uncounted},
    table::Table,
};

/// Maximum number of unavailable PGs and buckets that are listed in text output.
const LISTED_MAX: usize = 16;

/// Renders the output of `stria cluster status`.
#[must_use]
pub fn render_status(status: &ClusterStatus) -> String {
    let status = &with_former_names(status.clone());
    format!(
        "{}\n{}{}{}{}{}{}",
        summary_line(status),
        render_raft(status) + &redundancy(status),
        render_erasure(&status.erasure, status.pgs_unevacuated)
            + &render_uncounted(status)
            + &render_backfills(status),
        usable_bytes(status)
            .map(|bytes| format!("space: {} usable after redundancy\n", print_size(bytes)))
            .unwrap_or_default(),
        String::from_iter(problems(status).iter().map(Problem::to_string)),
        affected(status),
        drive_table(&status.drives)
    )
}

/// Renders the term and the commit index, unless the drive has not taken part in an election yet.
fn render_raft(status: &ClusterStatus) -> String {
    match status.raft_term {
        0 => String::new(),
        term => format!("raft: term {term}, commit index {}\n", status.raft_commit_index),
    }
}

/// Marks the path of a drive that is down if a running drive of its host has that path now. A
/// reboot can give the name of a missing device to another one.
fn with_former_names(mut status: ClusterStatus) -> ClusterStatus {
    let place = |drive: &DriveStatus| (drive.drive_id % DRIVE_ID_STRIDE, drive.name.to_string());
    let taken = BTreeSet::from_iter(status.drives.iter().filter(|drive| drive.is_up).map(place));
    for drive in &mut status.drives {
        if !drive.is_up && !drive.name.is_empty() && taken.contains(&place(drive)) {
            drive.name.path = format!("(formerly {})", drive.name.path);
        }
    }
    status
}

/// Returns the usable space; `None` until a drive has reported its own.
pub(super) fn usable_bytes(status: &ClusterStatus) -> Option<u64> {
    status.drives.iter().any(|drive| drive.available_bytes.is_some()).then_some(status.usable_bytes)
}

/// Renders the progress of all running and waiting backfills, and the rate that limits a recovery.
pub(super) fn render_backfills(status: &ClusterStatus) -> String {
    let mut text = String::new();
    if let Some(percent) = status.recovery_percent {
        let time = |seconds| humantime::format_duration(std::time::Duration::from_secs(seconds));
        let left = match (status.recovery_eta_seconds, status.backfill_eta_seconds) {
            _ if status.is_rebalance_paused => "rebalancing is paused".to_owned(),
            _ if status.hold.is_some() => "the cluster is on hold".to_owned(),
            (Some(seconds), _) => format!("about {} left", time(seconds)),
            (None, Some(seconds @ 1..)) => format!("at least {} left", time(seconds)),
            (None, _) => "the time left is not known yet".to_owned(),
        };
        let pgs = counted(status.pgs_to_backfill, "PG", "PGs");
        let _ = writeln!(text, "backfill: {percent} % done, {pgs} to go; {left}");
    }
    let erasure = &status.erasure;
    let work =
        [status.pgs_to_backfill, erasure.rebuild_bytes, erasure.repair_bytes, erasure.unconverted_bytes];
    if let Some(rate) = status.rebalance_bytes_per_second.filter(|_| work.iter().any(|left| *left > 0)) {
        let rate = print_size(rate);
        let _ =
            writeln!(text, "limit: {rate}/s into each drive; `stria cluster set rebalance-rate` changes it");
    }
    text
}

/// Renders how objects are stored, and which failures they survive.
pub(super) fn redundancy(status: &ClusterStatus) -> String {
    let drives = status.count_drives(|drive| !matches!(drive.state, DriveRole::Witness | DriveRole::Removed));
    let mut text = render_redundancy(&status.settings, drives, &status.failures_tolerated);
    if status.drives.len() == 2 && !status.settings.is_pair {
        let needed = match status.voters[..] {
            [voter] => describe_drive(&status.names(), voter),
            _ => "either drive".to_owned(),
        };
        let _ = writeln!(text, "note: writes stop while {needed} is down; with a third drive they continue");
    }
    for shared in status.shared_hardware.iter().filter(|shared| shared.is_allowed) {
        let (count, name) = (shared.drives.len(), &shared.name);
        let _ = writeln!(
            text,
            "note: {count} drives share the {name}, but count as independent (--allow-shared-drives)"
        );
    }
    text
}

/// Returns the problems of the cluster that need an operator.
pub(super) fn problems(status: &ClusterStatus) -> Vec<Problem> {
    let status = &with_former_names(status.clone());
    let problems = space_problems(status).into_iter().chain(sync_problem(status));
    problems.chain(hardware_problems(status)).chain(other_problems(status)).collect()
}

/// Returns a problem for each piece of hardware that several drives share by mistake.
fn hardware_problems(status: &ClusterStatus) -> impl Iterator<Item = Problem> {
    status.shared_hardware.iter().filter(|shared| !shared.is_allowed).map(|shared| {
        let drives = list_drives(&status.names(), &shared.drives);
        Problem::new(
            format!("these drives share the {}, so they would fail together: {drives}", shared.name),
            "move them to hardware of their own with `stria drive add` and `stria drive remove`; if they do fail independently, or this is a test, start the server with --allow-shared-drives true",
        )
    })
}

fn summary_line(status: &ClusterStatus) -> String {
    let up = status.count_drives(|drive| drive.is_up);
    let describe = |id| describe_drive(&status.names(), id);
    let leader = status.leader.map_or_else(|| "NO LEADER".to_owned(), |id| describe(id) + " is the leader");
    let backfilling: u64 = status.drives.iter().map(|drive| drive.pgs_backfilling).sum();
    let mut line = format!("{up} of {} drives are up; {leader}; {} PGs", status.drives.len(), status.pgs);
    let serves_reads = status.is_broken_pair() && status.is_read_only;
    for (count, label) in [
        (status.pgs_unavailable as u64, if serves_reads { "READ-ONLY" } else { "UNAVAILABLE" }),
        (status.pgs_degraded, "degraded"),
        (status.pgs_misplaced as u64, "misplaced"),
    ] {
        if count > 0 {
            let _ = write!(line, ", {count} {label}");
        }
    }
    match status.replicas_missing {
        0 if backfilling > 0 => {
            let _ = write!(line, "; {} being backfilled", counted(backfilling, "replica", "replicas"));
        }
        0 if up == status.drives.len() => line.push_str("; all replicas complete"),
        0 => {}
        missing => line.push_str(&format!("; {} missing", counted(missing, "replica", "replicas"))),
    }
    if status.is_rebalance_paused {
        line.push_str("; rebalancing PAUSED");
    }
    line
}

/// Whether a drive that is up is full or nearly full.
pub(super) fn lacks_space(status: &ClusterStatus) -> bool {
    !space_problems(status).is_empty()
}

/// Returns a problem for each threshold that some drives have reached.
fn space_problems(status: &ClusterStatus) -> Vec<Problem> {
    let problem = |drive: &DriveStatus| match drive.fullness {
        _ if !drive.is_up => None,
        _ if drive.is_bypassed => Some("full; writes continue without them, with less redundancy".to_owned()),
        _ if drive.is_full || drive.fullness == Fullness::Full => {
            Some("full; new objects are rejected with 507".to_owned())
        }
        Fullness::BackfillFull => {
            Some(format!("{BACKFILL_FULL_PERCENT} % full; rebuilds and moves to them wait"))
        }
        Fullness::NearFull => Some(format!("{NEAR_FULL_PERCENT} % full")),
        Fullness::Normal | Fullness::Full => None,
    };
    let mut drives = BTreeMap::<String, Vec<String>>::new();
    for (drive, problem) in status.drives.iter().filter_map(|drive| Some((drive, problem(drive)?))) {
        drives.entry(problem).or_default().push(drive.describe());
    }
    let remedy = "free space on their file systems, run `stria drive add`, or delete objects and their versions; to enlarge one, see docs/how-to/grow.md";
    let describe =
        |(problem, names): (String, Vec<String>)| format!("these drives are {problem}: {}", names.join(", "));
    drives.into_iter().map(|drives| Problem::new(describe(drives), remedy)).collect()
}

/// Names the drives that lack acknowledged writes, and says how much they lack.
fn sync_problem(status: &ClusterStatus) -> Option<Problem> {
    let drives = status.drives.iter().filter(|drive| drive.sync != SyncState::InSync);
    let is_replaced =
        |drive: &DriveStatus| !drive.is_up && matches!(drive.state, DriveRole::Leaving | DriveRole::Out);
    let remedy = if drives.clone().all(is_replaced) {
        "keep the working drives running; the missing replicas are rebuilt on them"
    } else {
        "a drive that stays in the cluster catches up by itself once it is up and as fast as the others"
    };
    let names = Vec::from_iter(drives.map(DriveStatus::describe)).join(", ");
    let culprits = if names.is_empty() { names } else { format!("; out of sync: {names}") };
    (status.records_at_risk > 0).then(|| {
        let count = status.records_at_risk;
        Problem::new(
            format!(
                "at least {} less redundancy than configured{culprits}",
                counted(count, "log record has", "log records have")
            ),
            remedy,
        )
    })
}

/// Says what a hold pauses, and for how long.
pub(super) fn describe_hold(hold: &HoldStatus) -> String {
    let left = humantime::format_duration(std::time::Duration::from_secs(hold.seconds_left));
    let writes = if hold.pauses_writes { ", and the changes of clients get 503" } else { "" };
    format!("the cluster is on hold for {left}: repairs, moves and background deletions are paused{writes}")
}

/// Names the excluded host, and the other ends of its broken links.
fn exclusion_problem(status: &ClusterStatus) -> Option<Problem> {
    let excluded = status.drives.iter().find(|drive| !drive.broken_links.is_empty())?;
    let describe = |drive: &DriveStatus| format!("{} ({})", drive.name.host, drive.address);
    let far_ends =
        Vec::from_iter(excluded.broken_links.iter().filter_map(|id| status.drive(*id)).map(describe));
    Some(Problem::new(
        format!(
            "host {} is excluded because of a broken link to {}",
            describe(excluded),
            far_ends.join(", ")
        ),
        "check the firewall and the MTU between these hosts; the host fails its health check, and returns by itself after the repair",
    ))
}

/// Says what the lack of a Raft quorum means for this host.
fn quorum_problem(status: &ClusterStatus) -> Option<Problem> {
    let (problem, remedy) = match () {
        () if status.is_broken_pair() => (
            "the pair accepts no writes without its other host, and a restart of this one stops its reads",
            "bring that host back; if it is permanently lost, make sure that it is off, and run `stria cluster recover`",
        ),
        () if status.is_read_only && status.leader.is_some() => (
            "this host is read-only",
            "if `stria cluster read-only on` has caused that, end it with `stria cluster read-only off`",
        ),
        () if status.is_read_only => (
            "no Raft quorum, so this host is read-only; a restart stops its reads too",
            "bring back the drives or hosts that are down; if they are lost, see `stria cluster recover`, or `stria drive replace` for a mirror",
        ),
        () if status.leader.is_none() => (
            "no Raft quorum, so buckets and accounts cannot be changed",
            "bring back a majority of the drives; `stria cluster read-only on` serves reads meanwhile",
        ),
        () => return None,
    };
    Some(Problem::new(problem, remedy))
}

fn other_problems(status: &ClusterStatus) -> Vec<Problem> {
    let mut problems = Vec::from_iter(exclusion_problem(status).into_iter().chain(quorum_problem(status)));
    let mut warn = |problem: &str, remedy: &str| problems.push(Problem::new(problem, remedy));
    if let Some(hold) = &status.hold {
        warn(&describe_hold(hold), "run `stria cluster release` once the drives are copied");
    }
    if status.serves_stale_reads {
        warn("this host serves reads that may be stale", "`stria cluster read-only off` ends that");
    }
    if status.pgs_frozen > 0 {
        warn(
            &format!("{} PGs were recovered after a disaster, and free no fragments", status.pgs_frozen),
            "unless this store is a copy for a test, run `stria cluster recover --resume` after checking the data",
        );
    }
    for drive in &status.drives {
        if let Some(offset) = drive.clock_offset_seconds.filter(|_| drive.has_wrong_clock) {
            let direction = if offset > 0.0 { "ahead of" } else { "behind" };
            warn(
                &format!(
                    "the clock on the host of {} is {:.0} s {direction} the cluster",
                    drive.describe(),
                    offset.abs()
                ),
                "synchronize it with NTP",
            );
        }
        if let Some(count @ 1..) = drive.corrupt_replicas {
            warn(
                &format!(
                    "{} has {}",
                    drive.describe(),
                    counted(count, "corrupt replica", "corrupt replicas")
                ),
                "run `stria scrub` on its host",
            );
        }
    }
    if !status.is_broken_pair() {
        problems.extend(pg_problems(status));
    }
    problems
}

/// Returns the problems of PGs that refuse requests, or cannot move.
fn pg_problems(status: &ClusterStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut warn = |problem: &str, remedy: &str| problems.push(Problem::new(problem, remedy));
    let storage_drives =
        status.count_drives(|drive| matches!(drive.state, DriveRole::Active | DriveRole::Drained));
    let leaving = status.drives.iter().filter(|drive| drive.state == DriveRole::Leaving && drive.pgs > 0);
    let leaving = Vec::from_iter(leaving.map(DriveStatus::describe)).join(", ");
    if status.pgs_below_min_copies > 0 {
        warn(
            &format!(
                "new data is refused in {} with fewer than {} copies",
                counted(status.pgs_below_min_copies, "PG", "PGs"),
                status.settings.min_copies
            ),
            "bring back the drives that are down, or replace them; a lower `stria cluster set min-copies` accepts the risk",
        );
    }
    if status.pgs_unavailable > 0 && status.count_drives(|drive| !drive.is_up) > 0 {
        warn(
            "some PGs accept no writes, and may serve no reads; their objects may be missing from the totals above",
            "if this persists, bring back the drives that are down; `stria cluster recover` says what their loss would cost",
        );
    } else if status.pgs_unavailable > 0 {
        warn("some PGs are unavailable although all drives are up", "`stria cluster pg ID` shows the reason");
    } else if !leaving.is_empty() && storage_drives < status.min_replicas {
        warn(
            &format!(
                "{leaving} cannot finish leaving, because too few drives would remain to store the data"
            ),
            "add a drive with `stria drive add`, or a host with `stria cluster token`",
        );
    }
    problems
}

/// Lists the PGs and buckets that are unavailable.
fn affected(status: &ClusterStatus) -> String {
    let mut text = String::new();
    let pgs: Vec<String> = status.unavailable_pgs.iter().map(ToString::to_string).collect();
    for (label, names) in [("PGs", &pgs), ("buckets", &status.unavailable_buckets)] {
        if !names.is_empty() {
            let more = if names.len() > LISTED_MAX { ", ... (see --json)" } else { "" };
            let _ =
                writeln!(text, "affected {label}: {}{more}", names[..names.len().min(LISTED_MAX)].join(", "));
        }
    }
    text
}

/// Returns the form in which messages refer to the drive `id`.
pub(super) fn describe_drive(names: &DriveNames, id: u16) -> String {
    names.0.get(&DriveId(id)).cloned().unwrap_or_default().describe(DriveId(id))
}

/// Lists drives as `HOST:PATH`, separated by commas. A drive without a name appears as `drive ID`.
pub(super) fn list_drives(names: &DriveNames, ids: &[u16]) -> String {
    let name = |id: &u16| match names.0.get(&DriveId(*id)) {
        Some(name) if !name.is_empty() => name.to_string(),
        _ => describe_drive(names, *id),
    };
    Vec::from_iter(ids.iter().map(name)).join(", ")
}

/// Returns the table cell for a host name or a path, which a planned drive does not have.
pub(super) fn name_cell(name: &str) -> Value {
    json!(Some(name).filter(|name| !name.is_empty()))
}

/// Lists the drives of each host. Only the first row of a host has its name and address.
fn drive_table(drives: &[DriveStatus]) -> String {
    const COLUMNS: [&str; 14] = [
        "host",
        "address",
        "drive",
        "id",
        "state",
        "incarnation",
        "pgs",
        "primary",
        "backfilling",
        "used bytes",
        "% full",
        "flush ms",
        "weight",
        "location",
    ];
    // Omit the last columns unless they tell the drives apart.
    let has_locations = drives.iter().any(|drive| !location_label(drive).is_empty());
    let has_weights = drives.iter().any(|drive| drive.weight != drives[0].weight);
    let columns = COLUMNS.len() - usize::from(!has_locations) - usize::from(!has_locations && !has_weights);
    let mut table = Table::new("drives", &COLUMNS[..columns]);
    let mut drives = Vec::from_iter(drives);
    drives.sort_by_key(|drive| (&drive.name.host, &drive.address, drive.drive_id));
    for of_host in
        drives.chunk_by(|one, next| (&one.name.host, &one.address) == (&next.name.host, &next.address))
    {
        for (nth, drive) in of_host.iter().enumerate() {
            let once = |text: &str| json!(if nth == 0 { text } else { "" });
            let row = [
                once(&drive.name.host),
                once(&drive.address),
                name_cell(&drive.name.path),
                json!(drive.drive_id),
                json!(state_label(drive)),
                json!(drive.incarnation),
                json!(drive.pgs),
                json!(drive.primary_pgs),
                json!(drive.pgs_backfilling),
                json!(drive.used_bytes),
                json!(drive.used_percent),
                json!(drive.flush_ms),
                json!(drive.weight),
                json!(location_label(drive)),
            ];
            table.push(row[..columns].to_vec());
        }
    }
    table.to_text()
}

fn location_label(drive: &DriveStatus) -> String {
    let location = &drive.location;
    let levels = [("region", &location.region), ("zone", &drive.zone), ("rack", &location.rack)];
    let named = levels.iter().filter(|(_, name)| !name.is_empty());
    named.map(|(level, name)| format!("{level}={name}")).collect::<Vec<_>>().join(",")
}

fn state_label(drive: &DriveStatus) -> String {
    match (drive.is_up, drive.state) {
        (true, _) if !drive.broken_links.is_empty() => "EXCLUDED".to_owned(),
        (false, _) if !drive.broken_links.is_empty() => "DOWN, excluded".to_owned(),
        (true, _) if drive.has_wrong_clock => "WRONG CLOCK".to_owned(),
        (true, DriveRole::Active) if drive.is_full || drive.is_bypassed => "FULL".to_owned(),
        (true, DriveRole::Active) if drive.is_slow => "slow".to_owned(),
        (true, DriveRole::Active) if drive.sync == SyncState::OutOfSync => "out of sync".to_owned(),
        (true, DriveRole::Active) if drive.sync == SyncState::Rejoining => "rejoining".to_owned(),
        (true, DriveRole::Active) => "up".to_owned(),
        (true, state) => state.to_string(),
        (false, DriveRole::Active) => "DOWN".to_owned(),
        (false, state) => format!("DOWN, {state}"),
    }
}

/// Renders the output of `stria cluster pg`.
#[must_use]
pub fn render_pg(pg: &PgDetail) -> String {
    let is_degraded =
        pg.replicas.iter().any(|replica| !replica.is_up && pg.acting.contains(&replica.drive_id));
    let health = match (&pg.blocker, is_degraded) {
        (Some(_), _) => ", BLOCKED",
        (None, true) => ", degraded",
        (None, false) => "",
    };
    let names = DriveNames(pg.replicas.iter().map(|it| (DriveId(it.drive_id), it.name.clone())).collect());
    let mut text = format!(
        "PG {}: {}{health}; epoch {}; primary {}; acting set [{}]",
        pg.pg,
        pg.state,
        pg.epoch,
        describe_drive(&names, pg.primary),
        list_drives(&names, &pg.acting)
    );
    if pg.last_acting != pg.acting {
        let _ = write!(text, "; last acting set [{}]", list_drives(&names, &pg.last_acting));
    }
    if !pg.learners.is_empty() {
        let _ = write!(text, "; learners [{}]", list_drives(&names, &pg.learners));
    }
    if let Some(target) = pg.transfer_target {
        let _ = write!(text, "; transferring the primary role to {}", describe_drive(&names, target));
    }
    if let Some(blocker) = &pg.blocker {
        let _ = write!(text, "\nblocked: {blocker}");
    }
    let mut table = Table::new(
        "replicas",
        &["host", "drive", "id", "state", "epoch", "last record", "committed", "acknowledged", "caught up"],
    );
    for replica in &pg.replicas {
        let reported = replica.reported.as_ref();
        let state =
            reported.map_or(if replica.is_up { "no response" } else { "DOWN" }, |reported| &reported.state);
        table.push(vec![
            name_cell(&replica.name.host),
            name_cell(&replica.name.path),
            json!(replica.drive_id),
            json!(state),
            json!(reported.map(|reported| reported.epoch)),
            json!(reported.map(|reported| reported.last.to_string())),
            json!(reported.map(|reported| reported.committed.to_string())),
            json!(replica.acknowledged.map(|position| position.to_string())),
            json!(replica.is_caught_up.map(|is_caught_up| if is_caught_up { "yes" } else { "no" })),
        ]);
    }
    format!("{text}\n{}", table.to_text())
}

/// Renders the output of `stria cluster token`.
#[must_use]
pub fn render_token(response: &JoinTokenResponse) -> String {
    let is_loopback = |address: &String| address.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
    let addresses = response.addresses.join(", ");
    let reach = match response.addresses.iter().all(is_loopback) {
        _ if addresses.is_empty() => String::new(),
        true => format!(
            "warning: the token has only loopback addresses ({addresses}), so no other machine can join with it\nhint: start this host with `--node-listen :PORT` or with an address of its network, and create a new token\n\n"
        ),
        false => format!("The new machine must be able to reach {addresses}.\n\n"),
    };
    format!(
        "{}\n\n{reach}This token is valid for one hour. Keep it secret: it grants access to all data. Run this on the new machine, with an unused --node-id and the options that all hosts share (such as --root-access-key):\n\n{}\n",
        response.token, response.command
    )
}

/// Renders the output of `stria cluster locks`.
#[must_use]
pub fn render_locks(locks: &[LockStatus]) -> String {
    let owners = |requests: &[LockRequestStatus]| {
        json!(requests.iter().map(|request| &*request.owner).collect::<Vec<_>>().join(", "))
    };
    let mut table = Table::new("locks", &["account", "name", "held by", "waiting"]);
    for lock in locks {
        table.push(vec![json!(lock.account), json!(lock.name), owners(&lock.holders), owners(&lock.waiting)]);
    }
    table.to_text()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use stria_api::summary::summarize;
    use stria_placement::{BackfillStats, ClusterMap, Drive, DriveName, MapChange, initial_mappings};
    use stria_supervisor::DriveStats;

    use super::*;

    fn three_drives() -> ClusterMap {
        let drive = |id| {
            (
                DriveId(id),
                Drive {
                    address: format!("10.0.0.{id}:7000"),
                    name: DriveName { host: format!("h{id}"), path: "/srv".into() },
                    shards: 2,
                    incarnation: 1,
                    is_up: true,
                    ..Drive::default()
                },
            )
        };
        let map = ClusterMap { drives: (1..=3).map(drive).collect(), ..ClusterMap::default() };
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 60))).expect("accepted")
    }

    #[test]
    fn the_status_shows_the_progress_of_the_whole_recovery_and_its_limit() {
        let status_after_a_minute = |rows_done: &[u64]| {
            let of_drive = |rows_done: &u64| DriveStats {
                backfill: BackfillStats::new(1_000, *rows_done, std::time::Duration::from_secs(60)),
                ..DriveStats::default()
            };
            let stats = (1..).map(DriveId).zip(rows_done.iter().map(of_drive)).collect();
            summarize(&three_drives(), &stats, None)
        };
        assert_eq!(render_backfills(&status_after_a_minute(&[])), "");
        let mut status = ClusterStatus {
            pgs_to_backfill: 7,
            recovery_percent: Some(0),
            ..status_after_a_minute(&[200, 600])
        };
        assert_eq!(status.backfill_percent, Some(40));
        assert_eq!(render_backfills(&status), "backfill: 0 % done, 7 PGs to go; at least 4m left\n");
        status.recovery_eta_seconds = Some(600);
        status.rebalance_bytes_per_second = Some(1 << 20);
        assert!(render_backfills(&status).contains("about 10m left\nlimit: 1 MiB/s into each drive"));
    }

    #[test]
    fn a_missing_drive_is_not_shown_under_the_path_of_a_running_one() {
        let mut map = three_drives();
        let missing = Drive { is_up: false, ..map.drives[&DriveId(1)].clone() };
        map.drives.insert(DriveId(1 + DRIVE_ID_STRIDE), missing);
        map.drives.get_mut(&DriveId(2)).expect("exists").is_up = false;
        let text = render_status(&summarize(&map, &BTreeMap::new(), None));
        let marked = Vec::from_iter(text.lines().filter(|line| line.contains(" (formerly /srv) ")));
        assert!(matches!(marked[..], [line] if line.contains(" 257 ")), "{text}");
    }

    #[test]
    fn a_replaced_drive_is_not_expected_to_catch_up() {
        let hint = |state| {
            let drives = vec![DriveStatus { state, sync: SyncState::OutOfSync, ..DriveStatus::default() }];
            let status = ClusterStatus { drives, records_at_risk: 1, ..ClusterStatus::default() };
            sync_problem(&status).expect("a problem").to_string()
        };
        assert!(hint(DriveRole::Active).contains("catches up"));
        assert!(hint(DriveRole::Leaving).contains("are rebuilt"));
    }

    #[test]
    fn the_status_shows_down_full_and_slow_drives() {
        let mut map = three_drives();
        map.drives.get_mut(&DriveId(2)).expect("exists").is_up = false;
        map.drives.get_mut(&DriveId(3)).expect("exists").is_slow = true;
        let of = |flush_us, is_full| DriveStats {
            flush_us: Some(flush_us),
            is_full,
            used_bytes: 3 << 30,
            ..DriveStats::default()
        };
        let stats = [(DriveId(1), of(812, true)), (DriveId(3), of(60_000, false))].into();
        expect![[r#"
            2 of 3 drives are up; drive h3:/srv (id 3) is the leader; 60 PGs, 20 UNAVAILABLE, 60 degraded; 60 replicas missing
            storage: 3 replicas, spread over drives
            warning: these drives are full; new objects are rejected with 507: drive h1:/srv (id 1)
            hint: free space on their file systems, run `stria drive add`, or delete objects and their versions; to enlarge one, see docs/how-to/grow.md
            warning: some PGs accept no writes, and may serve no reads; their objects may be missing from the totals above
            hint: if this persists, bring back the drives that are down; `stria cluster recover` says what their loss would cost
            affected PGs: 1, 2, 7, 8, 13, 14, 19, 20, 25, 26, 31, 32, 37, 38, 43, 44, ... (see --json)
            drives
              host  address        drive  id  state  incarnation  pgs  primary  backfilling  used bytes  % full  flush ms
              h1    10.0.0.1:7000  /srv    1  FULL             1   60       20            0       3 GiB  -            0.8
              h2    10.0.0.2:7000  /srv    2  DOWN             1   60       20            0           -  -              -
              h3    10.0.0.3:7000  /srv    3  slow             1   60       20            0       3 GiB  -           60.0
        "#]].assert_eq(&render_status(&summarize(&map, &stats, Some(DriveId(3)))));
        assert!(render_status(&summarize(&map, &stats, None)).contains("NO LEADER"));
    }

    #[test]
    fn the_status_names_both_ends_of_a_broken_link() {
        let mut map = three_drives();
        map.drives.get_mut(&DriveId(3)).expect("exists").broken_links = vec![DriveId(2)];
        let text = render_status(&summarize(&map, &BTreeMap::new(), Some(DriveId(1))));
        let warning = "host h3 (10.0.0.3:7000) is excluded because of a broken link to h2 (10.0.0.2:7000)";
        assert!(text.contains(warning) && text.contains("EXCLUDED"), "{text}");
    }

    #[test]
    fn the_status_says_when_coded_objects_are_not_all_counted() {
        let map = three_drives();
        let mut stats =
            std::collections::BTreeMap::from([1, 2, 3].map(|id| (DriveId(id), DriveStats::default())));
        stats.entry(DriveId(1)).or_default().erasure.fragments = 1;
        assert_eq!(summarize(&map, &stats, None).pgs_uncounted, 0);
        stats.entry(DriveId(2)).or_default().pgs_unsurveyed = 7;
        assert!(render_status(&summarize(&map, &stats, None)).contains("7 PGs are still being checked"));
        stats.remove(&DriveId(3));
        assert_eq!(summarize(&map, &stats, None).pgs_uncounted, 27);
    }

    #[test]
    fn replicas_that_are_down_or_corrupt_count_as_missing() {
        let mut map = three_drives();
        let status = |map: &ClusterMap, corrupt_replicas| {
            summarize(
                map,
                &[(DriveId(2), DriveStats { corrupt_replicas, ..DriveStats::default() })].into(),
                Some(DriveId(1)),
            )
        };
        let counts = |status: ClusterStatus| (status.replicas_missing, status.pgs_degraded);
        assert!(render_status(&status(&map, 0)).contains("all replicas complete"));
        let mut growing = status(&map, 0);
        growing.drives[2].pgs_backfilling = 4;
        assert!(summary_line(&growing).ends_with("60 PGs; 4 replicas being backfilled"));
        let text = render_status(&status(&map, 7));
        assert!(
            !text.contains("all replicas complete") && text.contains("drive h2:/srv (id 2) has 7 corrupt"),
            "{text}"
        );
        assert_eq!(counts(status(&map, 7)), (7, 7));
        map.drives.get_mut(&DriveId(3)).expect("exists").is_up = false;
        assert_eq!(counts(status(&map, 7)), (67, 60));
    }

    #[test]
    fn one_drive_or_a_mirror_is_not_a_problem() {
        for count in 1..=3 {
            let drives = vec![DriveStatus { is_up: true, ..DriveStatus::default() }; count];
            let status =
                ClusterStatus { drives, ..summarize(&three_drives(), &BTreeMap::new(), Some(DriveId(1))) };
            assert!(problems(&status).is_empty(), "{count}");
            assert_eq!(redundancy(&status).contains("writes stop"), count == 2);
        }
    }

    #[test]
    fn a_token_that_no_other_machine_can_use_says_so() {
        let of = |address: &str| {
            let (token, command, addresses) = (String::new(), String::new(), vec![address.to_owned()]);
            render_token(&JoinTokenResponse { token, valid_until_s: 0, addresses, command })
        };
        assert!(of("[::1]:7000").contains("warning: the token has only loopback addresses"));
        assert!(of("[fd00::1]:7000").contains("must be able to reach [fd00::1]:7000"));
    }

    #[test]
    fn tolerances_that_are_zero_are_left_out() {
        let failures_tolerated = Vec::from([("drive", 2), ("host", 0)].map(|(domain, data)| {
            stria_api::operations::FailuresTolerated { domain: domain.to_owned(), service: 0, data }
        }));
        let text = redundancy(&ClusterStatus { failures_tolerated, ..ClusterStatus::default() });
        assert!(
            text.ends_with("tolerance: all data survives the loss of any 2 drives, but the next failure may stop reads or writes\n"),
            "{text}"
        );
    }
}
