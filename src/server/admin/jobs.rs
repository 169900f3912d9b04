//! `GET /jobs`: the background work of this host's shards and queues, and that of the cluster.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use axum::{http::StatusCode, response::Response};
use stria_api::{
    routes::ListJobs,
    server::{
        CREDENTIALS_JOB, DIRECTORY_JOB, FAILED_ENTRIES_JOB, JobList, JobSummary, LEDGER_APPENDS_JOB,
        LIFECYCLE_RULES_JOB, METADATA_MEMORY_JOB, METADATA_SPACE_JOB, RECOVERED_COPIES_JOB, REMOTE_JOB,
        REWRAP_JOB, TIER_OWNERSHIP_JOB, TIER_SEGMENTS_JOB,
    },
};
use stria_base::{CoreId, counted, reshard::ReshardPhase, units::print_size};
use stria_bucket::DefaultEncryption;
use stria_drive::Pass;
use stria_drive::jobs::{JobState, JobStatus, Progress};
use stria_engine::EngineError;
use stria_env::Env;
use stria_gateway::{
    context::{CoreState, cores::QUERY_TIMEOUT, remotes::Remotes},
    telemetry::metrics::{self, CoreReport, outbox},
};
use stria_iam::kms_key_name;
use stria_identity::keyring::Keyring;
use stria_meta::{
    Snapshot,
    services::{OldKeyState, ledgers},
    space_limit::MetadataSpace,
};
use stria_placement::{DriveName, DriveState};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::{AdminState, ClusterHandle, RunningDrive, cluster::cluster_status, reply};
use crate::services::tier_usage;

/// The time that the shards of one drive have to respond.
const SHARD_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn list(state: &AdminState) -> Response {
    let (reports, drives) = (state.queries.reports().await, state.info.drives.borrow().clone());
    let (mut jobs, mut snapshot) = (Vec::new(), None);
    for drive in &drives {
        let asking = drive.shards.run(|shard| async move {
            (shard.maintenance.scheduler().status(), shard.snapshot.borrow().clone())
        });
        let subject = Some(drive.drive.to_string());
        let Ok(shards) = timeout_at(Instant::now() + SHARD_TIMEOUT, asking).await else {
            jobs.push(JobSummary {
                name: "all".into(),
                subject,
                state: "not responding".into(),
                ..JobSummary::default()
            });
            continue;
        };
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (statuses, of_shard) in shards.into_iter().flatten() {
            statuses.into_iter().for_each(|status| by_name.entry(status.name).or_default().push(status));
            snapshot = Some(of_shard);
        }
        let scrubbed = scrub_progress(drive, &reports);
        let is_scrub_paused =
            metrics::shards(&reports).any(|shard| shard.drive == drive.drive && shard.store.scrub.is_paused);
        for shards in by_name.values() {
            let mut job = JobSummary { subject: subject.clone(), ..summarize(shards, scrubbed) };
            if is_scrub_paused && job.name == Pass::Deep.job_name() {
                job.state = "paused".into();
            }
            jobs.push(job);
        }
    }
    jobs.extend(queues(&reports, snapshot.as_deref()));
    jobs.extend(snapshot.iter().flat_map(|snapshot| unfinished_commands(snapshot)));
    jobs.extend(snapshot.iter().flat_map(|snapshot| broken_settings(snapshot, &state.info.keyring)));
    if let Some(snapshot) = &snapshot {
        jobs.extend(remotes(state, snapshot).await);
        jobs.extend(paused_services(snapshot));
        jobs.extend(full_metadata(state, snapshot));
        jobs.extend(losses(state, snapshot, &reports).await);
    }
    let directory_error = state.info.directory_error.borrow().clone();
    jobs.extend(directory_error.map(|error| failing(DIRECTORY_JOB, None, error)));
    if let Some(cluster) = state.best_drive().and_then(|drive| drive.cluster) {
        jobs.extend(different_credentials(&cluster));
        jobs.extend(recovery(&cluster));
    }
    reply::<ListJobs>(StatusCode::OK, &JobList { jobs })
}

