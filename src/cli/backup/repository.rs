//! `stria backup add`, `list`, `verify` and `prune`, and `stria restore`: backups of a whole
//! store or cluster in a repository. The crate `stria-backup` does the work.

use std::fmt::Write;

use clap::{Args, Subcommand, value_parser};
use serde_json::{Value, json};
use stria_backup::{
    BackupError, CreateOptions, Endpoint, KeyHolder, Manifest, Outcome as Transferred, Repository, Storage,
    TransferOptions,
};
use stria_base::{counted, units::print_size};
use stria_bench::report::format;
use stria_client::{REQUEST_TIMEOUT, S3Client, agent::agent};
use stria_sse::RootKeys;

use super::selection::{self, SelectionArgs};
use crate::{
    flags::{Confirmation, S3Flags, parse_rate},
    other_store::RemoteStore,
    output::{Outcome, Report},
    table::Table,
    target::Target,
};

/// The number of idle connections that are kept, which covers any `--jobs`.
const CONNECTIONS_MAX: usize = 256;

#[derive(Subcommand)]
pub enum RepositoryVerb {
    /// Back up a running store or cluster into an encrypted repository, copying only what it lacks.
    /// Exit codes: 0 complete; 1 failed; 3 some buckets were unavailable, or objects unreadable
    Add {
        #[command(flatten)]
        location: Location,
        /// Copy everything, and share no data with earlier backups
        #[arg(long)]
        full: bool,
        /// Leave the data in cold tiers out; the backup then depends on them
        #[arg(long)]
        tier_pointers: bool,
        /// Read each placement group from the one of these S3 endpoints that has its primary
        #[arg(long, value_name = "URL", value_delimiter = ',')]
        hosts: Vec<String>,
        #[command(flatten)]
        transfer: TransferArgs,
        #[command(flatten)]
        server: S3Flags,
    },
    /// List the backups in a repository
    List(Location),
    /// Read a whole backup and verify its checksums; with keys, authenticate it too. Exit codes: 0
    /// intact; 1 failed; 3 objects are damaged or missing
    Verify(VerifyArgs),
    /// Delete old backups, and the data that only they need
    Prune(PruneArgs),
}

#[derive(Args)]
pub struct PruneArgs {
    #[command(flatten)]
    location: Location,
    /// Keep this many complete backups, and all newer ones
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    keep: u32,
    /// Also count backups that lack unreadable objects or unavailable buckets
    #[arg(long)]
    accept_loss: bool,
    /// Authenticate the backups with these root keys [default: through the running store]
    #[arg(long, value_name = "FILE")]
    encryption_keys: Option<String>,
    /// Use no keys; anyone who can add a file to the repository can then have all backups deleted
    #[arg(long, conflicts_with = "encryption_keys")]
    unauthenticated: bool,
    /// Do not read the newest complete backup first; if it is damaged, no intact one may remain
    #[arg(long, conflicts_with_all = ["jobs", "rate"])]
    no_verify: bool,
    #[command(flatten)]
    transfer: TransferArgs,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    server: S3Flags,
}

#[derive(Args)]
pub struct Location {
    /// A directory, or s3+https://HOST/BUCKET[/PREFIX]
    repository: String,
    #[command(flatten)]
    store: RemoteStore,
}

#[derive(Args)]
pub struct TransferArgs {
    /// Work on this many placement groups at once
    #[arg(long, value_name = "N", default_value = "8", value_parser = value_parser!(u8).range(1..))]
    jobs: u8,
    /// Maximum bytes per second, such as 100M
    #[arg(long, value_name = "SIZE")]
    rate: Option<String>,
    /// Show no progress
    #[arg(long)]
    quiet: bool,
}

#[derive(Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    location: Location,
    /// The backup, as `stria backup list` shows it [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Authenticate the backup with these root keys
    #[arg(long, value_name = "FILE")]
    encryption_keys: Option<String>,
    /// Authenticate the backup through the running store, which also checks tiers
    #[arg(long, conflicts_with = "encryption_keys")]
    online: bool,
    #[command(flatten)]
    transfer: TransferArgs,
    #[command(flatten)]
    server: S3Flags,
}

#[derive(Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    location: Location,
    /// The backup, as `stria backup list` shows it [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Leave out damaged objects, and restore even without older root keys or unavailable buckets
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    transfer: TransferArgs,
}

/// The work that a report describes.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    Backup,
    Verification { is_authenticated: bool },
    Restore,
}

