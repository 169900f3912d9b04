//! `stria rebuild-index`: rebuilds the index from valid runs and the log.
//!
//! It locks the data directory. The old index stays valid until the new checkpoint is complete, so
//! a crash changes nothing. Runs on a single core.

use stria_config::Config;
use stria_store::{RebuildReport, rebuild};

use crate::{
    error::OfflineError,
    offline::{freeze_ledgers, hold, on_core, open_disks, write_index},
};

/// Options of `stria rebuild-index`.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether to use valid checkpoints; otherwise only the log is used.
    pub trusts_runs: bool,
    /// Whether to report the result without writing anything.
    pub is_dry: bool,
}

/// Rebuilds the index of the store of `config.data`.
///
/// # Errors
/// When the store cannot be read or written; its index is then as it was.
pub fn rebuild_index(config: &Config, options: Options) -> Result<RebuildReport, OfflineError> {
    let opened = hold(&config.data)?;
    if !options.is_dry {
        opened.require_all_volumes()?;
        freeze_ledgers(&config.data)?;
    }
    let (uuid, paths) = (opened.uuid(), opened.paths.clone());
    let pg_count = opened.record.as_ref().map_or(0, |record| record.pg_count);
    let report = on_core(async move |env| {
        let disks = open_disks(&env, &paths).await?;
        let (replayed, report) = rebuild(&env, uuid, disks.clone(), options.trusts_runs).await?;
        if !options.is_dry {
            write_index(&env, pg_count, disks, replayed, &[]).await?;
        }
        Ok(report)
    });
    drop(opened);
    report
}

/// Formats the result as text.
#[must_use]
pub fn lines(report: &RebuildReport) -> Vec<String> {
    let numbers = |pgs: &[stria_base::PgId]| {
        let numbers: Vec<String> = pgs.iter().map(|pg| pg.0.to_string()).collect();
        numbers.join(", ")
    };
    let mut lines = vec![
        format!("kept            {} PGs with a valid checkpoint", report.kept.len()),
        format!("rebuilt         {} PGs from the log, {} rows", report.rebuilt.len(), report.rows),
    ];
    if !report.incomplete.is_empty() {
        lines.push(format!(
            "incomplete      PGs {}: log frames are lost, so objects may be missing; they stay read-only until you run `stria fsck --repair --accept-loss PG` (in a cluster, start the node instead: it recovers from its peers)",
            numbers(&report.incomplete)
        ));
    }
    if !report.may_have_deleted.is_empty() {
        lines.push(format!(
            "note            PGs {}: deleted objects may have reappeared, because the core count has changed and log compaction has dropped their deletion records",
            numbers(&report.may_have_deleted)
        ));
    }
    lines
}
