//! `stria tools info`: shows the effective options, the contents of the data directory, and the
//! state of the store.
//!
//! The command only reads. While a server is running, it queries the admin port instead of reading
//! the volumes. Each function adds lines of text, and returns the same facts as JSON.

use std::{collections::BTreeMap, fmt::Write, net::SocketAddr};

use serde_json::{Value, json};
use stria_api::{
    client::ApiClient,
    drives::LocalDriveStatus,
    routes::{GetClusterStatus, GetHealth, GetScrub, GetUsage, ListDrives},
    server::{Health, JobSummary, ScrubStatus, ShardScrub, Usage},
};
use stria_base::{counted, units::print_size};
use stria_bench::report::format;
use stria_config::{BuildInfo, print_duration};
use stria_datadir::{
    DataDir, DataDirError, STORE_FORMAT,
    drives::DriveSpec,
    layout::load_store,
    volumes::{VolumePath, open_disk},
};
use stria_placement::DriveNames;
use stria_store::{VolumeHead, read_head};

use crate::{
    cluster::list_drives,
    error::OfflineError,
    offline,
    output::{Outcome, Report},
    target::Target,
};

/// # Errors
/// If the data directory exists but cannot be read.
pub fn run(config: &Target) -> Outcome {
    let version = BuildInfo::current().version;
    let mut text = format!("{:<15} {version}\n", "stria");
    let mut json = describe(config, &mut |name, value| {
        let _ = writeln!(text, "{name:<15} {value}");
    })?;
    json["version"] = version.into();
    Ok(Report::new(text, json))
}

fn describe(config: &Target, line: &mut impl FnMut(&str, String)) -> Result<Value, OfflineError> {
    if let Some(drives) = config.named_drives() {
        return Ok(describe_drives(config, drives, line));
    }
    let has_store = stria_datadir::has_store(&config.data);
    let is_served = || config.admin().is_ok_and(|admin| admin.call::<GetHealth>(&[]).is_ok());
    if config.has_url() || !has_store && is_served() {
        return Ok(describe_server(config, line));
    }
    let path = config.data.display().to_string();
    line("data directory", path.clone());
    let directory = match has_store.then(|| DataDir::hold(&config.data)).transpose() {
        // A server holds the data directory. The options of this command are not shown then,
        // because the server may have others.
        Err(DataDirError::Held { pid, admin, .. }) => {
            return Ok(describe_running_server(config, (pid, admin), line));
        }
        held => held?,
    };
    let options = options(config, line);
    let store = directory.map(|directory| offline(&directory, line)).transpose()?;
    if store.is_none() {
        line("store", "none yet; the first `stria serve` creates it".to_owned());
    }
    Ok(json!({"options": options, "drives": [{"path": path, "store": store}]}))
}

/// Describes the server that runs on `drives`, or else each of them.
fn describe_drives(config: &Target, drives: &[DriveSpec], line: &mut impl FnMut(&str, String)) -> Value {
    // Asking the server first avoids waiting for a drive that hangs.
    let is_given =
        |served: &LocalDriveStatus| drives.iter().any(|it| served.path.as_ref() == Some(&it.directory));
    if config.served_drives().iter().any(is_given) {
        return describe_server(config, line);
    }
    let hold = |drive: &DriveSpec| {
        stria_datadir::has_store(&drive.directory).then(|| DataDir::hold(&drive.directory))
    };
    let drives = config.drives.with_added();
    let held: Vec<_> = drives.iter().map(hold).collect();
    for directory in &held {
        if let Some(Err(DataDirError::Held { pid, admin, .. })) = directory {
            return describe_running_server(config, (*pid, *admin), line);
        }
    }
    let (options, mut described) = (options(config, line), Vec::new());
    for (drive, directory) in drives.iter().zip(held) {
        let path = drive.to_string();
        line("drive", path.clone());
        let mut line = |name: &str, value| line(&format!("  {name}"), value);
        let store = directory.map(|it| it.map_err(OfflineError::from).and_then(|it| offline(&it, &mut line)));
        described.push(match store {
            Some(Ok(store)) => json!({"path": path, "store": store}),
            Some(Err(error)) => {
                line("ERROR", error.to_string().replace('\n', "; "));
                json!({"path": path, "error": error.to_string()})
            }
            None => {
                line("store", "none; the drive is new or not mounted".to_owned());
                json!({"path": path, "store": null})
            }
        });
    }
    json!({"options": options, "drives": described})
}