impl RepositoryVerb {
    pub fn run(self) -> Outcome {
        match self {
            Self::Add { location, full, tier_pointers, hosts, transfer, server } => {
                let repository = location.open()?;
                let options = CreateOptions {
                    is_full: full,
                    keeps_tier_pointers: tier_pointers,
                    transfer: transfer.options()?,
                };
                let server = endpoint(&server.target()?)?;
                let hosts: Result<Vec<_>, _> = hosts.iter().map(|url| other_host(&server, url)).collect();
                let created = stria_backup::create(&server, &hosts?, &repository, options);
                let created = created.map_err(advise_on_outage)?;
                if !created.unavailable_buckets.is_empty() {
                    eprintln!(
                        "error: backup {} lacks objects of these buckets, which were unavailable or being resharded: {}\n\
                         hint: check `stria cluster status`, and take another backup once they are available",
                        created.manifest.id,
                        created.unavailable_buckets.join(", ")
                    );
                }
                Ok(report(Work::Backup, &created))
            }
            Self::List(location) => {
                let table = list(&location.open()?)?;
                Ok(Report::new(table.to_text(), json!({ "backups": table.to_json() })))
            }
            Self::Verify(args) => {
                let is_authenticated = args.online || args.encryption_keys.is_some();
                Ok(report(Work::Verification { is_authenticated }, &verify(args)?))
            }
            Self::Prune(args) => prune(&args),
        }
    }
}

fn prune(args: &PruneArgs) -> Outcome {
    const HINT: &str = "hint: pruning authenticates the backups through the running store; \
        without it, pass --encryption-keys";
    let repository = args.location.open()?;
    let keep = args.keep as usize;
    let verification = if args.no_verify { None } else { Some(args.transfer.options()?) };
    args.confirmation.ask(&format!(
        "This deletes the backups that precede the last {}",
        counted(keep, "complete one", "complete ones")
    ))?;
    let pruned = if let Some(path) = &args.encryption_keys {
        let roots = read_root_keys(path)?;
        repository.prune(keep, args.accept_loss, Some(KeyHolder::Local(&roots)), verification)?
    } else if args.unauthenticated {
        repository.prune(keep, args.accept_loss, None, verification)?
    } else {
        let server = endpoint(&args.server.target()?).map_err(|error| format!("{error}\n{HINT}"))?;
        match repository.prune(keep, args.accept_loss, Some(KeyHolder::Server(&server)), verification) {
            Err(error @ BackupError::Request(_)) => return Err(format!("{error}\n{HINT}").into()),
            pruned => pruned?,
        }
    };
    for id in &pruned.incomplete {
        eprintln!("warning: backup {id} is incomplete, and does not count towards --keep");
    }
    for id in &pruned.unauthenticated {
        eprintln!(
            "warning: backup {id} is not authentic or needs another root key, and does not count towards --keep\n\
             hint: `stria backup verify --online --backup {id}` says which; delete backups/{id} if it is forged"
        );
    }
    Ok(Report::new(
        format!(
            "deleted {} and {}",
            counted(pruned.backups.len(), "backup", "backups"),
            counted(pruned.packs, "pack", "packs")
        ),
        &pruned,
    ))
}

fn read_root_keys(path: &str) -> Outcome<RootKeys> {
    let text = std::fs::read_to_string(path).map_err(|error| BackupError::File(path.into(), error))?;
    Ok(RootKeys::parse(&text)
        .map_err(|line| format!("line {line} of {path} is not a key of 64 hex digits"))?)
}

pub fn restore(args: RestoreArgs, target: &Target) -> Outcome {
    let (repository, options) = (args.location.open()?, args.transfer.options()?);
    let (wanted, server) = (args.selection.parse(args.accept_loss)?, endpoint(target)?);
    let manifest = repository.find(args.backup.as_deref())?;
    let done = match wanted {
        Some(wanted) => stria_backup::restore_objects(&server, &repository, manifest, &wanted, options)
            .map(|done| selection::report(&wanted, &done)),
        None => stria_backup::restore(&server, &repository, manifest, args.accept_loss, options)
            .map(|done| report(Work::Restore, &done)),
    };
    Ok(done.map_err(advise)?)
}

