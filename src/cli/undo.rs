//! `stria undo`: rolls a bucket back to the state that it had at a time or in a snapshot.
//!
//! Its steps are ordinary writes and deletions. Versioning or an undelete window keeps what they
//! replace, and a bucket with neither gets a snapshot first, so a rollback can itself be undone.
//!
//! The command keeps no state. The server plans the steps, and writes nothing to a key that has its
//! old content already, so an interrupted run is resumed by running it again.

#![expect(clippy::disallowed_types, reason = "a command has its own threads")]

use std::{
    io::IsTerminal,
    sync::{
        Mutex, MutexGuard,
        mpsc::{SyncSender, sync_channel},
    },
    time::{Duration, SystemTime},
};

use clap::{ArgGroup, Args, builder::NonEmptyStringValueParser};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use stria_api::{
    client::ApiClient,
    routes::{Call, CreateSnapshot, DeleteSnapshot, PlanUndo, RevertObject},
    snapshots::{Reversion, UndoPlan, UndoStep},
};
use stria_base::{
    counted,
    date::{parse_http, parse_iso},
};
use stria_client::{REQUEST_TIMEOUT, Request, RequestError, listing::Bucket, retry::Transient};

use crate::{
    flags::bucket_name,
    output::{Format, Outcome, Report, print_key, print_time, show},
    services::with_hint,
    target::Target,
};

const CONCURRENCY: usize = 16;
/// The most failures that the JSON report names, and the most doubts.
const NAMED_KEYS_MAX: usize = 100;
/// The number of keys that the server must have been unavailable for, to count as an outage.
const OUTAGE_KEYS: u64 = 10;
/// The lowest rate at which the server is expected to copy an object.
const COPY_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

const NOTES: &str = "--to needs an undelete window or versioning. A rollback can itself be undone. Run it again to resume it.\n\
    Exit codes: 0 complete; 1 failed; 3 some keys were not rolled back, or their state at that time is uncertain.";

#[derive(Args)]
#[command(after_help = NOTES, group = ArgGroup::new("state").args(["to", "snapshot"]).required(true))]
pub struct UndoArgs {
    /// Name of the bucket
    #[arg(value_parser = bucket_name)]
    bucket: String,
    /// The time, such as 2026-03-01T12:00:00Z, or how long ago it was, such as 90m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: Option<u64>,
    /// Roll back to this snapshot instead
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    snapshot: Option<String>,
    /// Copy the objects into this existing bucket, and delete nothing
    #[arg(long, value_name = "BUCKET", value_parser = bucket_name)]
    into: Option<String>,
    /// Restore objects even if more callers may then read them than could at that time
    #[arg(long)]
    allow_wider_access: bool,
    /// Do not first take a snapshot of a bucket that has neither an undelete window nor versioning
    #[arg(long)]
    no_snapshot: bool,
    /// Roll back only the keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Roll back only this key
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), conflicts_with = "prefix")]
    key: Option<String>,
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The numbers of keys.
#[derive(Default, Serialize)]
struct UndoReport {
    /// The time, in RFC 3339, unless a snapshot is restored.
    to: Option<String>,
    /// The name of that snapshot.
    snapshot: Option<String>,
    /// The name of the snapshot that this run has taken first, if it has.
    snapshot_before: Option<String>,
    /// Whether nothing has been changed. The counts are then those of a real run.
    dry_run: bool,
    /// Keys that got their old content back.
    restored: u64,
    /// Keys whose object lacks the grants that the ACL of the old one has.
    withheld_grants: u64,
    /// Keys that were deleted, because they did not exist then.
    deleted: u64,
    unchanged: u64,
    /// Unchanged keys whose object is archived, and may not have been so at that time.
    archived: u64,
    failed: u64,
    /// The first of those, with their errors.
    failures: Vec<(String, String)>,
    /// Keys whose state at that time is uncertain. They may also count as restored or deleted.
    uncertain: u64,
    /// The first of those, with the reasons.
    doubts: Vec<(String, String)>,
}

