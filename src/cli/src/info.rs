//! `stria info`: shows the effective options, the contents of the data directory, and the state of
//! the store.
//!
//! The command only reads. While a server is running, it queries the admin port instead of reading
//! the volumes.

use std::{cell::RefCell, collections::BTreeMap, fmt::Write, net::SocketAddr, rc::Rc};

use stria_api::{
    client::{self, AdminClient},
    drives::{DriveState, DriveStatus},
};
use stria_base::{CoreId, Credentials, Secret, units::print_size};
use stria_config::{BuildInfo, Config, print_duration};
use stria_datadir::{
    DataDir, DataDirError,
    drives::DriveSpec,
    layout::load_store,
    open_meta, read_credentials,
    volumes::{VolumePath, open_disk},
};
use stria_host::env::LinuxEnv;
use stria_runtime::{CoreConfig, run};
use stria_store::{VolumeHead, read_head};

use crate::{error::OfflineError, offline};

/// Returns the output of `stria info`.
///
/// # Errors
/// If the data directory exists but cannot be read.
pub fn info(config: &Config) -> Result<String, OfflineError> {
    let mut out = String::new();
    let mut line = |name: &str, value: String| {
        let _ = writeln!(out, "{name:<15} {value}");
    };
    line("stria", BuildInfo::current().version.to_owned());
    if let Some(drives) = named_drives(config) {
        describe_drives(config, drives, &mut line);
        return Ok(out);
    }
    line("data directory", config.data.display().to_string());
    if !config.data.join("store.json").exists() {
        options(config, &mut line);
        line("store", "none yet; the first `stria serve` creates it".to_owned());
        return Ok(out);
    }
    match DataDir::hold(&config.data) {
        Ok(directory) => {
            options(config, &mut line);
            offline(&directory, &mut line)?;
        }
        // A server holds the data directory. The options of this command are not shown then,
        // because the server may have others.
        Err(DataDirError::Held { pid, admin, .. }) => {
            describe_running_server(config, (pid, admin), &mut line)
        }
        Err(error) => return Err(error.into()),
    }
    Ok(out)
}

/// Returns the drives of `--drive`, unless `--data` selects a store. A command can thus share the
/// server's configuration file, and still be applied to one drive.
pub fn named_drives(config: &Config) -> Option<&[DriveSpec]> {
    let selects_store = config.given.contains("data") && config.data.join("store.json").exists();
    config.drives.as_ref().filter(|_| !selects_store).map(|options| &options.drives[..])
}

/// Describes the server that runs on `drives`, or else each of them.
fn describe_drives(config: &Config, drives: &[DriveSpec], line: &mut impl FnMut(&str, String)) {
    // Asking the server first avoids waiting for a drive that hangs.
    let is_given = |served: &DriveStatus| drives.iter().any(|it| served.path.as_ref() == Some(&it.directory));
    if served_drives(config.admin_listen).iter().any(is_given) {
        return describe_admin_port(config, config.admin_listen, line);
    }
    let hold = |drive: &DriveSpec| {
        drive.directory.join("store.json").exists().then(|| DataDir::hold(&drive.directory))
    };
    let held: Vec<_> = drives.iter().map(hold).collect();
    for directory in &held {
        if let Some(Err(DataDirError::Held { pid, admin, .. })) = directory {
            return describe_running_server(config, (*pid, *admin), line);
        }
    }
    options(config, line);
    for (drive, directory) in drives.iter().zip(held) {
        line("drive", drive.to_string());
        let mut line = |name: &str, value| line(&format!("  {name}"), value);
        let Some(directory) = directory else {
            line("store", "none; the drive is new or not mounted".to_owned());
            continue;
        };
        if let Err(error) = directory.map_err(OfflineError::from).and_then(|it| offline(&it, &mut line)) {
            line("ERROR", error.to_string().replace('\n', "; "));
        }
    }
}

/// Returns the drives of the server at `admin`; none if it is unreachable or has no `--drive`.
fn served_drives(admin: SocketAddr) -> Vec<DriveStatus> {
    let page = client::call(admin, "GET", "/drives").ok();
    page.and_then(|page| serde_json::from_str(&page).ok()).unwrap_or_default()
}

/// Prints the options that the next `stria serve` would use.
fn options(config: &Config, line: &mut impl FnMut(&str, String)) {
    line("durability", format!("sync {}", config.sync));
    line("cores", config.cores.to_string());
    line("memory", print_size(config.memory_bytes));
    line("index memory", print_size(config.index_bytes));
    line(
        "io_uring",
        stria_runtime::probe().map_or_else(|missing| format!("not usable: {missing}"), |_| "usable".into()),
    );
    line("scrubbing", scrubbing(config));
}