fn report(work: Work, outcome: &Transferred) -> Report {
    let is_authenticated = work != Work::Verification { is_authenticated: false };
    let Transferred { manifest, totals, problems, buckets_elsewhere, unavailable_buckets } = outcome;
    let document = json!({
        "id": manifest.id,
        "objects": totals.objects,
        "bytes": totals.bytes,
        "written_bytes": manifest.written_bytes,
        "root_keys": manifest.root_keys,
        "problems": problems,
        "unreadable": manifest.unreadable,
        "unavailable_buckets": manifest.unavailable_buckets,
        "unavailable_bucket_names": unavailable_buckets,
        "tier_pointers": manifest.tier_pointers,
        "buckets_elsewhere": buckets_elsewhere,
        "authenticated": is_authenticated,
    });
    let mut text = render(work, outcome);
    if !is_authenticated {
        text += "not verified    its authenticity; --encryption-keys or --online checks that, and names damaged objects\n";
    }
    Report::new(text, document).with_problem(*problems > 0 || !manifest.is_complete())
}

fn verify(args: VerifyArgs) -> Outcome<Transferred> {
    let repository = &args.location.open()?;
    let (manifest, options) = (repository.find(args.backup.as_deref())?, args.transfer.options()?);
    if args.online {
        let server = endpoint(&args.server.target()?)?;
        return Ok(stria_backup::verify(repository, manifest, KeyHolder::Server(&server), options)?);
    }
    let Some(path) = &args.encryption_keys else {
        return Ok(stria_backup::verify_checksums(repository, manifest, options)?);
    };
    let roots = read_root_keys(path)?;
    Ok(stria_backup::verify(repository, manifest, KeyHolder::Local(&roots), options)?)
}

fn advise(error: BackupError) -> BackupError {
    match error {
        BackupError::Damaged(_) => BackupError::Invalid(format!(
            "{error}\nhint: `stria backup verify --online` lists the affected objects, and --accept-loss restores the others"
        )),
        error => error,
    }
}

fn advise_on_outage(error: BackupError) -> BackupError {
    match &error {
        BackupError::Request(request) if request.is("ServiceUnavailable") => BackupError::Invalid(format!(
            "{error}\nhint: a backup must change the metadata to take its snapshot; check `stria cluster status`"
        )),
        _ => error,
    }
}

fn endpoint(target: &Target) -> Result<Endpoint, String> {
    target.s3(CONNECTIONS_MAX).map(Endpoint)
}

/// Returns another host of the store behind `server`, with the same credentials.
fn other_host(server: &Endpoint, url: &str) -> Result<Endpoint, String> {
    let scheme = if server.0.endpoint.starts_with("https://") { "https://" } else { "http://" };
    let url = url.trim_end_matches('/');
    let endpoint = if url.contains("://") { url.to_owned() } else { format!("{scheme}{url}") };
    if !endpoint.starts_with(scheme) {
        return Err(format!(
            "invalid host '{url}'\nhint: use {scheme}HOST:PORT, as for the store's endpoint"
        ));
    }
    // The agent of a local server would accept any certificate.
    let agent = agent(REQUEST_TIMEOUT, CONNECTIONS_MAX);
    Ok(Endpoint(S3Client { agent, endpoint, ..server.0.clone() }))
}

/// Refuses the remote locations of restic, rclone and scp, such as `s3:HOST/BUCKET`. As directories
/// they would leave the backup on this machine.
fn check_is_directory(location: &str) -> Result<(), String> {
    let Some((kind, rest)) = location.split_once(':').filter(|(kind, _)| !kind.contains('/')) else {
        return Ok(());
    };
    let url = if kind == "s3" { rest.trim_start_matches('/') } else { "HOST/BUCKET/PREFIX" };
    Err(format!(
        "invalid repository '{location}'\nhint: use s3+https://{url} for a bucket, or ./{location} for a directory"
    ))
}

impl Location {
    fn open(&self) -> Result<Repository, String> {
        let location = &self.repository;
        let Some((scheme, rest)) = location.split_once("://") else {
            check_is_directory(location)?;
            if self.store.is_given() {
                return Err(format!(
                    "'{location}' is a directory\nhint: omit the --remote flags, or use a URL"
                ));
            }
            return Ok(Repository(Storage::Directory(location.into())));
        };
        let mut parts = rest.trim_end_matches('/').splitn(3, '/');
        let ("http" | "https", Some(host), Some(bucket)) =
            (scheme.strip_prefix("s3+").unwrap_or(scheme), parts.next(), parts.next())
        else {
            let hint = "use a directory, or s3+https://HOST/BUCKET/PREFIX";
            return Err(format!("invalid repository '{location}'\nhint: {hint}"));
        };
        let client = self.store.client(&format!("{scheme}://{host}"), CONNECTIONS_MAX)?;
        let prefix = parts.next().map(|prefix| format!("{prefix}/")).unwrap_or_default();
        Ok(Repository(Storage::S3 { endpoint: Box::new(client), bucket: bucket.to_owned(), prefix }))
    }
}

