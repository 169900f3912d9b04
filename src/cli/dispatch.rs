//! The commands of `stria`, and the code that runs each.

use std::process::ExitCode;

use clap::{FromArgMatches, Subcommand};
use serde_json::json;
use stria_api::routes::{Call, GetHealth};
use stria_config::Config;

use crate::{
    apply, backup, bench, bucket, cluster_operations, container, copy, devices, drive,
    flags::{OnAdmin, OnS3, OnStore, Verbs},
    fsck,
    iam::{self, IamCommand, account, group, key, policy, quota, role, user},
    info, inspect, jobs, ledger, manual, migrate,
    output::{Outcome, Report},
    profile, rebuild_index, replace_volume, scrub,
    services::{self, ServiceCommand, history, kms, remote, site, snapshot, tier},
    status,
    target::Target,
    top, undo,
};

/// The hidden subcommands of the server's confined child processes, with their main functions.
const CONFINED_CHILDREN: [(&str, fn() -> std::io::Result<()>); 3] = [
    (stria_remote::BROKER_COMMAND, stria_remote::serve_parent),
    (stria_identity::login::ldap::SUBCOMMAND, stria_identity::login::ldap::serve_parent),
    (stria_select::worker::SUBCOMMAND, stria_select::worker::serve_parent),
];

/// All commands but those that start the server.
#[derive(Subcommand)]
pub enum Task {
    /// Show health, usable space, and what needs attention. Exit codes: 0 nothing does; 1 failed; 3
    /// something does
    Status(OnAdmin<()>),
    /// Exit with 0 if the running server passes its health check, and otherwise with 1
    Health(OnAdmin<()>),
    /// Print the root credentials as shell variables for S3 clients
    Credentials(OnStore<()>),
    /// Apply the buckets, users, policies, keys and remotes that --config declares
    #[command(after_help = apply::NOTES)]
    Apply(OnS3<()>),
    /// List buckets, and manage their storage and background work
    #[command(subcommand)]
    Bucket(bucket::BucketVerb),
    /// Roll a bucket back to an earlier time or to a snapshot
    Undo(OnS3<undo::UndoArgs>),
    /// Manage the read-only snapshots of buckets, and their schedules
    #[command(after_help = snapshot::NOTES)]
    Snapshot(ServiceCommand<snapshot::SnapshotVerb>),
    /// Manage undelete windows, and the history of overwritten and deleted objects
    History(ServiceCommand<history::HistoryVerb>),
    /// Copy buckets from MinIO or any other S3 store, and verify them; from MinIO also users, keys,
    /// groups and policies
    Migrate(OnS3<migrate::MigrateArgs>),
    /// Back up a running store or cluster incrementally. A backup includes every object that was
    /// acknowledged before it began
    Backup(backup::BackupArgs),
    /// Restore a backup of `stria backup add` into a new store, or one bucket of it into any store.
    /// Exit codes: 0 complete; 1 failed, and may be run again; 3 objects were left out
    Restore(OnS3<backup::repository::RestoreArgs>),
    /// Manage and audit verifiable, append-only ledgers
    #[command(subcommand)]
    Ledger(ledger::LedgerVerb),
    /// Manage users
    User(IamCommand<user::UserVerb>),
    /// Manage groups of users that share permissions
    Group(IamCommand<group::GroupVerb>),
    /// Manage roles, which give temporary credentials
    Role(IamCommand<role::RoleVerb>),
    /// Manage and explain policies
    Policy(IamCommand<policy::PolicyVerb>),
    /// Manage access keys
    Key(IamCommand<key::KeyVerb>),
    /// Manage storage quotas of buckets, users and accounts
    Quota(IamCommand<quota::QuotaVerb>),
    /// Manage isolated tenant accounts (requires root)
    Account(IamCommand<account::AccountVerb>),
    /// Manage root keys, and SSE-KMS keys that Vault, OpenBao or AWS KMS protects
    Kms(ServiceCommand<kms::KmsVerb>),
    /// List, add, remove and replace the drives of a running server, or inspect and erase one
    Drive(OnAdmin<Verbs<drive::DriveVerb>>),
    /// Inspect and manage the cluster of the running server
    #[command(after_help = cluster_operations::NOTES)]
    Cluster(OnAdmin<Verbs<cluster_operations::ClusterVerb>>),
    /// Show scrub progress of the running server, or start or pause a scrub
    Scrub(OnAdmin<scrub::ScrubArgs>),
    /// Verify the index, data and checksums of a stopped store. Exit codes: 0 clean; 1 the check
    /// failed to run; 2 corruption that --repair can fix; 3 corruption that it cannot fix
    Fsck(OnStore<fsck::FsckArgs>),
    /// Manage the external endpoints that receive events and replicas
    Remote(ServiceCommand<remote::RemoteVerb>),
    /// Inspect the queues of events, replication and restores
    Queue(ServiceCommand<services::bucket::QueueVerb>),
    /// Manage the cold tiers of storage classes (operator only)
    Tier(ServiceCommand<tier::TierVerb>),
    /// Manage replication between regions (operator only)
    Site(ServiceCommand<site::SiteVerb>),
    /// Show live statistics: operations, latency by phase, cores, queues, drives and hot spots
    Top(OnAdmin<top::TopArgs>),
    /// Show the background work of the running server, with its progress and last error
    Jobs(OnAdmin<jobs::JobsArgs>),
    /// Measure the throughput and latency of Stria, any other S3 server, or a drive
    #[command(subcommand, after_help = bench::NOTES)]
    Bench(bench::Benchmark),
    /// Commands for setting up, diagnosing and repairing a store
    #[command(subcommand)]
    Tools(Tool),
}