enum Change {
    None,
    Restore,
    Delete,
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

/// Returns seconds since 1970. A bare number is refused, because it could be either form.
fn parse_time(text: &str) -> Result<u64, &'static str> {
    let ago = || now_s().checked_sub(humantime::parse_duration(text).ok()?.as_secs());
    let time = parse_iso(text.as_bytes()).or_else(ago).filter(|time| *time <= now_s());
    time.ok_or("use a time in the past with its zone, such as 2026-03-01T12:00:00Z, or an age such as 90m")
}

impl UndoArgs {
    /// Adds the parameters that the plan and its steps share.
    fn qualify(&self, request: Request) -> Request {
        request
            .query_if("to", self.to.map(|to| to.to_string()).as_deref())
            .query_if("snapshot", self.snapshot.as_deref())
            .query_if("into", self.into.as_deref())
            .query_if("allow-wider-access", self.allow_wider_access.then_some("true"))
    }

    fn plan_request(&self) -> Request {
        self.qualify(PlanUndo::request(&[&self.bucket]))
            .query("prefix", self.key_prefix())
            .query_if("exact", self.key.as_ref().map(|_| "true"))
    }

    /// Returns the text with which all selected keys start.
    fn key_prefix(&self) -> &str {
        self.key.as_ref().unwrap_or(&self.prefix)
    }

    /// Returns the command that rolls the same keys of the destination back to `state`.
    fn reversal(&self, state: &str) -> String {
        let option = if self.key.is_some() { "--key" } else { "--prefix" };
        let keys = match self.key_prefix() {
            "" => String::new(),
            text => format!(" {option} '{}'", text.replace('\'', r"'\''")),
        };
        format!("stria undo {} {state}{keys}", self.into.as_ref().unwrap_or(&self.bucket))
    }

    /// Names the state that is restored.
    fn state(&self) -> String {
        self.to.map_or_else(
            || format!("the snapshot {}", self.snapshot.as_deref().unwrap_or_default()),
            print_time,
        )
    }

    /// Says how to resume. An age would mean another time in the next run.
    fn resumption(&self) -> String {
        let time = self.to.map(|to| format!(" with --to {}", print_time(to)));
        format!("run the command again{}", time.unwrap_or_default())
    }
}

pub fn run(args: UndoArgs, target: &Target, format: Format) -> Outcome {
    if args.into.as_ref() == Some(&args.bucket) {
        return Err("--into names the same bucket\nhint: omit it to roll the bucket back in place".into());
    }
    let client = target.client(CONCURRENCY + 1)?;
    let response = client.server.fetch(&args.plan_request());
    let response = response.map_err(|error| explain_refusal(&client, &args, error))?;
    let plan: UndoPlan = response.parse()?;
    warn_of_mistakes(&args, &plan);
    let date = response.headers.get("date").and_then(|date| parse_http(date.as_bytes()));
    let started_s = date.unwrap_or_else(now_s);
    // The command that takes this run back.
    let mut reversal = plan.is_reversible.then(|| args.reversal(&format!("--to {}", print_time(started_s))));
    let mut snapshot_before = None;
    let name = args.into.as_ref().unwrap_or(&args.bucket);
    let destination = Bucket { store: &client.server, name, is_versioned: false, owner: None };
    // A copy replaces nothing in an empty bucket.
    let is_empty = || matches!(destination.list(args.key_prefix()).next_key(), Ok(None));
    if !args.dry_run && (!plan.steps.is_empty() || plan.next.is_some()) {
        if !(plan.is_reversible || args.no_snapshot || args.into.is_some() && is_empty()) {
            let name = take_snapshot(&client, destination.name, started_s)?;
            reversal = Some(args.reversal(&format!("--snapshot {name}")));
            snapshot_before = Some(name);
        }
        eprintln!("Restoring the state of {}. If this is interrupted, {}.", args.state(), args.resumption());
        // The command of a later run would undo only the rest.
        reversal.iter().for_each(|command| eprintln!("The present state then comes back with: {command}"));
        // The new objects must be in a later second, so that a rollback to `started_s` omits them.
        std::thread::sleep(Duration::from_secs(1));
    }
    let report = undo(destination, &args, plan, args.dry_run && !format.json)
        .map_err(|error| format!("{error}\nhint: to resume, {}", args.resumption()))?;
    // A run that has changed nothing needs no snapshot. If it remains, the report names it.
    if let Some(name) =
        snapshot_before.as_ref().filter(|_| report.restored + report.deleted + report.failed == 0)
        && client.call::<DeleteSnapshot>(&[destination.name, name]).is_ok()
    {
        eprintln!("Nothing has changed, so that snapshot is deleted again.");
        snapshot_before = None;
    }
    let report = UndoReport { snapshot_before, ..report };
    let text = summarize(&args, &report, reversal.as_deref());
    Ok(Report::new(text, &report).with_problem(report.failed + report.uncertain > 0))
}

