//! `stria undo`: rolls a versioned bucket back to the state that it had at a time.
//!
//! It only adds versions and delete markers, so it can itself be undone. It keeps no state. The
//! server adds no version to a key that has its old content already, so an interrupted run is
//! resumed by running it again.

#![expect(clippy::disallowed_types, reason = "a command has its own threads")]

use std::{
    io::IsTerminal,
    sync::{Mutex, mpsc::sync_channel},
    time::{Duration, SystemTime},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use stria_api::{
    routes::{Call, services::RevertObject},
    tiers::Reversion,
};
use stria_base::date::{parse_http, parse_iso};
use stria_client::listing::{Bucket, ListedVersion};
use stria_client::{Request, RequestError, S3Client, retry::Transient};

use crate::{
    output::{Format, Outcome, Report},
    target::Target,
};

const CONCURRENCY: usize = 16;
/// The most failures that the report names.
const FAILURES_MAX: usize = 100;
/// The time that the copy of the largest object may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(86_400);

const NOTES: &str = "It only adds versions and delete markers, so it can itself be undone. Run it again to resume it.\n\
    Exit codes: 0 complete; 1 failed; 3 some keys were not rolled back.";

#[derive(Args)]
#[command(after_help = NOTES)]
pub struct UndoArgs {
    /// Name of a bucket whose versioning is enabled
    bucket: String,
    /// The time, such as 2026-03-01T12:00:00Z, or how long ago it was, such as 90m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: u64,
    /// Roll back only the keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The numbers of keys.
#[derive(Default, Serialize)]
struct UndoReport {
    /// The time, in RFC 3339.
    to: String,
    /// Keys that got their old content back.
    restored: u64,
    /// Keys that got a delete marker, because they did not exist then.
    deleted: u64,
    unchanged: u64,
    failed: u64,
    /// The first of those, with their errors.
    failures: Vec<(String, String)>,
}

enum Change {
    None,
    Restore,
    Delete,
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

fn print_time(unix_s: u64) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s)).to_string()
}

/// Returns seconds since 1970. A bare number is refused, because it could be either form.
fn parse_time(text: &str) -> Result<u64, &'static str> {
    let ago = || now_s().checked_sub(humantime::parse_duration(text).ok()?.as_secs());
    let time = parse_iso(text.as_bytes()).or_else(ago).filter(|time| *time <= now_s());
    time.ok_or("use a time in the past with its zone, such as 2026-03-01T12:00:00Z, or an age such as 90m")
}

pub fn run(args: UndoArgs, target: &Target, format: Format) -> Outcome {
    let server = target.s3(CONCURRENCY + 1)?;
    let bucket = Bucket { store: &server, name: &args.bucket, is_versioned: true, owner: None };
    let unreadable = |error| format!("cannot read the versioning of {}: {error}", args.bucket);
    let versioning = server.fetch(&bucket.request("GET", "versioning")).map_err(unreadable)?;
    if versioning.xml().map_err(unreadable)?.text_of("Status") != Some("Enabled") {
        return Err(
            format!("the versioning of {} is not enabled, so nothing can be undone", args.bucket).into()
        );
    }
    let date = versioning.headers.get("date").and_then(|date| parse_http(date.as_bytes()));
    let started_s = date.unwrap_or_else(now_s);
    if !args.dry_run {
        eprintln!(
            "Rolling back to {}. If this is interrupted, run it again with that time.",
            print_time(args.to)
        );
        // The new versions must be in a later second, so that a rollback to `started_s` omits them.
        std::thread::sleep(Duration::from_secs(1));
    }
    let report = undo(bucket, &args, args.dry_run && !format.json).map_err(|error| {
        format!("{error}\nhint: to resume, run the command again with --to {}", print_time(args.to))
    })?;
    let UndoReport { to, restored, deleted, unchanged, failed, failures } = &report;
    if !format.json {
        failures.iter().for_each(|(key, error)| eprintln!("error: {}: {error}", key.escape_debug()));
    }
    let verb = if args.dry_run { "Would roll" } else { "Rolled" };
    let mut text = format!(
        "{verb} back to {to}: {restored} restored, {deleted} deleted, {unchanged} unchanged, {failed} failed"
    );
    if !args.dry_run && restored + deleted > 0 {
        text += &format!("\nTo undo that, run the command with --to {}", print_time(started_s));
    }
    Ok(Report::new(text, &report).with_problem(*failed > 0))
}

