//! `stria backup create`, `list`, `verify` and `prune`, and `stria restore`: backups of a whole
//! store or cluster in a repository. The crate `stria-backup` does the work.

use std::{fmt::Write, process::ExitCode};

use clap::{Arg, ArgMatches, Command, arg, value_parser};
use serde_json::{Value, json};
use stria_backup::{
    BackupError, CreateOptions, Endpoint, KeyHolder, Manifest, Outcome, Repository, Storage, TransferOptions,
};
use stria_base::{Credentials, Secret, units::print_size};
use stria_client::{REQUEST_TIMEOUT, S3Client, agent::agent};
use stria_sse::RootKeys;

use super::selection;
use crate::{switch, table::Table, target, target::Target};

/// The number of idle connections that are kept, which covers any `--jobs`.
const CONNECTIONS_MAX: usize = 256;
/// The exit code of a command that has run to its end, but has left objects out.
const EXIT_INCOMPLETE: u8 = 3;

fn with_repository(name: &'static str, about: &'static str) -> Command {
    let variables = "An S3 repository takes its credentials from the variables BACKUP_ACCESS_KEY_ID, BACKUP_SECRET_ACCESS_KEY and BACKUP_SESSION_TOKEN, and its region from BACKUP_REGION [default: us-east-1].";
    Command::new(name)
        .about(about)
        .after_help(variables)
        .arg(arg!(<REPOSITORY> "A directory, or s3+https://HOST/BUCKET[/PREFIX]"))
        .arg(switch("json", "Print JSON"))
}

fn transfer_flags() -> [Arg; 3] {
    [
        arg!(--jobs <N> "Work on this many placement groups at once")
            .value_parser(value_parser!(u8).range(1..))
            .default_value("8"),
        arg!(--rate <SIZE> "Maximum bytes per second, such as 100M"),
        switch("quiet", "Show no progress"),
    ]
}

fn backup_flag() -> Arg {
    arg!(--backup <ID> "The backup, as `stria backup list` shows it [default: the newest]")
}

/// Returns the subcommands of `stria backup`.
#[must_use]
pub fn commands() -> [Command; 4] {
    let create = "Back up a running store or cluster into an encrypted repository, copying only what it lacks. Exit codes: 0 complete; 1 failed; 3 some objects were unreadable";
    let verify = "Read a whole backup and verify its checksums; with keys, authenticate it too. Exit codes: 0 intact; 1 failed; 3 objects are damaged or missing";
    [
        with_repository("create", create)
            .arg(switch("full", "Copy everything, and share no data with earlier backups"))
            .arg(switch("tier-pointers", "Leave the data in cold tiers out; the backup then depends on them"))
            .args(transfer_flags())
            .args(target::flags()),
        with_repository("list", "List the backups in a repository"),
        with_repository("verify", verify)
            .arg(backup_flag())
            .arg(arg!(--"encryption-keys" <FILE> "Authenticate the backup with these root keys"))
            .arg(
                switch(
                    "online",
                    "Authenticate the backup through the running store, which also checks tiers",
                )
                .conflicts_with("encryption-keys"),
            )
            .args(transfer_flags())
            .args(target::flags()),
        with_repository("prune", "Delete old backups, and the data that only they need")
            .arg(
                arg!(--keep <N> "Keep this many complete backups, and all newer ones")
                    .required(true)
                    .value_parser(value_parser!(u32).range(1..)),
            )
            .arg(switch("accept-loss", "Also count backups that lack unreadable objects")),
    ]
}

/// Returns the definition of `stria restore`.
#[must_use]
pub fn restore_command() -> Command {
    let about = "Restore a backup of `stria backup create` into a new store, or one bucket of it into any store. Exit codes: 0 complete; 1 failed, and may be run again; 3 objects were left out";
    with_repository("restore", about)
        .arg(backup_flag())
        .arg(switch("accept-loss", "Leave out damaged objects, and restore even without older root keys"))
        .args(selection::flags())
        .args(transfer_flags())
        .args(target::flags())
}

