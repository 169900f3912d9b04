//! `stria undo`: rolls a versioned bucket back to the state that it had at a time.
//!
//! It only adds versions and delete markers, so it can itself be undone. It keeps no state. The
//! server plans the steps, and adds no version to a key that has its old content already, so an
//! interrupted run is resumed by running it again.

#![expect(clippy::disallowed_types, reason = "a command has its own threads")]

use std::{
    io::IsTerminal,
    sync::{
        Mutex, MutexGuard,
        mpsc::{SyncSender, sync_channel},
    },
    time::{Duration, SystemTime},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use stria_api::{
    routes::{Call, PlanUndo, RevertObject},
    tiers::{Reversion, UndoPlan, UndoStep},
};
use stria_base::date::{parse_http, parse_iso};
use stria_client::{REQUEST_TIMEOUT, RequestError, listing::Bucket, retry::Transient};

use crate::{
    output::{Format, Outcome, Report, show},
    target::Target,
};

const CONCURRENCY: usize = 16;
/// The most failures that the JSON report names, and the most doubts.
const NAMED_KEYS_MAX: usize = 100;
/// The number of keys that the server must have been unavailable for, to count as an outage.
const OUTAGE_KEYS: u64 = 10;
/// The lowest rate at which the server is expected to copy an object.
const COPY_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

const VERSIONING_HINT: &str = "\nhint: attach a policy that allows s3:GetBucketVersioning, such as readwrite";

const NOTES: &str = "It only adds versions and delete markers, so it can itself be undone. Run it again to resume it.\n\
    Exit codes: 0 complete; 1 failed; 3 some keys were not rolled back, or their state at that time is uncertain.";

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
    let unreadable = |error: RequestError| {
        let is_denied = error.is("AccessDenied");
        let hint = if is_denied { VERSIONING_HINT } else { "" };
        format!("cannot read the versioning of {}: {error}{hint}", args.bucket)
    };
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
    let UndoReport { to, restored, deleted, unchanged, failed, uncertain, .. } = &report;
    let verb = if args.dry_run { "Would roll" } else { "Rolled" };
    let mut text = format!(
        "{verb} back to {to}: {restored} restored, {deleted} deleted, {unchanged} unchanged, {failed} failed"
    );
    if *uncertain > 0 {
        text += &format!(", {uncertain} uncertain");
    }
    if !args.dry_run && restored + deleted > 0 {
        text += &format!("\nTo undo that, run the command with --to {}", print_time(started_s));
    }
    Ok(Report::new(text, &report).with_problem(failed + uncertain > 0))
}

/// Hands each step of the server's plan to a worker. Stops at an outage.
fn undo(bucket: Bucket<'_>, args: &UndoArgs, lists_changes: bool) -> Result<UndoReport, RequestError> {
    let style = ProgressStyle::with_template("{spinner} {human_pos} keys ({elapsed})").expect("it is valid");
    let is_shown = std::io::stderr().is_terminal() && !lists_changes;
    let progress =
        if is_shown { ProgressBar::new_spinner().with_style(style) } else { ProgressBar::hidden() };
    let rollback = Rollback { bucket, args, lists_changes, progress, tally: Mutex::default() };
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
        rollback.send_steps(sender)
    });
    rollback.progress.finish_and_clear();
    let Tally { report, outage, .. } = rollback.tally.into_inner().expect("no worker panics");
    outage.map_or(planned, Err)?;
    Ok(UndoReport { to: print_time(args.to), ..report })
}

/// The state that the threads of a rollback share.
struct Rollback<'a> {
    bucket: Bucket<'a>,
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
    fn send_steps(&self, sender: SyncSender<UndoStep>) -> Result<(), RequestError> {
        let request = PlanUndo::request(&[self.bucket.name])
            .query("to", &self.args.to.to_string())
            .query("prefix", &self.args.prefix);
        let mut after = None::<String>;
        loop {
            let page = request.clone().query_if("after", after.as_deref());
            let plan: UndoPlan = self.bucket.store.fetch(&page)?.parse()?;
            self.tally().report.unchanged += plan.unchanged;
            self.progress.inc(plan.unchanged);
            for step in plan.steps {
                sender.send(step).expect("the receiver outlives the workers");
            }
            after = plan.next;
            if after.is_none() || self.is_stopped() {
                return Ok(());
            }
        }
    }

    fn carry_out(&self, step: &UndoStep) -> Result<Change, RequestError> {
        let server = self.bucket.store;
        match &step.version_id {
            Some(version_id) => {
                let mut request = RevertObject::request(&[self.bucket.name, &step.key])
                    .query("versionId", version_id)
                    .query("dry-run", &self.args.dry_run.to_string());
                request.timeout =
                    REQUEST_TIMEOUT + Duration::from_secs(step.size / COPY_BYTES_PER_SECOND_MIN);
                let reverted: Reversion = server.fetch(&request)?.parse()?;
                Ok(if reverted.is_changed { Change::Restore } else { Change::None })
            }
            None if !step.deletes => Ok(Change::None),
            None if self.args.dry_run => Ok(Change::Delete),
            None => server.fetch(&self.bucket.key_request("DELETE", &step.key)).map(|_| Change::Delete),
        }
    }

    fn print(&self, step: &UndoStep, outcome: &Result<Change, RequestError>) {
        let key = step.key.escape_debug();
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