/// Returns the losses that the PGs of all hosts have recorded. A store without tiers and queues is
/// not asked. A count that fails is listed too, because the losses are then unknown.
async fn losses(state: &AdminState, snapshot: &Snapshot, reports: &[CoreReport]) -> Vec<JobSummary> {
    if snapshot.services.tiers.is_empty() && snapshot.outbox.is_empty() {
        return Vec::new();
    }
    let failed_here: u64 = outbox::queue_sums(reports).values().map(|sum| sum.failed).sum();
    let (sender, response) = oneshot::channel();
    let count = move |core: &Rc<CoreState>| {
        let shared = core.clone();
        core.env.spawn(async move { drop(sender.send(count_losses(&shared, failed_here).await)) });
    };
    let cores = state.queries.cores.clone();
    let asking = async move {
        cores.send(CoreId(0), count).await;
        response.await.map_err(|_| "the server is stopping")?.map_err(|error| error.to_string())
    };
    let reason = match state.losses.get(QUERY_TIMEOUT, asking).await {
        Some(Ok(jobs)) => return jobs,
        Some(Err(error)) => error,
        None => "the first count is still running".to_owned(),
    };
    let error = format!("cannot count lost tier segments and failed queue entries: {reason}");
    vec![failing("loss-count", None, error)]
}

/// Runs on a data core. `failed_here` entries are listed with the queues of this host already.
async fn count_losses(core: &CoreState, failed_here: u64) -> Result<Vec<JobSummary>, EngineError> {
    let mut jobs = Vec::new();
    for (class, usage) in tier_usage(core).await? {
        if usage.missing_segments > 0 {
            let (class, count) = (class.name(), usage.missing_segments);
            let error = format!(
                "{} missing or corrupt in the tier of {class}",
                counted(count, "segment is", "segments are")
            );
            jobs.push(failing(TIER_SEGMENTS_JOB, Some(class), error));
        }
    }
    let failed: u64 = core.all_queues().await?.iter().map(|queue| queue.failed).sum();
    if failed > failed_here {
        let error = format!(
            "{} in the failed lists",
            counted(failed, "queue entry of all hosts is", "queue entries of all hosts are")
        );
        jobs.push(failing(FAILED_ENTRIES_JOB, None, error));
    }
    Ok(jobs)
}

/// Describes work that is listed only while it is paused.
fn paused(name: &str, subject: &str) -> JobSummary {
    JobSummary {
        name: name.to_owned(),
        subject: Some(subject.to_owned()),
        state: "paused".to_owned(),
        ..JobSummary::default()
    }
}

/// Returns the services that wait until an operator resumes them, as all do after a restore.
fn paused_services(snapshot: &Snapshot) -> Vec<JobSummary> {
    let tiers = snapshot.services.tiers.iter().filter(|(_, tier)| tier.owner.is_none());
    let frozen = ledgers(snapshot).filter(|(_, ledger)| ledger.is_frozen);
    let mut jobs = Vec::from_iter(tiers.map(|(class, _)| paused(TIER_OWNERSHIP_JOB, class)));
    jobs.extend(frozen.map(|(bucket, _)| paused(LEDGER_APPENDS_JOB, &bucket.name)));
    jobs.extend(snapshot.cluster.is_from_copies.then(|| paused(RECOVERED_COPIES_JOB, "store")));
    let buckets = snapshot.buckets.values().filter(|bucket| bucket.services.is_lifecycle_paused).count();
    if buckets > 0 {
        let rules = backlog(LIFECYCLE_RULES_JOB, None, buckets as u64, "buckets");
        jobs.push(JobSummary { state: "paused".to_owned(), ..rules });
    }
    jobs
}

/// Returns the limits on the metadata that are nearly reached.
fn full_metadata(state: &AdminState, snapshot: &Snapshot) -> Vec<JobSummary> {
    let warning = |name, place: &str, space: MetadataSpace| {
        let (used, limit) = (print_size(space.used_bytes), print_size(space.limit_bytes));
        let text =
            format!("buckets and accounts take {used} of their {limit} {place}; more than that is refused");
        space.is_nearly_full().then(|| failing(name, None, text))
    };
    let in_memory = state.info.metadata_limits.borrow().space(snapshot);
    let on_drive = state.best_drive().and_then(|drive| *drive.metadata_space.borrow()).and_then(|space| {
        let mut drives = snapshot.cluster.drives.iter();
        let smallest = drives.find(|(_, drive)| {
            drive.state != DriveState::Removed && drive.metadata_limit_bytes == Some(space.limit_bytes)
        });
        let name = smallest.map_or_else(|| "the drive".to_owned(), |(id, drive)| drive.name.describe(*id));
        warning(METADATA_SPACE_JOB, &format!("on {name}"), space)
    });
    warning(METADATA_MEMORY_JOB, "of memory", in_memory).into_iter().chain(on_drive).collect()
}

