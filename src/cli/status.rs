//! `stria status`: the state of the whole store on one screen.

use std::{collections::BTreeMap, fmt, path::Path};

use serde::Serialize;
use stria_api::{
    cluster::{ClusterStatus, DriveRole},
    drives::{AWAITS_RECOVERY_FROM_COPIES, DriveCondition, LocalDriveStatus},
    routes::{GetClusterStatus, GetHealth, GetUsage, ListDrives, ListJobs},
    server::{
        CREDENTIALS_JOB, DIRECTORY_JOB, FAILED_ENTRIES_JOB, Health, HealthDetails, JobSummary,
        LEDGER_APPENDS_JOB, LIFECYCLE_RULES_JOB, METADATA_MEMORY_JOB, METADATA_SPACE_JOB,
        RECOVERED_COPIES_JOB, REMOTE_JOB, REWRAP_JOB, TIER_OWNERSHIP_JOB, TIER_SEGMENTS_JOB,
    },
};
use stria_base::{counted, units::print_size};
use stria_bench::report::format;
use stria_datadir::{raw::has_device_name, volumes::LOST_VOLUME_REMEDY};
use stria_placement::{DriveId, DriveName, DriveNames};

use crate::{
    cluster,
    erasure::render_repairs,
    output::{Outcome, Report},
    reclaimable,
    target::Target,
};

/// The remedy for missing redundancy that the cluster restores by itself.
const AWAIT_RECOVERY: &str =
    "keep the working drives running; `stria cluster status` shows the progress of the recovery";

/// Something that needs an operator.
#[derive(Serialize)]
pub(super) struct Problem {
    problem: String,
    remedy: String,
}

impl Problem {
    pub fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        // Errors may come from other parties, so they must not control the terminal.
        Self { problem: problem.into().replace(char::is_control, " "), remedy: remedy.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "warning: {}\nhint: {}", self.problem, self.remedy)
    }
}

/// The output of `stria status`. The numbers are unknown while the server starts.
#[derive(Serialize)]
struct StoreStatus {
    health: String,
    version: String,
    /// The bytes that new objects can take, after redundancy.
    usable_bytes: Option<u64>,
    buckets: Option<usize>,
    objects: Option<u64>,
    stored_bytes: Option<u64>,
    /// The lines about noncurrent versions, history and uploads. `stria bucket list` has their
    /// JSON.
    #[serde(skip)]
    reclaimable: String,
    /// Without the status of the cluster, these are the drives of this host.
    drives_up: Option<usize>,
    drives: Option<usize>,
    /// The descriptions of the background work that is running.
    running_jobs: Vec<String>,
    /// The progress of rebuilds, moves and backfills, with the time that they still need.
    recovery: Vec<String>,
    problems: Vec<Problem>,
}

