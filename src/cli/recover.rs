//! `stria cluster recover` gives up drives that are lost together with a quorum.
//!
//! If the server runs, the command goes to its admin port. If it is stopped, the command resets the
//! Raft voters in its data directory, and the leader recovers the PGs after the next start.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use stria_api::{
    recovery::{PgLoss, RecoveredPg, RecoveryReport},
    routes::{GetClusterStatus, PlanRecovery, Recover, ResumeRecovery},
};
use stria_base::{Secret, counted, date::format_iso_ms};
use stria_datadir::{DataDir, DataDirError, DriveRecords, SECRET_FILE, drives, random_uuid, read_drive_id};
use stria_meta::{
    raft::RaftReset,
    recovery::{RecoverError, buckets_using, without_lost_drives},
};
use stria_peer::{identity::Identity, join::fetch_heartbeats, operator_ca::SharedCertificate};
use stria_placement::{ClusterMap, DriveId, DriveNames, DriveState, HostId};
use stria_supervisor::{Heartbeat, disaster::pgs_without_quorum};

use crate::{
    admin,
    cluster::describe_drive,
    output::{Outcome, Report},
    target::Target,
};

/// Maximum number of PGs and buckets that are listed in text output.
const LISTED_MAX: usize = 32;
const COPIES_HINT: &str = "hint: start every host with `stria serve --from-copies`, and run `stria cluster recover --from-copies`; that gives up no drive";

#[derive(Args)]
#[command(group = ArgGroup::new("loss").multiple(true))]
pub struct RecoverArgs {
    /// The lost drives, as hosts, HOST:PATH, paths or ids, separated by commas [default: all that
    /// do not respond]
    #[arg(long, value_name = "DRIVES", value_delimiter = ',', group = "loss")]
    lost: Option<Vec<String>>,
    /// Remove the drives in --lost, and accept the loss of data that only they had
    #[arg(long, requires = "loss")]
    accept_loss: bool,
    /// Recover the hosts that were started with --from-copies, and lose all later changes
    #[arg(long, group = "loss")]
    from_copies: bool,
    /// Let a recovered store delete data and write to other systems again; never use this in a
    /// rehearsal
    #[arg(long, conflicts_with_all = ["lost", "accept_loss", "from_copies"])]
    resume: bool,
}

pub fn run(args: RecoverArgs, config: &Target) -> Outcome {
    if args.resume {
        return admin::command::<ResumeRecovery>(config, &[], &[]);
    }
    if args.from_copies {
        return crate::copies::recover(config, &args.lost.unwrap_or_default(), args.accept_loss);
    }
    let (commits, stopped) = (args.accept_loss, stopped_drives(config)?);
    let names = match stopped.is_empty() {
        true => admin::call::<GetClusterStatus>(config, &[], &[])?.names(),
        false => stored_names(&stopped),
    };
    let lost = args.lost.map(|given| names.find_all(&given)).transpose()?;
    let report = if stopped.is_empty() {
        // Only the response to a signed request names the lost objects.
        let mut admin = config.admin()?.signed_by(config.credentials()?);
        admin.always_signs = true;
        let query = [("lost", &*join(lost.iter().flatten(), ","))];
        match commits {
            true => admin.call_with::<Recover>(&[], &query, &())?,
            false => admin.call_with::<PlanRecovery>(&[], &query, &())?,
        }
    } else {
        reset_voters(config, &stopped, &names, lost, commits)?
    };
    Ok(Report::new(render(&report, &names, !stopped.is_empty()), &report))
}