/// Runs one of these commands. Returns its output and its exit code.
///
/// # Errors
/// If the arguments are invalid or the command fails.
pub fn run(verb: &str, flags: &ArgMatches) -> Result<(String, ExitCode), BackupError> {
    let repository = &Repository(storage(flags.get_one::<String>("REPOSITORY").map_or("", |it| it))?);
    let chosen = || repository.find(flags.get_one::<String>("backup").map(String::as_str));
    let output =
        |document: Value, text: String| if flags.get_flag("json") { format!("{document:#}") } else { text };
    let outcome = match verb {
        "create" => {
            let options = CreateOptions {
                is_full: flags.get_flag("full"),
                keeps_tier_pointers: flags.get_flag("tier-pointers"),
                transfer: transfer_options(flags)?,
            };
            stria_backup::create(&server(flags)?, repository, options)?
        }
        "verify" => verify(repository, chosen()?, flags)?,
        "restore" if flags.contains_id("bucket") => {
            let (wanted, options) = (selection::parse(flags)?, transfer_options(flags)?);
            let done =
                stria_backup::restore_objects(&server(flags)?, repository, chosen()?, &wanted, options);
            let (document, text, is_complete) = selection::report(&wanted, &done.map_err(advise)?);
            return Ok((output(document, text), exit_code(is_complete)));
        }
        "restore" => {
            let (accepts_loss, options) = (flags.get_flag("accept-loss"), transfer_options(flags)?);
            stria_backup::restore(&server(flags)?, repository, chosen()?, accepts_loss, options)
                .map_err(advise)?
        }
        "prune" => {
            let keep = flags.get_one::<u32>("keep").map_or(usize::MAX, |keep| *keep as usize);
            let pruned = repository.prune(keep, flags.get_flag("accept-loss"))?;
            for id in &pruned.incomplete {
                eprintln!("warning: backup {id} is incomplete, and does not count towards --keep");
            }
            let text = format!("deleted {} backups and {} packs", pruned.backups.len(), pruned.packs);
            return Ok((output(json!(pruned), text), ExitCode::SUCCESS));
        }
        _ => {
            let table = list(repository)?;
            return Ok((output(json!({ "backups": table.to_json() }), table.to_text()), ExitCode::SUCCESS));
        }
    };
    let is_authenticated =
        verb != "verify" || flags.get_flag("online") || flags.contains_id("encryption-keys");
    let Outcome { manifest, totals, problems, buckets_elsewhere } = &outcome;
    let document = json!({
        "id": manifest.id,
        "objects": totals.objects,
        "bytes": totals.bytes,
        "written_bytes": manifest.written_bytes,
        "root_keys": manifest.root_keys,
        "problems": problems,
        "unreadable": manifest.unreadable,
        "tier_pointers": manifest.tier_pointers,
        "buckets_elsewhere": buckets_elsewhere,
        "authenticated": is_authenticated,
    });
    let is_complete = *problems == 0 && manifest.unreadable == 0;
    let mut text = render(verb, &outcome);
    if !is_authenticated {
        text += "not verified    its authenticity; --encryption-keys or --online checks that, and names damaged objects\n";
    }
    Ok((output(document, text), exit_code(is_complete)))
}

fn exit_code(is_complete: bool) -> ExitCode {
    if is_complete { ExitCode::SUCCESS } else { EXIT_INCOMPLETE.into() }
}

fn verify(repository: &Repository, manifest: Manifest, flags: &ArgMatches) -> Result<Outcome, BackupError> {
    let options = transfer_options(flags)?;
    if flags.get_flag("online") {
        return stria_backup::verify(repository, manifest, KeyHolder::Server(&server(flags)?), options);
    }
    let Some(path) = flags.get_one::<String>("encryption-keys") else {
        return stria_backup::verify_checksums(repository, manifest, options);
    };
    let text = std::fs::read_to_string(path).map_err(|error| BackupError::File(path.into(), error))?;
    let roots = RootKeys::parse(&text).map_err(|line| {
        BackupError::Invalid(format!("line {line} of {path} is not a key of 64 hex digits"))
    })?;
    stria_backup::verify(repository, manifest, KeyHolder::Local(&roots), options)
}

fn advise(error: BackupError) -> BackupError {
    match error {
        BackupError::Damaged(_) => BackupError::Invalid(format!(
            "{error}\nhint: `stria backup verify --online` lists the affected objects, and --accept-loss restores the others"
        )),
        error => error,
    }
}

fn server(flags: &ArgMatches) -> Result<Endpoint, BackupError> {
    Target::new(flags)
        .and_then(|target| target.s3(CONNECTIONS_MAX))
        .map(Endpoint)
        .map_err(BackupError::Invalid)
}