pub(super) fn run(target: &Target) -> Outcome {
    let admin = target.admin()?;
    let health = admin.call::<GetHealth>(&[])?;
    let serves = health.details.is_some();
    let usage = serves.then(|| admin.call::<GetUsage>(&[])).transpose()?;
    // A standalone server has no cluster.
    let cluster = admin.call::<GetClusterStatus>(&[]);
    let drives = admin.call::<ListDrives>(&[]);

    let mut problems = server_problems(&health, cluster.is_ok());
    let unknown = match (&drives, &cluster) {
        (Err(error), _) => Some(format!("the state of the drives is unknown: {error}")),
        (Ok(drives), Err(error)) if serves && !is_standalone(drives) => {
            Some(format!("the state of the cluster is unknown: {error}"))
        }
        _ => None,
    };
    problems.extend(unknown.map(|problem| match problem.split_once("\nhint: ") {
        Some((problem, remedy)) => Problem::new(problem, remedy.trim_end().replace(char::is_control, " ")),
        None => Problem::new(problem, "the server's log shows the reason"),
    }));
    let (cluster, mut drives) = (cluster.ok(), drives.unwrap_or_default());
    // The drives of a pair's survivor serve reads, and one problem explains the rest.
    let is_broken_pair = cluster.as_ref().is_some_and(ClusterStatus::is_broken_pair);
    for drive in drives.iter_mut().filter(|it| is_broken_pair && it.state == DriveCondition::Unavailable) {
        drive.state = DriveCondition::Up;
    }
    let is_any_up = drives.iter().any(|drive| drive.state == DriveCondition::Up);
    problems.extend(waiting_problem(&drives).filter(|_| !serves || !is_any_up));
    let jobs = match admin.call::<ListJobs>(&[]) {
        Ok(list) => name_and_sort(list.jobs, &drives),
        Err(error) if serves => {
            let problem = format!("the state of tiers, queues and background work is unknown: {error}");
            problems.push(Problem::new(problem, "try `stria jobs`"));
            Vec::new()
        }
        Err(_) => Vec::new(),
    };
    let names = cluster.as_ref().map(ClusterStatus::names).unwrap_or_default();
    problems.extend(health.details.as_ref().and_then(|details| network_problem(details, &names)));
    problems.extend(health.details.iter().flat_map(|it| &it.drives_overwritten).map(|path| {
        let remedy = "end that program, and run `stria backup add` before any restart; see docs/how-to/recover-from-failures.md#a-drive-was-overwritten";
        Problem::new(format!("another program has overwritten the drive {path}"), remedy)
    }));
    problems.extend(drives.iter().filter_map(drive_problem));
    let with_quorum = cluster.as_ref().filter(|_| !is_broken_pair);
    problems.extend(with_quorum.iter().flat_map(|cluster| member_problems(cluster, &drives)));
    problems.extend(cluster.iter().flat_map(cluster::problems));
    problems.extend(with_quorum.and_then(replica_problem));
    problems.extend(cluster.as_ref().and_then(erasure_problem));
    problems.extend(jobs.iter().filter_map(job_problem));
    if problems.is_empty() && health.status != "ok" {
        problems.push(Problem::new(format!("the server is {}", health.status), "its log shows the reason"));
    }
    problems.extend(jobs.iter().filter_map(|job| pause_problem(job, &jobs)));
    if cluster.as_ref().is_some_and(|cluster| cluster.is_rebalance_paused) {
        problems.push(Problem::new("rebalancing is paused", "run `stria cluster resume`"));
    }
    // Only primaries count objects.
    let buckets = usage.as_ref().filter(|_| !is_broken_pair).map(|usage| &usage.buckets);
    problems.extend(buckets.and_then(|all| reclaimable::upload_problem(all)));
    let lacks_space = lacks_space(&health, cluster.as_ref());
    // It comes first, because the remedies for a lack of space include deleting objects.
    problems.splice(..0, buckets.filter(|_| lacks_space).and_then(|all| reclaimable::history_problem(all)));
    // The free space of a cluster's volumes says little without its redundancy.
    let free_bytes = usage
        .as_ref()
        .filter(|_| is_standalone(&drives))
        .map(|usage| usage.volumes.iter().map(|volume| volume.free_bytes).sum());
    let recovery = cluster.as_ref().map(|it| render_repairs(&it.erasure) + &cluster::render_backfills(it));
    let status = StoreStatus {
        usable_bytes: cluster.as_ref().and_then(cluster::usable_bytes).or(free_bytes),
        buckets: buckets.map(Vec::len),
        objects: buckets.map(|all| all.iter().map(|bucket| bucket.objects).sum()),
        stored_bytes: buckets.map(|all| all.iter().map(|bucket| bucket.bytes).sum()),
        reclaimable: buckets.map(|all| reclaimable::totals(all)).unwrap_or_default(),
        drives_up: cluster.as_ref().map(|it| count_drives_up(it, &drives)).or(health.drives_up),
        drives: Some(cluster.as_ref().map_or(drives.len(), |it| it.drives.len())).filter(|count| *count > 0),
        running_jobs: running_jobs(&jobs),
        recovery: recovery.iter().flat_map(|text| text.lines()).map(str::to_owned).collect(),
        health: store_health(health.status, cluster.as_ref(), &jobs),
        version: health.version,
        problems,
    };
    Ok(Report::new(render(&status, cluster.as_ref(), &drives), &status)
        .with_problem(!status.problems.is_empty()))
}

/// Whether the status reports a drive as full or nearly full.
fn lacks_space(health: &Health, cluster: Option<&ClusterStatus>) -> bool {
    match cluster {
        Some(cluster) => cluster::lacks_space(cluster),
        None => health.details.as_ref().is_some_and(|it| !it.cores_with_full_volume.is_empty()),
    }
}