impl TransferArgs {
    fn options(&self) -> Result<TransferOptions, String> {
        let rate = self.rate.as_deref().map(parse_rate).transpose()?;
        Ok(TransferOptions { jobs: self.jobs.into(), rate, shows_progress: !self.quiet })
    }
}

fn list(repository: &Repository) -> Result<Table, BackupError> {
    if let Storage::Directory(path) = &repository.0 {
        std::fs::metadata(path).map_err(|error| BackupError::File(path.clone(), error))?;
    }
    let mut table = Table::new(
        "backups",
        &[
            "id",
            "objects",
            "bytes",
            "written_bytes",
            "unreadable",
            "unavailable_buckets",
            "tier_pointers",
            "pg_count",
        ],
    );
    for id in repository.ids()? {
        match repository.manifest(&id) {
            Ok(Manifest {
                totals,
                written_bytes,
                unreadable,
                unavailable_buckets,
                tier_pointers,
                pg_count,
                ..
            }) => {
                let numbers = [
                    totals.objects,
                    totals.bytes,
                    written_bytes,
                    unreadable,
                    unavailable_buckets,
                    tier_pointers,
                    pg_count.into(),
                ];
                table.push([json!(id)].into_iter().chain(numbers.map(Value::from)).collect());
            }
            Err(error @ BackupError::Damaged(_)) => eprintln!("warning: {error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(table)
}

fn render(work: Work, outcome: &Transferred) -> String {
    let Transferred { manifest, totals, problems, buckets_elsewhere, unavailable_buckets } = outcome;
    let (id, size) = (
        &manifest.id,
        format!(
            "{}, {}",
            counted(format::count(totals.objects), "object", "objects"),
            print_size(totals.bytes)
        ),
    );
    let mut text = match work {
        Work::Backup => format!(
            "backup          {id}: {size}; {} written in {:.1} s\n\
             not included    the root encryption keys ({}); without a copy of encryption.keys, NOTHING can be restored\n\
             to restore      start a new store with those keys and --pg-count {}, then run `stria restore`\n",
            print_size(manifest.written_bytes),
            manifest.finished_ms.saturating_sub(manifest.started_ms) as f64 / 1000.0,
            manifest.root_keys.join(", "),
            manifest.pg_count,
        ),
        Work::Verification { .. } => format!("verified        {id}: {size}\n"),
        Work::Restore => format!(
            "restored        {id}: {size}\n\
             services        lifecycle rules and remotes are paused, ledgers are frozen, and tiers are read-only\n\
             to resume       `stria bucket lifecycle resume`, `stria remote resume`, `stria ledger resume`, {}\n",
            if manifest.tier_pointers > 0 {
                "`stria tier take-over`"
            } else {
                "`stria tier add` with a new prefix"
            }
        ),
    };
    if manifest.tier_pointers > 0 {
        let count = manifest.tier_pointers;
        let _ = writeln!(
            text,
            "not included    the data of {}, which only their tiers have",
            counted(count, "object or part", "objects or parts")
        );
    }
    for (bucket, site) in buckets_elsewhere {
        let _ = writeln!(text, "not included    the objects of bucket {bucket}, which only site {site} has");
    }
    if *problems > 0 {
        let _ = writeln!(
            text,
            "WARNING         objects are missing, damaged or unchecked; see the {} above",
            counted(problems, "warning", "warnings")
        );
    }
    if work != Work::Backup && manifest.unreadable > 0 {
        let _ = writeln!(
            text,
            "WARNING         the backup lacks {}",
            counted(format::count(manifest.unreadable), "unreadable object", "unreadable objects")
        );
    }
    if manifest.unavailable_buckets > 0 {
        let count = counted(manifest.unavailable_buckets, "unavailable bucket", "unavailable buckets");
        let separator = if unavailable_buckets.is_empty() { "" } else { ": " };
        let names = unavailable_buckets.join(", ");
        let _ = writeln!(text, "WARNING         the backup lacks objects of {count}{separator}{names}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_location_of_another_tool_is_no_directory() {
        let refusal = check_is_directory("s3:localhost/backups").unwrap_err();
        assert!(refusal.contains("s3+https://localhost/backups"), "{refusal}");
        for remote in ["sftp:ann@host:/srv", "b2:bucket:path", "ann@host:backups", "s3+https:/host/bucket"] {
            assert!(check_is_directory(remote).is_err(), "{remote}");
        }
        for directory in ["backups", "./s3:localhost/backups", "/srv/backups/12:00"] {
            assert_eq!(check_is_directory(directory), Ok(()));
        }
    }
}
