//! `stria info`: shows what the options mean, what the data directory holds, and in what state the store is.
//!
//! Invariant: reads only. While a server uses the data directory, the command asks the server's admin port instead of
//! reading the volumes. Runs on the main thread; may block.

use std::{cell::RefCell, fmt::Write, net::SocketAddr, rc::Rc};

use stria_admin::client::{self, AdminClient};
use stria_base::{CoreId, Credentials, units::print_size};
use stria_runtime::{CoreConfig, run};
use stria_store::{VolumeHead, read_head};

use crate::{
    cli::offline,
    config::{Config, print_duration},
    datadir::{
        DataDir, DataDirError, open_meta, read_credentials,
        volumes::{VolumePath, open_disk},
    },
    host::env::RealEnv,
    server::{ServeError, kept_store},
};

/// The whole output of `stria info`.
///
/// # Errors
/// When the data directory is there and cannot be read.
pub fn info(config: &Config) -> Result<String, ServeError> {
    let mut out = String::new();
    let mut line = |name: &str, value: String| {
        let _ = writeln!(out, "{name:<15} {value}");
    };
    line("stria", crate::VERSION.to_owned());
    line("data directory", config.data.display().to_string());
    if !config.data.join("store.json").exists() {
        options(config, &mut line);
        line("store", "none yet; the first `stria serve` makes it".to_owned());
        return Ok(out);
    }
    match DataDir::hold(&config.data) {
        Ok(directory) => {
            options(config, &mut line);
            offline(&directory, &mut line)?;
        }
        // A server holds the data directory. The options of this command are not shown then, because the server may
        // have others.
        Err(DataDirError::Held { pid, admin, .. }) => beside(config, (pid, admin), &mut line),
        Err(error) => return Err(error.into()),
    }
    Ok(out)
}

/// Says what the options mean that the next `stria serve` would have.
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
        0 => "no write is read back".to_owned(),
        n => format!("1 in {n} writes read back"),
    };
    format!(
        "every byte within {}, copies and index every {}, at most {} % of a drive's time, {readback}",
        print_duration(config.scrub_period_s),
        print_duration(config.scrub_light_period_s),
        config.scrub_share
    )
}

/// Describes a data directory that no server uses, from what its volumes say.
fn offline(directory: &DataDir, line: &mut impl FnMut(&str, String)) -> Result<(), ServeError> {
    let (record, paths) = kept_store(directory)?;
    line("store", format!("{} (format {})", record.uuid, record.format));
    line("placement", format!("{} placement groups on {} volumes", record.pg_count, record.volumes.len()));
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
            format!(
                "every byte {}, copies and index {}",
                ago(scrub.deep_done_ms),
                ago(scrub.shallow_done_ms)
            ),
        );
        if head.needs_repair() {
            line("  WARNING", "copies in its header do not verify: `stria fsck --repair` writes them".into());
        }
    }
    let entries = heads.iter().flatten().filter_map(|head| head.manifest.as_ref()).flat_map(|m| &m.entries);
    let read_only: Vec<u16> = entries.filter(|entry| entry.needs_repair).map(|entry| entry.pg.0).collect();
    if !read_only.is_empty() {
        line(
            "READ-ONLY",
            format!("placement groups {read_only:?} need repair: `stria fsck` says what is lost"),
        );
    }
    let meta = open_meta(&directory.meta_path()?)?;
    line("buckets", meta.snapshot().buckets.size().to_string());
    for bucket in meta.snapshot().buckets.values() {
        line(&format!("  {}", bucket.name), String::new());
    }
    Ok(())
}

/// Reads the heads (superblock, device map, manifest) of all volumes; `None` for a volume that cannot be read.
///
/// # Errors
/// When the reactor cannot start.
pub fn heads(paths: Vec<VolumePath>) -> Result<Vec<Option<VolumeHead>>, ServeError> {
    let found = Rc::new(RefCell::new(Vec::new()));
    let result = found.clone();
    run(CoreConfig::new(CoreId(0)), async move |core| {
        let env = RealEnv::new(core);
        for path in &paths {
            let head = match open_disk(&env, path).await {
                Ok(disk) => read_head(&env, &disk).await.ok(),
                Err(_) => None,
            };
            result.borrow_mut().push(head);
        }
    })
    .map_err(ServeError::Reactor)?;
    Ok(found.take())
}

