//! Decides what a device holds, and formats or erases it.
//!
//! Formatting writes an unfinished label first and marks it as finished last. Erasing does the
//! reverse. An unfinished label thus proves that the device has nothing of value, and either
//! operation can start over after a power cut.
//!
//! The absence of a label proves nothing. A device without one is formatted only if it has no known
//! signature, no copy of the records and no superblock.

use std::{io, path::Path};

use stria_base::MIB;

use super::{
    BLOCK_BYTES,
    device::Sectors,
    gpt::{self, TableState},
    label::{self, FIRST_RECORD_OFFSETS, FoundLabel, Label, TABLE_BYTES},
    record_area::{self, COPY_BYTES, RecordArea},
};
use crate::{
    DataDirError,
    devices::{self, Contents, DeviceError, SIGNATURE_BYTES, SLICE_ALIGN_BYTES, VOLUME_MAGIC},
};

/// The first volume of any drive begins below this offset.
const FIRST_VOLUME_BYTES_MAX: u64 = (8 << 30) + 2 * SLICE_ALIGN_BYTES;

/// The contents of a device that Stria may use.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Survey {
    /// The device has no label and no known signature.
    Blank,
    /// Formatting or erasing was interrupted.
    Unfinished(Label),
    Drive(Label, TableState),
}

pub(super) fn device_error(path: &Path) -> impl Fn(io::Error) -> DataDirError + Copy {
    move |error| DeviceError::Io { path: path.to_owned(), error }.into()
}

/// Returns the valid label of a device, if it has one.
pub(super) fn read_label(path: &Path, device: &impl Sectors) -> Result<Option<Label>, DataDirError> {
    match Label::find(device).map_err(device_error(path))? {
        FoundLabel::Absent => Ok(None),
        FoundLabel::Valid(label) => Ok(Some(label)),
        FoundLabel::Corrupt => Err(damaged(path, "both copies of its label are corrupt")),
        FoundLabel::OtherFormat(found) => Err(DataDirError::OtherFormat {
            path: path.to_owned(),
            found: found.into(),
            expected: label::FORMAT.into(),
        }),
    }
}

pub(super) fn damaged(path: &Path, problem: &'static str) -> DataDirError {
    DeviceError::DamagedDrive { path: path.to_owned(), problem }.into()
}

/// Finds out what the device at `path` holds, without writing to it.
///
/// # Errors
/// If it is unreadable, or holds a damaged drive or anything else.
pub(super) fn survey(path: &Path, device: &impl Sectors) -> Result<Survey, DataDirError> {
    let failed = device_error(path);
    let refusal = |contents: Contents| DataDirError::from(contents.refusal(path));
    let identify = || devices::identify(|offset, bytes| device.read(offset, bytes), device.size_bytes());
    let label = match read_label(path, device) {
        Ok(Some(label)) => label,
        Ok(None) => {
            let Some(contents) = identify().map_err(failed)? else { return Ok(Survey::Blank) };
            return Err(match read_signature(device, TABLE_BYTES) {
                Ok((TableState::Intact, None)) => damaged(path, "both copies of its label are lost"),
                _ => refusal(contents),
            });
        }
        // The label may be that of a drive in the last of several partitions.
        Err(error) => {
            let (_, contents) = read_signature(device, TABLE_BYTES).map_err(failed)?;
            return Err(contents.map_or(error, refusal));
        }
    };
    // A label may outlive the reuse of its device, because other programs overwrite only a part.
    let (table, contents) = read_signature(device, label.start).map_err(failed)?;
    match contents {
        Some(contents) => Err(refusal(contents)),
        None if !label.is_finished => Ok(Survey::Unfinished(label)),
        None if label.start + label.partition_bytes > device.size_bytes() => {
            Err(damaged(path, "it is smaller than the drive that it holds"))
        }
        None => Ok(Survey::Drive(label, table)),
    }
}

/// Looks for signatures on a device whose partition begins at `start`, apart from its own table.
/// Stria stores nothing there that it needs, so one unreadable sector does not cost the drive.
fn read_signature(device: &impl Sectors, start: u64) -> io::Result<(TableState, Option<Contents>)> {
    let read = |offset: u64| match device.read(offset, SIGNATURE_BYTES) {
        Ok(bytes) => Ok(bytes),
        Err(error) => {
            let blocks = (offset..).step_by(BLOCK_BYTES).take(SIGNATURE_BYTES / BLOCK_BYTES);
            let blocks = Vec::from_iter(blocks.map(|at| device.read(at, BLOCK_BYTES).ok()));
            if blocks.iter().all(Option::is_none) {
                return Err(error);
            }
            Ok(blocks.into_iter().flat_map(|block| block.unwrap_or_else(|| vec![0; BLOCK_BYTES])).collect())
        }
    };
    let in_partition = devices::identify_start(&read(start)?);
    if start == 0 {
        return Ok((TableState::Intact, in_partition));
    }
    let mut before = read(0)?;
    let table = gpt::classify(&mut before, device.sector_bytes());
    Ok((table, devices::identify_start(&before).or(in_partition)))
}

