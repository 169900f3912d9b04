//! `stria migrate`: the flags and the output. The work is done by `stria-migrate`.

use std::{
    io::{IsTerminal, Write},
    num::{NonZeroU64, NonZeroUsize},
    process::ExitCode,
};

use clap::{Arg, ArgAction, ArgMatches, Command, arg, value_parser};
use stria_base::{Credentials, Secret};
use stria_client::{REQUEST_TIMEOUT, S3Client, agent::agent};
use stria_config::parse_size;
use stria_migrate::{Options, Verification};

use super::{
    switch,
    target::{self, Target, normalize_url},
};

const LEVELS: [(&str, Verification); 3] = [
    ("listing", Verification::Listing),
    ("metadata", Verification::Metadata),
    ("content", Verification::Content),
];

/// Returns the command and its flags.
#[must_use]
pub fn command() -> Command {
    let about = "Copy buckets from MinIO or any other S3 store, and verify them; from MinIO also users, keys, groups and policies";
    let after = "Run the command again to resume it, or to copy what has changed since.\n\
        Exit codes: 0 complete; 1 failed; 3 something was not carried over.\n\n\
        Example:\n  MIGRATE_ACCESS_KEY=... MIGRATE_SECRET_KEY=... stria migrate --from http://minio:9000";
    let valued = |name: &'static str, value, help| Arg::new(name).long(name).value_name(value).help(help);
    let rate =
        |text: &str| parse_size(text).and_then(NonZeroU64::new).ok_or("use bytes per second, such as 100M");
    Command::new("migrate")
        .about(about)
        .after_help(after)
        .arg(arg!([BUCKET] "Buckets to copy [default: all]").action(ArgAction::Append))
        .next_help_heading("Source")
        .arg(valued("from", "URL", "URL of the S3 store to copy from").required(true))
        .arg(valued(
            "from-access-key",
            "KEY",
            "Its access key [env: MIGRATE_ACCESS_KEY, with MIGRATE_SESSION_TOKEN]",
        ))
        .arg(valued("from-secret-key", "SECRET", "Its secret key [env: MIGRATE_SECRET_KEY]"))
        .arg(valued("from-region", "NAME", "Its region").default_value("us-east-1"))
        .next_help_heading("Destination")
        .args(target::flags())
        .next_help_heading(None)
        .arg(switch("users", "Copy users, keys, groups and policies, although buckets are named"))
        .arg(switch("no-users", "Do not copy users, keys, groups and policies").conflicts_with("users"))
        .arg(switch(
            "delete",
            "Delete or replace objects and versions at the destination that the source does not have",
        ))
        .arg(
            valued("verify", "LEVEL", "Compare listings, also metadata, or also every byte")
                .value_parser(LEVELS.map(|(name, _)| name))
                .default_value("metadata"),
        )
        .arg(switch("verify-only", "Compare objects and access, and write nothing").conflicts_with("delete"))
        .arg(
            valued("rate", "SIZE", "Maximum bytes read from the source per second, such as 100M")
                .value_parser(rate),
        )
        .arg(
            valued("concurrency", "N", "Number of keys to copy at a time")
                .value_parser(value_parser!(u16).range(1..=256))
                .default_value("16"),
        )
        .arg(switch("json", "Print the report as JSON"))
}

/// Runs the migration and prints its report.
///
/// # Errors
/// If credentials are missing, or a store is unreachable or cannot be listed.
///
/// # Panics
/// If `flags` do not come from [`command`].
pub fn run(flags: &ArgMatches) -> Result<ExitCode, String> {
    let text = |name| flags.get_one::<String>(name).cloned();
    let concurrency = usize::from(*flags.get_one::<u16>("concurrency").expect("it has a default"));
    let options = Options {
        buckets: flags.get_many("BUCKET").into_iter().flatten().cloned().collect(),
        // The users of a third party's store would get access to all buckets here.
        copies_users: flags.get_flag("users") || !(flags.get_flag("no-users") || flags.contains_id("BUCKET")),
        deletes: flags.get_flag("delete"),
        is_read_only: flags.get_flag("verify-only"),
        verification: LEVELS
            .iter()
            .find(|(name, _)| text("verify").as_deref() == Some(name))
            .expect("clap checks it")
            .1,
        concurrency: NonZeroUsize::new(concurrency).expect("clap checks it"),
        bytes_per_second: flags.get_one("rate").copied(),
        shows_progress: std::io::stderr().is_terminal(),
    };
    let connections = 2 * concurrency + 2;
    let access = Target::new(flags)?;
    let given = |flag, variable| text(flag).or_else(|| target::variable(variable));
    let (access_key, secret_key) = given("from-access-key", "MIGRATE_ACCESS_KEY")
        .zip(given("from-secret-key", "MIGRATE_SECRET_KEY"))
        .ok_or("no credentials for the source\nhint: set MIGRATE_ACCESS_KEY and MIGRATE_SECRET_KEY")?;
    let source = S3Client {
        agent: agent(REQUEST_TIMEOUT, connections),
        endpoint: normalize_url(&text("from").expect("clap demands it")),
        region: text("from-region").expect("it has a default"),
        credentials: Credentials { access_key, secret_key: Secret(secret_key) },
        session_token: target::variable("MIGRATE_SESSION_TOKEN"),
    };
    let destination = access.s3(connections)?;
    eprintln!(
        "{} {} to {}",
        if options.is_read_only { "comparing" } else { "migrating" },
        source.endpoint,
        destination.endpoint
    );
    let is_json = flags.get_flag("json");
    let show = |text: String| drop(writeln!(std::io::stdout(), "{}", text.trim_end()));
    let report = stria_migrate::migrate(&source, &destination, &options, &mut |bucket| {
        if !is_json {
            show(bucket.to_string());
        }
    });
    let report = report.map_err(|error| error.to_string())?;
    show(if is_json { format!("{:#}", serde_json::json!(report)) } else { report.to_string() });
    Ok(ExitCode::from(if report.problems.is_empty() { 0 } else { 3 }))
}