/// Counts the drives that are up. The cluster map lags, and cannot change without a quorum, so a
/// `local` drive that is listed as a problem does not count.
fn count_drives_up(cluster: &ClusterStatus, local: &[LocalDriveStatus]) -> usize {
    let has_problem = |id| local.iter().any(|it| it.drive_id == Some(id) && drive_problem(it).is_some());
    cluster.drives.iter().filter(|drive| drive.is_up && !has_problem(drive.drive_id)).count()
}

/// Returns the health of the store. That of a host covers neither other hosts' drives nor tiers.
fn store_health(of_host: String, cluster: Option<&ClusterStatus>, jobs: &[JobSummary]) -> String {
    let is_degraded = cluster.is_some_and(|cluster| {
        cluster.pgs_degraded > 0
            || cluster.erasure.degraded_bytes > 0
            || cluster.drives.iter().any(|drive| !drive.is_up)
    });
    let has_lost_segments = jobs.iter().any(|job| job.name == TIER_SEGMENTS_JOB);
    if of_host == "ok" && (is_degraded || has_lost_segments) { "degraded".to_owned() } else { of_host }
}

fn name_of(drive: &LocalDriveStatus) -> DriveName {
    let path = drive.path.as_ref().map(|path| path.display().to_string());
    DriveName { host: drive.host.clone(), path: path.unwrap_or_default() }
}

/// Adds the host to each subject that is the path of one of the `drives`, and sorts the jobs.
fn name_and_sort(mut jobs: Vec<JobSummary>, drives: &[LocalDriveStatus]) -> Vec<JobSummary> {
    for subject in jobs.iter_mut().filter_map(|job| job.subject.as_mut()) {
        let path = Path::new(subject.as_str());
        let drive = drives.iter().find(|drive| drive.path.as_deref() == Some(path));
        if let Some(drive) = drive {
            *subject = name_of(drive).to_string();
        }
    }
    jobs.sort_by_cached_key(describe);
    jobs
}

fn describe(job: &JobSummary) -> String {
    job.subject.as_ref().map_or_else(|| job.name.clone(), |subject| format!("{} of {subject}", job.name))
}

/// Describes each kind of running job once, however many drives or queues run it.
fn running_jobs(jobs: &[JobSummary]) -> Vec<String> {
    let mut by_name = BTreeMap::<&str, Vec<&JobSummary>>::new();
    for job in jobs.iter().filter(|job| job.state == "running") {
        by_name.entry(job.name.as_str()).or_default().push(job);
    }
    Vec::from_iter(by_name.iter().map(|(name, group)| match group.as_slice() {
        [job] => describe(job),
        _ => format!("{name} ({} jobs)", group.len()),
    }))
}

fn job_remedy(job: &JobSummary) -> String {
    let queue = job.bucket.as_ref().zip(job.remote.as_ref());
    let Some((bucket, remote)) = queue.filter(|_| matches!(job.name.as_str(), "event" | "replication"))
    else {
        return "`stria jobs` shows all background work".to_owned();
    };
    let failed = format!("`stria queue failed {bucket} --remote {remote}` lists the refused entries");
    match job.name.as_str() {
        "event" => format!("`stria remote test {remote}` checks the remote, and {failed}"),
        // The destination of replicas may also be a site or a local bucket.
        _ => format!("`stria queue list {bucket}` shows the backlog, and {failed}"),
    }
}

/// Whether `drives` are those of a standalone server. Only its drive has the id 0.
pub(crate) fn is_standalone(drives: &[LocalDriveStatus]) -> bool {
    drives.iter().any(|drive| drive.drive_id == Some(0))
}

/// Returns the problem of a host whose `drives` wait for others before they start.
fn waiting_problem(drives: &[LocalDriveStatus]) -> Option<Problem> {
    let mut starting = drives.iter().filter(|drive| drive.state == DriveCondition::Starting);
    let reason = starting.find_map(|drive| drive.problem.as_ref())?;
    let remedy = match reason.as_str() {
        AWAITS_RECOVERY_FROM_COPIES => {
            "start all hosts with --from-copies, and run that command; without --accept-loss it only shows the plan"
        }
        _ => {
            "name every drive of this host with --drive, and start the other hosts; if they have new addresses, restart this one and list them with --seeds"
        }
    };
    Some(Problem::new(format!("this host does not serve yet: {reason}"), remedy))
}