/// The commands below `stria tools`.
#[derive(Subcommand)]
pub enum Tool {
    /// Show the effective options, and the contents and health of the store
    Info(OnAdmin<()>),
    /// List all server options
    Options(manual::OptionsArgs),
    /// List devices with their format and SMART health, and the back ends that can use them
    Devices(devices::DevicesArgs),
    /// Record a CPU flame graph or latency histograms of the running server
    #[command(subcommand)]
    Profile(profile::ProfileVerb),
    /// Show the on-disk structures of a running or stopped store (read-only)
    Inspect(inspect::InspectArgs),
    /// Copy a stopped store, or one of its drives, to a directory that `stria serve --data` can
    /// start from. Exit codes: 0 complete; 1 failed; 3 incomplete, because of read errors or
    /// because the drive stores only part of a cluster's data
    Copy(OnStore<copy::CopyArgs>),
    /// Rebuild the index of a stopped store from valid checkpoints and the log. Exit codes: 0
    /// complete; 1 failed; 3 objects may be missing
    RebuildIndex(OnStore<rebuild_index::RebuildArgs>),
    /// Report the data lost with a failed volume of a stopped store, and optionally replace the
    /// volume. Exit codes: 0 replaced, or nothing lost; 1 failed; 3 data is lost and nothing was
    /// changed
    ReplaceVolume(OnStore<replace_volume::ReplaceArgs>),
    /// Print the completion script for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    Manual {
        /// Directory for the pages, such as /usr/local/share/man/man1
        dir: std::path::PathBuf,
    },
}

/// Runs the command line of this process, and returns its exit status. The caller provides `serve`,
/// so that this crate does not depend on the server.
pub fn run(serve: fn(Config) -> !) -> ExitCode {
    try_run(serve).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::FAILURE
    })
}

fn try_run(serve: fn(Config) -> !) -> Outcome<ExitCode> {
    // A server runs this once per drive, so it does without the memory of the argument parser.
    if std::env::args_os().nth(1).is_some_and(|name| name == stria_meta::process::SUBCOMMAND) {
        stria_meta::process::serve_parent()?;
        return Ok(ExitCode::SUCCESS);
    }
    let subcommand = std::env::args_os().nth(1).unwrap_or_default();
    if let Some((_, serve_parent)) = CONFINED_CHILDREN.iter().find(|(name, _)| subcommand == *name) {
        serve_parent()?;
        return Ok(ExitCode::SUCCESS);
    }
    let matches = crate::matches();
    if let Some(("serve" | "server" | "minio", flags)) = matches.subcommand() {
        let mut config = stria_config::load_server(flags.subcommand().map_or(flags, |(_, flags)| flags))?;
        container::give_up_root(Some(&config));
        config.setup.applier = Some(apply::at_start);
        serve(config);
    }
    container::give_up_root(None);
    Task::from_arg_matches(&matches)?.run()
}

