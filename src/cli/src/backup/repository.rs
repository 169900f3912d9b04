//! `stria backup create`, `list`, `verify` and `prune`, and `stria restore`: backups of a whole
//! store or cluster in a repository. The crate `stria-backup` does the work.

use std::{fmt::Write, process::ExitCode, time::Duration};

use clap::{Arg, ArgMatches, Command, arg, value_parser};
use serde_json::{Value, json};
use stria_backup::{
    BackupError, CreateOptions, Endpoint, Manifest, Outcome, Repository, Storage, TransferOptions,
};
use stria_base::{Credentials, Secret, units::print_size};
use stria_config::tls;

use crate::{s3_access, s3_access::S3Access, switch, table::Table};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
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
    let create = "Back up a running store or cluster into a repository, copying only what has changed. Exit codes: 0 complete; 1 failed; 3 some objects were unreadable";
    let verify =
        "Read a whole backup and verify its checksums. Exit codes: 0 intact; 1 failed; 3 objects are damaged";
    [
        with_repository("create", create)
            .arg(switch("full", "Copy everything, and share no data with earlier backups"))
            .args(transfer_flags())
            .args(s3_access::flags()),
        with_repository("list", "List the backups in a repository"),
        with_repository("verify", verify).arg(backup_flag()).args(transfer_flags()),
        with_repository("prune", "Delete old backups, and the data that only they need").arg(
            arg!(--keep <N> "Keep this many of the newest backups")
                .required(true)
                .value_parser(value_parser!(u32).range(1..)),
        ),
    ]
}

/// Returns the definition of `stria restore`.
#[must_use]
pub fn restore_command() -> Command {
    let about = "Restore a backup of `stria backup create` into a new, running store or cluster. Exit codes: 0 complete; 1 failed, and may be run again; 3 objects were left out";
    with_repository("restore", about)
        .arg(backup_flag())
        .arg(switch(
            "accept-loss",
            "Leave out damaged objects, and restore even without the root encryption keys",
        ))
        .args(transfer_flags())
        .args(s3_access::flags())
}

/// Runs one of these commands. Returns its output and its exit code.
///
/// # Errors
/// If the arguments are invalid or the command fails.
pub fn run(verb: &str, flags: &ArgMatches) -> Result<(String, ExitCode), BackupError> {
    let access = S3Access::new(flags, &|name| std::env::var(name).ok());
    let repository =
        &Repository(storage(flags.get_one::<String>("REPOSITORY").map_or("", |it| it), &access)?);
    let chosen = || repository.find(flags.get_one::<String>("backup").map(String::as_str));
    let output =
        |document: Value, text: String| if flags.get_flag("json") { format!("{document:#}") } else { text };
    let outcome = match verb {
        "create" => {
            let options =
                CreateOptions { is_full: flags.get_flag("full"), transfer: transfer_options(flags)? };
            stria_backup::create(&server(&access)?, repository, options)?
        }
        "verify" => stria_backup::verify(repository, chosen()?, transfer_options(flags)?)?,
        "restore" => {
            let (accepts_loss, options) = (flags.get_flag("accept-loss"), transfer_options(flags)?);
            stria_backup::restore(&server(&access)?, repository, chosen()?, accepts_loss, options)
                .map_err(advise)?
        }
        "prune" => {
            let pruned =
                repository.prune(flags.get_one::<u32>("keep").map_or(usize::MAX, |keep| *keep as usize))?;
            let text = format!("deleted {} backups and {} packs", pruned.backups.len(), pruned.packs);
            return Ok((output(json!(pruned), text), ExitCode::SUCCESS));
        }
        _ => {
            let table = list(repository)?;
            return Ok((output(json!({ "backups": table.to_json() }), table.to_text()), ExitCode::SUCCESS));
        }
    };
    let Outcome { manifest, totals, problems } = &outcome;
    let document = json!({
        "id": manifest.id,
        "objects": totals.objects,
        "bytes": totals.bytes,
        "written_bytes": manifest.written_bytes,
        "root_keys": manifest.root_keys,
        "problems": problems,
    });
    Ok((output(document, render(verb, &outcome)), if *problems == 0 { 0 } else { EXIT_INCOMPLETE }.into()))
}

fn advise(error: BackupError) -> BackupError {
    match error {
        BackupError::Damaged(_) => BackupError::Invalid(format!(
            "{error}\nhint: `stria backup verify` lists the affected objects, and --accept-loss restores the others"
        )),
        error => error,
    }
}

fn agent() -> ureq::Agent {
    let config = tls::client_config(CONNECT_TIMEOUT).timeout_connect(Some(CONNECT_TIMEOUT));
    config.max_idle_connections(256).max_idle_connections_per_host(256).build().into()
}

fn server(access: &S3Access<'_>) -> Result<Endpoint, BackupError> {
    let signing = access.credentials().map_err(BackupError::Invalid)?;
    Ok(Endpoint {
        agent: agent(),
        url: access.endpoint(),
        credentials: Credentials { access_key: signing.access_key, secret_key: signing.secret_key },
        session_token: signing.session_token,
        region: "us-east-1".to_owned(),
    })
}

fn storage(location: &str, access: &S3Access<'_>) -> Result<Storage, BackupError> {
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
        ["BACKUP_ACCESS_KEY_ID", "BACKUP_SECRET_ACCESS_KEY"].map(|it| access.variable(it))
    else {
        let hint = "set BACKUP_ACCESS_KEY_ID and BACKUP_SECRET_ACCESS_KEY";
        return Err(BackupError::Invalid(format!("no credentials for {host}\nhint: {hint}")));
    };
    let endpoint = Box::new(Endpoint {
        agent: agent(),
        url: format!("{scheme}://{host}"),
        credentials: Credentials { access_key, secret_key: Secret(secret) },
        session_token: access.variable("BACKUP_SESSION_TOKEN"),
        region: access.variable("BACKUP_REGION").unwrap_or_else(|| "us-east-1".to_owned()),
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
    let mut table =
        Table::new("backups", &["id", "objects", "bytes", "written_bytes", "unreadable", "pg_count"]);
    for id in repository.ids()? {
        match repository.manifest(&id) {
            Ok(Manifest { totals, written_bytes, unreadable, pg_count, .. }) => {
                let numbers = [totals.objects, totals.bytes, written_bytes, unreadable, pg_count.into()];
                table.push([json!(id)].into_iter().chain(numbers.map(Value::from)).collect());
            }
            Err(error @ BackupError::Damaged(_)) => eprintln!("warning: {error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(table)
}

fn render(verb: &str, Outcome { manifest, totals, problems }: &Outcome) -> String {
    let (id, size) = (&manifest.id, format!("{} objects, {}", totals.objects, print_size(totals.bytes)));
    let mut text = match verb {
        "create" => format!(
            "backup          {id}: {size}; {} written in {:.1} s\n\
             not included    the root encryption keys ({}); keep a copy of encryption.keys, which a restore needs\n\
             to restore      start a new store with those keys and --pg-count {}, then run `stria restore`\n",
            print_size(manifest.written_bytes),
            manifest.finished_ms.saturating_sub(manifest.started_ms) as f64 / 1000.0,
            manifest.root_keys.join(", "),
            manifest.pg_count,
        ),
        "verify" => format!("verified        {id}: {size}\n"),
        _ => format!(
            "restored        {id}: {size}\n\
             services        remotes are paused and ledgers are frozen; see `stria remote resume` and `stria ledger resume`\n"
        ),
    };
    if *problems > 0 {
        let _ = writeln!(
            text,
            "WARNING         objects are missing or damaged; see the {problems} warnings above"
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