/// Describes the redundancy of a host that reports no cluster status.
fn local_redundancy(drives: &[LocalDriveStatus]) -> &'static str {
    if is_standalone(drives) {
        "storage: one copy, which survives no drive failure\n"
    } else {
        "storage: unknown, because the status of the cluster is unavailable\n"
    }
}

fn render(status: &StoreStatus, cluster: Option<&ClusterStatus>, local: &[LocalDriveStatus]) -> String {
    let StoreStatus { health, version, drives_up, drives, .. } = status;
    let mut text = format!("health: {health} (Stria {version})\n");
    let scope = if cluster.is_some() || is_standalone(local) { "" } else { " on this host" };
    text += &match drives_up.zip(*drives) {
        Some((up, all)) => format!("drives: {up} of {all} up{scope}\n"),
        None => "drives: unknown\n".to_owned(),
    };
    text += &cluster.map_or_else(|| local_redundancy(local).into(), cluster::redundancy);
    if let (Some(buckets), Some(objects), Some(stored)) =
        (status.buckets, status.objects, status.stored_bytes)
    {
        let objects = counted(format::count(objects), "object", "objects");
        let buckets = counted(format::count(buckets as u64), "bucket", "buckets");
        let is_partial = cluster.is_some_and(|cluster| cluster.pgs_unavailable > 0);
        let remark = if is_partial { " (may be too low while PGs are unavailable)" } else { "" };
        text += &format!("data: {objects} in {buckets}, {}{remark}\n", print_size(stored));
        text += &status.reclaimable;
        text += &match status.usable_bytes {
            Some(usable) => format!("space: {} usable\n", print_size(usable)),
            None => "space: unknown\n".to_owned(),
        };
    }
    if !status.running_jobs.is_empty() {
        text += &format!("running: {}\n", status.running_jobs.join(", "));
    }
    text.extend(status.recovery.iter().flat_map(|line| [line.as_str(), "\n"]));
    match status.problems.is_empty() {
        true if health != "ok" => text + "\nThe store is recovering by itself.",
        true => text + "\nNothing needs attention.",
        false => text + "\n" + &String::from_iter(status.problems.iter().map(Problem::to_string)),
    }
}

/// Returns the problem of a paused `job`. The paused queues in `jobs` count towards their remote.
fn pause_problem(job: &JobSummary, jobs: &[JobSummary]) -> Option<Problem> {
    if job.state != "paused" {
        return None;
    }
    let subject = job.subject.as_deref().unwrap_or_default();
    let unless_copy = |command: &str| format!("unless this store is a copy for a test, run {command}");
    Some(match job.name.as_str() {
        REMOTE_JOB => {
            let queues = jobs.iter().filter(|queue| queue.state == "paused" && queue.remote == job.subject);
            let entries: u64 = queues.filter_map(|queue| queue.remaining).sum();
            let wait = if entries == 1 { "entry or PG scan waits" } else { "entries or PG scans wait" };
            Problem::new(
                format!("remote {subject} is paused, and {entries} {wait} for it on this host"),
                unless_copy(&format!("`stria remote resume {subject}`")),
            )
        }
        LIFECYCLE_RULES_JOB => Problem::new(
            format!(
                "the lifecycle rules of {} are paused",
                counted(format::count(job.remaining.unwrap_or_default()), "bucket", "buckets")
            ),
            unless_copy("`stria bucket lifecycle resume`"),
        ),
        TIER_OWNERSHIP_JOB => Problem::new(
            format!("the tier of {subject} is read-only, because it belongs to the original of this store"),
            unless_copy("`stria tier add` or `stria tier take-over`; see docs/how-to/backup-restore.md"),
        ),
        RECOVERED_COPIES_JOB => Problem::new(
            "the store was recovered from copies, so lifecycle rules, notifications, replication and tier writes are paused".to_owned(),
            unless_copy("`stria cluster recover --resume` after checking the data"),
        ),
        LEDGER_APPENDS_JOB => Problem::new(
            format!("ledger {subject} is frozen"),
            unless_copy(&format!("`stria ledger resume {subject}`, which changes its key")),
        ),
        "deep-scrub" => Problem::new(format!("{} is paused", describe(job)), "run `stria scrub --resume`"),
        _ => return None,
    })
}