/// Prints the options that the next `stria serve` would use.
fn options(config: &Target, line: &mut impl FnMut(&str, String)) -> Value {
    line("durability", format!("sync {}", config.sync));
    line("cores", config.cores.to_string());
    line("memory", print_size(config.memory_bytes));
    line("index memory", print_size(config.index_bytes));
    let io_uring =
        stria_runtime::probe().map_or_else(|missing| format!("not usable: {missing}"), |_| "usable".into());
    line("io_uring", io_uring.clone());
    line("scrubbing", scrubbing(config));
    json!({
        "sync": config.sync.to_string(),
        "cores": config.cores,
        "memory_bytes": config.memory_bytes,
        "index_bytes": config.index_bytes,
        "io_uring": io_uring,
        "scrub_period_seconds": config.scrub_period_s,
        "scrub_shallow_period_seconds": config.scrub_shallow_period_s,
    })
}

fn scrubbing(config: &Target) -> String {
    let readback = match config.scrub_readback {
        0 => "no read-back of writes".to_owned(),
        n => format!("1 in {n} writes read back"),
    };
    format!(
        "deep every {}, shallow every {}, at most {} % of each shard's time, {readback}",
        print_duration(config.scrub_period_s),
        print_duration(config.scrub_shallow_period_s),
        config.scrub_share
    )
}

/// Describes a stopped store by reading its volumes.
fn offline(directory: &DataDir, line: &mut impl FnMut(&str, String)) -> Result<Value, OfflineError> {
    let (record, paths) = load_store(directory.path())?;
    line("store", format!("{} (format {STORE_FORMAT})", record.uuid));
    line(
        "placement",
        format!(
            "{} on {}",
            counted(record.pg_count, "PG", "PGs"),
            counted(record.volumes.len(), "volume", "volumes")
        ),
    );
    for path in &paths {
        let bytes = path.bytes.or_else(|| std::fs::metadata(&path.path).ok().map(|m| m.len())).unwrap_or(0);
        line(&format!("  volume {}", path.id.0), format!("{} ({})", path.path.display(), print_size(bytes)));
    }
    let heads = heads(paths)?;
    for head in heads.iter().flatten() {
        let Some(info) = &head.info else { continue };
        let scrub = info.scrub;
        line(
            &format!("  scrub {}", info.identity.volume.0),
            format!("last deep {}, last shallow {}", ago(scrub.deep_done_ms), ago(scrub.shallow_done_ms)),
        );
        if head.needs_repair() {
            line("  WARNING", "some header copies are corrupt; fix them with `stria fsck --repair`".into());
        }
    }
    let entries = heads.iter().flatten().filter_map(|head| head.manifest.as_ref()).flat_map(|m| &m.entries);
    let read_only: Vec<u16> = entries.filter(|entry| entry.needs_repair).map(|entry| entry.pg.0).collect();
    if !read_only.is_empty() {
        line("READ-ONLY", format!("PGs {read_only:?} need repair; run `stria fsck` to see what is lost"));
    }
    let meta = directory.metadata()?.open()?;
    line("buckets", meta.snapshot().buckets.len().to_string());
    for bucket in meta.snapshot().buckets.values() {
        line(&format!("  {}", bucket.name), String::new());
    }
    let buckets = Vec::from_iter(meta.snapshot().buckets.values().map(|bucket| bucket.name.clone()));
    Ok(json!({
        "uuid": record.uuid,
        "format": STORE_FORMAT,
        "pg_count": record.pg_count,
        "volumes": record.volumes,
        "has_corrupt_headers": heads.iter().flatten().any(VolumeHead::needs_repair),
        "read_only_pgs": read_only,
        "buckets": buckets,
    }))
}

/// Reads the heads (superblock, device map, manifest) of all volumes; `None` for a volume that
/// cannot be read.
///
/// # Errors
/// When a volume has another format, or the reactor cannot start.
pub fn heads(paths: Vec<VolumePath>) -> Result<Vec<Option<VolumeHead>>, OfflineError> {
    offline::on_core(async move |env| {
        let mut heads = Vec::new();
        for path in &paths {
            heads.push(match open_disk(&env, path).await {
                Ok(disk) => Some(read_head(&env, &disk).await?),
                Err(_) => None,
            });
        }
        Ok(heads)
    })
}

/// Describes the running server that has locked a data directory.
fn describe_running_server(
    config: &Target,
    holder: (Option<u32>, Option<SocketAddr>),
    line: &mut impl FnMut(&str, String),
) -> Value {
    let served = holder.0.map_or_else(|| "by another process".to_owned(), |pid| format!("by process {pid}"));
    line("served", served);
    let admin = config.admin_of(holder.0, holder.1);
    describe_admin_port(config, admin.and_then(|admin| config.with_credentials(admin)), line)
}