fn scrubbing(config: &Config) -> String {
    let readback = match config.scrub_readback {
        0 => "no read-back of writes".to_owned(),
        n => format!("1 in {n} writes read back"),
    };
    format!(
        "deep every {}, shallow every {}, at most {} % of drive time, {readback}",
        print_duration(config.scrub_period_s),
        print_duration(config.scrub_shallow_period_s),
        config.scrub_share
    )
}

/// Describes a stopped store by reading its volumes.
fn offline(directory: &DataDir, line: &mut impl FnMut(&str, String)) -> Result<(), OfflineError> {
    let (record, paths) = load_store(directory.path())?;
    line("store", format!("{} (format {})", record.uuid, record.format));
    line("placement", format!("{} PGs on {} volumes", record.pg_count, record.volumes.len()));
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
    let meta = open_meta(&directory.meta_path()?)?;
    line("buckets", meta.snapshot().buckets.size().to_string());
    for bucket in meta.snapshot().buckets.values() {
        line(&format!("  {}", bucket.name), String::new());
    }
    Ok(())
}

/// Reads the heads (superblock, device map, manifest) of all volumes; `None` for a volume that
/// cannot be read.
///
/// # Errors
/// When the reactor cannot start.
pub fn heads(paths: Vec<VolumePath>) -> Result<Vec<Option<VolumeHead>>, OfflineError> {
    let found = Rc::new(RefCell::new(Vec::new()));
    let result = found.clone();
    run(CoreConfig::new(CoreId(0)), async move |core| {
        let env = LinuxEnv::new(core);
        for path in &paths {
            let head = match open_disk(&env, path).await {
                Ok(disk) => read_head(&env, &disk).await.ok(),
                Err(_) => None,
            };
            result.borrow_mut().push(head);
        }
    })
    .map_err(OfflineError::Reactor)?;
    Ok(found.take())
}

/// Returns the admin address of the server that has locked the data directory, given the process id
/// and address from the lock file. The option `admin-listen` takes precedence if it is set, and is
/// the fallback if the lock file has no address.
///
/// # Errors
/// If a different server responds at that address.
fn admin_of(config: &Config, (pid, noted): (Option<u32>, Option<SocketAddr>)) -> Result<SocketAddr, String> {
    let is_given = config.given.contains("admin-listen");
    let noted = noted.filter(|_| !is_given);
    let address = noted.unwrap_or(config.admin_listen);
    let health = client::call(address, "GET", "/health").ok();
    let health: serde_json::Value =
        health.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    match (health["pid"].as_u64(), pid) {
        (Some(found), Some(pid)) if found == u64::from(pid) => Ok(address),
        // A server at the default address may belong to another store.
        (_, pid) if noted.is_none() && !is_given => {
            let (data, pid) = (config.data.display(), pid.map_or_else(String::new, |pid| format!(" {pid}")));
            Err(format!(
                "process{pid} is using {data}, but has no admin port yet\nhint: a starting server logs what it is waiting for; otherwise set --admin-listen"
            ))
        }
        (Some(found), Some(pid)) => Err(format!(
            "{address} is the admin port of another server (process {found})\nhint: omit --admin-listen to reach process {pid}"
        )),
        _ => Ok(address),
    }
}

/// Returns the admin address of the server that has locked the data directory, so that no command
/// reaches the wrong store. If no local server has locked it, returns the option `admin-listen`.
///
/// # Errors
/// If a different server responds at that address, or if only `--data` was given and no server is
/// using it.
pub fn admin_port(config: &Config) -> Result<SocketAddr, String> {
    // A node that waits for its cluster has no store yet.
    match config.data.join("lock").exists().then(|| DataDir::hold(&config.data)) {
        Some(Err(DataDirError::Held { pid, admin, .. })) => admin_of(config, (pid, admin)),
        _ if config.drives.is_some() => Ok(config.admin_listen),
        None | Some(Ok(_)) if config.given.contains("data") && !config.given.contains("admin-listen") => {
            Err(format!(
                "no server is running on {}\nhint: start it, set --data to the directory of a running server, or set --admin-listen",
                config.data.display()
            ))
        }
        _ => Ok(config.admin_listen),
    }
}