fn job_problem(job: &JobSummary) -> Option<Problem> {
    if job.name == REWRAP_JOB {
        let problem = "a rewrap or the removal of a key is unfinished, so writes with that key may fail";
        return Some(Problem::new(problem, "unless its command is still running, run `stria kms rewrap`"));
    }
    if job.state != "failing" {
        return None;
    }
    let error = job.last_error.as_deref().unwrap_or_default();
    if job.name == CREDENTIALS_JOB {
        let remedy = "give all hosts the same --root-access-key and --root-secret-key, or MINIO_ROOT_USER and MINIO_ROOT_PASSWORD, and restart those that change";
        return Some(Problem::new(error, remedy));
    }
    if job.name == METADATA_MEMORY_JOB {
        return Some(Problem::new(error, "raise --memory, or delete unused buckets, users and policies"));
    }
    if job.name == METADATA_SPACE_JOB {
        let remedy =
            "replace the smallest raw drives with larger ones, or delete unused buckets, users and policies";
        return Some(Problem::new(error, remedy));
    }
    if job.name == TIER_SEGMENTS_JOB {
        let remedy = "the log names them; put them back, or use `stria restore --bucket NAME --overwrite`";
        return Some(Problem::new(format!("{error}, and objects in them are unreadable"), remedy));
    }
    if job.name == FAILED_ENTRIES_JOB {
        return Some(Problem::new(error, "`stria queue list` shows their queues"));
    }
    if let Some(remote) = job.subject.as_ref().filter(|_| job.name == REMOTE_JOB) {
        let remedy = format!("repair it or its credentials, and run `stria remote test {remote}`");
        return Some(Problem::new(
            format!("the last request to remote {remote} has failed: {error}"),
            remedy,
        ));
    }
    if job.name == DIRECTORY_JOB {
        let problem = format!("the users of the LDAP directory cannot be checked: {error}");
        return Some(Problem::new(problem, "check the directory and the options --ldap-*"));
    }
    Some(Problem::new(format!("{} is failing: {error}", describe(job)), job_remedy(job)))
}

fn drive_problem(drive: &LocalDriveStatus) -> Option<Problem> {
    let id = drive.drive_id.unwrap_or_default();
    // Only a missing drive can lack a path, and it always has an id.
    let path = drive.path.as_ref().map_or_else(|| id.to_string(), |path| path.display().to_string());
    let remedy = match drive.state {
        DriveCondition::Failed if drive.drive_id == Some(0) => {
            "a standalone server has no other copy; see docs/how-to/recover-from-failures.md".to_owned()
        }
        DriveCondition::Failed | DriveCondition::Empty if drive.device.is_some() => {
            "repair or mount it, or run `stria drive replace DEVICE` with an empty device".to_owned()
        }
        DriveCondition::Failed | DriveCondition::Empty if has_device_name(Path::new(&path)) => {
            "repair it, or correct its name in the options; otherwise run `stria drive replace DEVICE` with an empty device".to_owned()
        }
        DriveCondition::Failed => {
            format!("repair it, or mount an empty one and run `stria drive replace {path}`")
        }
        DriveCondition::Empty => format!("mount it, or run `stria drive replace {path}` to rebuild it"),
        DriveCondition::Missing if drive.path.is_none() => {
            format!("if it has a new name, add that with --drive and restart; otherwise, unless another drive is replacing it, run `stria drive replace` with an empty one, or `stria drive remove --id {id}`")
        }
        DriveCondition::Missing => {
            format!("name it with --drive again, or run `stria drive remove --id {id}`")
        }
        DriveCondition::Unavailable => "`stria drive list` shows its state".to_owned(),
        DriveCondition::Starting | DriveCondition::Up | DriveCondition::Leaving | DriveCondition::Removed => {
            return None;
        }
    };
    let name = match id {
        0 => format!("drive {}", name_of(drive)),
        _ => name_of(drive).describe(DriveId(id)),
    };
    let state = match drive.state {
        DriveCondition::Failed => "has failed".to_owned(),
        DriveCondition::Empty => "is not in use".to_owned(),
        state => format!("is {state}"),
    };
    let reason = drive.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
    // The remedy for this kind of drive takes the place of the general one.
    let reason = reason.replace(&format!("; hint: {LOST_VOLUME_REMEDY}"), "");
    Some(Problem::new(format!("{name} {state}{reason}"), remedy))
}

