//! `stria history`: shows and purges what buckets keep of overwritten and deleted objects, and sets
//! their undelete windows.

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use serde::Serialize;
use serde_json::json;
use stria_api::{
    routes::*,
    snapshots::{DefaultWindow, HistoryList, HistoryStatus, HistoryUsage, RemainingCopies, WindowSettings},
};
use stria_base::{counted, units::print_size};
use stria_config::{WINDOW_RULE, parse_window, print_duration};

use super::{LONG_TIMEOUT, Services, snapshot::print_schedule, with_spinner};
use crate::{
    bucket::wait_for_compaction,
    flags::{Confirmation, bucket_name},
    iam::IamError,
    output::{Report, print_key, print_time},
    table::Table,
    target::Target,
};

#[derive(Subcommand)]
pub enum HistoryVerb {
    /// Show windows, schedules, and the space that history holds. Exit codes: 0 complete; 1 failed;
    /// 3 the space is unknown
    #[command(aliases = ["list", "show"])]
    Status {
        /// Name of the bucket [default: all buckets, which only the operator may list]
        #[arg(value_parser = bucket_name)]
        bucket: Option<String>,
    },
    /// Set the time for which a bucket keeps whatever is overwritten or deleted
    #[command(override_usage = "stria history window [OPTIONS] <BUCKET> <TIME>\n       \
                                stria history window [OPTIONS] --default <TIME>")]
    Window(WindowArgs),
    /// Destroy the history of a bucket or of one key, and free its space. Exit codes: 0 complete;
    /// 1 failed; 3 the bucket, its history or its packs may still hold the key
    Purge(PurgeArgs),
}

#[derive(Args)]
pub struct WindowArgs {
    /// Name of the bucket
    #[arg(value_parser = bucket_name, required_unless_present = "default")]
    bucket: Option<String>,
    /// The length of the window, such as 24h or 7d, or off
    #[arg(value_name = "TIME", value_parser = window_seconds, required_unless_present = "default")]
    length: Option<u64>,
    /// Whether a full store refuses writes that need history, or evicts the oldest history
    /// (operator only) [default: as before, and at first refuse]
    #[arg(long, value_name = "ACTION", value_parser = ["refuse", "evict"])]
    when_full: Option<String>,
    /// Set the window of buckets that are created from now on instead (operator only)
    #[arg(long, value_name = "TIME", value_parser = window_seconds, conflicts_with_all = ["bucket", "length", "when_full"])]
    default: Option<u64>,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Args)]
pub struct PurgeArgs {
    /// Name of the bucket
    #[arg(value_parser = bucket_name)]
    bucket: String,
    /// Purge only what was overwritten or deleted at least this long ago, such as 12h
    #[arg(long, value_name = "TIME", value_parser = age_seconds)]
    older_than: Option<u64>,
    /// Also delete the snapshots, or those of that age
    #[arg(long)]
    snapshots: bool,
    /// Purge all history of this key instead, even from snapshots, and compact the bucket's packs
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), conflicts_with_all = ["older_than", "snapshots"])]
    key: Option<String>,
    /// Do not wait for that compaction, which continues in the background
    #[arg(long, requires = "key", conflicts_with_all = ["older_than", "snapshots"])]
    no_wait: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn window_seconds(text: &str) -> Result<u64, &'static str> {
    parse_window(text).ok_or(WINDOW_RULE)
}

fn age_seconds(text: &str) -> Result<u64, &'static str> {
    parse_window(text).filter(|seconds| *seconds > 0).ok_or("use a time with its unit, such as 12h or 7d")
}

pub fn run(verb: HistoryVerb, services: &mut Services, target: &Target) -> Result<Report, IamError> {
    match verb {
        HistoryVerb::Status { bucket: Some(bucket) } => {
            let status = services.call::<GetBucketHistory>(&[&bucket], &())?;
            let shown = render_buckets(std::slice::from_ref(&status));
            Ok(Report::new(shown, &status).with_problem(status.usage.is_none()))
        }
        HistoryVerb::Status { bucket: None } => {
            let list = services.call::<ListHistory>(&[], &())?;
            let is_partial = list.buckets.iter().any(|status| status.usage.is_none());
            Ok(Report::new(render_store(&list), &list).with_problem(is_partial))
        }
        HistoryVerb::Window(WindowArgs { default: Some(seconds), .. }) => {
            let stored = services.call::<SetDefaultWindow>(&[], &DefaultWindow { seconds })?;
            Ok(Report::new(render_default(stored.seconds) + " Existing buckets keep their settings.", stored))
        }
        HistoryVerb::Window(args) => set_window(services, &args),
        HistoryVerb::Purge(args) => purge(services, target, &args),
    }
}

