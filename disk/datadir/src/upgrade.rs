//! The files that a running cluster node changes during a rolling upgrade.
//!
//! Only the process that holds the data directory may call the functions that write. They block on
//! the drive.

use std::path::Path;

use crate::{DataDirError, StoreRecord, read_json, read_store, replace_file};

/// The file with the protocol version whose automatic finalization the operator has suspended.
const HOLD_FILE: &str = "upgrade-hold";

/// Returns the format of store.json that excludes the releases without a cluster protocol version.
#[must_use]
pub const fn store_format_for(protocol_version: u16) -> u32 {
    match protocol_version {
        ..=10 => 1,
        11 => 2,
        12 => 3,
        13 => 4,
        14 => 5,
        15 => 6,
        16 => 7,
        17 => 8,
        18.. => 9,
    }
}

/// Durably raises the format in store.json to `format`. Returns `false` if there is no store yet.
///
/// # Errors
/// If store.json cannot be read or written.
pub fn raise_store_format(directory: &Path, format: u32) -> Result<bool, DataDirError> {
    let Some(record) = read_store(directory)? else { return Ok(false) };
    // The file is written even if it has the format, because an earlier attempt may have failed
    // between the rename and the sync of the directory.
    let record = StoreRecord { format: format.max(record.format), ..record };
    let bytes = serde_json::to_vec_pretty(&record).expect("a record of plain fields encodes");
    replace_file(directory, "store.json", &bytes).map(|()| true)
}

/// Returns the protocol version that is on hold, or 0 if none ever was.
///
/// # Errors
/// If the file cannot be read.
pub fn read_hold(directory: &Path) -> Result<u16, DataDirError> {
    Ok(read_json(&directory.join(HOLD_FILE))?.unwrap_or(0))
}

/// Durably records that `version` is on hold.
///
/// # Errors
/// If the file cannot be written.
pub fn write_hold(directory: &Path, version: u16) -> Result<(), DataDirError> {
    replace_file(directory, HOLD_FILE, version.to_string().as_bytes())
}