impl Task {
    fn run(self) -> Outcome<ExitCode> {
        match self {
            Self::Status(it) => it.run(|(), target| status::run(target)),
            Self::Health(it) => it.run(|(), target| health(target)),
            Self::Credentials(it) => it.run(|(), target| credentials(target)),
            Self::Apply(it) => it.run_with_format(|(), target, format| apply::run(target, format)),
            Self::Bucket(verb) => verb.run(),
            Self::Undo(it) => it.run_with_format(undo::run),
            Self::Snapshot(it) => {
                services::run_with_context(it, |verb, api, _, format| snapshot::run(verb, api, format))
            }
            Self::History(it) => {
                services::run_with_context(it, |verb, api, target, _| history::run(verb, api, target))
            }
            Self::Migrate(it) => it.run_with_format(migrate::run),
            Self::Backup(args) => args.run(),
            Self::Restore(it) => it.run(backup::repository::restore),
            Self::Ledger(verb) => verb.run(),
            Self::User(it) => iam::run(it, user::run),
            Self::Group(it) => iam::run(it, group::run),
            Self::Role(it) => iam::run(it, role::run),
            Self::Policy(it) => iam::run(it, policy::run),
            Self::Key(it) => iam::run(it, key::run),
            Self::Quota(it) => iam::run(it, quota::run),
            Self::Account(it) => iam::run(it, account::run),
            Self::Kms(it) => services::run(it, kms::run),
            Self::Drive(it) => it.run(|args, target| drive::run(args.verb, target)),
            Self::Cluster(it) => it.run(|args, target| cluster_operations::run(args.verb, target)),
            Self::Scrub(it) => it.run(scrub::run),
            Self::Fsck(it) => it.run_with_format(fsck::run),
            Self::Remote(it) => services::run(it, remote::run),
            Self::Queue(it) => services::run(it, services::bucket::queue),
            Self::Tier(it) => services::run(it, tier::run),
            Self::Site(it) => services::run(it, site::run),
            Self::Top(it) => it.run_with_format(top::run),
            Self::Jobs(it) => it.run(jobs::run),
            Self::Bench(benchmark) => Ok(benchmark.run()),
            Self::Tools(tool) => tool.run(),
        }
    }
}

impl Tool {
    fn run(self) -> Outcome<ExitCode> {
        match self {
            Self::Info(it) => it.run(|(), target| info::run(target)),
            Self::Options(args) => Ok(manual::options(&args)),
            Self::Devices(args) => devices::run(&args),
            Self::Profile(verb) => verb.run().map(|()| ExitCode::SUCCESS),
            Self::Inspect(args) => inspect::run(&args),
            Self::Copy(it) => it.run(copy::run),
            Self::RebuildIndex(it) => it.run(rebuild_index::run),
            Self::ReplaceVolume(it) => it.run(replace_volume::run),
            Self::Completions { shell } => Ok(manual::completions(shell)),
            Self::Manual { dir } => manual::write_pages(&dir),
        }
    }
}

fn health(target: &Target) -> Outcome {
    let response = target.admin()?.send(&GetHealth::request(&[]))?;
    match response.status {
        200 => Ok(Report::new(response.text(), response.json())),
        _ => Err(response.text().trim_end().into()),
    }
}

fn credentials(target: &Target) -> Outcome {
    let root = target.root_credentials()?;
    let export = |name, value: &str| format!("export {name}='{}'", value.replace('\'', r"'\''"));
    Ok(Report::lines(
        vec![
            export("AWS_ACCESS_KEY_ID", &root.access_key),
            export("AWS_SECRET_ACCESS_KEY", &root.secret_key.0),
        ],
        json!({"access_key": root.access_key, "secret_key": root.secret_key.0}),
    ))
}