pub fn join(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

/// Returns the names in the newest cluster map that the stopped drives can read.
fn stored_names(stopped: &BTreeMap<DriveId, DataDir>) -> DriveNames {
    let read = |directory: &DataDir| Some(directory.metadata().ok()?.open().ok()?.snapshot());
    let newest = stopped.values().filter_map(read).max_by_key(|snapshot| snapshot.epoch);
    newest.map(|snapshot| DriveNames::of(&snapshot.cluster)).unwrap_or_default()
}

/// Locks the data directories that the options name. Returns none if their server is running.
fn stopped_drives(config: &Target) -> Outcome<BTreeMap<DriveId, DataDir>> {
    let directories: Vec<PathBuf> = match config.drives.given() {
        Some(_) => drives::data_directories(&config.drives)?,
        None if config.given.contains("data") => {
            config.drives.with_added().into_iter().map(|drive| drive.directory).collect()
        }
        None => Vec::new(),
    };
    let mut drives = BTreeMap::new();
    for path in directories {
        let Some(id) = read_drive_id(&path)? else { continue };
        match DataDir::hold(&path) {
            Err(DataDirError::Held { .. }) => return Ok(BTreeMap::new()),
            held => drives.insert(id, held?),
        };
    }
    Ok(drives)
}

fn read_log(directory: &DataDir) -> Outcome<Option<RaftReset>> {
    Ok(RaftReset::read(directory.metadata()?.open_verified()?)?)
}

/// Plans a reset of the voters on the stopped drive with the newest log, and commits it if asked
/// to.
fn reset_voters(
    config: &Target,
    stopped: &BTreeMap<DriveId, DataDir>,
    names: &DriveNames,
    lost: Option<Vec<DriveId>>,
    commits: bool,
) -> Outcome<RecoveryReport> {
    let mut logs = Vec::new();
    for (id, directory) in
        stopped.iter().filter(|(id, _)| !lost.as_ref().is_some_and(|lost| lost.contains(id)))
    {
        match read_log(directory) {
            Ok(log) => logs.extend(log.map(|log| (*id, log))),
            // The drive recovers its metadata from the others when it starts.
            Err(error) => {
                eprintln!("warning: cannot read the metadata of {}: {error}", describe_drive(names, id.0));
            }
        }
    }
    let mut able_to_vote: BTreeSet<DriveId> = logs.iter().map(|(id, _)| *id).collect();
    let positions = BTreeMap::from_iter(logs.iter().map(|(id, log)| (*id, log.position())));
    let (local, newest) = logs
        .into_iter()
        .max_by_key(|(_, log)| log.position())
        .ok_or("this server has no usable metadata\nhint: run the command on another surviving server; if the drives were restored, start every host with --from-copies")?;
    let state = newest.state();
    let members = state.cluster.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
    let remote: BTreeMap<DriveId, String> = members
        .filter(|(id, _)| !stopped.contains_key(id))
        .map(|(id, drive)| (*id, drive.address.clone()))
        .collect();
    let unopened = Vec::from_iter(remote.keys().copied().filter(|id| is_sibling(&state.cluster, local, *id)));
    check_siblings(config, stopped.len(), &unopened, names, lost.as_deref())?;
    let running = probe(config, (local, stopped[&local].path()), remote.values().cloned().collect())?;
    let lost =
        lost.unwrap_or_else(|| remote.keys().copied().filter(|id| !running.contains_key(id)).collect());
    without_lost_drives(&state.cluster, &lost)?;
    let map = state.cluster.after_reset(&lost)?;
    for id in remote.keys() {
        match (running.get(id), lost.contains(id)) {
            (None, true) => {}
            (None, false) => return Err(RecoverError::Unreachable(describe_drive(names, id.0)).into()),
            (Some(_), true) => return Err(RecoverError::Alive(describe_drive(names, id.0)).into()),
            (Some(peer), false) if peer.applied.is_some_and(|applied| applied > newest.position()) => {
                let hint = "start this server again, stop the host of that drive, and run the command there";
                let drive = describe_drive(names, id.0);
                return Err(format!("{drive} has newer metadata than this server\nhint: {hint}").into());
            }
            (Some(peer), false) => able_to_vote.extend(peer.applied.map(|_| *id)),
        }
    }
    // Without a lost drive, only outdated metadata can be in the way of a quorum.
    if stopped.values().all(DataDir::is_copy) || lost.is_empty() && !newest.is_quorum(&able_to_vote) {
        return Err(format!(
            "the drives are copies, or too few of them have current metadata\n{COPIES_HINT}"
        )
        .into());
    }
    if newest.is_quorum(&able_to_vote) {
        return Err(
            "the surviving drives still have a Raft quorum\nhint: start the server, and run the command again; if it waits for \
             the clocks of the lost hosts, run `stria cluster read-only on` first"
                .into(),
        );
    }
    let pgs = estimate_losses(&map);
    let buckets = buckets_using(&state, pgs.iter().map(|it| it.pg));
    let mut report =
        RecoveryReport { buckets, is_committed: commits, ..RecoveryReport::new(&state.cluster, &lost, pgs) };
    for (id, in_sync_ms) in &mut report.outdated_survivors {
        // A survivor without metadata, or behind its record, may have been rolled back.
        let (id, recorded) = (DriveId(*id), state.cluster.drives[&DriveId(*id)].position.last.applied);
        if !able_to_vote.contains(&id) || positions.get(&id).is_some_and(|position| *position < recorded) {
            *in_sync_ms = None;
        }
    }
    if commits {
        newest.commit(local, &lost, random_uuid() as u64)?;
    }
    Ok(report)
}

fn is_sibling(map: &ClusterMap, one: DriveId, other: DriveId) -> bool {
    let host = |id: DriveId| map.drives.get(&id).map(|drive| (id.host(), &drive.name.host));
    host(one) == host(other)
}

/// Checks that this host's `unopened` drives are lost, and were not just left out of the options.
/// A stopped host cannot respond for them. `opened` is the number of its other drives.
fn check_siblings(
    config: &Target,
    opened: usize,
    unopened: &[DriveId],
    names: &DriveNames,
    lost: Option<&[DriveId]>,
) -> Outcome<()> {
    let named = Vec::from_iter(config.drives.with_added().into_iter().map(|drive| drive.directory));
    let names_all = named.len() >= opened + unopened.len();
    for id in unopened {
        let drive = describe_drive(names, id.0);
        let is_given_up = lost.is_some_and(|lost| lost.contains(id));
        if !is_given_up && (!names_all || is_at_omitted_path(&named, names, *id)) {
            let hint = "pass all --drive options of `stria serve`, also those of lost drives";
            return Err(format!("{drive} belongs to this host, but no option names it\nhint: {hint}").into());
        }
        eprintln!("warning: {drive} belongs to this host, but was not found among its drives");
    }
    Ok(())
}

/// Whether the drive `id` is still at the path with which it has last started, and that is not
/// among the `named` ones. Those have been tried already, and may hang.
fn is_at_omitted_path(named: &[PathBuf], names: &DriveNames, id: DriveId) -> bool {
    let Some(path) = names.0.get(&id).map(|name| PathBuf::from(&name.path)) else { return false };
    !named.contains(&path) && read_drive_id(&path).is_ok_and(|found| found == Some(id))
}

/// Returns the heartbeats of the drives that respond at `addresses`, at the seeds, or at a
/// discovered address. Without a quorum, the map cannot learn that a host has moved.
fn probe(
    config: &Target,
    (local, data): (DriveId, &Path),
    mut addresses: BTreeSet<String>,
) -> Outcome<BTreeMap<DriveId, Heartbeat>> {
    let stored = DriveRecords::of(data)
        .read_text(SECRET_FILE)?
        .map(|text| Secret(Vec::from_iter(text.split_ascii_whitespace()).join("\n")));
    let secret = stored.or_else(|| config.cluster.as_ref()?.secret.clone());
    let secret = secret.ok_or(
        "the cluster secret is needed to ask the other hosts\nhint: pass the options of `stria serve`",
    )?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let files = config.cluster.as_ref().and_then(|cluster| cluster.certificate.clone());
    let certificate = files.map(|mut files| files.load()).transpose()?.map(SharedCertificate::new);
    let identity = Identity::with_options(HostId(local.0), &secret, 0, certificate.as_ref());
    if let Some(cluster) = &config.cluster {
        let found = runtime.block_on(cluster.find_hosts(&secret));
        addresses.extend(found.map_err(|error| format!("cannot search for the other hosts: {error}"))?);
    }
    let heartbeats = runtime.block_on(fetch_heartbeats(Vec::from_iter(addresses), &identity));
    runtime.shutdown_background();
    let heartbeats =
        heartbeats.map_err(|error| format!("cannot ask {error}\nhint: pass the options of `stria serve`"))?;
    Ok(heartbeats.into_iter().map(|heartbeat| (heartbeat.drive, heartbeat)).collect())
}

/// Estimates the affected PGs from the map alone, assuming that all surviving replicas are intact.
fn estimate_losses(map: &ClusterMap) -> Vec<RecoveredPg> {
    let survives = |id| map.drives.get(id).is_some_and(|drive| drive.state != DriveState::Removed);
    let estimate = pgs_without_quorum(map).map(|(pg, mapping)| {
        let has_replica = mapping.last_acting.iter().any(survives);
        RecoveredPg {
            pg,
            survivor: None,
            loss: if has_replica { PgLoss::LatestWrites } else { PgLoss::AllObjects },
        }
    });
    estimate.collect()
}

fn list(items: Vec<String>) -> String {
    let more = if items.len() > LISTED_MAX { ", ... (see --json)" } else { "" };
    join(items.iter().take(LISTED_MAX), ", ") + more
}

/// Whether every PG has been searched for coded objects that are unreadable.
fn is_damage_known(report: &RecoveryReport) -> bool {
    report.damage.as_ref().is_some_and(|damage| damage.pgs_unchecked == 0)
}

fn render_coded_losses(report: &RecoveryReport) -> String {
    let mut text = String::new();
    if !report.exceeded_profiles.is_empty() {
        let _ = writeln!(
            text,
            "more drives are lost than the erasure profile {} has parity: objects with too many fragments on them are LOST",
            join(&report.exceeded_profiles, " and ")
        );
    } else if !report.is_pair && !is_damage_known(report) {
        text += "erasure-coded objects have not all been checked: those that already lacked fragments, or were written with less parity than the present profiles have, may be LOST\n";
    }
    if let Some(damage) = report.damage.as_ref().filter(|damage| damage.unreadable_bodies > 0) {
        let keys = damage.objects.iter().map(|object| {
            let remark = if object.is_history { " (history)" } else { "" };
            format!("{}/{}{remark}", object.bucket, object.key)
        });
        let _ = writeln!(
            text,
            "{} known to be LOST: {}",
            counted(
                damage.unreadable_bodies,
                "erasure-coded object or part is",
                "erasure-coded objects and parts are"
            ),
            list(keys.collect())
        );
    }
    if !report.pgs.is_empty() {
        text += "coded objects in these PGs are checked after the recovery, by `stria cluster damage`; until then, a running server serves what is readable after `stria cluster read-only on`\n";
    }
    text
}

/// Returns one line for each kind of loss.
pub fn render_pg_losses(recovered: &[RecoveredPg]) -> String {
    let mut text = String::new();
    for (loss, consequence) in [
        (
            PgLoss::Nothing,
            "restart from a replica that is in sync, and lose no acknowledged write of the default consistency level",
        ),
        (PgLoss::LatestWrites, "may lose their latest writes"),
        (PgLoss::WritesSinceMove, "return to an outdated copy"),
        (PgLoss::SomeObjects, "have only an incomplete copy, and may lose ANY object"),
        (PgLoss::AllObjects, "have no surviving replica, and lose ALL objects"),
    ] {
        let pgs: Vec<String> =
            recovered.iter().filter(|it| it.loss == loss).map(|it| it.pg.to_string()).collect();
        if !pgs.is_empty() {
            let _ = writeln!(text, "{} PGs {consequence}: {}", pgs.len(), list(pgs));
        }
    }
    text
}

fn render(report: &RecoveryReport, names: &DriveNames, is_offline: bool) -> String {
    if report.lost_drives.is_empty() {
        return "all drives respond, so there is nothing to recover".to_owned();
    }
    let mut text = "lost drives:\n".to_owned();
    for id in &report.lost_drives {
        let _ = writeln!(text, "  {}", describe_drive(names, *id));
    }
    if is_offline {
        text +=
            "the Raft voters have no majority: the latest changes of buckets, users and keys may be undone\n";
    }
    if is_offline && !report.is_pair {
        text += "if the lost drives kept running while cut off from the survivors, the writes of that time are lost in ALL PGs and buckets\n";
    }
    text += &render_pg_losses(&report.pgs);
    for (id, in_sync_ms) in &report.outdated_survivors {
        let since = in_sync_ms.map_or_else(
            || "at an unknown time".to_owned(),
            |ms| format!("after {}", String::from_utf8_lossy(&format_iso_ms(ms))),
        );
        let name = describe_drive(names, *id);
        let _ = writeln!(
            text,
            "{name} may have gone out of sync {since}; if so, later writes are lost and later deletions undone"
        );
    }
    text += &match report.pgs.is_empty() {
        true if report.is_pair => "this host of the pair has every acknowledged write, unless its drives are an old copy or the other host has continued alone\n".to_owned(),
        true => "every PG continues without them\n".to_owned(),
        false => format!("affected buckets: {}\n", list(report.buckets.clone())),
    };
    text += &render_coded_losses(report);
    let has_lost_objects = report.damage.as_ref().is_some_and(|damage| damage.unreadable_bodies > 0);
    let seems_intact = !report.is_pair && report.pgs.is_empty() && !has_lost_objects;
    text + &match (report.is_committed, is_offline) {
        (true, false) if report.is_pair => {
            "recovered; this host accepts writes again, WITHOUT A SECOND HOST; add one with `stria cluster token`".to_owned()
        }
        (false, false) if seems_intact => {
            let verdict = match is_damage_known(report) {
                true => "no recovery is needed, and nothing was changed",
                false => "nothing was changed; run the command again once `stria cluster damage` has checked all PGs",
            };
            format!("{verdict}\nhint: give up a failed drive with `stria drive replace`, or the drives of a lost host with `stria cluster remove-node`")
        }
        (false, _) => format!(
            "nothing was changed; if these drives are permanently lost, run the command again with --lost {} --accept-loss, which cannot be undone",
            join(&report.lost_drives, ",")
        ),
        (true, true) if report.is_pair && report.pgs.is_empty() => "the voters are reset; start the server".to_owned(),
        (true, true) => "the voters are reset; start the server, check your data, replace the lost drives, and then run `stria cluster recover --resume`".to_owned(),
        (true, false) if report.pgs.is_empty() => "the drives are removed; no PG needed a recovery".to_owned(),
        (true, false) => "recovered; check your data, and then run `stria cluster recover --resume`".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use stria_api::erasure::Damage;

    use super::*;

    #[test]
    fn a_plan_calls_a_recovery_unnecessary_only_if_all_pgs_are_checked() {
        let is_unnecessary = |pgs_unchecked: Option<usize>| {
            let damage = pgs_unchecked.map(|pgs_unchecked| Damage { pgs_unchecked, ..Damage::default() });
            let report = RecoveryReport { lost_drives: vec![2], damage, ..RecoveryReport::default() };
            render(&report, &DriveNames::default(), false).contains("no recovery is needed")
        };
        assert_eq!([Some(0), Some(1), None].map(is_unnecessary), [true, false, false]);
    }
}