/// Returns the drives that are drained or slow, and those of other hosts that are down.
fn member_problems(cluster: &ClusterStatus, drives: &[LocalDriveStatus]) -> Vec<Problem> {
    let problem = |drive: &stria_api::cluster::DriveStatus| {
        let (name, id) = (drive.describe(), drive.drive_id);
        // The drives of an excluded host are intact, and the cluster's problems name that host.
        if !drive.is_up
            && drive.broken_links.is_empty()
            && drives.iter().all(|local| local.drive_id != Some(id))
        {
            let remedy = format!(
                "check it and its host; another machine can serve the drives of a dead one (docs/how-to/move-drives.md); if the drive is lost, run `stria cluster remove-node {id}`, which gives up its copy of the data"
            );
            return Some(Problem::new(format!("{name} is down"), remedy));
        }
        if drive.state == DriveRole::Drained {
            let remedy = format!("after its maintenance, run `stria cluster activate {id}`");
            return Some(Problem::new(format!("{name} is drained"), remedy));
        }
        let remedy = "check the drive, and replace it with `stria drive add` and `stria drive remove`";
        (drive.is_up && drive.is_slow)
            .then(|| Problem::new(format!("{name} is much slower than its peers"), remedy))
    };
    cluster.drives.iter().filter_map(problem).collect()
}

/// Returns the problem of PGs that lack replicas, after a failure or while the store grows.
fn replica_problem(cluster: &ClusterStatus) -> Option<Problem> {
    let problem = format!("replicas are missing in {} of {} PGs", cluster.pgs_degraded, cluster.pgs);
    (cluster.pgs_degraded > 0).then(|| Problem::new(problem, AWAIT_RECOVERY))
}

/// Returns the problem of coded objects that lack fragments or have no redundancy left.
fn erasure_problem(cluster: &ClusterStatus) -> Option<Problem> {
    let erasure = &cluster.erasure;
    let bound = if cluster.pgs_uncounted > 0 { "at least " } else { "" };
    let problem = match erasure.bytes_by_margin.get("0") {
        Some(&bytes @ 1..) => {
            format!("{bound}{} of erasure-coded objects have no redundancy", print_size(bytes))
        }
        _ if erasure.unplaced_bytes > 0 && erasure.degraded_bytes > 0 => {
            format!("no drive can take {} of missing fragments", print_size(erasure.unplaced_bytes))
        }
        _ if erasure.degraded_bytes > 0 => {
            let size = print_size(erasure.degraded_bytes);
            let problem = format!("{bound}{size} of erasure-coded objects lack fragments");
            return Some(Problem::new(problem, AWAIT_RECOVERY));
        }
        _ => return None,
    };
    Some(Problem::new(problem, "replace or add drives; `stria cluster status` shows the repair"))
}

/// Returns the problem of a host that cannot reach drives which are up.
fn network_problem(health: &HealthDetails, names: &DriveNames) -> Option<Problem> {
    let drives = cluster::list_drives(names, &health.drives_unreachable);
    let problem = format!("this host cannot reach drives that are up: {drives}");
    let remedy = "check the firewall and the MTU; the cluster excludes one host at most, so take any other with broken links out of the load balancer";
    (!drives.is_empty()).then(|| Problem::new(problem, remedy))
}