fn render_default(seconds: u64) -> String {
    match seconds {
        0 => "New buckets get no undelete window.".to_owned(),
        _ => format!("New buckets get an undelete window of {}.", print_duration(seconds)),
    }
}

fn render_store(list: &HistoryList) -> String {
    let mut shown = render_buckets(&list.buckets) + &render_default(list.default_window_s);
    if list.running_backups > 0 {
        let backups = counted(list.running_backups, "running backup holds", "running backups hold");
        shown += &format!("\n{backups} history in all buckets.");
    }
    shown
}

fn render_buckets(buckets: &[HistoryStatus]) -> String {
    let columns =
        &["bucket", "window", "reaches back to", "when full", "schedule", "snapshots", "objects", "bytes"];
    let mut table = Table::new("history", columns);
    for status in buckets {
        let window = Some(status.window).filter(|window| window.seconds > 0);
        table.push(vec![
            json!(status.bucket),
            json!(window.map_or_else(|| "off".to_owned(), |window| print_duration(window.seconds))),
            json!(status.window_start_ms.map(|start_ms| print_time(start_ms / 1000))),
            json!(window.map(|window| if window.evicts_when_full { "evict" } else { "refuse" })),
            json!(print_schedule(status.schedule)),
            json!(status.snapshots.len()),
            json!(status.usage.map(|usage| usage.objects)),
            json!(status.usage.map(|usage| usage.bytes)),
        ]);
    }
    let mut shown = table.to_text();
    if buckets.iter().any(|status| status.usage.is_none()) {
        shown +=
            "warning: some PGs are unavailable, so their history is not counted\nhint: run `stria status`\n";
    }
    shown
}

fn set_window(services: &Services, args: &WindowArgs) -> Result<Report, IamError> {
    let (bucket, seconds) = args.bucket.as_ref().zip(args.length).expect("clap requires both");
    if seconds == 0 && args.when_full.is_some() {
        return Err("--when-full has no effect without a window\nhint: omit it".to_owned().into());
    }
    let old = services.call::<GetBucketHistory>(&[bucket], &())?.window;
    if seconds < old.seconds {
        let age =
            if seconds > 0 { format!(" more than {} ago", print_duration(seconds)) } else { String::new() };
        args.confirmation.ask(&format!(
            "The objects of {bucket} that were overwritten or deleted{age} will be lost, unless a snapshot holds them"
        ))?;
    }
    let evicts = args.when_full.as_ref().map_or(old.evicts_when_full, |action| action == "evict");
    let wanted = WindowSettings { seconds, evicts_when_full: evicts && seconds > 0 };
    let window = services.call::<SetWindow>(&[bucket], &wanted)?;
    if window.seconds == 0 {
        return Ok(Report::new(format!("{bucket} has no undelete window."), window));
    }
    let when_full = match window.evicts_when_full {
        true => "A full store evicts the oldest history.",
        false => "A full store refuses writes instead of dropping history.",
    };
    let shown = format!(
        "{bucket} keeps whatever is overwritten or deleted for {}. {when_full}\n\
         To bring objects back: stria undo {bucket} --to TIME",
        print_duration(window.seconds)
    );
    Ok(Report::new(shown, window))
}

/// The sum of the steps of a purge.
#[derive(Default, Serialize)]
struct PurgeReport {
    removed: HistoryUsage,
    kept: HistoryUsage,
    deleted_snapshots: usize,
    /// The other copies of a single key.
    remaining: Option<RemainingCopies>,
}

impl PurgeArgs {
    fn consequence(&self) -> String {
        let bucket = &self.bucket;
        if let Some(key) = &self.key {
            let key = print_key(key);
            return format!("All history of {key} in {bucket} will be lost, also from snapshots");
        }
        let age = self.older_than.map(|age| format!(" more than {} ago", print_duration(age)));
        let snapshots = match (self.snapshots, &age) {
            (false, _) => "unless a snapshot holds them",
            (true, None) => "and so will all its snapshots",
            (true, Some(_)) => "and so will its snapshots of that age",
        };
        let age = age.unwrap_or_default();
        format!("The objects of {bucket} that were overwritten or deleted{age} will be lost, {snapshots}")
    }

