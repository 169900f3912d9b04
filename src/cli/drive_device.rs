//! `stria drive inspect`, `record` and `erase`, which work on a drive itself and need no server.

use std::{
    io::Read,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use serde_json::json;
use stria_base::units::print_size;
use stria_datadir::{
    DataDir, DriveRecords,
    drives::{
        DriveSpec,
        record::{DRIVE_FILE, REMOVED_FILE, inspect_all},
    },
    has_store, raw, read_drive_id, read_store,
};

use crate::{
    flags::Confirmation,
    output::{Outcome, Report},
};

/// The records that an operator may change. The others have checksums, or belong to a protocol.
const EDITABLE: [&str; 5] =
    ["encryption.keys", "credentials.json", "cluster.secret", "owners.json", "panics"];
/// The largest record that is accepted, in bytes.
const RECORD_BYTES_MAX: u64 = 128 << 10;

#[derive(Args)]
pub struct RecordName {
    /// The device or directory of the drive
    #[arg(value_name = "DRIVE")]
    path: PathBuf,
    /// The name of the record, as `stria drive inspect` shows it
    name: String,
}

#[derive(Subcommand)]
pub enum RecordVerb {
    /// Print a record, which may contain secrets
    Get(RecordName),
    /// Replace a record of a stopped drive with the standard input
    Set(RecordName),
    /// Remove a record from a stopped drive
    Remove {
        #[command(flatten)]
        record: RecordName,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

fn check_is_device(path: &Path) -> Result<(), String> {
    match raw::is_device(path) {
        true => Ok(()),
        false => Err(format!("{} is not a device\nhint: `stria tools devices` lists them", path.display())),
    }
}

pub fn inspect(path: &Path) -> Outcome {
    check_is_device(path)?;
    let drive = raw::report(path)?;
    let (id, store) = (read_drive_id(path)?, read_store(path)?);
    let is_held = raw::held_error(path).is_some();
    let inspected = inspect_all(&[DriveSpec { directory: path.to_owned(), device: None }]);
    let record = inspected[0].formatted().map(|found| &found.record);
    let is_removed = drive.records.contains_key(REMOVED_FILE);
    let host =
        record.map_or_else(|| "unknown".to_owned(), |it| format!("id {}, uuid {}", it.host_id(), it.server));
    let state = match () {
        () if is_removed => "removed from its cluster",
        () if drive.is_copy => "a clone of a drive that was serving or had crashed",
        () if is_held => "in use",
        () if drive.is_unclean => "not shut down cleanly, or in use by another user",
        () => "stopped",
    };
    let mut lines = vec![
        format!(
            "drive           {}",
            id.map_or_else(|| "not started yet".to_owned(), |id| format!("id {id}"))
        ),
        format!("host            {host}"),
        format!("state           {state}"),
        format!("uuid            {} (format {})", drive.uuid, drive.format),
        format!("hardware        {}", drive.hardware_id),
        format!("partition       {} at offset {}", print_size(drive.partition_bytes), drive.partition_offset),
        format!("database        {}", print_size(drive.database_bytes)),
        format!(
            "volumes         {} in {}",
            store.as_ref().map_or(0, |it| it.volumes.len()),
            print_size(drive.volumes_bytes)
        ),
    ];
    let enlarged = store.iter().flat_map(stria_datadir::layout::enlarged_devices);
    lines.extend(
        enlarged.map(|(_, bytes)| format!("unused          {}; see docs/how-to/grow.md", print_size(bytes))),
    );
    lines.push(format!("records         {} of 4 copies are intact", drive.record_copies));
    lines.extend(drive.records.iter().map(|(name, bytes)| format!("  {name:<20}{bytes} bytes")));
    let mut json = serde_json::to_value(&drive)?;
    json["drive_id"] = json!(id.map(|id| id.0));
    json["host_id"] = json!(record.map(|it| it.host_id()));
    json["host_uuid"] = json!(record.map(|it| &it.server));
    json["is_removed"] = json!(is_removed);
    json["is_in_use"] = json!(is_held);
    Ok(Report::lines(lines, json))
}

pub fn record(verb: RecordVerb) -> Outcome {
    match verb {
        RecordVerb::Get(RecordName { path, name }) => {
            let records = DriveRecords::of(&path);
            let names = records.names()?;
            let content = names.contains(&name).then(|| records.read_text(&name)).transpose()?.flatten();
            let content = content.ok_or_else(|| {
                format!("{} has no record {name}\nhint: it has these: {}", path.display(), names.join(", "))
            })?;
            Ok(Report::new(content.clone(), json!({"name": name, "content": content})))
        }
        RecordVerb::Set(record) => {
            let drive = record.hold()?;
            let mut content = String::new();
            std::io::stdin().take(RECORD_BYTES_MAX + 1).read_to_string(&mut content)?;
            check_content(&record.name, &content)?;
            drive.records().write(&record.name, content.as_bytes())?;
            Ok(record.report("replaced"))
        }
        RecordVerb::Remove { record, confirmation } => {
            let drive = record.hold()?;
            confirmation.ask(&format!("This deletes {} from {}", record.name, record.path.display()))?;
            drive.records().remove(&record.name)?;
            Ok(record.report("removed"))
        }
    }
}

/// Refuses what a start would refuse, so that a failed pipeline cannot destroy a key.
fn check_content(name: &str, content: &str) -> Result<(), String> {
    let is_valid = match name {
        _ if content.trim().is_empty() || content.len() as u64 > RECORD_BYTES_MAX => false,
        "encryption.keys" => stria_sse::RootKeys::parse(content).is_ok(),
        _ if name.ends_with(".json") => serde_json::from_str::<serde_json::Map<_, _>>(content).is_ok(),
        _ => true,
    };
    let hint = "pass the whole record, in the form that `stria drive record get` prints";
    is_valid.then_some(()).ok_or_else(|| format!("the standard input is not a valid {name}\nhint: {hint}"))
}

impl RecordName {
    /// Holds the drive in order to change the record.
    fn hold(&self) -> Outcome<DataDir> {
        if !EDITABLE.contains(&self.name.as_str()) {
            return Err(
                format!("{} cannot be changed\nhint: use one of {}", self.name, EDITABLE.join(", ")).into()
            );
        }
        // `hold` would create a directory.
        if !raw::is_device(&self.path)
            && !has_store(&self.path)
            && !DriveRecords::of(&self.path).contains(DRIVE_FILE)
        {
            return Err(format!(
                "{} is not a drive\nhint: name its device or directory",
                self.path.display()
            )
            .into());
        }
        Ok(DataDir::hold(&self.path)?)
    }

    fn report(&self, change: &str) -> Report {
        let text = format!("{change} {} on {}", self.name, self.path.display());
        Report::new(text, json!({"path": self.path, "name": self.name}))
    }
}

pub fn erase(path: &Path, confirmation: &Confirmation) -> Outcome {
    check_is_device(path)?;
    if let Some(held) = raw::held_error(path) {
        return Err(held.into());
    }
    let drive =
        read_drive_id(path).ok().flatten().map(|id| format!(", which is drive {id}")).unwrap_or_default();
    confirmation
        .ask(&format!("This destroys the objects, metadata and keys on {}{drive}", path.display()))?;
    let was_used = raw::erase(path)?;
    let text = match was_used {
        true => format!("erased {}; its objects were not overwritten", path.display()),
        false => format!("{} is empty already", path.display()),
    };
    Ok(Report::new(text, json!({"path": path, "was_empty": !was_used})))
}