/// Warns if the first page of the plan suggests a wrong prefix or time. A prefix without keys is no
/// error, because an earlier run may have deleted them.
fn warn_of_mistakes(args: &UndoArgs, plan: &UndoPlan) {
    if !args.key_prefix().is_empty() && plan.steps.is_empty() && plan.unchanged == 0 && plan.next.is_none() {
        let relation = if args.key.is_some() { "" } else { "that starts with " };
        let text = print_key(args.key_prefix());
        eprintln!(
            "warning: found no key {relation}{text}\nhint: give it without the bucket's name or a leading slash"
        );
    }
    if plan.precedes_window {
        eprintln!(
            "warning: the undelete window does not reach back to {}, so a key without a version of that time counts as new\n\
             hint: `stria history status {}` shows how far it reaches",
            args.state(),
            args.bucket
        );
    }
}

/// Adds the remedy to the error of the first page of the plan.
fn explain_refusal(client: &ApiClient, args: &UndoArgs, error: RequestError) -> Box<dyn std::error::Error> {
    let is_missing = |name: &&String| {
        matches!(client.server.fetch_optional(&Request::new("HEAD", &format!("/{name}"))), Ok(None))
    };
    match args.into.as_ref().filter(|_| error.is("NoSuchBucket")).filter(is_missing) {
        Some(name) => {
            format!("there is no bucket {name}\nhint: create it, for example with `aws s3 mb s3://{name}`")
                .into()
        }
        None if error.is("InvalidBucketState") && error.to_string().contains("undelete window") => {
            let hint = "hint: restore a snapshot with --snapshot, or a backup with `stria restore`";
            format!("{}\n{hint}", client.explain(error)).into()
        }
        None => with_hint(client.explain(error).into()),
    }
}

/// Takes a snapshot of a bucket that would not keep what the rollback replaces. Returns its name.
fn take_snapshot(client: &ApiClient, bucket: &str, now_s: u64) -> Result<String, String> {
    let time = print_time(now_s).replace(['-', ':', 'Z'], "").replace('T', "-");
    let name = format!("before-undo-{time}");
    client.call::<CreateSnapshot>(&[bucket, &name]).map_err(|error| {
        format!(
            "cannot take a snapshot of {bucket}, without which this rollback could not be undone: {error}\n\
             hint: nothing was changed; pass --no-snapshot to roll back without one"
        )
    })?;
    eprintln!("Took the snapshot {name}, so that this rollback can be undone.");
    Ok(name)
}

