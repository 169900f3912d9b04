//! `stria bucket`: lists buckets, and changes how their objects are stored.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::json;
use stria_api::routes::{GetBucketErasure, GetClusterStatus, GetUsage, SetBucketErasure};

use crate::{
    admin, erasure,
    flags::OnAdmin,
    output::{Outcome, Report, show_on_stderr},
    reshard,
    services::bucket::BucketService,
    table::Table,
    target::Target,
};

#[derive(Subcommand)]
pub enum BucketVerb {
    /// List the buckets with their sizes, noncurrent versions, uploads, history and quotas
    List(OnAdmin<()>),
    /// Show or change the erasure coding of the bucket's new objects
    Erasure(OnAdmin<ErasureArgs>),
    /// Rewrite the bucket's existing objects with its erasure setting, and show the progress
    Reencode(OnAdmin<ReencodeArgs>),
    /// Pack the bucket's small objects now, and free the space of deleted objects in its packs
    Compact(OnAdmin<CompactArgs>),
    /// Spread a bucket over more placement groups, so that it can use more shards. Writes to the
    /// bucket get 503 meanwhile
    Reshard(OnAdmin<reshard::ReshardArgs>),
    #[command(flatten)]
    Service(BucketService),
}

#[derive(Args)]
pub struct ErasureArgs {
    /// Name of the bucket
    bucket: String,
    /// DATA+PARITY such as 8+4, auto, off, or default for the cluster's setting
    #[arg(long)]
    profile: Option<String>,
    /// Size from which objects are erasure coded, such as 4M, or default
    #[arg(long, value_name = "SIZE")]
    threshold: Option<String>,
    /// Whether small objects are packed into shared erasure-coded stripes
    #[arg(long, value_parser = ["on", "off", "default"])]
    packing: Option<String>,
}

#[derive(Args)]
pub struct CompactArgs {
    /// Name of the bucket
    bucket: String,
    /// Return at once; the work continues in the background
    #[arg(long)]
    no_wait: bool,
}

#[derive(Args)]
pub struct ReencodeArgs {
    #[command(flatten)]
    setting: ErasureArgs,
    /// Return at once; the work continues in the background
    #[arg(long)]
    no_wait: bool,
}

impl BucketVerb {
    pub fn run(self) -> Outcome<ExitCode> {
        match self {
            Self::List(it) => it.run(|(), target| list(target)),
            Self::Erasure(it) => it.run(|args, target| args.run(target, false, false)),
            Self::Reencode(it) => it.run(|args, target| args.setting.run(target, true, !args.no_wait)),
            Self::Compact(it) => it.run(CompactArgs::run),
            Self::Reshard(it) => it.run(reshard::run),
            Self::Service(service) => service.run(),
        }
    }
}

impl ErasureArgs {
    /// Sends the change, if there is one, and reports the state of the bucket.
    fn run(self, target: &Target, reencodes: bool, waits: bool) -> Outcome {
        let profile = self.profile.unwrap_or_default();
        let threshold = self.threshold.unwrap_or_default();
        let packing = self.packing.unwrap_or_default();
        if reencodes || !profile.is_empty() || !threshold.is_empty() || !packing.is_empty() {
            let reencode = reencodes.to_string();
            let query = [
                ("profile", &*profile),
                ("threshold", &*threshold),
                ("packing", &*packing),
                ("reencode", &*reencode),
            ];
            admin::call::<SetBucketErasure>(target, &[&self.bucket], &query)?;
        }
        let read = || admin::call::<GetBucketErasure>(target, &[&self.bucket], &[]);
        if waits {
            let ended = "the bucket's setting has changed, which has ended the re-encoding";
            erasure::wait_until_rewritten("re-encoding MiB", read, |status| status.reencode.ok_or(ended))?;
        }
        Ok(admin::rendered(&read()?, erasure::render_bucket))
    }
}

impl CompactArgs {
    fn run(self, target: &Target) -> Outcome {
        admin::call::<SetBucketErasure>(target, &[&self.bucket], &[("compact", "true")])?;
        if !self.no_wait {
            wait_for_compaction(target, &self.bucket)?;
        }
        let status = admin::call::<GetBucketErasure>(target, &[&self.bucket], &[])?;
        Ok(admin::rendered(&status, erasure::render_compaction))
    }
}

/// Waits for the compaction of a bucket's packs, and shows its progress.
pub fn wait_for_compaction(target: &Target, bucket: &str) -> Outcome<()> {
    let read = || admin::call::<GetBucketErasure>(target, &[bucket], &[]);
    let ended = "the compaction has not ended within a day\nhint: see `stria cluster status`";
    erasure::wait_until_rewritten("compacting MiB", read, |status| status.compaction.ok_or(ended))
}

fn list(target: &Target) -> Outcome {
    let columns = &[
        "name",
        "objects",
        "bytes",
        "quota objects",
        "quota bytes",
        "noncurrent versions",
        "noncurrent bytes",
        "uploads",
        "upload bytes",
        "history objects",
        "history bytes",
    ];
    let mut table = Table::new("buckets", columns);
    let admin = target.admin()?;
    let buckets = admin.call::<GetUsage>(&[])?.buckets;
    for it in &buckets {
        table.push(vec![
            json!(it.name),
            json!(it.objects),
            json!(it.bytes),
            json!(it.quota.objects),
            json!(it.quota.bytes),
            json!(it.noncurrent_versions),
            json!(it.noncurrent_bytes),
            json!(it.uploads),
            json!(it.upload_bytes),
            json!(it.history_objects),
            json!(it.history_bytes),
        ]);
    }
    // The fields of the JSON are always the same, but the text omits history if there is none.
    let document = table.to_json();
    if buckets.iter().all(|it| it.history_objects == 0) {
        table.drop_last_columns(2);
    }
    // A server with one directory has no cluster status.
    let is_partial = admin.call::<GetClusterStatus>(&[]).is_ok_and(|status| status.pgs_unavailable > 0);
    if is_partial {
        show_on_stderr(format_args!(
            "warning: some PGs are unavailable, so these totals may be too low\nhint: run `stria status`"
        ));
    }
    Ok(Report::new(table.to_text(), document).with_problem(is_partial))
}