/// Returns the root credentials from the options, or else from the data directory.
///
/// # Errors
/// If neither has any.
pub fn root_credentials(config: &Config) -> Result<Credentials, String> {
    if let Some(given) = config.given_root_credentials() {
        return Ok(given);
    }
    let kept = read_credentials(&config.data).map_err(|error| error.to_string())?;
    kept.or_else(|| credentials_on_drives(config)).ok_or_else(|| {
        format!(
            "no root credentials: {} has no credentials.json\nhint: set --data to a node's data directory, or set --root-access-key and --root-secret-key",
            config.data.display()
        )
    })
}

/// Returns the credentials for the admin port: root's, or else those of a user in the variables of
/// the AWS tools.
///
/// # Errors
/// If there are none.
pub fn admin_credentials(config: &Config) -> Result<Credentials, String> {
    root_credentials(config).or_else(|error| {
        match (std::env::var("AWS_ACCESS_KEY_ID"), std::env::var("AWS_SECRET_ACCESS_KEY")) {
            (Ok(access_key), Ok(secret_key)) => {
                Ok(Credentials { access_key, secret_key: Secret(secret_key) })
            }
            _ => Err(error),
        }
    })
}

/// Returns the root credentials on a working drive of the local server, if it has drives.
fn credentials_on_drives(config: &Config) -> Option<Credentials> {
    if config.given.contains("data") && config.drives.is_none() {
        return None;
    }
    let is_running = |drive: &DriveStatus| drive.pid.is_some() || drive.state == DriveState::Starting;
    let mut running = served_drives(config.admin_listen).into_iter().filter(is_running);
    running.find_map(|drive| read_credentials(&drive.path?).ok()?)
}

/// Describes the running server that has locked a data directory.
fn describe_running_server(
    config: &Config,
    holder: (Option<u32>, Option<SocketAddr>),
    line: &mut impl FnMut(&str, String),
) {
    let served = holder.0.map_or_else(|| "by another process".to_owned(), |pid| format!("by process {pid}"));
    line("served", served);
    match admin_of(config, holder) {
        Ok(address) => describe_admin_port(config, address, line),
        Err(other) => line("state", format!("not known: {other}")),
    }
}

fn describe_admin_port(config: &Config, address: SocketAddr, line: &mut impl FnMut(&str, String)) {
    line("admin port", address.to_string());
    let admin = connect(address, config);
    let get = |path| admin.call("GET", path);
    let (health, scrub) = match (get("/health"), get("/scrub")) {
        (Ok(health), Ok(scrub)) => (health, scrub),
        (Err(error), _) | (_, Err(error)) => return line("state", format!("not known: {error}")),
    };
    let read = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap_or_default();
    let (health, scrub) = (read(&health), read(&scrub));
    line("state", health["status"].as_str().unwrap_or("not known").to_owned());
    for (name, value) in health.as_object().into_iter().flatten() {
        // In the `/health` response, a problem is a field that is `true` or a non-empty list of
        // cores.
        let plain = |item: &serde_json::Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
        let items = Vec::from_iter(value.as_array().into_iter().flatten().map(plain));
        if *value == true {
            line("  because", name.replace('_', " "));
        } else if !items.is_empty() {
            line("  because", format!("{}: {}", name.replace('_', " "), items.join(", ")));
        }
    }
    line("durability", format!("sync {}", health["sync"].as_str().unwrap_or("not known")));
    line("cores", health["cores"].to_string());
    match get("/usage") {
        Ok(usage) => {
            let drives =
                serde_json::from_value::<Vec<DriveStatus>>(read(&get("/drives").unwrap_or_default()));
            describe_usage(config, &read(&usage), &drives.unwrap_or_default(), line);
        }
        Err(error) => line("usage", format!("not known: {error}")),
    }
    let read_only = health["pgs_needing_repair"].as_u64().unwrap_or(0);
    if read_only > 0 {
        line("READ-ONLY", format!("{read_only} PGs need repair; stop the server and run `stria fsck`"));
    }
    describe_scrub(&scrub, line);
}