fn summarize(args: &UndoArgs, report: &UndoReport, reversal: Option<&str>) -> String {
    let UndoReport { restored, deleted, unchanged, failed, uncertain, withheld_grants, .. } = *report;
    let (bucket, state) = (&args.bucket, args.state());
    let destination = args.into.as_ref().unwrap_or(bucket);
    let action = match (&args.into, args.dry_run) {
        (None, false) if failed > 0 => format!("Did not roll back all keys to {state}"),
        (None, false) => format!("Rolled back to {state}"),
        (None, true) => format!("Would roll back to {state}"),
        (Some(into), false) => format!("Copied {bucket} as of {state} into {into}"),
        (Some(into), true) => format!("Would copy {bucket} as of {state} into {into}"),
    };
    let mut text =
        format!("{action}: {restored} restored, {deleted} deleted, {unchanged} unchanged, {failed} failed");
    if uncertain > 0 {
        text += &format!(", {uncertain} uncertain");
    }
    if withheld_grants > 0 {
        text += &format!(
            "\nThe ACL grants of {} are withheld, because they may have been added later.\n\
             hint: to restore them too, run the command with --allow-wider-access",
            counted(withheld_grants, "object", "objects")
        );
    }
    if report.archived > 0 {
        text += &format!(
            "\n{} archived, which a rollback does not undo.\n\
             hint: RestoreObject makes them readable, and --into copies them with the class STANDARD",
            counted(report.archived, "unchanged object is", "unchanged objects are")
        );
    }
    if let Some(reversal) = reversal.filter(|_| !args.dry_run && restored + deleted > 0) {
        text += &format!("\nTo undo this run: {reversal}");
    }
    if let Some(name) = &report.snapshot_before {
        text +=
            &format!("\nOnce you no longer need that snapshot: stria snapshot delete {destination} {name}");
    }
    text
}

/// Hands each step of the server's plan to a worker, from `first_page` on. Stops at an outage.
fn undo(
    destination: Bucket<'_>,
    args: &UndoArgs,
    first_page: UndoPlan,
    lists_changes: bool,
) -> Result<UndoReport, RequestError> {
    let style = ProgressStyle::with_template("{spinner} {human_pos} keys ({elapsed})").expect("it is valid");
    let is_shown = std::io::stderr().is_terminal() && !lists_changes;
    let progress =
        if is_shown { ProgressBar::new_spinner().with_style(style) } else { ProgressBar::hidden() };
    let rollback = Rollback { destination, args, lists_changes, progress, tally: Mutex::default() };
    let (sender, receiver) = sync_channel::<UndoStep>(CONCURRENCY);
    let receiver = Mutex::new(receiver);
    let next = || receiver.lock().expect("no worker panics").recv().ok();
    let work = || {
        while let Some(step) = next() {
            if !rollback.is_stopped() {
                let outcome = rollback.carry_out(&step);
                rollback.print(&step, &outcome);
                rollback.tally().count(step, outcome);
            }
        }
    };
    let planned = std::thread::scope(|scope| {
        (0..CONCURRENCY).for_each(|_| drop(scope.spawn(work)));
        rollback.send_steps(first_page, sender)
    });
    rollback.progress.finish_and_clear();
    let Tally { report, outage, .. } = rollback.tally.into_inner().expect("no worker panics");
    outage.map_or(planned, Err)?;
    Ok(UndoReport {
        to: args.to.map(print_time),
        snapshot: args.snapshot.clone(),
        dry_run: args.dry_run,
        ..report
    })
}

/// The state that the threads of a rollback share.
struct Rollback<'a> {
    destination: Bucket<'a>,
    args: &'a UndoArgs,
    lists_changes: bool,
    progress: ProgressBar,
    tally: Mutex<Tally>,
}