    /// Takes all steps of the purge.
    fn carry_out(&self, services: &Services) -> Result<PurgeReport, IamError> {
        let older_than = crate::admin::parameter(self.older_than);
        let mut report = PurgeReport::default();
        let mut next = Some(String::new());
        while let Some(after) = next {
            let query = [
                ("older-than", &*older_than),
                ("snapshots", if self.snapshots { "true" } else { "" }),
                ("key", self.key.as_deref().unwrap_or_default()),
                ("after", &after),
            ];
            let page = services.0.call_with::<PurgeHistory>(&[&self.bucket], &query, &())?;
            for (sum, part) in [(&mut report.removed, page.removed), (&mut report.kept, page.kept)] {
                sum.objects += part.objects;
                sum.bytes += part.bytes;
            }
            report.deleted_snapshots += page.deleted_snapshots;
            report.remaining = page.remaining;
            next = page.next;
        }
        Ok(report)
    }
}

fn print_usage(usage: HistoryUsage) -> String {
    format!("{} ({})", counted(usage.objects, "object", "objects"), print_size(usage.bytes))
}

fn purge(services: &mut Services, target: &Target, args: &PurgeArgs) -> Result<Report, IamError> {
    let bucket = &args.bucket;
    args.confirmation.ask(&args.consequence())?;
    services.0.timeout = LONG_TIMEOUT;
    let mut report = with_spinner(&format!("Purging {bucket}"), || args.carry_out(services))?;
    let mut lines = vec![format!("Purged {} from the history of {bucket}.", print_usage(report.removed))];
    if report.removed.bytes > 0 && args.key.is_none() {
        lines.push("The drives may take a minute to show the free space.".to_owned());
    }
    if args.snapshots {
        lines.push(format!("Deleted {}.", counted(report.deleted_snapshots, "snapshot", "snapshots")));
    }
    if args.key.is_some() && report.removed.objects == 0 {
        lines.push("hint: --key takes one exact key, not a prefix".to_owned());
    }
    if report.kept.objects > 0 {
        lines.push(format!("Snapshots, backups or the window still hold {}.", print_usage(report.kept)));
        if !args.snapshots && args.older_than.is_none() && args.key.is_none() {
            lines.push(
                "hint: --snapshots also deletes the bucket's snapshots, but not that of a running backup"
                    .to_owned(),
            );
        }
    }
    let mut has_problem = args.key.is_some() && report.kept.objects > 0;
    if let Some(remaining) = &mut report.remaining {
        // Snapshots that see a live version keep showing it.
        has_problem |= remaining.is_live;
        if remaining.is_compacting && !args.no_wait {
            match wait_for_compaction(target, bucket) {
                Ok(()) => {
                    remaining.is_compacting = false;
                    lines.push("No pack of the bucket holds a deleted object.".to_owned());
                }
                Err(error) => {
                    has_problem = true;
                    eprintln!("warning: cannot wait for the compaction of the packs: {error}");
                }
            }
        }
        lines.push(render_remaining(bucket, *remaining));
    }
    Ok(Report::lines(lines, json!(report)).with_problem(has_problem))
}

/// Lists the places that may still have the bytes of a purged key.
fn render_remaining(bucket: &str, remaining: RemainingCopies) -> String {
    let packs =
        format!("Packs keep it until their compaction ends. `stria bucket compact {bucket}` waits for that.");
    let places = [
        (remaining.is_live, "The key still has an object or versions. Delete them, and purge the key again."),
        (remaining.is_compacting, &packs),
        (true, "Existing backups keep it until they are pruned."),
        (remaining.has_tiers, "A segment of a cold tier keeps it until the segment is rewritten or deleted."),
        (
            remaining.is_replicated,
            "Replicas in other buckets or sites have their own history. Purge it there too.",
        ),
        (true, "The drives keep freed bytes until their space is reused."),
    ];
    let lines = places.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| format!("\n- {text}"));
    format!("Copies of the key may remain:{}", String::from_iter(lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_of_a_key_names_only_the_copies_that_may_exist() {
        let all =
            RemainingCopies { is_live: true, is_compacting: true, has_tiers: true, is_replicated: true };
        let (fewest, most) =
            (render_remaining("docs", RemainingCopies::default()), render_remaining("docs", all));
        assert!(fewest.contains("backups"));
        for place in ["versions", "stria bucket compact docs", "cold tier", "Replicas"] {
            assert!(most.contains(place) && !fewest.contains(place), "{place}");
        }
    }
}