/// Walks the versions of the bucket, and hands each key to a worker. Stops at an outage.
fn undo(bucket: Bucket<'_>, args: &UndoArgs, lists_changes: bool) -> Result<UndoReport, RequestError> {
    let report = Mutex::new(UndoReport { to: print_time(args.to), ..UndoReport::default() });
    let outage = Mutex::new(None);
    let style = ProgressStyle::with_template("{spinner} {human_pos} keys ({elapsed})").expect("it is valid");
    let is_shown = std::io::stderr().is_terminal() && !lists_changes;
    let progress =
        if is_shown { ProgressBar::new_spinner().with_style(style) } else { ProgressBar::hidden() };
    let (sender, receiver) = sync_channel::<(String, Vec<ListedVersion>)>(CONCURRENCY);
    let receiver = Mutex::new(receiver);
    let next = || receiver.lock().expect("no worker panics").recv().ok();
    let work = || {
        while let Some((key, versions)) = next() {
            let outcome = undo_key(bucket, &key, &versions, args);
            let mut report = report.lock().expect("no worker panics");
            let (count, verb) = match &outcome {
                Ok(Change::None) => (&mut report.unchanged, None),
                Ok(Change::Restore) => (&mut report.restored, Some("restore")),
                Ok(Change::Delete) => (&mut report.deleted, Some("delete")),
                Err(_) => (&mut report.failed, None),
            };
            *count += 1;
            verb.filter(|_| lists_changes).inspect(|verb| println!("{verb:<7} {}", key.escape_debug()));
            match outcome {
                Err(error @ RequestError::Connection { .. }) if error.is_transient() => {
                    *outage.lock().expect("no worker panics") = Some(error);
                }
                Err(error) if report.failures.len() < FAILURES_MAX => {
                    report.failures.push((key, error.to_string()))
                }
                _ => {}
            }
            progress.inc(1);
        }
    };
    let listed = std::thread::scope(|scope| {
        (0..CONCURRENCY).for_each(|_| drop(scope.spawn(work)));
        let (mut listing, sender) = (bucket.list(&args.prefix), sender);
        while let Some(key) = listing.next_key()?
            && outage.lock().expect("no worker panics").is_none()
        {
            sender.send(key).expect("the receiver outlives the workers");
        }
        Ok(())
    });
    progress.finish_and_clear();
    outage.into_inner().expect("no worker panics").map_or(listed, Err)?;
    Ok(report.into_inner().expect("no worker panics"))
}

/// Rolls back one key, whose `versions` are oldest first.
fn undo_key(
    bucket: Bucket<'_>,
    key: &str,
    versions: &[ListedVersion],
    args: &UndoArgs,
) -> Result<Change, RequestError> {
    let server: &S3Client = bucket.store;
    let current = versions.last().expect("a listed key has a version");
    let then = versions.iter().rfind(|version| version.modified_s() <= args.to);
    match then.filter(|version| !version.is_delete_marker) {
        Some(version) if version.id == current.id => Ok(Change::None),
        Some(version) => {
            let path = format!("/-/v1/revert/{}/{key}", bucket.name);
            let mut request = Request::new(RevertObject::METHOD, &path).query("versionId", &version.id);
            request.timeout = COPY_TIMEOUT;
            let reverted: Reversion =
                server.fetch(&request.query("dry-run", &args.dry_run.to_string()))?.parse()?;
            Ok(if reverted.is_changed { Change::Restore } else { Change::None })
        }
        None if current.is_delete_marker => Ok(Change::None),
        None if args.dry_run => Ok(Change::Delete),
        None => server.fetch(&bucket.key_request("DELETE", key)).map(|_| Change::Delete),
    }
}