/// Names the drives that refuse this host's root credentials, if there are any.
fn different_credentials(cluster: &ClusterHandle) -> Option<JobSummary> {
    let map = cluster.state().cluster.clone();
    let drives = cluster.drives_with_other_credentials();
    let names = Vec::from_iter(drives.iter().map(|id| DriveName::of(&map, *id).describe(*id))).join(", ");
    let error = format!("the root credentials of this host differ from those of {names}");
    (!drives.is_empty()).then(|| failing(CREDENTIALS_JOB, None, error))
}

/// Returns the settings of buckets that name a remote or a key that does not exist.
fn broken_settings(snapshot: &Snapshot, keyring: &Keyring) -> Vec<JobSummary> {
    let rules = snapshot.rules_without_remote().map(|(bucket, remote)| {
        failing("delivery", Some(&bucket.name), format!("there is no remote {remote}"))
    });
    let defaults = snapshot.buckets.values().filter_map(|bucket| {
        let Some(DefaultEncryption::Kms { key: Some(key), .. }) = &bucket.settings.encryption else {
            return None;
        };
        let exists = keyring.has_kms_key(key) || snapshot.services.kms_keys.contains_key(kms_key_name(key));
        (!exists).then(|| failing("encryption", Some(&bucket.name), format!("there is no key {key}")))
    });
    rules.chain(defaults).collect()
}

fn scrub_progress(drive: &RunningDrive, reports: &[CoreReport]) -> Progress {
    let shards = metrics::shards(reports).filter(|shard| shard.drive == drive.drive);
    shards.fold(Progress { done: 0, total: 0, unit: "bytes" }, |sum, shard| Progress {
        done: sum.done + shard.store.scrub.mark.pass_bytes,
        total: sum.total + shard.store.scrub.total_bytes,
        ..sum
    })
}

/// Adds up one job of the shards of a drive.
fn summarize(shards: &[JobStatus], scrubbed: Progress) -> JobSummary {
    let (name, is_any) = (shards[0].name, |state| shards.iter().any(|shard| shard.state == state));
    let last_error = shards.iter().find_map(|shard| shard.last_error.clone());
    let state = match () {
        () if is_any(JobState::Running) => "running",
        () if is_any(JobState::Waiting) => "waiting",
        () if last_error.is_some() => "failing",
        () => "idle",
    };
    let add = |sum: Progress, part: Progress| Progress {
        done: sum.done + part.done,
        total: sum.total + part.total,
        ..sum
    };
    let reported = shards.iter().filter_map(|shard| shard.progress).reduce(add);
    let progress = reported.or((name == Pass::Deep.job_name() && state == "running").then_some(scrubbed));
    JobSummary {
        name: name.to_owned(),
        state: state.to_owned(),
        done: progress.map(|progress| progress.done),
        remaining: progress.map(|progress| progress.total.saturating_sub(progress.done)),
        unit: progress.map(|progress| progress.unit.to_owned()),
        last_error,
        ..JobSummary::default()
    }
}

/// Describes work that runs for as long as any of it remains.
fn backlog(name: &str, subject: Option<String>, remaining: u64, unit: &str) -> JobSummary {
    let state = if remaining > 0 { "running" } else { "idle" }.to_owned();
    let (remaining, unit) = (remaining > 0).then(|| (remaining, unit.to_owned())).unzip();
    JobSummary { name: name.to_owned(), subject, state, remaining, unit, ..JobSummary::default() }
}

/// Describes work that is listed only while it fails.
fn failing(name: &str, subject: Option<&str>, error: String) -> JobSummary {
    JobSummary {
        name: name.to_owned(),
        subject: subject.map(str::to_owned),
        state: "failing".to_owned(),
        last_error: Some(error),
        ..JobSummary::default()
    }
}