fn storage(location: &str) -> Result<Storage, BackupError> {
    let Some((scheme, rest)) = location.split_once("://") else {
        return Ok(Storage::Directory(location.into()));
    };
    let mut parts = rest.trim_end_matches('/').splitn(3, '/');
    let (Some(scheme @ ("http" | "https")), Some(host), Some(bucket)) =
        (scheme.strip_prefix("s3+"), parts.next(), parts.next())
    else {
        let hint = "use a directory, or s3+https://HOST/BUCKET/PREFIX";
        return Err(BackupError::Invalid(format!("invalid repository '{location}'\nhint: {hint}")));
    };
    let [Some(access_key), Some(secret)] =
        ["BACKUP_ACCESS_KEY_ID", "BACKUP_SECRET_ACCESS_KEY"].map(target::variable)
    else {
        let hint = "set BACKUP_ACCESS_KEY_ID and BACKUP_SECRET_ACCESS_KEY";
        return Err(BackupError::Invalid(format!("no credentials for {host}\nhint: {hint}")));
    };
    let endpoint = Box::new(S3Client {
        agent: agent(REQUEST_TIMEOUT, CONNECTIONS_MAX),
        endpoint: format!("{scheme}://{host}"),
        credentials: Credentials { access_key, secret_key: Secret(secret) },
        session_token: target::variable("BACKUP_SESSION_TOKEN"),
        region: target::variable("BACKUP_REGION").unwrap_or_else(|| "us-east-1".to_owned()),
    });
    let prefix = parts.next().map(|prefix| format!("{prefix}/")).unwrap_or_default();
    Ok(Storage::S3 { endpoint, bucket: bucket.to_owned(), prefix })
}

fn transfer_options(flags: &ArgMatches) -> Result<TransferOptions, BackupError> {
    let rate = flags.get_one::<String>("rate").map(|text| {
        let hint = "use bytes per second, such as 100M";
        let invalid = || BackupError::Invalid(format!("invalid value '{text}' for --rate\nhint: {hint}"));
        stria_config::parse_size(text).filter(|rate| *rate > 0).ok_or_else(invalid)
    });
    let jobs = flags.get_one::<u8>("jobs").map_or(1, |jobs| usize::from(*jobs));
    Ok(TransferOptions { jobs, rate: rate.transpose()?, shows_progress: !flags.get_flag("quiet") })
}

fn list(repository: &Repository) -> Result<Table, BackupError> {
    let mut table = Table::new(
        "backups",
        &["id", "objects", "bytes", "written_bytes", "unreadable", "tier_pointers", "pg_count"],
    );
    for id in repository.ids()? {
        match repository.manifest(&id) {
            Ok(Manifest { totals, written_bytes, unreadable, tier_pointers, pg_count, .. }) => {
                let numbers =
                    [totals.objects, totals.bytes, written_bytes, unreadable, tier_pointers, pg_count.into()];
                table.push([json!(id)].into_iter().chain(numbers.map(Value::from)).collect());
            }
            Err(error @ BackupError::Damaged(_)) => eprintln!("warning: {error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(table)
}

fn render(verb: &str, outcome: &Outcome) -> String {
    let Outcome { manifest, totals, problems, buckets_elsewhere } = outcome;
    let (id, size) = (&manifest.id, format!("{} objects, {}", totals.objects, print_size(totals.bytes)));
    let mut text = match verb {
        "create" => format!(
            "backup          {id}: {size}; {} written in {:.1} s\n\
             not included    the root encryption keys ({}); without a copy of encryption.keys, NOTHING can be restored\n\
             to restore      start a new store with those keys and --pg-count {}, then run `stria restore`\n",
            print_size(manifest.written_bytes),
            manifest.finished_ms.saturating_sub(manifest.started_ms) as f64 / 1000.0,
            manifest.root_keys.join(", "),
            manifest.pg_count,
        ),
        "verify" => format!("verified        {id}: {size}\n"),
        _ => format!(
            "restored        {id}: {size}\n\
             services        lifecycle rules and remotes are paused, ledgers are frozen, and tiers are read-only\n\
             to resume       `stria lifecycle resume`, `stria remote resume`, `stria ledger resume`, {}\n",
            if manifest.tier_pointers > 0 {
                "`stria tier take-over`"
            } else {
                "`stria tier set` with a new prefix"
            }
        ),
    };
    if manifest.tier_pointers > 0 {
        let count = manifest.tier_pointers;
        let _ = writeln!(
            text,
            "not included    the data of {count} objects or parts, which only their tiers have"
        );
    }
    for (bucket, site) in buckets_elsewhere {
        let _ = writeln!(text, "not included    the objects of bucket {bucket}, which only site {site} has");
    }
    if *problems > 0 {
        let _ = writeln!(
            text,
            "WARNING         objects are missing, damaged or unchecked; see the {problems} warnings above"
        );
    }
    if verb != "create" && manifest.unreadable > 0 {
        let _ = writeln!(
            text,
            "WARNING         the backup lacks {} objects that were unreadable",
            manifest.unreadable
        );
    }
    text
}