/// Address of the admin port of the server that holds the data directory. `holder` is what its lock file says: process
/// and address. The option `admin-listen` is used instead when it is given, or when the lock file has no address.
///
/// # Errors
/// A text that says what to do, when another server than that of the data directory answers at this address.
fn admin_of(config: &Config, (pid, noted): (Option<u32>, Option<SocketAddr>)) -> Result<SocketAddr, String> {
    let is_given = config.given.contains("admin-listen");
    let noted = noted.filter(|_| !is_given);
    let address = noted.unwrap_or(config.admin_listen);
    let health = client::call(address, "GET", "/health").ok();
    let health: serde_json::Value =
        health.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    match (health["pid"].as_u64(), pid) {
        (Some(found), Some(pid)) if found == u64::from(pid) => Ok(address),
        // Whoever answers at an address that nobody named may have another store.
        (_, pid) if noted.is_none() && !is_given => {
            let (data, pid) = (config.data.display(), pid.map_or_else(String::new, |pid| format!(" {pid}")));
            Err(format!(
                "process{pid} uses {data} and has no admin port yet: a server that starts says in its log what it waits for; or give its --admin-listen"
            ))
        }
        (Some(found), Some(pid)) => Err(format!(
            "{address} is the admin port of another server, process {found}; leave --admin-listen out to reach process {pid}"
        )),
        _ => Ok(address),
    }
}

/// Address of the admin port of the server that holds the data directory, so that no command reaches another store. When
/// nobody serves the data directory, or it is not on this machine, it is what the option `admin-listen` says, unless only the directory was named.
///
/// # Errors
/// A text that says what to do, when another server than that of the data directory answers at this address.
pub fn admin_port(config: &Config) -> Result<SocketAddr, String> {
    // A node that waits for its cluster has no store yet.
    match config.data.join("lock").exists().then(|| DataDir::hold(&config.data)) {
        Some(Err(DataDirError::Held { pid, admin, .. })) => admin_of(config, (pid, admin)),
        None | Some(Ok(_)) if config.given.contains("data") && !config.given.contains("admin-listen") => {
            Err(format!(
                "no server runs on {}: start it, give the data directory of one that runs, or name an admin port with --admin-listen",
                config.data.display()
            ))
        }
        _ => Ok(config.admin_listen),
    }
}

/// The root credentials of the server that this configuration is for.
///
/// # Errors
/// A text that says what to do, when there are none.
pub fn root_credentials(config: &Config) -> Result<Credentials, String> {
    if let (Some(access_key), Some(secret_key)) = (&config.root_access_key, &config.root_secret_key) {
        return Ok(Credentials { access_key: access_key.clone(), secret_key: secret_key.clone() });
    }
    let kept = read_credentials(&config.data).map_err(|error| error.to_string())?;
    kept.ok_or_else(|| {
        format!(
            "there are no credentials: {} has no credentials.json; give --data of a node, or its root-access-key and root-secret-key",
            config.data.display()
        )
    })
}

/// Describes a data directory that a running server uses, by asking its admin port.
fn beside(config: &Config, holder: (Option<u32>, Option<SocketAddr>), line: &mut impl FnMut(&str, String)) {
    let served = holder.0.map_or_else(|| "by another process".to_owned(), |pid| format!("by process {pid}"));
    line("served", served);
    let address = match admin_of(config, holder) {
        Ok(address) => address,
        Err(other) => return line("state", format!("not known: {other}")),
    };
    line("admin port", address.to_string());
    let admin = connect(address, config);
    let ask = |path| admin.call("GET", path);
    let (health, scrub) = match (ask("/health"), ask("/scrub")) {
        (Ok(health), Ok(scrub)) => (health, scrub),
        (Err(error), _) | (_, Err(error)) => return line("state", format!("not known: {error}")),
    };
    let read = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap_or_default();
    let (health, scrub) = (read(&health), read(&scrub));
    line("state", health["status"].as_str().unwrap_or("not known").to_owned());
    for (name, value) in health.as_object().into_iter().flatten() {
        // In the answer of `/health` a field that names a problem is `true`, or a list of the cores that have the
        // problem.
        if *value == true || value.as_array().is_some_and(|cores| !cores.is_empty()) {
            line("  because", format!("{}: {value}", name.replace('_', " ")));
        }
    }
    line("durability", format!("sync {}", health["sync"].as_str().unwrap_or("not known")));
    line("cores", health["cores"].to_string());
    let usage = ask("/usage").map(|usage| read(&usage));
    used(config, &usage.unwrap_or_default(), line);
    let read_only = health["placement_groups_needing_repair"].as_u64().unwrap_or(0);
    if read_only > 0 {
        line(
            "READ-ONLY",
            format!("{read_only} placement groups need repair: stop the server, run `stria fsck`"),
        );
    }
    scrubbed(&scrub, line);
}

