//! `stria snapshot`: takes, compares, deletes and schedules the snapshots of a bucket.

use std::io::{self, Write};

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use serde::Serialize;
use serde_json::json;
use stria_api::{
    routes::*,
    snapshots::{HistoryStatus, KeyChange, ScheduleSettings, SnapshotStatus},
};
use stria_base::counted;

use super::{Services, with_spinner};
use crate::{
    flags::{Confirmation, bucket_name},
    iam::IamError,
    output::{Format, Report, print_key, print_time},
    table::Table,
};

pub const NOTES: &str = "Any S3 client reads a snapshot as the bucket BUCKET--NAME-s3alias.\n\
    `stria undo BUCKET --snapshot NAME` restores one.";

#[derive(Subcommand)]
pub enum SnapshotVerb {
    /// Take a snapshot of a bucket, which copies no data
    #[command(alias = "add")]
    Create {
        /// Name of the bucket
        #[arg(value_parser = bucket_name)]
        bucket: String,
        /// Name of the snapshot: up to 48 lower-case letters, digits and single hyphens
        name: String,
    },
    /// List snapshots with their aliases, oldest first
    List {
        /// Name of the bucket [default: all buckets, which only the operator may list]
        #[arg(value_parser = bucket_name)]
        bucket: Option<String>,
    },
    /// List the keys that have changed since a snapshot
    Diff(DiffArgs),
    /// Delete a snapshot, and free the space that only it holds
    #[command(alias = "remove")]
    Delete {
        /// Name of the bucket
        #[arg(value_parser = bucket_name)]
        bucket: String,
        /// Name of the snapshot
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Show or change how many hourly, daily and weekly snapshots a bucket takes and keeps
    Schedule(ScheduleArgs),
    /// Point to `stria undo`, which users expect here
    #[command(hide = true, alias = "rollback")]
    Restore { words: Vec<String> },
}

#[derive(Args)]
pub struct DiffArgs {
    /// Name of the bucket
    #[arg(value_parser = bucket_name)]
    bucket: String,
    /// Name of the snapshot
    name: String,
    /// Compare it with this snapshot [default: the bucket as it is now]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    other: Option<String>,
    /// Compare only the keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
}

#[derive(Args)]
pub struct ScheduleArgs {
    /// Name of the bucket
    #[arg(value_parser = bucket_name)]
    bucket: String,
    /// Take a snapshot every hour, and keep the newest N; 0 takes none
    #[arg(long, value_name = "N")]
    hourly: Option<u16>,
    /// Likewise at midnight in UTC
    #[arg(long, value_name = "N")]
    daily: Option<u16>,
    /// Likewise at the start of each Monday in UTC
    #[arg(long, value_name = "N")]
    weekly: Option<u16>,
    /// Take no further snapshots, and keep the existing ones
    #[arg(long, conflicts_with_all = ["hourly", "daily", "weekly"])]
    off: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// A snapshot in the JSON of `list`.
#[derive(Serialize)]
struct ListedSnapshot<'a> {
    bucket: &'a str,
    #[serde(flatten)]
    snapshot: &'a SnapshotStatus,
}

pub fn run(verb: SnapshotVerb, services: &mut Services, format: Format) -> Result<Report, IamError> {
    match verb {
        SnapshotVerb::Create { bucket, name } => create(services, &bucket, &name),
        SnapshotVerb::List { bucket: Some(bucket) } => {
            Ok(list(&[services.call::<GetBucketHistory>(&[&bucket], &())?]))
        }
        SnapshotVerb::List { bucket: None } => Ok(list(&services.call::<ListHistory>(&[], &())?.buckets)),
        SnapshotVerb::Diff(args) => diff(services, &args, format),
        SnapshotVerb::Delete { bucket, name, confirmation } => {
            confirmation
                .ask(&format!("The objects that only the snapshot {name} of {bucket} holds will be lost"))?;
            let done = services.call::<DeleteSnapshot>(&[&bucket, &name], &())?;
            Ok(Report::new(format!("Deleted the snapshot {name} of {bucket}."), done))
        }
        SnapshotVerb::Schedule(args) => schedule(services, &args),
        SnapshotVerb::Restore { .. } => Err(IamError::Usage(
            "another command restores snapshots\nhint: run `stria undo BUCKET --snapshot NAME`".to_owned(),
        )),
    }
}

fn create(services: &Services, bucket: &str, name: &str) -> Result<Report, IamError> {
    let snapshot =
        with_spinner("Taking the snapshot", || services.call::<CreateSnapshot>(&[bucket, name], &()))?;
    let alias = &snapshot.alias;
    let shown = format!(
        "Took the snapshot {name} of {bucket}. S3 clients read it as the bucket {alias}.\n\
         To list it:    aws s3 ls s3://{alias}/\n\
         To restore it: stria undo {bucket} --snapshot {name}"
    );
    Ok(Report::new(shown, &snapshot))
}

fn list(buckets: &[HistoryStatus]) -> Report {
    let mut table = Table::new("snapshots", &["bucket", "name", "created", "alias"]);
    let mut listed = Vec::new();
    let mut warnings = String::new();
    for HistoryStatus { bucket, snapshots, .. } in buckets {
        for snapshot in snapshots {
            let created = print_time(snapshot.created_ms / 1000);
            table.push(vec![json!(bucket), json!(snapshot.name), json!(created), json!(snapshot.alias)]);
            listed.push(ListedSnapshot { bucket, snapshot });
            if snapshot.is_damaged {
                let name = &snapshot.name;
                warnings += &format!(
                    "warning: {name} of {bucket} predates a disaster recovery, and may lack objects\n"
                );
            }
        }
    }
    Report::new(table.to_text() + &warnings, json!({ "snapshots": listed }))
}

/// The result of `diff`.
#[derive(Default, Serialize)]
struct DiffReport {
    added: u64,
    changed: u64,
    deleted: u64,
    /// The keys. They are collected only for JSON, because text is printed page by page.
    changes: Vec<KeyChange>,
}

impl DiffReport {
    /// Counts a change, and returns the word for its kind.
    fn count(&mut self, change: &KeyChange) -> &'static str {
        let (count, word) = match (change.old_size, change.new_size) {
            (None, _) => (&mut self.added, "added"),
            (_, None) => (&mut self.deleted, "deleted"),
            _ => (&mut self.changed, "changed"),
        };
        *count += 1;
        word
    }
}

