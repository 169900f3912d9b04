//! `stria migrate`: the flags and the output. The work is done by `stria-migrate`.

use std::{
    io::IsTerminal,
    num::{NonZeroU64, NonZeroUsize},
};

use clap::{Args, ValueEnum, value_parser};
use stria_config::parse_size;
use stria_migrate::{Options, Verification};

use crate::{
    flags::Confirmation,
    other_store::RemoteStore,
    output::{Format, Outcome, Report},
    target::Target,
};

const NOTES: &str = "Run the command again to resume it, or to copy what has changed since.\n\
    Exit codes: 0 complete; 1 failed; 3 something was not carried over.\n\n\
    Example:\n  REMOTE_ACCESS_KEY=... REMOTE_SECRET_KEY=... stria migrate --from s3+http://minio:9000";

#[derive(Args)]
#[command(after_help = NOTES)]
pub struct MigrateArgs {
    /// Buckets to copy [default: all]
    #[arg(value_name = "BUCKET")]
    buckets: Vec<String>,
    /// The store to copy from, as s3+https://HOST
    #[arg(long, value_name = "URL")]
    from: String,
    #[command(flatten)]
    source: RemoteStore,
    /// Copy users, keys, groups and policies, although buckets are named
    #[arg(long)]
    users: bool,
    /// Do not copy users, keys, groups and policies
    #[arg(long, conflicts_with = "users")]
    no_users: bool,
    /// Accept a user, key, membership or attachment that only the destination has, such as user/app
    #[arg(long, value_name = "ITEM", conflicts_with = "no_users")]
    keep: Vec<String>,
    /// Delete or replace objects and versions at the destination that the source does not have
    #[arg(long)]
    delete: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Compare listings, also metadata, or also every byte
    #[arg(long, value_name = "LEVEL", default_value = "metadata")]
    verify: Level,
    /// Compare objects and access, and write nothing
    #[arg(long, conflicts_with = "delete")]
    verify_only: bool,
    /// Maximum bytes read from the source per second, such as 100M
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<NonZeroU64>,
    /// Number of keys to copy at a time
    #[arg(long, value_name = "N", default_value = "16", value_parser = value_parser!(u16).range(1..=256))]
    concurrency: u16,
}

#[derive(Clone, ValueEnum)]
enum Level {
    Listing,
    Metadata,
    Content,
}

fn parse_rate(text: &str) -> Result<NonZeroU64, &'static str> {
    parse_size(text).and_then(NonZeroU64::new).ok_or("use bytes per second, such as 100M")
}

pub fn run(args: MigrateArgs, target: &Target, format: Format) -> Outcome {
    let concurrency = usize::from(args.concurrency);
    let options = Options {
        // The users of a third party's store would get access to all buckets here.
        copies_users: args.users || !args.no_users && args.buckets.is_empty(),
        kept: args.keep,
        buckets: args.buckets.into_iter().collect(),
        deletes: args.delete,
        is_read_only: args.verify_only,
        verification: match args.verify {
            Level::Listing => Verification::Listing,
            Level::Metadata => Verification::Metadata,
            Level::Content => Verification::Content,
        },
        concurrency: NonZeroUsize::new(concurrency).expect("clap checks it"),
        bytes_per_second: args.rate,
        shows_progress: std::io::stderr().is_terminal(),
    };
    let connections = 2 * concurrency + 2;
    let source = args.source.client(&args.from, connections)?;
    let destination = target.s3(connections)?;
    if options.deletes {
        args.confirmation.ask(&format!(
            "Objects and versions at {} that {} does not have will be deleted permanently",
            destination.endpoint, source.endpoint
        ))?;
    }
    let activity = if options.is_read_only { "comparing" } else { "migrating" };
    eprintln!("{activity} {} to {}", source.endpoint, destination.endpoint);
    let report = stria_migrate::migrate(&source, &destination, &options, &mut |bucket| {
        format.show_progress(&bucket.to_string());
    })?;
    Ok(Report::new(report.to_string(), &report).with_problem(!report.problems.is_empty()))
}