fn describe_server(config: &Target, line: &mut impl FnMut(&str, String)) -> Value {
    describe_admin_port(config, config.admin(), line)
}

fn describe_admin_port(
    config: &Target,
    admin: Result<ApiClient, String>,
    line: &mut impl FnMut(&str, String),
) -> Value {
    let admin = match admin {
        Ok(admin) => admin,
        Err(error) => return unknown_state(error, line),
    };
    line("admin port", admin.admin_address().to_string());
    let (health, scrub) = match (admin.call::<GetHealth>(&[]), admin.call::<GetScrub>(&[])) {
        (Ok(health), Ok(scrub)) => (health, scrub),
        (Err(error), _) | (_, Err(error)) => return unknown_state(error.to_string(), line),
    };
    let mut server = json!({"admin_port": admin.admin_address(), "health": health, "scrub": scrub});
    line("state", health.status.clone());
    let names = || admin.call::<GetClusterStatus>(&[]).map(|status| status.names()).unwrap_or_default();
    causes(&health, names).into_iter().for_each(|cause| line("  because", cause));
    let details = health.details.unwrap_or_default();
    line("durability", format!("sync {}", details.sync));
    line("cores", details.cores.to_string());
    match admin.call::<GetUsage>(&[]) {
        Ok(usage) => {
            let drives = admin.call::<ListDrives>(&[]).unwrap_or_default();
            describe_usage(config, &usage, &drives, line);
            server["usage"] = json!(usage);
            server["drives"] = json!(drives);
        }
        Err(error) => line("usage", format!("not known: {error}")),
    }
    if let read_only @ 1.. = details.pgs_needing_repair {
        line("READ-ONLY", format!("{read_only} PGs need repair; stop the server and run `stria fsck`"));
    }
    describe_scrub(&scrub, &[], line);
    json!({ "server": server })
}

fn unknown_state(error: String, line: &mut impl FnMut(&str, String)) -> Value {
    line("state", format!("not known: {error}"));
    json!({"server": {"error": error}})
}

/// Describes the problems in a health check: the flags that are set, the lists that are not empty,
/// and the counts of what is lost. Calls `names` only if a problem lists drives by their ids.
fn causes(health: &Health, names: impl Fn() -> DriveNames) -> Vec<String> {
    let (fields, mut causes) = (json!(health), Vec::new());
    for (name, value) in fields.as_object().into_iter().flatten() {
        let plain = |item: &Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
        let (name, items) =
            (name.replace('_', " "), Vec::from_iter(value.as_array().into_iter().flatten().map(plain)));
        if *value == true {
            causes.push(name);
        } else if !items.is_empty() {
            let list = match serde_json::from_value::<Vec<u16>>(value.clone()) {
                Ok(ids) if name.starts_with("drives ") => list_drives(&names(), &ids),
                _ => items.join(", "),
            };
            causes.push(format!("{name}: {list}"));
        }
    }
    let counts = health.details.iter().flat_map(|details| {
        [
            ("pgs unavailable", details.pgs_unavailable as u64),
            ("objects unreadable", details.objects_unreadable),
            ("corruptions unrepaired", details.corruptions_unrepaired),
        ]
    });
    causes.extend(counts.filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name}: {count}")));
    causes
}

/// Prints the usage of the `drives`, of a standalone server's volumes, and of the buckets.
fn describe_usage(
    config: &Target,
    usage: &Usage,
    drives: &[LocalDriveStatus],
    line: &mut impl FnMut(&str, String),
) {
    let fill_level = |id: u16| {
        let matching = || usage.volumes.iter().filter(|volume| volume.volume == id);
        let (bytes, free) =
            (matching().map(|it| it.bytes).sum::<u64>(), matching().map(|it| it.free_bytes).sum());
        let percent = (100 * bytes.saturating_sub(free)).checked_div(bytes)?;
        Some(format!("{percent} % full, {} free of {}", print_size(free), print_size(bytes)))
    };
    for drive in drives {
        let path =
            drive.path.as_ref().map_or_else(|| "unknown".to_owned(), |path| path.display().to_string());
        let id = drive.drive_id.filter(|id| *id > 0).map(|id| format!("id {id}"));
        let space = drive.used_percent.zip(drive.available_bytes);
        let fill_level =
            space.map(|(percent, bytes)| format!("{percent} % full, {} free", print_size(bytes)));
        let facts = [Some(drive.state.to_string()), id, fill_level, drive.problem.clone()];
        line("drive", format!("{path}: {}", Vec::from_iter(facts.into_iter().flatten()).join(", ")));
    }
    let is_standalone = drives.iter().all(|drive| drive.drive_id == Some(0));
    let store = is_standalone.then(|| offline::open_read_only(&config.data).ok()).flatten();
    for path in store.map(|store| store.paths).unwrap_or_default() {
        let fill_level = fill_level(path.id.0).map(|level| format!(": {level}"));
        line(
            &format!("  volume {}", path.id.0),
            format!("{}{}", path.path.display(), fill_level.unwrap_or_default()),
        );
    }
    line("buckets", usage.buckets.len().to_string());
    for bucket in &usage.buckets {
        let of = |limit: String| format!(" (quota {limit})");
        let bytes = bucket.quota.bytes.map(|bytes| of(print_size(bytes))).unwrap_or_default();
        let objects = bucket.quota.objects.map(|objects| of(objects.to_string())).unwrap_or_default();
        let text = format!(
            "{}{objects}, {}{bytes}",
            counted(format::count(bucket.objects), "object", "objects"),
            print_size(bucket.bytes)
        );
        line(&format!("  {}", bucket.name), text);
    }
}

