//! The text that `stria bucket` and `stria cluster` print about erasure-coded objects.

use std::{fmt::Write, time::Duration};

use serde_json::json;
use stria_api::{
    cluster::ClusterStatus,
    erasure::{BucketErasureStatus, Damage, ErasureStatus, ReencodeProgress},
};
use stria_base::{counted, units::print_size};

use crate::{offline::Progress, output::Outcome, table::Table};

/// Time between two requests for the progress of a re-encoding.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The causes of a delay are shown after this many requests in a row have found the same progress.
const STALLED_POLLS: u32 = 15;
/// The causes that the server does not report.
const OTHER_DELAYS: &str =
    "the work yields to rebuilds and clients, and waits for the downloads of deleted objects";

/// Polls a bucket with `read` until `progress_of` finds its re-encoding or compaction done, and
/// shows a progress bar.
///
/// # Errors
/// Those of `read` and `progress_of`.
#[expect(clippy::disallowed_methods, reason = "a command-line tool may block")]
pub fn wait_until_rewritten(
    label: &'static str,
    read: impl Fn() -> Outcome<BucketErasureStatus>,
    progress_of: impl Fn(&BucketErasureStatus) -> Result<ReencodeProgress, &'static str>,
) -> Outcome<()> {
    let (mut bar, mut total) = (Progress::new(label, 0), 0);
    let (mut last, mut unchanged_polls) = (None, 0);
    loop {
        let status = read()?;
        let progress = progress_of(&status)?;
        unchanged_polls = if last.replace(progress) == Some(progress) { unchanged_polls + 1 } else { 0 };
        if unchanged_polls == STALLED_POLLS {
            bar.end();
            eprintln!("warning: no progress for {STALLED_POLLS} seconds; still waiting");
            status.delays.iter().for_each(|delay| eprintln!("hint: {delay}"));
            if status.delays.is_empty() {
                eprintln!("hint: {OTHER_DELAYS}");
            }
        }
        total = total.max(progress.remaining_bytes);
        bar.set((total - progress.remaining_bytes) >> 20, total >> 20);
        if progress.is_done() {
            bar.end();
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Renders the output of `stria bucket erasure` and `stria bucket reencode`.
#[must_use]
pub fn render_bucket(status: &BucketErasureStatus) -> String {
    let form = match &status.profile {
        Some(profile) => format!(
            "new objects from {} are erasure coded with {profile}",
            print_size(status.threshold_bytes)
        ),
        None => "new objects are replicated".to_owned(),
    };
    let source = status
        .erasure
        .as_ref()
        .map_or("the cluster's setting".to_owned(), |own| format!("its own setting: {own}"));
    let existing = match status.reencode {
        None if status.is_packed => "other existing objects keep their form".to_owned(),
        None => "existing objects keep their form".to_owned(),
        Some(progress) if progress.is_done() => "all existing objects are in that form".to_owned(),
        Some(ReencodeProgress { pgs_unchecked: 0, remaining_bytes }) => {
            format!("re-encoding: {} left", print_size(remaining_bytes))
        }
        Some(progress) => {
            format!("re-encoding: waiting for {} PGs to count their objects", progress.pgs_unchecked)
        }
    };
    let packing = match (status.is_packed, status.packing) {
        (true, _) => "objects from 4 KiB to 1 MiB are packed after ten minutes\n",
        (false, Some(false)) => "small objects are not packed (its own setting)\n",
        (false, _) if status.profile.is_some() => "small objects are not packed (the cluster's setting)\n",
        (false, Some(true)) => "small objects are not packed, because that needs erasure coding\n",
        (false, None) => "",
    };
    format!("bucket {}: {form} ({source})\n{packing}{existing}", status.bucket)
}

/// Renders the output of `stria bucket compact`.
#[must_use]
pub fn render_compaction(status: &BucketErasureStatus) -> String {
    let bucket = &status.bucket;
    let state = match status.compaction.unwrap_or_default() {
        progress if !progress.is_done() => "is being compacted; follow it with `stria cluster status`",
        _ if status.is_packed => {
            "is compacted: its small objects are packed wherever enough share a PG, and no pack holds a deleted one"
        }
        _ => "is compacted: no pack holds a deleted object",
    };
    let hint = match (status.is_packed, &status.profile) {
        (true, _) => String::new(),
        (false, None) => {
            "\nhint: small objects are packed only where large ones are erasure coded".to_owned()
        }
        (false, Some(_)) => {
            format!(
                "\nhint: to pack its small objects, run `stria bucket erasure {bucket} --packing on` first"
            )
        }
    };
    format!("bucket {bucket} {state}{hint}")
}

/// Renders the damaged objects that are history, or the others. It is empty if there are none.
fn damage_table(title: &'static str, damage: &Damage, is_history: bool) -> String {
    let mut table = Table::new(title, &["bucket", "key", "version"]);
    for object in damage.objects.iter().filter(|object| object.is_history == is_history) {
        table.push(vec![json!(object.bucket), json!(object.key), json!(object.version_id)]);
    }
    if table.is_empty() { String::new() } else { table.to_text() }
}

/// Renders the output of `stria cluster damage`.
#[must_use]
pub fn render_damage(damage: &Damage) -> String {
    let mut text = match damage.unreadable_bodies {
        0 => "no unreadable erasure-coded objects were found\n".to_owned(),
        count => {
            let tables = damage_table("objects", damage, false)
                + &damage_table("overwritten or deleted objects in the history", damage, true);
            let hint = "hint: if their drives are only down, bring them back; otherwise restore the objects from elsewhere";
            let unlisted = match (damage.objects.len() as u64) < count {
                true => {
                    "note: the count also has parts, objects beyond the first 10,000, and until \
                    `stria cluster recover --resume` those that were deleted or overwritten\n"
                }
                false => "",
            };
            format!(
                "{tables}{} too few readable fragments\n{unlisted}{hint}\n",
                counted(count, "object or part has", "objects or parts have")
            )
        }
    };
    if damage.pgs_unchecked > 0 {
        let _ = writeln!(
            text,
            "warning: {} PGs are unavailable or still being checked\nhint: see `stria cluster status`, and try again",
            damage.pgs_unchecked
        );
    }
    text
}

/// Says that the sizes of coded objects are lower bounds while PGs count them. The warning about
/// unavailable PGs says so too.
pub(super) fn render_uncounted(status: &ClusterStatus) -> String {
    if status.pgs_uncounted == 0 || status.pgs_unavailable > 0 || status.erasure.fragments == 0 {
        return String::new();
    }
    let pgs = counted(status.pgs_uncounted, "PG is", "PGs are");
    format!("more erasure-coded objects may be degraded or unreadable: {pgs} still being checked\n")
}

/// Renders the lines of `stria cluster status` about coded objects. There are none without them.
pub(super) fn render_erasure(status: &ErasureStatus, pgs_unevacuated: usize) -> String {
    let (mut text, total) = (String::new(), status.bytes_by_margin.values().sum());
    if let Some(margin) = status.margin {
        let _ = write!(text, "erasure-coded objects: {}", print_size(total));
        if status.degraded_bytes > 0 {
            // Degraded objects are counted less often, and may have been deleted since.
            let _ = write!(text, ", {} degraded", print_size(status.degraded_bytes.min(total)));
        }
        let _ = match margin {
            ..0 => writeln!(
                text,
                "\nwarning: {} UNREADABLE\nhint: list them with `stria cluster damage`",
                counted(status.unreadable_bodies, "object or part is", "objects or parts are")
            ),
            0 => writeln!(
                text,
                "; {} WITHOUT REDUNDANCY",
                print_size(status.bytes_by_margin.get("0").copied().unwrap_or(0))
            ),
            _ => writeln!(text),
        };
    }
    if status.packed_bytes + status.dead_bytes + status.unpacked_bytes > 0 {
        let [packed, dead, waiting] =
            [status.packed_bytes, status.dead_bytes, status.unpacked_bytes].map(print_size);
        let _ = writeln!(text, "packs: {packed} live, {dead} dead; {waiting} waiting to be packed");
    }
    if status.inconsistent_packs > 0 {
        let packs = counted(status.inconsistent_packs, "pack disagrees", "packs disagree");
        let hint = "the server's log names the PGs; run `stria scrub --deep`, and report this as a bug";
        let _ =
            writeln!(text, "warning: {packs} with the index; some objects may be unreadable\nhint: {hint}");
    }
    text += &render_repairs(status);
    if pgs_unevacuated > 0 && status.margin.is_some() {
        let _ =
            writeln!(text, "removal: {pgs_unevacuated} PGs may still have fragments on the leaving drives");
    }
    if status.unplaced_bytes > 0 && status.unconverted_bytes == 0 {
        let problem = format!("no drive can take {} of missing fragments", print_size(status.unplaced_bytes));
        let hint =
            "they wait for a drive that is up, in sync and has space; see `stria drive replace` and `add`";
        let _ = writeln!(text, "warning: {problem}\nhint: {hint}");
    }
    text
}

/// Renders the progress of rebuilds, moves and conversions.
pub(super) fn render_repairs(status: &ErasureStatus) -> String {
    let mut text = String::new();
    let rate = status.repair_bytes_per_second;
    let mut line = |label: &str, bytes: u64, what: &str, earlier_bytes: u64| {
        let _ = write!(text, "{label}: {} of fragments {what}", print_size(bytes));
        if rate > 0 {
            let seconds = (earlier_bytes + bytes).div_ceil(rate);
            let left = humantime::format_duration(Duration::from_secs(seconds));
            let _ = write!(text, ", at {}/s; about {left} left", print_size(rate));
        }
        text.push('\n');
    };
    if status.rebuild_bytes > 0 {
        line("rebuild", status.rebuild_bytes, "to restore", 0);
    }
    if status.repair_bytes > status.rebuild_bytes {
        line("repair", status.repair_bytes - status.rebuild_bytes, "to move", status.rebuild_bytes);
    }
    if status.unconverted_bytes > 0 {
        // Each PG counts them only when it is scanned.
        let left = print_size(status.unconverted_bytes);
        let _ = writeln!(text, "conversion: at least {left} of objects to rewrite");
    }
    text
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use stria_placement::ErasureStats;

    use super::*;

    #[test]
    fn status_shows_redundancy_and_repair_progress() {
        assert_eq!(render_erasure(&ErasureStatus::default(), 5), "");
        let stats = ErasureStats {
            bytes_by_margin: [0, 1 << 30, 2 << 30, 7 << 30, 0, 0],
            degraded_bytes: 3 << 30,
            repair_bytes: 900 << 20,
            repair_bytes_per_s: 10 << 20,
            unplaced_bytes: 100 << 20,
            ..ErasureStats::default()
        };
        expect![[r#"
            erasure-coded objects: 10 GiB, 3 GiB degraded; 1 GiB WITHOUT REDUNDANCY
            repair: 900 MiB of fragments to move, at 10 MiB/s; about 1m 30s left
            removal: 5 PGs may still have fragments on the leaving drives
            warning: no drive can take 100 MiB of missing fragments
            hint: they wait for a drive that is up, in sync and has space; see `stria drive replace` and `add`
        "#]]
        .assert_eq(&render_erasure(&ErasureStatus::from(&stats), 5));
        let stats = ErasureStats { rebuild_bytes: 200 << 20, ..stats };
        assert_eq!(
            render_repairs(&ErasureStatus::from(&stats)),
            "rebuild: 200 MiB of fragments to restore, at 10 MiB/s; about 20s left\n\
             repair: 700 MiB of fragments to move, at 10 MiB/s; about 1m 30s left\n"
        );
    }
}
