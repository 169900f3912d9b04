//! Raw drives, which keep everything on one device: label, records, metadata database and volumes.
//!
//! The path of such a drive is that of its device. It takes the place of a data directory in all
//! functions of this crate. Nothing on the device records that path, so a drive may get another
//! name or back end at any start.
//!
//! The drives that this process holds are in a table, so that their records are read from memory.
//! Any other drive is read from its device. All functions that do so block while it hangs.

#![expect(clippy::disallowed_types, reason = "no data core takes these locks")]

mod device;
mod drive;
mod format;
mod gpt;
mod holders;
mod io_thread;
mod label;
mod record_area;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};
use stria_nvme::{spdk, sysfs::BlockDevice};

pub(crate) use self::drive::{Formatting, RawDrive};
pub use self::io_thread::DatabaseRegion;
use self::{
    device::{Device, Sectors},
    drive::DeviceClaim,
    format::{Survey, device_error},
    io_thread::IoThread,
    label::{FoundLabel, Label},
    record_area::{RecordArea, RecordSet},
};
use crate::DataDirError;

const BLOCK_BYTES: usize = stria_env::disk::BLOCK_BYTES as usize;
/// The record with the [`hardware_id`] of the device to which a server was writing. It exists until
/// that server shuts down cleanly.
pub(crate) const UNCLEAN_RECORD: &str = "unclean";
/// An empty record on a fabrics target, which says that a process may have writes in flight.
const WRITER_RECORD: &str = "writer";
/// The records that stand for the lock file of a directory.
pub const INTERNAL_RECORDS: [&str; 2] = [UNCLEAN_RECORD, WRITER_RECORD];
/// A reader can meet a torn copy in each half while another process changes the records.
const READ_ATTEMPTS: usize = 3;