/// Formats scrub progress and known corruption.
#[must_use]
pub fn scrub_text(scrub: &ScrubStatus, jobs: &[JobSummary]) -> String {
    let mut out = String::new();
    describe_scrub(scrub, jobs, &mut |name, value| {
        let _ = writeln!(out, "{name:<15} {value}");
    });
    out
}

fn describe_scrub(scrub: &ScrubStatus, jobs: &[JobSummary], line: &mut impl FnMut(&str, String)) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for shard in &scrub.shards {
        groups.entry(&shard.label.drive).or_default().push(shard);
    }
    for (drive, shards) in groups {
        let values = |field: fn(&ShardScrub) -> u64| shards.iter().map(move |shard| field(shard));
        let found = match values(|it| it.corruptions_found).sum::<u64>() {
            0 => String::new(),
            count => format!(", corruptions found: {count}"),
        };
        let mut state = String::new();
        if shards.iter().any(|shard| shard.is_paused) {
            state += ", deep scrub PAUSED";
        } else if values(|it| it.deep_begun_ms).any(|ms| ms > 0) {
            let verified: u64 = values(|it| it.bytes_of_pass).sum();
            let total: u64 = values(|it| it.bytes_in_use).sum();
            let _ = write!(state, ", deep scrub {} % done", (100 * verified / total.max(1)).min(99));
        }
        let mut of_drive = jobs.iter().filter(|job| job.subject.as_ref() == Some(drive));
        if of_drive.any(|job| job.name == "shallow-scrub" && job.state == "running") {
            state += ", shallow scrub in progress";
        }
        line(
            "scrub",
            format!(
                "{drive}: last deep {}, last shallow {}; {} verified since startup{found}{state}",
                ago(values(|it| it.deep_done_ms).min().unwrap_or(0)),
                ago(values(|it| it.shallow_done_ms).min().unwrap_or(0)),
                print_size(values(|it| it.bytes_verified).sum()),
            ),
        );
    }
    let found = scrub.corruptions.iter().map(|one| format!("{}: {}", one.label.drive, one.text));
    let lost =
        scrub.metadata_lost.then(|| "the metadata store is corrupt or lost; see the server's log".to_owned());
    let corruptions = Vec::from_iter(found.chain(lost));
    line(
        "corruption",
        if corruptions.is_empty() { "none known".into() } else { corruptions.len().to_string() },
    );
    corruptions.into_iter().for_each(|one| line("", one));
}

#[expect(clippy::disallowed_methods, reason = "command output; not on a data core")]
fn ago(then_ms: u64) -> String {
    if then_ms == 0 {
        return "never".to_owned();
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let seconds = now.as_secs().saturating_sub(then_ms / 1000);
    let unit = [86_400, 3_600, 60, 1].into_iter().find(|unit| seconds >= *unit).unwrap_or(1);
    format!("{} ago", print_duration(seconds / unit * unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_scrubs_of_both_kinds_are_shown() {
        let shard =
            ShardScrub { deep_begun_ms: 1, bytes_of_pass: 1, bytes_in_use: 4, ..ShardScrub::default() };
        let job = JobSummary {
            name: "shallow-scrub".to_owned(),
            subject: Some(shard.label.drive.clone()),
            state: "running".to_owned(),
            ..JobSummary::default()
        };
        let text = scrub_text(&ScrubStatus { shards: vec![shard], ..ScrubStatus::default() }, &[job]);
        assert!(text.contains("deep scrub 25 % done, shallow scrub in progress"), "{text}");
    }
}