fn diff(services: &Services, args: &DiffArgs, format: Format) -> Result<Report, IamError> {
    let mut report = DiffReport::default();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let query = [
            ("with", args.other.as_deref().unwrap_or_default()),
            ("prefix", args.prefix.as_deref().unwrap_or_default()),
            ("after", &after),
        ];
        let page = services.0.call_with::<DiffSnapshot>(&[&args.bucket, &args.name], &query, &())?;
        for change in page.changes {
            let word = report.count(&change);
            if format.json {
                report.changes.push(change);
                continue;
            }
            match writeln!(io::stdout(), "{word:<7} {}", print_key(&change.key)) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(Report::printed()),
                printed => printed.map_err(|error| format!("cannot print a change: {error}"))?,
            }
        }
        next = page.next;
    }
    let span = match &args.other {
        Some(other) => format!("From {} to {other}", args.name),
        None => format!("Since {}", args.name),
    };
    let DiffReport { added, changed, deleted, .. } = report;
    Ok(Report::new(format!("{span}: {added} added, {changed} changed, {deleted} deleted"), report))
}

fn counts(schedule: ScheduleSettings) -> [(&'static str, u16); 3] {
    [("hourly", schedule.hourly), ("daily", schedule.daily), ("weekly", schedule.weekly)]
}

/// Describes a schedule, as in `24 hourly, 7 daily`. Returns `None` if it takes no snapshots.
pub(super) fn print_schedule(schedule: ScheduleSettings) -> Option<String> {
    let periods = counts(schedule).into_iter().filter(|(_, count)| *count > 0);
    let words = Vec::from_iter(periods.map(|(period, count)| format!("{count} {period}")));
    (!words.is_empty()).then(|| words.join(", "))
}

/// Returns the number of existing snapshots that `wanted` deletes, beyond those that the new ones
/// replace.
fn surplus(status: &HistoryStatus, wanted: ScheduleSettings) -> usize {
    let of_period = |(period, count): (&str, u16)| {
        let existing = status.snapshots.iter().filter(|it| it.is_scheduled && it.name.starts_with(period));
        if count == 0 { 0 } else { existing.count().saturating_sub(count.into()) }
    };
    counts(wanted).into_iter().map(of_period).sum()
}

fn schedule(services: &Services, args: &ScheduleArgs) -> Result<Report, IamError> {
    let bucket = &args.bucket;
    let status = services.call::<GetBucketHistory>(&[bucket], &())?;
    let base = if args.off { ScheduleSettings::default() } else { status.schedule };
    let wanted = ScheduleSettings {
        hourly: args.hourly.unwrap_or(base.hourly),
        daily: args.daily.unwrap_or(base.daily),
        weekly: args.weekly.unwrap_or(base.weekly),
    };
    if wanted != status.schedule {
        if let surplus @ 1.. = surplus(&status, wanted) {
            let snapshots = counted(surplus, "older snapshot", "older snapshots");
            args.confirmation.ask(&format!("The new schedule will delete {snapshots} of {bucket}"))?;
        }
        services.call::<SetSchedule>(&[bucket], &wanted)?;
    }
    let shown = match print_schedule(wanted) {
        Some(periods) => format!("The schedule of {bucket} keeps these snapshots: {periods}."),
        None if status.snapshots.iter().any(|it| it.is_scheduled) => {
            format!("{bucket} has no schedule. Its existing snapshots stay until you delete them.")
        }
        None => format!("{bucket} has no schedule."),
    };
    Ok(Report::new(shown, wanted))
}