/// Prints the usage of the `drives` or else the volumes, and of the buckets, from the response of
/// `GET /usage`.
fn describe_usage(
    config: &Config,
    usage: &serde_json::Value,
    drives: &[DriveStatus],
    line: &mut impl FnMut(&str, String),
) {
    let size = |value: &serde_json::Value| value.as_u64().map_or_else(|| "?".to_owned(), print_size);
    let volumes = usage["volumes"].as_array().cloned().unwrap_or_default();
    let fill_level = |id: serde_json::Value| {
        let matching = volumes.iter().filter(|volume| volume["volume"] == id);
        let sum = |name: &str| matching.clone().filter_map(|volume| volume[name].as_u64()).sum::<u64>();
        let (bytes, free) = (sum("bytes"), sum("free_bytes"));
        let percent = (100 * bytes.saturating_sub(free)).checked_div(bytes)?;
        Some(format!("{percent} % full, {} free of {}", print_size(free), print_size(bytes)))
    };
    for drive in drives {
        let path =
            drive.path.as_ref().map_or_else(|| "unknown".to_owned(), |path| path.display().to_string());
        let node = drive.node.map(|node| format!("node {node}"));
        let space = drive.used_percent.zip(drive.available_bytes);
        let fill_level =
            space.map(|(percent, bytes)| format!("{percent} % full, {} free", print_size(bytes)));
        let facts = [Some(drive.state.to_string()), node, fill_level, drive.problem.clone()];
        line("drive", format!("{path}: {}", Vec::from_iter(facts.into_iter().flatten()).join(", ")));
    }
    let store = drives.is_empty().then(|| offline::open_read_only(&config.data).ok()).flatten();
    for path in store.map(|store| store.paths).unwrap_or_default() {
        let fill_level = fill_level(path.id.0.into()).map(|level| format!(": {level}"));
        line(
            &format!("  volume {}", path.id.0),
            format!("{}{}", path.path.display(), fill_level.unwrap_or_default()),
        );
    }
    let buckets = usage["buckets"].as_array().cloned().unwrap_or_default();
    line("buckets", buckets.len().to_string());
    for bucket in buckets {
        let of = |limit: String| format!(" (quota {limit})");
        let quota = &bucket["quota"];
        let (bytes, objects) = (quota["bytes"].as_u64(), quota["objects"].as_u64());
        let bytes = bytes.map(|bytes| of(print_size(bytes))).unwrap_or_default();
        let objects = objects.map(|objects| of(objects.to_string())).unwrap_or_default();
        let text = format!("{} objects{objects}, {}{bytes}", bucket["objects"], size(&bucket["bytes"]));
        line(&format!("  {}", bucket["name"].as_str().unwrap_or_default()), text);
    }
}

/// Formats scrub progress and known corruption from the response of `GET /scrub`.
#[must_use]
pub fn scrub_text(scrub: &serde_json::Value) -> String {
    let mut out = String::new();
    describe_scrub(scrub, &mut |name, value| {
        let _ = writeln!(out, "{name:<15} {value}");
    });
    out
}

fn describe_scrub(scrub: &serde_json::Value, line: &mut impl FnMut(&str, String)) {
    // One line for each of several drives, and otherwise for each core.
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for shard in scrub["cores"].as_array().into_iter().flatten() {
        let core = shard["core"].as_u64().filter(|_| shard["drive"].is_null());
        groups.entry((shard["drive"].as_str(), core)).or_default().push(shard);
    }
    for ((drive, core), shards) in groups {
        let values = |name: &'static str| shards.iter().map(move |shard| shard[name].as_u64().unwrap_or(0));
        let found = match values("corruptions_found").sum::<u64>() {
            0 => String::new(),
            count => format!(", corruptions found: {count}"),
        };
        let oldest = |name| ago(values(name).min().unwrap_or(0));
        line(
            &core.map_or_else(|| "scrub".to_owned(), |core| format!("  scrub core {core}")),
            format!(
                "{}last deep {}, last shallow {}; {} verified since startup{found}{}",
                drive_prefix(drive),
                oldest("deep_done_ms"),
                oldest("shallow_done_ms"),
                print_size(values("bytes_verified").sum()),
                if values("deep_begun_ms").any(|ms| ms > 0) { ", deep scrub in progress" } else { "" }
            ),
        );
    }
    let mut corruptions = scrub["corruptions"].as_array().cloned().unwrap_or_default();
    if scrub["metadata_lost"] == true {
        corruptions.push(
            serde_json::json!({ "text": "the metadata store is corrupt or lost; see the server's log" }),
        );
    }
    line(
        "corruption",
        if corruptions.is_empty() { "none known".into() } else { corruptions.len().to_string() },
    );
    for one in corruptions {
        line("", drive_prefix(one["drive"].as_str()) + one["text"].as_str().unwrap_or_default());
    }
}

fn drive_prefix(drive: Option<&str>) -> String {
    drive.map(|path| format!("{path}: ")).unwrap_or_default()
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

/// Returns an admin client with the metrics token and root credentials of `config`, if it has them.
#[must_use]
pub fn connect(address: std::net::SocketAddr, config: &Config) -> AdminClient {
    AdminClient {
        address,
        token: config.telemetry.metrics_token.clone(),
        root: admin_credentials(config).ok(),
    }
}