/// How full the volumes are and what the buckets have; `usage` is the answer of `GET /usage`.
fn used(config: &Config, usage: &serde_json::Value, line: &mut impl FnMut(&str, String)) {
    let size = |value: &serde_json::Value| value.as_u64().map_or_else(|| "?".to_owned(), print_size);
    let volumes = usage["volumes"].as_array().cloned().unwrap_or_default();
    let room = |number: u16| {
        let volume = volumes.iter().find(|volume| volume["volume"] == number)?;
        let (bytes, free) = (volume["bytes"].as_u64()?, volume["free_bytes"].as_u64()?);
        let percent = 100 * bytes.saturating_sub(free) / bytes.max(1);
        Some(format!(": {percent} % full, {} free of {}", print_size(free), print_size(bytes)))
    };
    for path in offline::look(&config.data).map(|store| store.paths).unwrap_or_default() {
        let room = room(path.id.0).unwrap_or_default();
        line(&format!("  volume {}", path.id.0), format!("{}{room}", path.path.display()));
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

/// How far scrubbing is and what is damaged, for a person; `scrub` is the answer of `GET /scrub`.
#[must_use]
pub fn scrub_text(scrub: &serde_json::Value) -> String {
    let mut out = String::new();
    scrubbed(scrub, &mut |name, value| {
        let _ = writeln!(out, "{name:<15} {value}");
    });
    out
}

fn scrubbed(scrub: &serde_json::Value, line: &mut impl FnMut(&str, String)) {
    for core in scrub["cores"].as_array().into_iter().flatten() {
        let at = |name: &str| core[name].as_u64().unwrap_or(0);
        line(
            &format!("  scrub core {}", at("core")),
            format!(
                "every byte {}, copies and index {}; {} verified since start{}",
                ago(at("deep_done_ms")),
                ago(at("light_done_ms")),
                print_size(at("bytes_verified")),
                if at("deep_begun_ms") > 0 { ", a deep pass runs" } else { "" }
            ),
        );
    }
    let mut damage = scrub["damage"].as_array().cloned().unwrap_or_default();
    if scrub["database_of_buckets_lost"] == true {
        damage.push(
            serde_json::json!({ "text": "the metadata store is corrupt or lost; see the server's log" }),
        );
    }
    line("damage", if damage.is_empty() { "none known".into() } else { damage.len().to_string() });
    for one in damage {
        line("", one["text"].as_str().unwrap_or_default().to_owned());
    }
}

#[expect(clippy::disallowed_methods, reason = "a line for a person, on no data core")]
fn ago(then_ms: u64) -> String {
    if then_ms == 0 {
        return "never yet".to_owned();
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let seconds = now.as_secs().saturating_sub(then_ms / 1000);
    let unit = [86_400, 3_600, 60, 1].into_iter().find(|unit| seconds >= *unit).unwrap_or(1);
    format!("{} ago", print_duration(seconds / unit * unit))
}

/// Returns an admin client with the metrics token and root credentials of `config`, if it has them.
#[must_use]
pub fn connect(address: std::net::SocketAddr, config: &Config) -> AdminClient {
    AdminClient { address, token: config.observe.metrics_token.clone(), root: root_credentials(config).ok() }
}
