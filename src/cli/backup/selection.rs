//! `stria restore --bucket`: the choice of objects, and the report.

use std::fmt::Write;

use clap::Args;
use serde_json::json;
use stria_backup::{ObjectsOutcome, SelectedKeys, Selection};
use stria_base::{counted, units::print_size};
use stria_bench::report::format;
use stria_engine::object::{VersionId, VersionSelector};

use crate::output::{Outcome, Report};

const HEADING: &str = "Restore into a store that is in use";

#[derive(Args)]
pub struct SelectionArgs {
    /// Restore only the current objects of this bucket, as new objects
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    bucket: Option<String>,
    /// Restore only the keys with this prefix
    #[arg(long, requires = "bucket", help_heading = HEADING)]
    prefix: Option<String>,
    /// Restore only this key
    #[arg(long, requires = "bucket", conflicts_with = "prefix", help_heading = HEADING)]
    key: Option<String>,
    /// Restore this version of --key
    #[arg(long, value_name = "ID", requires = "key", help_heading = HEADING)]
    version_id: Option<String>,
    /// Write into this bucket, which is created if needed [default: --bucket]
    #[arg(long, value_name = "BUCKET", requires = "bucket", help_heading = HEADING)]
    into: Option<String>,
    /// Also replace objects whose content differs from the backup
    #[arg(long, requires = "bucket", help_heading = HEADING)]
    overwrite: bool,
}

impl SelectionArgs {
    /// Returns the selected objects; `None` for the whole store.
    pub fn parse(self, accepts_loss: bool) -> Outcome<Option<Selection>> {
        let Some(bucket) = self.bucket else { return Ok(None) };
        let version = match self.version_id.as_deref() {
            None => VersionSelector::Current,
            Some("null") => VersionSelector::Null,
            Some(id) => VersionSelector::Id(VersionId(
                u128::from_str_radix(id, 16)
                    .map_err(|_| format!("invalid version id '{id}'\nhint: use 32 hex digits, or null"))?,
            )),
        };
        let destination = self.into.unwrap_or_else(|| bucket.clone());
        if !stria_s3::bucket_name::is_valid(&destination) {
            return Err(format!("'{destination}' is not a valid bucket name").into());
        }
        let keys = match self.key {
            Some(key) => SelectedKeys::Object(key, version),
            None => SelectedKeys::Prefix(self.prefix.unwrap_or_default()),
        };
        Ok(Some(Selection { bucket, keys, destination, overwrites: self.overwrite, accepts_loss }))
    }
}

/// Returns the report, which has a problem unless every selected key now has its content.
pub(super) fn report(selection: &Selection, done: &ObjectsOutcome) -> Report {
    let ObjectsOutcome { outcome, unchanged, differing, destination } = done;
    let (manifest, totals, name) = (&outcome.manifest, outcome.totals, &selection.destination);
    let document = json!({
        "id": manifest.id,
        "bucket": name,
        "created": destination.is_created,
        "omitted_configs": destination.omitted_configs,
        "objects": totals.objects,
        "bytes": totals.bytes,
        "unchanged": unchanged,
        "differing": differing,
        "problems": outcome.problems,
        "unreadable": manifest.unreadable,
        "unavailable_bucket_names": outcome.unavailable_buckets,
    });
    let (id, size) = (&manifest.id, print_size(totals.bytes));
    let mut text = format!(
        "restored        {id}: {}, {size}, into bucket {name}\n",
        counted(format::count(totals.objects), "object", "objects")
    );
    let mut add = |applies: bool, line: String| {
        if applies {
            let _ = writeln!(text, "{line}");
        }
    };
    add(destination.is_created, format!("created         bucket {name}, with the settings in the backup"));
    let omitted = destination.omitted_configs.join(", ");
    add(!omitted.is_empty(), format!("not restored    these settings: {omitted}"));
    add(
        *unchanged > 0,
        format!(
            "unchanged       {} with the content of the backup",
            counted(format::count(*unchanged), "object", "objects")
        ),
    );
    add(
        *differing > 0,
        format!(
            "not restored    {} with other content or metadata, or unreadable; --overwrite replaces them",
            counted(format::count(*differing), "object", "objects")
        ),
    );
    let (problems, unreadable) = (outcome.problems, manifest.unreadable);
    add(
        problems > 0,
        format!(
            "WARNING         objects were left out; see the {} above",
            counted(problems, "warning", "warnings")
        ),
    );
    add(
        unreadable > 0,
        format!(
            "WARNING         the backup lacks {}",
            counted(format::count(unreadable), "unreadable object", "unreadable objects")
        ),
    );
    let was_unavailable = !outcome.unavailable_buckets.is_empty();
    add(
        was_unavailable,
        format!(
            "WARNING         the backup lacks objects of bucket {}, which was unavailable",
            selection.bucket
        ),
    );
    Report::new(text, document).with_problem(differing + problems + unreadable > 0 || was_unavailable)
}