/// Returns the key services and cold tiers whose last request from this host has failed, and the
/// paused remotes of the operator's account. The state of other remotes shows in their queues.
async fn remotes(state: &AdminState, snapshot: &Snapshot) -> Vec<JobSummary> {
    let asking = state.queries.cores.run(|core| {
        (Remotes(core).outcomes(), core.identities.borrow().operator().principal.canonical_id.clone())
    });
    let (of_cores, operator_ids): (Vec<_>, Vec<_>) =
        timeout_at(Instant::now() + SHARD_TIMEOUT, asking).await.unwrap_or_default().into_iter().unzip();
    let services = &snapshot.services;
    let holds_data = |id: u64| {
        services.kms_keys.values().any(|key| key.remote == id)
            || services.tiers.values().any(|tier| tier.remote == id)
    };
    let outcomes = BTreeMap::from_iter(of_cores.into_iter().flatten());
    let jobs = outcomes.into_iter().filter(|(id, _)| holds_data(*id)).filter_map(|(id, outcome)| {
        Some(failing(REMOTE_JOB, Some(&services.remote_by_id(id)?.name), outcome.err()?))
    });
    let own = services.remotes.values().filter(|remote| operator_ids.iter().any(|id| **id == *remote.owner));
    jobs.chain(own.filter(|remote| remote.is_paused).map(|remote| paused(REMOTE_JOB, &remote.name))).collect()
}

fn queues(reports: &[CoreReport], snapshot: Option<&Snapshot>) -> impl Iterator<Item = JobSummary> {
    let errors: BTreeMap<_, _> =
        reports.iter().flat_map(|report| report.outbox.errors.iter().cloned()).collect();
    outbox::queue_sums(reports).into_iter().map(move |(labels, sum)| {
        let subject = format!("{} to {}", labels.bucket, labels.remote);
        let job = JobSummary {
            bucket: Some(labels.bucket.clone()),
            remote: Some(labels.remote.clone()),
            ..backlog(labels.kind, Some(subject), sum.pending, "entries")
        };
        let failed = (sum.failed > 0)
            .then(|| format!("{} in the failed list", counted(sum.failed, "entry is", "entries are")));
        let remote = snapshot.and_then(|snapshot| {
            snapshot.services.remote(&snapshot.buckets.get(&labels.bucket)?.owner, &labels.remote)
        });
        let is_paused = sum.pending > 0 && remote.is_some_and(|remote| remote.is_paused);
        match errors.get(labels).cloned().or(failed) {
            None if is_paused => JobSummary { state: "paused".to_owned(), ..job },
            None => job,
            last_error => JobSummary { state: "failing".to_owned(), last_error, ..job },
        }
    })
}

/// Returns the reshardings, and a rewrap or the removal of a key that has begun and not finished.
fn unfinished_commands(snapshot: &Snapshot) -> Vec<JobSummary> {
    let reshardings = snapshot.buckets.values().filter_map(|bucket| {
        let reshard = bucket.reshard.as_ref().filter(|reshard| reshard.phase != ReshardPhase::Idle)?;
        Some(backlog("reshard", Some(bucket.name.clone()), reshard.pending.len() as u64, "PGs"))
    });
    let fenced =
        snapshot.services.old_keys.versions.values().filter(|state| **state == OldKeyState::Fenced).count();
    // A rewrap lasts as long as its command, so nothing here tells whether one is running.
    let rewrap = JobSummary {
        state: "waiting".to_owned(),
        ..backlog(REWRAP_JOB, None, fenced as u64, "key versions")
    };
    reshardings.chain((fenced > 0).then_some(rewrap)).collect()
}

/// Returns the work that restores the cluster's redundancy and balance.
fn recovery(cluster: &ClusterHandle) -> [JobSummary; 5] {
    let status = cluster_status(cluster);
    let backfills = status.drives.iter().map(|drive| drive.pgs_backfilling).sum();
    let mut rebalance = backlog("rebalance", None, status.pgs_misplaced as u64, "PGs");
    if status.is_rebalance_paused && status.pgs_misplaced > 0 {
        rebalance.state = "waiting".to_owned();
    }
    [
        backlog("backfill", None, backfills, "replicas"),
        rebalance,
        backlog("erasure-repair", None, status.erasure.repair_bytes, "bytes"),
        backlog("erasure-conversion", None, status.erasure.unconverted_bytes, "bytes"),
        backlog("packing", None, status.erasure.unpacked_bytes, "bytes"),
    ]
}