/// Returns the problems in a health check that the state of the cluster does not show.
fn server_problems(health: &Health, is_cluster: bool) -> Vec<Problem> {
    let Some(it): Option<&HealthDetails> = health.details.as_ref() else { return Vec::new() };
    let is_alone = !is_cluster;
    let renew = "see docs/how-to/host-certificates.md#renew-a-certificate";
    let all = [
        (
            it.host_certificate_seconds_left == Some(0),
            "this host's certificate has expired, so the other hosts refuse it and seem to be down",
            renew,
        ),
        (it.host_certificate_seconds_left > Some(0), "this host's certificate expires soon", renew),
        (
            it.host_certificate_reload_failed,
            "the new files of this host's certificate are invalid, so it keeps the previous one",
            "the server's log names the reason",
        ),
        (!it.cores_not_responding.is_empty(), "a core does not respond", "restart the server"),
        (it.drive_not_responding, "a drive hangs that cannot be left out", "check the kernel's log"),
        (
            is_alone && !it.cores_with_failed_log.is_empty(),
            "a WAL has failed",
            "check the drive, and restart the server",
        ),
        (
            is_alone && !it.cores_with_missing_volume.is_empty(),
            "a volume is missing",
            "put it back, or see `stria tools replace-volume`",
        ),
        (
            is_alone && !it.cores_with_full_volume.is_empty(),
            "the drive is full",
            "free space on it, which snapshots of its file system may hold, or delete objects and their versions; to enlarge it, see docs/how-to/grow.md",
        ),
        (
            !it.cores_with_full_index.is_empty(),
            "the index has filled its memory",
            "raise `--memory` and `--index-memory`, or delete objects",
        ),
        (it.metadata_lost, "the metadata database is corrupt or gone", "the server's log names the remedy"),
        (
            !it.drives_with_different_metadata.is_empty(),
            "the drives have different metadata",
            "the server's log names the remedy",
        ),
        (
            it.pgs_needing_repair > 0,
            "some PGs are read-only until a repair",
            "stop the server and run `stria fsck`",
        ),
        (it.objects_unreadable > 0, "some objects are unreadable", "`stria cluster damage` lists them"),
        (it.corruptions_unrepaired > 0, "a read or a scrub has found corruption", "`stria scrub` lists it"),
        (
            !it.root_keys_missing.is_empty(),
            "the key file lacks a root key that was in use",
            "put its line back, and restart",
        ),
        (
            it.declarations_failed > 0,
            "some declarations are not applied",
            "`stria apply --config FILE` shows the reasons",
        ),
    ];
    all.into_iter()
        .filter(|(applies, ..)| *applies)
        .map(|(_, problem, remedy)| Problem::new(problem, remedy))
        .collect()
}

#[cfg(test)]
mod tests {
    use stria_api::cluster::DriveStatus;

    use super::*;

    #[test]
    fn each_kind_of_running_job_is_named_once() {
        let jobs = [("scrub", "/a"), ("defrag", "/a"), ("scrub", "/b")].map(|(name, path)| JobSummary {
            name: name.to_owned(),
            subject: Some(path.to_owned()),
            state: "running".to_owned(),
            ..JobSummary::default()
        });
        assert_eq!(running_jobs(&jobs), ["defrag of /a", "scrub (2 jobs)"]);
    }

    #[test]
    fn the_redundancy_of_a_cluster_without_status_is_unknown() {
        let of = |id| local_redundancy(&[LocalDriveStatus { drive_id: Some(id), ..Default::default() }]);
        assert!(of(0).starts_with("storage: one copy"));
        assert!(of(1).starts_with("storage: unknown"));
    }

    #[test]
    fn a_store_is_degraded_while_a_drive_of_another_host_is_down() {
        let health = |of_host: &str, is_up: bool| {
            let drives = vec![DriveStatus { is_up, ..DriveStatus::default() }];
            store_health(of_host.to_owned(), Some(&ClusterStatus { drives, ..ClusterStatus::default() }), &[])
        };
        assert_eq!(health("ok", true), "ok");
        assert_eq!(health("ok", false), "degraded");
        assert_eq!(health("read-only", false), "read-only");
    }

    #[test]
    fn objects_without_redundancy_are_a_problem_although_all_drives_are_up() {
        let problem = |bytes_by_margin| {
            let stats = stria_placement::ErasureStats { bytes_by_margin, ..Default::default() };
            erasure_problem(&ClusterStatus { erasure: (&stats).into(), ..ClusterStatus::default() })
        };
        assert!(problem([0, 0, 1024, 0, 0, 0]).is_none());
        let found = problem([0, 1024, 0, 0, 0, 0]).expect("a problem");
        assert_eq!(found.problem, "1 KiB of erasure-coded objects have no redundancy");
    }

    #[test]
    fn each_paused_service_is_one_problem() {
        let paused = |name: &str| JobSummary {
            name: name.to_owned(),
            subject: Some("far".to_owned()),
            state: "paused".to_owned(),
            ..JobSummary::default()
        };
        let queue =
            JobSummary { remote: Some("far".to_owned()), remaining: Some(32), ..paused("replication") };
        let names = [REMOTE_JOB, LIFECYCLE_RULES_JOB, TIER_OWNERSHIP_JOB, LEDGER_APPENDS_JOB, "deep-scrub"];
        let jobs = Vec::from_iter(names.into_iter().map(paused).chain([queue]));
        let problems = Vec::from_iter(jobs.iter().filter_map(|job| pause_problem(job, &jobs)));
        assert_eq!(problems.len(), names.len());
        assert_eq!(
            problems[0].problem,
            "remote far is paused, and 32 entries or PG scans wait for it on this host"
        );
        assert!(jobs.iter().all(|job| job_problem(job).is_none()));
    }