impl Rollback<'_> {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().expect("no worker panics")
    }

    fn is_stopped(&self) -> bool {
        self.tally().outage.is_some()
    }

    /// Reads the plan page by page. The workers end when `sender` is dropped.
    fn send_steps(&self, mut plan: UndoPlan, sender: SyncSender<UndoStep>) -> Result<(), RequestError> {
        loop {
            self.tally().report.unchanged += plan.unchanged;
            self.tally().report.archived += plan.archived;
            self.progress.inc(plan.unchanged);
            for step in plan.steps {
                sender.send(step).expect("the receiver outlives the workers");
            }
            let Some(after) = plan.next.filter(|_| !self.is_stopped()) else { return Ok(()) };
            plan = self.destination.store.fetch(&self.args.plan_request().query("after", &after))?.parse()?;
        }
    }

    fn carry_out(&self, step: &UndoStep) -> Result<Change, RequestError> {
        let server = self.destination.store;
        match &step.version_id {
            Some(version_id) => {
                let mut request = self
                    .args
                    .qualify(RevertObject::request(&[&self.args.bucket, &step.key]))
                    .query("versionId", version_id)
                    .query("dry-run", &self.args.dry_run.to_string());
                request.timeout =
                    REQUEST_TIMEOUT + Duration::from_secs(step.size / COPY_BYTES_PER_SECOND_MIN);
                let reverted: Reversion = server.fetch(&request)?.parse()?;
                self.tally().report.withheld_grants += u64::from(reverted.has_withheld_grants);
                Ok(if reverted.is_changed { Change::Restore } else { Change::None })
            }
            None if !step.deletes => Ok(Change::None),
            None if self.args.dry_run => Ok(Change::Delete),
            None => server.fetch(&self.destination.key_request("DELETE", &step.key)).map(|_| Change::Delete),
        }
    }

    fn print(&self, step: &UndoStep, outcome: &Result<Change, RequestError>) {
        let key = print_key(&step.key);
        match outcome {
            Ok(Change::Restore) if self.lists_changes => show(&format!("restore {key}")),
            Ok(Change::Delete) if self.lists_changes => show(&format!("delete  {key}")),
            Ok(_) => {}
            Err(error) => self.progress.suspend(|| eprintln!("error: {key}: {error}")),
        }
        if let Some(doubt) = &step.doubt {
            self.progress.suspend(|| eprintln!("warning: {key}: {doubt}"));
        }
        self.progress.inc(1);
    }
}

/// The outcomes of the steps so far.
#[derive(Default)]
struct Tally {
    report: UndoReport,
    /// The number of keys for which the server, or a service behind it, was unavailable.
    unavailable: u64,
    /// The error that stops the rollback.
    outage: Option<RequestError>,
}

impl Tally {
    fn count(&mut self, step: UndoStep, outcome: Result<Change, RequestError>) {
        match outcome {
            Ok(Change::None) => self.report.unchanged += u64::from(step.doubt.is_none()),
            Ok(Change::Restore) => self.report.restored += 1,
            Ok(Change::Delete) => self.report.deleted += 1,
            Err(error) => self.count_failure(&step.key, error),
        }
        if let Some(doubt) = step.doubt {
            self.report.uncertain += 1;
            if self.report.doubts.len() < NAMED_KEYS_MAX {
                self.report.doubts.push((step.key, doubt));
            }
        }
    }

    /// Counts a request that has failed despite its retries. A success does not reset the count,
    /// because the outage of a key service or a tier affects only some keys.
    fn count_failure(&mut self, key: &str, error: RequestError) {
        self.report.failed += 1;
        if self.report.failures.len() < NAMED_KEYS_MAX {
            self.report.failures.push((key.to_owned(), error.to_string()));
        }
        // A corrupt object yields `InternalError` in every run, and must not block the other keys.
        if error.is_transient() && !error.is("InternalError") {
            self.unavailable += 1;
            if self.unavailable >= OUTAGE_KEYS || matches!(error, RequestError::Connection { .. }) {
                self.outage = Some(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(status: u16, code: &str) -> RequestError {
        RequestError::Refused {
            endpoint: String::new(),
            status,
            code: code.to_owned(),
            message: String::new(),
        }
    }

    #[test]
    fn outage_behind_the_server_stops_the_rollback() {
        let mut tally = Tally::default();
        for _ in 0..OUTAGE_KEYS {
            tally.count(UndoStep::default(), Ok(Change::Restore));
            tally.count(UndoStep::default(), Err(refusal(403, "AccessDenied")));
            tally.count(UndoStep::default(), Err(refusal(500, "InternalError")));
            assert!(tally.outage.is_none());
            tally.count(UndoStep::default(), Err(refusal(503, "ServiceUnavailable")));
        }
        assert!(tally.outage.is_some());
    }
}