/// Returns the offsets at which a device still has a copy of the records or a superblock.
fn find_remnants(device: &impl Sectors) -> io::Result<Vec<u64>> {
    let records = FIRST_RECORD_OFFSETS.into_iter().flat_map(|offset| [offset, TABLE_BYTES + offset]);
    // A volume begins on a boundary of either the partition or the device.
    let boundaries = (0..FIRST_VOLUME_BYTES_MAX).step_by(SLICE_ALIGN_BYTES as usize);
    let volumes = boundaries.flat_map(|offset| [offset.saturating_sub(TABLE_BYTES), offset]);
    let mut found = Vec::new();
    for offset in records.chain(volumes).filter(|offset| offset + MIB <= device.size_bytes()) {
        let mut blocks = device.read(offset, 2 * BLOCK_BYTES)?;
        let second = blocks.split_off(BLOCK_BYTES);
        if blocks.starts_with(record_area::MAGIC)
            || [blocks, second].iter().any(|it| it.starts_with(VOLUME_MAGIC))
        {
            found.push(offset);
        }
    }
    found.dedup();
    Ok(found)
}

/// Returns the label with which a device that is not a drive would be formatted.
///
/// # Errors
/// If the device is too small, or has remnants of a store.
pub(super) fn plan(
    path: &Path,
    device: &impl Sectors,
    found: &Survey,
    has_table: bool,
) -> Result<Label, DataDirError> {
    if *found == Survey::Blank && !find_remnants(device).map_err(device_error(path))?.is_empty() {
        return Err(DeviceError::OtherStore { path: path.to_owned() }.into());
    }
    // An unfinished label must not stay behind at another offset.
    let has_table = if let Survey::Unfinished(old) = found { old.start > 0 } else { has_table };
    let bytes = device.size_bytes();
    let label = Label::plan(crate::random_uuid(), bytes, has_table);
    label.ok_or_else(|| DeviceError::TooSmallForDrive { path: path.to_owned(), bytes }.into())
}

/// Writes everything but the database, and leaves the label unfinished.
pub(super) fn begin(device: &impl Sectors, label: &Label) -> io::Result<()> {
    assert!(!label.is_finished, "a label is finished last");
    label.write(device)?;
    write_zeros(device, 0, label.start)?;
    write_zeros(device, label.start + BLOCK_BYTES as u64, MIB - BLOCK_BYTES as u64)?;
    RecordArea::format(device, label)?;
    if label.start > 0 {
        gpt::write(device, label)?;
    }
    Ok(())
}

/// Overwrites the labels, records, partition table and first superblocks of a drive, or the first
/// superblocks of a device whose records are in a directory. Returns whether there were any.
///
/// # Errors
/// If the device holds anything else, or on an I/O error.
pub(super) fn erase(path: &Path, device: &impl Sectors) -> Result<bool, DataDirError> {
    let failed = device_error(path);
    if device.size_bytes() < 4 * TABLE_BYTES {
        return Ok(false);
    }
    let remnants = find_remnants(device).map_err(failed)?;
    let label = match survey(path, device) {
        Ok(Survey::Blank) if remnants.is_empty() => return Ok(false),
        Ok(Survey::Drive(label, _) | Survey::Unfinished(label)) => Some(label),
        Ok(Survey::Blank)
        | Err(DataDirError::Device(DeviceError::OtherStore { .. } | DeviceError::DamagedDrive { .. })) => {
            None
        }
        Err(error) => return Err(error),
    };
    let label = label.filter(|label| label.start + label.partition_bytes <= device.size_bytes());
    overwrite(device, label, &remnants).map_err(failed)?;
    Ok(true)
}

fn overwrite(device: &impl Sectors, label: Option<Label>, remnants: &[u64]) -> io::Result<()> {
    if let Some(label) = label {
        Label { is_finished: false, ..label }.write(device)?;
    }
    // Without a label, the size of the device tells where the other records were.
    let planned = [true, false].map(|has_table| Label::plan(0, device.size_bytes(), has_table));
    let layouts = if label.is_some() { [label, None] } else { planned };
    for position in layouts.iter().flatten().flat_map(Label::record_positions) {
        write_zeros(device, position, COPY_BYTES)?;
    }
    // The labels are in these ranges only where the device has no valid one.
    for offset in remnants {
        write_zeros(
            device,
            *offset,
            stria_store::VOLUME_HEADER_BYTES.min(device.size_bytes() / MIB * MIB - offset),
        )?;
    }
    if label.is_none_or(|label| label.start > 0) {
        write_zeros(device, 0, TABLE_BYTES)?;
        write_zeros(device, device.size_bytes() - TABLE_BYTES, TABLE_BYTES)?;
    }
    device.flush()?;
    label::erase(device, label.as_ref())?;
    device.flush()
}

fn write_zeros(device: &impl Sectors, offset: u64, bytes: u64) -> io::Result<()> {
    if bytes == 0 { Ok(()) } else { device.write(offset, &vec![0; bytes as usize]) }
}
