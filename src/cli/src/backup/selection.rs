//! `stria restore --bucket`: the choice of objects, and the report.

use std::fmt::Write;

use clap::{Arg, ArgMatches, arg};
use serde_json::{Value, json};
use stria_backup::{BackupError, ObjectsOutcome, SelectedKeys, Selection};
use stria_base::units::print_size;
use stria_engine::object::{VersionId, VersionSelector};

use crate::switch;

pub(super) fn flags() -> [Arg; 6] {
    [
        arg!(--bucket <NAME> "Restore only the current objects of this bucket, as new objects"),
        arg!(--prefix <PREFIX> "Restore only the keys with this prefix").requires("bucket"),
        arg!(--key <KEY> "Restore only this key").requires("bucket").conflicts_with("prefix"),
        arg!(--"version-id" <ID> "Restore this version of --key").requires("key"),
        arg!(--into <BUCKET> "Write into this bucket, which is created if needed [default: --bucket]")
            .requires("bucket"),
        switch("overwrite", "Also replace objects whose content differs from the backup").requires("bucket"),
    ]
    .map(|flag| flag.help_heading("Restore into a store that is in use"))
}

pub(super) fn parse(flags: &ArgMatches) -> Result<Selection, BackupError> {
    let text = |name| flags.get_one::<String>(name).cloned();
    let version = match text("version-id").as_deref() {
        None => VersionSelector::Current,
        Some("null") => VersionSelector::Null,
        Some(id) => VersionSelector::Id(VersionId(u128::from_str_radix(id, 16).map_err(|_| {
            BackupError::Invalid(format!("invalid version id '{id}'\nhint: use 32 hex digits, or null"))
        })?)),
    };
    let bucket = text("bucket").unwrap_or_default();
    let destination = text("into").unwrap_or_else(|| bucket.clone());
    if !stria_s3::bucket_name::is_valid(&destination) {
        return Err(BackupError::Invalid(format!("'{destination}' is not a valid bucket name")));
    }
    let keys = match text("key") {
        Some(key) => SelectedKeys::Object(key, version),
        None => SelectedKeys::Prefix(text("prefix").unwrap_or_default()),
    };
    let (overwrites, accepts_loss) = (flags.get_flag("overwrite"), flags.get_flag("accept-loss"));
    Ok(Selection { bucket, keys, destination, overwrites, accepts_loss })
}

/// Returns the report as JSON and as text, and whether every selected key now has its content.
pub(super) fn report(selection: &Selection, done: &ObjectsOutcome) -> (Value, String, bool) {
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
    });
    let (id, size) = (&manifest.id, print_size(totals.bytes));
    let mut text = format!("restored        {id}: {} objects, {size}, into bucket {name}\n", totals.objects);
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
        format!("unchanged       {unchanged} objects have the content of the backup already"),
    );
    add(
        *differing > 0,
        format!(
            "not restored    {differing} objects have other content or metadata, or are unreadable; --overwrite replaces them"
        ),
    );
    let (problems, unreadable) = (outcome.problems, manifest.unreadable);
    add(problems > 0, format!("WARNING         objects were left out; see the {problems} warnings above"));
    add(
        unreadable > 0,
        format!("WARNING         the backup lacks {unreadable} objects that were unreadable"),
    );
    (document, text, differing + problems + unreadable == 0)
}