/// The drives that this process holds, by their paths.
static HELD: Mutex<BTreeMap<PathBuf, Arc<RawDrive>>> = Mutex::new(BTreeMap::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether `path` is spelled like a device. Makes no system call.
#[must_use]
pub fn has_device_name(path: &Path) -> bool {
    spdk::transport_id(path).is_some() || path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

/// Whether the drive at `path` is a device and not a directory. The name decides for one that is
/// unplugged, so that no directory is ever created in its place.
#[must_use]
pub fn is_device(path: &Path) -> bool {
    if spdk::transport_id(path).is_some() || held(path).is_some() {
        return true;
    }
    match fs::metadata(path) {
        Ok(found) => found.file_type().is_block_device() || found.file_type().is_char_device(),
        Err(_) => has_device_name(path) || fs::read_link(path).is_ok_and(|target| has_device_name(&target)),
    }
}

/// Makes the path of a drive or device absolute. Symbolic links stay, because the names in
/// /dev/disk/by-id are stable and their targets are not.
///
/// # Errors
/// If the path is empty, or there is no working directory.
pub fn absolute(path: &Path) -> io::Result<PathBuf> {
    match spdk::transport_id(path) {
        Some(_) => Ok(path.to_owned()),
        None => Ok(std::path::absolute(path)?.components().collect()),
    }
}

/// Returns the drive at `path` if this process holds it.
pub(crate) fn held(path: &Path) -> Option<Arc<RawDrive>> {
    let path = absolute(path).ok()?;
    lock(&HELD).get(&path).cloned()
}

/// Returns the offsets of the first label and of the first copy of the records, if this process
/// holds a raw drive at `path`. Both blocks have the drive's UUID in their bytes 16 to 31.
#[must_use]
pub fn front_offsets(path: &Path) -> Option<[u64; 2]> {
    held(path).map(|drive| [drive.label.start, drive.label.record_positions()[0]])
}

/// Returns [`DataDirError::Held`] if this process or a trusted one holds the drive at `path`.
#[must_use]
pub fn held_error(path: &Path) -> Option<DataDirError> {
    let holder = held(path).map(|drive| drive.holder()).or_else(|| holders::find(path))?;
    Some(DataDirError::Held { path: path.to_owned(), pid: Some(holder.pid), admin: holder.admin })
}

/// The label and the records of a drive at one time.
#[derive(Serialize, Deserialize)]
pub(crate) struct DriveSnapshot {
    pub label: Label,
    pub hardware_id: String,
    pub records: RecordSet,
    /// The number of intact copies of the records.
    pub current_copies: usize,
}

/// Reads the drive at `path`, which any process may hold. Returns `None` if the device is absent or
/// not formatted.
pub(crate) fn snapshot(path: &Path) -> Result<Option<DriveSnapshot>, DataDirError> {
    if let Some(drive) = held(path) {
        return Ok(Some(drive.snapshot()));
    }
    if let Some(snapshot) = spdk::transport_id(path).and_then(|_| holders::find(path)?.snapshot) {
        return Ok(Some(snapshot));
    }
    let Some(device) = crate::if_exists(Device::open_to_read(path)).map_err(device_error(path))? else {
        return Ok(None);
    };
    let Some(label) = format::read_label(path, &device)?.filter(|label| label.is_finished) else {
        return Ok(None);
    };
    let area = load_records(path, &device, &label)?;
    Ok(Some(DriveSnapshot {
        label,
        hardware_id: hardware_id(path, &device),
        records: area.records().clone(),
        current_copies: area.current_copies(),
    }))
}

fn load_records(path: &Path, device: &impl Sectors, label: &Label) -> Result<RecordArea, DataDirError> {
    for _ in 0..READ_ATTEMPTS {
        if let Some(area) = RecordArea::load(device, label).map_err(device_error(path))? {
            return Ok(area);
        }
    }
    Err(format::damaged(path, "no two copies of its records agree"))
}

/// Returns the UUID of the drive at `path`, or `None` if the device is empty.
///
/// # Errors
/// If the device is absent or unreadable, or holds anything else.
pub(crate) fn identify(path: &Path) -> Result<Option<u128>, DataDirError> {
    if held(path).is_some() || spdk::transport_id(path).is_some() && holders::find(path).is_some() {
        return Ok(snapshot(path)?.map(|drive| drive.label.uuid));
    }
    match format::survey(path, &Device::open_to_read(path).map_err(device_error(path))?)? {
        Survey::Drive(label, _) => Ok(Some(label.uuid)),
        Survey::Blank | Survey::Unfinished(_) => Ok(None),
    }
}

/// Whether the device at `path` has a label in any state.
pub(crate) fn has_label(path: &Path) -> bool {
    let found = Device::open_to_read(path).and_then(|device| Label::find(&device));
    found.is_ok_and(|found| found != FoundLabel::Absent)
}

/// Whether a new drive at `path` gets a partition table, which a partition cannot have.
fn gets_table(path: &Path) -> bool {
    BlockDevice::of(path).is_none_or(|device| device.partition_start().is_none())
}

/// Checks that the device at `path` is unused, and either a drive or fit to become one.
pub(crate) fn check_formattable(path: &Path) -> Result<(), DataDirError> {
    let (_claim, device) = DeviceClaim::take(path)?;
    match format::survey(path, &device)? {
        Survey::Drive(..) => Ok(()),
        found => format::plan(path, &device, &found, gets_table(path)).map(drop),
    }
}

/// Makes the device at `path` count as empty, and overwrites its records with their secrets. The
/// objects and the metadata are not overwritten. Returns whether the device held anything.
///
/// # Errors
/// If the device is in use, or holds something other than a store.
pub fn erase(path: &Path) -> Result<bool, DataDirError> {
    let (_claim, device) = DeviceClaim::take(path)?;
    format::erase(path, &device)
}

/// Opens the database of a drive that this process does not hold. It cannot be written.
pub(crate) fn database_to_read(path: &Path) -> Result<Arc<DatabaseRegion>, DataDirError> {
    let device = Device::open_to_read(path).map_err(device_error(path))?;
    let label = format::read_label(path, &device)?.filter(|label| label.is_finished);
    let label = label.ok_or_else(|| DataDirError::NoStore(path.to_owned()))?;
    Ok(DatabaseRegion::new(IoThread::start(device).map_err(device_error(path))?, &label))
}

/// Identifies the medium behind a device as `KIND:VALUE`, which distinguishes a clone from its
/// original. An NVMe namespace has the same id through all back ends.
fn hardware_id(path: &Path, device: &Device) -> String {
    let block_device = BlockDevice::of(path);
    let of_loop_device = || {
        let file = File::open(block_device.as_ref()?.backing_file()?).ok()?;
        Some(format!("file:{}", crate::identity(&file).ok()?))
    };
    let of_namespace = device.namespace().and_then(|namespace| namespace.identifier());
    let id = of_namespace.or_else(|| block_device.as_ref()?.identifier()).or_else(of_loop_device);
    let id = id.unwrap_or_else(|| "unknown:".to_owned());
    match block_device.and_then(|device| device.partition_start()) {
        // A drive may also be named by the partition in its own table, so this is another kind.
        Some(start) if !id.ends_with(':') => format!("partition-{id}@{start}"),
        _ => id,
    }
}

/// Whether two identities prove that their media differ. Those of different kinds prove nothing.
pub(crate) fn is_other_medium(one: &str, other: &str) -> bool {
    let [one_kind, other_kind] = [one, other].map(|id| id.split_once(':').map(|(kind, _)| kind));
    one_kind == other_kind && one != other
}

/// The label and the state of a raw drive, for an operator. Sizes and offsets are in bytes.
#[derive(Debug, Serialize)]
pub struct RawDriveReport {
    /// The UUID of the drive, which is also that of its partition.
    pub uuid: String,
    /// The version of the layout.
    pub format: u32,
    /// The NGUID, WWID or similar id of the device.
    pub hardware_id: String,
    /// The offset of the partition on the device.
    pub partition_offset: u64,
    /// The size of the partition.
    pub partition_bytes: u64,
    /// The size of the area of the metadata database.
    pub database_bytes: u64,
    /// The size of the area of the volumes.
    pub volumes_bytes: u64,
    /// The number of intact copies of the records, out of four.
    pub record_copies: usize,
    /// The size of each record.
    pub records: BTreeMap<String, usize>,
    /// Whether a server is writing to the drive, or has crashed.
    pub is_unclean: bool,
    /// Whether the drive was cloned from another device in that state.
    pub is_copy: bool,
}

/// Describes the drive at `path`, which any process may hold.
///
/// # Errors
/// If the device holds no intact drive.
pub fn report(path: &Path) -> Result<RawDriveReport, DataDirError> {
    identify(path)?;
    let drive = snapshot(path)?.ok_or_else(|| DataDirError::NoStore(path.to_owned()))?;
    let mark = drive.records.get(UNCLEAN_RECORD).map(|mark| String::from_utf8_lossy(mark));
    let hex = format!("{:032x}", drive.label.uuid);
    Ok(RawDriveReport {
        uuid: [0..8, 8..12, 12..16, 16..20, 20..32].map(|field| &hex[field]).join("-"),
        format: label::FORMAT,
        partition_offset: drive.label.start,
        partition_bytes: drive.label.partition_bytes,
        database_bytes: drive.label.database_bytes,
        volumes_bytes: drive.label.volumes_bytes,
        record_copies: drive.current_copies,
        records: drive.records.iter().map(|(name, content)| (name.clone(), content.len())).collect(),
        is_unclean: mark.is_some(),
        is_copy: mark.is_some_and(|mark| is_other_medium(&mark, &drive.hardware_id)),
        hardware_id: drive.hardware_id,
    })
}

/// Returns the size of the device at `path`, in bytes.
pub(crate) fn device_bytes(path: &Path) -> io::Result<u64> {
    Ok(Device::open_to_read(path)?.size_bytes())
}
