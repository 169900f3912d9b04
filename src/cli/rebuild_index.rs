//! `stria tools rebuild-index`: rebuilds the index from valid runs and the log.
//!
//! It locks the data directory. The old index stays valid until the new checkpoint is complete, so
//! a crash changes nothing. Runs on a single core.

use std::path::Path;

use clap::Args;
use serde_json::json;
use stria_base::counted;
use stria_store::{RebuildReport, rebuild};

use crate::{
    error::OfflineError,
    offline::{freeze_ledgers, hold, open_disks, write_index},
    output::{Outcome, Report},
    target::Target,
};

#[derive(Args, Clone, Copy)]
pub struct RebuildArgs {
    /// Ignore checkpoints and use only the log
    #[arg(long)]
    from_log: bool,
    /// Report the result without writing anything
    #[arg(long)]
    dry_run: bool,
}

pub fn run(args: RebuildArgs, target: &Target) -> Outcome {
    let report = rebuild_index(target.only_drive()?, args)?;
    let mut lines = lines(&report);
    lines.extend(args.dry_run.then(|| "dry run: nothing was written".to_owned()));
    let numbers = |pgs: &[stria_base::PgId]| Vec::from_iter(pgs.iter().map(|pg| pg.0));
    let json = json!({
        "kept_pgs": report.kept.len(),
        "rebuilt_pgs": report.rebuilt.len(),
        "rows": report.rows,
        "incomplete_pgs": numbers(&report.incomplete),
        "pgs_that_may_have_deleted_objects": numbers(&report.may_have_deleted),
        "is_dry_run": args.dry_run,
    });
    Ok(Report::lines(lines, json).with_problem(!report.incomplete.is_empty()))
}

/// Rebuilds the index of the store on `drive`.
///
/// # Errors
/// When the store cannot be read or written; its index is then as it was.
fn rebuild_index(drive: &Path, args: RebuildArgs) -> Result<RebuildReport, OfflineError> {
    let mut opened = hold(drive)?;
    if !args.dry_run {
        opened.require_all_volumes()?;
        freeze_ledgers(drive)?;
    }
    let (uuid, paths) = (opened.uuid(), opened.paths.clone());
    let pg_count = opened.record.as_ref().map_or(0, |record| record.pg_count);
    opened.on_core(!args.dry_run, async move |env| {
        let disks = open_disks(&env, &paths).await?;
        let (replayed, report) = rebuild(&env, uuid, disks.clone(), !args.from_log).await?;
        if !args.dry_run {
            write_index(&env, pg_count, disks, replayed, &[]).await?;
        }
        Ok(report)
    })
}

/// Formats the result as text.
fn lines(report: &RebuildReport) -> Vec<String> {
    let numbers = |pgs: &[stria_base::PgId]| {
        let numbers: Vec<String> = pgs.iter().map(|pg| pg.0.to_string()).collect();
        numbers.join(", ")
    };
    let mut lines = vec![
        format!("kept            {} PGs with a valid checkpoint", report.kept.len()),
        format!(
            "rebuilt         {} from the log, {}",
            counted(report.rebuilt.len(), "PG", "PGs"),
            counted(report.rows, "row", "rows")
        ),
    ];
    if !report.incomplete.is_empty() {
        lines.push(format!(
            "incomplete      PGs {}: log frames are lost, so objects may be missing; in a cluster, start the server, and the drive recovers from its peers; otherwise they stay read-only until you run `stria fsck --repair --accept-loss PG`",
            numbers(&report.incomplete)
        ));
    }
    if !report.may_have_deleted.is_empty() {
        lines.push(format!(
            "note            PGs {}: deleted objects may have reappeared, because the shard count has changed and log compaction has dropped their deletion records",
            numbers(&report.may_have_deleted)
        ));
    }
    lines
}
