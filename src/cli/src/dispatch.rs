//! Dispatches the subcommands and prints their results.

use std::{
    io::{IsTerminal, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::ArgMatches;
use stria_api::{
    cluster::{ClusterStatus, LockStatus},
    erasure::Damage,
    routes::admin::GetScrub,
};
use stria_placement::NodeNames;

use stria_config::Config;

use crate::{apply, container, overview, status, target::Target, undo};
use crate::{
    backup, bench, cluster, cluster_operations, devices, drive, erasure, fsck, iam, info, inspect,
    inspect::Structure, jobs, ledger, manual, migrate, profile, rebuild_index, recover, replace_volume,
    reshard, select_worker, services, top, top::Form,
};

/// Runs the command line of this process, and returns its exit status. The caller provides `serve`,
/// so that this crate does not depend on the server.
pub fn run(serve: fn(Config) -> Result<ExitCode, String>) -> ExitCode {
    // A server runs this once per drive, so it does without the memory of the argument parser.
    if std::env::args_os().nth(1).is_some_and(|name| name == stria_meta::process::SUBCOMMAND) {
        let served = stria_meta::process::serve_parent();
        return exit(served.map(|()| ExitCode::SUCCESS).map_err(|error| error.to_string()));
    }
    if std::env::args_os().nth(1).is_some_and(|name| name == stria_remote::BROKER_COMMAND) {
        return exit(
            stria_remote::serve_parent().map(|()| ExitCode::SUCCESS).map_err(|error| error.to_string()),
        );
    }
    let matches = crate::matches();
    let nested = matches
        .subcommand()
        .and_then(|(parent, flags)| flags.subcommand().filter(|(name, _)| overview::is_nested(parent, name)));
    if !matches!(matches.subcommand_name(), Some("serve" | "server" | "minio")) {
        container::give_up_root(None);
    }
    let outcome = match nested.or(matches.subcommand()) {
        Some(("serve" | "server" | "minio", flags)) => {
            let config = stria_config::load_server(flags.subcommand().map_or(flags, |(_, flags)| flags));
            return exit(config.map_err(|error| error.to_string()).and_then(|mut config| {
                container::give_up_root(Some(&config));
                config.setup.applier = Some(apply::at_start);
                serve(config)
            }));
        }
        Some(("status", flags)) => {
            let outcome = configured(flags).and_then(|target| status::run(&target, flags));
            return exit(outcome.inspect(|(text, _)| show(text.trim_end())).map(|(_, code)| code));
        }
        Some(("apply", flags)) => return exit(apply::run(flags)),
        Some(("undo", flags)) => return exit(undo::run(flags)),
        Some(("info", flags)) => configured(flags).and_then(|config| {
            show(info::info(&config).map_err(|error| error.to_string())?.trim_end());
            Ok(())
        }),
        Some(("health", flags)) => configured(flags)
            .and_then(|config| read_page(&config, "/health"))
            .map(|page| show(page.trim_end())),
        Some(("credentials", flags)) => configured(flags).and_then(|config| credentials(&config.local())),
        Some(("migrate", flags)) => return exit(migrate::run(flags)),
        Some((name @ ("completions" | "manual"), flags)) => manual::run(name, flags),
        Some(("top", flags)) => configured(flags).and_then(|config| run_top(&config, flags)),
        Some(("jobs", flags)) => {
            configured(flags).and_then(|config| jobs::run(&config, flags)).map(|text| show(text.trim_end()))
        }
        Some(("bench", flags)) => return bench::run(flags),
        Some(("profile", flags)) => profile(flags),
        Some(("backup", flags)) => return exit(run_backup(flags)),
        Some(("restore", flags)) => return exit(use_repository("restore", flags)),
        Some(("scrub", flags)) => return exit(configured(flags).and_then(|config| scrub(&config, flags))),
        Some(("cluster", flags)) => return exit(run_cluster(flags)),
        Some(("bucket", flags)) => {
            let (verb, flags) = flags.subcommand().expect("clap demands it");
            configured(flags).and_then(|config| bucket(&config, verb, flags))
        }
        Some(("drive", flags)) => {
            let (verb, flags) = flags.subcommand().expect("clap demands it");
            configured(flags)
                .and_then(|config| drive::run(&config, verb, flags))
                .map(|text| show(text.trim_end()))
        }
        Some(("fsck", flags)) => return exit(configured(flags).and_then(|config| run_fsck(&config, flags))),
        Some(("rebuild-index", flags)) => {
            return exit(configured(flags).and_then(|config| rebuild(&config, flags)));
        }
        Some(("replace-volume", flags)) => {
            return exit(configured(flags).and_then(|config| replace(&config, flags)));
        }
        Some(("devices", flags)) => devices::run(flags).map(|text| show(text.trim_end())),
        Some(("select-worker", flags)) => select_worker::run(flags).map_err(|error| error.to_string()),
        Some(("ledger", flags)) => show_result(ledger::run(flags)),
        Some(("verify", flags)) => show_result(ledger::verify(flags)),
        Some(("inspect", flags)) => run_inspect(flags),
        Some((noun, flags)) if iam::flags::NOUNS.contains(&noun) => show_result(iam::run(noun, flags)),
        Some((noun, flags)) if services::NOUNS.contains(&noun) => {
            services::run(noun, flags).map_err(|error| error.to_string())
        }
        Some(("options", flags)) => {
            options(flags.get_flag("markdown"));
            Ok(())
        }
        _ => Err("missing subcommand\nhint: `stria --help` lists them".to_owned()),
    };
    exit(outcome.map(|()| ExitCode::SUCCESS))
}

/// Runs a subcommand of `stria cluster`.
fn run_cluster(flags: &ArgMatches) -> Result<ExitCode, String> {
    let outcome = match flags.subcommand() {
        Some((verb @ ("set" | "ok-to-stop" | "plan" | "upgrade"), flags)) => operate_cluster(verb, flags),
        Some(("status", flags)) => configured(flags).and_then(|config| cluster_status(&config, flags)),
        Some(("pg", flags)) => configured(flags).and_then(|config| cluster_pg(&config, flags)),
        Some(("locks", flags)) => configured(flags).and_then(|config| cluster_locks(&config, flags)),
        Some(("damage", flags)) => {
            return cluster_damage(&configured(flags)?, flags);
        }
        Some(("read-only", flags)) => configured(flags).and_then(|config| {
            recover::set_read_only(&config, flags)
                .map(|text| show(text.trim_end()))
                .map_err(|error| error.to_string())
        }),
        Some(("recover", flags)) => configured(flags).and_then(|config| {
            recover::run(&config, flags).map(|text| show(text.trim_end())).map_err(|error| error.to_string())
        }),
        Some(("token", flags)) => configured(flags).and_then(|config| cluster_token(&config, flags)),
        Some((verb, flags)) => configured(flags).and_then(|config| change_cluster(&config, verb, flags)),
        _ => Err("missing subcommand\nhint: `stria cluster --help` lists them".to_owned()),
    };
    outcome.map(|()| ExitCode::SUCCESS)
}

fn exit(outcome: Result<ExitCode, String>) -> ExitCode {
    outcome.unwrap_or_else(|message| {
        eprintln!("error: {message}");
        ExitCode::FAILURE
    })
}

/// Prints a line. Ignores a closed standard output, as in `stria info | head`.
fn show(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints the output of a command that has succeeded.
fn show_result(result: Result<String, impl std::error::Error>) -> Result<(), String> {
    result.map(|text| show(text.trim_end())).map_err(|error| error.to_string())
}

fn configured(flags: &ArgMatches) -> Result<Target, String> {
    Target::with_options(flags)
}

fn credentials(config: &Target) -> Result<(), String> {
    let root = config.root_credentials()?;
    for (name, value) in
        [("AWS_ACCESS_KEY_ID", &root.access_key), ("AWS_SECRET_ACCESS_KEY", &root.secret_key.0)]
    {
        show(&format!("export {name}='{}'", value.replace('\'', r"'\''")));
    }
    Ok(())
}

fn options(markdown: bool) {
    if markdown {
        show(stria_config::markdown().trim_end());
        return;
    }
    for option in stria_config::table::OPTIONS {
        let default =
            if option.default.is_empty() { String::new() } else { format!("  [{}]", option.default) };
        show(&format!(
            "--{} {}{default}  {}",
            option.name,
            option.value,
            stria_config::table::env_name(option)
        ));
        show(&format!("    {}", option.help));
    }
}

fn use_repository(verb: &str, flags: &ArgMatches) -> Result<ExitCode, String> {
    let (text, code) = backup::repository::run(verb, flags).map_err(|error| error.to_string())?;
    show(text.trim_end());
    Ok(code)
}

fn run_backup(flags: &ArgMatches) -> Result<ExitCode, String> {
    if let Some((verb, flags)) = flags.subcommand() {
        return use_repository(verb, flags);
    }
    let config = &configured(flags)?.local();
    let folder = flags.get_one::<String>("FOLDER").expect("clap demands it");
    // A mistyped subcommand must not copy the store and its keys into the working directory.
    if !folder.contains('/') {
        return Err(format!(
            "unknown subcommand '{folder}'\n\
             hint: use create, list, verify or prune; to copy the store to a directory, write ./{folder}"
        ));
    }
    if folder.contains("://") {
        return Err(format!(
            "'{folder}' is a URL, but this form of the command copies to a local directory\n\
             hint: use `stria backup create`"
        ));
    }
    let rate = flags.get_one::<String>("rate").map(|text| {
        let rate = stria_config::parse_size(text).filter(|rate| *rate > 0);
        rate.ok_or_else(|| {
            format!("invalid value '{text}' for --rate\nhint: use bytes per second, such as 100M")
        })
    });
    let done =
        backup::backup(config, folder.as_ref(), rate.transpose()?).map_err(|error| error.to_string())?;
    if flags.get_flag("json") {
        show(&format!("{:#}", done.to_json()));
    } else {
        done.lines().iter().for_each(|line| show(line));
    }
    Ok(ExitCode::from(if done.is_complete() { 0 } else { 3 }))
}

fn run_fsck(config: &Target, flags: &ArgMatches) -> Result<ExitCode, String> {
    let mut accept_loss: Vec<u16> = Vec::new();
    for given in flags.get_many::<String>("accept-loss").into_iter().flatten() {
        match (given.as_str(), given.parse()) {
            ("all", _) => accept_loss.extend(0..=u16::MAX),
            (_, Ok(pg)) => accept_loss.push(pg),
            _ => {
                return Err(format!(
                    "invalid value '{given}' for --accept-loss\nhint: use a PG number, or `all`"
                ));
            }
        }
    }
    let options = fsck::Options { repairs: flags.get_flag("repair"), accept_loss };
    if !options.repairs && !options.accept_loss.is_empty() {
        return Err("--accept-loss requires --repair".to_owned());
    }
    let drives: Vec<PathBuf> = match (flags.get_many("DIR"), info::named_drives(config)) {
        (Some(given), _) => given.cloned().collect(),
        (None, Some(of_server)) => of_server.iter().map(|drive| drive.directory.clone()).collect(),
        (None, None) => vec![config.data.clone()],
    };
    let [data] = &drives[..] else {
        if !options.accept_loss.is_empty() {
            return Err("--accept-loss applies to one drive\nhint: name only that drive".to_owned());
        }
        return Ok(ExitCode::from(fsck::fsck_drives(&drives, &options, show)));
    };
    let found = fsck::fsck(data, options).map_err(|error| error.to_string())?;
    fsck::lines(&found).iter().for_each(|line| show(line));
    Ok(ExitCode::from(found.exit_code()))
}

fn rebuild(config: &Target, flags: &ArgMatches) -> Result<ExitCode, String> {
    let options = rebuild_index::Options {
        trusts_runs: !flags.get_flag("from-log"),
        is_dry: flags.get_flag("dry-run"),
    };
    let report = rebuild_index::rebuild_index(config, options).map_err(|error| error.to_string())?;
    rebuild_index::lines(&report).iter().for_each(|line| show(line));
    if options.is_dry {
        show("dry run: nothing was written");
    }
    Ok(ExitCode::from(if report.incomplete.is_empty() { 0 } else { 3 }))
}

fn replace(config: &Target, flags: &ArgMatches) -> Result<ExitCode, String> {
    let number = *flags.get_one::<u16>("NUMBER").expect("clap demands it");
    let loss = replace_volume::replace_volume(config, number, flags.get_flag("accept-loss"));
    let Some(loss) = loss.map_err(|error| error.to_string())? else {
        show(&format!("volume {number} is readable, so nothing is lost"));
        return Ok(ExitCode::SUCCESS);
    };
    replace_volume::lines(number, &loss).iter().for_each(|line| show(line));
    Ok(ExitCode::from(if loss.replaced_by.is_some() { 0 } else { 3 }))
}

fn run_top(config: &Target, flags: &ArgMatches) -> Result<(), String> {
    let form = match (flags.get_flag("json"), flags.get_flag("once") || !std::io::stdout().is_terminal()) {
        (true, _) => Form::Json,
        (false, true) => Form::Text,
        (false, false) => Form::Screen,
    };
    show(top::top(config, form)?.trim_end());
    Ok(())
}

fn profile(flags: &ArgMatches) -> Result<(), String> {
    let outcome = match flags.subcommand().expect("clap demands it") {
        ("diff", flags) => profile::diff(flags),
        (kind, flags) => profile::record(&configured(flags)?, kind, flags),
    };
    outcome.map_err(|error| error.to_string())
}

fn scrub(config: &Target, flags: &ArgMatches) -> Result<ExitCode, String> {
    let admin = config.admin()?;
    for pass in ["shallow", "deep"] {
        if flags.get_flag(pass) {
            let text = admin.download("POST", &format!("/scrub/{pass}"), std::time::Duration::ZERO);
            let text = text.map_err(|error| error.to_string())?;
            eprintln!("{pass} scrub {}", String::from_utf8_lossy(&text).trim_end());
        }
    }
    let status = admin.call::<GetScrub>(&[]).map_err(|error| error.to_string())?;
    match flags.get_flag("json") {
        true => show(&format!("{:#}", serde_json::json!(status))),
        false => show(info::scrub_text(&status).trim_end()),
    }
    let is_corrupt = status.metadata_lost || status.corruptions.iter().any(|found| !found.repaired);
    let has_started = flags.get_flag("shallow") || flags.get_flag("deep");
    Ok(ExitCode::from(if is_corrupt && !has_started { 3 } else { 0 }))
}

fn cluster_status(config: &Target, flags: &ArgMatches) -> Result<(), String> {
    show_response(&read_page(config, "/cluster/status")?, flags, cluster::render_status)
}

fn cluster_pg(config: &Target, flags: &ArgMatches) -> Result<(), String> {
    let id = flags.get_one::<u16>("ID").copied().unwrap_or_default();
    show_response(&read_page(config, &format!("/cluster/pgs/{id}"))?, flags, cluster::render_pg)
}

fn cluster_locks(config: &Target, flags: &ArgMatches) -> Result<(), String> {
    let render = |locks: &Vec<LockStatus>| cluster::render_locks(locks);
    show_response(&order(config, "GET", "/cluster/locks")?, flags, render)
}

fn cluster_token(config: &Target, flags: &ArgMatches) -> Result<(), String> {
    show_response(&order(config, "POST", "/cluster/token")?, flags, cluster::render_token)
}

fn cluster_damage(config: &Target, flags: &ArgMatches) -> Result<ExitCode, String> {
    let page = order(config, "GET", "/cluster/damage")?;
    show_response(&page, flags, erasure::render_damage)?;
    let damage: Damage = serde_json::from_str(&page).map_err(|error| error.to_string())?;
    Ok(ExitCode::from(if damage.unreadable_bodies > 0 { 3 } else { u8::from(damage.pgs_unchecked > 0) }))
}

fn reshard_bucket(config: &Target, flags: &ArgMatches) -> Result<(), String> {
    let (route, change) = reshard::route(flags);
    if let Some(query) = change {
        order(config, "POST", &format!("{route}?{query}"))?;
        if !flags.get_flag("no-wait") {
            reshard::wait(|| read_json(config, &route))?;
        }
    }
    show_response(&read_page(config, &route)?, flags, reshard::render)
}

fn read_json<T: serde::de::DeserializeOwned>(config: &Target, path: &str) -> Result<T, String> {
    serde_json::from_str(&read_page(config, path)?).map_err(|error| error.to_string())
}

/// Runs a subcommand of `stria bucket`.
fn bucket(config: &Target, verb: &str, flags: &ArgMatches) -> Result<(), String> {
    if verb == "list" {
        return status::list_buckets(config, flags).map(|text| show(text.trim_end()));
    }
    if verb == "reshard" {
        return reshard_bucket(config, flags);
    }
    let (route, change) = erasure::bucket_route(verb, flags);
    if let Some(query) = change {
        order(config, "POST", &format!("{route}?{query}"))?;
    }
    if verb == "reencode" && !flags.get_flag("no-wait") {
        erasure::wait_for_reencode(|| read_json(config, &route))?;
    }
    show_response(&read_page(config, &route)?, flags, erasure::render_bucket)
}

/// Runs `stria cluster set`, `ok-to-stop`, `plan` or `upgrade`.
fn operate_cluster(group: &str, flags: &ArgMatches) -> Result<(), String> {
    use cluster_operations::{render_plan, render_upgrade, route};
    let (verb, flags) = flags.subcommand().unwrap_or((group, flags));
    let config = configured(flags)?;
    let text = match (group, verb) {
        ("plan", _) => {
            let change = match verb {
                "remove-node" => format!("remove-node?node={}", node_ids(&config, flags)?.join("%2C")),
                _ => route(verb, flags),
            };
            let page = read_page(&config, &format!("/cluster/plan/{change}"))?;
            return show_response(&page, flags, render_plan);
        }
        ("upgrade", "status") => {
            return show_response(&read_page(&config, "/cluster/upgrade")?, flags, render_upgrade);
        }
        ("upgrade", _) => order(&config, "POST", &format!("/cluster/upgrade/{verb}"))?,
        ("set", _) => order(&config, "POST", &format!("/cluster/{}", route(verb, flags)))?,
        _ => read_page(&config, &format!("/cluster/{}", route(verb, flags)))?,
    };
    show(text.trim_end());
    Ok(())
}

/// Prints a JSON response of the admin port: pretty-printed with `--json`, or else through
/// `render`.
fn show_response<T: serde::de::DeserializeOwned>(
    body: &str,
    flags: &ArgMatches,
    render: impl Fn(&T) -> String,
) -> Result<(), String> {
    let json: serde_json::Value = serde_json::from_str(body).map_err(|error| error.to_string())?;
    match flags.get_flag("json") {
        true => show(&format!("{json:#}")),
        false => show(render(&T::deserialize(json).map_err(|error| error.to_string())?).trim_end()),
    }
    Ok(())
}

/// Reads a page of the admin port. Signs the request only if the node requires it, as it does for
/// clients on other machines.
fn read_page(config: &Target, path: &str) -> Result<String, String> {
    match config.admin()?.request("GET", path).map_err(|error| error.to_string())? {
        (200, body) => Ok(body),
        (403, message) => Err(config.credentials().err().unwrap_or(message)),
        (_, message) => Err(message.trim_end().to_owned()),
    }
}

/// Sends a signed request to the admin port, and returns the body of the response or of the error.
fn order(config: &Target, method: &str, path: &str) -> Result<String, String> {
    let credentials = config.credentials()?.credentials;
    let answer = config.admin()?.request_signed(method, path, &credentials);
    match answer.map_err(|error| error.to_string())? {
        (200..300, text) => Ok(text),
        (_, why) => Err(why.trim_end().to_owned()),
    }
}

/// Returns the ids of the nodes in the argument `NODE`, if the command has it.
fn node_ids(config: &Target, flags: &ArgMatches) -> Result<Vec<String>, String> {
    let given: Vec<&String> = flags.try_get_many("NODE").ok().flatten().into_iter().flatten().collect();
    // A user may be allowed to run a command, but not to read the status.
    let names = match given.iter().all(|text| text.parse::<u16>().is_ok()) {
        true => NodeNames::default(),
        false => read_json::<ClusterStatus>(config, "/cluster/status")?.names(),
    };
    given
        .iter()
        .map(|text| names.find(text).map(|id| id.to_string()).map_err(|error| error.to_string()))
        .collect()
}

fn change_cluster(config: &Target, verb: &str, flags: &ArgMatches) -> Result<(), String> {
    let node = node_ids(config, flags)?.pop().unwrap_or_default();
    let (method, path) = match verb {
        "pause" => ("POST", "/cluster/maintenance/enable".to_owned()),
        "resume" => ("POST", "/cluster/maintenance/disable".to_owned()),
        "remove-node" => ("DELETE", format!("/cluster/nodes/{node}")),
        verb => ("POST", format!("/cluster/nodes/{node}/{verb}")),
    };
    order(config, method, &path).map(|text| show(text.trim_end()))
}

fn run_inspect(flags: &ArgMatches) -> Result<(), String> {
    let path = flags.get_one::<String>("PATH").map(PathBuf::from).unwrap_or_default();
    let words: Vec<&str> =
        flags.get_many::<String>("WHAT").into_iter().flatten().map(String::as_str).collect();
    let what = Structure::parse(&words).ok_or_else(|| {
        "unknown structure\nhint: use one of superblock, map, log, frame N, runs, manifest, extents, key BUCKET/KEY".to_owned()
    })?;
    let (tables, is_served) = inspect::inspect(&path, what).map_err(|error| error.to_string())?;
    if is_served {
        eprintln!("warning: a server is writing to this store, so the output may be stale or inconsistent");
    }
    if flags.get_flag("json") {
        let all = tables.iter().map(|table| (table.name.to_owned(), table.to_json())).collect();
        show(&format!("{:#}", serde_json::Value::Object(all)));
        return Ok(());
    }
    for table in tables {
        show(table.to_text().trim_end());
    }
    Ok(())
}