    #[test]
    fn unreachable_drives_are_named() {
        let name = DriveName { host: "h2".into(), path: "/srv".into() };
        let names = DriveNames([(DriveId(2), name)].into());
        let problem_with = |drives_unreachable| {
            network_problem(&HealthDetails { drives_unreachable, ..HealthDetails::default() }, &names)
                .map(|it| it.problem)
        };
        assert_eq!(problem_with(Vec::new()), None);
        assert_eq!(
            problem_with(vec![2, 3]).as_deref(),
            Some("this host cannot reach drives that are up: h2:/srv, drive 3")
        );
    }

    #[test]
    fn missing_redundancy_is_a_problem_although_all_drives_are_up() {
        let mut cluster = ClusterStatus { pgs: 8, ..ClusterStatus::default() };
        assert!(replica_problem(&cluster).is_none());
        cluster.pgs_degraded = 3;
        assert_eq!(
            replica_problem(&cluster).expect("a problem").problem,
            "replicas are missing in 3 of 8 PGs"
        );
        assert_eq!(store_health("ok".to_owned(), Some(&cluster), &[]), "degraded");
        cluster.erasure.degraded_bytes = 1024;
        assert!(erasure_problem(&cluster).is_some());
    }

    #[test]
    fn an_unavailable_drive_is_not_up_although_the_map_says_so() {
        let drives = vec![DriveStatus { drive_id: 2, is_up: true, ..Default::default() }];
        let cluster = ClusterStatus { drives, ..ClusterStatus::default() };
        let local = |state| [LocalDriveStatus { drive_id: Some(2), state, ..Default::default() }];
        assert_eq!(count_drives_up(&cluster, &local(DriveCondition::Up)), 1);
        assert_eq!(count_drives_up(&cluster, &local(DriveCondition::Unavailable)), 0);
    }

    #[test]
    fn the_remedy_fits_the_kind_and_the_state_of_a_drive() {
        let drive = |state, path: Option<&str>| LocalDriveStatus {
            drive_id: Some(257),
            path: path.map(Into::into),
            state,
            problem: Some(AWAITS_RECOVERY_FROM_COPIES.to_owned()),
            ..Default::default()
        };
        let remedy = |state, path| drive_problem(&drive(state, path)).expect("a problem").remedy;
        assert!(!remedy(DriveCondition::Failed, Some("/dev/ng0n1")).contains("mount"));
        assert!(remedy(DriveCondition::Missing, None).starts_with("if it has a new name"));
        let waiting = waiting_problem(&[drive(DriveCondition::Starting, None)]).expect("a problem");
        assert!(waiting.remedy.contains("--from-copies"));
    }

    #[test]
    fn a_drained_drive_is_a_problem() {
        let drive = DriveStatus { drive_id: 2, is_up: true, state: DriveRole::Drained, ..Default::default() };
        let problems = member_problems(&ClusterStatus { drives: vec![drive], ..Default::default() }, &[]);
        assert_eq!(problems[0].problem, "drive 2 is drained");
    }

    #[test]
    fn local_drives_are_named_by_host_and_path() {
        let drives = ["/b", "/a"].map(|path| LocalDriveStatus {
            host: "h1".to_owned(),
            path: Some(path.into()),
            drive_id: Some(1),
            state: DriveCondition::Failed,
            problem: Some(format!("it is unreadable; hint: {LOST_VOLUME_REMEDY}")),
            ..Default::default()
        });
        let found = drive_problem(&drives[0]).expect("a problem");
        assert_eq!(found.problem, "drive h1:/b (id 1) has failed: it is unreadable");
        assert!(found.remedy.ends_with("`stria drive replace /b`"));
        let scrub = |path: &str| JobSummary {
            name: "scrub".to_owned(),
            subject: Some(path.to_owned()),
            ..Default::default()
        };
        let jobs = name_and_sort(vec![scrub("/b"), scrub("/a")], &drives);
        assert_eq!(Vec::from_iter(jobs.iter().map(describe)), ["scrub of h1:/a", "scrub of h1:/b"]);
    }
}
